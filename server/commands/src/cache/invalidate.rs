//! The row and the arguments of CACHE.INVALIDATE.

use super::{CACHE, NAME_BYTES_MAX, counted, error, require_lineage, tags};
use larder_base::feature_level::FeatureLevel;
use larder_engine::spec::Coverage;
use larder_engine::{CommandError, CommandSpec, Control, Family, Handler};
use larder_keyspace::HashSeed;
use larder_keyspace::cache::{Invalidation, Target};
use larder_protocol::{Args, Arity, Flags};

/// The most tags or keys of one command, which goes into the log of every partition.
const NAMES_MAX: usize = 4096;

pub static INVALIDATE: CommandSpec = CommandSpec {
    name: "cache.invalidate",
    arity: Arity::AtLeast(2),
    flags: Flags::WRITE.union(Flags::NOSCRIPT).union(Flags::NO_MULTI),
    family: Family::Generic,
    usage: "[STALE] <TAGS count tag ... | TABLES count table ... | PREFIX prefix | KEYS count key ... | TAGGED>",
    summary: "Invalidate keys by tag, table, prefix or name, and void their tokens.",
    complexity: "O(P * N), P partitions, N tags or keys given",
    covers: Some(coverage),
    runs_in_steps: true,
    handler: Handler::Control(Control::Cache),
    ..CACHE
};

/// The position of the word that says what is invalidated.
fn kind_at(args: Args<'_>) -> usize {
    1 + usize::from(args.len() > 2 && args[1].eq_ignore_ascii_case(b"STALE"))
}

/// For permissions, a tag counts as a key of its name.
fn coverage(args: Args<'_>) -> Coverage {
    let at = kind_at(args);
    match &args[at].to_ascii_uppercase()[..] {
        b"PREFIX" => Coverage::Prefix(at + 1),
        b"TAGGED" | b"TABLES" => Coverage::All,
        _ => Coverage::NamesFrom(at + 2),
    }
}

/// # Errors
/// If the arguments are wrong.
pub fn parse(args: Args<'_>, seed: HashSeed, level: FeatureLevel) -> Result<Invalidation, CommandError> {
    let at = kind_at(args);
    let (target, end) = match (&args[at].to_ascii_uppercase()[..], args.get(at + 1)) {
        (b"TAGS", _) => {
            let names = tags(args, at + 1, NAMES_MAX)?;
            (Target::tags(seed, names.iter()), at + 2 + names.len())
        }
        (b"TABLES", _) => {
            require_lineage(level)?;
            let names = counted(args, at + 1, "tables", NAMES_MAX)?;
            (Target::tables(seed, names.iter()), at + 2 + names.len())
        }
        (b"KEYS", _) => {
            let keys = counted(args, at + 1, "keys", NAMES_MAX)?;
            (Target::Keys(keys.iter().map(<[u8]>::to_vec).collect()), at + 2 + keys.len())
        }
        (b"PREFIX", Some(prefix)) if (1..=NAME_BYTES_MAX).contains(&prefix.len()) => {
            (Target::Prefix(prefix.to_vec()), at + 2)
        }
        (b"PREFIX", Some(_)) => return Err(error(format!("a prefix must have 1 to {NAME_BYTES_MAX} bytes"))),
        (b"TAGGED", _) => (Target::Tagged, at + 1),
        _ => return Err(CommandError::Syntax),
    };
    if end == args.len() { Ok(Invalidation::new(target, at == 2)) } else { Err(CommandError::Syntax) }
}
