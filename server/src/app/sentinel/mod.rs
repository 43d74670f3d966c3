//! Makes the node a Sentinel for clients: keeps the named node current, and has another one named before this one
//! stops.

mod election;
pub(super) mod events;
mod monitor;

pub(super) use monitor::start;

use super::node::Node;
use larder_base::clock;
use larder_engine::client::{Client, HandoffMode};
use larder_engine::sentinel::HANDOFF_MS_MAX;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a stopping node gives its clients to leave: after `+switch-master`, and after closing their connections.
const LEAVING_TIME: Duration = Duration::from_millis(500);
const PAUSE: Duration = Duration::from_millis(10);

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
    close_waiting_clients(node, |_| true);
    sleep(LEAVING_TIME).await;
}

fn close_waiting_clients(node: &Node, is_affected: fn(&Client) -> bool) {
    for client in node.clients.list().iter().filter(|client| waits_for_close(client) && is_affected(client)) {
        client.close_when_idle();
    }
}

/// Whether a client may be one that learns of a new master only when its connection closes.
fn waits_for_close(client: &Client) -> bool {
    let is_told = client.handoff_mode.get() != HandoffMode::Nothing;
    let listens = client.inbox().is_some_and(|inbox| inbox.is_subscribed());
    !(is_told || listens || client.uses_cluster_port() || client.uses_sentinel_port())
}
