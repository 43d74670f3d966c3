//! MEMORY USAGE: <https://redis.io/docs/latest/commands/memory-usage/>

use larder_engine::exec::number;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, KeyAccess, Work};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static MEMORY_USAGE: CommandSpec = CommandSpec {
    name: "usage",
    id: 91,
    arity: Arity::AtLeast(3),
    flags: Flags::READONLY,
    keys: KeySpec::at(2),
    access: &[KeyAccess::INSPECT],
    family: Family::Server,
    since: "4.0.0",
    usage: "key [SAMPLES count]",
    summary: "Get the memory usage of a key and its value, in bytes.",
    differs: "Exact: SAMPLES is checked and has no effect.",
    work: Work::Elements(50),
    handler: Handler::Read(read),
    ..CommandSpec::BASE
};

/// SAMPLES is checked but not needed: the size of an item is known exactly.
fn read(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let key = &args[2];
    let mut words = args.from(3).iter();
    while let Some(word) = words.next() {
        let samples = words.next().filter(|_| word.eq_ignore_ascii_case(b"SAMPLES")).ok_or(CommandError::Syntax)?;
        if number::integer(samples)? < 0 {
            return Err(CommandError::Syntax);
        }
    }
    // Introspection is not an access: it counts neither a hit nor a miss, does not update recency, and
    // decompresses nothing.
    let alive = context.keyspace.peek_hashed(context.hash(key), key, context.now).is_some();
    match context.keyspace.item_bytes(key).filter(|_| alive) {
        Some(bytes) => reply.integer(bytes as i64),
        None => reply.null(),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Bench;

    #[test]
    fn longer_values_take_more() {
        let mut bench = Bench::new();
        let mut usage = |line: &str| bench.call(&MEMORY_USAGE, line);
        assert_eq!(usage("MEMORY USAGE k"), "$-1|");
        assert_eq!(usage("MEMORY USAGE k SAMPLES -1"), "-ERR syntax error|");
        assert_eq!(usage("MEMORY USAGE k SAMPLES x"), "-ERR value is not an integer or out of range|");
        assert_eq!(usage("MEMORY USAGE k SAMPLES"), "-ERR syntax error|");
        assert_eq!(usage("MEMORY USAGE k FOO 1"), "-ERR syntax error|");
        bench.run(&format!("MSET a 1 b {}", "x".repeat(1000)));
        let bytes = |reply: String| reply.trim_matches([':', '|']).parse::<u64>().unwrap();
        let short = bytes(bench.call(&MEMORY_USAGE, "MEMORY USAGE a SAMPLES 0"));
        let long = bytes(bench.call(&MEMORY_USAGE, "MEMORY USAGE b samples 5"));
        assert!(short > 0 && long > short + 900, "{short} {long}");
    }
}
