//! The operator's commands on the cluster: status, adding and removing nodes, and upgrades.

use super::activity::{ClusterWorkload, Events};
use super::check::PartitionCheck;
use super::plan::{Change, Plan};
use super::status::ClusterStatus;
use bytes::Bytes;
use futures::future::{BoxFuture, ready};
use larder_base::ids::{NodeName, PartitionId};
use larder_base::topology::{HostPort, NoSuchNode, NodeState, Topology, find_node};

/// Inspects and changes the cluster's membership.
pub trait ClusterAdmin {
    /// What LARDER STATUS shows beside the topology.
    fn status(&self) -> BoxFuture<'static, ClusterStatus>;

    /// Computes the replica moves that a membership change would cause.
    fn plan(&self, change: Change) -> BoxFuture<'static, Result<Plan, String>>;

    /// Starts to drain a node, which is given by its number, by a unique prefix of its name or by its client address.
    /// LARDER STATUS shows the progress. With `cancel`, the node stays after all, if it has not left yet.
    fn drain(&self, node: String, cancel: bool) -> BoxFuture<'static, Result<(), String>>;

    /// Cordons a node, so that it hands its leaderships over and holds no read lease, or ends its cordon.
    fn cordon(&self, _node: String, _cordoned: bool) -> BoxFuture<'static, Result<(), String>> {
        Box::pin(ready(Err("ERR this node has not joined a cluster yet".into())))
    }

    /// Removes a dead node; with `force_quorum`, even if the metadata group has lost its majority.
    fn remove(&self, node: String, force_quorum: bool) -> BoxFuture<'static, Result<(), String>>;

    /// Compares the replicas of a partition; with `repair`, resyncs those that differ.
    fn check(&self, _partition: PartitionId, _repair: bool) -> BoxFuture<'static, Result<PartitionCheck, String>> {
        Box::pin(ready(Err("ERR this node has not joined a cluster yet".into())))
    }

    /// Records that an operator knows of all possible losses of writes so far.
    fn acknowledge_losses(&self) -> BoxFuture<'static, Result<(), String>> {
        Box::pin(ready(Err("ERR this node has not joined a cluster yet".into())))
    }

    /// The workload of all nodes. Nothing is known until this node has joined a cluster.
    fn workload(&self) -> BoxFuture<'static, ClusterWorkload> {
        Box::pin(ready(ClusterWorkload::default()))
    }

    /// The cluster's event log. `None` until this node has joined a cluster.
    fn events(&self) -> Option<BoxFuture<'static, Events>> {
        None
    }

    /// Answers a peer's [`GetActivity`](crate::bus::request::PeerRequest::GetActivity).
    fn report_activity(&self, _question: &[u8]) -> Bytes {
        Bytes::new()
    }

    /// Ends an upgrade: from now on the cluster uses everything that all its nodes understand, and refuses nodes that
    /// run an older version.
    fn finish_upgrade(&self) -> BoxFuture<'static, Result<(), String>>;

    /// Joins this node and the one at `other` (its client port, or its peer port if that is given) into one cluster.
    fn meet(&self, other: HostPort, peer_port: Option<u16>) -> BoxFuture<'static, Result<(), String>>;
}

/// Finds a node of `topology` by a unique prefix of its name, or by its client address.
///
/// # Errors
/// If no node or more than one matches; the text says which.
pub fn resolve_node(topology: &Topology, name: &str) -> Result<NodeName, String> {
    let by_address = topology.nodes.iter().find(|node| node.client.to_string() == name);
    if let Some(node) = by_address {
        return Ok(node.name);
    }
    match find_node(&topology.nodes, name, |node| (node.no.0, node.name.to_string())) {
        Ok(node) => Ok(node.name),
        Err(NoSuchNode::SeveralIds(_)) => Err(format!("ERR More than one node's id begins with {name}")),
        Err(NoSuchNode::Unknown) => Err(format!("ERR Unknown node {name}")),
    }
}

pub fn state_word(state: NodeState) -> &'static str {
    match state {
        NodeState::Joining => "joining",
        NodeState::Up => "up",
        NodeState::Draining => "draining",
        NodeState::Down => "down",
        NodeState::Left => "left",
    }
}
