//! SUBSCRIBE, PSUBSCRIBE and SSUBSCRIBE: <https://redis.io/docs/latest/commands/subscribe/>

use super::BASE;
use crate::server::sentinel;
use larder_engine::bus::message::Topic;
use larder_engine::bus::peers::PendingAcks;
use larder_engine::client::{PortKind, registrations};
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::spec::Channels;
use larder_engine::{CommandError, CommandSpec, Handler, KeyAccess};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static SUBSCRIBE: CommandSpec = CommandSpec {
    name: "subscribe",
    arity: Arity::AtLeast(2),
    flags: BASE.flags.union(Flags::NOSCRIPT),
    usage: "channel [channel ...]",
    summary: "Receive the messages that are published to these channels, on any node.",
    complexity: "O(N), N channels",
    for_subscribers: true,
    has_deferred_reply: true,
    channels: Channels::Names,
    handler: Handler::Connection(&OnConnection(|context, args, reply| subscribe(context, args, reply, Topic::Channel))),
    ..BASE
};

pub static PSUBSCRIBE: CommandSpec = CommandSpec {
    name: "psubscribe",
    usage: "pattern [pattern ...]",
    summary: "Receive the messages of all channels that match these patterns.",
    complexity: "O(N), N patterns",
    channels: Channels::Patterns,
    handler: Handler::Connection(&OnConnection(|context, args, reply| subscribe(context, args, reply, Topic::Pattern))),
    ..SUBSCRIBE
};

pub static SSUBSCRIBE: CommandSpec = CommandSpec {
    name: "ssubscribe",
    since: "7.0.0",
    keys: KeySpec::Range { first: 1, last: -1, step: 1 },
    access: &[KeyAccess::NO_KEY],
    usage: "shardchannel [shardchannel ...]",
    summary: "Receive the messages that SPUBLISH sends to these shard channels.",
    complexity: "O(N), N shard channels",
    differs: "Works at every node. The subscription stays when the slot moves.",
    handler: Handler::Connection(&OnConnection(|context, args, reply| {
        subscribe(context, args, reply, Topic::ShardChannel)
    })),
    ..SUBSCRIBE
};

fn subscribe(
    context: &mut ConnectionContext<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    topic: Topic,
) -> Result<Flow, CommandError> {
    let (client, clients) = (&context.session.client, context.node.clients());
    let (word, mut confirmations) = (format!("{}subscribe", prefix(topic)), ReplyBuffer::new(reply.version()));
    let is_new = |name: &&[u8]| client.inbox().is_none_or(|inbox| !inbox.has(topic, name));
    let bytes = args.from(1).iter().filter(is_new).map(registrations::bytes_of).sum();
    clients.subscriptions.registrations.admit(bytes, client, context.node.settings().live())?;
    let mut pending = PendingAcks::default();
    if context.session.port.is_cluster() && args.from(1).iter().any(|name| topic.may_get_key_events(name)) {
        let topology = context.node.topology();
        client.open_inbox().follow_slots_of(context.session.port.endpoint(topology.me), &topology);
    }
    let only_events = context.session.port == PortKind::Sentinel;
    if only_events {
        sentinel::port::check_subscriptions(client, args.from(1))?;
    }
    for name in args.from(1).iter() {
        if only_events {
            sentinel::port::subscribe(client, topic, name);
        } else {
            pending = clients.subscriptions.add(topic, name, client, &clients.other_nodes).unwrap_or(pending);
        }
        confirm(&mut confirmations, &word, Some(name), client.open_inbox().counts(), topic);
    }
    if only_events {
        sentinel::note_client(context);
    }
    context.session.note_subscriptions();
    Ok(pending.confirm(reply, |reply| reply.raw(confirmations.as_slice())))
}

/// What the names of a topic's commands begin with.
pub(super) fn prefix(topic: Topic) -> &'static str {
    match topic {
        Topic::Channel => "",
        Topic::Pattern => "p",
        Topic::ShardChannel => "s",
    }
}

/// Confirms one subscription or its end. The number is that of the subscriptions left: channels and patterns count
/// together, shard channels on their own.
pub(super) fn confirm(out: &mut ReplyBuffer, word: &str, name: Option<&[u8]>, counts: [usize; 3], topic: Topic) {
    let [channels, patterns, shard_channels] = counts;
    let left = if topic == Topic::ShardChannel { shard_channels } else { channels + patterns };
    out.push_header(3);
    out.bulk(word.as_bytes());
    out.bulk_or_null(name);
    out.integer(left as i64);
}
