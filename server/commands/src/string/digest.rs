//! DIGEST: <https://redis.io/docs/latest/commands/digest/>

use larder_base::feature_level::FeatureLevel;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};
use xxhash_rust::xxh3::xxh3_64;

pub static DIGEST: CommandSpec = CommandSpec {
    name: "digest",
    id: 23,
    level: FeatureLevel::LATER_COMMANDS,
    arity: Arity::Exactly(2),
    flags: Flags::READONLY.union(Flags::FAST),
    keys: KeySpec::at(1),
    family: Family::String,
    since: "8.4.0",
    usage: "key",
    summary: "Get the digest of a string, by which SET and DELEX can recognize it.",
    complexity: "O(N), N bytes",
    differs: "As in Redis 8.4.",
    handler: Handler::Read(apply),
    ..CommandSpec::BASE
};

fn apply(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    match context.read_string(&args[1])? {
        Some(value) => reply.bulk(&digest(value)),
        None => reply.null(),
    }
    Ok(())
}

/// The XXH3 hash of a string, as 16 hexadecimal digits.
pub fn digest(value: &[u8]) -> [u8; 16] {
    let hash = xxh3_64(value);
    std::array::from_fn(|at| b"0123456789abcdef"[(hash >> (60 - 4 * at)) as usize & 15])
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    /// The digests are those of Redis 8.8.
    #[test]
    fn digests_are_those_of_redis() {
        Bench::new().expect(&[
            ("SET k hello", "+OK|"),
            ("DIGEST k", "$16|9555e8555c62dcfd|"),
            ("SET k v", "+OK|"),
            ("SET n 123", "+OK|"),
            ("DIGEST n", "$16|404a763b3f4c8c9a|"),
            ("DIGEST missing", "$-1|"),
            ("RPUSH l a", ":1|"),
            ("DIGEST l", "-WRONGTYPE Operation against a key holding the wrong kind of value|"),
        ]);
    }
}
