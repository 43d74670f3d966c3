//! KEYS: <https://redis.io/docs/latest/commands/keys/>

use larder_engine::glob::Glob;
use larder_engine::{CommandError, CommandSpec, Context, Family, Fanout, Handler, Work};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};

pub static KEYS: CommandSpec = CommandSpec {
    name: "keys",
    id: 82,
    arity: Arity::Exactly(2),
    flags: Flags::READONLY,
    family: Family::Generic,
    since: "1.0.0",
    usage: "pattern",
    summary: "List all keys that match a pattern; SCAN does it in steps.",
    complexity: "O(N), N keys in the database",
    differs: "Bytes of a range compare as signed, as Redis's do on x86-64.",
    categories: &["@dangerous"],
    work: Work::Items,
    handler: Handler::ReadAll(read, Fanout::ListedKeys),
    ..CommandSpec::BASE
};

fn read(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let filter = KeyFilter::new(&args[1]);
    // The array header needs the number of keys, so the keys are collected in a buffer of their own first.
    let mut keys = reply.nested();
    let mut count = 0;
    context.keyspace.each_key(context.now, &mut |key| {
        if filter.allows(key) {
            keys.bulk(key);
            count += 1;
        }
    });
    reply.array_header(count);
    reply.append(keys);
    Ok(())
}

/// A pattern for keys. A lone `*` accepts every key, even the empty one, which [`Glob`] would not match.
pub struct KeyFilter<'a>(Option<Glob<'a>>);

impl<'a> KeyFilter<'a> {
    /// Accepts what `pattern` matches.
    pub fn new(pattern: &'a [u8]) -> Self {
        Self((pattern != b"*").then(|| Glob::new(pattern)))
    }

    /// Accepts every key.
    pub(crate) fn all() -> Self {
        Self(None)
    }

    pub fn allows(&self, key: &[u8]) -> bool {
        self.0.as_ref().is_none_or(|pattern| pattern.matches(key))
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn matching_keys_that_are_alive() {
        let mut bench = Bench::new();
        bench.expect(&[("KEYS *", "*0|"), ("MSET one 1 two 2", "+OK|"), ("SET  empty-key-is-a-key", "+OK|")]);
        bench.expect(&[("KEYS o*", "*1|$3|one|"), ("KEYS ", "*1|$0||"), ("KEYS t?o", "*1|$3|two|")]);
        assert!(bench.run("KEYS *").starts_with("*3|"));
        bench.expect(&[("PEXPIRE one 1", ":1|")]);
        bench.now += 1;
        bench.expect(&[("KEYS o*", "*0|")]);
    }
}
