//! Co-locates all partitions on the same nodes, so that their keys can be merged in a cluster with more nodes than
//! replicas.

use super::directory::{DirectoryState, NodeRecord};
use super::figures::{AllFigures, Figures, partition_bytes};
use super::node::ClusterNode;
use super::operations::HEAR_TIMEOUT;
use larder_base::ids::{NodeNo, PartitionId};
use larder_base::layout::KeyOrder;
use larder_engine::node::KeysUnmoved;
use larder_engine::node::plan::size;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::time::timeout;

impl ClusterNode {
    /// Moves all partitions onto one set of nodes, one node per replica. Returns once that is committed; rebalancing
    /// continues in the background.
    ///
    /// # Errors
    /// If too few nodes have room for all keys, or the metadata group cannot commit.
    pub async fn gather_keys(&self) -> Result<(), KeysUnmoved> {
        let refused = |reason| KeysUnmoved { refused: true, reason };
        let mut figures = self.all_figures();
        // Drop stale stats of nodes that have stopped since.
        figures.retain(|no, _| *no == self.no() || self.is_heard(*no));
        let homes = homes(&self.directory.state(), &figures).map_err(refused)?;
        let mut states = self.directory.subscribe();
        self.order_keys(KeyOrder::Gather(homes)).await?;
        // The caller would mistake an older state for one in which co-location was cancelled.
        let is_known = |state: &Arc<DirectoryState>| state.keys.gathering || state.keys.layout.is_together();
        let _ = timeout(HEAR_TIMEOUT, states.wait_for(is_known)).await;
        Ok(())
    }
}

/// Chooses the nodes that will hold all keys: those with enough memory, in as many zones as possible, preferring nodes
/// that already hold the most.
fn homes(state: &DirectoryState, figures: &AllFigures) -> Result<Vec<NodeNo>, String> {
    let all_bytes: u64 = (0..state.partitions.len() as u16).map(|id| partition_bytes(figures, PartitionId(id))).sum();
    // The memory that a node has available for keys.
    let room = |one: &Figures| one.room_bytes.saturating_sub(one.used_bytes.saturating_sub(one.held.values().sum()));
    let hosts = state.hosts();
    let known = hosts.iter().filter_map(|node| Some((*node, figures.get(&node.no)?)));
    let mut roomy: Vec<(&NodeRecord, &Figures)> = known.filter(|(_, one)| room(one) >= all_bytes).collect();
    let wanted = state.replicas().min(hosts.len());
    if roomy.len() < wanted {
        let rooms = hosts.iter().map(|node| match figures.get(&node.no) {
            Some(one) => format!("{} has room for {}", node.client, size(room(one))),
            None => format!("{} does not answer", node.client),
        });
        return Err(format!(
            "all keys take {}, and {wanted} nodes have to hold them: {}",
            size(all_bytes),
            rooms.collect::<Vec<_>>().join(", ")
        ));
    }
    roomy.sort_by_key(|(node, one)| (std::cmp::Reverse(one.held.values().sum::<u64>()), node.no));
    let mut zones = BTreeSet::new();
    let (first, others): (Vec<_>, Vec<_>) =
        roomy.into_iter().partition(|(node, _)| node.zone.as_ref().is_none_or(|zone| zones.insert(zone.clone())));
    Ok(first.into_iter().chain(others).take(wanted).map(|(node, _)| node.no).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::planning::tests::cluster;

    #[test]
    fn all_keys_go_where_there_is_room() {
        // Twelve partitions of 100 bytes; each of five nodes holds seven or eight.
        let (mut state, mut figures) = cluster(5);
        assert_eq!(homes(&state, &figures).unwrap().len(), 3);
        figures.get_mut(&NodeNo(1)).unwrap().room_bytes = 1199;
        figures.get_mut(&NodeNo(3)).unwrap().used_bytes += 801;
        let chosen: BTreeSet<_> = homes(&state, &figures).unwrap().into_iter().collect();
        assert_eq!(chosen, [2, 4, 5].map(NodeNo).into());
        figures.remove(&NodeNo(5));
        let reason = homes(&state, &figures).unwrap_err();
        assert!(reason.starts_with("all keys take 1.2 KiB, and 3 nodes have to hold them: "), "{reason}");
        assert!(reason.contains("has room for 1.2 KiB") && reason.contains("does not answer"), "{reason}");
        // Two of the five are in one zone.
        let (_, figures) = cluster(5);
        for (no, zone) in [(1, "a"), (2, "a"), (3, "b"), (4, "b"), (5, "c")] {
            state.nodes.get_mut(&NodeNo(no)).unwrap().zone = Some(zone.to_owned());
        }
        let zones: BTreeSet<_> =
            homes(&state, &figures).unwrap().iter().map(|no| state.nodes[no].zone.clone()).collect();
        assert_eq!(zones.len(), 3);
    }
}
