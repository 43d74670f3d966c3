//! Faults that a cluster survives only with persistence: power cuts and disk failures. None may lose an acknowledged
//! write.

use super::client::PORT;
use super::cluster::Cluster;
use super::disk::{DiskDamage, Victim};
use super::extras::ask_words;
use super::faults::{both_ways, crash, cut_for, others, record_fault};
use super::judge::Event;
use super::network::{below, chance};
use super::node::Node;
use super::runtime::{ENV, ms, sleep, spawn_on};
use crate::process::Value;
use larder_base::ids::NodeNo;
use larder_replication::partition::Role;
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

/// `awaits_switch` says that a change of mode is likely to come.
pub(super) async fn cut_suddenly(cluster: &Arc<Cluster>, awaits_switch: bool) {
    // Just after a restart, replicas are still being transferred and have no checkpoint yet.
    cluster.until_served().await;
    // A change of mode is too short to be hit by chance.
    let is_switching = || cluster.metadata.latest_state().keys.under_way;
    for _ in 0..if awaits_switch { 1000 } else { below(200) } {
        sleep(ms(2)).await;
        if is_switching() {
            sleep(ms(below(40))).await;
            break;
        }
    }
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

/// One voter of a partition misses writes, and the disk of another is damaged. The third must be waited for.
pub(super) async fn delay_last_disk(cluster: &Arc<Cluster>) {
    if !cluster.until_logged().await {
        return;
    }
    let mut voters = cluster.metadata.latest_state().partitions[0].voters.clone();
    let first = below(voters.len() as u64) as usize;
    voters.rotate_left(first);
    let machine = |no: NodeNo| cluster.running().into_iter().find(|(_, other)| *other == no);
    let machines: Vec<_> = voters.iter().filter_map(|voter| machine(voter.node)).collect();
    let [(_, laggard), (spoiled, no), (late, _)] = machines[..] else { return };
    cut_for(cluster, both_ways(laggard, others(cluster, laggard)), ms(1200));
    sleep(ms(1200)).await;
    cut(cluster, Some(late));
    cluster.network.counters.late.add(1);
    cluster.network.counters.disk_spoiled.add(1);
    record_fault(cluster, format!("node {no} loses its checkpoint"));
    cluster.disk(spoiled).inspect(|disk| disk.suffer(DiskDamage::Missing(Victim::Items), &disk.backup()));
    cluster.network.judge.on_event(&Event::StateLost(no));
    sleep(ms(LATE_MS)).await;
    cluster.until_logged().await;
}

/// After the first cut, checkpoints stall as soon as a voter lacks one. Its leader is cut off, so that it must
/// acknowledge writes.
pub(super) async fn cut_twice(cluster: &Arc<Cluster>) {
    cut_at_rest(cluster).await;
    let leader_of_unsaved = |node: &Arc<Node>| {
        let replicas = &node.member.replicas;
        replicas.groups().iter().find_map(|group| {
            let (id, (voters, is_changing)) = (group.partition().id(), group.voters());
            let is_voter = !is_changing && voters.len() > 1 && voters.contains(&group.replica());
            match group.partition().role() {
                Role::Follower(leader) if is_voter && replicas.wal()?.has_gap(id) => leader,
                _ => None,
            }
        })
    };
    for _ in 0..1500 {
        if let Some(leader) = cluster.network.nodes().iter().find_map(leader_of_unsaved) {
            let disks: Vec<_> = cluster.running().into_iter().filter_map(|(index, _)| cluster.disk(index)).collect();
            disks.iter().for_each(|disk| disk.stall_checkpoints(true));
            cut_for(cluster, both_ways(leader, others(cluster, leader)), ms(1200));
            sleep(ms(1200)).await;
            cut(cluster, None);
            return disks.iter().for_each(|disk| disk.stall_checkpoints(false));
        }
        sleep(ms(2)).await;
    }
}

/// One voter is cut off, and the other two have gaps, as after snapshots. A script commits only once its leader has
/// written a checkpoint, and then outlasts a power cut.
pub(super) async fn hold_script(cluster: &Arc<Cluster>) {
    const INVARIANT: &str = "a script commits only once a disk has it";
    if !cluster.until_logged().await {
        return;
    }
    let (key, nodes) = (format!("held{}", cluster.next_connection()), cluster.network.nodes());
    let id = nodes[0].member.routes.key_map().partition_of(key.as_bytes());
    let machine = |no: NodeNo| {
        let index = cluster.running().into_iter().find(|(_, other)| *other == no)?.0;
        cluster.node(index).zip(cluster.disk(index))
    };
    let voters = cluster.metadata.latest_state().partitions[id.index()].voters.clone();
    let mut machines = Vec::from_iter(voters.iter().filter_map(|voter| machine(voter.node)));
    let partition = |node: &Node| Arc::clone(node.member.routes.partitions().by_id(id));
    machines.sort_by_key(|(node, _)| partition(node).role() != Role::Leader);
    let [(leader, leaders_disk), (follower, followers_disk), (absent, _)] = &machines[..] else { return };
    let away = absent.member.me.node;
    cut_for(cluster, both_ways(away, others(cluster, away)), ms(7000));
    sleep(ms(1000)).await;
    for (node, disk) in &machines[..2] {
        disk.stall_checkpoints(true);
        node.member.replicas.wal().inspect(|wal| wal.note_gap(id));
    }
    let has_key = |node: &Node| partition(node).lock().keyspace.peek(key.as_bytes(), 0).is_some();
    // The follower may have taken over, and run the script itself.
    let has_committed = |node: &Node| has_key(node) && !partition(node).lock().has_uncommitted();
    let script = ["EVAL", "return redis.call('incr', KEYS[1])", "1", &key].map(String::from).to_vec();
    ask_words(cluster, &mut leader.connect(PORT), &[script], 100).await;
    sleep(ms(3000)).await;
    if has_committed(follower) {
        cluster.network.judge.report(INVARIANT, format!("{key} is committed without a checkpoint"));
    }
    let is_held = has_key(leader) && partition(leader).role() == Role::Leader;
    leaders_disk.stall_checkpoints(false);
    sleep(ms(2500)).await;
    if is_held && partition(leader).role() == Role::Leader && !has_key(follower) {
        cluster.network.judge.report(INVARIANT, format!("{key} and the checkpoint wait for each other"));
    }
    let is_committed = has_committed(follower);
    cut(cluster, None);
    followers_disk.stall_checkpoints(false);
    if cluster.until_logged().await && is_committed {
        let mut open = cluster.connect().expect("all nodes run");
        let replies = ask_words(cluster, &mut open, &[vec!["GET".into(), key.clone()]], 5000).await.0;
        if replies.is_some_and(|replies| replies == [Value::Bulk(None)]) {
            cluster.network.judge.report(INVARIANT, format!("{key} is lost"));
        }
    }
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
