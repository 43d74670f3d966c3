//! Memory is accounted for. At rest, no memory is reserved for entries that no longer exist, and what a node reports
//! equals the recomputed sum over the structures of its partitions. A node's data exceeds its limit only
//! when it catches up or gets a replica, and then only until the leaders have evicted what they can: a follower
//! refuses neither committed entries nor a snapshot. `full_cache` bounds the working memory.

use super::leases::holds_lease;
use super::{Evidence, Invariant, Scene};
use crate::simulation::node::Node;
use crate::simulation::runtime::{Pid, current};
use larder_base::ids::PartitionId;
use larder_keyspace::compression::CompressionMode;
use larder_replication::partition::{Partition, WorkingKind};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// How far a node may exceed its limit for a moment: eviction, expiry and snapshots do not wait for the memory budget.
const SLACK_BYTES: usize = 128 * 1024;
/// No log is compacted below this size, not even that of a partition which was added to a full node.
const ADDED_LOG_BYTES: usize = 36 * 1024;
/// How long a node may take to catch up, to compact its logs, and to have the leaders evict.
const CATCH_UP_NS: u64 = 1_000_000_000;
/// A follower that keeps up lacks no more entries than this.
const LAG_ENTRIES_MIN: u64 = 8;
/// Compression that saves more than this between two inspections can use up the slack before the next memory report.
const BURST_BYTES: u64 = SLACK_BYTES as u64 / 4;

#[derive(Default)]
pub struct Memory {
    nodes: BTreeMap<Pid, Excuse>,
    /// The most that compression saved on any node at the last inspection.
    saved_bytes: u64,
}

/// Why a process may exceed its limit.
#[derive(Default)]
struct Excuse {
    replicas: BTreeSet<PartitionId>,
    /// When it last got a replica, was out of touch, was underestimated, or could not evict yet.
    since_ns: u64,
    /// What no eviction could free when it had caught up, if it was above its limit then.
    unevictable_bytes: usize,
    /// What it used at the last inspection.
    used_bytes: usize,
}

fn usage(node: &Node) -> String {
    let (budget, partitions) = (&node.member.budget, node.member.routes.partitions());
    let parts = partitions.iter().map(|partition| {
        let index = partition.last_applied().map_or(0, |id| id.index);
        let (bytes, log_bytes, extent) = (partition.memory_bytes(), partition.log_bytes(), partition.extent());
        let locks = partition.lock().keyspace.transactions().lock_ids().count();
        format!("{bytes} + {log_bytes} of log at entry {index} ({extent:?}, {locks} locks)")
    });
    let (me, parts) = (node.member.me.node, Vec::from_iter(parts).join(", "));
    format!("node {me} uses {} of {} bytes: {parts}", budget.charged_bytes(), budget.limit_bytes())
}

fn unevictable_bytes(node: &Node) -> usize {
    let partitions = node.member.routes.partitions().iter();
    let of_partition = |partition: &Arc<Partition>| {
        let keyspace = &partition.lock().keyspace;
        let items: usize = keyspace.stats(0).iter().map(|(database, _)| keyspace.bytes_of(*database)).sum();
        // A keyspace without items has memory, too.
        partition.log_bytes() + keyspace.unevictable_bytes() + keyspace.memory_bytes().saturating_sub(items)
    };
    partitions.map(of_partition).sum()
}

/// Whether a merge, a split or a lock on a whole partition keeps keys from being evicted. Other invariants bound these.
fn has_frozen_keys(node: &Node) -> bool {
    let mut states = node.member.routes.partitions().iter().map(|partition| partition.lock());
    states.any(|state| state.keyspace.extent().is_in_transit() || state.keyspace.transactions().is_exclusive())
}

/// What other replicas have freed by entries that this node has yet to apply. Each partition has its own log, so a
/// write may arrive before the eviction that made room for it.
fn freed_ahead(node: &Node, scene: &Scene<'_>) -> usize {
    let index = |partition: &Partition| partition.last_applied().map(|id| id.index);
    let of_partition = |own: &Arc<Partition>| {
        let replicas = scene.nodes.iter().filter_map(|other| other.member.routes.partitions().get(own.id().index()));
        let latest = replicas.filter(|other| index(other) > index(own)).max_by_key(|other| index(other))?;
        own.memory_bytes().checked_sub(latest.memory_bytes())
    };
    node.member.routes.partitions().iter().filter_map(of_partition).sum()
}

