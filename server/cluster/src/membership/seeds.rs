//! The seeds, as the addresses of `join` are called. Each is a client port or a peer port, perhaps of this node.

use crate::rpc::own_address::{Listening, is_local, source_towards};
use futures::future::join_all;
use larder_base::ids::NodeNo;
use larder_base::topology::HostPort;
use larder_metadata::MetadataState;
use larder_peer::{HandshakeError, Route, locate};
use std::net::IpAddr;
use std::time::Duration;
use tokio::time::timeout;

/// How long a restarted member waits for a seed or its name. It usually knows the other members without them.
const TIMEOUT: Duration = Duration::from_secs(2);

async fn resolve(address: &HostPort) -> Vec<IpAddr> {
    let found = timeout(TIMEOUT, tokio::net::lookup_host((address.host.as_str(), address.port))).await;
    found.into_iter().flatten().flatten().map(|found| found.ip()).collect()
}

/// The peer address of a seed, and the route to it.
///
/// # Errors
/// If it is this node, or does not answer.
pub(crate) async fn find(seed: &HostPort, listening: &Listening) -> Result<(HostPort, Route), HandshakeError> {
    match listening.is_at(seed, &resolve(seed).await) {
        true => Err(HandshakeError::Myself),
        false => locate(seed).await,
    }
}

/// The peer addresses of the seeds, for a node that is a member already. Silent ones are left out.
pub(crate) async fn peer_addresses(seeds: &[HostPort], listening: &Listening, state: &MetadataState) -> Vec<HostPort> {
    let found = seeds.iter().map(|seed| async move {
        let resolved = resolve(seed).await;
        let is_seed = |at: &HostPort| {
            at.port == seed.port && (at.host == seed.host || at.host.parse().is_ok_and(|ip| resolved.contains(&ip)))
        };
        // Members are not asked: the client port of one that restarts as well is silent for some seconds.
        if let Some(member) = state.nodes.values().find(|node| is_seed(&node.client) || is_seed(&node.peer)) {
            return Some(member.peer.clone());
        }
        if listening.is_at(seed, &resolved) {
            return None;
        }
        match locate(seed).await {
            Ok((peer, _)) => Some(peer),
            Err(HandshakeError::Silent | HandshakeError::Timeout) => None,
            // It may be the peer port of a node that is about to start.
            Err(_) => Some(seed.clone()),
        }
    });
    join_all(found.map(|found| timeout(TIMEOUT, found))).await.into_iter().flatten().flatten().collect()
}

/// The host that the restarted member `me` advertises, if it knows better than a guess.
pub(crate) async fn own_host(
    seeds: &[HostPort],
    listening: &Listening,
    state: &MetadataState,
    me: NodeNo,
) -> Option<IpAddr> {
    if !listening.detects.contains(&true) || listening.addresses.iter().all(IpAddr::is_loopback) {
        return None;
    }
    if let Some(kept) = state.nodes.get(&me).and_then(|record| listening.kept(record)) {
        return Some(kept);
    }
    let members = state.nodes.values().filter(|node| node.no != me && !node.state.is_gone()).map(|node| &node.peer);
    let targets = join_all(seeds.iter().chain(members).map(resolve)).await.into_iter().flatten();
    targets.filter(|target| !is_local(*target)).filter_map(source_towards).find(|host| listening.can_advertise(*host))
}
