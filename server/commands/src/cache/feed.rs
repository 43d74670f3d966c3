//! The row and the arguments of CACHE.FEED.

use super::{CACHE, milliseconds};
use larder_engine::spec::Coverage;
use larder_engine::{CommandError, CommandSpec, Control, Family, Handler};
use larder_keyspace::cache::Feed;
use larder_protocol::{Args, Arity, Flags};

const NAME_BYTES_MAX: usize = 128;
const LAG_MS_MAX: u64 = 24 * 3_600_000;

pub static FEED: CommandSpec = CommandSpec {
    name: "cache.feed",
    arity: Arity::AtLeast(3),
    flags: Flags::WRITE.union(Flags::NOSCRIPT).union(Flags::NO_MULTI),
    family: Family::Generic,
    usage: "name <AT unix-time-milliseconds MAXLAG milliseconds | OFF>",
    summary: "Report how far a change feed has invalidated. Tagged keys are misses while it lags too far.",
    complexity: "O(P), P partitions",
    categories: &["@dangerous"],
    covers: Some(|_| Coverage::All),
    runs_in_steps: true,
    handler: Handler::Control(Control::Cache),
    ..CACHE
};

/// The feed's progress; `None` for OFF.
///
/// # Errors
/// If the arguments are wrong.
pub fn parse(args: Args<'_>) -> Result<Option<Feed>, CommandError> {
    if !(1..=NAME_BYTES_MAX).contains(&args[1].len()) || !args[1].iter().all(u8::is_ascii_graphic) {
        return Err(CommandError::text(
            "ERR the name of a feed must have 1 to 128 printable characters, without spaces",
        ));
    }
    let is = |at: usize, word: &[u8]| args[at].eq_ignore_ascii_case(word);
    match args.len() {
        3 if is(2, b"OFF") => Ok(None),
        6 if is(2, b"AT") && is(4, b"MAXLAG") => Ok(Some(Feed {
            position: milliseconds("AT", args.get(3), 0, 1 << 46)?,
            lag_max_ms: milliseconds("MAXLAG", args.get(5), 1, LAG_MS_MAX)?,
        })),
        _ => Err(CommandError::Syntax),
    }
}
