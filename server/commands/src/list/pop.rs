//! LPOP, RPOP and LMPOP: <https://redis.io/docs/latest/commands/lpop/>

use super::popped;
use larder_engine::exec::events::Event;
use larder_engine::exec::number;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, KeyAccess, OrCreate, Work};
use larder_keyspace::collections::list::End;
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static LPOP: CommandSpec = CommandSpec {
    name: "lpop",
    id: 260,
    arity: Arity::AtLeast(2),
    flags: Flags::WRITE.union(Flags::FAST),
    keys: KeySpec::at(1),
    access: &[KeyAccess::TAKE],
    family: Family::List,
    since: "1.0.0",
    usage: "key [count]",
    summary: "Remove and return the first elements of a list.",
    complexity: "O(N), N elements in the reply",
    work: Work::Number(2),
    handler: Handler::Write(|context, args, reply| pop(End::Left, "lpop", context, args, reply)),
    ..CommandSpec::BASE
};

pub static RPOP: CommandSpec = CommandSpec {
    name: "rpop",
    id: 261,
    arity: Arity::AtLeast(2),
    flags: Flags::WRITE.union(Flags::FAST),
    keys: KeySpec::at(1),
    access: &[KeyAccess::TAKE],
    family: Family::List,
    since: "1.0.0",
    usage: "key [count]",
    summary: "Remove and return the last elements of a list.",
    complexity: "O(N), N elements in the reply",
    work: Work::Number(2),
    handler: Handler::Write(|context, args, reply| pop(End::Right, "rpop", context, args, reply)),
    ..CommandSpec::BASE
};

pub static LMPOP: CommandSpec = CommandSpec {
    name: "lmpop",
    id: 262,
    arity: Arity::AtLeast(4),
    flags: Flags::WRITE.union(Flags::MOVABLEKEYS),
    keys: KeySpec::Counted { count: 1 },
    access: &[KeyAccess::TAKE],
    family: Family::List,
    since: "7.0.0",
    usage: "numkeys key ... <LEFT | RIGHT> [COUNT count]",
    summary: "Remove and return elements of the first non-empty list.",
    complexity: "O(N + M), N keys, M elements in the reply",
    event: Event::By(|args, _| (0, popped(args, 1))),
    work: Work::Step,
    handler: Handler::Write(lmpop),
    ..CommandSpec::BASE
};

fn pop(
    end: End,
    name: &'static str,
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    if args.len() > 3 {
        return Err(CommandError::Arity(name.into()));
    }
    let Some(count) = args.get(2) else {
        let popped = context.edit_list(&args[1], OrCreate::No, |list| {
            list.pop(end, |element| reply.bulk(element.bytes(&mut Default::default())));
            list.shrunk();
            Ok(())
        })?;
        if popped.is_none() {
            reply.null();
        }
        return Ok(());
    };
    let count = number::not_negative(count, CommandError::NotPositive)?;
    if pop_many(end, count, context, &args[1], reply, |_| {})?.is_none() {
        reply.null_array();
    }
    Ok(())
}

/// Pops up to `count` elements. Calls `before`, which may write the beginning of the reply, then writes the elements as
/// an array. If there is no list, writes nothing and returns `None`.
pub(super) fn pop_many(
    end: End,
    count: usize,
    context: &mut Context<'_>,
    key: &[u8],
    reply: &mut ReplyBuffer,
    before: impl FnOnce(&mut ReplyBuffer),
) -> Result<Option<()>, CommandError> {
    context.edit_list(key, OrCreate::No, |list| {
        before(reply);
        let count = count.min(list.read().len());
        reply.array_header(count);
        let mut text = Default::default();
        for _ in 0..count {
            list.pop(end, |element| reply.bulk(element.bytes(&mut text)));
        }
        if count > 0 {
            list.shrunk();
        }
        Ok(())
    })
}

fn lmpop(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let keys = number::key_count_or(&args[1], CommandError::text("ERR numkeys should be greater than 0"))?;
    let end = args.get(keys.saturating_add(2)).and_then(super::end_of).ok_or(CommandError::Syntax)?;
    let count = number::pop_count(args.from(3 + keys))?;
    for key in args.between(2, 2 + keys).iter() {
        let head = |reply: &mut ReplyBuffer| {
            reply.array_header(2);
            reply.bulk(key);
        };
        if pop_many(end, count, context, key, reply, head)?.is_some() {
            return Ok(());
        }
    }
    reply.null_array();
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn an_empty_list_is_gone() {
        Bench::new().expect(&[
            ("LPOP l", "$-1|"),
            ("LPOP l 2", "*-1|"),
            ("RPUSH l a b c d", ":4|"),
            ("LPOP l", "$1|a|"),
            ("RPOP l", "$1|d|"),
            ("LPOP l 0", "*0|"),
            ("RPOP l 9", "*2|$1|c|$1|b|"),
            ("EXISTS l", ":0|"),
            ("LPOP l -1", "-ERR value is out of range, must be positive|"),
            ("LPOP l x", "-ERR value is out of range, must be positive|"),
            ("LPOP l 1 1", "-ERR wrong number of arguments for 'lpop' command|"),
        ]);
    }

    #[test]
    fn pops_from_the_first_non_empty_list() {
        Bench::new().expect(&[
            ("LMPOP 2 a b LEFT", "*-1|"),
            ("RPUSH b 1 2 3", ":3|"),
            ("LMPOP 2 a b LEFT COUNT 2", "*2|$1|b|*2|$1|1|$1|2|"),
            ("LMPOP 2 a b RIGHT COUNT 0", "-ERR count should be greater than 0|"),
            ("LMPOP 0 a LEFT", "-ERR numkeys should be greater than 0|"),
            ("LMPOP 3 a b LEFT", "-ERR syntax error|"),
            ("LMPOP 2 a b LEFT COUNT 1 COUNT 1", "-ERR syntax error|"),
            ("LMPOP 2 a b right", "*2|$1|b|*1|$1|3|"),
            ("EXISTS b", ":0|"),
        ]);
    }
}
