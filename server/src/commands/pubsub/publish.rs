//! PUBLISH and SPUBLISH: <https://redis.io/docs/latest/commands/publish/>

use super::feed::Sender;
use super::other_nodes::Told;
use super::subscriptions::{Message, Topic};
use super::{BASE, exchange};
use crate::commands::port::{ConnectionContext, Flow, NodePort};
use crate::commands::session::PortKind;
use crate::commands::spec::{Channels, InScripts};
use crate::commands::{CommandError, CommandSpec, Handler, KeyAccess};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static PUBLISH: CommandSpec = CommandSpec {
    name: "publish",
    arity: Arity::Exactly(3),
    flags: BASE.flags.union(Flags::FAST),
    usage: "channel message",
    summary: "Send a message to the subscribers of a channel, on any node, and count them.",
    complexity: "O(N+M), N subscribers of the channel, M patterns",
    paused_as_write: true,
    channels: Channels::First,
    answers_late: true,
    in_scripts: InScripts::Publish(Topic::Channel),
    handler: Handler::Connection(|context, args, reply| publish(context, args, reply, Topic::Channel)),
    ..BASE
};

pub static SPUBLISH: CommandSpec = CommandSpec {
    name: "spublish",
    since: "7.0.0",
    keys: KeySpec::Range { first: 1, last: 1, step: 1 },
    access: &[KeyAccess::NO_KEY],
    usage: "shardchannel message",
    summary: "Send a message to the subscribers of a shard channel, and count them.",
    complexity: "O(N), N subscribers",
    differs: "Works at every node.",
    in_scripts: InScripts::Publish(Topic::ShardChannel),
    handler: Handler::Connection(|context, args, reply| publish(context, args, reply, Topic::ShardChannel)),
    ..PUBLISH
};

fn publish(
    context: &mut ConnectionContext<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    topic: Topic,
) -> Result<Flow, CommandError> {
    let (here, told) = send(&**context.node, (topic, &args[1], &args[2]), Sender::Waits);
    if !told.is_awaited() {
        reply.integer(here as i64);
        return Ok(Flow::Done);
    }
    let counts_all = counts_all_nodes(topic, context.session.port);
    Ok(Flow::Wait(Box::pin(async move {
        let there = told.arrived().await;
        let mut reply = ReplyBuffer::default();
        reply.integer((here + if counts_all { there } else { 0 }) as i64);
        reply.take()
    })))
}

/// Whether the reply counts the receivers of all nodes. For PUBLISH, clients of Redis Cluster expect those of one node.
/// The subscribers of a shard channel count at its master, wherever they have subscribed.
pub(super) fn counts_all_nodes(topic: Topic, port: PortKind) -> bool {
    port == PortKind::Client || topic == Topic::ShardChannel
}

/// Delivers a message to this node's subscribers, whose number is returned, and enqueues it for the peers.
pub(super) fn send(
    node: &dyn NodePort,
    (topic, channel, payload): (Topic, &[u8], &[u8]),
    sender: Sender,
) -> (u64, Told) {
    let message = Message { topic, channel, payload, remote_partition: None, buffer: None };
    (exchange::deliver(node, message), node.clients().other_nodes.publish(message, sender))
}
