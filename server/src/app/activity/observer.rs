//! Watches a running node for events: changes of the metadata and of its settings, checkpoints, panics, resyncs,
//! refused writes, unreachable nodes and failovers.

use super::changes::{self, name};
use super::event_log::Observation;
use super::{Node, State};
use crate::app::panics::FatalPanic;
use bytes::Bytes;
use futures::FutureExt;
use larder_base::clock;
use larder_base::ids::NodeNo;
use larder_base::panics::{self, Tally};
use larder_base::topology::NodeState;
use larder_cluster::rpc::service;
use larder_config::{Change, SETTINGS, Settings};
use larder_engine::node::plan::size;
use larder_metadata::{MetadataState, NodeRecord};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// A former leader that does not answer within this time has failed; one that does has handed its partitions over.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const UNREACHABLE: &str = "unreachable";

/// What the node saw when it last looked.
#[derive(Default)]
pub(super) struct Seen {
    /// `None` until the node serves clients: what changes during its start is no event.
    metadata: Option<Arc<MetadataState>>,
    /// The values of this node's own settings, by row of the table.
    settings: Vec<Option<String>>,
    /// The number of checkpoints written, and whether the last attempt has failed.
    checkpoints: (u64, bool),
    /// By the name of the command.
    panics: BTreeMap<&'static str, Tally>,
    /// The number of replicas that have discarded their items or were resynced.
    resyncs: u64,
    unreachable: BTreeSet<NodeNo>,
    /// By partition: the last known leader, and the token of its process.
    leaders: BTreeMap<usize, (NodeNo, u64)>,
}

/// The settings that CONFIG SET changes on this node alone. During an upgrade, some cluster-wide ones are among them.
fn own_settings(settings: &Settings) -> Vec<Option<String>> {
    let unshared = settings.own();
    let value = |(index, setting): (usize, &larder_config::Setting)| match setting.change {
        Change::Runtime => Some(settings.at(index)),
        _ => unshared.get(setting.name).cloned(),
    };
    SETTINGS.iter().enumerate().map(value).collect()
}

impl State {
    /// Records an event that is not a change of the metadata.
    fn record(&mut self, observation: Observation) {
        self.log.record(observation, 0, clock::unix_ms());
    }
}

/// A subject that no other node or process records events of.
fn own_subject(node: &Node, what: &str) -> String {
    format!("{what}/{}/{:.8}", node.cluster.no(), node.facts.run_id)
}

/// Starts to observe, and records this node's start.
pub(super) fn begin(node: &Node, is_restart: bool) {
    let mut state = node.activity.0.lock();
    let metadata = node.cluster.state();
    if let Some(me) = metadata.nodes.get(&node.cluster.no()) {
        state.log.record(changes::start(me, is_restart), changes::version(&metadata), clock::unix_ms());
    }
    if let Some(FatalPanic { time_ms, location, .. }) = crate::app::panics::previous() {
        let me = node.cluster.no();
        let message = format!("node {me} was ended by a panic at {location}");
        let seen = Observation::new("panic", own_subject(node, "fatal"), time_ms, message);
        state.log.record(seen.about(me.0).warning_if(true), 0, time_ms);
    }
    state.seen = Seen { metadata: Some(metadata), settings: own_settings(&node.settings), ..Seen::default() };
}

/// To be called when the metadata has changed.
pub fn metadata_changed(node: &Node) {
    let mut state = node.activity.0.lock();
    let now = node.cluster.state();
    let Some(before) = state.seen.metadata.as_mut().map(|seen| std::mem::replace(seen, Arc::clone(&now))) else {
        return;
    };
    for observation in changes::between(&before, &now) {
        state.log.record(observation, changes::version(&now), clock::unix_ms());
    }
}

/// To be called when settings may have changed.
pub fn settings_changed(node: &Node) {
    let (mut state, me) = (node.activity.0.lock(), node.cluster.no());
    let now = own_settings(&node.settings);
    let before = std::mem::replace(&mut state.seen.settings, now.clone());
    if state.seen.metadata.is_none() {
        return;
    }
    for ((setting, before), now) in SETTINGS.iter().zip(before).zip(now) {
        if before != now {
            let message = changes::setting_change(setting, now.as_deref().unwrap_or(setting.default));
            // Each change differs from the last, and nothing of a secret value is passed on.
            let (subject, change) = (own_subject(node, setting.name), state.log.arrivals());
            state.record(Observation::new("setting", subject, change, format!("{message} on node {me}")).about(me.0));
        }
    }
}

