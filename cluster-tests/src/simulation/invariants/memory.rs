//! Memory is accounted for. At rest, no memory is reserved for entries that no longer exist, and what a node reports
//! equals the recomputed sum over the structures of its partitions. At no time does a node exceed its limit.

use super::{Evidence, Invariant, Scene};

/// How far a node may exceed its limit for a moment: eviction, expiry and snapshots do not wait for the memory budget.
const SLACK_BYTES: usize = 128 * 1024;
/// No log is compacted below this size, not even that of a partition which was added to a full node.
const ADDED_LOG_BYTES: usize = 36 * 1024;

pub struct Memory;

impl Invariant for Memory {
    fn name(&self) -> &'static str {
        "memory is counted"
    }

    fn inspect(&mut self, scene: &Scene<'_>) -> Result<(), String> {
        for node in scene.nodes {
            let (limit, used) = (node.member.budget.limit_bytes(), node.member.budget.used_bytes());
            let logs = node.member.routes.partitions().iter().map(|partition| partition.log_bytes());
            let added = logs.clone().skip(node.member.metadata.state().initial_partitions().into());
            let slack = SLACK_BYTES + added.map(|bytes| bytes.min(ADDED_LOG_BYTES)).sum::<usize>();
            if limit > 0 && used > limit + slack {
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
