//! HEXISTS, HLEN and HSTRLEN: <https://redis.io/docs/latest/commands/hexists/>

use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, KeyAccess};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static HEXISTS: CommandSpec = CommandSpec {
    name: "hexists",
    id: 137,
    arity: Arity::Exactly(3),
    flags: Flags::READONLY.union(Flags::FAST),
    keys: KeySpec::at(1),
    access: &[KeyAccess::INSPECT],
    family: Family::Hash,
    since: "2.0.0",
    usage: "key field",
    summary: "Check whether a hash has a field.",
    handler: Handler::Read(hexists),
    ..CommandSpec::BASE
};

pub static HLEN: CommandSpec = CommandSpec {
    name: "hlen",
    id: 138,
    arity: Arity::Exactly(2),
    flags: Flags::READONLY.union(Flags::FAST),
    keys: KeySpec::at(1),
    access: &[KeyAccess::INSPECT],
    family: Family::Hash,
    since: "2.0.0",
    usage: "key",
    summary: "Count the fields of a hash.",
    differs: "Expired fields are never counted; Redis counts them until it removes them.",
    handler: Handler::Read(hlen),
    ..CommandSpec::BASE
};

pub static HSTRLEN: CommandSpec = CommandSpec {
    name: "hstrlen",
    id: 139,
    arity: Arity::Exactly(3),
    flags: Flags::READONLY.union(Flags::FAST),
    keys: KeySpec::at(1),
    access: &[KeyAccess::INSPECT],
    family: Family::Hash,
    since: "3.2.0",
    usage: "key field",
    summary: "Get the length of a field's value in bytes.",
    handler: Handler::Read(hstrlen),
    ..CommandSpec::BASE
};

fn hexists(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let found = context.read_hash(&args[1])?.is_some_and(|hash| hash.get(&args[2]).is_some());
    reply.integer(i64::from(found));
    Ok(())
}

fn hlen(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let length = context.read_hash(&args[1])?.map_or(0, |hash| hash.len());
    reply.integer(length as i64);
    Ok(())
}

fn hstrlen(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let value = context.read_hash(&args[1])?.and_then(|hash| hash.get(&args[2]));
    reply.integer(value.map_or(0, |value| value.len()) as i64);
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn nothing_is_zero() {
        Bench::new().expect(&[
            ("HSET h a -12 b xyz", ":2|"),
            ("HEXISTS h a", ":1|"),
            ("HEXISTS h x", ":0|"),
            ("HEXISTS x x", ":0|"),
            ("HLEN h", ":2|"),
            ("HLEN x", ":0|"),
            ("HSTRLEN h a", ":3|"),
            ("HSTRLEN h x", ":0|"),
            ("HSTRLEN x a", ":0|"),
        ]);
    }
}