/// Records the checkpoints since the last call.
pub(super) fn look_at_checkpoints(node: &Node) {
    let (stats, me) = (node.checkpointer.stats(), node.cluster.no());
    let mut state = node.activity.0.lock();
    let now = (stats.count, stats.has_failed);
    // Another thread may have recorded later stats in the meantime.
    if now > state.seen.checkpoints {
        state.seen.checkpoints = now;
        let (message, time_ms) = match stats.has_failed {
            true => (format!("node {me} cannot write a checkpoint; its log says why"), clock::unix_ms()),
            false => (format!("node {me} wrote a checkpoint of {}", size(stats.bytes)), stats.last_ms),
        };
        let seen = Observation::new("checkpoint", own_subject(node, "checkpoint"), format!("{now:?}"), message);
        state.log.record(seen.about(me.0).warning_if(stats.has_failed), 0, time_ms);
    }
}

/// Records the commands that have panicked since the last call.
pub(super) fn look_at_panics(node: &Node) {
    let (mut state, me) = (node.activity.0.lock(), node.cluster.no());
    for (name, now) in panics::tallies() {
        let before = state.seen.panics.insert(name, now).unwrap_or_default();
        if now == before {
            continue;
        }
        let (commands, keys) = (now.commands - before.commands, now.dropped_keys - before.dropped_keys);
        let message = format!(
            "the command {} panicked on node {me} (panics: {commands}, keys dropped: {keys}); its log has the place",
            name.to_uppercase()
        );
        let seen = Observation::new("panic", own_subject(node, &format!("panic-{name}")), now.commands, message);
        state.record(seen.about(me.0).warning_if(true));
    }
}

/// Records the start and the end of resyncs, refused writes, slowness and outages, also in the log.
pub(super) fn look_at_troubles(node: &Node) {
    const BEGUN: &str = "begun";
    // A short resync begins and ends between two calls.
    let resyncs = node.stats.replicas_discarded.get() + node.stats.replicas_resynced.get();
    let has_resynced = std::mem::replace(&mut node.activity.0.lock().seen.resyncs, resyncs) < resyncs;
    let resync = node.resync_trouble().or_else(|| has_resynced.then(|| "a replica has needed a resync".to_owned()));
    let troubles = [
        ("resync", resync, "has resynced its replicas"),
        ("memory", node.memory_trouble(), "no longer replies with OOM"),
        ("slow", node.slowness_trouble(), "is no longer slow"),
        ("majority", node.majority_trouble(), "reaches a majority for every partition again"),
    ];
    let (mut state, me) = (node.activity.0.lock(), node.cluster.no());
    for (kind, trouble, end) in troubles {
        let subject = own_subject(node, kind);
        let seen = match (trouble, state.log.says(&subject, BEGUN)) {
            (Some(trouble), false) => {
                tracing::warn!("this node needs attention: {trouble}");
                Observation::new(kind, subject, BEGUN, format!("node {me} needs attention: {trouble}")).warning_if(true)
            }
            (None, true) => {
                tracing::info!("this node {end}");
                Observation::new(kind, subject, "", format!("node {me} {end}"))
            }
            _ => continue,
        };
        state.record(seen.about(me.0));
    }
}

fn is_shutting_down(metadata: &MetadataState, no: NodeNo) -> bool {
    metadata.stop_permit.is_some_and(|permit| permit.node == no)
}

