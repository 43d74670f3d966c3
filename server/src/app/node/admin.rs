//! The operator's commands on a running node.

use super::Node;
use crate::app::activity;
use crate::app::liveness::ensure_not_serving;
use crate::app::node_client::{Access, peer_address};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use larder_base::ids::{NodeNo, PartitionId};
use larder_base::topology::HostPort;
use larder_cluster::planning::plan;
use larder_engine::node::check::PartitionCheck;
use larder_engine::node::plan::{Change, Plan};
use larder_engine::node::{ClusterAdmin, ClusterStatus, ClusterWorkload, Events, NodePort, resolve_node};
use std::sync::Arc;

impl Node {
    /// The number of the node that `name` means.
    fn number_of(&self, name: &str) -> Result<NodeNo, String> {
        let topology = self.topology();
        let found = resolve_node(&topology, name)?;
        let node = topology.nodes.iter().find(|node| node.name == found);
        node.map(|node| node.no).ok_or_else(|| format!("ERR Unknown node {name}"))
    }
}

impl ClusterAdmin for Node {
    fn status(&self) -> BoxFuture<'static, ClusterStatus> {
        self.publish_status();
        ready(self.cluster_status()).boxed()
    }

    fn plan(&self, change: Change) -> BoxFuture<'static, Result<Plan, String>> {
        let drained = match &change {
            Change::Drain { node } => Some(self.number_of(node)),
            Change::Join { .. } => None,
        };
        let cluster = Arc::clone(&self.cluster);
        self.on_core(async move {
            let drained = drained.transpose()?;
            // The last poll may be older than a node, or than the data that was just loaded.
            cluster.poll_stats().await;
            plan(&cluster.state(), &cluster.all_stats(), &change, drained)
        })
    }

    fn drain(&self, node: String, cancel: bool) -> BoxFuture<'static, Result<(), String>> {
        let (cluster, no) = (Arc::clone(&self.cluster), self.number_of(&node));
        self.on_core(async move {
            match cancel {
                true => cluster.cancel_drain(no?).await,
                false => cluster.drain(no?).await,
            }
        })
    }

    fn cordon(&self, node: String, cordoned: bool) -> BoxFuture<'static, Result<(), String>> {
        let (cluster, no) = (Arc::clone(&self.cluster), self.number_of(&node));
        self.on_core(async move { cluster.cordon(no?, cordoned).await })
    }

    fn remove(&self, node: String, force_quorum: bool) -> BoxFuture<'static, Result<(), String>> {
        let (cluster, no) = (Arc::clone(&self.cluster), self.number_of(&node));
        let (topology, access) = (self.topology(), Access::new(&self.settings, self.certificates.loaded.as_deref()));
        self.on_core(async move {
            let no = no?;
            // `ClusterNode::remove` itself refuses nodes that are reachable.
            if let Some(record) = topology.node(no).filter(|_| !cluster.is_responsive(no)) {
                ensure_not_serving(&topology, record.name, &access).await?;
            }
            cluster.remove(no, force_quorum).await
        })
    }

    fn check(&self, partition: PartitionId, repair: bool) -> BoxFuture<'static, Result<PartitionCheck, String>> {
        let cluster = Arc::clone(&self.cluster);
        self.on_core(async move { cluster.check(partition, repair).await })
    }

    fn acknowledge_losses(&self) -> BoxFuture<'static, Result<(), String>> {
        let cluster = Arc::clone(&self.cluster);
        self.on_core(async move { cluster.acknowledge_losses().await })
    }

    fn workload(&self) -> BoxFuture<'static, ClusterWorkload> {
        match self.me.upgrade() {
            Some(node) => activity::current_workload(node).boxed(),
            None => ready(ClusterWorkload::default()).boxed(),
        }
    }

    fn events(&self) -> Option<BoxFuture<'static, Events>> {
        Some(activity::current_events(self.me.upgrade()?).boxed())
    }

    fn report_activity(&self, question: &[u8]) -> Bytes {
        activity::answer(self, question)
    }

    fn finish_upgrade(&self) -> BoxFuture<'static, Result<(), String>> {
        let cluster = Arc::clone(&self.cluster);
        self.on_core(async move { cluster.finish_upgrade().await })
    }

    fn meet(&self, other: HostPort, peer_port: Option<u16>) -> BoxFuture<'static, Result<(), String>> {
        let cluster = Arc::clone(&self.cluster);
        let access = Access::new(&self.settings, self.certificates.loaded.as_deref());
        self.on_core(async move {
            let peer = match peer_port {
                Some(port) => HostPort { host: other.host, port },
                None => peer_address(&other, &access).await?,
            };
            cluster.meet(&peer).await
        })
    }
}
