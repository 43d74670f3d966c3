//! Client handoff: redirects clients before shutdown, if they have opted in (CLIENT MAINT_NOTIFICATIONS).
//!
//! A client whose connection closes loses its in-flight commands and cannot know their outcome. A client that leaves on
//! its own waits for the replies first.

use super::node::Node;
use bytes::Bytes;
use larder_base::clock;
use larder_base::topology::{HostPort, NodeInfo, NodeState, Topology};
use larder_engine::client::{Client, HandoffMode};
use larder_engine::node::NodePort;
use larder_protocol::{ProtocolVersion, ReplyBuffer};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long the node waits for redirected clients to leave.
const LEAVING_TIME: Duration = Duration::from_secs(2);
/// Client library that is not notified although it opts in. After a redirect, node-redis (6.4) never reconnects again,
/// and forgets its subscriptions and its database.
const EXCLUDED_LIBRARY: &[u8] = b"node-redis";
/// How long some clients stay at the other node before they return to their configured address.
const AWAY_SECONDS: u64 = 30;
const PAUSE: Duration = Duration::from_millis(10);

/// Notifies the clients and waits until they have left or time is up. `delay` is how long load balancers have to notice
/// the shutdown.
pub(super) async fn redirect_clients(node: &Node, delay: Duration) {
    if node.cluster.is_alone() {
        return;
    }
    // Clients that reconnect to the same address do so after half of this time. By then the load balancer routes them
    // elsewhere.
    let seconds = delay.as_secs().max(1);
    let topology = node.topology();
    let begun = Instant::now();
    let mut notified: Vec<(Arc<Client>, Duration)> = Vec::new();
    for client in node.clients.list() {
        let (line, time) = match client.handoff_mode.get() {
            HandoffMode::Nothing => continue,
            // The client has left RESP3 since it opted in.
            _ if client.version() != ProtocolVersion::Resp3 => continue,
            _ if client.labels.lock().library_name.starts_with(EXCLUDED_LIBRARY) => continue,
            HandoffMode::Leave => (moving(seconds, None), Duration::from_secs(seconds)),
            HandoffMode::Elsewhere => match another(&topology, client.id) {
                Some(address) => (moving(AWAY_SECONDS, Some(address)), LEAVING_TIME),
                None => continue,
            },
        };
        client.open_inbox().push_line(&line);
        notified.push((client, time));
    }
    if notified.is_empty() {
        return;
    }
    tracing::info!(clients = notified.len(), "clients were asked to move to another node");
    let is_there = |client: &Client| node.clients.find(client.id).is_some();
    while notified.iter().any(|(client, time)| is_there(client) && begun.elapsed() < *time) {
        tokio::time::sleep(PAUSE).await;
    }
    let left = notified.iter().filter(|(client, _)| is_there(client)).count();
    if left > 0 {
        tracing::info!(clients = left, "clients did not move to another node in time");
    }
}

/// Encodes the MOVING push message. Clients distinguish such messages by their sequence number, and forget them after
/// `seconds`.
fn moving(seconds: u64, address: Option<&HostPort>) -> Bytes {
    let mut out = ReplyBuffer::new(ProtocolVersion::Resp3);
    out.push_header(4);
    out.bulk(b"MOVING");
    out.integer((clock::unix_ms() / 1000) as i64);
    out.integer(seconds as i64);
    match address {
        Some(address) => out.bulk(address.to_string().as_bytes()),
        None => out.null(),
    }
    out.take()
}

/// The node that the client with this number goes to. Some clients cannot read IPv6 addresses here.
fn another(topology: &Topology, client: u64) -> Option<&HostPort> {
    let serves = |node: &&NodeInfo| {
        node.no != topology.me && node.connected && node.state == NodeState::Up && !node.client.host.contains(':')
    };
    let others: Vec<_> = topology.nodes.iter().filter(serves).collect();
    others.get(client as usize % others.len().max(1)).map(|node| &node.client)
}
