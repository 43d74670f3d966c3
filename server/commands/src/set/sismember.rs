//! SCARD, SISMEMBER, SMEMBERS and SMISMEMBER: <https://redis.io/docs/latest/commands/sismember/>

use crate::tips;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, KeyAccess, Work};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static SCARD: CommandSpec = CommandSpec {
    name: "scard",
    id: 194,
    arity: Arity::Exactly(2),
    flags: Flags::READONLY.union(Flags::FAST),
    keys: KeySpec::at(1),
    access: &[KeyAccess::INSPECT],
    family: Family::Set,
    since: "1.0.0",
    usage: "key",
    summary: "Count the members of a set.",
    handler: Handler::Read(scard),
    ..CommandSpec::BASE
};

pub static SISMEMBER: CommandSpec = CommandSpec {
    name: "sismember",
    id: 195,
    arity: Arity::Exactly(3),
    flags: Flags::READONLY.union(Flags::FAST),
    keys: KeySpec::at(1),
    access: &[KeyAccess::INSPECT],
    family: Family::Set,
    since: "1.0.0",
    usage: "key member",
    summary: "Check whether a set has a member.",
    handler: Handler::Read(sismember),
    ..CommandSpec::BASE
};

pub static SMEMBERS: CommandSpec = CommandSpec {
    name: "smembers",
    id: 196,
    arity: Arity::Exactly(2),
    flags: Flags::READONLY,
    keys: KeySpec::at(1),
    family: Family::Set,
    since: "1.0.0",
    usage: "key",
    summary: "Get all members of a set.",
    complexity: "O(N), N members",
    tips: Some(&[tips::UNORDERED]),
    work: Work::Elements(50),
    handler: Handler::Read(smembers),
    ..CommandSpec::BASE
};

pub static SMISMEMBER: CommandSpec = CommandSpec {
    name: "smismember",
    id: 197,
    arity: Arity::AtLeast(3),
    flags: Flags::READONLY.union(Flags::FAST),
    keys: KeySpec::at(1),
    family: Family::Set,
    since: "6.2.0",
    usage: "key member ...",
    summary: "Check for each of several members whether a set has it.",
    complexity: "O(N), N members given",
    handler: Handler::Read(smismember),
    ..CommandSpec::BASE
};

fn scard(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let length = context.read_set(&args[1])?.map_or(0, |set| set.len());
    reply.integer(length as i64);
    Ok(())
}

fn sismember(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let found = context.read_set(&args[1])?.is_some_and(|set| set.contains(&args[2]));
    reply.integer(i64::from(found));
    Ok(())
}

fn smembers(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let set = context.read_set(&args[1])?;
    reply.set_header(set.map_or(0, |set| set.len()));
    let mut text = Default::default();
    set.iter().flat_map(|set| set.members()).for_each(|member| reply.bulk(member.bytes(&mut text)));
    Ok(())
}

fn smismember(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let set = context.read_set(&args[1])?;
    reply.array_header(args.len() - 2);
    for member in args.iter().skip(2) {
        reply.integer(i64::from(set.is_some_and(|set| set.contains(member))));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;
    use larder_protocol::ProtocolVersion;

    #[test]
    fn members_are_found() {
        let mut bench = Bench::new();
        bench.expect(&[
            ("SADD s 3 1 2", ":3|"),
            ("SCARD s", ":3|"),
            ("SCARD x", ":0|"),
            ("SISMEMBER s 1", ":1|"),
            ("SISMEMBER s 01", ":0|"),
            ("SISMEMBER x 1", ":0|"),
            ("SMISMEMBER s 1 9 2", "*3|:1|:0|:1|"),
            ("SMISMEMBER x 1", "*1|:0|"),
            ("SMEMBERS s", "*3|$1|1|$1|2|$1|3|"),
        ]);
        bench.version = ProtocolVersion::Resp3;
        bench.expect(&[("SMEMBERS s", "~3|$1|1|$1|2|$1|3|"), ("SMEMBERS x", "~0|")]);
    }
}
