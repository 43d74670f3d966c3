//! LPUSH, RPUSH, LPUSHX and RPUSHX: <https://redis.io/docs/latest/commands/lpush/>

use larder_engine::exec::events::Event;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, KeyAccess, OrCreate};
use larder_keyspace::collections::list::End;
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static LPUSH: CommandSpec = CommandSpec {
    name: "lpush",
    id: 256,
    arity: Arity::AtLeast(3),
    flags: Flags::WRITE.union(Flags::DENYOOM).union(Flags::FAST),
    keys: KeySpec::at(1),
    access: &[KeyAccess::ADD],
    family: Family::List,
    since: "1.0.0",
    usage: "key element ...",
    summary: "Add elements to the beginning of a list, one after another.",
    complexity: "O(N), N elements given",
    handler: Handler::Write(|context, args, reply| push(End::Left, OrCreate::Yes, context, args, reply)),
    ..CommandSpec::BASE
};

pub static RPUSH: CommandSpec = CommandSpec {
    name: "rpush",
    id: 257,
    arity: Arity::AtLeast(3),
    flags: Flags::WRITE.union(Flags::DENYOOM).union(Flags::FAST),
    keys: KeySpec::at(1),
    access: &[KeyAccess::ADD],
    family: Family::List,
    since: "1.0.0",
    usage: "key element ...",
    summary: "Add elements to the end of a list.",
    complexity: "O(N), N elements given",
    handler: Handler::Write(|context, args, reply| push(End::Right, OrCreate::Yes, context, args, reply)),
    ..CommandSpec::BASE
};

pub static LPUSHX: CommandSpec = CommandSpec {
    name: "lpushx",
    id: 258,
    arity: Arity::AtLeast(3),
    flags: Flags::WRITE.union(Flags::DENYOOM).union(Flags::FAST),
    keys: KeySpec::at(1),
    access: &[KeyAccess::ADD],
    family: Family::List,
    since: "2.2.0",
    usage: "key element ...",
    summary: "Add elements to the beginning of a list, but only if it exists.",
    complexity: "O(N), N elements given",
    event: Event::Named("lpush"),
    handler: Handler::Write(|context, args, reply| push(End::Left, OrCreate::No, context, args, reply)),
    ..CommandSpec::BASE
};

pub static RPUSHX: CommandSpec = CommandSpec {
    name: "rpushx",
    id: 259,
    arity: Arity::AtLeast(3),
    flags: Flags::WRITE.union(Flags::DENYOOM).union(Flags::FAST),
    keys: KeySpec::at(1),
    access: &[KeyAccess::ADD],
    family: Family::List,
    since: "2.2.0",
    usage: "key element ...",
    summary: "Add elements to the end of a list, but only if it exists.",
    complexity: "O(N), N elements given",
    event: Event::Named("rpush"),
    handler: Handler::Write(|context, args, reply| push(End::Right, OrCreate::No, context, args, reply)),
    ..CommandSpec::BASE
};

fn push(
    end: End,
    create: OrCreate,
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let length = context.edit_list(&args[1], create, |list| {
        let elements = args.from(2);
        list.expect(elements.len(), elements.iter().map(<[u8]>::len).sum());
        elements.iter().for_each(|element| list.push(end, element));
        Ok(list.read().len())
    })?;
    reply.integer(length.unwrap_or(0) as i64);
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::generic::object::ENCODING;
    use crate::testing::Bench;

    #[test]
    fn elements_come_at_their_end() {
        let mut bench = Bench::new();
        bench.expect(&[
            ("LPUSHX l a", ":0|"),
            ("RPUSHX l a", ":0|"),
            ("LPUSH l a b", ":2|"),
            ("RPUSH l c 12", ":4|"),
            ("LPUSHX l x", ":5|"),
            ("RPUSHX l y", ":6|"),
            ("LRANGE l 0 -1", "*6|$1|x|$1|b|$1|a|$1|c|$2|12|$1|y|"),
        ]);
        assert_eq!(bench.call(&ENCODING, "OBJECT ENCODING l"), "$8|listpack|");
    }

    #[test]
    fn eight_kilobytes_are_the_limit_of_a_listpack() {
        let mut bench = Bench::new();
        let element = "x".repeat(100);
        // A listpack takes 7 bytes, and each of these elements 103.
        for n in 1..=80 {
            bench.run(&format!("RPUSH l {element}"));
            let expected = if 7 + 103 * (n - 1) + 100 > 8192 { "$9|quicklist|" } else { "$8|listpack|" };
            assert_eq!(bench.call(&ENCODING, "OBJECT ENCODING l"), expected, "{n}");
        }
        bench.run("LTRIM l 0 38");
        assert_eq!(bench.call(&ENCODING, "OBJECT ENCODING l"), "$8|listpack|");
    }
}
