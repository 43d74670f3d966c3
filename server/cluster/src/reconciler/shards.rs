//! Keeps the masters that cluster clients see up to date (decision 0063). This runs beside the other steps of the
//! reconciler, which may wait for the very node that has failed.

use super::{PERIOD, ReconcilerNode, desired, is_here, wanted_targets};
use crate::placement::shards::{Circumstances, next_shards};
use larder_base::ids::{NodeNo, PartitionId, ReplicaId};
use larder_metadata::{MetadataCommand, MetadataState, NodeRecord, PartitionRecord};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A node with a link is silent once it has left a probe unanswered for this long.
const UNANSWERED_NS: u64 = 1_000_000_000;
/// A node has failed after this time of silence. A link that is lost for a moment moves no slots.
const FAILED_NS: u64 = 300_000_000;
/// A node that has failed gets its slots back after this time. Clients back off before they reconnect to it, and would
/// fail a second time if they were sent there at once.
const RECOVERED_NS: u64 = 6_000_000_000;
/// The same after a clean shutdown, for which a rolling restart waits.
const RESTARTED_NS: u64 = 3_000_000_000;

/// The recent failures of nodes, in boot time. Every node tracks them, so that the next metadata leader has them.
#[derive(Default)]
struct Failures {
    silent_since: BTreeMap<NodeNo, u64>,
    /// Until when each that was silent leaves its slots with their substitute.
    recovering_until: BTreeMap<NodeNo, u64>,
}

impl Failures {
    fn observe<N: ReconcilerNode>(&mut self, node: &N, state: &MetadataState) {
        let now_ns = node.boot_ns();
        let is_silent =
            |no: &NodeNo| (!is_here(node, *no) || node.unanswered_for_ns(*no) > UNANSWERED_NS) && !node.is_cut_off(*no);
        let since = |no| (no, self.silent_since.get(&no).copied().unwrap_or(now_ns));
        self.silent_since = state.nodes.keys().copied().filter(is_silent).map(since).collect();
        self.recovering_until.retain(|_, until_ns| now_ns < *until_ns);
        for no in state.nodes.keys() {
            let is_planned = state.stop_permit.is_some_and(|permit| permit.node == *no);
            if self.has_failed(*no, now_ns) || is_planned && self.silent_since.contains_key(no) {
                self.recovering_until.insert(*no, now_ns + if is_planned { RESTARTED_NS } else { RECOVERED_NS });
            }
        }
    }

    fn has_failed(&self, no: NodeNo, now_ns: u64) -> bool {
        self.silent_since.get(&no).is_some_and(|since_ns| now_ns >= since_ns + FAILED_NS)
    }

    /// The nodes that clients should avoid.
    fn absent<N: ReconcilerNode>(&self, node: &N, state: &MetadataState) -> BTreeSet<NodeNo> {
        let members = || state.nodes.values().filter(|record| !record.state.is_gone());
        let is_stopping = |record: &NodeRecord| {
            record.stopped || state.stop_permit == Some(ReplicaId { node: record.no, incarnation: record.incarnation })
        };
        let was_absent = |no| state.shards.absent.contains(&no);
        let is_away = |record: &&NodeRecord| {
            let no = record.no;
            // A new metadata leader may have seen the silence only just now.
            let is_silent =
                self.has_failed(no, node.boot_ns()) || was_absent(no) && self.silent_since.contains_key(&no);
            is_silent || is_stopping(record) || node.is_slow(no)
        };
        let is_catching_up =
            |record: &&NodeRecord| (record.resuming || was_absent(record.no)) && !state.is_settled(record.no);
        let mut absent: BTreeSet<NodeNo> = members().filter(is_away).map(|record| record.no).collect();
        // When most nodes restart together, the first one to catch up must not take all slots.
        if 2 * members().filter(is_catching_up).count() < members().count() {
            absent.extend(members().filter(is_catching_up).map(|record| record.no));
        }
        absent
    }
}

/// Whether the replicas are on the nodes where they belong, as far as they can be.
fn is_placed<N: ReconcilerNode>(node: &N, state: &MetadataState) -> bool {
    state.partitions.iter().all(|record: &PartitionRecord| {
        let voters: BTreeSet<NodeNo> = record.voters.iter().map(|voter| voter.node).collect();
        !voters.is_empty() && desired(node, state, record).iter().map(|replica| replica.node).eq(voters)
    })
}

/// Whether the recorded targets are those that the nodes and the mode call for.
fn has_current_targets(state: &MetadataState) -> bool {
    wanted_targets(state).is_some_and(|targets| state.partitions.iter().map(|record| &record.target).eq(&targets))
}

/// Runs for the life of the node; acts only while it leads the metadata group.
pub async fn run<N: ReconcilerNode>(node: Arc<N>) {
    let mut failures = Failures::default();
    // The last inputs that needed no change.
    let mut seen: Option<(Arc<MetadataState>, Circumstances)> = None;
    let mut targets: Option<(Arc<MetadataState>, bool)> = None;
    loop {
        let state = node.state();
        failures.observe(&*node, &state);
        if node.leads() {
            targets.take_if(|(known, _)| !Arc::ptr_eq(known, &state));
            let (_, are_current) = targets.get_or_insert_with(|| (Arc::clone(&state), has_current_targets(&state)));
            let leader = |index| node.leader_of(PartitionId(index as u16));
            let given = Circumstances {
                absent: failures.absent(&*node, &state),
                recovering: failures.recovering_until.keys().copied().collect(),
                is_placed: *are_current && is_placed(&*node, &state),
                shown: node.shown_masters(),
                leaders: (0..state.partitions.len()).map(leader).collect(),
            };
            if !seen.as_ref().is_some_and(|(known, before)| Arc::ptr_eq(known, &state) && *before == given) {
                match next_shards(&state, &given) {
                    None => seen = Some((Arc::clone(&state), given)),
                    Some(shards) => {
                        let moved = shards.masters.iter().zip(&state.shards.masters).filter(|(new, old)| new != old);
                        let ranges = moved.count();
                        if node.propose(MetadataCommand::SetShards(shards)).await.is_ok() && ranges > 0 {
                            tracing::info!(ranges, "cluster clients are shown other masters");
                        }
                    }
                }
            }
        }
        node.changed(&state, (node.env().until_relaxed_tick)(PERIOD)).await;
    }
}
