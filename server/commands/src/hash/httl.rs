//! HTTL, HPTTL, HEXPIRETIME and HPEXPIRETIME: <https://redis.io/docs/latest/commands/httl/>

use super::field_deadlines::{self, NOT_POSITIVE};
use crate::tips;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

/// The fields common to the specs below.
const ROW: CommandSpec = CommandSpec {
    arity: Arity::AtLeast(5),
    flags: Flags::READONLY.union(Flags::FAST),
    keys: KeySpec::at(1),
    family: Family::Hash,
    since: "7.4.0",
    usage: "key FIELDS numfields field ...",
    complexity: "O(N), N fields given",
    ..CommandSpec::BASE
};

pub static HTTL: CommandSpec = CommandSpec {
    name: "httl",
    id: 148,
    summary: "Get the TTL of hash fields in seconds.",
    tips: Some(&[tips::VARIES]),
    handler: Handler::Read(|context, args, reply| read(context, args, reply, |at, now| in_seconds(at - now))),
    ..ROW
};

pub static HPTTL: CommandSpec = CommandSpec {
    name: "hpttl",
    id: 149,
    summary: "Get the TTL of hash fields in milliseconds.",
    tips: Some(&[tips::VARIES]),
    handler: Handler::Read(|context, args, reply| read(context, args, reply, |at, now| at - now)),
    ..ROW
};

pub static HEXPIRETIME: CommandSpec = CommandSpec {
    name: "hexpiretime",
    id: 150,
    summary: "Get the expiry time of hash fields as a Unix time in seconds.",
    handler: Handler::Read(|context, args, reply| read(context, args, reply, |at, _| in_seconds(at))),
    ..ROW
};

pub static HPEXPIRETIME: CommandSpec = CommandSpec {
    name: "hpexpiretime",
    id: 151,
    summary: "Get the expiry time of hash fields as a Unix time in milliseconds.",
    handler: Handler::Read(|context, args, reply| read(context, args, reply, |at, _| at)),
    ..ROW
};

/// Rounds up, as Redis does for fields. For keys (TTL) it rounds to the nearest second.
fn in_seconds(ms: u64) -> u64 {
    ms.div_ceil(1000)
}

fn read(
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    show: fn(u64, u64) -> u64,
) -> Result<(), CommandError> {
    let now = context.now;
    let hash = context.read_hash(&args[1])?;
    let fields = field_deadlines::fields(args, 2, NOT_POSITIVE)?;
    reply.array_header(fields.len());
    for field in fields.iter() {
        reply.integer(match hash.and_then(|hash| hash.get_timed(field)) {
            None => -2,
            Some((_, None)) => -1,
            Some((_, Some(at))) => i64::try_from(show(at, now)).unwrap_or(i64::MAX),
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn seconds_are_rounded_up() {
        Bench::new().expect(&[
            ("HSET h a 1 b 2", ":2|"),
            ("HPEXPIRE h 1001 FIELDS 1 a", "*1|:1|"),
            ("HTTL h FIELDS 3 a b c", "*3|:2|:-1|:-2|"),
            ("HPTTL h FIELDS 1 a", "*1|:1001|"),
            ("HEXPIRETIME h FIELDS 1 a", "*1|:1700000002|"),
            ("HPEXPIRETIME h FIELDS 1 a", "*1|:1700000001001|"),
            ("HTTL x FIELDS 2 a b", "*2|:-2|:-2|"),
            ("HTTL h FIELDS 0 a", "-ERR Number of fields must be a positive integer|"),
            ("HTTL h FIELDS 2 a", "-ERR The `numfields` parameter must match the number of arguments|"),
            ("HTTL h FIELD 1 a", "-ERR Mandatory argument FIELDS is missing or not at the right position|"),
        ]);
    }
}
