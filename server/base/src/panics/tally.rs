//! Counts the commands that have panicked in this process.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Tally {
    pub commands: u64,
    /// Keys that were dropped because such a command had begun to change them.
    pub dropped_keys: u64,
}

static TALLIES: Mutex<BTreeMap<&'static str, Tally>> = Mutex::new(BTreeMap::new());

/// Counts and logs a command that has failed by a panic. A client may repeat it without end, so the log gets the first
/// hundred, and then one in a thousand.
pub fn count(command: &'static str, dropped_keys: u64) {
    {
        let mut tallies = TALLIES.lock().unwrap_or_else(PoisonError::into_inner);
        let own = tallies.entry(command).or_default();
        *own = own.plus(Tally { commands: 1, dropped_keys });
    }
    let total = tally();
    if total.is_logged() {
        tracing::error!(command, dropped_keys, total = total.commands, "a command has panicked and failed");
    }
}

/// The tally of each command that has panicked, by its name.
pub fn tallies() -> BTreeMap<&'static str, Tally> {
    TALLIES.lock().unwrap_or_else(PoisonError::into_inner).clone()
}

/// The sum over all commands.
pub fn tally() -> Tally {
    tallies().into_values().fold(Tally::default(), Tally::plus)
}

impl Tally {
    fn plus(self, other: Self) -> Self {
        Self { commands: self.commands + other.commands, dropped_keys: self.dropped_keys + other.dropped_keys }
    }

    fn is_logged(&self) -> bool {
        self.commands <= 100 || self.commands.is_multiple_of(1000)
    }

    /// Whether the next panic gets into the log.
    pub fn logs_next(self) -> bool {
        Self { commands: self.commands + 1, ..self }.is_logged()
    }
}
