//! Keeps the topology up to date.

use std::time::Duration;

use tokio::time::Instant;

use super::ClusterClient;
use crate::{Address, CommandTable, Error, Topology, Value};

/// Timeout for one node when other nodes can report the topology, too.
const HINT_TIMEOUT: Duration = Duration::from_secs(1);
/// How a standalone server refuses CLUSTER SLOTS.
const STANDALONE: &str = "cluster support disabled";

/// The address that the client port of a Larder node names when it refuses CLUSTER SLOTS.
fn named_cluster_port(error: &Error) -> Option<Address> {
    let Error::Reply(text) = error else { return None };
    text.split_once(STANDALONE)?.1.split_once("cluster port ")?.1.split(' ').next()?.parse().ok()
}

impl ClusterClient {
    /// Updates the topology now.
    pub async fn refresh(&mut self) -> Result<(), Error> {
        self.refreshed_at = Instant::now();
        // Nodes with an open connection come first: they are the most likely to be alive.
        let mut candidates = self.nodes_known();
        candidates.sort_by_key(|node| !self.connections.contains_key(node));
        let mut last = Error::Topology("no node is known".into());
        let count = candidates.len();
        for (index, node) in candidates.into_iter().enumerate() {
            // A node that hangs must not keep the client from asking another one.
            let connect_timeout = self.options.connect_timeout;
            let wait_max = if index + 1 < count { connect_timeout.min(HINT_TIMEOUT) } else { connect_timeout };
            let asked = tokio::time::timeout(wait_max, self.ask(&node)).await;
            match asked.unwrap_or_else(|_| Err(Error::Topology(format!("{node} does not answer")))) {
                Ok(topology) => {
                    self.learn_topology(topology);
                    return Ok(());
                }
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    pub(super) fn learn_topology(&mut self, topology: Topology) {
        self.refresh_wanted = false;
        self.connections.retain(|known, _| topology.nodes().contains(known));
        self.topology = topology;
    }

    /// Asks `node` for the topology. If it is the client port of a Larder node, asks the cluster port that it names.
    pub(super) async fn ask(&mut self, node: &Address) -> Result<Topology, Error> {
        let (mut node, mut reply) = (node.clone(), self.slots_at(node).await);
        if let Some(cluster_port) = reply.as_ref().err().and_then(named_cluster_port) {
            reply = self.slots_at(&cluster_port).await;
            node = cluster_port;
        }
        let reply = match reply {
            Err(Error::Reply(text)) if text.contains(STANDALONE) => return Ok(Topology::single(node)),
            // The query has no effect, so it is safe to retry.
            Err(Error::Uncertain(reason)) => return Err(Error::Unsent(reason)),
            reply => reply?,
        };
        let topology = Topology::parse(&reply, &node)?;
        if topology.nodes().is_empty() {
            // This node is in no cluster, or not any more.
            return Err(Error::Topology(format!("{node} knows of no slots")));
        }
        Ok(topology)
    }

    async fn slots_at(&mut self, node: &Address) -> Result<Value, Error> {
        let mut connection = self.open(node).await?;
        let reply = connection.call(&[b"CLUSTER", b"SLOTS"]).await;
        if !connection.has_failed() {
            self.connections.insert(node.clone(), connection);
        }
        reply
    }

    /// Updates the topology if it may have changed, unless that was tried just now. If this fails, the commands that
    /// need it report the error.
    pub(super) async fn refresh_if_wanted(&mut self) {
        if self.refresh_wanted
            && self.refreshed_at.elapsed() >= self.options.refresh_interval_min
            && let Err(error) = self.refresh().await
        {
            tracing::debug!(%error, "topology not refreshed");
        }
    }

    /// Reads the topology and the command table at the start.
    pub(super) async fn load_topology(&mut self) -> Result<(), Error> {
        self.refresh().await?;
        let mut last = Error::Topology("no node is known".into());
        for node in self.topology.nodes().to_vec() {
            match self.call_on(&node, &[b"COMMAND"]).await {
                Ok(reply) => {
                    self.table = CommandTable::parse(&reply)?;
                    return Ok(());
                }
                Err(Error::Uncertain(reason)) => last = Error::Unsent(reason),
                Err(error) => last = error,
            }
        }
        Err(last)
    }
}
