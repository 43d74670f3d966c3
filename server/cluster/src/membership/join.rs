//! Joining and registration: a new node joins a cluster, a known node registers its new incarnation.

use super::bootstrap::{ClusterlessService, may_found};
use super::compatibility::ask_to_join;
use super::identity::ClusterMembership;
use super::seeds;
use super::startup_status::{Stage, Waiting};
use crate::error::ClusterError;
use crate::rpc::control::{ControlReply, ControlRequest};
use crate::rpc::own_address::{Listening, check_reachable, is_loopback};
use crate::rpc::service;
use futures::future::join_all;
use larder_base::hex;
use larder_base::ids::NodeNo;
use larder_base::topology::HostPort;
use larder_metadata::{
    Generation, MetadataCommand, MetadataError, MetadataGroup, MetadataState, Refused, Registration,
};
use larder_peer::{HandshakeError, PeerIdentity, Peers};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long one attempt to join may take.
pub(crate) const JOIN_TIMEOUT: Duration = Duration::from_secs(12);
/// First and longest pause between attempts to join.
const JOIN_PAUSE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(3));
/// The longest pause if a seed has answered that it cannot admit nodes yet.
const JOIN_PAUSE_ANSWERED: Duration = Duration::from_millis(500);
/// Timeout for asking a peer which metadata log entry this node has acknowledged.
const LAST_ACKNOWLEDGED_TIMEOUT: Duration = Duration::from_secs(1);
/// How long another node may take to register this one, or to describe itself, before the next one is asked.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(3);

/// Sends a control request to a node. Returns the node's identity and its reply.
///
/// # Errors
/// If the node cannot be reached or does not understand the request.
pub(crate) async fn ask(
    peers: &Peers,
    address: &HostPort,
    request: &ControlRequest,
    timeout: Duration,
) -> Result<(PeerIdentity, ControlReply), HandshakeError> {
    let body = serde_json::to_vec(request).expect("a request is JSON").into();
    let (who, answer) = peers.call_as_guest(address, service::CONTROL, &body, timeout).await?;
    Ok((who, serde_json::from_slice(&answer).map_err(|_| HandshakeError::NotLarder)?))
}

/// The status shown for a seed until the first attempt has ended.
const NO_ANSWER: &str = "it has not answered yet";

/// Why a seed has not admitted this node.
enum NotAdmitted {
    /// The seed is this node.
    Myself,
    /// It may do so soon.
    Later(String),
    /// It was not reached.
    Absent(String),
    /// It never will, but another seed may.
    Hopeless(String),
    /// It has another secret. Either of the two may be the wrong one.
    OtherSecret(String),
}

/// A new node that asks to be admitted.
pub(crate) struct Applicant<'a> {
    pub peers: &'a Peers,
    pub listening: &'a Listening,
    /// Its addresses become those at which the seeds reach the node.
    pub registration: &'a mut Registration,
    /// Whether all seeds must answer before it founds a cluster.
    pub needs_all: bool,
}

