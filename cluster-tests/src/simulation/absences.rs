//! Long histories: one or two nodes are cut off for a long time. Meanwhile others join, are drained, die and are
//! removed; then the nodes that were away reach the others again, one by one.
//!
//! A node that was away may still believe in voters of a partition that are several placements old. This is harmless as
//! long as no replica in which it believes has forgotten what it acknowledged. So, while the node misses all of it,
//! replicas are dropped and created again, learners are left half-way, and replicas end by faults.
//!
//! Few of these steps take long. The next one waits until the cluster has done what it can, or strikes while voters are
//! being changed, so a history of minutes fits into some ten seconds of virtual time.

use super::cluster::Cluster;
use super::faults::{self, record_fault};
use super::network::{below, chance};
use super::node::Node;
use super::runtime::{ENV, MachineClock, Pid, Sim, current, ms, sleep, spawn_on};
use larder_base::ids::{NodeNo, PartitionId, ReplicaId};
use larder_base::topology::NodeState;
use larder_metadata::{MetadataCommand, MetadataError};
use openraft::AsyncRuntime;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Maximum number of members at any time.
const NODES_MAX: usize = 5;
/// The longest wait for the cluster to settle.
const REST_MS_MAX: u64 = 4_000;
/// If the metadata group has decided nothing for this long, it has nothing left to do, or cannot do it.
const REST_MS: u64 = 350;

/// Drives a cluster through one or two absences.
pub async fn run(cluster: Arc<Cluster>) {
    for _ in 0..1 + below(2) {
        let away = leave(&cluster);
        if chance(500) {
            there_and_back(&cluster).await;
        }
        for _ in 0..1 + below(4) {
            if cluster.network.judge.is_broken() {
                return;
            }
            change(&cluster);
            pause(&cluster).await;
        }
        come_back(&cluster, away).await;
        pause(&cluster).await;
    }
}

struct AbsentNode {
    no: NodeNo,
    /// Set if its process is stopped as well.
    paused: Option<Pid>,
}

/// Cuts one node off from all others, sometimes two, and may stop its process as well.
fn leave(cluster: &Cluster) -> Vec<AbsentNode> {
    let mut running = cluster.running();
    let mut away = Vec::new();
    for _ in 0..if chance(150) { 2 } else { 1 } {
        if running.is_empty() {
            break;
        }
        let (index, no) = running.swap_remove(below(running.len() as u64) as usize);
        let paused = cluster.pid(index).filter(|_| chance(300));
        cluster.network.counters.absence.add(1);
        record_fault(
            cluster,
            format!("node {no} is cut off{}", if paused.is_some() { ", and its process stopped" } else { "" }),
        );
        cluster.network.isolate(no);
        paused.inspect(|pid| current().pause(*pid));
        away.push(AbsentNode { no, paused });
    }
    away
}

/// Restores the links of the nodes that are away one by one, in random order.
async fn come_back(cluster: &Cluster, away: Vec<AbsentNode>) {
    for AbsentNode { no, paused } in away {
        if let Some(pid) = paused {
            record_fault(cluster, format!("the process of node {no} goes on"));
            current().resume(pid);
        }
        let mut others: Vec<NodeNo> =
            cluster.metadata.latest_state().nodes.keys().copied().filter(|it| *it != no).collect();
        while !others.is_empty() {
            let other = others.swap_remove(below(others.len() as u64) as usize);
            record_fault(cluster, format!("nodes {no} and {other} reach each other again"));
            cluster.network.find(no, other);
            sleep(ms(if chance(300) { below(100) } else { below(2_000) })).await;
        }
        cluster.network.rejoin(no);
    }
}

/// A machine joins, takes over replicas, and is removed again: the nodes that had given up these replicas must take
/// them back.
async fn there_and_back(cluster: &Arc<Cluster>) {
    let index = join(cluster);
    rest(cluster).await;
    let newest = cluster.running().into_iter().find(|(running, _)| *running == index);
    if let Some((index, no)) = newest.filter(|(_, no)| tolerates_loss_of(cluster, *no)) {
        remove(cluster, index, no);
        rest(cluster).await;
    }
}

fn join(cluster: &Arc<Cluster>) -> usize {
    cluster.network.counters.join.add(1);
    record_fault(cluster, "a machine joins");
    cluster.add_machine(MachineClock::default())
}

