//! The cluster's topology as clients see it, derived from the metadata state.

use super::directory::DirectoryState;
use larder_base::ids::{NodeNo, PartitionId};
use larder_base::text::printable;
use larder_base::topology::{NodeInfo, NodeState, Owners, Topology};

/// How messages name a node: by the beginning of its id, as `larder status` shows it, and its client address.
pub(super) fn label(state: &DirectoryState, no: NodeNo) -> String {
    match state.nodes.get(&no) {
        Some(node) => format!("{:.8} ({})", node.name.to_string(), node.client),
        None => no.to_string(),
    }
}

/// Builds the topology. `leader` gives a partition's leader, `connected` whether a node is reachable; `together` is set
/// if keys are merged.
pub fn topology(
    state: &DirectoryState,
    me: NodeNo,
    leader: &dyn Fn(PartitionId) -> Option<NodeNo>,
    connected: &dyn Fn(NodeNo) -> bool,
    together: bool,
) -> Topology {
    let nodes = state.nodes.values().filter(|node| node.state != NodeState::Left || node.no == me);
    let nodes: Vec<NodeInfo> = nodes
        .map(|node| NodeInfo {
            no: node.no,
            name: node.name,
            incarnation: node.incarnation,
            version: node.version.clone(),
            client: node.client.clone(),
            cluster: node.cluster.clone(),
            peer: node.peer.clone(),
            state: node.state,
            zone: node.zone.as_deref().map(|zone| printable(zone).into_owned()),
            connected: node.no == me || connected(node.no),
        })
        .collect();
    let owners = (0..state.partitions.len()).map(|index| {
        // While keys are merged, the first partition holds all of them.
        let index = if together { 0 } else { index };
        let record = &state.partitions[index];
        let mut copies: Vec<NodeNo> = record.voters.iter().map(|copy| copy.node).collect();
        copies.retain(|no| nodes.iter().any(|node| node.no == *no));
        if copies.is_empty() {
            copies.extend(record.target.first());
        }
        Owners { leader: leader(PartitionId(index as u16)), copies }
    });
    let owners = owners.collect();
    Topology { epoch: state.epoch, me, nodes, owners }
}
