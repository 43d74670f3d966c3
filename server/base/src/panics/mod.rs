//! Decides what a panic ends: the command whose handler it came from, or the process (decision 0049).
//!
//! ```text
//! handler --panic--> hook: contain() --unwinding--> catch() --> the command fails
//! anything else ---> hook: contain() refuses -----> the process ends, and records the LogCommand being applied
//! ```
//! Only a panic that the hook has contained is caught. Without such a hook, as in unit tests and under a fuzzer, every
//! panic stays a panic.

pub mod injection;
mod tally;

pub use tally::{Tally, count, tallies, tally};

use serde::{Deserialize, Serialize};
use std::any::Any;
use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

/// What was being changed by the code that panicked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// Nothing but the handler's own variables.
    Handler,
    /// The inside of one collection.
    Collection,
    /// Structures that all keys share.
    Structure,
}

/// Identifies a log entry among those of all partitions and generations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEntry {
    pub partition: u16,
    pub index: u64,
    pub seed: u64,
}

/// A command in a log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogCommand {
    pub entry: LogEntry,
    /// Its position among the entry's commands.
    pub number: u64,
}

thread_local! {
    static IS_CATCHING: Cell<bool> = const { Cell::new(false) };
    /// Set while a contained panic unwinds.
    static CONTAINED: Cell<Option<Origin>> = const { Cell::new(None) };
    static ENTRY: Cell<Option<LogEntry>> = const { Cell::new(None) };
    static COMMAND: Cell<u64> = const { Cell::new(0) };
}

/// For the panic hook: whether this panic will be caught. If not, the process must end.
pub fn contain(origin: Origin) -> bool {
    let is_contained = IS_CATCHING.get() && origin != Origin::Structure;
    CONTAINED.set(is_contained.then_some(origin));
    is_contained
}

/// The origin of the contained panic that is unwinding, if there is one.
pub fn unwinding_origin() -> Option<Origin> {
    CONTAINED.get()
}

/// Why a handler was abandoned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Caught {
    Panic,
    /// See [`require_memory`].
    OutOfMemory,
}

/// Runs a handler, and catches a contained panic. The caller must repair whatever the handler may have left half done.
///
/// # Errors
/// If the handler was abandoned.
#[inline(always)]
pub fn catch<R>(handler: impl FnOnce() -> R) -> Result<R, Caught> {
    let outer = IS_CATCHING.replace(true);
    let result = catch_unwind(AssertUnwindSafe(handler));
    IS_CATCHING.set(outer);
    result.map_err(classify)
}

/// For a handler on a stack of its own: calls `suspend`, during which this thread runs code that is no handler.
pub fn while_suspended<R>(suspend: impl FnOnce() -> R) -> R {
    let inner = IS_CATCHING.replace(false);
    let result = suspend();
    IS_CATCHING.set(inner);
    result
}

#[cold]
fn classify(payload: Box<dyn Any + Send>) -> Caught {
    match CONTAINED.take() {
        _ if payload.is::<Caught>() => Caught::OutOfMemory,
        Some(_) => Caught::Panic,
        None => resume_unwind(payload),
    }
}

/// Turns a caught panic into one that ends the process.
///
/// # Panics
/// Always.
#[cold]
pub fn escalate(command: &str) -> ! {
    IS_CATCHING.set(false);
    panic!("the internal command {command} has panicked");
}

/// How much more memory the process's container can hold.
static ROOM_BYTES: AtomicUsize = AtomicUsize::new(usize::MAX);

/// Sets the most that [`require_memory`] grants. A container's limit fails no allocation: the kernel kills the process.
pub fn limit_memory(room_bytes: Option<usize>) {
    ROOM_BYTES.store(room_bytes.unwrap_or(usize::MAX), Ordering::Relaxed);
}

