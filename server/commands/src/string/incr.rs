//! INCR, INCRBY, DECR and DECRBY: <https://redis.io/docs/latest/commands/incr/>

use larder_engine::exec::events::Event;
use larder_engine::exec::number;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler};
use larder_keyspace::Deadline;
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

const FLAGS: Flags = Flags::WRITE.union(Flags::DENYOOM).union(Flags::FAST);

pub static INCR: CommandSpec = CommandSpec {
    name: "incr",
    id: 17,
    arity: Arity::Exactly(2),
    flags: FLAGS,
    keys: KeySpec::at(1),
    family: Family::String,
    since: "1.0.0",
    usage: "key",
    summary: "Add one to a number.",
    event: Event::Named("incrby"),
    handler: Handler::Write(|context, args, reply| add(context, &args[1], 1, reply)),
    ..CommandSpec::BASE
};

pub static INCRBY: CommandSpec = CommandSpec {
    name: "incrby",
    id: 18,
    arity: Arity::Exactly(3),
    flags: FLAGS,
    keys: KeySpec::at(1),
    family: Family::String,
    since: "1.0.0",
    usage: "key increment",
    summary: "Add an integer to a number.",
    handler: Handler::Write(|context, args, reply| add(context, &args[1], number::integer(&args[2])?, reply)),
    ..CommandSpec::BASE
};

pub static DECR: CommandSpec = CommandSpec {
    name: "decr",
    id: 20,
    arity: Arity::Exactly(2),
    flags: FLAGS,
    keys: KeySpec::at(1),
    family: Family::String,
    since: "1.0.0",
    usage: "key",
    summary: "Subtract one from a number.",
    event: Event::Named("incrby"),
    handler: Handler::Write(|context, args, reply| add(context, &args[1], -1, reply)),
    ..CommandSpec::BASE
};

pub static DECRBY: CommandSpec = CommandSpec {
    name: "decrby",
    id: 21,
    arity: Arity::Exactly(3),
    flags: FLAGS,
    keys: KeySpec::at(1),
    family: Family::String,
    since: "1.0.0",
    usage: "key decrement",
    summary: "Subtract an integer from a number.",
    event: Event::Named("incrby"),
    handler: Handler::Write(decrby),
    ..CommandSpec::BASE
};

fn decrby(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let decrement = number::integer(&args[2])?;
    let increment = decrement.checked_neg().ok_or(CommandError::text("ERR decrement would overflow"))?;
    add(context, &args[1], increment, reply)
}

fn add(context: &mut Context<'_>, key: &[u8], increment: i64, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let old = context.string_for_write(key, number::parse_i64)?;
    let old = old.map_or(Ok(0), |number| number.ok_or(CommandError::NotInteger))?;
    let sum = old.checked_add(increment).ok_or(CommandError::Overflow)?;
    let mut digits = itoa::Buffer::new();
    context.update_string(key, digits.format(sum).as_bytes(), Deadline::Keep);
    reply.integer(sum);
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn numbers_count_within_64_bits() {
        let mut bench = Bench::new();
        bench.expect(&[
            ("INCR n", ":1|"),
            ("PEXPIRE n 9", ":1|"),
            ("INCRBY n 41", ":42|"),
            ("PTTL n", ":9|"),
            ("DECR n", ":41|"),
            ("DECRBY n -1", ":42|"),
            ("DECRBY n -9223372036854775808", "-ERR decrement would overflow|"),
            ("INCRBY n 9223372036854775807", "-ERR increment or decrement would overflow|"),
            ("INCRBY n 1.0", "-ERR value is not an integer or out of range|"),
            ("GET n", "$2|42|"),
            ("SET s 01", "+OK|"),
            ("INCR s", "-ERR value is not an integer or out of range|"),
        ]);
        bench.now += 9;
        bench.expect(&[("DECR n", ":-1|"), ("PTTL n", ":-1|")]);
    }
}
