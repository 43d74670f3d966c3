//! Operator commands: drain or remove a node, finish an upgrade, join two nodes into one cluster.

use crate::membership::addresses::MemberAddresses;
use crate::membership::join::{JOIN_TIMEOUT, ask, until_state};
use crate::node::ClusterNode;
use crate::routing::client_topology::label;
use crate::rpc::control::{ControlReply, ControlRequest};
use futures::future::{BoxFuture, join_all};
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::NodeNo;
use larder_base::map_epoch::{KeyOrder, PartitionMapEpoch};
use larder_base::topology::{HostPort, NodeState};
use larder_engine::node::MergeError;
use larder_metadata::{Applied, Generation, MetadataCommand, MetadataError, MetadataGroup};
use larder_peer::{PeerIdentity, Peers};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// How long the metadata quorum must have been unreachable before a new generation can be forced.
const LOST_FOR: Duration = Duration::from_secs(3);
/// How long a node may take to describe itself.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait until the local metadata state has a committed change.
pub(crate) const LOCAL_APPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which the quorum is checked during `LOST_FOR`.
const POLL_PERIOD: Duration = Duration::from_millis(50);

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
            self.propose(MetadataCommand::RaiseLevel { to: FeatureLevel::NEWEST }).await
        })
    }

    /// Records that an operator knows of all losses so far, and waits until this node shows that.
    ///
    /// # Errors
    /// If an upgrade is under way, or the metadata group cannot commit.
    pub async fn acknowledge_losses(&self) -> Result<(), String> {
        let state = self.state();
        if state.level < FeatureLevel::ACKNOWLEDGED_LOSSES {
            return Err("ERR losses can be acknowledged once the upgrade is finished: larder upgrade --finish".into());
        }
        let count = state.losses();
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
                return Err(format!("ERR {}", crate::node::RUNS_ALONE));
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

    pub(crate) fn has_data(&self) -> bool {
        self.member.routes.partitions().iter().any(|partition| {
            partition.read_or_summary(|state| state.keyspace.total_len() > 0, |summary| !summary.databases.is_empty())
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

/// Removes a dead node. Works on a member and on a node that is still waiting to register.
pub(crate) struct Removal<'a> {
    pub me: NodeNo,
    pub peers: &'a Peers,
    pub metadata: &'a MetadataGroup,
    pub addresses: &'a MemberAddresses,
    /// Whether a peer is connected and responsive.
    pub is_responsive: &'a (dyn Fn(NodeNo) -> bool + Send + Sync),
}

impl Removal<'_> {
    /// See [`ClusterNode::remove`].
    pub async fn remove(&self, no: NodeNo, force_quorum: bool) -> Result<(), String> {
        if no == self.me || (self.is_responsive)(no) {
            return Err(format!("ERR node {} is alive: drain it, or stop it first", label(&self.metadata.state(), no)));
        }
        let others = self.describe_survivors().await;
        self.check_dead(no, &others)?;
        if !self.metadata_is_lost(no) {
            return propose(self.metadata, MetadataCommand::SetNodeState { no, state: NodeState::Down }).await;
        }
        if !force_quorum {
            return Err(
                "ERR the metadata group has lost its majority: bring its nodes back, or, if they are lost for good, \
                 remove one with --force-quorum"
                    .into(),
            );
        }
        // A briefly lost link does not mean a lost majority.
        let polling_since = Instant::now();
        while polling_since.elapsed() < LOST_FOR {
            tokio::time::sleep(POLL_PERIOD).await;
            if !self.metadata_is_lost(no) {
                return propose(self.metadata, MetadataCommand::SetNodeState { no, state: NodeState::Down }).await;
            }
        }
        self.check_most_recent_log(&others)?;
        tracing::warn!(
            removed = %no,
            "forcing a new quorum on an operator's request: this node starts a new generation of the metadata group \
             from its own log. Nodes that are removed must be stopped, and must never come back with their data \
             directories"
        );
        let generation = self.metadata.begin_generation().await.map_err(|error| format!("ERR {error}"))?;
        tracing::warn!(%generation, "the metadata group has started a new generation");
        propose(self.metadata, MetadataCommand::SetNodeState { no, state: NodeState::Down }).await
    }

    /// Whether the metadata group has lost its majority: too few of its voters can be reached, `dead` not counted.
    fn metadata_is_lost(&self, dead: NodeNo) -> bool {
        let (voters, _) = self.metadata.members();
        let here = |no: &&NodeNo| **no != dead && (**no == self.me || self.peers.is_connected(**no));
        2 * voters.iter().filter(here).count() <= voters.len()
    }

    /// Asks every node that may be alive, connected or not, for the end of its metadata log and the nodes that it
    /// reaches.
    async fn describe_survivors(&self) -> Vec<Survivor> {
        let places = self.addresses.places().into_iter().filter(|place| place.no != self.me);
        let asked = places.map(|place| async move {
            ask(self.peers, &place.peer, &ControlRequest::Describe, DESCRIBE_TIMEOUT).await.ok()
        });
        let mine = self.peers.me().cluster;
        let survivor = |answer: Option<(PeerIdentity, ControlReply)>| match answer? {
            // Another cluster may use the address by now.
            (who, ControlReply::Description { generation, last_log, reachable, .. }) if who.cluster == mine => {
                Some(Survivor { no: who.no, knows: (generation, last_log), reachable })
            }
            _ => None,
        };
        join_all(asked).await.into_iter().filter_map(survivor).collect()
    }

    /// Fails if any node still reaches node `no`.
    fn check_dead(&self, no: NodeNo, others: &[Survivor]) -> Result<(), String> {
        let state = self.metadata.state();
        if others.iter().any(|other| other.no == no) {
            return Err(format!(
                "ERR node {} is alive, though there is no link to it from here: fix that, or stop it first",
                label(&state, no)
            ));
        }
        match others.iter().find(|other| other.reachable.contains(&no)) {
            Some(other) => Err(format!(
                "ERR node {} is alive: node {} reaches it. Drain it there, or stop it first",
                label(&state, no),
                label(&state, other.no)
            )),
            None => Ok(()),
        }
    }

    /// Fails if another survivor has a more recent metadata log than this node.
    fn check_most_recent_log(&self, others: &[Survivor]) -> Result<(), String> {
        let mine = (self.metadata.generation(), self.metadata.last_log());
        let state = self.metadata.state();
        let is_silent = |no: &NodeNo| others.iter().all(|other| other.no != *no);
        if let Some(silent) = self.peers.connected().into_iter().find(is_silent) {
            return Err(format!("ERR node {silent} has not reported its metadata log: try again"));
        }
        match others.iter().find(|other| other.knows > mine) {
            Some(other) => {
                let client = state.nodes.get(&other.no).map(|node| node.client.to_string()).unwrap_or_default();
                Err(format!("ERR node {} has a more recent metadata log: ask it, with --node {client}", other.no))
            }
            None => Ok(()),
        }
    }
}

/// A node that answered.
struct Survivor {
    no: NodeNo,
    /// The generation of the metadata group that it follows, and term and index of its last entry.
    knows: (Generation, (u64, u64)),
    /// The other nodes that it reaches.
    reachable: BTreeSet<NodeNo>,
}

async fn propose(metadata: &MetadataGroup, command: MetadataCommand) -> Result<(), String> {
    metadata.propose(command).await.map(|_| ()).map_err(|error| format!("ERR {error}"))
}

async fn control(peers: &Peers, other: &HostPort, request: &ControlRequest) -> Result<ControlReply, String> {
    let answer = ask(peers, other, request, JOIN_TIMEOUT).await;
    answer.map(|(_, reply)| reply).map_err(|error| format!("ERR {other}: {error}"))
}
