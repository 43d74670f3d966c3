//! Delays the choice of a new address while the old one may still come back.
//!
//! After a reboot, a node may start before DHCP or a VPN has set up the interface of the cluster's network. If it took
//! the address of another interface then, the other nodes could never open their links to it.

use super::own_address::{Listening, is_local};
use futures::future::join_all;
use larder_base::ids::NodeNo;
use larder_base::topology::HostPort;
use larder_metadata::MetadataState;
use larder_peer::Peers;
use std::net::IpAddr;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

/// The longest wait. The other nodes may be gone for good, and `larder remove` needs this one to go on.
const WAIT_MAX: Duration = Duration::from_secs(60);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(100);

/// If the machine lacks the address that the member `me` has detected before, waits until that is back, or until there
/// is contact with another machine of the cluster.
pub(crate) async fn wait(peers: &Peers, seeds: &[HostPort], listening: &Listening, state: &MetadataState, me: NodeNo) {
    let Some(record) = state.nodes.get(&me) else { return };
    let is_missing = || record.peer.host.parse().is_ok_and(|host| !is_local(host));
    let members = state.nodes.values().filter(|node| !node.state.is_gone()).map(|node| &node.peer);
    let elsewhere: Vec<&HostPort> = members.filter(|peer| peer.host != record.peer.host).collect();
    let [.., detects_peer] = listening.detects;
    if !detects_peer || !listening.addresses.iter().any(IpAddr::is_unspecified) || elsewhere.is_empty() || !is_missing()
    {
        return;
    }
    tracing::info!(address = %record.peer.host, "this machine lacks the node's address: waiting for it, or for a peer");
    let is_reached =
        || async { join_all(elsewhere.iter().copied().chain(seeds).map(is_on_another_machine)).await.contains(&true) };
    let waiting = async {
        while is_missing() && !peers.was_called_early() && !is_reached().await {
            sleep(PAUSE).await;
        }
    };
    let _ = timeout(WAIT_MAX, waiting).await;
}

/// Whether another machine accepts connections at `address`.
async fn is_on_another_machine(address: &HostPort) -> bool {
    let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect((address.host.as_str(), address.port))).await;
    matches!(connected, Ok(Ok(stream)) if stream.peer_addr().is_ok_and(|remote| !is_local(remote.ip())))
}
