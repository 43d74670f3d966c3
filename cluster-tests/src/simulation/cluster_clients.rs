//! Planned changes of a cluster, and what cluster clients are promised meanwhile.

use super::cluster::Cluster;
use super::extras::ask;
use super::faults::record_fault;
use super::network::{below, chance};
use super::node::Connection;
use super::runtime::{ENV, MachineClock, ms, sleep, spawn_on};
use super::{faults, operator, restarts, slowness};
use crate::process::Value;
use larder_base::ids::{NodeNo, PartitionId};
use larder_base::shards::{Endpoint, Shards};
use larder_base::topology::{HostPort, NodeState};
use larder_engine::client::PortKind;
use larder_metadata::MetadataCommand;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

const CLIENTS: usize = 4;
/// Elections double the time for which the balancer waits, up to 16 s.
const RETURN_MS_MAX: u64 = 30_000;
/// Longer than all nodes serve a slot that has moved.
const WATCHED_MS: u64 = 1_300;
const REPLY_TIMEOUT_MS: u64 = 10_000;
const STAYS: &str = "slots move only when nodes come or go";
const ONE_REDIRECT: &str = "one redirect suffices, and a pipeline keeps its order";

pub(super) async fn planned_changes(cluster: &Arc<Cluster>) {
    let has_replica_ports = chance(500);
    until_at_home(cluster, has_replica_ports).await;
    let is_over = Arc::new(AtomicBool::new(false));
    for _ in 0..CLIENTS {
        spawn_on(ENV, client(Arc::clone(cluster), Arc::clone(&is_over)));
    }
    spawn_on(ENV, watch_replicas(Arc::clone(cluster), Arc::clone(&is_over)));
    let before = shards(cluster);
    change_leaders(cluster).await;
    until_at_home(cluster, has_replica_ports).await;
    if shards(cluster).masters != before.masters {
        cluster.network.judge.report(STAYS, format!("{before:?} has become {:?}", shards(cluster)));
    }
    if chance(500) {
        restart(cluster).await;
        until_at_home(cluster, has_replica_ports).await;
        if shards(cluster).masters != before.masters {
            cluster.network.judge.report(STAYS, format!("a restart has made {:?} of {before:?}", shards(cluster)));
        }
    }
    record_fault(cluster, "a machine joins");
    cluster.add_machine(MachineClock::default());
    cluster.until_up(4).await;
    until_at_home(cluster, has_replica_ports).await;
    let (_, no) = some_node(cluster);
    record_fault(cluster, format!("node {no} is drained"));
    propose(cluster, MetadataCommand::SetNodeState { no, state: NodeState::Draining }).await;
    until_at_home(cluster, has_replica_ports).await;
    is_over.store(true, Relaxed);
}

fn shards(cluster: &Cluster) -> Shards {
    cluster.metadata.latest_state().shards.clone()
}

fn some_node(cluster: &Cluster) -> (usize, NodeNo) {
    let running = cluster.running();
    running[below(running.len() as u64) as usize]
}

async fn propose(cluster: &Cluster, command: MetadataCommand) {
    while cluster.metadata.propose(None, command.clone()).await.is_err() && !cluster.network.judge.is_broken() {
        sleep(ms(100)).await;
    }
}

/// Waits until the cluster has settled, and each home is the master and the leader of its partitions.
async fn until_at_home(cluster: &Cluster, has_replica_ports: bool) {
    let _ = cluster.settle().await;
    for node in cluster.network.nodes().iter().filter(|_| has_replica_ports) {
        let address = Some(HostPort { host: "replica".into(), port: node.member.me.node.0 as u16 });
        let _ =
            cluster.metadata.propose(None, MetadataCommand::SetReplicaAddress { node: node.member.me, address }).await;
    }
    let is_at_home = || {
        let shards = shards(cluster);
        let slots = cluster.metadata.latest_state().planned_slots();
        let leads = |id: PartitionId| {
            let node = |home: Endpoint| cluster.network.node(home.node);
            let is_led = |home| node(home).is_some_and(|node| node.member.routes.partitions().by_id(id).leads());
            shards.sole_master(id, &slots).is_none_or(is_led)
        };
        shards.homes.iter().copied().map(Endpoint::cluster_port).eq(shards.masters.iter().copied())
            && slots.partitions().all(leads)
    };
    sleep(ms(WATCHED_MS)).await;
    for _ in 0..RETURN_MS_MAX / 100 {
        if is_at_home() || cluster.network.judge.is_broken() {
            return;
        }
        sleep(ms(100)).await;
    }
    cluster.network.judge.report("slots and leaderships return to their homes", format!("{:?}", shards(cluster)));
}

