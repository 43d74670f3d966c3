//! The CACHE commands: leases, tags and stale values (decision 0046).
//!
//! In a transaction or script, the handlers of CACHE.GET and CACHE.MGET run as they are. Otherwise the client's node
//! runs these commands in [`steps`], so that a hit needs no log entry. It always does so for CACHE.INVALIDATE and
//! CACHE.FEED, which concern all partitions.

pub mod feed;
pub mod get;
pub mod inspect;
pub mod invalidate;
pub mod reader;
pub mod set;
pub mod steps;
#[cfg(test)]
mod tests;

use larder_base::feature_level::FeatureLevel;
use larder_engine::exec::number;
use larder_engine::{CommandError, CommandSpec, Family};
use larder_protocol::Args;

/// The family's commands. Ids 28 to 39 are reserved for them.
pub static COMMANDS: &[&CommandSpec] = &[
    &feed::FEED,
    &get::GET,
    &get::GET_RO,
    &inspect::INSPECT,
    &invalidate::INVALIDATE,
    &get::MGET,
    &get::MGET_RO,
    &set::RELEASE,
    &inspect::REPLACE,
    &set::SET,
];

/// The longest name of a tag, and the longest prefix.
const NAME_BYTES_MAX: usize = 1024;

const CACHE: CommandSpec = CommandSpec {
    level: FeatureLevel::CACHE_COMMANDS,
    family: Family::String,
    since: "0.3.0",
    differs: "Only in Larder.",
    ..CommandSpec::BASE
};

fn error(text: String) -> CommandError {
    CommandError::Other(format!("ERR {text}").into())
}

/// Refuses an option in an entry that was logged before the option existed.
fn require_lineage(level: FeatureLevel) -> Result<(), CommandError> {
    match level >= FeatureLevel::CACHE_LINEAGE {
        true => Ok(()),
        false => Err(CommandError::text("ERR syntax error: this option needs a finished upgrade to 0.4")),
    }
}

/// Reads the milliseconds of an option.
fn milliseconds(option: &str, text: Option<&[u8]>, min: u64, max: u64) -> Result<u64, CommandError> {
    let ms = u64::try_from(number::integer(text.ok_or(CommandError::Syntax)?)?).ok();
    ms.filter(|ms| (min..=max).contains(ms)).ok_or_else(|| error(format!("{option} must be from {min} to {max} ms")))
}

/// The `what` that follow their count at position `at`.
fn counted<'a>(args: Args<'a>, at: usize, what: &str, max: usize) -> Result<Args<'a>, CommandError> {
    let count = number::integer(args.get(at).ok_or(CommandError::Syntax)?)?;
    match usize::try_from(count) {
        Ok(count) if count > max => Err(error(format!("too many {what}: the limit is {max}"))),
        Ok(count) if count < args.len() - at => Ok(args.between(at + 1, at + 1 + count)),
        _ => Err(error(format!("the number of {what} does not match the arguments"))),
    }
}

fn tags(args: Args<'_>, at: usize, max: usize) -> Result<Args<'_>, CommandError> {
    let tags = counted(args, at, "tags", max)?;
    match tags.iter().all(|tag| tag.len() <= NAME_BYTES_MAX) {
        true => Ok(tags),
        false => Err(error(format!("a tag is too long: the limit is {NAME_BYTES_MAX} bytes"))),
    }
}
