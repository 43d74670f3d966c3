//! Faults that strike a leader at the moment at which they are most dangerous. Random times seldom hit it.

use super::cluster::Cluster;
use super::faults::{both_ways, crash, cut_for, others, record_fault};
use super::network::{below, chance};
use super::node::Node;
use super::runtime::{MachineClock, current, ms, sleep, spawn_on};
use larder_base::ids::PartitionId;
use std::sync::Arc;
use std::time::Duration;

/// How often the nodes are polled for the moment, and the longest pause between polls in microseconds.
const POLLS: (u32, u64) = (8_000, 300);

/// Waits until a node holds the leader's lease of a partition for which `is_due`. Gives up after about a second.
async fn until_leader(cluster: &Cluster, is_due: impl Fn(&Node, PartitionId) -> bool) -> Option<Arc<Node>> {
    for _ in 0..POLLS.0 {
        let mut nodes = cluster.network.nodes();
        let first = below(nodes.len() as u64) as usize;
        nodes.rotate_left(first);
        let found = nodes.into_iter().find(|node| {
            let boot_ns = current().clock_of(node.pid, MachineClock::boot_ns);
            let mut partitions = node.member.routes.partitions().iter();
            partitions.any(|it| it.leads() && it.lease_holds(boot_ns) && is_due(node, it.id()))
        });
        if found.is_some() {
            return found;
        }
        sleep(Duration::from_micros(below(POLLS.1))).await;
    }
    None
}

/// Waits for a leader with an entry that no other replica has yet. It is often that of a speculative script.
async fn until_leader_is_ahead(cluster: &Cluster) -> Option<Arc<Node>> {
    let wants_script = cluster.network.counters.script.get() > 0 && chance(600);
    let is_ahead = |leader: &Node, id| {
        let partition = leader.member.routes.partitions().by_id(id);
        let last = |node: &Node| node.member.replicas.group(id).map(|group| group.standing().last);
        let applied = partition.last_applied().map_or(0, |id| id.index);
        let Some(own) = last(leader).filter(|(.., index)| *index > applied) else { return false };
        (!wants_script || partition.lock().speculative_entry().is_some())
            && cluster.network.nodes().iter().all(|node| node.pid == leader.pid || last(node) < Some(own))
    };
    until_leader(cluster, is_ahead).await
}

/// Cuts a leader off for so long that the others replace it, and with it its last entry. At times the successor is cut
/// off from the others just as it is elected, and must commit with the old leader.
pub(super) async fn cut_off(cluster: &Cluster) {
    let Some(node) = until_leader_is_ahead(cluster).await else { return };
    let (no, groups) = (node.member.me.node, node.member.replicas.groups());
    let led: Vec<_> = groups.iter().filter(|it| it.leads()).map(|it| (it.partition().id(), it.term())).collect();
    drop((node, groups));
    let time = ms(800 + below(700));
    cluster.network.counters.cut_off.add(1);
    cut_for(cluster, both_ways(no, others(cluster, no)), time);
    if chance(600) {
        return sleep(time).await;
    }
    let has_succeeded = |node: &Arc<Node>| {
        led.iter().any(|(id, term)| node.member.replicas.group(*id).is_some_and(|it| it.leads() && it.term() > *term))
    };
    for _ in 0..POLLS.0 {
        if let Some(successor) = cluster.network.nodes().into_iter().find(has_succeeded).map(|it| it.member.me.node) {
            both_ways(no, others(cluster, no)).into_iter().for_each(|(from, to)| cluster.network.mend(from, to));
            cut_for(cluster, both_ways(successor, others(cluster, successor).filter(|other| *other != no)), time);
            return sleep(time).await;
        }
        sleep(Duration::from_micros(below(POLLS.1))).await;
    }
}

/// Kills a leader whose disk has an entry that the others will replace.
pub(super) async fn kill(cluster: &Arc<Cluster>) {
    let Some(no) = until_leader_is_ahead(cluster).await.map(|node| node.member.me.node) else { return };
    cut_for(cluster, both_ways(no, others(cluster, no)), ms(100));
    // Meanwhile it writes its WAL.
    sleep(ms(below(30))).await;
    if let Some((index, _)) = cluster.running().into_iter().find(|(_, other)| *other == no) {
        cluster.network.counters.crash.add(1);
        crash(cluster, index, no, ms(600 + below(700)));
    }
}

pub(super) async fn transfer_deafly(cluster: &Cluster) {
    let Some(node) = until_leader(cluster, |_, _| true).await else { return };
    let no = node.member.me.node;
    cluster.network.counters.transfer.add(1);
    record_fault(cluster, format!("node {no} hands its leaderships over"));
    spawn_on(node.pid, async move { _ = node.member.replicas.hand_over().await });
    sleep(Duration::from_micros(below(1000))).await;
    cut_for(cluster, others(cluster, no).map(|other| (other, no)).collect(), ms(50 + below(600)));
}
