//! Dispatches the requests that arrive on this node's peer links. It runs before the [`ClusterNode`] exists, because a
//! starting node can only register if its peers can reach its metadata replica.

use super::checkpointer::Checkpointer;
use super::rotation::client_credentials;
use super::{ClusterNode, ForwardServer};
use crate::member::clock_skew::ClockReading;
use crate::member::slowness;
use crate::membership::claims;
use crate::routing::forwarding;
use crate::rpc::addresses::{MemberAddress, MemberAddresses};
use crate::rpc::control::{AddressClaim, CheckStep, ControlReply, ControlRequest};
use crate::rpc::own_address::{check_newcomer, is_on_one_machine};
use crate::rpc::service;
use crate::stats::PeerStats;
use bytes::Bytes;
use futures::future::BoxFuture;
use larder_base::clock;
use larder_base::feature_level::FeatureLevel;
use larder_base::hex;
use larder_base::ids::{NodeNo, PartitionId, ReplicaId};
use larder_base::topology::{HostPort, NodeState};
use larder_metadata::{
    Applied, Cluster, MetadataCommand, MetadataError, MetadataGroup, MetadataState, NodeRecord, Refused, Registration,
};
use larder_peer::{Answers, PeerIdentity, PeerService, Peers, Request, Route};
use larder_replication::partition::{Refusal, SubBatchOutcome};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// The peer service of a member. `node` is set once startup is complete.
pub(crate) struct PeerDispatcher {
    pub metadata: MetadataGroup,
    pub peers: Arc<Peers>,
    pub addresses: Arc<MemberAddresses>,
    pub settings: Arc<larder_config::Settings>,
    pub node: OnceLock<Arc<ClusterNode>>,
}

/// Timeout of the probe that checks whether another process of the same node is still running.
const ALIVE_TIMEOUT: Duration = Duration::from_secs(1);

const NO_REPLICA: SubBatchOutcome = SubBatchOutcome::Refused(Refusal::NoReplica);

impl PeerDispatcher {
    fn forward_server(&self) -> Option<&Arc<dyn ForwardServer>> {
        self.node.get()?.forward.get()
    }
}

