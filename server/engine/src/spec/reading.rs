//! Read-only forms of write commands that are mostly used to read.
//!
//! Redis flags GEORADIUS and SORT as writes, since they have an option that stores the result. Applications mostly use
//! them to read. Without that option they run as their `_RO` forms here, so that a single node answers them, without a
//! log entry.

use crate::CommandSpec;
use larder_protocol::Args;

/// The read-only form of a command, and the condition for using it.
pub struct Reading {
    /// The read-only command that does the same with the same arguments.
    pub by: &'static CommandSpec,
    /// Position of its first option.
    pub options: usize,
    /// Options with which it may write; if there are none here, any option counts.
    pub writes: &'static [&'static str],
}

/// The read-only form of `command`, if it has one.
pub fn of(command: &CommandSpec) -> Option<&'static Reading> {
    command.reads
}

impl Reading {
    /// Whether the command certainly only reads. A word from `writes` counts wherever it stands, even as the argument
    /// of another option.
    pub fn is_certain(&self, args: Args<'_>) -> bool {
        let mut options = args.iter().skip(self.options);
        if self.writes.is_empty() {
            return options.next().is_none();
        }
        !options.any(|word| self.writes.iter().any(|writes| word.eq_ignore_ascii_case(writes.as_bytes())))
    }
}