/// Records nodes that have been unreachable since the last call, and those that all nodes reach again.
pub(super) fn look_at_links(node: &Node) {
    let (metadata, me) = (node.cluster.state(), node.cluster.no());
    let is_member = |one: &&NodeRecord| matches!(one.state, NodeState::Up | NodeState::Draining);
    let members: Vec<&NodeRecord> = metadata.nodes.values().filter(is_member).collect();
    // The others close their links to a node that has left.
    let Some(myself) = members.iter().find(|one| one.no == me) else { return };
    let others = || members.iter().filter(|one| one.no != me);
    let unreachable: BTreeSet<NodeNo> =
        others().map(|one| one.no).filter(|no| !node.cluster.is_responsive(*no)).collect();
    let mut state = node.activity.0.lock();
    if std::mem::replace(&mut state.seen.unreachable, unreachable.clone()) != unreachable {
        return;
    }
    // A node in a minority may be cut off itself, so it only says what it sees.
    let (subject, is_in_minority) = (format!("majority/{me}"), 2 * unreachable.len() >= members.len());
    if is_in_minority {
        let message = format!("{} reaches no majority: {} unreachable", name(myself), listed("node", &unreachable));
        state.record(Observation::new(UNREACHABLE, subject, UNREACHABLE, message).about(me.0).warning_if(true));
        return;
    }
    if state.log.says(&subject, UNREACHABLE) {
        let message = format!("{} reaches a majority again", name(myself));
        state.record(Observation::new("reachable", subject, "", message).about(me.0));
    }
    for other in others() {
        let subject = format!("link/{}", other.no);
        if unreachable.contains(&other.no) {
            let is_planned = is_shutting_down(&metadata, other.no);
            let message = format!("{} {}", name(other), if is_planned { "has shut down" } else { "is unreachable" });
            let seen = Observation::new(UNREACHABLE, subject, UNREACHABLE, message);
            state.record(seen.about(other.no.0).warning_if(!is_planned));
        } else if state.log.says(&subject, UNREACHABLE) && !state.is_missed_by_a_peer(other.no) {
            let message = format!("{} is reachable again", name(other));
            state.record(Observation::new("reachable", subject, "", message).about(other.no.0));
        }
    }
}

/// Looks for partitions that this node has taken over. Only the new leader records a failover.
pub(super) fn look_at_leaders(node: &Arc<Node>) {
    let (topology, metadata) = (node.cluster.routes().topology(), node.cluster.state());
    let mut taken: BTreeMap<(NodeNo, u64), BTreeSet<usize>> = BTreeMap::new();
    let mut state = node.activity.0.lock();
    for (partition, owners) in topology.owners.iter().enumerate() {
        let Some(leader) = owners.leader.and_then(|no| metadata.nodes.get(&no)) else { continue };
        let former = state.seen.leaders.insert(partition, (leader.no, leader.token));
        if let Some(former) = former.filter(|(no, _)| leader.no == topology.me && *no != leader.no) {
            taken.entry(former).or_default().insert(partition);
        }
    }
    for (former, partitions) in taken {
        tokio::spawn(record_failover(Arc::clone(node), former, partitions).boxed());
    }
}

/// Records the change of leader unless it was planned: the former leader still runs, has left, or shuts down.
async fn record_failover(node: Arc<Node>, (former, token): (NodeNo, u64), partitions: BTreeSet<usize>) {
    let (time_ms, me) = (clock::unix_ms(), node.cluster.no());
    let was_planned = is_shutting_down(&node.cluster.state(), former);
    let answers = node.cluster.peers().call(former, service::CLOCK, Bytes::new(), PROBE_TIMEOUT).await.is_ok();
    let metadata = node.cluster.state();
    let has_failed = |record: &&NodeRecord| record.state != NodeState::Left && !(answers && record.token == token);
    if let Some(failed) = metadata.nodes.get(&former).filter(has_failed).filter(|_| !was_planned) {
        let message = format!("node {me} took over {} from {}", listed("partition", &partitions), name(failed));
        let seen = Observation::new("failover", own_subject(&node, "failover"), format!("{time_ms} {former}"), message);
        node.activity.0.lock().log.record(seen.about(former.0).warning_if(true), 0, time_ms);
    }
}

/// Such as "node 2" or "nodes 2, 3". A long list is only counted.
fn listed<T: ToString>(noun: &str, all: &BTreeSet<T>) -> String {
    let numbers = || all.iter().map(T::to_string).collect::<Vec<_>>().join(", ");
    match all.len() {
        1 => format!("{noun} {}", numbers()),
        ..=8 => format!("{noun}s {}", numbers()),
        count => format!("{count} {noun}s"),
    }
}
