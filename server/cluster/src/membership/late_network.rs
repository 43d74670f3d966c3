//! Delays the choice of a new address while the old one may still come back.
//!
//! After a reboot, a node may start before DHCP or a VPN has set up the interface of the cluster's network. If it took
//! the address of another interface then, the other nodes could never open their links to it. So it
//! keeps its recorded address until it has contact with another machine.

use crate::error::ClusterError;
use crate::rpc::own_address::{Listening, is_local};
use futures::future::join_all;
use larder_base::ids::NodeNo;
use larder_base::topology::HostPort;
use larder_metadata::MetadataState;
use larder_peer::{Peers, connect};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The longest wait. The other nodes may be gone for good, and `larder remove` needs this one to go on.
const WAIT_MAX: Duration = Duration::from_secs(60);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(100);

/// The address that a member has detected before, and that its machine lacks now.
pub(crate) struct MissingAddress {
    pub host: IpAddr,
    peers: Arc<Peers>,
    /// The seeds, and the members on other machines.
    elsewhere: Vec<HostPort>,
}

/// If the machine lacks the address that the member `me` has detected before, waits until that is back, or until there
/// is contact with another machine of the cluster. Returns the address if neither has happened in time.
pub(crate) async fn wait(
    peers: &Arc<Peers>,
    seeds: &[HostPort],
    listening: &Listening,
    state: &MetadataState,
    me: NodeNo,
) -> Option<MissingAddress> {
    let own = &state.nodes.get(&me)?.peer.host;
    let host = own.parse().ok().filter(|host| !is_local(*host))?;
    let members = state.nodes.values().filter(|node| !node.state.is_gone()).map(|node| &node.peer);
    let elsewhere: Vec<HostPort> = members.filter(|peer| peer.host != *own).cloned().collect();
    let [.., detects_peer] = listening.detects;
    if !detects_peer || !listening.addresses.iter().any(IpAddr::is_unspecified) || elsewhere.is_empty() {
        return None;
    }
    tracing::info!(address = %host, "this machine lacks the node's address: waiting for it, or for a peer");
    let missing = MissingAddress { host, peers: Arc::clone(peers), elsewhere: [&elsewhere, seeds].concat() };
    timeout(WAIT_MAX, missing.is_replaced()).await.is_err().then_some(missing)
}

impl MissingAddress {
    /// Resolves with false when the address is back, and with true when the network is there without it.
    async fn is_replaced(&self) -> bool {
        while !is_local(self.host) {
            let reached = join_all(self.elsewhere.iter().map(is_on_another_machine)).await;
            if self.peers.was_called_early() || reached.contains(&true) {
                return !is_local(self.host);
            }
            sleep(PAUSE).await;
        }
        false
    }

    /// Resolves if the node has to start again, since it advertises an address that will not come back.
    pub async fn until_replaced(&self) -> ClusterError {
        if !self.is_replaced().await {
            std::future::pending::<()>().await;
        }
        let host = self.host;
        ClusterError::Unreachable(format!("the network has come up without the address {host}: start this node again"))
    }
}

/// Whether another machine accepts connections at `address`. A slow lookup of its name serves a later call.
async fn is_on_another_machine(address: &HostPort) -> bool {
    let connected = timeout(CONNECT_TIMEOUT, connect(address)).await;
    matches!(connected, Ok(Ok(stream)) if stream.peer_addr().is_ok_and(|remote| !is_local(remote.ip())))
}
