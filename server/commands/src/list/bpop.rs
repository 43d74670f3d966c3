//! BLPOP, BRPOP and BLMPOP: <https://redis.io/docs/latest/commands/blpop/>

use super::pop::pop_many;
use super::popped;
use crate::blocking_pop::{Many, take_first, waits, waits_for_many};
use larder_engine::exec::events::Event;
use larder_engine::spec::blocking;
use larder_engine::spec::blocking::Blocking;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, KeyAccess, OrCreate, Work};
use larder_keyspace::collections::list::End;
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static BLPOP: CommandSpec = CommandSpec {
    name: "blpop",
    id: 273,
    arity: Arity::AtLeast(3),
    flags: Flags::WRITE.union(Flags::BLOCKING),
    keys: KeySpec::Range { first: 1, last: -2, step: 1 },
    access: &[KeyAccess::TAKE],
    family: Family::List,
    since: "2.0.0",
    usage: "key ... timeout",
    summary: "Remove and return the first element of the first non-empty list; wait if all are empty.",
    complexity: "O(N), N keys",
    waits: Some(&BLPOP_WAITS),
    event: Event::Named("lpop"),
    handler: Handler::Write(|context, args, reply| pop(End::Left, context, args, reply)),
    ..CommandSpec::BASE
};

pub static BRPOP: CommandSpec = CommandSpec {
    name: "brpop",
    id: 274,
    arity: Arity::AtLeast(3),
    flags: Flags::WRITE.union(Flags::BLOCKING),
    keys: KeySpec::Range { first: 1, last: -2, step: 1 },
    access: &[KeyAccess::TAKE],
    family: Family::List,
    since: "2.0.0",
    usage: "key ... timeout",
    summary: "Remove and return the last element of the first non-empty list; wait if all are empty.",
    complexity: "O(N), N keys",
    waits: Some(&BRPOP_WAITS),
    event: Event::Named("rpop"),
    handler: Handler::Write(|context, args, reply| pop(End::Right, context, args, reply)),
    ..CommandSpec::BASE
};

pub static BLMPOP: CommandSpec = CommandSpec {
    name: "blmpop",
    id: 275,
    arity: Arity::AtLeast(5),
    flags: Flags::WRITE.union(Flags::BLOCKING).union(Flags::MOVABLEKEYS),
    keys: KeySpec::Counted { count: 2 },
    access: &[KeyAccess::TAKE],
    family: Family::List,
    since: "7.0.0",
    usage: "timeout numkeys key ... <LEFT | RIGHT> [COUNT count]",
    summary: "Like LMPOP, but wait if all lists are empty.",
    complexity: "O(N + M), N keys, M elements in the reply",
    waits: Some(&BLMPOP_WAITS),
    event: Event::By(|args, _| (0, popped(args, 2))),
    work: Work::Step,
    handler: Handler::Write(many),
    ..CommandSpec::BASE
};

pub static BLPOP_WAITS: Blocking = waits(blocking::list_elements);
pub static BRPOP_WAITS: Blocking = waits(blocking::list_elements);
pub static BLMPOP_WAITS: Blocking =
    waits_for_many(|args| Ok(Many::read(args, super::end_of)?.timeout), blocking::list_elements);

fn pop(end: End, context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    take_first(args, reply, |key, reply| {
        let popped = context.edit_list(key, OrCreate::No, |list| {
            reply.array_header(2);
            reply.bulk(key);
            list.pop(end, |element| reply.bulk(element.bytes(&mut Default::default())));
            list.shrunk();
            Ok(())
        })?;
        Ok(popped.is_some())
    })
}

fn many(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let many = Many::read(args, super::end_of)?;
    many.take_first(reply, |key, reply| {
        let head = |reply: &mut ReplyBuffer| {
            reply.array_header(2);
            reply.bulk(key);
        };
        Ok(pop_many(many.end, many.count, context, key, reply, head)?.is_some())
    })
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn pops_from_the_first_non_empty_list() {
        Bench::new().expect(&[
            ("BLPOP a b 0", "*-1|"),
            ("RPUSH b 1 2 3 4", ":4|"),
            ("BLPOP a b 0", "*2|$1|b|$1|1|"),
            ("BRPOP a b 1.5", "*2|$1|b|$1|4|"),
            ("BLPOP b x", "-ERR timeout is not a float or out of range|"),
            ("BLPOP b -1", "-ERR timeout is negative|"),
            ("SET s v", "+OK|"),
            ("BLPOP s b 0", "-WRONGTYPE Operation against a key holding the wrong kind of value|"),
            ("BLMPOP 0 2 a b LEFT COUNT 5", "*2|$1|b|*2|$1|2|$1|3|"),
            ("BLMPOP 0 2 a b LEFT COUNT 5", "*-1|"),
            ("BLMPOP x 0 a b LEFT", "-ERR numkeys should be greater than 0|"),
            ("BLMPOP x 2 a b UP", "-ERR syntax error|"),
            ("BLMPOP x 2 a b LEFT COUNT 0", "-ERR count should be greater than 0|"),
            ("BLMPOP x 2 a b LEFT", "-ERR timeout is not a float or out of range|"),
        ]);
    }
}
