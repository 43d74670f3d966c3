//! Tracks how long nodes have been unreachable. Every node does so, not only the metadata leader.
//!
//! An unreachable node is not necessarily dead, so none of its replicas is abandoned if its vote might be needed. But
//! the wait is bounded:
//!
//! - If the majority of a replica's peers is certainly dead, the replica could not form a quorum even if it came back.
//!   So if one machine of three stays off after a power cut, the others continue without an operator. Likewise, new
//!   replicas are only created on reachable nodes. The metadata leader decides this from what it has observed since its
//!   election.
//! - After `repair-after` the node's replicas are rebuilt on others (`repair`). That timer keeps running across changes
//!   of the metadata leader.

use super::{ReconcilerNode, is_here};
use larder_base::ids::NodeNo;
use larder_base::planted::{Bug, planted};
use larder_base::topology::NodeState;
use larder_metadata::MetadataState;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a node is waited for.
const WAIT: Duration = Duration::from_secs(30);
/// A longer gap between two checks means that this node was suspended, and cannot know which nodes were unreachable
/// meanwhile.
const GAP_NS: u64 = 30_000_000_000;

/// The nodes that neither this node nor any other one reaches, and since when. All times are boot times in nanoseconds.
#[derive(Debug, Default)]
pub struct AbsenceTracker(Mutex<Absences>);

#[derive(Debug, Default)]
struct Absences {
    since: BTreeMap<NodeNo, u64>,
    /// Since when this node leads the metadata group, if it does.
    leads_since: Option<u64>,
    /// Since when this node has reached a majority of the nodes, with every partition started. A node that is cut off,
    /// or starts together with all others, must not consider them absent.
    steady_since: Option<u64>,
    last_poll_ns: u64,
}

impl AbsenceTracker {
    pub(crate) fn observe<N: ReconcilerNode>(&self, node: &N, state: &MetadataState) {
        let now = node.boot_ns();
        let mut absences = self.0.lock();
        let Absences { since, leads_since, steady_since, last_poll_ns } = &mut *absences;
        since.retain(|no, _| state.nodes.contains_key(no));
        for no in state.nodes.keys() {
            if is_reached(node, *no) {
                since.remove(no);
            } else {
                since.entry(*no).or_insert(now);
            }
        }
        *leads_since = node.leads().then(|| leads_since.unwrap_or(now));
        let members = || state.nodes.values().filter(|one| matches!(one.state, NodeState::Up | NodeState::Draining));
        let is_steady = 2 * members().filter(|one| is_here(node, one.no)).count() > members().count()
            && state.partitions.iter().all(|record| !record.voters.is_empty())
            && now.saturating_sub(*last_poll_ns) < GAP_NS;
        *steady_since = is_steady.then(|| steady_since.unwrap_or(now));
        *last_poll_ns = now;
    }

    /// Whether a node has been unreachable for so long that the metadata leader decides without it.
    pub(crate) fn is_long_absent<N: ReconcilerNode>(&self, node: &N, no: NodeNo) -> bool {
        let absences = self.0.lock();
        let since = absences.since.get(&no).copied().zip(absences.leads_since);
        since.is_some_and(|(since, leads)| node.boot_ns().saturating_sub(since.max(leads)) >= WAIT.as_nanos() as u64)
    }

    /// How long a node has been unreachable while this one reached most others. `None` if it is not.
    pub(crate) fn time<N: ReconcilerNode>(&self, node: &N, no: NodeNo) -> Option<Duration> {
        let absences = self.0.lock();
        let since = absences.since.get(&no).copied()?.max(absences.steady_since?);
        Some(if planted(Bug::AwayAtOnce) {
            Duration::MAX
        } else {
            Duration::from_nanos(node.boot_ns().saturating_sub(since))
        })
    }
}

/// Whether this node or another one reaches a node.
pub(crate) fn is_reached<N: ReconcilerNode>(node: &N, no: NodeNo) -> bool {
    is_here(node, no) || node.is_cut_off(no)
}
