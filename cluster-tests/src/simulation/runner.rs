//! Runs many seeds on several threads.

use super::{Counters, Kind, Run, simulate};
use larder_base::planted::Bug;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The result of many runs.
pub struct Report {
    pub seeds: u64,
    /// Sums over all runs.
    pub counters: Counters,
    /// Runs that violated an invariant, with their seeds.
    pub failed: Vec<(u64, Run)>,
    /// How long it took.
    pub took: Duration,
}

impl Report {
    pub fn seeds_per_second(&self) -> f64 {
        self.seeds as f64 / self.took.as_secs_f64()
    }
}

/// Runs seeds on `threads` threads, optionally with a planted bug, until all are done or `failures_max` have failed.
pub fn run(seeds: Range<u64>, kind: Kind<'_>, threads: usize, bug: Option<Bug>, failures_max: usize) -> Report {
    let begun = Instant::now();
    let next = AtomicU64::new(seeds.start);
    let done = AtomicU64::new(0);
    let counters = Counters::default();
    let failed = parking_lot::Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..threads.max(1) {
            scope.spawn(|| {
                plant(bug);
                while failed.lock().len() < failures_max {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds.end {
                        return;
                    }
                    let run = simulate(seed, kind, false);
                    done.fetch_add(1, Ordering::Relaxed);
                    counters.take(&run.counters);
                    if run.violation.is_some() {
                        failed.lock().push((seed, Run { counters: Arc::default(), ..run }));
                    }
                }
            });
        }
    });
    let mut failed = failed.into_inner();
    failed.sort_by_key(|(seed, _)| *seed);
    Report { seeds: done.into_inner(), counters, failed, took: begun.elapsed() }
}

/// Plants a bug on this thread, or none.
pub fn plant(bug: Option<Bug>) {
    larder_base::planted::plant(bug);
}
