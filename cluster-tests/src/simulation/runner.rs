//! Runs many seeds on several threads.

use super::{Counters, Coverage, Focus, Violation, simulate};
use larder_base::planted::Bug;
use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use std::io::Write;
use std::ops::Range;
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// A seed takes a few seconds. One that runs for this long is in an endless loop, which virtual time cannot detect.
const SEED_TIME_MAX: Duration = Duration::from_secs(600);
/// A process that has used less CPU time in that period is blocked.
const CPU_TIME_MIN: Duration = Duration::from_millis(100);

fn cpu_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()
}

/// Ends the process unless the returned sender is dropped in time. CPU time counts: at a low priority, a busy machine
/// may give a sound seed less than a fiftieth of a core.
fn watch(replay_command: String) -> mpsc::Sender<()> {
    let (running, ended) = mpsc::channel();
    std::thread::spawn(move || {
        let (begun, mut last) = (cpu_time(), cpu_time());
        while ended.recv_timeout(SEED_TIME_MAX) == Err(mpsc::RecvTimeoutError::Timeout) {
            let before = std::mem::replace(&mut last, cpu_time());
            if last - begun < SEED_TIME_MAX && last - before >= CPU_TIME_MIN {
                continue;
            }
            // The test harness would capture `eprintln!`.
            let _ = writeln!(std::io::stderr(), "a seed has not ended in {SEED_TIME_MAX:?}\nreplay: {replay_command}");
            std::process::abort();
        }
    });
    running
}

/// The result of many runs.
#[derive(Default)]
pub struct Report {
    pub seeds: u64,
    /// Sums over all runs.
    pub counters: Counters,
    pub coverage: Coverage,
    /// The seeds that violated an invariant.
    pub failed: Vec<(u64, Violation)>,
    /// How long it took.
    pub took: Duration,
}

impl Report {
    /// Adds the runs of another report.
    pub fn take(&mut self, other: Self) {
        self.seeds += other.seeds;
        self.counters.take(&other.counters);
        self.coverage.take(other.coverage);
        self.failed.extend(other.failed);
        self.took += other.took;
    }
}

/// Which seeds are run, and how.
#[derive(Clone)]
pub struct Search<'a> {
    pub seeds: Range<u64>,
    pub focus: Focus<'a>,
    pub threads: usize,
    pub bug: Option<Bug>,
    /// No further seed begins once this many have failed, or after the deadline.
    pub failures_max: usize,
    pub deadline: Option<Instant>,
}

impl<'a> Search<'a> {
    /// A search on all cores, without a planted bug, that ends at the first failure.
    pub fn new(seeds: Range<u64>, focus: Focus<'a>) -> Self {
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        Self { seeds, focus, threads, bug: None, failures_max: 1, deadline: None }
    }

    pub fn run(&self) -> Report {
        let (begun, seeds, report) = (Instant::now(), Mutex::new(self.seeds.clone()), Mutex::new(Report::default()));
        let next = || {
            let is_late = self.deadline.is_some_and(|deadline| Instant::now() >= deadline);
            if is_late || report.lock().failed.len() >= self.failures_max { None } else { seeds.lock().next() }
        };
        std::thread::scope(|scope| {
            for _ in 0..self.threads.max(1) {
                scope.spawn(|| {
                    while let Some(seed) = next() {
                        let _running = watch(self.focus.replay_command(seed));
                        let run = simulate(seed, self.focus, self.bug, false);
                        let mut report = report.lock();
                        report.seeds += 1;
                        report.counters.take(&run.counters);
                        report.coverage.add(run.met);
                        report.failed.extend(run.violation.map(|violation| (seed, violation)));
                    }
                });
            }
        });
        let mut report = report.into_inner();
        report.failed.sort_by_key(|(seed, _)| *seed);
        Report { took: begun.elapsed(), ..report }
    }
}
