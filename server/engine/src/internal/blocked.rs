//! The internal commands by which a pipeline gives way to blocked clients, and what its commands mean to these.

use crate::{CommandError, CommandSpec, Context, Family, Handler};
use larder_base::feature_level::FeatureLevel;
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};

/// DEFERRED stands in the log for a command that a leader leaves to a later sub-batch.
pub static DEFERRED: CommandSpec = CommandSpec {
    name: "deferred",
    id: 0xFF30,
    level: FeatureLevel::DEFERRED_COMMANDS,
    arity: Arity::Exactly(1),
    // A replica that keeps replies for outcome recovery runs only the fast reads.
    flags: Flags::READONLY.union(Flags::FAST),
    family: Family::Server,
    since: "internal",
    summary: "Have the sender send a command again.",
    handler: Handler::Read(deferred),
    ..CommandSpec::BASE
};

/// The reply to DEFERRED. It is no value of the protocol, so no script can return it.
pub const DEFERRED_REPLY: &[u8] = b"?";

/// AWAITED key [key ...]
pub static AWAITED: CommandSpec = CommandSpec {
    name: "awaited",
    id: 0xFF31,
    arity: Arity::AtLeast(2),
    flags: Flags::READONLY,
    summary: "Count the keys that blocked clients wait for.",
    handler: Handler::Read(awaited),
    ..DEFERRED
};

fn deferred(_: &mut Context<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    reply.raw(DEFERRED_REPLY);
    Ok(())
}

fn awaited(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    reply.integer(args.from(1).iter().filter(|key| context.keyspace.is_awaited(key)).count() as i64);
    Ok(())
}

/// Whether a command may give a blocked client what it waits for.
pub fn may_feed(spec: &CommandSpec) -> bool {
    let is_collection = matches!(spec.family, Family::List | Family::SortedSet | Family::Stream | Family::Generic);
    is_collection && spec.flags.contains(Flags::DENYOOM)
        || spec.runs_scripts && !spec.flags.contains(Flags::READONLY)
        || matches!(spec.name, "rename" | "renamenx")
}

/// Whether a command only adds elements, so that a blocked client misses none if it is served afterwards.
pub fn only_adds(spec: &CommandSpec, args: Args<'_>) -> bool {
    let trims = |word: &[u8]| word.eq_ignore_ascii_case(b"maxlen") || word.eq_ignore_ascii_case(b"minid");
    match spec.name {
        "lpush" | "rpush" | "lpushx" | "rpushx" | "zadd" => true,
        "xadd" => !args.from(2).iter().any(trims),
        _ => false,
    }
}
