//! LINDEX, LLEN and LRANGE: <https://redis.io/docs/latest/commands/lrange/>

use larder_engine::exec::number;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, KeyAccess, Work};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static LINDEX: CommandSpec = CommandSpec {
    name: "lindex",
    id: 263,
    arity: Arity::Exactly(3),
    flags: Flags::READONLY,
    keys: KeySpec::at(1),
    family: Family::List,
    since: "1.0.0",
    usage: "key index",
    summary: "Get the element at a position; -1 is the last.",
    complexity: "O(N), N elements to the nearer end",
    returns_value: true,
    handler: Handler::Read(lindex),
    ..CommandSpec::BASE
};

pub static LLEN: CommandSpec = CommandSpec {
    name: "llen",
    id: 264,
    arity: Arity::Exactly(2),
    flags: Flags::READONLY.union(Flags::FAST),
    keys: KeySpec::at(1),
    access: &[KeyAccess::INSPECT],
    family: Family::List,
    since: "1.0.0",
    usage: "key",
    summary: "Count the elements of a list.",
    handler: Handler::Read(llen),
    ..CommandSpec::BASE
};

pub static LRANGE: CommandSpec = CommandSpec {
    name: "lrange",
    id: 265,
    arity: Arity::Exactly(4),
    flags: Flags::READONLY,
    keys: KeySpec::at(1),
    family: Family::List,
    since: "1.0.0",
    usage: "key start stop",
    summary: "Get the elements between two positions; -1 is the last.",
    complexity: "O(N + M), N elements before, M in the reply",
    work: Work::Positions,
    handler: Handler::Read(lrange),
    ..CommandSpec::BASE
};

fn lindex(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    // Redis parses the index only if the list exists.
    let Some(list) = context.read_list(&args[1])? else {
        reply.null();
        return Ok(());
    };
    let element = number::place(number::integer(&args[2])?, list.len()).and_then(|index| list.at(index));
    match element {
        Some(element) => reply.bulk(element.bytes(&mut Default::default())),
        None => reply.null(),
    }
    Ok(())
}

fn llen(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let length = context.read_list(&args[1])?.map_or(0, |list| list.len());
    reply.integer(length as i64);
    Ok(())
}

fn lrange(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let (start, stop) = (number::integer(&args[2])?, number::integer(&args[3])?);
    let list = context.read_list(&args[1])?;
    let range = number::range(start, stop, list.map_or(0, |list| list.len()));
    reply.array_header(range.len());
    let mut text = Default::default();
    let elements = list.iter().flat_map(|list| list.from(range.start).take(range.len()));
    elements.for_each(|element| reply.bulk(element.bytes(&mut text)));
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn indexes_count_from_both_ends() {
        Bench::new().expect(&[
            ("LRANGE l 0 -1", "*0|"),
            ("LINDEX l x", "$-1|"),
            ("LLEN l", ":0|"),
            ("RPUSH l a b c", ":3|"),
            ("LINDEX l 0", "$1|a|"),
            ("LINDEX l -1", "$1|c|"),
            ("LINDEX l 3", "$-1|"),
            ("LINDEX l -4", "$-1|"),
            ("LINDEX l x", "-ERR value is not an integer or out of range|"),
            ("LRANGE l -100 1", "*2|$1|a|$1|b|"),
            ("LRANGE l 2 100", "*1|$1|c|"),
            ("LRANGE l 2 1", "*0|"),
            ("LRANGE l 5 9", "*0|"),
            ("LRANGE l -9223372036854775808 9223372036854775807", "*3|$1|a|$1|b|$1|c|"),
            ("LLEN l", ":3|"),
        ]);
    }
}