/// Whether leaders take a node that does not compress for smaller than it is. They measure it at their own replicas,
/// and learn the difference from its reports. These are late if it lags, or if the others `have_just_compressed`. A
/// quarantined replica reports no size.
fn is_underestimated(node: &Node, scene: &Scene<'_>, have_just_compressed: bool) -> bool {
    let compresses = |node: &Node| node.member.budget.compressor.mode() != CompressionMode::No;
    let index = |partition: &Arc<Partition>| partition.last_applied().map(|id| id.index);
    let is_ahead = |other: &Arc<Node>| {
        let mut pairs = node.member.routes.partitions().iter().zip(other.member.routes.partitions().iter());
        pairs.any(|(own, theirs)| index(own).is_some_and(|own| index(theirs) > Some(own + LAG_ENTRIES_MIN)))
    };
    let is_quarantined = || node.member.routes.partitions().iter().any(|own| own.lock().panic_mark().is_some());
    let mut compressing = scene.nodes.iter().filter(|other| compresses(other));
    !compresses(node) && (have_just_compressed || compressing.any(|other| is_ahead(other) || is_quarantined()))
}

impl Invariant for Memory {
    fn name(&self) -> &'static str {
        "memory is counted"
    }

    fn inspect(&mut self, scene: &Scene<'_>) -> Result<(), String> {
        let saved = scene.nodes.iter().map(|node| node.member.budget.compressor.stats().saved_bytes).max().unwrap_or(0);
        let have_just_compressed = saved > std::mem::replace(&mut self.saved_bytes, saved) + BURST_BYTES;
        for node in scene.nodes.iter().filter(|node| node.member.budget.limit_bytes() > 0) {
            let (me, now_ns) = (node.member.me.node, current().now_ns());
            let excuse = self.nodes.entry(node.pid).or_insert_with(|| Excuse { since_ns: now_ns, ..Excuse::default() });
            let partitions = node.member.routes.partitions().iter();
            let has_items = partitions.filter(|partition| partition.last_applied().is_some());
            let before = std::mem::replace(&mut excuse.replicas, has_items.map(|partition| partition.id()).collect());
            let is_out_of_touch = scene.nodes.iter().any(|other| !scene.network.reaches(other.member.me.node, me));
            let lacks_leader = |id: &PartitionId| !scene.nodes.iter().any(|other| holds_lease(other, id.index()));
            let cannot_evict_yet = now_ns <= excuse.since_ns + CATCH_UP_NS
                && (excuse.replicas.iter().any(lacks_leader) || has_frozen_keys(node));
            if is_out_of_touch
                || cannot_evict_yet
                || is_underestimated(node, scene, have_just_compressed)
                || !excuse.replicas.is_subset(&before)
            {
                excuse.since_ns = now_ns;
            }
            let (limit, used) = (node.member.budget.limit_bytes(), node.member.budget.charged_bytes());
            let logs = node.member.routes.partitions().iter().map(|partition| partition.log_bytes());
            let added = logs.skip(node.member.metadata.state().initial_partitions().into());
            let slack = SLACK_BYTES + added.map(|bytes| bytes.min(ADDED_LOG_BYTES)).sum::<usize>();
            if std::mem::replace(&mut excuse.used_bytes, used) != used && used > limit {
                scene.network.judge.note(|| format!("{}; {} are freed ahead", usage(node), freed_ahead(node, scene)));
            }
            if now_ns <= excuse.since_ns + CATCH_UP_NS {
                excuse.unevictable_bytes = if used > limit { unevictable_bytes(node) } else { 0 };
            } else if used > limit && used > limit.max(excuse.unevictable_bytes) + slack + freed_ahead(node, scene) {
                return Err(usage(node));
            }
        }
        Ok(())
    }

    fn finish(&mut self, evidence: &Evidence<'_>) -> Result<(), String> {
        if evidence.unsettled.is_some() {
            return Ok(());
        }
        // Skips a node that was drained and forgotten while it was cut off: it knows of neither, and its proposals are
        // never decided.
        let members = evidence.nodes.iter().filter(|node| evidence.metadata.nodes.contains_key(&node.member.me.node));
        for node in members {
            let dictionaries = node.member.budget.compressor.memory_bytes();
            let mut held = dictionaries + node.member.budget.working_memory().held(WorkingKind::Searches);
            for partition in node.member.routes.partitions().iter() {
                let (shown, log) = (partition.memory_bytes(), partition.log_bytes());
                let mut state = partition.lock();
                state.keyspace.check_invariants();
                // The planner may begin a migration at rest. The items of its step are working memory.
                let shown = shown + state.keyspace.transactions().migrating_bytes().min(state.keyspace.memory_bytes());
                if shown != state.keyspace.memory_bytes() {
                    return Err(format!(
                        "node {}, partition {}: {shown} bytes are shown, {} held",
                        node.member.me.node,
                        partition.id(),
                        state.keyspace.memory_bytes()
                    ));
                }
                held += shown + log;
            }
            let used = node.member.budget.used_bytes();
            if used != held {
                return Err(format!("node {} shows {used} bytes and holds {held}", node.member.me.node));
            }
            let reserved = node.member.budget.in_flight_bytes();
            if node.member.budget.limit_bytes() > 0 && reserved > 0 {
                return Err(format!("node {}: {reserved} bytes are reserved for no entry", node.member.me.node));
            }
        }
        Ok(())
    }
}
