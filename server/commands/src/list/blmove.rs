//! BLMOVE and BRPOPLPUSH: <https://redis.io/docs/latest/commands/blmove/>

use super::lmove::shift;
use super::{moved, moved_between};
use larder_engine::exec::events::Event;
use larder_engine::spec::blocking;
use larder_engine::spec::blocking::{Blocking, WaitFor};
use larder_engine::{CommandError, CommandSpec, Context, Deprecated, Family, Handler, KeyAccess};
use larder_keyspace::collections::list::End;
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static BLMOVE: CommandSpec = CommandSpec {
    name: "blmove",
    id: 276,
    arity: Arity::Exactly(6),
    flags: Flags::WRITE.union(Flags::DENYOOM).union(Flags::BLOCKING),
    keys: KeySpec::Range { first: 1, last: 2, step: 1 },
    access: &[KeyAccess::TAKE, KeyAccess::ADD],
    family: Family::List,
    since: "6.2.0",
    usage: "source destination <LEFT | RIGHT> <LEFT | RIGHT> timeout",
    summary: "Like LMOVE, but wait if the source is empty.",
    waits: Some(&BLMOVE_WAITS),
    event: Event::By(moved),
    handler: Handler::Write(blmove),
    ..CommandSpec::BASE
};

pub static BRPOPLPUSH: CommandSpec = CommandSpec {
    name: "brpoplpush",
    id: 277,
    arity: Arity::Exactly(4),
    flags: Flags::WRITE.union(Flags::DENYOOM).union(Flags::BLOCKING),
    keys: KeySpec::Range { first: 1, last: 2, step: 1 },
    access: &[KeyAccess::TAKE, KeyAccess::ADD],
    family: Family::List,
    since: "2.2.0",
    usage: "source destination timeout",
    summary: "Like RPOPLPUSH, but wait if the source is empty.",
    deprecated: Some(Deprecated { since: "6.2.0", replaced_by: "`BLMOVE` from `RIGHT` to `LEFT`" }),
    waits: Some(&BRPOPLPUSH_WAITS),
    event: Event::By(|args, change| moved_between(End::Right, End::Left, args, change)),
    handler: Handler::Write(brpoplpush),
    ..CommandSpec::BASE
};

/// BLMOVE waits for its source.
pub static BLMOVE_WAITS: Blocking = Blocking {
    timeout: |args| Ok(read(args)?.2),
    keys: |_| (1, 2),
    worth: blocking::list_elements,
    settle: None,
    ripens: None,
};

/// BRPOPLPUSH waits for its source.
pub static BRPOPLPUSH_WAITS: Blocking = Blocking {
    timeout: |args| blocking::seconds(&args[3]),
    keys: |_| (1, 2),
    worth: blocking::list_elements,
    settle: None,
    ripens: None,
};

fn read(args: Args<'_>) -> Result<(End, End, WaitFor), CommandError> {
    let end = |at: usize| super::end_of(&args[at]).ok_or(CommandError::Syntax);
    Ok((end(3)?, end(4)?, blocking::seconds(&args[5])?))
}

fn blmove(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let (from, to, _) = read(args)?;
    shift(from, to, context, args, reply)
}

fn brpoplpush(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    blocking::seconds(&args[3])?;
    shift(End::Right, End::Left, context, args, reply)
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn an_element_moves_or_is_waited_for() {
        Bench::new().expect(&[
            ("BLMOVE a b LEFT RIGHT 0", "$-1|"),
            ("RPUSH a 1 2 3", ":3|"),
            ("BLMOVE a b RIGHT LEFT 0", "$1|3|"),
            ("BRPOPLPUSH a b 0.5", "$1|2|"),
            ("LRANGE b 0 -1", "*2|$1|2|$1|3|"),
            ("BLMOVE a b UP LEFT x", "-ERR syntax error|"),
            ("BLMOVE a b LEFT LEFT x", "-ERR timeout is not a float or out of range|"),
            ("BRPOPLPUSH a b -1", "-ERR timeout is negative|"),
            ("SET s v", "+OK|"),
            ("BRPOPLPUSH x s 0", "$-1|"),
            ("BRPOPLPUSH a s 0", "-WRONGTYPE Operation against a key holding the wrong kind of value|"),
            ("BRPOPLPUSH s a 0", "-WRONGTYPE Operation against a key holding the wrong kind of value|"),
        ]);
    }
}