/// What moves leaderships, but must move no slot.
async fn change_leaders(cluster: &Arc<Cluster>) {
    match below(3) {
        0 => {
            record_fault(cluster, "an operator merges the keys");
            operator::order_merge_and_split(Arc::clone(cluster)).await;
        }
        1 => {
            let (_, no) = some_node(cluster);
            record_fault(cluster, format!("node {no} is cordoned"));
            slowness::set_cordoned(cluster, no, true).await;
            sleep(ms(1_500)).await;
            slowness::set_cordoned(cluster, no, false).await;
        }
        _ => faults::transfer(cluster),
    }
}

/// Stops a node as the program does, and starts it again.
async fn restart(cluster: &Arc<Cluster>) {
    let (index, no) = some_node(cluster);
    let Some(node) = cluster.node(index) else { return };
    record_fault(cluster, format!("node {no} restarts"));
    propose(cluster, MetadataCommand::AcquireStop { replica: node.member.me, unavailable: Default::default() }).await;
    spawn_on(node.pid, async move {
        while !node.member.replicas.hand_over().await {
            sleep(ms(50)).await;
        }
    });
    sleep(ms(3_000)).await;
    restarts::shut_down(cluster, index).await;
    sleep(ms(below(500))).await;
    cluster.boot(index);
}

/// Checks each change of the masters against the replicas that were shown before it.
async fn watch_replicas(cluster: Arc<Cluster>, is_over: Arc<AtomicBool>) {
    let mut before = shards(&cluster);
    while !is_over.load(Relaxed) {
        sleep(ms(5)).await;
        let now = shards(&cluster);
        for (replica, master) in &before.replicas {
            let heirs = || before.masters.iter().zip(&now.masters).filter(|(old, _)| *old == master);
            if heirs().any(|(_, new)| new == replica) && heirs().any(|(_, new)| new != replica) {
                cluster.network.judge.report("a replica takes all slots or none", format!("{before:?} to {now:?}"));
            }
        }
        before = now;
    }
}

fn connect(cluster: &Cluster, to: Endpoint) -> Option<Connection> {
    Some(cluster.network.node(to.node)?.connect(if to.is_replica_port { PortKind::Replica } else { PortKind::Cluster }))
}

/// Sends a command, and returns where it is redirected to. Errors are reported unless the node is going away.
async fn send(cluster: &Cluster, at: Endpoint, line: &mut Connection, command: &[&[u8]]) -> Option<Endpoint> {
    let (replies, ..) = ask(cluster, line, &[command], REPLY_TIMEOUT_MS).await;
    let Some([Value::Error(error)]) = replies.as_deref() else { return None };
    let state = cluster.metadata.latest_state();
    let Some(address) = error.strip_prefix("MOVED ").and_then(|rest| rest.split(' ').nth(1)) else {
        let stays = state.nodes.get(&at.node).is_some_and(|node| node.state == NodeState::Up);
        if stays && !state.shards.absent.contains(&at.node) {
            cluster.network.judge.report("a planned change causes no error", format!("{at:?} answers {error}"));
        }
        return None;
    };
    state.nodes.values().find_map(|node| match &node.replica {
        Some(replica) if replica.unbracketed() == address => Some(Endpoint::replica_port(node.no)),
        _ => (node.cluster.unbracketed() == address).then(|| Endpoint::cluster_port(node.no)),
    })
}

/// Sends pairs of commands on one key to any master or replica, as a client with an outdated map does. The second is
/// sent before the client has followed the redirect of the first.
async fn client(cluster: Arc<Cluster>, is_over: Arc<AtomicBool>) {
    let judge = &cluster.network.judge;
    while !is_over.load(Relaxed) {
        sleep(ms(below(10))).await;
        let (shards, key) = (shards(&cluster), format!("paired{}", below(64)));
        let known: Vec<Endpoint> = shards.replicas.iter().map(|(replica, _)| *replica).chain(shards.masters).collect();
        let at = known[below(known.len() as u64) as usize];
        let Some(mut line) = connect(&cluster, at) else { continue };
        if chance(100) && send(&cluster, at, &mut line, &[b"EVAL", b"return 1", b"0"]).await.is_some() {
            judge.report("a command without keys is never redirected", format!("at {at:?}"));
        }
        let first: &[&[u8]] = &[b"EXISTS", key.as_bytes()];
        let Some(target) = send(&cluster, at, &mut line, first).await else { continue };
        sleep(ms(below(150))).await;
        let (replies, ..) = ask(&cluster, &mut line, &[&[b"DEL", key.as_bytes()]], REPLY_TIMEOUT_MS).await;
        if let Some([Value::Integer(_)]) = replies.as_deref() {
            judge.report(ONE_REDIRECT, format!("{at:?} serves a command on {key} behind one that it has redirected"));
        }
        let Some(mut line) = connect(&cluster, target) else { continue };
        cluster.network.counters.redirect.add(1);
        if let Some(third) = send(&cluster, target, &mut line, first).await {
            judge.report(ONE_REDIRECT, format!("{key} is sent from {at:?} to {target:?} to {third:?}"));
        }
    }
}
