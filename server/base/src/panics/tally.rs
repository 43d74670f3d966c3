//! Counts the commands that have panicked in this process.

use std::sync::{Mutex, PoisonError};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Tally {
    pub commands: u64,
    /// Keys that were dropped because such a command had begun to change them.
    pub dropped_keys: u64,
    /// The name of the latest command.
    pub latest: &'static str,
}

static TALLY: Mutex<Tally> = Mutex::new(Tally { commands: 0, dropped_keys: 0, latest: "" });

/// Counts and logs a command that has failed by a panic. A client may repeat it without end, so the log gets the first
/// hundred, and then one in a thousand.
pub fn count(command: &'static str, dropped_keys: u64) {
    let mut tally = TALLY.lock().unwrap_or_else(PoisonError::into_inner);
    *tally = Tally { commands: tally.commands + 1, dropped_keys: tally.dropped_keys + dropped_keys, latest: command };
    if tally.is_logged() {
        tracing::error!(command, dropped_keys, total = tally.commands, "a command has panicked and failed");
    }
}

pub fn tally() -> Tally {
    *TALLY.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Tally {
    fn is_logged(&self) -> bool {
        self.commands <= 100 || self.commands.is_multiple_of(1000)
    }

    /// Whether the next panic gets into the log.
    pub fn logs_next(self) -> bool {
        Self { commands: self.commands + 1, ..self }.is_logged()
    }
}
