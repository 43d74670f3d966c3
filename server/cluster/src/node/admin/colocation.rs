//! Co-locates all partitions on the same nodes, for single-partition mode in a cluster with more nodes than
//! replicas.

use super::operations::LOCAL_APPLY_TIMEOUT;
use crate::node::ClusterNode;
use crate::stats::{AllStats, PeerStats, partition_bytes};
use futures::future::BoxFuture;
use larder_base::ids::{NodeNo, PartitionId};
use larder_base::map_epoch::KeyOrder;
use larder_engine::node::MergeError;
use larder_engine::node::plan::size;
use larder_metadata::{MetadataState, NodeRecord};
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::time::timeout;

impl ClusterNode {
    /// Moves all partitions onto one set of nodes, one node per replica. Returns once that is committed; rebalancing
    /// continues in the background.
    ///
    /// # Errors
    /// If too few nodes have room for all keys, or the metadata group cannot commit.
    pub fn colocate_partitions(&self) -> BoxFuture<'_, Result<(), MergeError>> {
        Box::pin(async move {
            let refused = |reason| MergeError { refused: true, reason };
            let mut stats = self.all_stats();
            // Drop stale stats of nodes that have stopped since.
            stats.retain(|no, _| *no == self.no() || self.is_responsive(*no));
            let homes = homes(&self.metadata.state(), &stats).map_err(refused)?;
            let mut states = self.metadata.subscribe();
            self.request_key_plan(KeyOrder::Colocate(homes)).await?;
            // The caller would mistake an older state for one in which co-location was cancelled.
            let is_known = |state: &Arc<MetadataState>| state.is_single_partition();
            let _ = timeout(LOCAL_APPLY_TIMEOUT, states.wait_for(is_known)).await;
            Ok(())
        })
    }
}

/// Chooses the nodes that will hold all keys: those with enough memory, in as many zones as possible, preferring nodes
/// that already hold the most.
fn homes(state: &MetadataState, stats: &AllStats) -> Result<Vec<NodeNo>, String> {
    let all_bytes: u64 = (0..state.partitions.len() as u16).map(|id| partition_bytes(stats, PartitionId(id))).sum();
    // The memory that a node has available for keys.
    let free_bytes =
        |one: &PeerStats| one.budget_bytes.saturating_sub(one.used_bytes.saturating_sub(one.held.values().sum()));
    let hosts = state.hosts();
    let known = hosts.iter().filter_map(|node| Some((*node, stats.get(&node.no)?)));
    let mut roomy: Vec<(&NodeRecord, &PeerStats)> = known.filter(|(_, one)| free_bytes(one) >= all_bytes).collect();
    let wanted = state.replicas().min(hosts.len());
    if roomy.len() < wanted {
        let free_by_node = hosts.iter().map(|node| match stats.get(&node.no) {
            Some(one) => format!("{} has room for {}", node.client, size(free_bytes(one))),
            None => format!("{} does not answer", node.client),
        });
        return Err(format!(
            "all keys take {}, and {wanted} nodes have to hold them: {}",
            size(all_bytes),
            free_by_node.collect::<Vec<_>>().join(", ")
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
        let (mut state, mut stats) = cluster(5);
        assert_eq!(homes(&state, &stats).unwrap().len(), 3);
        stats.get_mut(&NodeNo(1)).unwrap().budget_bytes = 1199;
        stats.get_mut(&NodeNo(3)).unwrap().used_bytes += 801;
        let chosen: BTreeSet<_> = homes(&state, &stats).unwrap().into_iter().collect();
        assert_eq!(chosen, [2, 4, 5].map(NodeNo).into());
        stats.remove(&NodeNo(5));
        let reason = homes(&state, &stats).unwrap_err();
        assert!(reason.starts_with("all keys take 1.2 KiB, and 3 nodes have to hold them: "), "{reason}");
        assert!(reason.contains("has room for 1.2 KiB") && reason.contains("does not answer"), "{reason}");
        // Two of the five are in one zone.
        let (_, stats) = cluster(5);
        for (no, zone) in [(1, "a"), (2, "a"), (3, "b"), (4, "b"), (5, "c")] {
            state.nodes.get_mut(&NodeNo(no)).unwrap().zone = Some(zone.to_owned());
        }
        let zones: BTreeSet<_> = homes(&state, &stats).unwrap().iter().map(|no| state.nodes[no].zone.clone()).collect();
        assert_eq!(zones.len(), 3);
    }
}
