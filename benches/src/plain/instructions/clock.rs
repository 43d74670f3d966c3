//! A clock for nodes that advances with their load, not with real time.
//!
//! Callgrind slows a node fiftyfold or more, by a factor that depends on the machine. With real clocks, timers would
//! fire that much more often for each command, and cause elections. So the nodes load the library in `clock.c`.

use rustix::time::{ClockId, clock_gettime};
use std::cell::Cell;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;

/// The clock is held slightly in the future, so that no node has seen a later time.
const MARGIN: Duration = Duration::from_millis(20);

pub struct Clock {
    directory: TempDir,
    file: File,
    /// `None` while it shows real time.
    held: Cell<Option<Duration>>,
}

impl Clock {
    /// Compiles the library. The clock shows real time until it is first advanced.
    pub fn new() -> io::Result<Self> {
        let directory = tempfile::tempdir()?;
        fs::write(directory.path().join("clock.c"), include_str!("clock.c"))?;
        let flags = ["-O2", "-Wall", "-shared", "-fPIC", "-o", "clock.so", "clock.c", "-ldl"];
        let output = Command::new("cc").args(flags).current_dir(&directory).output();
        let output = output.map_err(|error| io::Error::other(format!("cc: {error}")))?;
        if !output.status.success() {
            return Err(io::Error::other(format!("cc: {}", String::from_utf8_lossy(&output.stderr))));
        }
        let file = File::create(directory.path().join("time"))?;
        file.set_len(size_of::<u64>() as u64)?;
        Ok(Self { directory, file, held: Cell::new(None) })
    }

    /// The words before a program that is to use this clock.
    pub fn launcher(&self) -> Vec<String> {
        let path = self.directory.path().display();
        vec!["env".into(), format!("LD_PRELOAD={path}/clock.so"), format!("BENCH_CLOCK={path}/time")]
    }

    /// Holds the clock `step` later than it was.
    pub fn advance(&self, step: Duration) -> io::Result<()> {
        let now = match self.held.get() {
            Some(held) => held,
            None => Duration::try_from(clock_gettime(ClockId::Monotonic)).map_err(io::Error::other)? + MARGIN,
        };
        self.held.set(Some(now + step));
        self.file.write_all_at(&((now + step).as_nanos() as u64).to_ne_bytes(), 0)
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn a_program_sees_the_time_that_the_clock_is_advanced_by() {
        let (clock, hour) = (Clock::new().unwrap(), Duration::from_secs(3600));
        let launcher = clock.launcher();
        let seconds = || -> u64 {
            let output = Command::new(&launcher[0]).args(&launcher[1..]).args(["date", "+%s"]).output().unwrap();
            String::from_utf8_lossy(&output.stdout).trim().parse().unwrap()
        };
        clock.advance(Duration::ZERO).unwrap();
        let before = seconds();
        clock.advance(hour).unwrap();
        // Each process measures for itself how far the wall clock is ahead.
        assert!((seconds() - before).abs_diff(hour.as_secs()) <= 1);
    }
}
