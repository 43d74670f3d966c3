//! The registry of long-running scripts, for SCRIPT KILL, FUNCTION KILL and BUSY.

use larder_protocol::ReplyBuffer;
use parking_lot::Mutex;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// Measures how long a distributed transaction waits for partitions. That time makes no script busy.
#[derive(Debug)]
pub struct WaitClock {
    boot_ns: fn() -> u64,
    /// The length of the completed waits, and the start of the present one.
    waits_ns: Mutex<(u64, Option<u64>)>,
}

impl WaitClock {
    pub fn new(boot_ns: fn() -> u64) -> Self {
        Self { boot_ns, waits_ns: Mutex::default() }
    }

    pub async fn measure<T>(&self, wait: impl Future<Output = T>) -> T {
        self.waits_ns.lock().1 = Some((self.boot_ns)());
        let result = wait.await;
        let total_ns = self.total().as_nanos() as u64;
        *self.waits_ns.lock() = (total_ns, None);
        result
    }

    pub fn total(&self) -> Duration {
        let (completed_ns, begun_ns) = *self.waits_ns.lock();
        Duration::from_nanos(completed_ns + begun_ns.map_or(0, |begun_ns| (self.boot_ns)().saturating_sub(begun_ns)))
    }
}

/// A script that has been running for a while.
#[derive(Debug)]
pub struct ScriptRun {
    since: Instant,
    thread: ThreadId,
    /// For a distributed script: its clock, and what that showed at `since`.
    waits: OnceLock<(Arc<WaitClock>, Duration)>,
    /// Whether it has changed data, so that it cannot be stopped any more.
    pub wrote: AtomicBool,
    killed: AtomicBool,
    /// The name and the command of a function.
    function: Option<Function>,
}

/// A function's name, and the command that called it.
pub type Function = (String, Vec<Vec<u8>>);

impl ScriptRun {
    /// Leaves the waits of its transaction out of its running time.
    pub fn exclude_waits(&self, clock: &Arc<WaitClock>) {
        self.waits.get_or_init(|| (Arc::clone(clock), clock.total()));
    }

    fn running_time(&self) -> Duration {
        let waited = self.waits.get().map(|(clock, before)| clock.total().saturating_sub(*before));
        self.since.elapsed().saturating_sub(waited.unwrap_or_default())
    }

    pub fn is_killed(&self) -> bool {
        self.killed.load(Ordering::Relaxed)
    }
}

/// The scripts of this node that have been running for a while. Fast scripts are never registered.
#[derive(Default)]
pub struct RunningScripts {
    runs: Mutex<Vec<Arc<ScriptRun>>>,
    /// The length of `runs`.
    count: AtomicUsize,
    begun: Notify,
    /// Whether another node may have a script that is [busy](crate::scripting::busy).
    pub elsewhere: AtomicBool,
}

impl fmt::Debug for RunningScripts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.runs.lock().fmt(f)
    }
}

/// The outcome of SCRIPT KILL or FUNCTION KILL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Kill {
    /// No script runs.
    Nothing = 0,
    /// The command targets scripts but a function is running, or vice versa.
    OtherKind = 1,
    /// The running script has written data.
    Unkillable = 2,
    Killed = 3,
}

impl Kill {
    /// Decodes the wire value.
    pub fn from_number(number: u8) -> Option<Self> {
        [Self::Nothing, Self::OtherKind, Self::Unkillable, Self::Killed].into_iter().find(|kill| *kill as u8 == number)
    }
}

impl RunningScripts {
    pub fn add(&self, since: Instant, wrote: bool, function: Option<Function>) -> Arc<ScriptRun> {
        let (thread, wrote, killed) = (thread::current().id(), AtomicBool::new(wrote), AtomicBool::new(false));
        let run = Arc::new(ScriptRun { since, thread, waits: OnceLock::new(), wrote, killed, function });
        self.runs.lock().push(Arc::clone(&run));
        self.count.fetch_add(1, Ordering::Relaxed);
        self.begun.notify_one();
        run
    }

