//! INCRBYFLOAT: <https://redis.io/docs/latest/commands/incrbyfloat/>

use larder_engine::exec::extended::Extended;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler};
use larder_keyspace::Deadline;
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static INCRBYFLOAT: CommandSpec = CommandSpec {
    name: "incrbyfloat",
    id: 19,
    arity: Arity::Exactly(3),
    flags: Flags::WRITE.union(Flags::DENYOOM).union(Flags::FAST),
    keys: KeySpec::at(1),
    family: Family::String,
    since: "2.6.0",
    usage: "key increment",
    summary: "Add a floating-point number to a number.",
    differs: "Computes in x87's 80-bit format on every machine, as Redis does on x86-64.",
    handler: Handler::Write(apply),
    ..CommandSpec::BASE
};

fn apply(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let old = context.string_for_write(&args[1], Extended::parse)?.unwrap_or(Some(Extended::ZERO));
    let (Some(old), Some(increment)) = (old, Extended::parse(&args[2])) else { return Err(CommandError::NotFloat) };
    let sum = old.checked_add(increment).ok_or(CommandError::NotFinite)?.to_text();
    context.keyspace.set_string(&args[1], &sum, Deadline::Keep, context.touch);
    reply.bulk(&sum);
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn sums_are_printed_in_full() {
        Bench::new().expect(&[
            ("SET n 10.50", "+OK|"),
            ("EXPIRE n 9", ":1|"),
            ("INCRBYFLOAT n 0.1", "$4|10.6|"),
            ("INCRBYFLOAT n -5", "$3|5.6|"),
            ("TTL n", ":9|"),
            ("SET n 5.0e3", "+OK|"),
            ("INCRBYFLOAT n 2.0e2", "$4|5200|"),
            ("INCRBYFLOAT x 3.0", "$1|3|"),
            ("INCRBYFLOAT x abc", "-ERR value is not a valid float|"),
            ("INCRBYFLOAT x inf", "-ERR increment would produce NaN or Infinity|"),
            ("SET s abc", "+OK|"),
            ("INCRBYFLOAT s 1", "-ERR value is not a valid float|"),
        ]);
    }
}
