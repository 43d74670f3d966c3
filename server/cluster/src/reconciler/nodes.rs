//! Nodes that join, leave, or replace each other.

use super::{ReconcilerNode, desired, is_here};
use larder_base::ids::NodeNo;
use larder_base::topology::NodeState;
use larder_metadata::{MetadataCommand, MetadataError, MetadataState, NodeRecord, PartitionRecord};
use std::sync::Arc;

/// Advances the lifecycle of nodes: joined nodes become members, drained nodes leave.
pub(crate) async fn advance_lifecycles<N: ReconcilerNode>(
    node: &Arc<N>,
    state: &MetadataState,
) -> Result<(), MetadataError> {
    let (voters, learners) = node.metadata().members();
    for record in state.nodes.values() {
        let no = record.no;
        let here = no == node.no() || node.is_connected(no);
        let is_member = voters.contains(&no) || learners.contains(&no);
        match record.state {
            NodeState::Joining if here => {
                if !is_member {
                    tracing::info!(node = no.0, "adding a node to the metadata group");
                    node.metadata().add_node(no).await?;
                }
                node.propose(MetadataCommand::SetNodeState { no, state: NodeState::Up }).await?;
                tracing::info!(node = no.0, "node is up");
            }
            // A new generation of the metadata group was started without this node.
            NodeState::Up | NodeState::Draining if here && !is_member => {
                tracing::info!(node = no.0, "adding a node back to the metadata group");
                node.metadata().add_node(no).await?;
            }
            // Replace it as a voter if possible: otherwise one more failure could cost the metadata group its quorum.
            NodeState::Up if record.away && voters.contains(&no) => {
                let present = state.nodes.values().filter(|other| other.state == NodeState::Up && !other.away);
                if present.count() >= voters.len() {
                    node.metadata().balance(Some(no)).await?;
                }
            }
            NodeState::Joining | NodeState::Up => {}
            NodeState::Draining => {
                if voters.contains(&no) && voters.len() > 1 {
                    if no == node.no() {
                        // Another node leads the metadata group from here on and removes this one.
                        node.metadata().remove_node(no).await?;
                        return Ok(());
                    }
                    node.metadata().balance(Some(no)).await?;
                }
                let is_disk_gone = record.replaced || node.away().is_long_absent(&**node, no);
                if is_drained(&**node, state, no) && (is_disk_gone || node.has_handed_over(state, no)) {
                    node.propose(MetadataCommand::SetNodeState { no, state: NodeState::Left }).await?;
                    tracing::info!(node = no.0, "node is drained");
                }
            }
            NodeState::Down => {
                if is_member && no != node.no() {
                    node.metadata().remove_node(no).await?;
                }
                if !state.holds_replicas(no) && !state.shards.has_master_on(no) {
                    node.propose(MetadataCommand::SetNodeState { no, state: NodeState::Left }).await?;
                }
            }
            // A node that has left stays linked and informed until it stops.
            NodeState::Left if !here => {
                if is_member {
                    node.metadata().remove_node(no).await?;
                }
                node.propose(MetadataCommand::ForgetNode { no }).await?;
                tracing::info!(node = no.0, "node has left");
            }
            NodeState::Left => {}
        }
    }
    if learners.iter().any(|no| state.nodes.get(no).is_some_and(|record| record.state == NodeState::Up)) {
        node.metadata().balance(None).await?;
    }
    Ok(())
}

/// Whether a draining node may leave. After a crash of all nodes it has no replicas either, but its disk may be the
/// second one that has the items: so all partitions must have their voters.
fn is_drained<N: ReconcilerNode>(node: &N, state: &MetadataState, no: NodeNo) -> bool {
    let is_complete = |record: &PartitionRecord| record.voters.len() >= desired(node, state, record).len();
    !state.holds_replicas(no) && !node.is_redirected_to(no) && state.partitions.iter().all(is_complete)
}

/// Drains nodes that are unreachable and whose address a newer node has: a node that lost its data directory comes back
/// as a new one.
pub(crate) async fn replace_nodes<N: ReconcilerNode>(
    node: &Arc<N>,
    state: &MetadataState,
) -> Result<(), MetadataError> {
    let is_member = |record: &&NodeRecord| matches!(record.state, NodeState::Joining | NodeState::Up);
    for old in state.nodes.values().filter(is_member).filter(|record| !is_here(&**node, record.no)) {
        let came_after = |new: &&NodeRecord| {
            new.no > old.no && new.peer == old.peer && new.state == NodeState::Up && is_here(&**node, new.no)
        };
        let Some(new) = state.nodes.values().find(came_after) else { continue };
        let (no, by) = (old.no, new.no);
        node.propose(MetadataCommand::ReplaceNode { no, by }).await?;
        tracing::info!(node = no.0, by = by.0, address = %old.peer, "a new node takes the place of one at its address");
    }
    Ok(())
}
