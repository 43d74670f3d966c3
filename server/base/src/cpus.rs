//! How many CPUs the process keeps busy at most. Every pool of threads takes its size from here.

use std::num::NonZero;
use std::sync::OnceLock;

static COUNT: OnceLock<usize> = OnceLock::new();

/// Sets the count, before any thread starts. Later calls have no effect.
pub fn set_count(count: usize) {
    let _ = COUNT.set(count.max(1));
}

/// The count that was set.
pub(crate) fn configured() -> Option<usize> {
    COUNT.get().copied()
}

/// The count that was set, else [`available`].
pub fn count() -> usize {
    configured().unwrap_or_else(available)
}

/// The CPUs that the operating system lets the process use at once.
pub fn available() -> usize {
    std::thread::available_parallelism().map_or(1, NonZero::get)
}
