//! Delivery of a published message to the subscribers of this node and of the others.

use super::subscriptions::{Message, Topic};
use crate::bus::exchange;
use crate::bus::peers::PendingAcks;
use crate::bus::send_queue::Backpressure;
use crate::client::session::PortKind;
use crate::node::NodePort;

/// Whether the reply counts the receivers of all nodes. For PUBLISH, clients of Redis Cluster expect those of one node.
/// The subscribers of a shard channel count at its master, wherever they have subscribed.
pub fn counts_all_nodes(topic: Topic, port: PortKind) -> bool {
    port == PortKind::Client || topic == Topic::ShardChannel
}

/// Delivers a message to this node's subscribers, whose number is returned, and enqueues it for the peers.
pub fn send(
    node: &dyn NodePort,
    (topic, channel, payload): (Topic, &[u8], &[u8]),
    sender: Backpressure,
) -> (u64, PendingAcks) {
    let message = Message { topic, channel, payload, remote_partition: None, buffer: None };
    (exchange::deliver(node, message), node.clients().other_nodes.publish(message, sender))
}
