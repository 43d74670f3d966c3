//! Automatic repair: rebuilds the replicas of a long unreachable node on others, without removing the node.
//!
//! The metadata group records the node as absent. Placement then excludes it, and its replicas are replaced by ordinary
//! membership changes, which need a majority among the other replicas. So no acknowledged write is lost, whatever the
//! node does. When it returns, it keeps the replicas that were not replaced yet, and gets the rest of its fair share
//! like a joining node.

use super::absences::is_reached;
use super::{ReconcilerNode, is_here};
use larder_base::ids::NodeNo;
use larder_base::topology::NodeState;
use larder_config::setting;
use larder_engine::node::Repair;
use larder_metadata::{MetadataCommand, MetadataError, MetadataState, NodeRecord};
use std::sync::Arc;
use std::time::Duration;

/// The repair status of a node's replicas. `None` if the node is reachable, or not a full member.
pub fn repair_status<N: ReconcilerNode>(node: &N, state: &MetadataState, no: NodeNo) -> Option<Repair> {
    let record = state.nodes.get(&no).filter(|record| record.state == NodeState::Up)?;
    if record.away {
        return Some(Repair::Begun);
    }
    if is_reached(node, no) {
        return None;
    }
    let after = Duration::from_secs(state.shared_number(setting!("repair-after")));
    if after.is_zero() {
        return Some(Repair::Never);
    }
    let is_host = |other: &&NodeRecord| {
        other.no != no && other.state == NodeState::Up && !other.away && is_reached(node, other.no)
    };
    if state.nodes.values().filter(is_host).count() < state.replicas() {
        return Some(Repair::TooFewNodes);
    }
    let left = after.saturating_sub(node.away().time(node, no).unwrap_or_default());
    if left.is_zero() && !node.can_spare(state, no) {
        return Some(Repair::NoMemory);
    }
    Some(Repair::Due { in_seconds: left.as_secs_f64().ceil() as u64 })
}

/// Records which nodes have become absent, and which have returned.
pub(crate) async fn record_absences<N: ReconcilerNode>(
    node: &Arc<N>,
    state: &MetadataState,
) -> Result<(), MetadataError> {
    for record in state.nodes.values() {
        let (no, incarnation) = (record.no, record.incarnation);
        let is_back = record.away && is_reached(&**node, no) && !state.has_forfeited(no);
        let is_due = || repair_status(&**node, state, no) == Some(Repair::Due { in_seconds: 0 });
        if !is_back && !is_due() {
            continue;
        }
        if !is_back {
            // This node may have been suspended itself, and lead no longer.
            node.confirm_leadership().await?;
            if is_here(&**node, no) {
                continue;
            }
        }
        node.propose(MetadataCommand::SetAway { no, incarnation, away: !is_back }).await?;
        match is_back {
            true => tracing::info!(node = no.0, "a node that was away is back, and gets its replicas back"),
            false => tracing::warn!(
                node = no.0,
                address = %record.peer,
                seconds = state.shared_number(setting!("repair-after")),
                "a node has been unreachable for longer than repair-after: its replicas are rebuilt on others"
            ),
        }
    }
    Ok(())
}
