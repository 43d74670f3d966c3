//! A node's env: the clocks, timers, tasks and RNG that it takes from outside, besides sockets and files.
//!
//! A process uses [`Env::default`]. A simulated node gets its own, so the same code runs in virtual time and gives
//! the same result for the same seed.

use crate::activity;
use crate::clock::{self, SkewCorrection, Tick, UnixMs};
use crate::panics::{self, LogEntry};
use futures::future::BoxFuture;
use std::time::Duration;

#[derive(Clone, Copy)]
pub struct Env {
    /// The wall clock in ticks, corrected for skew.
    pub tick: fn() -> Tick,
    /// `tick` for a caller that has just read the boot time.
    pub tick_at: fn(u64) -> Tick,
    /// The system's wall clock, uncorrected.
    pub system_ms: fn() -> UnixMs,
    /// The wall clock, if a majority of the nodes' clocks confirm that it is no later.
    pub confirmed_ms: fn() -> Option<UnixMs>,
    /// Sets the skew correction of the wall clock.
    pub judge: fn(SkewCorrection),
    /// Boot time in nanoseconds, which leases and durations are measured in.
    pub boot_ns: fn() -> u64,
    /// The CPU time of the calling thread, in nanoseconds.
    pub thread_cpu_ns: fn() -> u64,
    /// Time until the next timer tick, for loops that check something periodically ([`clock::until_timer_tick`]).
    pub until_timer_tick: fn(Duration) -> Duration,
    /// The same for loops that may run less often while the node is idle ([`activity`]).
    pub until_relaxed_tick: fn(Duration) -> Duration,
    pub sleep: fn(Duration) -> BoxFuture<'static, ()>,
    /// Starts a task.
    pub spawn: fn(BoxFuture<'static, ()>),
    /// Offloads expensive work to a thread that serves no connections.
    pub work: fn(Box<dyn FnOnce() + Send>),
    /// The same for work that waits in between. It stays on one thread, and may wait only for channels.
    pub work_in_steps: fn(BoxFuture<'static, ()>),
    pub random: fn() -> u64,
    /// The positions of the commands in a log entry that are skipped, since they have ended this node twice.
    pub fatal_commands: fn(LogEntry) -> Vec<u64>,
}

impl Default for Env {
    fn default() -> Self {
        Self {
            tick: clock::tick,
            tick_at: clock::tick_at,
            system_ms: clock::system_ms,
            confirmed_ms: clock::confirmed_ms,
            judge: clock::judge,
            boot_ns: clock::boot_ns,
            thread_cpu_ns: crate::os::thread_cpu_ns,
            until_timer_tick: clock::until_timer_tick,
            until_relaxed_tick: |period| clock::until_timer_tick(activity::relaxed(period)),
            sleep: |time| Box::pin(tokio::time::sleep(time)),
            spawn: |task| drop(tokio::spawn(task)),
            work: |work| drop(tokio::task::spawn_blocking(work)),
            work_in_steps: |work| {
                drop(tokio::task::spawn_blocking(|| tokio::runtime::Handle::current().block_on(work)));
            },
            random: || clock::boot_ns() ^ u64::from(std::process::id()) << 40,
            fatal_commands: panics::fatal_commands,
        }
    }
}

impl Env {
    /// The wall clock.
    pub fn unix_ms(&self) -> UnixMs {
        clock::ms_of((self.tick)())
    }

    /// Waits for the next timer tick of `period`.
    pub async fn next_timer_tick(self, period: Duration) {
        (self.sleep)((self.until_timer_tick)(period)).await;
    }

    /// Waits for `future`, but no longer than `time`. `None` if it was not ready by then.
    pub async fn timeout<T>(self, time: Duration, future: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            output = future => Some(output),
            () = (self.sleep)(time) => None,
        }
    }

    /// Runs blocking work on a thread that serves no connections. `None` if it has not finished.
    pub async fn off_core<T: Send + 'static>(self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let (done, result) = tokio::sync::oneshot::channel();
        (self.work)(Box::new(move || drop(done.send(work()))));
        result.await.ok()
    }

    /// Waits until this boot time, or forever if there is none.
    pub async fn until(self, deadline_ns: Option<u64>) {
        let Some(deadline_ns) = deadline_ns else { return std::future::pending().await };
        loop {
            let left_ns = deadline_ns.saturating_sub((self.boot_ns)());
            if left_ns == 0 {
                return;
            }
            (self.sleep)(Duration::from_nanos(left_ns)).await;
        }
    }
}
