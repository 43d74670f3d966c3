//! How blocking commands wait (BLPOP, XREAD BLOCK ...).
//!
//! The handler of a blocking command makes one non-blocking attempt and replies null if it finds nothing. It therefore
//! also works in transactions and log entries, which must not wait. [`Blocking`] describes to the partition's leader
//! (`partition::waiters`) what a null reply means: how long to wait, for which keys, and when to retry.

use crate::exec::extended::Extended;
use crate::{CommandError, CommandSpec, Context};
use larder_base::clock::UnixMs;
use larder_keyspace::ValueRef;
use larder_protocol::Args;

/// How long a command waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WaitFor {
    /// Not at all: a null reply is final (XREAD without BLOCK).
    Nothing,
    /// For ever (a timeout of 0).
    Ever,
    Ms(u64),
}

/// The blocking behaviour of a command.
pub struct Blocking {
    /// Checks all arguments, in Redis's order and with its error texts, and returns how long to wait. Called before the
    /// handler. The handler repeats the checks, since it runs without this inside a transaction.
    pub timeout: fn(Args<'_>) -> Result<WaitFor, CommandError>,
    /// The keys that it waits for: position of the first, and the position after the last. Called only if `timeout`
    /// found no error.
    pub keys: fn(Args<'_>) -> (usize, usize),
    /// The number of attempts that a key's current value can satisfy; 0 if the reply would certainly be null.
    pub worth: AttemptsFn,
    /// Resolves arguments that are relative to the command's arrival (XREAD's `$`).
    pub settle: Option<ArgResolver>,
    /// The time of the next retry even if no key changes, for commands that can succeed through time alone (XREADGROUP
    /// with CLAIM). May be early, but never late.
    pub ripens: Option<RetryAtFn>,
}

/// See [`Blocking::ripens`].
pub type RetryAtFn = fn(&mut Context<'_>, Args<'_>) -> Option<UnixMs>;

/// See [`Blocking::worth`].
pub type AttemptsFn = fn(Option<ValueRef<'_>>) -> usize;

/// Positions of time-relative arguments with their resolved values.
pub type ResolvedArgs = Vec<(usize, Vec<u8>)>;

/// Resolves time-relative arguments to absolute values.
#[derive(Clone, Copy)]
pub struct ArgResolver {
    /// Returns the position and the current value of each such argument.
    pub now: fn(&mut Context<'_>, Args<'_>) -> ResolvedArgs,
    /// Backdates an argument: returns its value at the first time, given its `value` at the second.
    pub earlier: fn(value: &[u8], UnixMs, UnixMs) -> Vec<u8>,
}

/// The blocking behaviour of `command`; `None` if it never blocks.
pub fn of(command: &CommandSpec) -> Option<&'static Blocking> {
    command.waits
}

/// Longest wait. Its end has to fit into 64 bits, whatever the clock says within the next thousand years (2^45 ms). The
/// clock itself is not read, since this also runs in log entries.
const MS_MAX: i64 = i64::MAX - (1 << 45);

const OUT_OF_RANGE: CommandError = CommandError::text("ERR timeout is out of range");

/// Reads a timeout in seconds, as Redis 7.4 does: rounded up to a millisecond.
pub fn seconds(text: &[u8]) -> Result<WaitFor, CommandError> {
    let not_a_float = CommandError::text("ERR timeout is not a float or out of range");
    let ms = (Extended::parse(text).ok_or(not_a_float)?.to_f64() * 1000.0).ceil();
    if ms >= i64::MAX as f64 {
        return Err(OUT_OF_RANGE);
    }
    from_ms(ms as i64)
}

/// Reads a timeout in milliseconds, as Redis does.
pub fn milliseconds(text: &[u8]) -> Result<WaitFor, CommandError> {
    let not_an_integer = CommandError::text("ERR timeout is not an integer or out of range");
    from_ms(crate::exec::number::parse_i64(text).ok_or(not_an_integer)?)
}

fn from_ms(ms: i64) -> Result<WaitFor, CommandError> {
    match ms {
        _ if ms > MS_MAX => Err(OUT_OF_RANGE),
        ..0 => Err(CommandError::text("ERR timeout is negative")),
        0 => Ok(WaitFor::Ever),
        ms => Ok(WaitFor::Ms(ms as u64)),
    }
}

/// Whether `reply` is a null of RESP2 or RESP3, which means that the command has to wait.
pub fn is_null(reply: &[u8]) -> bool {
    matches!(reply, b"*-1\r\n" | b"$-1\r\n" | b"_\r\n")
}

/// [`Blocking::worth`] of commands that pop from a list: one attempt for each element.
pub fn list_elements(value: Option<ValueRef<'_>>) -> usize {
    match value {
        Some(ValueRef::List(list)) => list.len(),
        _ => 0,
    }
}

/// [`Blocking::worth`] of commands that pop from a sorted set: one attempt for each member.
pub fn sorted_set_members(value: Option<ValueRef<'_>>) -> usize {
    match value {
        Some(ValueRef::SortedSet(set)) => set.len(),
        _ => 0,
    }
}
