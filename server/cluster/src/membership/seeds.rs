//! The seeds, as the entries of `join` are called. Each is a client port or a peer port, perhaps of this node. A name
//! stands for all of its addresses.

use crate::rpc::own_address::{Listening, is_local, source_towards};
use futures::future::join_all;
use larder_base::ids::NodeNo;
use larder_base::topology::HostPort;
use larder_metadata::MetadataState;
use larder_peer::{HandshakeError, Route, locate, resolve};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::time::timeout;

/// How long a restarted member waits for a seed or its name. It usually knows the other members without them, and asks
/// again if it does not.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The addresses that a seed stands for.
///
/// # Errors
/// If its name has none.
pub(crate) async fn addresses(seed: &HostPort, listening: &Listening) -> io::Result<Vec<SocketAddr>> {
    Ok(listening.select_reachable(resolve(seed).await?))
}

/// The peer address of the node at one of the addresses of a seed, and the route to it.
///
/// # Errors
/// If it is this node, or does not answer.
pub(crate) async fn find(
    seed: &HostPort,
    address: SocketAddr,
    listening: &Listening,
) -> Result<(HostPort, Route), HandshakeError> {
    if listening.is_at(seed, address.ip()) { Err(HandshakeError::Myself) } else { locate(&literal(address)).await }
}

/// An address as a host and a port.
pub(crate) fn literal(address: SocketAddr) -> HostPort {
    let host = match address {
        SocketAddr::V6(address) if address.scope_id() != 0 => format!("{}%{}", address.ip(), address.scope_id()),
        _ => address.ip().to_string(),
    };
    HostPort { host, port: address.port() }
}

/// The peer addresses of the other nodes that answer at a seed. A name with one address stays a name: the Helm chart's
/// preStop hook looks for its pod's name in the status.
pub(crate) async fn running(seed: &HostPort, listening: &Listening) -> Vec<HostPort> {
    let addresses = addresses(seed, listening).await.unwrap_or_default();
    let found = join_all(addresses.iter().map(|address| timeout(TIMEOUT, find(seed, *address, listening)))).await;
    let named = |peer: HostPort| if addresses.len() == 1 { HostPort { host: seed.host.clone(), ..peer } } else { peer };
    found.into_iter().flatten().flatten().map(|(peer, _)| named(peer)).collect()
}

/// The peer addresses of the seeds, for a node that is a member already. Silent ones are left out.
pub(crate) async fn peer_addresses(seeds: &[HostPort], listening: &Listening, state: &MetadataState) -> Vec<HostPort> {
    let member_at = |at: &HostPort| state.nodes.values().find(|node| node.client == *at || node.peer == *at);
    let of_address = async |seed: &HostPort, address: SocketAddr, is_only: bool| {
        // Members are not asked: the client port of one that restarts as well is silent for some seconds.
        if let Some(member) = member_at(&literal(address)).or_else(|| member_at(seed).filter(|_| is_only)) {
            return Some(member.peer.clone());
        }
        match timeout(TIMEOUT, find(seed, address, listening)).await {
            Ok(Ok((peer, _))) => Some(peer),
            Ok(Err(HandshakeError::Myself | HandshakeError::Silent | HandshakeError::Timeout)) | Err(_) => None,
            // It may be the peer port of a node that is about to start.
            Ok(Err(_)) => Some(literal(address)),
        }
    };
    let of_seed = async |seed: &HostPort| match timeout(TIMEOUT, addresses(seed, listening)).await {
        Ok(Ok(all)) => join_all(all.iter().map(|address| of_address(seed, *address, all.len() == 1))).await,
        // The name may be published in a moment.
        Ok(Err(_)) => vec![Some(member_at(seed).map_or(seed, |member| &member.peer).clone())],
        Err(_) => Vec::new(),
    };
    join_all(seeds.iter().map(of_seed)).await.into_iter().flatten().flatten().collect()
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
    let targets = join_all(seeds.iter().chain(members).map(resolve)).await.into_iter().flatten().flatten();
    let elsewhere = targets.map(|target| target.ip()).filter(|target| !is_local(*target));
    elsewhere.filter_map(source_towards).find(|host| listening.can_advertise(*host))
}
