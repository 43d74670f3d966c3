//! A key that was saved and has not changed since is there after any crash, and one whose deletion was saved is not.
//!
//! All nodes save at one instant. From then on none reaches a save point: a node writes a checkpoint only when it stops
//! cleanly, when the handover asks for it, or when this scenario singles it out. Meanwhile the keys move.

use super::cluster::Cluster;
use super::disk::can_save;
use super::extras::{Words, ask_words};
use super::faults::{Plan, crash, record_fault};
use super::network::{below, chance};
use super::runtime::{MachineClock, Sim, ms, sleep, spawn_on};
use super::{migrations, operator, restarts};
use crate::process::Value;
use futures::future::join_all;
use larder_base::topology::NodeState;
use larder_cluster::replicas::catch_up::catch_up;
use larder_metadata::MetadataCommand;
use larder_replication::raft::Group;
use std::sync::Arc;
use tokio::sync::oneshot;

const INVARIANT: &str = "saved keys stay saved";
const REPLY_TIMEOUT_MS: u64 = 5_000;
/// Enough for a node that waits 30 s for another.
const TRIES_MAX: u32 = 400;

pub(super) async fn run(cluster: &Arc<Cluster>, plan: &Plan) {
    // With fewer replicas, a source and its destination are on different nodes more often.
    let replicas = [1, 1, 2, 3][below(4) as usize];
    let _ = cluster.metadata.propose(None, MetadataCommand::ChangeSettings { replicas }).await;
    (0..cluster.machine_count()).filter_map(|index| cluster.disk(index)).for_each(|disk| disk.end_save_points());
    let keys: Vec<String> = ('a'..='z').flat_map(|first| [0, 1].map(|at| format!("{first}-saved{at}"))).collect();
    let (kept, deleted): (Vec<String>, Vec<String>) = keys.iter().cloned().partition(|_| chance(750));
    for (name, changed) in [("SET", &keys), ("DEL", &deleted)] {
        let words =
            |key: &String| [name, key, key][..2 + usize::from(name == "SET")].iter().map(ToString::to_string).collect();
        if ask(cluster, &changed.iter().map(words).collect::<Vec<_>>()).await.is_none() || !save_all(cluster).await {
            return;
        }
        disturb(cluster, plan).await;
    }
    for _ in 0..2 {
        for _ in 0..below(5) {
            disturb(cluster, plan).await;
        }
        let permille = [1000, 1000, 700][below(3) as usize];
        for (index, no) in cluster.running().into_iter().filter(|_| chance(permille)) {
            crash(cluster, index, no, ms(below(1500)));
        }
        let reads: Vec<Words> = keys.iter().map(|key| vec!["GET".into(), key.clone()]).collect();
        let Some(values) = ask(cluster, &reads).await else { return };
        let is_wrong = |(key, value): &(&String, Value)| (value.text() == **key) != kept.contains(key);
        let wrong: Vec<_> = keys.iter().zip(values).filter(is_wrong).collect();
        if !wrong.is_empty() {
            return cluster.network.judge.report(INVARIANT, format!("after a crash: {wrong:?}"));
        }
    }
}

/// Repeats commands until none gets an error. `None` if that does not happen.
async fn ask(cluster: &Cluster, commands: &[Words]) -> Option<Vec<Value>> {
    for _ in 0..TRIES_MAX {
        sleep(ms(100)).await;
        let Some(mut open) = cluster.connect() else { continue };
        let replies = ask_words(cluster, &mut open, commands, REPLY_TIMEOUT_MS).await.0;
        if replies.as_ref().is_some_and(|all| !all.iter().any(|reply| matches!(reply, Value::Error(_)))) {
            return replies;
        }
        if cluster.load_is_over() {
            return None;
        }
    }
    cluster.network.judge.report(INVARIANT, format!("{:?} does not succeed", commands.first()));
    None
}

/// Whether all nodes have caught up, as they do before a checkpoint.
async fn catch_up_all(cluster: &Cluster) -> bool {
    let each = cluster.running().into_iter().map(async |(index, _)| {
        let (node, (done, result)) = (cluster.node(index)?, oneshot::channel());
        spawn_on(node.pid, async move { _ = done.send(catch_up(&node.member.replicas).await) });
        result.await.ok()
    });
    join_all(each).await.into_iter().all(|result| result == Some(true)) && cluster.off().is_empty()
}

/// SAVE, at an instant at which all nodes run and can, and have caught up.
async fn save_all(cluster: &Cluster) -> bool {
    let mut tries = 0..TRIES_MAX;
    while !catch_up_all(cluster).await {
        if tries.next().is_none() {
            return false;
        }
        sleep(ms(75)).await;
    }
    let nodes = || cluster.running().into_iter().filter_map(|(index, _)| cluster.node(index));
    let replicas = || nodes().flat_map(|node| node.member.replicas.groups());
    let position = |group: &Group<Sim>| (group.generation(), group.partition().last_applied());
    let wanted: Vec<_> = replicas().map(|group| (group.partition().id(), position(&group))).collect();
    let has_caught_up =
        |group: &Group<Sim>| wanted.iter().all(|(id, at)| *id != group.partition().id() || position(group) >= *at);
    for _ in 0..25 * TRIES_MAX {
        let machines = cluster.running().into_iter().map(|(index, _)| cluster.node(index).zip(cluster.disk(index)));
        if let Some(all) = machines.collect::<Option<Vec<_>>>().filter(|_| cluster.off().is_empty())
            && all.iter().all(|(node, _)| can_save(&node.member))
            && replicas().all(|group| has_caught_up(&group))
        {
            cluster.network.judge.note(|| "all nodes save".into());
            all.iter().for_each(|(node, disk)| disk.save(&node.member));
            return true;
        }
        sleep(ms(3)).await;
    }
    false
}

/// Begins to move keys, or has one node write a checkpoint.
async fn disturb(cluster: &Arc<Cluster>, plan: &Plan) {
    let running = cluster.running();
    let Some(&(index, no)) = running.get(below(running.len() as u64) as usize) else { return };
    let up = cluster.metadata.latest_state().nodes.values().filter(|node| node.state == NodeState::Up).count();
    match below(8) {
        0 if cluster.machine_count() < plan.machines_max => {
            record_fault(cluster, "a machine joins");
            cluster.disk(cluster.add_machine(MachineClock::default())).inspect(|disk| disk.end_save_points());
        }
        1 | 2 if up > 3 => {
            record_fault(cluster, format!("node {no} is drained"));
            let _ =
                cluster.metadata.propose(None, MetadataCommand::SetNodeState { no, state: NodeState::Draining }).await;
        }
        3 | 4 if plan.migrates => migrations::set_rules(cluster, 400).await,
        3 => operator::merge_and_split(cluster),
        5 => restarts::restart(cluster, index, no, ms(0), ms(below(500))),
        _ => {
            if let Some((node, disk)) =
                cluster.node(index).zip(cluster.disk(index)).filter(|(it, _)| can_save(&it.member))
            {
                record_fault(cluster, format!("node {no} saves on its own"));
                disk.save(&node.member);
            }
        }
    }
    sleep(ms(below(if chance(500) { 100 } else { 1500 }))).await;
}
