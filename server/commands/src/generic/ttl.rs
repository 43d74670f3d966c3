//! TTL, PTTL, EXPIRETIME and PEXPIRETIME: <https://redis.io/docs/latest/commands/ttl/>

use crate::tips;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

/// The fields common to the specs below.
const ROW: CommandSpec = CommandSpec {
    arity: Arity::Exactly(2),
    flags: Flags::READONLY.union(Flags::FAST),
    keys: KeySpec::at(1),
    family: Family::Generic,
    usage: "key",
    ..CommandSpec::BASE
};

pub static TTL: CommandSpec = CommandSpec {
    name: "ttl",
    id: 73,
    since: "1.0.0",
    summary: "Get the TTL of a key in seconds.",
    tips: Some(&[tips::VARIES]),
    handler: Handler::Read(|context, args, reply| {
        read(context, args, reply, |at, now| in_seconds(at.saturating_sub(now)))
    }),
    ..ROW
};

pub static PTTL: CommandSpec = CommandSpec {
    name: "pttl",
    id: 74,
    since: "2.6.0",
    summary: "Get the TTL of a key in milliseconds.",
    tips: Some(&[tips::VARIES]),
    handler: Handler::Read(|context, args, reply| read(context, args, reply, |at, now| at.saturating_sub(now))),
    ..ROW
};

pub static EXPIRETIME: CommandSpec = CommandSpec {
    name: "expiretime",
    id: 75,
    since: "7.0.0",
    summary: "Get the expiry time of a key as a Unix time in seconds.",
    handler: Handler::Read(|context, args, reply| read(context, args, reply, |at, _| in_seconds(at))),
    ..ROW
};

pub static PEXPIRETIME: CommandSpec = CommandSpec {
    name: "pexpiretime",
    id: 76,
    since: "7.0.0",
    summary: "Get the expiry time of a key as a Unix time in milliseconds.",
    handler: Handler::Read(|context, args, reply| read(context, args, reply, |at, _| at)),
    ..ROW
};

/// Redis rounds to the nearest second.
fn in_seconds(ms: u64) -> u64 {
    ms.saturating_add(500) / 1000
}

fn read(
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    show: fn(u64, u64) -> u64,
) -> Result<(), CommandError> {
    let now = context.now;
    reply.integer(match context.peek(&args[1]).map(|item| item.deadline) {
        None => -2,
        Some(None) => -1,
        Some(Some(at)) => i64::try_from(show(at, now)).unwrap_or(i64::MAX),
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn seconds_are_rounded() {
        Bench::new().expect(&[
            ("TTL k", ":-2|"),
            ("SET k v", "+OK|"),
            ("EXPIRETIME k", ":-1|"),
            ("PEXPIRE k 1499", ":1|"),
            ("TTL k", ":1|"),
            ("PTTL k", ":1499|"),
            ("EXPIRETIME k", ":1700000001|"),
            ("PEXPIRETIME k", ":1700000001499|"),
            ("PEXPIRE k 1500", ":1|"),
            ("TTL k", ":2|"),
        ]);
    }
}