impl Applicant<'_> {
    /// Asks the seeds in turn until one admits this node. Unreachable seeds are retried; a seed that can never admit
    /// this node is an error. So is another secret at half of the seeds: at fewer, theirs may be the wrong one. Returns
    /// `None` if this node must found the cluster: it is the first seed, and no cluster exists yet.
    pub async fn join(
        &mut self,
        seeds: &[HostPort],
        waiting: &Waiting,
        newcomer: &ClusterlessService,
    ) -> Result<Option<ClusterMembership>, ClusterError> {
        let mut pause = JOIN_PAUSE.0;
        let mut own = None;
        let mut located = seeds.to_vec();
        let mut asked: Vec<_> = seeds.iter().map(|seed| (seed.clone(), NO_ANSWER.to_owned())).collect();
        loop {
            let (mut hopeless, mut answered, mut other_secrets) = (None, false, 0);
            for (position, seed) in seeds.iter().enumerate() {
                waiting.enter(Stage::Joining(asked.clone()));
                asked[position].1 = match self.apply_at(seed, &mut located[position]).await? {
                    Ok(membership) => return Ok(Some(membership)),
                    Err(NotAdmitted::Myself) => {
                        // A list may name this node more than once.
                        let first = own.map_or(position, |own| position.min(own));
                        (own, located[position]) = (Some(first), seeds[first].clone());
                        "this node".to_owned()
                    }
                    Err(NotAdmitted::Later(reason)) => {
                        answered = true;
                        reason
                    }
                    Err(NotAdmitted::Absent(reason)) => reason,
                    Err(NotAdmitted::OtherSecret(reason)) if 2 * (other_secrets + 1) < seeds.len() => {
                        other_secrets += 1;
                        reason
                    }
                    Err(NotAdmitted::Hopeless(reason) | NotAdmitted::OtherSecret(reason)) => {
                        hopeless = Some(ClusterError::NotOurCluster { at: seed.clone(), reason: reason.clone() });
                        reason
                    }
                };
            }
            if let Some(hopeless) = hopeless {
                return Err(hopeless);
            }
            newcomer.is_first.store(own == Some(0), Ordering::Relaxed);
            if own == Some(0) {
                match may_found(self.peers, &located, &seeds[0], self.needs_all).await {
                    Ok(()) => return Ok(None),
                    Err(reason) => asked[0].1 = format!("this node, first of the list: {reason}"),
                }
            }
            waiting.enter(Stage::Joining(asked.clone()));
            tokio::time::sleep(pause).await;
            // A node that answers will soon have a cluster.
            pause = (pause * 2).min(if answered { JOIN_PAUSE_ANSWERED } else { JOIN_PAUSE.1 });
        }
    }

    /// Asks one seed, and stores its peer address in `peer`. The outer error ends the start.
    async fn apply_at(
        &mut self,
        seed: &HostPort,
        peer: &mut HostPort,
    ) -> Result<Result<ClusterMembership, NotAdmitted>, ClusterError> {
        let Registration { client, cluster_address, peer: own, .. } = &mut *self.registration;
        // The advertised addresses may lead here through a port mapping.
        if seed == client || seed == own {
            return Ok(Err(NotAdmitted::Myself));
        }
        let answer = match seeds::find(seed, self.listening).await {
            Ok((found, route)) => {
                *peer = found;
                self.listening.adopt(route.local, [client, cluster_address, own]);
                check_reachable(own, route).map_err(ClusterError::Unreachable)?;
                ask_to_join(self.peers, peer, self.registration).await
            }
            Err(error) => {
                seed.clone_into(peer);
                Err(error)
            }
        };
        Ok(Err(match answer {
            Ok((_, ControlReply::Registered { cluster, no, .. })) => {
                let advertised = &self.registration.peer;
                tracing::info!(node = no.0, cluster = hex::encode(&cluster), %seed, %advertised, "joined a cluster");
                return Ok(Ok(ClusterMembership { cluster, no }));
            }
            Ok((_, ControlReply::Refused(reason))) => return Err(ClusterError::Refused(reason)),
            Ok((_, ControlReply::Later(reason))) => NotAdmitted::Later(reason),
            Ok(_) => NotAdmitted::Absent("unexpected answer".to_owned()),
            Err(HandshakeError::Myself) => NotAdmitted::Myself,
            Err(HandshakeError::Twin) => return Err(ClusterError::ClonedDataDir { at: peer.clone() }),
            Err(error @ HandshakeError::Secret) => NotAdmitted::OtherSecret(error.to_string()),
            Err(error) if error.is_final() => NotAdmitted::Hopeless(error.to_string()),
            Err(error) if peer != seed => NotAdmitted::Absent(format!(
                "it answers, but not at its peer port {}: {error}. Is it a Larder node with a cluster secret, and \
                 is that its peer port?",
                peer.port
            )),
            Err(error) if self.listening.addresses.iter().all(IpAddr::is_loopback) && !is_loopback(seed) => {
                NotAdmitted::Absent(format!("{error}; nodes on several machines need --bind 0.0.0.0"))
            }
            Err(error) => NotAdmitted::Absent(error.to_string()),
        }))
    }
}

/// Registers the new incarnation of a known node through its own metadata replica. If no peer connects to it, because
/// its address may have changed, it asks the other members or the `seeds` as a guest.
///
/// It first asks its peers for their generation of the metadata group: if a new one was started without this node, its
/// own replica must not commit anything.
pub(crate) async fn register(
    peers: &Peers,
    metadata: &MetadataGroup,
    registration: &Registration,
    seeds: &[HostPort],
) -> Result<(), ClusterError> {
    let request = ControlRequest::Register(registration.clone());
    let others = others(metadata, registration, seeds);
    let mut later = later_generation(peers, metadata.generation(), registration, &others).await?;
    loop {
        if later.is_none() {
            match metadata.propose(MetadataCommand::RegisterNode(registration.clone())).await {
                Ok(_) => return Ok(()),
                Err(MetadataError::Refused(
                    reason @ (Refused::StaleIncarnation { .. } | Refused::AnotherCluster | Refused::NotMember),
                )) => return Err(ClusterError::Refused(reason.to_string())),
                Err(MetadataError::TimedOut(reason)) => larder_base::debug!(reason, "cannot register yet"),
                Err(error) => return Err(error.into()),
            }
            later = later_generation(peers, metadata.generation(), registration, &others).await?;
        }
        for other in &others {
            match ask(peers, other, &request, REGISTER_TIMEOUT).await {
                Ok((_, ControlReply::Registered { .. })) => return Ok(()),
                Ok((_, ControlReply::Refused(reason))) => return Err(ClusterError::Refused(reason)),
                _ => {}
            }
        }
        if later.is_some() {
            tokio::time::sleep(JOIN_PAUSE.0).await;
        }
    }
}

