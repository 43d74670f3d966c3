//! Operator commands: drain, cordon or remove a node, finish an upgrade, join two nodes into one cluster.

use crate::membership::join::until_state;
use crate::membership::removal::{Removal, control, propose};
use crate::node::ClusterNode;
use crate::rpc::control::{ControlReply, ControlRequest};
use futures::future::BoxFuture;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::NodeNo;
use larder_base::map_epoch::{KeyOrder, PartitionMapEpoch};
use larder_base::topology::{HostPort, NodeState};
use larder_engine::node::MergeError;
use larder_metadata::{Applied, MetadataCommand, MetadataError};
use std::time::Duration;

/// How long to wait until the local metadata state has a committed change.
pub(crate) const LOCAL_APPLY_TIMEOUT: Duration = Duration::from_secs(1);

impl ClusterNode {
    /// Starts to drain a node: its replicas move to others.
    ///
    /// # Errors
    /// If the node is unreachable or the last one, or the metadata group refuses.
    pub fn drain(&self, no: NodeNo) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let state = self.metadata.state();
            if no != self.no() && !self.is_responsive(no) {
                let node = self.member.label(no);
                return Err(format!("ERR node {node} cannot be reached: bring it back, or remove it if it is dead"));
            }
            if !state.nodes.values().any(|node| node.no != no && node.state == NodeState::Up) {
                return Err("ERR the last node cannot be drained: there is no other to take its data".into());
            }
            let stay = state.nodes.values().filter(|node| node.no != no && node.state == NodeState::Up);
            let (here, away): (Vec<NodeNo>, Vec<NodeNo>) =
                stay.map(|node| node.no).partition(|no| *no == self.no() || self.is_responsive(*no));
            if here.len() <= away.len() {
                let away: Vec<String> = away.iter().map(|no| self.member.label(*no)).collect();
                return Err(format!(
                    "ERR the others could not go on without this node, since {} cannot be reached: bring it back, or remove it first",
                    away.join(" and ")
                ));
            }
            self.propose(MetadataCommand::SetNodeState { no, state: NodeState::Draining }).await
        })
    }

    /// Cancels the drain of a node, which gets its fair share of replicas again.
    ///
    /// # Errors
    /// If the node is not being drained, or the metadata group cannot commit.
    pub fn cancel_drain(&self, no: NodeNo) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let state = self.metadata.state().nodes.get(&no).map(|node| node.state);
            let node = self.member.label(no);
            match state {
                Some(NodeState::Draining) => {
                    self.propose(MetadataCommand::SetNodeState { no, state: NodeState::Up }).await
                }
                Some(NodeState::Left) => Err(format!(
                    "ERR node {node} was drained and has left: empty its data directory and start it to add it again"
                )),
                _ => Err(format!("ERR node {node} is not being drained")),
            }
        })
    }

    /// Cordons a node, or ends its cordon, and waits until this node shows that.
    ///
    /// # Errors
    /// If the metadata group cannot commit.
    pub async fn cordon(&self, no: NodeNo, cordoned: bool) -> Result<(), String> {
        self.propose(MetadataCommand::SetCordoned { no, cordoned }).await?;
        let applied =
            until_state(&self.metadata, |state| state.nodes.get(&no).is_none_or(|it| it.cordoned == cordoned));
        let _ = tokio::time::timeout(LOCAL_APPLY_TIMEOUT, applied).await;
        Ok(())
    }

    /// Declares a node permanently dead. With `force_quorum` this works even if the metadata group has lost its
    /// majority: this node then starts a new generation of the group.
    ///
    /// # Errors
    /// If the node is still alive, or the metadata group refuses.
    pub fn remove(&self, no: NodeNo, force_quorum: bool) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let is_responsive = |no| self.is_responsive(no);
            let (me, peers, metadata, addresses) = (self.no(), &self.peers, &self.metadata, &self.addresses);
            Removal { me, peers, metadata, addresses, is_responsive: &is_responsive }.remove(no, force_quorum).await
        })
    }

    /// Raises the cluster's feature level to the newest one. Older versions cannot rejoin afterwards.
    ///
    /// # Errors
    /// If a node still runs an older program, or the metadata group cannot commit.
    pub fn finish_upgrade(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            // The metadata group would refuse it, but older nodes cannot read the command in its log.
            if let Some(old) = self.state().too_old_for(FeatureLevel::NEWEST) {
                return Err(format!(
                    "ERR node {} runs Larder {}: upgrade it first",
                    self.member.label(old.no),
                    old.version
                ));
            }
            self.propose(crate::upgrade::finish(&self.state(), &self.member.all_stats())).await
        })
    }

    /// Records that an operator knows of all losses so far, and waits until this node shows that.
    ///
    /// # Errors
    /// If the metadata group cannot commit.
    pub async fn acknowledge_losses(&self) -> Result<(), String> {
        let count = self.state().losses();
        self.propose(MetadataCommand::AcknowledgeLosses { count }).await?;
        let applied = until_state(&self.metadata, |state| state.acknowledged_losses >= count);
        let _ = tokio::time::timeout(LOCAL_APPLY_TIMEOUT, applied).await;
        Ok(())
    }

    /// Proposes a merge, split or co-location of keys. Returns the partition map epoch that the partitions have or must
    /// reach.
    ///
    /// # Errors
    /// If the metadata group refuses, or cannot commit.
    pub fn request_key_plan(&self, order: KeyOrder) -> BoxFuture<'_, Result<PartitionMapEpoch, MergeError>> {
        Box::pin(async move {
            match self.metadata.propose(MetadataCommand::Keys(order)).await {
                Ok(Applied::MovingToEpoch(map_epoch)) => Ok(map_epoch),
                Ok(_) => Ok(self.metadata.state().keys.map_epoch),
                Err(error) => {
                    Err(MergeError { refused: matches!(error, MetadataError::Refused(_)), reason: error.to_string() })
                }
            }
        })
    }

    async fn propose(&self, command: MetadataCommand) -> Result<(), String> {
        propose(&self.metadata, command).await
    }

    /// Brings this node and the one at `other` into one cluster: the one without data joins the other.
    ///
    /// # Errors
    /// If both hold data, or the other cannot be reached.
    pub fn meet<'a>(&'a self, other: &'a HostPort) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            if self.metadata.state().nodes.get(&self.no()).is_some_and(|node| node.peer.port == 0) {
                return Err(format!("ERR {}", crate::error::RUNS_ALONE));
            }
            let answer = self.control(other, &ControlRequest::Describe).await?;
            let ControlReply::Description { cluster, nodes, has_data, .. } = answer else {
                return Err(format!("ERR unexpected answer of {other}"));
            };
            if cluster == self.cluster {
                return Ok(());
            }
            let state = self.metadata.state();
            let we_are_free = state.nodes.len() == 1 && !self.has_data();
            if nodes == 1 && !has_data {
                let mine = state.nodes.get(&self.no()).map(|node| node.peer.clone());
                let mine = mine.ok_or("ERR this node is not a member of its cluster")?;
                return match self.control(other, &ControlRequest::Join(mine)).await? {
                    ControlReply::Accepted => Ok(()),
                    ControlReply::Refused(reason) | ControlReply::Later(reason) => Err(format!("ERR {reason}")),
                    _ => Err(format!("ERR unexpected answer of {other}")),
                };
            }
            if !we_are_free {
                return Err("ERR both nodes hold data or have a cluster: empty one of them first".into());
            }
            self.rejoin_at(other.clone())
        })
    }

    /// Whether it has keys or search indexes, which it would lose by joining another cluster.
    pub(crate) fn has_data(&self) -> bool {
        !self.state().search_catalog.is_empty()
            || self.member.routes.partitions().iter().any(|partition| {
                partition
                    .read_or_summary(|state| state.keyspace.total_len() > 0, |summary| !summary.databases.is_empty())
            })
    }

    pub(crate) fn rejoin_at(&self, other: HostPort) -> Result<(), String> {
        let rejoin = self.rejoin.get().ok_or("ERR this node cannot join another cluster")?;
        rejoin(other);
        Ok(())
    }

    async fn control(&self, other: &HostPort, request: &ControlRequest) -> Result<ControlReply, String> {
        control(&self.peers, other, request).await
    }
}