    pub fn remove(&self, run: &Arc<ScriptRun>) {
        let removed = self.runs.lock().extract_if(.., |other| Arc::ptr_eq(other, run)).count();
        self.count.fetch_sub(removed, Ordering::Relaxed);
    }

    /// Whether a script may be busy, here or on another node.
    #[inline]
    pub fn may_be_busy(&self) -> bool {
        self.count.load(Ordering::Relaxed) > 0 || self.elsewhere.load(Ordering::Relaxed)
    }

    /// Resolves when a script is registered. Supports only one waiting task.
    pub async fn until_any(&self) {
        while self.count.load(Ordering::Relaxed) == 0 {
            self.begun.notified().await;
        }
    }

    /// Kills the running functions (`functions`) or scripts that have not written yet.
    pub fn kill(&self, functions: bool) -> Kill {
        let mut result = Kill::Nothing;
        for run in &*self.runs.lock() {
            if run.function.is_some() != functions {
                result = result.max(Kill::OtherKind);
            } else if run.wrote.load(Ordering::Relaxed) {
                result = result.max(Kill::Unkillable);
            } else {
                run.killed.store(true, Ordering::Relaxed);
                result = Kill::Killed;
            }
        }
        result
    }

    /// The function that has been running for longest, and for how many milliseconds.
    pub fn function(&self) -> Option<(String, Vec<Vec<u8>>, u64)> {
        let running = self.runs.lock();
        let run = running.iter().filter(|run| run.function.is_some()).min_by_key(|run| run.since)?;
        let (name, command) = run.function.clone()?;
        Some((name, command, run.since.elapsed().as_millis() as u64))
    }

    /// For how long a script has been running on this thread.
    pub fn on(&self, thread: ThreadId) -> Option<Duration> {
        self.runs.lock().iter().find(|run| run.thread == thread).map(|run| run.since.elapsed())
    }

    /// Whether a script has been running for longer than this.
    pub fn any_exceeds(&self, time: Duration) -> bool {
        self.runs.lock().iter().any(|run| run.running_time() > time)
    }
}

impl Kill {
    /// What SCRIPT KILL and FUNCTION KILL answer.
    pub fn reply(self, functions: bool) -> bytes::Bytes {
        let mut reply = ReplyBuffer::default();
        match self {
            Self::Killed => reply.ok(),
            Self::OtherKind if functions => reply.error("BUSY a script is running: SCRIPT KILL stops it"),
            Self::OtherKind => reply.error("BUSY a function is running: FUNCTION KILL stops it"),
            Self::Nothing => reply.error("NOTBUSY No scripts in execution right now."),
            Self::Unkillable => reply.error(
                "UNKILLABLE The script has changed data and runs to completion. SHUTDOWN NOSAVE at the node that runs it \
                ends it, and discards its changes.",
            ),
        }
        reply.take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_script_that_has_changed_nothing_is_stopped() {
        let running = RunningScripts::default();
        let here = thread::current().id();
        assert_eq!((running.kill(false), running.on(here)), (Kill::Nothing, None));
        let writer = running.add(Instant::now(), true, None);
        assert_eq!((running.kill(false), writer.is_killed()), (Kill::Unkillable, false));
        assert!(running.on(here).is_some());
        let elsewhere = thread::spawn(|| thread::current().id()).join().unwrap();
        assert_eq!(running.on(elsewhere), None);
        let reader = running.add(Instant::now(), false, None);
        assert_eq!((running.kill(false), reader.is_killed(), writer.is_killed()), (Kill::Killed, true, false));
        running.remove(&reader);
        running.remove(&writer);
        assert_eq!(running.kill(false), Kill::Nothing);
    }

    #[test]
    fn functions_and_other_scripts_are_stopped_by_different_commands() {
        let running = RunningScripts::default();
        let function = running.add(Instant::now(), false, Some(("f".to_owned(), vec![b"FCALL".to_vec()])));
        assert_eq!(running.function().unwrap().0, "f");
        assert_eq!((running.kill(false), function.is_killed()), (Kill::OtherKind, false));
        assert_eq!((running.kill(true), function.is_killed()), (Kill::Killed, true));
    }
}
