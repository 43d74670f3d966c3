//! Faults that wait for the moment at which they are most dangerous. Random times seldom hit it.

use super::cluster::Cluster;
use super::faults::{both_ways, crash, crash_one, cut_for, others, pause, record_fault};
use super::migrations::set_rules;
use super::network::{below, chance};
use super::node::Node;
use super::restarts::restart;
use super::runtime::{MachineClock, Sim, current, ms, sleep, spawn_on};
use larder_base::ids::{NodeNo, PartitionId};
use openraft::AsyncRuntime;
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

/// Whether the next fault should wait for a script: mostly, if there are any.
fn wants_script(cluster: &Cluster) -> bool {
    cluster.network.counters.script.get() > 0 && chance(700)
}

/// Waits for a leader with an entry that no other replica has yet: that of a speculative script, if it `wants_script`.
pub(super) async fn until_leader_is_ahead(cluster: &Cluster, wants_script: bool) -> Option<Arc<Node>> {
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

/// Cuts a leader off for so long that the others replace it, and with it its last entry. At times a follower has missed
/// earlier entries, and the successor is cut off from it just as it is elected. It must commit with the old leader.
pub(super) async fn cut_off(cluster: &Cluster) {
    let running = cluster.running();
    let laggard = running.get(below(running.len() as u64) as usize).filter(|_| chance(400)).map(|(_, no)| *no);
    let ways = laggard.map(|no| both_ways(no, others(cluster, no))).unwrap_or_default();
    ways.iter().for_each(|(from, to)| cluster.network.cut(*from, *to));
    sleep(ms(if laggard.is_some() { 600 } else { 0 })).await;
    let node = until_leader_is_ahead(cluster, wants_script(cluster)).await;
    ways.iter().for_each(|(from, to)| cluster.network.mend(*from, *to));
    let Some(node) = node else { return };
    let (no, groups) = (node.member.me.node, node.member.replicas.groups());
    let led: Vec<_> = groups.iter().filter(|it| it.leads()).map(|it| (it.partition().id(), it.term())).collect();
    drop((node, groups));
    let time = ms(800 + below(700));
    cluster.network.counters.cut_off.add(1);
    cut_for(cluster, both_ways(no, others(cluster, no)), time);
    if laggard.is_none() {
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
    let Some(no) = until_leader_is_ahead(cluster, wants_script(cluster)).await.map(|node| node.member.me.node) else {
        return;
    };
    cut_for(cluster, both_ways(no, others(cluster, no)), ms(100));
    // Meanwhile it writes its WAL.
    sleep(ms(below(30))).await;
    if let Some((index, _)) = cluster.running().into_iter().find(|(_, other)| *other == no) {
        cluster.network.counters.crash.add(1);
        crash(cluster, index, no, ms(600 + below(700)));
    }
}

/// Shuts all nodes down while only a leader knows that its last entry is committed. It comes back last.
pub(super) async fn stop_all(cluster: &Arc<Cluster>) {
    let knows_more = |leader: &Node, id| {
        let applied = |node: &Node| node.member.replicas.group(id).and_then(|group| group.partition().last_applied());
        cluster.network.nodes().iter().all(|node| node.pid == leader.pid || applied(node) < applied(leader))
    };
    let leader = until_leader(cluster, knows_more).await.map(|node| node.member.me.node);
    for (index, no) in cluster.running() {
        restart(cluster, index, no, ms(0), ms(if Some(no) == leader { 1800 } else { below(300) }));
    }
}

pub(super) async fn transfer_deafly(cluster: &Cluster) {
    let Some(node) = until_leader(cluster, |_, _| true).await else { return };
    let no = node.member.me.node;
    cluster.network.counters.transfer.add(1);
    record_fault(cluster, format!("node {no} hands its leaderships over"));
    spawn_on(node.pid, async move { _ = node.member.replicas.hand_over().await });
    sleep(Duration::from_micros(below(1000))).await;
    // The old leader does not learn that it has a successor, or a follower that its read lease is void.
    let deaf = others(cluster, no).nth(below(4) as usize).unwrap_or(no);
    deafen(cluster, deaf, ms(50 + below(600)));
}

fn deafen(cluster: &Cluster, no: NodeNo, time: Duration) {
    cut_for(cluster, others(cluster, no).map(|other| (other, no)).collect(), time);
}

pub(super) async fn pause_sender(cluster: &Cluster) {
    let Ok(Ok(no)) = Sim::timeout(ms(1000), cluster.network.next_requester()).await else { return };
    let Some(pid) = cluster.network.node(no).map(|node| node.pid) else { return };
    let time = ms(50 + below(600));
    cluster.network.counters.pause.add(1);
    record_fault(cluster, format!("node {no} is paused for {time:?}"));
    current().pause(pid);
    // The reply arrives meanwhile.
    sleep(ms(7)).await;
    deafen(cluster, no, time + ms(300));
    sleep(time).await;
    current().resume(pid);
}

/// Waits for a running coordinator whose transaction holds a lock, and has committed if it `must_be_committed`.
async fn until_coordinator(cluster: &Cluster, must_be_committed: bool) -> Option<Arc<Node>> {
    for _ in 0..POLLS.0 / 4 {
        let (mut locked, mut committed) = (Vec::new(), Vec::new());
        for node in cluster.network.nodes() {
            for partition in node.member.routes.partitions().iter().filter(|partition| partition.leads()) {
                let state = partition.lock();
                locked.extend(state.keyspace.transactions().lock_ids());
                committed.extend(state.keyspace.transactions().decision_ids());
            }
        }
        locked.retain(|id| !must_be_committed || committed.contains(id));
        let mut coordinators = locked.into_iter().filter_map(|id| cluster.network.node(id.node));
        if let Some(node) = coordinators.find(|node| !current().is_paused(node.pid)) {
            return Some(node);
        }
        sleep(Duration::from_micros(below(2 * POLLS.1))).await;
    }
    None
}

pub(super) async fn pause_coordinator(cluster: &Cluster, migrates: bool) {
    let Some(node) = until_coordinator(cluster, chance(500)).await else { return };
    pause(cluster, node.member.me.node, node.pid);
    drop(node);
    if migrates {
        set_rules(cluster, 500).await;
    }
}

pub(super) async fn crash_coordinator(cluster: &Arc<Cluster>) {
    let Some(no) = until_coordinator(cluster, true).await.map(|node| node.member.me.node) else { return };
    // It may still answer its client, but its messages are lost.
    cut_for(cluster, others(cluster, no).map(|other| (no, other)).collect(), ms(5));
    sleep(ms(below(4))).await;
    if let Some((index, _)) = cluster.running().into_iter().find(|(_, other)| *other == no) {
        crash_one(cluster, index, no);
    }
}
