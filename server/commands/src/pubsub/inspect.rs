//! PUBSUB: <https://redis.io/docs/latest/commands/pubsub/>

use super::BASE;
use crate::help;
use larder_engine::bus::message::Topic;
use larder_engine::client::PortKind;
use larder_engine::flow::Flow;
use larder_engine::glob::Glob;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::services::delivery::counts_all_nodes;
use larder_engine::spec::InScripts;
use larder_engine::{CommandError, CommandSpec, Family, Handler};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer, slot_of};
use std::collections::BTreeSet;

const DIFFERS: &str = "On the client port, covers all nodes.";
const SHARD_DIFFERS: &str =
    "Covers the subscribers of all nodes; on the cluster port, only for the slots of this master.";

pub static PUBSUB: CommandSpec = CommandSpec {
    name: "pubsub",
    arity: Arity::AtLeast(2),
    flags: Flags::NONE,
    since: "2.8.0",
    summary: "Inspect pub/sub subscriptions.",
    handler: Handler::Container(&[&CHANNELS, &HELP, &NUMPAT, &NUMSUB, &SHARDCHANNELS, &SHARDNUMSUB]),
    ..BASE
};

static CHANNELS: CommandSpec = CommandSpec {
    name: "channels",
    arity: Arity::AtLeast(2),
    since: "2.8.0",
    usage: "[pattern]",
    summary: "List the channels that have subscribers, or those that match a pattern.",
    complexity: "O(N), N channels",
    differs: DIFFERS,
    in_scripts: InScripts::AsOnConnection,
    handler: Handler::Connection(&OnConnection(|context, args, reply| channels(context, args, reply, Topic::Channel))),
    ..BASE
};

static NUMSUB: CommandSpec = CommandSpec {
    name: "numsub",
    usage: "[channel ...]",
    summary: "Count the subscribers of channels, those of patterns left out.",
    complexity: "O(N), N channels in the command",
    handler: Handler::Connection(&OnConnection(|context, args, reply| {
        subscribers(context, args, reply, Topic::Channel)
    })),
    ..CHANNELS
};

static NUMPAT: CommandSpec = CommandSpec {
    name: "numpat",
    arity: Arity::Exactly(2),
    usage: "",
    summary: "Count the patterns that have subscribers.",
    complexity: "O(N), N patterns",
    handler: Handler::Connection(&OnConnection(patterns)),
    ..CHANNELS
};

static SHARDCHANNELS: CommandSpec = CommandSpec {
    name: "shardchannels",
    since: "7.0.0",
    summary: "List the shard channels that have subscribers, or those that match a pattern.",
    complexity: "O(N), N shard channels",
    differs: SHARD_DIFFERS,
    handler: Handler::Connection(&OnConnection(|context, args, reply| {
        channels(context, args, reply, Topic::ShardChannel)
    })),
    ..CHANNELS
};

static SHARDNUMSUB: CommandSpec = CommandSpec {
    name: "shardnumsub",
    since: "7.0.0",
    usage: "[shardchannel ...]",
    summary: "Count the subscribers of shard channels.",
    complexity: "O(N), N shard channels in the command",
    differs: SHARD_DIFFERS,
    handler: Handler::Connection(&OnConnection(|context, args, reply| {
        subscribers(context, args, reply, Topic::ShardChannel)
    })),
    ..CHANNELS
};

static HELP: CommandSpec = help::row(Family::PubSub, "6.2.0");

/// Whether this node reports a name. A subscription stays at its node when the slot moves, so on the cluster port each
/// shard channel is reported by the present master of its slot alone.
fn is_reported(context: &ConnectionContext<'_>, topic: Topic, name: &[u8]) -> bool {
    if topic != Topic::ShardChannel || context.session.port == PortKind::Client {
        return true;
    }
    let topology = context.node.topology();
    topology.has_slot(context.session.port.endpoint(topology.me), slot_of(name))
}

/// The names that have subscribers and match a pattern, if one is given.
fn names(context: &ConnectionContext<'_>, topic: Topic, pattern: Option<&[u8]>) -> BTreeSet<Box<[u8]>> {
    let (pattern, mut names) = (pattern.map(Glob::new), BTreeSet::<Box<[u8]>>::new());
    let mut visit = |name: &[u8]| {
        if pattern.as_ref().is_none_or(|pattern| pattern.matches(name)) {
            names.insert(name.into());
        }
    };
    context.node.clients().subscriptions.each_name(topic, &mut visit);
    if counts_all_nodes(topic, context.session.port) {
        context.node.clients().other_nodes.each_name(topic, &mut visit);
    }
    names.retain(|name| is_reported(context, topic, name));
    names
}

fn channels(
    context: &mut ConnectionContext<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    topic: Topic,
) -> Result<Flow, CommandError> {
    if args.len() > 3 {
        return Err(CommandError::repeating(&[
            b"ERR unknown subcommand or wrong number of arguments for '",
            &args[1],
            b"'. Try PUBSUB HELP.",
        ]));
    }
    let names = names(context, topic, args.get(2));
    reply.array_header(names.len());
    names.iter().for_each(|name| reply.bulk(name));
    Ok(Flow::Done)
}

fn patterns(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    reply.integer(names(context, Topic::Pattern, None).len() as i64);
    Ok(Flow::Done)
}

fn subscribers(
    context: &mut ConnectionContext<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    topic: Topic,
) -> Result<Flow, CommandError> {
    reply.array_header(2 * (args.len() - 2));
    let (clients, counts_all) = (context.node.clients(), counts_all_nodes(topic, context.session.port));
    for name in args.from(2).iter() {
        let elsewhere = if counts_all { clients.other_nodes.subscribers(topic, name) } else { 0 };
        let all = clients.subscriptions.subscribers(topic, name) + elsewhere;
        reply.bulk(name);
        reply.integer(if is_reported(context, topic, name) { all as i64 } else { 0 });
    }
    Ok(Flow::Done)
}
