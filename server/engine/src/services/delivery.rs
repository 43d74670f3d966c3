//! Delivery of a published message to the subscribers of this node and of the others.
//!
//! ```text
//! PUBLISH --> local Subscriptions --> each subscriber's Inbox --> its connection, when the socket is writable
//!         --> the send queue of each peer with subscribers --> the peer's bus receiver --> its local Subscriptions
//! PUBLISH in a transaction or script --> `transactional`: held by the partition until the commit --> as above
//! ```
//! A message reaches the subscribers of every node, whichever node each is connected to. A node holds it once, however
//! many subscribers it has. Nothing is kept for clients that are not connected. One that may have missed a message
//! loses its connection ([`gaps`](super::gaps)).

use crate::bus::message::{Message, Topic};
use crate::bus::peers::PendingAcks;
use crate::bus::send_queue::Backpressure;
use crate::client::{Client, PortKind};
use crate::node::NodePort;
use larder_base::planted::{Bug, planted};
use larder_telemetry::WarningLimiter;
use std::sync::Arc;

/// Whether the reply counts the receivers of all nodes. For PUBLISH, clients of Redis Cluster expect those of one node.
/// The subscribers of a shard channel count at its master, wherever they have subscribed.
pub fn counts_all_nodes(topic: Topic, port: PortKind) -> bool {
    port == PortKind::Client || topic == Topic::ShardChannel
}

/// Delivers a message to this node's subscribers, whose number is returned, and enqueues it for the peers.
pub fn send(node: &dyn NodePort, message: Message<'_>, sender: Backpressure) -> (u64, PendingAcks) {
    let (here, others) = (deliver(node, message), &node.clients().other_nodes);
    (here, if others.any() { others.publish(message, sender, (node.env().boot_ns)()) } else { PendingAcks::default() })
}

/// Delivers a message to this node's subscribers and returns their number.
pub fn deliver(node: &dyn NodePort, message: Message<'_>) -> u64 {
    let (clients, limit) = (node.clients(), node.settings().live().output_limit(true).hard_bytes);
    let awaits_invalidations =
        clients.tracking.any() && clients.other_nodes.any() && !planted(Bug::MessageOvertakesInvalidation);
    let delivered = clients.subscriptions.deliver(message, limit, awaits_invalidations);
    if delivered.is_held {
        clients.tracking.wake.notify_one();
    }
    count_too_slow(node, delivered.too_slow, limit);
    delivered.receivers
}

/// Delivers the first `count` messages that were ever [held](crate::held_messages).
pub(super) fn release(node: &dyn NodePort, count: u64) {
    let limit = node.settings().live().output_limit(true).hard_bytes;
    count_too_slow(node, node.clients().subscriptions.held.release(count, limit), limit);
}

fn count_too_slow(node: &dyn NodePort, closed: Vec<Arc<Client>>, limit: u64) {
    for client in closed {
        static OVER: WarningLimiter = WarningLimiter::new();
        if let Some(silent) = OVER.may_repeat() {
            tracing::warn!(client = client.id, address = %client.address, limit, silent,
                "closing a subscriber that is too slow: client-output-buffer-limit");
        }
        node.stats().output_limit_disconnections.add(1);
    }
}
