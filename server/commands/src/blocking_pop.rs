//! Shared by the blocking commands that pop from the first non-empty one of several keys: BLPOP and BZPOPMIN (keys,
//! then a timeout), BLMPOP and BZMPOP (a timeout, keys, an end, a count).

use larder_engine::CommandError;
use larder_engine::exec::number;
use larder_engine::spec::blocking;
use larder_engine::spec::blocking::{AttemptsFn, Blocking, WaitFor};
use larder_protocol::{Args, ReplyBuffer};

/// Position of the first key of BLMPOP and BZMPOP, after the number of keys.
const MANY_KEYS: usize = 3;

/// Blocking behaviour for the arguments `key [key ...] timeout`.
pub const fn waits(worth: AttemptsFn) -> Blocking {
    Blocking { timeout, keys: |args| (1, args.len() - 1), worth, settle: None, ripens: None }
}

/// Blocking behaviour for the arguments `timeout numkeys key [key ...] end [COUNT count]`, which `timeout` parses.
pub const fn waits_for_many(timeout: fn(Args<'_>) -> Result<WaitFor, CommandError>, worth: AttemptsFn) -> Blocking {
    let keys = |args: Args<'_>| (MANY_KEYS, args.len().min(MANY_KEYS + key_count(args).unwrap_or(0)));
    Blocking { timeout, keys, worth, settle: None, ripens: None }
}

fn timeout(args: Args<'_>) -> Result<WaitFor, CommandError> {
    blocking::seconds(&args[args.len() - 1])
}

/// Tries the keys of `key [key ...] timeout` one after another until `take` finds something to pop; replies null if it
/// never does.
pub fn take_first(
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    take: impl FnMut(&[u8], &mut ReplyBuffer) -> Result<bool, CommandError>,
) -> Result<(), CommandError> {
    timeout(args)?;
    first(args.between(1, args.len() - 1), reply, take)
}

fn first(
    keys: Args<'_>,
    reply: &mut ReplyBuffer,
    mut take: impl FnMut(&[u8], &mut ReplyBuffer) -> Result<bool, CommandError>,
) -> Result<(), CommandError> {
    for key in keys.iter() {
        if take(key, reply)? {
            return Ok(());
        }
    }
    reply.null_array();
    Ok(())
}

/// The arguments of BLMPOP and BZMPOP.
pub struct Many<'a, E> {
    keys: Args<'a>,
    /// From which end to pop.
    pub end: E,
    /// How many elements to pop at most.
    pub count: usize,
    pub timeout: WaitFor,
}

fn key_count(args: Args<'_>) -> Result<usize, CommandError> {
    number::key_count_or(&args[MANY_KEYS - 1], CommandError::text("ERR numkeys should be greater than 0"))
}

impl<'a, E> Many<'a, E> {
    /// Reads the arguments; `end` parses the word for the end.
    pub fn read(args: Args<'a>, end: fn(&[u8]) -> Option<E>) -> Result<Self, CommandError> {
        let keys = key_count(args)?;
        let end = args.get(keys.saturating_add(MANY_KEYS)).and_then(end).ok_or(CommandError::Syntax)?;
        let count = number::pop_count(args.from(MANY_KEYS + 1 + keys))?;
        let timeout = blocking::seconds(&args[1])?;
        Ok(Self { keys: args.between(MANY_KEYS, MANY_KEYS + keys), end, count, timeout })
    }

    /// Tries the keys one after another until `take` finds something to pop; replies null if it never does.
    ///
    /// # Errors
    /// Those of `take`.
    pub fn take_first(
        &self,
        reply: &mut ReplyBuffer,
        take: impl FnMut(&[u8], &mut ReplyBuffer) -> Result<bool, CommandError>,
    ) -> Result<(), CommandError> {
        first(self.keys, reply, take)
    }
}
