//! Delivery of a published message to the subscribers of this node and of the others.
//!
//! ```text
//! PUBLISH --> local Subscriptions --> each subscriber's Inbox --> its connection, when the socket is writable
//!         --> the send queue of each peer with subscribers --> the peer's bus receiver --> its local Subscriptions
//! PUBLISH in a transaction or script --> `transactional`: held by the partition until the commit --> as above
//! ```
//! A message reaches the subscribers of every node, whichever node each is connected to. A node holds it once, however
//! many subscribers it has. Nothing is kept for clients that are not connected.

use crate::bus::message::{Message, Topic};
use crate::bus::peers::PendingAcks;
use crate::bus::send_queue::Backpressure;
use crate::client::PortKind;
use crate::node::NodePort;
use larder_telemetry::WarningLimiter;

/// Whether the reply counts the receivers of all nodes. For PUBLISH, clients of Redis Cluster expect those of one node.
/// The subscribers of a shard channel count at its master, wherever they have subscribed.
pub fn counts_all_nodes(topic: Topic, port: PortKind) -> bool {
    port == PortKind::Client || topic == Topic::ShardChannel
}

/// Delivers a message to this node's subscribers, whose number is returned, and enqueues it for the peers.
pub fn send(node: &dyn NodePort, message: Message<'_>, sender: Backpressure) -> (u64, PendingAcks) {
    (deliver(node, message), node.clients().other_nodes.publish(message, sender))
}

/// Delivers a message to this node's subscribers and returns their number.
pub fn deliver(node: &dyn NodePort, message: Message<'_>) -> u64 {
    let limit = node.settings().live().output_limit(true).hard_bytes;
    let delivered = node.clients().subscriptions.deliver(message, limit);
    for client in delivered.too_slow {
        static OVER: WarningLimiter = WarningLimiter::new();
        if let Some(silent) = OVER.may_repeat() {
            tracing::warn!(client = client.id, address = %client.address, limit, silent,
                "closing a subscriber that is too slow: client-output-buffer-limit");
        }
        node.stats().output_limit_disconnections.add(1);
    }
    delivered.receivers
}
