//! Whether a node that has started is still loading its data, so that PING answers LOADING.

use super::ClusterNode;
use larder_replication::partition::{Partition, Role};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

pub struct StartupLoad {
    /// Set once every partition was served, here or by another node. From then on, asking costs one atomic read.
    is_over: AtomicBool,
}

impl StartupLoad {
    pub fn new(has_data: bool) -> Self {
        Self { is_over: AtomicBool::new(!has_data) }
    }

    /// Whether a partition is still loading. False while the node waits for another node, since that need not end by
    /// itself.
    #[inline]
    pub fn is_under_way(&self, cluster: &ClusterNode) -> bool {
        !self.is_over.load(Ordering::Relaxed) && self.check(cluster)
    }

    /// The slow path of `is_under_way`. Avoids the lock of a partition that is loading.
    #[cold]
    fn check(&self, cluster: &ClusterNode) -> bool {
        let routes = cluster.routes();
        let topology = routes.topology();
        let is_served = |partition: &Arc<Partition>| {
            routes.leader(partition.id()).is_some_and(|leader| leader != topology.me)
                || !partition.is_loading() && matches!(partition.role(), Role::Solo | Role::Leader)
        };
        if routes.partitions().iter().all(is_served) {
            self.is_over.store(true, Ordering::Relaxed);
            return false;
        }
        // With all nodes present, the load is about to begin or has just ended.
        topology.nodes.iter().all(|node| node.connected)
            || routes.partitions().iter().any(|partition| partition.is_loading())
            || cluster.replicas().startup_checkpoint().is_some_and(|stored| stored.loading().is_some())
    }
}
