//! PUBLISH and SPUBLISH: <https://redis.io/docs/latest/commands/publish/>

use super::BASE;
use larder_engine::bus::message::{Message, Topic};
use larder_engine::bus::send_queue::Backpressure;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::services::delivery::{counts_all_nodes, send};
use larder_engine::services::witnesses;
use larder_engine::spec::{Channels, InScripts};
use larder_engine::{CommandError, CommandSpec, Handler, KeyAccess};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};
use std::sync::Arc;

pub static PUBLISH: CommandSpec = CommandSpec {
    name: "publish",
    arity: Arity::Exactly(3),
    flags: BASE.flags.union(Flags::FAST),
    usage: "channel message",
    summary: "Send a message to the subscribers of a channel, on any node, and count them.",
    complexity: "O(N+M), N subscribers of the channel, M patterns",
    paused_as_write: true,
    channels: Channels::First,
    has_deferred_reply: true,
    in_scripts: InScripts::Publish(Topic::Channel),
    handler: Handler::Connection(&OnConnection(|context, args, reply| publish(context, args, reply, Topic::Channel))),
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
    handler: Handler::Connection(&OnConnection(|context, args, reply| {
        publish(context, args, reply, Topic::ShardChannel)
    })),
    ..PUBLISH
};

fn publish(
    context: &mut ConnectionContext<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    topic: Topic,
) -> Result<Flow, CommandError> {
    witnesses::admit(&**context.node)?;
    let (here, pending) = send(&**context.node, Message::new(topic, &args[1], &args[2]), Backpressure::Waits);
    if !pending.is_awaited() {
        reply.integer(here as i64);
        return Ok(Flow::Done);
    }
    let (counts_all, node) = (counts_all_nodes(topic, context.session.port), Arc::clone(context.node));
    Ok(Flow::Wait(Box::pin(async move {
        let mut reply = ReplyBuffer::default();
        match witnesses::secure(node, pending).await {
            Ok(there) => reply.integer((here + if counts_all { there } else { 0 }) as i64),
            Err(error) => error.write(&mut reply),
        }
        reply.take()
    })))
}
