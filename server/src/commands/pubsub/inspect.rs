//! PUBSUB: <https://redis.io/docs/latest/commands/pubsub/>

use super::BASE;
use super::other_nodes::OtherNodes;
use super::subscriptions::Topic;
use crate::commands::glob::Glob;
use crate::commands::port::{ConnectionContext, Flow};
use crate::commands::session::PortKind;
use crate::commands::spec::InScripts;
use crate::commands::{CommandError, CommandSpec, Family, Handler};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};
use std::collections::BTreeSet;

const DIFFERS: &str = "On the client port, covers all nodes.";

pub static PUBSUB: CommandSpec = CommandSpec {
    name: "pubsub",
    arity: Arity::AtLeast(2),
    flags: Flags::NONE,
    since: "2.8.0",
    summary: "Look at subscriptions.",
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
    handler: Handler::Connection(|context, args, reply| channels(context, args, reply, Topic::Channel)),
    ..BASE
};

static NUMSUB: CommandSpec = CommandSpec {
    name: "numsub",
    usage: "[channel ...]",
    summary: "Count the subscribers of channels, those of patterns left out.",
    complexity: "O(N), N channels in the command",
    handler: Handler::Connection(|context, args, reply| subscribers(context, args, reply, Topic::Channel)),
    ..CHANNELS
};

static NUMPAT: CommandSpec = CommandSpec {
    name: "numpat",
    arity: Arity::Exactly(2),
    usage: "",
    summary: "Count the patterns that have subscribers.",
    complexity: "O(N), N patterns",
    handler: Handler::Connection(patterns),
    ..CHANNELS
};

static SHARDCHANNELS: CommandSpec = CommandSpec {
    name: "shardchannels",
    since: "7.0.0",
    summary: "List the shard channels that have subscribers, or those that match a pattern.",
    complexity: "O(N), N shard channels",
    handler: Handler::Connection(|context, args, reply| channels(context, args, reply, Topic::ShardChannel)),
    ..CHANNELS
};

static SHARDNUMSUB: CommandSpec = CommandSpec {
    name: "shardnumsub",
    since: "7.0.0",
    usage: "[shardchannel ...]",
    summary: "Count the subscribers of shard channels.",
    complexity: "O(N), N shard channels in the command",
    handler: Handler::Connection(|context, args, reply| subscribers(context, args, reply, Topic::ShardChannel)),
    ..CHANNELS
};

static HELP: CommandSpec = CommandSpec::help(Family::PubSub, "6.2.0");

/// The other nodes, if the client asks about them, too.
fn others<'a>(context: &'a ConnectionContext<'_>) -> Option<&'a OtherNodes> {
    (context.session.port == PortKind::Client).then(|| &context.node.clients().other_nodes)
}

/// The names that have subscribers and match a pattern, if one is given.
fn names(context: &ConnectionContext<'_>, topic: Topic, pattern: Option<&[u8]>) -> BTreeSet<Box<[u8]>> {
    let (pattern, mut names) = (pattern.map(Glob::new), BTreeSet::new());
    let mut visit = |name: &[u8]| {
        if pattern.as_ref().is_none_or(|pattern| pattern.matches(name)) {
            names.insert(name.into());
        }
    };
    context.node.clients().subscriptions.each_name(topic, &mut visit);
    others(context).into_iter().for_each(|others| others.each_name(topic, &mut visit));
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
    for name in args.from(2).iter() {
        let here = context.node.clients().subscriptions.subscribers(topic, name);
        reply.bulk(name);
        reply.integer((here + others(context).map_or(0, |others| others.subscribers(topic, name))) as i64);
    }
    Ok(Flow::Done)
}
