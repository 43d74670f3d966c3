//! Faults that strike a leader at the moment at which they are most dangerous. Random times seldom hit it.

use super::cluster::Cluster;
use super::faults::{cut_for, record_fault};
use super::network::below;
use super::node::Node;
use super::runtime::{MachineClock, current, ms, sleep, spawn_on};
use larder_base::ids::{NodeNo, PartitionId};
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

fn others(cluster: &Cluster, no: NodeNo) -> impl Iterator<Item = NodeNo> + use<> {
    cluster.running().into_iter().map(|(_, other)| other).filter(move |other| *other != no)
}

/// Cuts a leader off for so long that the others replace it, and with it an entry that none of them has yet.
pub(super) async fn cut_off(cluster: &Cluster) {
    let is_ahead = |leader: &Node, id| {
        let last = |node: &Node| node.member.replicas.group(id).map(|group| group.standing().last);
        let applied = leader.member.routes.partitions().by_id(id).last_applied().map_or(0, |id| id.index);
        let Some(own) = last(leader).filter(|(.., index)| *index > applied) else { return false };
        cluster.network.nodes().iter().all(|node| node.pid == leader.pid || last(node) < Some(own))
    };
    let Some(no) = until_leader(cluster, is_ahead).await.map(|node| node.member.me.node) else { return };
    cluster.network.counters.cut_off.add(1);
    let time = ms(800 + below(700));
    cut_for(cluster, others(cluster, no).flat_map(|other| [(no, other), (other, no)]).collect(), time);
    sleep(time).await;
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
