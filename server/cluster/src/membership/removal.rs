//! Removes a node from the cluster, if need be by forcing a quorum. A node that is still starting can do that, too.

use super::join::{JOIN_TIMEOUT, ask};
use crate::routing::client_topology::label;
use crate::rpc::addresses::MemberAddresses;
use crate::rpc::control::{ControlReply, ControlRequest};
use futures::future::join_all;
use larder_base::ids::NodeNo;
use larder_base::topology::{HostPort, NodeState};
use larder_metadata::{Generation, MetadataCommand, MetadataGroup};
use larder_peer::{PeerIdentity, Peers};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// How long the metadata quorum must have been unreachable before a new generation can be forced.
const LOST_FOR: Duration = Duration::from_secs(3);

/// Interval at which the quorum is checked during `LOST_FOR`.
const POLL_PERIOD: Duration = Duration::from_millis(50);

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
        // Members refuse the links of a former member, to which that looks like a lost majority.
        if let Some(reason) = self.addresses.removal_reason() {
            return Err(format!("ERR this node cannot remove another: {reason}"));
        }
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

pub(crate) async fn propose(metadata: &MetadataGroup, command: MetadataCommand) -> Result<(), String> {
    metadata.propose(command).await.map(|_| ()).map_err(|error| format!("ERR {error}"))
}

pub(crate) async fn control(peers: &Peers, other: &HostPort, request: &ControlRequest) -> Result<ControlReply, String> {
    let answer = ask(peers, other, request, JOIN_TIMEOUT).await;
    answer.map(|(_, reply)| reply).map_err(|error| format!("ERR {other}: {error}"))
}

/// How long a node may take to describe itself.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(2);