/// The peer addresses of all other nodes that are known.
pub(crate) fn others(metadata: &MetadataGroup, registration: &Registration, seeds: &[HostPort]) -> BTreeSet<HostPort> {
    let state = metadata.state();
    let known = state.nodes.values().filter(|node| node.name != registration.name).map(|node| node.peer.clone());
    known.chain(seeds.iter().filter(|seed| **seed != registration.peer).cloned()).collect()
}

/// Asks all peers for the last metadata log entry that this node, number `no`, has acknowledged to them. If its log on
/// disk is shorter, it must not vote: its data directory was restored from a backup.
pub(crate) async fn confirmed(
    peers: &Peers,
    metadata: &MetadataGroup,
    registration: &Registration,
    seeds: &[HostPort],
    no: NodeNo,
) -> u64 {
    let others = others(metadata, registration, seeds);
    let request = ControlRequest::LastAcknowledged { no };
    let asked = others.iter().map(|other| ask(peers, other, &request, LAST_ACKNOWLEDGED_TIMEOUT));
    let answers = join_all(asked).await.into_iter().map(|answer| match answer {
        Ok((_, ControlReply::LastAcknowledged { confirmed })) => confirmed,
        // Unreachable, or a version that does not know this request.
        _ => 0,
    });
    answers.max().unwrap_or(0)
}

/// Checks that the others belong to this node's cluster.
///
/// # Errors
/// If one of them does not: the seeds are those of another cluster.
pub(crate) async fn ensure_one_cluster(
    peers: &Peers,
    metadata: &MetadataGroup,
    registration: &Registration,
    seeds: &[HostPort],
) -> Result<(), ClusterError> {
    let others = others(metadata, registration, seeds);
    later_generation(peers, metadata.generation(), registration, &others).await.map(drop)
}

/// Asks all others at once for their generation of the metadata group. Returns the latest one, if it is later than this
/// node's.
async fn later_generation(
    peers: &Peers,
    mine: Generation,
    registration: &Registration,
    others: &BTreeSet<HostPort>,
) -> Result<Option<Generation>, ClusterError> {
    let asked = others
        .iter()
        .map(|other| async move { (other, ask(peers, other, &ControlRequest::Describe, REGISTER_TIMEOUT).await) });
    let mut latest = None;
    let mut hopeless = None;
    let mut reached = false;
    for (other, answer) in join_all(asked).await {
        match answer {
            Ok((_, ControlReply::Description { cluster, generation, .. })) => {
                if registration.cluster.is_some_and(|own| own != cluster) {
                    let reason = format!(
                        "it is a node of cluster {}; this node's data directory is one of cluster {}",
                        hex::encode(&cluster),
                        hex::encode(&registration.cluster.unwrap_or_default())
                    );
                    return Err(ClusterError::NotOurCluster { at: other.clone(), reason });
                }
                reached = true;
                latest = latest.max((generation > mine).then_some(generation));
            }
            // Anything may answer at the old address of a node that is gone, so only errors that prove a Larder node
            // count.
            Err(error @ (HandshakeError::Secret | HandshakeError::Version(_))) => {
                hopeless = Some(ClusterError::NotOurCluster { at: other.clone(), reason: error.to_string() });
            }
            _ => {}
        }
    }
    match hopeless {
        Some(hopeless) if !reached => Err(hopeless),
        _ => Ok(latest),
    }
}

/// Whether `state` has this registration, or a later one of the same node.
pub(crate) fn is_registered(state: &MetadataState, registration: &Registration) -> bool {
    state.node_named(registration.name).is_some_and(|node| node.incarnation >= registration.incarnation)
}

/// Waits until the local metadata state satisfies `is_wanted`.
pub(crate) async fn until_state(
    metadata: &MetadataGroup,
    is_wanted: impl Fn(&MetadataState) -> bool,
) -> Arc<MetadataState> {
    let mut states = metadata.subscribe();
    loop {
        let state = Arc::clone(&states.borrow_and_update());
        if is_wanted(&state) {
            return state;
        }
        if states.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}
