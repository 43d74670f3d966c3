//! The cluster's topology as clients see it, derived from the metadata state.

use larder_base::ids::{NodeNo, PartitionId};
use larder_base::layout::SlotMap;
use larder_base::text::printable;
use larder_base::topology::{NodeInfo, NodeState, Owners, Topology};
use larder_metadata::MetadataState;

/// How messages name a node: by the beginning of its id, as `larder status` shows it, and its client address.
pub(crate) fn label(state: &MetadataState, no: NodeNo) -> String {
    match state.nodes.get(&no) {
        Some(node) => format!("{:.8} ({})", node.name.to_string(), node.client),
        None => no.to_string(),
    }
}

/// Builds the topology, with the initial slot ranges. `leader` gives a partition's leader, `connected` whether a node
/// is reachable; `merged` is set in single-partition mode.
pub fn topology(
    state: &MetadataState,
    me: NodeNo,
    leader: &dyn Fn(PartitionId) -> Option<NodeNo>,
    connected: &dyn Fn(NodeNo) -> bool,
    merged: bool,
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
            replica: node.replica.clone(),
            peer: node.peer.clone(),
            state: node.state,
            zone: node.zone.as_deref().map(|zone| printable(zone).into_owned()),
            connected: node.no == me || connected(node.no),
        })
        .collect();
    let owners = (0..state.partitions.len()).map(|index| {
        // In single-partition mode, the first partition holds all of them.
        let index = if merged { 0 } else { index };
        let record = &state.partitions[index];
        let mut replicas: Vec<NodeNo> = record.voters.iter().map(|replica| replica.node).collect();
        replicas.retain(|no| nodes.iter().any(|node| node.no == *no));
        if replicas.is_empty() {
            replicas.extend(record.target.first());
        }
        Owners { leader: leader(PartitionId(index as u16)), replicas }
    });
    let owners = owners.collect();
    let (slots, shards) = (SlotMap::new(state.initial_partitions()), state.shards.clone());
    let mut topology =
        Topology { epoch: state.epoch, me, nodes, owners, slots, is_single_log: merged, shards, former: Vec::new() };
    topology.complete_masters(&|_| false);
    topology
}
