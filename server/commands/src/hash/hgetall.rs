//! HGETALL, HKEYS and HVALS: <https://redis.io/docs/latest/commands/hgetall/>

use crate::tips;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, Work};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static HGETALL: CommandSpec = CommandSpec {
    name: "hgetall",
    id: 133,
    arity: Arity::Exactly(2),
    flags: Flags::READONLY,
    keys: KeySpec::at(1),
    family: Family::Hash,
    since: "2.0.0",
    usage: "key",
    summary: "Get all fields with their values.",
    complexity: "O(N), N fields",
    tips: Some(&[tips::UNORDERED]),
    work: Work::Elements(50),
    handler: Handler::Read(hgetall),
    ..CommandSpec::BASE
};

pub static HKEYS: CommandSpec = CommandSpec {
    name: "hkeys",
    id: 134,
    arity: Arity::Exactly(2),
    flags: Flags::READONLY,
    keys: KeySpec::at(1),
    family: Family::Hash,
    since: "2.0.0",
    usage: "key",
    summary: "Get the names of all fields.",
    complexity: "O(N), N fields",
    tips: Some(&[tips::UNORDERED]),
    work: Work::Elements(50),
    handler: Handler::Read(hkeys),
    ..CommandSpec::BASE
};

pub static HVALS: CommandSpec = CommandSpec {
    name: "hvals",
    id: 135,
    arity: Arity::Exactly(2),
    flags: Flags::READONLY,
    keys: KeySpec::at(1),
    family: Family::Hash,
    since: "2.0.0",
    usage: "key",
    summary: "Get the values of all fields.",
    complexity: "O(N), N fields",
    tips: Some(&[tips::UNORDERED]),
    work: Work::Elements(50),
    handler: Handler::Read(hvals),
    ..CommandSpec::BASE
};

fn hgetall(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let hash = context.read_hash(&args[1])?;
    reply.map_header(hash.map_or(0, |hash| hash.len()));
    let (mut field_text, mut value_text) = Default::default();
    for (field, value) in hash.iter().flat_map(|hash| hash.pairs()) {
        reply.bulk(field.bytes(&mut field_text));
        reply.bulk(value.bytes(&mut value_text));
    }
    Ok(())
}

fn hkeys(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let hash = context.read_hash(&args[1])?;
    reply.array_header(hash.map_or(0, |hash| hash.len()));
    let mut text = Default::default();
    hash.iter().flat_map(|hash| hash.pairs()).for_each(|(field, _)| reply.bulk(field.bytes(&mut text)));
    Ok(())
}

fn hvals(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let hash = context.read_hash(&args[1])?;
    reply.array_header(hash.map_or(0, |hash| hash.len()));
    let mut text = Default::default();
    hash.iter().flat_map(|hash| hash.pairs()).for_each(|(_, value)| reply.bulk(value.bytes(&mut text)));
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;
    use larder_protocol::ProtocolVersion;

    #[test]
    fn all_is_a_map() {
        let mut bench = Bench::new();
        bench.expect(&[("HSET h a 1 b 2", ":2|"), ("HKEYS h", "*2|$1|a|$1|b|"), ("HVALS h", "*2|$1|1|$1|2|")]);
        bench.expect(&[("HGETALL x", "*0|"), ("HKEYS x", "*0|")]);
        bench.version = ProtocolVersion::Resp3;
        bench.expect(&[("HGETALL h", "%2|$1|a|$1|1|$1|b|$1|2|"), ("HGETALL x", "%0|"), ("HVALS x", "*0|")]);
    }
}
