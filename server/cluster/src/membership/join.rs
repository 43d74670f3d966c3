//! Control requests to other nodes, and the registration of a member's new incarnation.

use crate::error::ClusterError;
use crate::rpc::control::{ControlReply, ControlRequest};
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
use std::sync::Arc;
use std::time::Duration;

/// How long one attempt to join may take.
pub(crate) const JOIN_TIMEOUT: Duration = Duration::from_secs(12);
/// First and longest pause between attempts to join.
pub(crate) const JOIN_PAUSE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(3));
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
    let mut later = later_generation(peers, metadata, registration, &others).await?;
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
            later = later_generation(peers, metadata, registration, &others).await?;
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
        Ok((who, ControlReply::LastAcknowledged { confirmed })) if who.cluster == peers.me().cluster => confirmed,
        // Unreachable, of another cluster, or a version that does not know this request.
        _ => 0,
    });
    answers.max().unwrap_or(0)
}

/// Asks all others at once for their generation of the metadata group. Returns the latest one, if it is later than this
/// node's. Fails if a seed belongs to another cluster.
async fn later_generation(
    peers: &Peers,
    metadata: &MetadataGroup,
    registration: &Registration,
    others: &BTreeSet<HostPort>,
) -> Result<Option<Generation>, ClusterError> {
    let asked = others
        .iter()
        .map(|other| async move { (other, ask(peers, other, &ControlRequest::Describe, REGISTER_TIMEOUT).await) });
    let (mine, state) = (metadata.generation(), metadata.state());
    let mut latest = None;
    let mut hopeless = None;
    let mut reached = false;
    for (other, answer) in join_all(asked).await {
        match answer {
            Ok((_, ControlReply::Description { cluster, generation, .. })) => {
                if registration.cluster.is_some_and(|own| own != cluster) {
                    // A member may have lost its data and founded that cluster. This node will claim its address.
                    if state.nodes.values().any(|node| node.peer == *other) {
                        continue;
                    }
                    let reason = format!(
                        "it is a node of cluster {}; this node's data directory is one of cluster {}",
                        hex::encode(&cluster),
                        hex::encode(&registration.cluster.unwrap_or_default())
                    );
                    return Err(ClusterError::NotOurCluster { at: other.to_string(), reason });
                }
                reached = true;
                latest = latest.max((generation > mine).then_some(generation));
            }
            // Anything may answer at the old address of a node that is gone, so only errors that prove a Larder node
            // count.
            Err(error @ (HandshakeError::Secret | HandshakeError::Version(_))) => {
                hopeless = Some(ClusterError::NotOurCluster { at: other.to_string(), reason: error.to_string() });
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
