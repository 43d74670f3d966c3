//! UNSUBSCRIBE, PUNSUBSCRIBE and SUNSUBSCRIBE: <https://redis.io/docs/latest/commands/unsubscribe/>

use super::subscribe::{PSUBSCRIBE, SSUBSCRIBE, SUBSCRIBE, confirm, prefix};
use larder_engine::bus::message::Topic;
use larder_engine::bus::peers::PendingAcks;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::spec::Channels;
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Arity, ReplyBuffer};

pub static UNSUBSCRIBE: CommandSpec = CommandSpec {
    name: "unsubscribe",
    arity: Arity::AtLeast(1),
    channels: Channels::None,
    usage: "[channel ...]",
    summary: "End the subscriptions to these channels, or to all.",
    handler: Handler::Connection(&OnConnection(|context, args, reply| {
        unsubscribe(context, args, reply, Topic::Channel)
    })),
    ..SUBSCRIBE
};

pub static PUNSUBSCRIBE: CommandSpec = CommandSpec {
    name: "punsubscribe",
    arity: Arity::AtLeast(1),
    channels: Channels::None,
    usage: "[pattern ...]",
    summary: "End the subscriptions to these patterns, or to all.",
    handler: Handler::Connection(&OnConnection(|context, args, reply| {
        unsubscribe(context, args, reply, Topic::Pattern)
    })),
    ..PSUBSCRIBE
};

pub static SUNSUBSCRIBE: CommandSpec = CommandSpec {
    name: "sunsubscribe",
    arity: Arity::AtLeast(1),
    channels: Channels::None,
    usage: "[shardchannel ...]",
    summary: "End the subscriptions to these shard channels, or to all.",
    differs: "",
    handler: Handler::Connection(&OnConnection(|context, args, reply| {
        unsubscribe(context, args, reply, Topic::ShardChannel)
    })),
    ..SSUBSCRIBE
};

fn unsubscribe(
    context: &mut ConnectionContext<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    topic: Topic,
) -> Result<Flow, CommandError> {
    let (client, in_exec) = (&context.session.client, context.session.in_exec);
    let word = format!("{}unsubscribe", prefix(topic));
    let (clients, mut pending) = (context.node.clients(), PendingAcks::default());
    let confirmations = &mut ReplyBuffer::new(reply.version());
    let mut end = |name: &[u8]| {
        if let Some(later) = clients.subscriptions.remove(topic, name, client, &clients.other_nodes) {
            pending = later;
        }
        // Queued messages precede the confirmation. In EXEC's reply they would be taken for its elements, so there they
        // follow it.
        client.inbox().filter(|_| !in_exec).into_iter().for_each(|inbox| inbox.take(confirmations, usize::MAX));
        let counts = client.inbox().map_or([0; 3], |inbox| inbox.counts());
        confirm(confirmations, &word, Some(name), counts, topic);
    };
    if args.len() > 1 {
        args.from(1).iter().for_each(end);
    } else {
        let names = client.inbox().map_or(Vec::new(), |inbox| inbox.names(topic));
        names.iter().for_each(|name| end(name));
        if names.is_empty() {
            let counts = client.inbox().map_or([0; 3], |inbox| inbox.counts());
            confirm(confirmations, &word, None, counts, topic);
        }
    }
    context.session.note_subscriptions();
    Ok(pending.confirm(reply, |reply| reply.raw(confirmations.as_slice())))
}
