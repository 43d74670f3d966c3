//! Memory is accounted for. At rest, no memory is reserved for entries that no longer exist, and what a node reports
//! equals the recomputed sum over the structures of its partitions. A node exceeds its limit only
//! when it catches up or gets a replica, and then only until the leaders have evicted what they can: they do not wait
//! for memory on a node that they cannot reach, and a follower refuses neither committed entries nor a snapshot.

use super::{Evidence, Invariant, Scene};
use crate::simulation::node::Node;
use crate::simulation::runtime::{Pid, current};
use larder_base::ids::PartitionId;
use std::collections::{BTreeMap, BTreeSet};

/// How far a node may exceed its limit for a moment: eviction, expiry and snapshots do not wait for the memory budget.
const SLACK_BYTES: usize = 128 * 1024;
/// No log is compacted below this size, not even that of a partition which was added to a full node.
const ADDED_LOG_BYTES: usize = 36 * 1024;
/// How long a node may take to catch up, to compact its logs, and to have the leaders evict.
const CATCH_UP_NS: u64 = 1_000_000_000;

#[derive(Default)]
pub struct Memory {
    /// For each process: its replicas, and the last time at which it had an excuse for exceeding its limit.
    nodes: BTreeMap<Pid, (BTreeSet<PartitionId>, u64)>,
}

fn can_evict(node: &Node) -> bool {
    node.member.routes.partitions().iter().any(|partition| partition.lock().keyspace.next_deadline().is_some())
}

impl Invariant for Memory {
    fn name(&self) -> &'static str {
        "memory is counted"
    }

    fn inspect(&mut self, scene: &Scene<'_>) -> Result<(), String> {
        for node in scene.nodes.iter().filter(|node| node.member.budget.limit_bytes() > 0) {
            let (me, now_ns) = (node.member.me.node, current().now_ns());
            let (held, excused_ns) = self.nodes.entry(node.pid).or_insert((BTreeSet::new(), now_ns));
            let partitions = node.member.routes.partitions().iter();
            let has_items = partitions.filter(|partition| partition.last_applied().is_some());
            let before = std::mem::replace(held, has_items.map(|partition| partition.id()).collect());
            let is_out_of_touch = scene.nodes.iter().any(|other| !scene.network.reaches(other.member.me.node, me));
            if is_out_of_touch || !held.is_subset(&before) {
                *excused_ns = now_ns;
            }
            let (limit, used) = (node.member.budget.limit_bytes(), node.member.budget.used_bytes());
            let logs = node.member.routes.partitions().iter().map(|partition| partition.log_bytes());
            let added = logs.clone().skip(node.member.metadata.state().initial_partitions().into());
            let slack = SLACK_BYTES + added.map(|bytes| bytes.min(ADDED_LOG_BYTES)).sum::<usize>();
            let is_excused = now_ns <= *excused_ns + CATCH_UP_NS;
            if used > limit + slack && is_excused && !can_evict(node) {
                *excused_ns = now_ns;
            }
            if used > limit + slack && !is_excused {
                let logs: usize = logs.sum();
                return Err(format!(
                    "node {} uses {used} of {limit} bytes, {logs} of them for logs",
                    node.member.me.node
                ));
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
            let mut held = 0;
            for partition in node.member.routes.partitions().iter() {
                let (shown, log) = (partition.memory_bytes(), partition.log_bytes());
                let mut state = partition.lock();
                state.keyspace.check_invariants();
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
            let limit = node.member.budget.limit_bytes();
            if limit > 0 && node.member.budget.free_bytes() != limit.saturating_sub(used) as u64 {
                let free = node.member.budget.free_bytes();
                return Err(format!(
                    "node {}: {used} of {limit} bytes are used, yet {free} are free",
                    node.member.me.node
                ));
            }
        }
        Ok(())
    }
}
