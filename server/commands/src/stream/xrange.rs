//! XRANGE, XREVRANGE and XLEN: <https://redis.io/docs/latest/commands/xrange/>

use super::ids;
use super::shapes::reply_entries;
use larder_engine::exec::number;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, KeyAccess, Work};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static XRANGE: CommandSpec = CommandSpec {
    name: "xrange",
    id: 387,
    usage: "key start end [COUNT count]",
    summary: "Get the entries between two ids; - and + are the first and the last.",
    complexity: "O(log N + M), N entries, M in the reply",
    work: Work::Part,
    handler: Handler::Read(|context, args, reply| range(false, context, args, reply)),
    ..RANGE
};

pub static XREVRANGE: CommandSpec = CommandSpec {
    name: "xrevrange",
    id: 388,
    usage: "key end start [COUNT count]",
    summary: "Get the entries between two ids, last first.",
    complexity: "O(log N + M), N entries, M in the reply",
    work: Work::Part,
    handler: Handler::Read(|context, args, reply| range(true, context, args, reply)),
    ..RANGE
};

const RANGE: CommandSpec = CommandSpec {
    arity: Arity::AtLeast(4),
    flags: Flags::READONLY,
    keys: KeySpec::at(1),
    family: Family::Stream,
    since: "5.0.0",
    ..CommandSpec::BASE
};

pub static XLEN: CommandSpec = CommandSpec {
    name: "xlen",
    id: 389,
    arity: Arity::Exactly(2),
    flags: Flags::READONLY.union(Flags::FAST),
    keys: KeySpec::at(1),
    access: &[KeyAccess::INSPECT],
    family: Family::Stream,
    since: "5.0.0",
    usage: "key",
    summary: "Count the entries of a stream.",
    handler: Handler::Read(length),
    ..CommandSpec::BASE
};

fn range(back: bool, context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let (start, end) = if back { (3, 2) } else { (2, 3) };
    let (start, end) = (ids::start(&args[start])?, ids::end(&args[end])?);
    let mut count = None;
    let mut words = args.from(4).iter();
    while let Some(word) = words.next() {
        let value = words.next().filter(|_| word.eq_ignore_ascii_case(b"COUNT")).ok_or(CommandError::Syntax)?;
        count = Some(usize::try_from(number::integer(value)?).unwrap_or(0));
    }
    let Some(stream) = context.read_stream(&args[1])? else {
        reply.array_header(0);
        return Ok(());
    };
    match count {
        Some(0) => reply.null_array(),
        count => {
            let count = count.unwrap_or(usize::MAX);
            if back {
                reply_entries(reply, stream.range_back(start..=end).take(count));
            } else {
                reply_entries(reply, stream.range(start..=end).take(count));
            }
        }
    }
    Ok(())
}

fn length(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let stream = context.read_stream(&args[1])?;
    reply.integer(stream.map_or(0, |stream| stream.len()) as i64);
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn ranges_have_ends() {
        let mut bench = Bench::new();
        bench.expect(&[
            ("XADD s 1-1 a 1", "$3|1-1|"),
            ("XADD s 1-2 a 2 b 3", "$3|1-2|"),
            ("XADD s 2-0 a 3", "$3|2-0|"),
            ("XRANGE s (1-1 1", "*1|*2|$3|1-2|*4|$1|a|$1|2|$1|b|$1|3|"),
            ("XREVRANGE s + (1-1 COUNT 1", "*1|*2|$3|2-0|*2|$1|a|$1|3|"),
            ("XRANGE s + -", "*0|"),
            ("XRANGE s - + COUNT 0", "*-1|"),
            ("XRANGE s - + COUNT -4", "*-1|"),
            ("XRANGE none - + COUNT 0", "*0|"),
            ("XRANGE s - + COUNT", "-ERR syntax error|"),
            ("XRANGE s - + COUNT x", "-ERR value is not an integer or out of range|"),
            ("XRANGE s - (0-0", "-ERR invalid end ID for the interval|"),
            ("XRANGE s (- +", "-ERR Invalid stream ID specified as stream command argument|"),
            ("XLEN s", ":3|"),
            ("XLEN none", ":0|"),
        ]);
    }
}
