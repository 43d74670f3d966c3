//! Restarts of every kind, at any moment and without regard for majorities. `invariants::durability` says what they may
//! cost.

use super::cluster::Cluster;
use super::disk::Persistence;
use super::faults::{both_ways, crash, cut_for, others, record_fault};
use super::judge::Event;
use super::network::{below, chance};
use super::runtime::{ENV, Sim, current, ms, sleep, spawn_on};
use super::timed::until_leader_is_ahead;
use larder_base::ids::NodeNo;
use larder_replication::partition::Partition;
use openraft::AsyncRuntime;
use std::sync::Arc;
use std::time::Duration;

/// How long a node stays off: mostly a moment, at times while several other faults happen.
pub(super) fn downtime() -> Duration {
    ms(below(if chance(200) { 6000 } else { 1200 }))
}

/// Stops the replicas of a node, writes its checkpoint and ends its process. A node that is paused for too long is
/// killed.
pub(super) async fn shut_down(cluster: &Cluster, index: usize) {
    let Some(pid) = cluster.pid(index) else { return };
    if let Some((node, disk)) = cluster.node(index).zip(cluster.disk(index)) {
        let (done, saved) = tokio::sync::oneshot::channel();
        spawn_on(pid, async move {
            disk.shut_down(&node.member).await;
            let _ = done.send(());
        });
        let _ = Sim::timeout(ms(4000), saved).await;
    }
    if cluster.pid(index) == Some(pid) {
        cluster.kill(index);
    }
}

/// A clean shutdown without permission, as after the grace period.
pub(super) fn restart(cluster: &Arc<Cluster>, index: usize, no: NodeNo, after: Duration, off: Duration) {
    let cluster = Arc::clone(cluster);
    cluster.network.counters.shutdown.add(1);
    record_fault(&cluster, format!("node {no} shuts down in {after:?}, and comes back after {off:?}"));
    spawn_on(ENV, async move {
        sleep(after).await;
        if !cluster.load_is_over() {
            shut_down(&cluster, index).await;
            if !cluster.load_is_over() {
                sleep(off).await;
            }
            cluster.boot(index);
        }
    });
}

pub(super) fn restart_all(cluster: &Arc<Cluster>) {
    let spread_ms = [1, 10, 400][below(3) as usize];
    cluster.running().into_iter().for_each(|(index, no)| restart(cluster, index, no, ms(below(spread_ms)), downtime()));
}

pub(super) fn kill(cluster: &Arc<Cluster>, index: usize, no: NodeNo) {
    cluster.network.counters.crash.add(1);
    crash(cluster, index, no, downtime());
}

/// Cuts a node off, and kills the others when they have gone on without it.
pub(super) async fn kill_beside_laggard(cluster: &Arc<Cluster>, laggard: NodeNo) {
    let time = ms(500 + below(800));
    cluster.until_served().await;
    cut_for(cluster, both_ways(laggard, others(cluster, laggard)), time);
    sleep(time).await;
    cluster.running().into_iter().filter(|(_, no)| *no != laggard).for_each(|(index, no)| kill(cluster, index, no));
}

/// When the nodes are killed, the checkpoints of their clean shutdown are still the latest, but outdated.
pub(super) async fn kill_after_full_stop(cluster: &Arc<Cluster>) {
    let running = cluster.running();
    let disks: Vec<_> = running.iter().filter_map(|(index, _)| cluster.disk(*index)).collect();
    disks.iter().for_each(|disk| disk.stall_checkpoints(true));
    running.into_iter().for_each(|(index, no)| restart(cluster, index, no, ms(0), ms(below(100))));
    sleep(ms(200)).await;
    cluster.until_served().await;
    sleep(ms(below(800))).await;
    cluster.running().into_iter().for_each(|(index, no)| kill(cluster, index, no));
    disks.iter().for_each(|disk| disk.stall_checkpoints(false));
}

/// Cuts the power of one machine or of all. What was not synced may be lost.
pub(super) fn reboot(cluster: &Arc<Cluster>, one: usize) {
    let all = chance(300);
    for (index, no) in cluster.running().into_iter().filter(|(index, _)| all || *index == one) {
        let Some(disk) = cluster.disk(index) else { continue };
        cluster.network.counters.reboot.add(1);
        record_fault(cluster, format!("the machine of node {no} loses power"));
        crash(cluster, index, no, downtime());
        if disk.lose_power() {
            cluster.network.judge.on_event(&Event::StateLost(no));
        }
    }
}

/// Gives a node older files, as a restored snapshot of its volume does, while the other nodes can detect it.
pub(super) async fn roll_back(cluster: &Arc<Cluster>, index: usize, no: NodeNo) {
    let Some(disk) = cluster.disk(index).filter(|disk| disk.persistence != Persistence::Checkpoints) else { return };
    if !cluster.until_logged().await {
        return;
    }
    let image = disk.image();
    sleep(ms(below(1000))).await;
    cluster.network.counters.rollback.add(1);
    record_fault(cluster, format!("the disk of node {no} is rolled back"));
    crash(cluster, index, no, ms(1 + below(300)));
    disk.restore(&image);
    cluster.network.judge.on_event(&Event::StateLost(no));
    sleep(ms(300)).await;
    cluster.until_logged().await;
}

/// Pauses a leader that has executed a script speculatively. If the entry is lost, the other nodes are killed before it
/// has resynced.
pub(super) async fn kill_beside_script(cluster: &Arc<Cluster>) {
    let Some((no, pid)) = until_leader_is_ahead(cluster, true).await.map(|node| (node.member.me.node, node.pid)) else {
        return;
    };
    record_fault(cluster, format!("node {no} is paused and cut off during a script"));
    let others: Vec<_> = cluster.running().into_iter().filter(|(_, other)| *other != no).collect();
    others.iter().for_each(|(_, other)| cluster.network.cut(no, *other));
    current().pause(pid);
    sleep(ms(1500)).await;
    others.iter().for_each(|(_, other)| cluster.network.mend(no, *other));
    current().resume(pid);
    let has_diverged = |partition: &Arc<Partition>| {
        partition.lock().speculative_entry().is_some_and(|speculative| speculative.leader_id.term == 0)
    };
    for _ in 0..4000 {
        if cluster.network.node(no).is_some_and(|node| node.member.routes.partitions().iter().any(has_diverged)) {
            cluster.network.counters.diverged_survivor.add(1);
            return others.into_iter().for_each(|(index, other)| kill(cluster, index, other));
        }
        sleep(Duration::from_micros(250)).await;
    }
}
