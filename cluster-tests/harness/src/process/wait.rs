//! Waits for a condition instead of a fixed time.

use std::fmt::Display;
use std::time::{Duration, Instant};

/// Bounds of the pause between two checks of a condition. Between them it is a twentieth of the time waited so far: a
/// long wait leaves the CPU to the nodes, and a measured time is off by at most 5 %.
const POLL_MIN: Duration = Duration::from_millis(5);
const POLL_MAX: Duration = Duration::from_millis(100);

/// Polls `condition` until it returns a value; returns the value and how long that took.
///
/// # Panics
/// If `limit` passes first, with the last reason that `condition` gave.
#[track_caller]
pub fn wait_until<T, E: Display>(
    what: &str,
    limit: Duration,
    mut condition: impl FnMut() -> Result<T, E>,
) -> (T, Duration) {
    let start = Instant::now();
    loop {
        match condition() {
            Ok(value) => return (value, start.elapsed()),
            Err(reason) if start.elapsed() > limit => panic!("{what}: not within {limit:?}: {reason}"),
            Err(_) => std::thread::sleep((start.elapsed() / 20).clamp(POLL_MIN, POLL_MAX)),
        }
    }
}