impl PeerService for PeerDispatcher {
    fn call(&self, from: &Arc<PeerIdentity>, number: u8, body: Bytes) -> BoxFuture<'static, Bytes> {
        let guest = from.is_guest();
        match (number, self.node.get()) {
            (
                service::GROUP | service::ORDER | service::CHECKPOINT | service::CLOCK | service::NODE_LEASE,
                Some(node),
            ) if !guest => node.member.answer(number, body),
            (service::PROBE, Some(node)) if !guest => slowness::answer_probe(&node.member, from.no, body),
            (service::GROUP, None) if !guest => Box::pin(async { larder_replication::raft::refusal() }),
            (service::METADATA, _) if !guest => {
                let metadata = self.metadata.clone();
                Box::pin(async move { metadata.handle(body).await })
            }
            (service::WAIT, _) if !guest => match self.forward_server() {
                Some(server) => server.serve(from.no, body),
                None => Box::pin(async { forwarding::encode_outcome(&NO_REPLICA) }),
            },
            (service::MESSAGES, Some(node)) if !guest => node.member.messages.answer(from.no, body),
            (service::CLOCK, None) if !guest => {
                Box::pin(async { ClockReading { system_ms: clock::system_ms(), ..ClockReading::default() }.encode() })
            }
            (service::CONTROL, node) => {
                let asked = ControlHandler {
                    metadata: self.metadata.clone(),
                    peers: Arc::clone(&self.peers),
                    addresses: Arc::clone(&self.addresses),
                    settings: Arc::clone(&self.settings),
                    node: node.cloned(),
                    from: Arc::clone(from),
                };
                Box::pin(async move {
                    let reply = match serde_json::from_slice(&body) {
                        Ok(request) => asked.answer(request).await,
                        Err(error) => ControlReply::Refused(error.to_string()),
                    };
                    serde_json::to_vec(&reply).unwrap_or_default().into()
                })
            }
            _ => Box::pin(async { Bytes::new() }),
        }
    }

    fn on_message(&self, from: &Arc<PeerIdentity>, number: u8, body: Bytes) {
        if let Some(node) = self.node.get().filter(|_| !from.is_guest()) {
            node.member.on_message(from.no, number, body);
        }
    }

    fn admit(&self, other: &PeerIdentity) -> Result<(), String> {
        let me = self.peers.me();
        if other.is_guest() {
            return Ok(());
        }
        if other.cluster != me.cluster {
            return Err(format!("this is a node of cluster {}, not of {}", me.cluster, other.cluster));
        }
        let state = self.metadata.state();
        let level = state.level.max(FeatureLevel::OLDEST_LIVE);
        if FeatureLevel::of_version(&other.version) < level {
            return Err(Refused::ProgramTooOld { version: other.version.clone(), level }.to_string());
        }
        match state.nodes.get(&other.no) {
            Some(record) if record.name != other.name => {
                Err(format!("node {} is {}, not {}", other.no, record.name, other.name))
            }
            Some(record) if record.state == NodeState::Down => Err("this node was removed by an operator".into()),
            Some(record) if is_over(record, other) => Err(format!(
                "incarnation {} of the node is over, {} is known",
                other.incarnation.0, record.incarnation.0
            )),
            None if state.is_forgotten(other.no) => Err(Refused::NotMember.to_string()),
            // An unknown node may have joined since the local metadata state.
            _ => Ok(()),
        }
    }

    fn serves_in_groups(&self, number: u8) -> bool {
        number == service::FORWARD
    }

    fn serve_group(&self, from: &PeerIdentity, requests: &mut dyn Iterator<Item = Request>, answers: &mut Answers) {
        if let Some(server) = self.forward_server().filter(|_| !from.is_guest()) {
            return server.serve_group(from.no, requests, answers);
        }
        for Request { to, .. } in requests {
            answers.now(to, &forwarding::Outcome(&NO_REPLICA));
        }
    }

    fn link_changed(&self, node: NodeNo, up: bool) {
        larder_base::activity::note_now();
        if up {
            // The node may have been forgotten during its handshake.
            self.addresses.disconnect_forgotten();
        }
        if let Some(this) = self.node.get() {
            this.member.messages.link_changed(node);
        }
        if !up && let Some(forward) = self.forward_server() {
            forward.link_lost(node);
        }
    }
}

/// Whether `start` is superseded: a later incarnation of the node has registered, or another process with the same
/// incarnation. In the second case the data directory was cloned.
fn is_over(record: &NodeRecord, start: &PeerIdentity) -> bool {
    let another = start.process != 0 && start.process != record.token;
    record.incarnation > start.incarnation || record.incarnation == start.incarnation && another
}

/// A request of the control service, with what is needed to answer it.
struct ControlHandler {
    metadata: MetadataGroup,
    peers: Arc<Peers>,
    addresses: Arc<MemberAddresses>,
    settings: Arc<larder_config::Settings>,
    node: Option<Arc<ClusterNode>>,
    from: Arc<PeerIdentity>,
}

impl ControlHandler {
    fn checkpointer(&self) -> Option<&Arc<Checkpointer>> {
        Some(self.node.as_ref()?.forward.get()?.checkpointer())
    }

    fn is_stopping(&self) -> bool {
        self.node.as_ref().is_some_and(|node| node.stopping.load(Ordering::Acquire))
    }

