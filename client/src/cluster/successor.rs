//! Detects that an unresponsive node has been replaced.

use std::time::Duration;

use super::ClusterClient;
use crate::{Address, Connection, Topology};

/// Silence after which the other nodes are asked, and the interval between further checks.
const SILENCE_MAX: Duration = Duration::from_millis(500);

impl ClusterClient {
    /// All known nodes: those that serve slots, then their replicas and the seeds.
    pub(super) fn nodes_known(&self) -> Vec<Address> {
        let mut nodes = self.topology.nodes().to_vec();
        let replicas = self.topology.ranges().iter().flat_map(|range| &range.replicas);
        for node in replicas.chain(&self.seeds) {
            if !nodes.contains(node) {
                nodes.push(node.clone());
            }
        }
        nodes
    }

    /// Completes when another node reports that `silent` serves no slots any more. A node that is merely slow is not
    /// replaced, so it does not count.
    pub(super) async fn successor(&self, silent: &Address) -> Topology {
        tokio::time::sleep(SILENCE_MAX).await;
        let mut others = self.nodes_known();
        others.retain(|node| node != silent);
        loop {
            for node in &others {
                let asked = async {
                    let mut connection = Connection::open(node, &self.options, self.tls.as_ref()).await?;
                    Topology::parse(&connection.call(&[b"CLUSTER", b"SLOTS"]).await?, node)
                };
                if let Ok(Ok(topology)) = tokio::time::timeout(SILENCE_MAX, asked).await
                    && !topology.nodes().is_empty()
                    && !topology.nodes().contains(silent)
                {
                    tracing::debug!(%silent, "replaced");
                    return topology;
                }
            }
            tokio::time::sleep(SILENCE_MAX / 2).await;
        }
    }
}
