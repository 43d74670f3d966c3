//! Faults that a cluster survives only with persistence: power cuts and disk failures. None may lose an acknowledged
//! write.

use super::cluster::Cluster;
use super::disk::DiskDamage;
use super::faults::{crash, record_fault};
use super::judge::Event;
use super::network::{below, chance};
use super::runtime::{ENV, ms, sleep, spawn_on};
use larder_base::ids::NodeNo;
use std::sync::Arc;

/// Longer than the other nodes wait for a node that they do not need for a quorum.
const LATE_MS: u64 = 35_000;

/// Kills all nodes. `late` is the machine that stays off for long.
fn cut(cluster: &Arc<Cluster>, late: Option<usize>) {
    cluster.network.counters.power_cut.add(1);
    for (index, no) in cluster.running() {
        crash(cluster, index, no, ms(if late == Some(index) { LATE_MS } else { 1 + below(1500) }));
    }
}

pub(super) async fn cut_at_rest(cluster: &Arc<Cluster>) {
    if cluster.until_logged().await {
        cut(cluster, None);
    }
}

pub(super) async fn cut_suddenly(cluster: &Arc<Cluster>) {
    // Just after a restart, replicas are still being transferred and have no checkpoint yet.
    cluster.until_served().await;
    sleep(ms(below(400))).await;
    let running = cluster.running();
    let late = running.get(below(running.len() as u64) as usize).filter(|_| chance(150)).map(|(index, _)| *index);
    cut(cluster, late);
    if late.is_some() {
        cluster.network.counters.late.add(1);
        sleep(ms(LATE_MS)).await;
    }
}

/// A write is on two disks of three, so one may fail at a time.
pub(super) async fn spoil_disk(cluster: &Arc<Cluster>, index: usize, no: NodeNo) {
    let Some(disk) = cluster.disk(index) else { return };
    let backup = disk.backup();
    sleep(ms(below(1000))).await;
    if !cluster.until_logged().await {
        return;
    }
    cut(cluster, None);
    let harm = DiskDamage::draw();
    cluster.network.counters.disk_spoiled.add(1);
    record_fault(cluster, format!("the disk of node {no}: {harm:?}"));
    disk.suffer(harm, &backup);
    cluster.network.judge.on_event(&Event::StateLost(no));
    cluster.until_logged().await;
}

pub(super) fn fill_disk(cluster: &Arc<Cluster>, index: usize, no: NodeNo) {
    let Some(disk) = cluster.disk(index).filter(|disk| !disk.is_full()) else { return };
    let time = ms(100 + below(3000));
    cluster.network.counters.disk_full.add(1);
    record_fault(cluster, format!("the disk of node {no} is full for {time:?}"));
    disk.set_full(true);
    spawn_on(ENV, async move {
        sleep(time).await;
        disk.set_full(false);
    });
}