    async fn answer(&self, request: ControlRequest) -> ControlReply {
        let state = self.metadata.state();
        let Some(cluster) = state.cluster.clone() else {
            return ControlReply::Later("this node has no cluster yet".into());
        };
        // The founder may start from a checkpoint, so no partition may start empty on another node.
        let is_being_founded = || {
            state.nodes.len() == 1 && state.partitions.iter().any(|one| one.generation == 1 && one.voters.is_empty())
        };
        match request {
            ControlRequest::Register(registration) if registration.cluster.is_none() && is_being_founded() => {
                ControlReply::Later("this node is founding the cluster".into())
            }
            ControlRequest::Register(new) if new.cluster.is_none() && state.level < FeatureLevel::OLDEST_LIVE => {
                ControlReply::Later("this node is starting from files of an older version".into())
            }
            ControlRequest::Register(registration) => self.register(registration, &cluster).await,
            ControlRequest::Describe => ControlReply::Description {
                cluster: cluster.id,
                nodes: state.nodes.len(),
                has_data: self.node.as_ref().is_some_and(|node| node.has_data()),
                generation: self.metadata.generation(),
                last_log: self.metadata.last_log(),
                reachable: self.reachable(),
            },
            ControlRequest::ClientCredentials => ControlReply::ClientCredentials(client_credentials(&self.settings)),
            ControlRequest::LastAcknowledged { no } => {
                ControlReply::LastAcknowledged { confirmed: self.metadata.confirmed_by(no) }
            }
            ControlRequest::Returned(place) if self.from.cluster == hex::encode(&cluster.id) => {
                self.answer_returned(place, &state).await
            }
            ControlRequest::Returned(_) => ControlReply::Later("this is another cluster".into()),
            ControlRequest::Save { .. }
            | ControlRequest::Checkpoint(_)
            | ControlRequest::IsStopping
            | ControlRequest::PeerStats
            | ControlRequest::Check(..)
            | ControlRequest::AwaitRevision(_)
            | ControlRequest::AwaitProtection(_)
                if self.from.is_guest() =>
            {
                ControlReply::Refused("only members may ask for that".into())
            }
            ControlRequest::Check(partition, step) => self.check(partition, step).await,
            ControlRequest::Save { wait } => self.save(wait).await,
            ControlRequest::Checkpoint(step) => match self.checkpointer() {
                Some(it) => it.serve_step(step).await,
                None => ControlReply::Later("this node is starting".into()),
            },
            ControlRequest::PeerStats => self.stats(),
            ControlRequest::AwaitRevision(revision) => {
                let Some(node) = &self.node else { return ControlReply::Later("this node is starting".into()) };
                node.await_revision(revision).await;
                ControlReply::Accepted
            }
            ControlRequest::AwaitProtection(revision) => {
                super::protection::answer(self.node.as_deref(), state.revision(), revision).await
            }
            ControlRequest::IsStopping if self.is_stopping() => ControlReply::Accepted,
            ControlRequest::IsStopping => ControlReply::Later("no".into()),
            ControlRequest::HasNoCluster | ControlRequest::Introduce(_) => ControlReply::Later("it is a member".into()),
            ControlRequest::Claim(claim) => self.answer_claim(&claim, &state),
            ControlRequest::Join(other) => self.join(other, &state),
        }
    }

    fn stats(&self) -> ControlReply {
        let Some(node) = &self.node else { return ControlReply::Later("this node is starting".into()) };
        let link_security = Some(super::link_security::report(node));
        ControlReply::PeerStats(Box::new(PeerStats { link_security, ..node.member.stats() }))
    }

    fn answer_claim(&self, claim: &AddressClaim, state: &MetadataState) -> ControlReply {
        match self.node {
            Some(_) => claims::answer(claim, &self.from, &self.peers.me(), state, &self.addresses),
            None => ControlReply::Later("this node is starting".into()),
        }
    }

    fn join(&self, other: HostPort, state: &MetadataState) -> ControlReply {
        match &self.node {
            Some(node) if state.nodes.len() == 1 && !node.has_data() => {
                node.rejoin_at(other).map_or_else(ControlReply::Refused, |()| ControlReply::Accepted)
            }
            _ => ControlReply::Refused("the node holds data or is in a cluster".into()),
        }
    }

    async fn save(&self, wait: bool) -> ControlReply {
        let Some(it) = self.checkpointer() else { return ControlReply::Later("this node is starting".into()) };
        it.serve_peer(wait).await.map_or_else(ControlReply::Later, |()| ControlReply::Accepted)
    }

