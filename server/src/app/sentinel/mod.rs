//! Makes the node a Sentinel for clients: opens the Sentinel port, keeps the named node current, and has another one
//! named before this one stops.

mod election;
pub(super) mod events;
mod monitor;

pub(super) use monitor::start;

use super::node::Node;
use larder_base::clock;
use larder_config::{Settings, setting};
use larder_engine::client::{Client, HandoffMode, PortKind};
use larder_engine::sentinel::HANDOFF_MS_MAX;
use larder_frontend::net::{self, Certificates, Listener};
use larder_tools::{Failure, failed, misconfigured};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a stopping node gives its clients to leave: after `+switch-master`, and after closing their connections.
const LEAVING_TIME: Duration = Duration::from_millis(500);
const PAUSE: Duration = Duration::from_millis(10);

/// Binds `sentinel-port`, if it is set, on the addresses of the client port.
pub(super) fn listen(
    settings: &Settings,
    addresses: &[IpAddr],
    certificates: Option<&Arc<Certificates>>,
) -> Result<Vec<Listener>, (Failure, String)> {
    let port = settings.number(setting!("sentinel-port")) as u16;
    if port == 0 {
        let dependent = [setting!("sentinel-password"), setting!("advertise-sentinel")];
        return match dependent.into_iter().find(|name| settings.text(*name).is_some()) {
            Some(name) => Err(misconfigured(format!("{name} applies to the Sentinel port: set sentinel-port, too"))),
            None => Ok(Vec::new()),
        };
    }
    let bind = |address: SocketAddr| match net::bind(address) {
        Ok(socket) => Ok(Listener::either(socket, PortKind::Sentinel, certificates.cloned())),
        Err(error) => Err(failed(format!("cannot listen on {address} (sentinel-port): {error}"))),
    };
    addresses.iter().map(|address| bind(SocketAddr::new(*address, port))).collect()
}

/// Waits until no node names this stopping one any more, if another can take its place, and until Sentinel
/// clients have had time to leave.
pub(super) async fn hand_off(node: &Node) {
    let sentinel = &node.clients.sentinel;
    let deadline = Instant::now() + Duration::from_millis(HANDOFF_MS_MAX);
    while sentinel.view().may_hand_off && Instant::now() < deadline {
        sleep(PAUSE).await;
    }
    let since_switch = Duration::from_millis(clock::boot_ms().saturating_sub(sentinel.view().switched_boot_ms));
    if sentinel.names().is_empty() || since_switch >= LEAVING_TIME {
        return;
    }
    sleep(LEAVING_TIME - since_switch).await;
    // Clients that ignore events ask again only when they reconnect. They begin with the Sentinel that they asked last,
    // and redis-py spends seconds on one that is gone. So they are sent away while this one still answers.
    close_waiting_clients(node);
    sleep(LEAVING_TIME).await;
}

fn close_waiting_clients(node: &Node) {
    node.clients.list().iter().filter(|client| waits_for_close(client)).for_each(|client| client.close_when_idle());
}

/// Whether a client may be one that learns of a new master only when its connection closes.
fn waits_for_close(client: &Client) -> bool {
    let is_told = client.handoff_mode.get() != HandoffMode::Nothing;
    let listens = client.inbox().is_some_and(|inbox| inbox.is_subscribed());
    !(is_told || listens || client.uses_cluster_port() || client.uses_sentinel_port())
}