/// Changes which nodes hold replicas, or which replica leads.
fn change(cluster: &Arc<Cluster>) {
    let running = cluster.running();
    // Often the newest node: what it was given goes back to where it came from.
    let which = if chance(500) { running.len().saturating_sub(1) } else { below(running.len() as u64) as usize };
    let Some((index, no)) = running.get(which).copied() else { return };
    let counters = &cluster.network.counters;
    match below(10) {
        0..=2 => {
            let members = cluster.metadata.latest_state().nodes.len();
            // Sometimes two at once: if one of them dies, the replicas of the other are dropped half-way.
            for _ in members..NODES_MAX.min(members + 1 + usize::from(chance(300))) {
                join(cluster);
            }
        }
        3..=6 if running.len() > 3 && tolerates_loss_of(cluster, no) => remove(cluster, index, no),
        7 if chance(500) => faults::drain(cluster, no),
        7 if tolerates_loss_of(cluster, no) => {
            counters.crash.add(1);
            faults::crash(cluster, index, no, ms(below(2_000)));
        }
        8 if tolerates_loss_of(cluster, no) => end_a_replica(cluster, index),
        _ => faults::transfer(cluster),
    }
}

/// Waits until the cluster is at rest, until voters are being changed, or for a random time.
async fn pause(cluster: &Cluster) {
    match below(10) {
        0..=4 => rest(cluster).await,
        5..=8 => {
            let changing = || cluster.metadata.latest_state().partitions.iter().any(|record| record.planned.is_some());
            for _ in 0..300 {
                if changing() {
                    break;
                }
                sleep(ms(2)).await;
            }
            sleep(ms(below(60))).await;
        }
        _ => sleep(ms(below(1_500))).await,
    }
}

async fn rest(cluster: &Cluster) {
    let quiet = async {
        let (mut known, mut quiet_ms) = (cluster.metadata.latest_state(), 0);
        while quiet_ms < REST_MS {
            sleep(ms(10)).await;
            quiet_ms += 10;
            let now = cluster.metadata.latest_state();
            if !Arc::ptr_eq(&known, &now) {
                (known, quiet_ms) = (now, 0);
            }
        }
    };
    let _ = Sim::timeout(ms(REST_MS_MAX), quiet).await;
}

/// Whether the metadata group and every partition keep a majority of living members without this node, counting those
/// that are away: more is not promised. In some cases the majority of replicas must also be able to reach each other,
/// so that clients are served meanwhile.
fn tolerates_loss_of(cluster: &Cluster, no: NodeNo) -> bool {
    let state = cluster.metadata.latest_state();
    let (voters, _) = cluster.metadata.members();
    let voters_left = voters.iter().filter(|voter| **voter != no && cluster.network.node(**voter).is_some()).count();
    if 2 * voters_left <= voters.len() {
        return false;
    }
    let within_reach = chance(200);
    let nodes = cluster.network.nodes();
    let others = || nodes.iter().filter(|node| node.member.me.node != no);
    let reached = |node: &&Arc<Node>| {
        !within_reach
            || others().filter(|other| cluster.network.reaches(other.member.me.node, node.member.me.node)).count() > 1
    };
    let left: Vec<&Arc<Node>> = others().filter(reached).collect();
    state.partitions.iter().enumerate().all(|(index, record)| {
        let id = PartitionId(index as u16);
        let has_ended = |node: &Node| node.member.replicas.group(id).is_some_and(|it| !it.is_running());
        let left: BTreeSet<ReplicaId> =
            left.iter().filter(|node| !has_ended(node)).map(|node| node.member.replicas.replica(id)).collect();
        [Some(&record.voters), record.planned.as_ref()].into_iter().flatten().all(|voters| {
            let living =
                voters.iter().filter(|replica| left.contains(replica) && !state.is_dead(record, **replica)).count();
            voters.len() >= 3 && living > voters.len() / 2
        })
    })
}

/// A node dies for good, and an operator removes it.
fn remove(cluster: &Arc<Cluster>, index: usize, no: NodeNo) {
    cluster.network.counters.removal.add(1);
    record_fault(cluster, format!("node {no} dies for good and is removed"));
    cluster.retire(index);
    let metadata = Arc::clone(&cluster.metadata);
    spawn_on(ENV, async move {
        let command = || MetadataCommand::SetNodeState { no, state: NodeState::Down };
        while let Err(error) = metadata.propose(None, command()).await
            && !matches!(error, MetadataError::Refused(_))
        {}
    });
}

/// Ends the Raft core of one replica, as openraft does when it finds that a Raft invariant was violated.
fn end_a_replica(cluster: &Cluster, index: usize) {
    let Some(node) = cluster.node(index) else { return };
    let groups = node.member.replicas.groups();
    let Some(group) = groups.get(below(groups.len() as u64) as usize).cloned() else { return };
    cluster.network.counters.replica_fault.add(1);
    record_fault(
        cluster,
        format!("the replica of partition {} on node {} stops on a fault", group.partition().id(), node.member.me.node),
    );
    spawn_on(node.pid, async move { drop(group.raft().shutdown().await) });
}