    async fn check(&self, partition: PartitionId, step: CheckStep) -> ControlReply {
        let Some(node) = &self.node else { return ControlReply::Later("this node is starting".into()) };
        let answer = node.serve_check(partition, step).await;
        answer.map_or_else(|| ControlReply::Later("this node lacks the partition".into()), ControlReply::Checked)
    }

    async fn register(&self, registration: Registration, cluster: &Cluster) -> ControlReply {
        if let Some(reason) = self.addresses.displacement.get().filter(|_| registration.cluster.is_none()) {
            return ControlReply::Later(reason.clone());
        }
        if let Some(Route { local, remote }) = self.from.route.filter(|_| registration.cluster.is_none()) {
            if let Err(error) = self.settle_address(local).await {
                return ControlReply::Later(error.to_string());
            }
            if let Err(reason) = check_newcomer(&self.metadata.state(), &registration.peer, remote) {
                return ControlReply::Refused(reason);
            }
        }
        match self.metadata.propose(MetadataCommand::RegisterNode(registration)).await {
            Ok(Applied::Registered { no }) => {
                // Open the link to the new node now, without waiting for the next metadata state.
                self.addresses.link();
                ControlReply::Registered { cluster: cluster.id, no, settings: cluster.settings.clone() }
            }
            Ok(_) => ControlReply::Later("unexpected response from the metadata group".into()),
            Err(MetadataError::Refused(reason)) => ControlReply::Refused(reason.to_string()),
            Err(error) => ControlReply::Later(error.to_string()),
        }
    }

    /// Advertises `host`, at which a new node has reached this one, unless another machine relies on the present
    /// address. That was a guess, and may belong to another network.
    async fn settle_address(&self, host: IpAddr) -> Result<(), MetadataError> {
        let (state, me) = (self.metadata.state(), self.peers.me());
        let Some(record) = state.nodes.get(&me.no).filter(|record| record.incarnation == me.incarnation) else {
            return Ok(());
        };
        let NodeRecord { mut client, mut cluster, mut peer, .. } = record.clone();
        self.addresses.listening.adopt(host, [&mut client, &mut cluster, &mut peer]);
        let is_same = [&client, &cluster, &peer] == [&record.client, &record.cluster, &record.peer];
        if is_same || !is_on_one_machine(&state, me.no) {
            return Ok(());
        }
        tracing::info!(%host, "advertising the address at which a new node has reached this one");
        let node = ReplicaId { node: me.no, incarnation: me.incarnation };
        self.metadata.propose(MetadataCommand::SetAddresses { node, client, cluster, peer }).await.map(drop)
    }

    fn reachable(&self) -> BTreeSet<NodeNo> {
        let linked = self.peers.connected().into_iter();
        linked.filter(|no| self.node.as_ref().is_none_or(|node| node.is_responsive(*no))).collect()
    }

    /// Answers a restarted member with the addresses of the others, and records its address for members that ask later.
    async fn answer_returned(&self, place: MemberAddress, state: &MetadataState) -> ControlReply {
        let record = state.nodes.get(&place.no);
        let is_gone = record.is_some_and(|record| record.name != self.from.name || record.state.is_gone());
        if is_gone || state.is_forgotten(place.no) {
            return ControlReply::Gone(Refused::NotMember.to_string());
        }
        if let Some(record) = record.filter(|record| is_over(record, &self.from)) {
            let (found, known) = (self.from.incarnation.0, record.incarnation.0);
            return ControlReply::Gone(Refused::StaleIncarnation { found, known }.to_string());
        }
        let another = self.peers.start_of(place.no).is_some_and(|start| start != self.from.start());
        if another && self.peers.call(place.no, service::CLOCK, Bytes::new(), ALIVE_TIMEOUT).await.is_ok() {
            let places = self.addresses.places();
            let at = places.into_iter().find(|other| other.no == place.no).map_or(place.peer, |other| other.peer);
            return ControlReply::Running { at };
        }
        self.from.route.inspect(|route| self.peers.note_caller(&place.peer, route.remote));
        self.addresses.note([place]);
        ControlReply::Members { places: self.addresses.places(), reachable: self.reachable() }
    }
}