/// Abandons the running handler unless the process can allocate `bytes` more. A failed allocation would end the
/// process, and an ordinary error would not do, since other replicas may have the memory.
#[inline]
pub fn require_memory(bytes: usize) {
    /// Smaller values are in proportion to the requests that make them.
    const CHECKED_BYTES_MIN: usize = 1 << 20;
    /// What must be left for everything else.
    const SPARE_BYTES: usize = 16 << 20;
    if bytes >= CHECKED_BYTES_MIN {
        let mut probe = Vec::<u8>::new();
        if bytes > ROOM_BYTES.load(Ordering::Relaxed)
            || std::hint::black_box(&mut probe).try_reserve_exact(bytes.saturating_add(SPARE_BYTES)).is_err()
        {
            resume_unwind(Box::new(Caught::OutOfMemory));
        }
        std::hint::black_box(&probe);
    }
}

/// A guard: this thread applies a log entry until it is dropped.
pub struct Applying(());

impl Applying {
    #[inline]
    pub fn begin(entry: LogEntry) -> Self {
        ENTRY.set(Some(entry));
        Self(())
    }

    /// Notes the position of the command that runs next.
    #[inline]
    pub fn reach(number: u64) {
        COMMAND.set(number);
    }

    /// The command of a log entry that this thread is applying.
    pub fn command() -> Option<LogCommand> {
        ENTRY.get().map(|entry| LogCommand { entry, number: COMMAND.get() })
    }
}

impl Drop for Applying {
    #[inline]
    fn drop(&mut self) {
        ENTRY.set(None);
    }
}

/// The positions of the commands in `entry` that a node does not execute again, given those at which it has `ended`.
/// One attempt may fail by accident, but not two.
pub fn commands_to_skip(ended: &[LogCommand], entry: LogEntry) -> Vec<u64> {
    let is_repeat = |(at, command): &(usize, &LogCommand)| command.entry == entry && ended[..*at].contains(command);
    ended.iter().enumerate().filter(is_repeat).map(|(_, command)| command.number).collect()
}

/// The commands at which earlier processes of this node have ended.
static ENDED: OnceLock<Vec<LogCommand>> = OnceLock::new();

/// Sets the commands at which earlier processes of this node have ended, before any entry is applied.
pub fn set_ended(ended: Vec<LogCommand>) {
    let _ = ENDED.set(ended);
}

/// [`commands_to_skip`] for this process.
pub fn fatal_commands(entry: LogEntry) -> Vec<u64> {
    ENDED.get().filter(|ended| ended.len() > 1).map_or_else(Vec::new, |ended| commands_to_skip(ended, entry))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Panics as if a hook had been told of this origin.
    fn raise(origin: Origin) {
        contain(origin);
        resume_unwind(Box::new("a bug"));
    }

    #[test]
    fn only_contained_panics_are_caught() {
        assert_eq!(catch(|| raise(Origin::Handler)), Err(Caught::Panic));
        assert_eq!(catch(|| catch(|| raise(Origin::Collection))), Ok(Err(Caught::Panic)));
        assert!(catch_unwind(|| catch(|| raise(Origin::Structure))).is_err());
        assert!(catch_unwind(|| catch(|| resume_unwind(Box::new("no hook has seen it")))).is_err());
        assert!(!contain(Origin::Handler), "no handler runs");
    }

    #[test]
    fn an_impossible_allocation_abandons_the_handler() {
        assert_eq!(catch(|| require_memory(2 << 20)), Ok(()));
        assert_eq!(catch(|| require_memory(1 << 62)), Err(Caught::OutOfMemory));
    }

    #[test]
    fn a_command_is_skipped_once_it_has_ended_the_process_twice() {
        let entry = LogEntry { partition: 3, index: 17, seed: 9 };
        let at = |number| LogCommand { entry, number };
        assert!(commands_to_skip(&[at(1), at(2)], entry).is_empty());
        assert_eq!(commands_to_skip(&[at(1), at(2), at(1)], entry), [1]);
        assert!(commands_to_skip(&[at(1), at(1)], LogEntry { seed: 10, ..entry }).is_empty());
    }
}
