//! Assigns connections to cores, using as few cores as can carry the load (decision 0005).
//!
//! Threads that split the work of one wake up more often, find less to do each time, and pass the partitions' cache
//! lines back and forth: an unpipelined GET costs a tenth more on two threads than on one. So connections gather on the
//! first core while it can carry them, and spread when it cannot. The load of the cores is measured ten times a second.
//! A connection that has to move does so itself between two batches, when none of its commands is under way.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicIsize, AtomicU32, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;

/// Time between two measurements under load.
const PERIOD: Duration = Duration::from_millis(100);
/// Time between two measurements while there is hardly any load.
const PERIOD_IDLE: Duration = Duration::from_millis(500);
/// When the active cores are busier than this on average, more are used.
const BUSY: f64 = 0.9;
/// When one core fewer would still be less busy than this, one core fewer is used.
const CALM: f64 = 0.8;
/// How many measurements in a row must agree before fewer cores are used.
const CALM_PERIODS: u32 = 5;
/// Fraction of time spent waiting for a CPU above which there are too many threads.
const CROWDED: f64 = 0.1;
/// Fraction of time spent waiting for partition locks above which there are too many threads, as when scripts run on
/// merged keys.
const CONTENDED: f64 = 0.25;
/// Consecutive measurements that must show such contention.
const CONTENDED_PERIODS: u32 = 2;
/// Backoff in measurements before more threads are tried again. It doubles from the first number up to the second.
const CROWDED_PERIODS: (u32, u32) = (50, 600);
/// A busy core gives connections away when its load exceeds that of the least loaded core by more than this.
const IMBALANCE: f64 = 0.5;
/// For this many measurements after the number of active cores has changed, connections move to cores that have fewer
/// busy ones. Later only an overloaded core gives some away, since equal numbers of connections need not mean equal
/// work.
const SETTLING_PERIODS: u32 = 5;
/// No core.
const NONE: usize = usize::MAX;

/// Which connections of a node are on which core.
pub(super) struct CoreBalancer {
    cores: Vec<CoreState>,
    /// Number of active cores. Connections are assigned to cores `0..active`.
    active: AtomicUsize,
    /// Number of the current measurement.
    period: AtomicU32,
    /// Measurements left during which busy connections are evened out.
    settling: AtomicU32,
    /// A core that has to give one of its connections away, or [`NONE`].
    overloaded: AtomicUsize,
}

struct CoreState {
    runtime: Handle,
    /// The thread's `schedstat` file: nanoseconds on a CPU, nanoseconds waiting for one, and more.
    account: Option<File>,
    connections: AtomicUsize,
    /// Connections that have had something to do since the last measurement.
    busy: AtomicIsize,
    /// The value of `busy` in the previous period.
    was_busy: AtomicIsize,
}

impl CoreBalancer {
    /// `cores`: runtime and thread id of each. Where the kernel does not report how busy threads are, connections are
    /// spread over all cores from the beginning.
    pub fn new(cores: Vec<(Handle, i32)>) -> Arc<Self> {
        let cores: Vec<CoreState> = cores
            .into_iter()
            .map(|(runtime, thread)| CoreState {
                runtime,
                account: File::open(format!("/proc/self/task/{thread}/schedstat")).ok(),
                connections: AtomicUsize::new(0),
                busy: AtomicIsize::new(0),
                was_busy: AtomicIsize::new(0),
            })
            .collect();
        let measured = cores.iter().all(|core| core.used().is_some_and(|used| used.running_ns > 0));
        let active = if measured { 1 } else { cores.len() };
        Arc::new(Self {
            cores,
            active: AtomicUsize::new(active),
            period: AtomicU32::new(0),
            settling: AtomicU32::new(0),
            overloaded: AtomicUsize::new(NONE),
        })
    }

    /// Places a new connection on the active core that has the fewest.
    pub fn place(self: &Arc<Self>) -> CoreAssignment {
        let active = &self.cores[..self.active.load(Relaxed)];
        let fewest = active.iter().enumerate().min_by_key(|(_, core)| core.connections.load(Relaxed));
        self.place_on(fewest.map_or(0, |(number, _)| number))
    }

    fn place_on(self: &Arc<Self>, core: usize) -> CoreAssignment {
        self.cores[core].connections.fetch_add(1, Relaxed);
        CoreAssignment { core_balancer: Arc::clone(self), core, period: self.period.load(Relaxed) }
    }

    /// The core to which a busy connection of `core` should move, if any.
    fn better(&self, core: usize) -> Option<usize> {
        let active = &self.cores[..self.active.load(Relaxed)];
        let others = active.iter().map(|core| core.was_busy.load(Relaxed)).enumerate();
        let (calmest, least) = others.filter(|(number, _)| *number != core).min_by_key(|(_, busy)| *busy)?;
        let here = self.cores[core].was_busy.load(Relaxed);
        let moves = core >= active.len() || {
            let all: isize = self.cores.iter().map(|core| core.was_busy.load(Relaxed)).sum();
            let portion = all.cdiv(active.len() as isize);
            self.settling.load(Relaxed) > 0 && here > portion && least < portion
        };
        let moves = moves
            || here > 1
                && self.overloaded.load(Relaxed) == core
                && self.overloaded.compare_exchange(core, NONE, Relaxed, Relaxed).is_ok();
        if !moves {
            return None;
        }
        self.cores[core].was_busy.fetch_sub(1, Relaxed);
        self.cores[calmest].was_busy.fetch_add(1, Relaxed);
        Some(calmest)
    }

    /// Measures the cores until the task is dropped. `lock_waits` returns the total time that threads have waited for
    /// partition locks.
    pub async fn watch(self: Arc<Self>, lock_waits: impl Fn() -> Duration) {
        if self.cores.len() == 1 || self.active.load(Relaxed) == self.cores.len() {
            return;
        }
        let mut tuner = Tuner::default();
        let mut last: Vec<CpuTime> = self.cores.iter().map(|core| core.used().unwrap_or_default()).collect();
        let (mut sampled_at, mut lock_waits_ns) = (Instant::now(), 0);
        let mut period = PERIOD;
        loop {
            larder_base::clock::next_timer_tick(period).await;
            let elapsed_ns = sampled_at.elapsed().as_nanos().max(1) as f64;
            sampled_at = Instant::now();
            let portion = |now: u64, last: u64| now.saturating_sub(last) as f64 / elapsed_ns;
            let mut load = Vec::with_capacity(self.cores.len());
            let mut waiting = 0.0;
            let active = self.active.load(Relaxed);
            for (number, (core, last)) in self.cores.iter().zip(&mut last).enumerate() {
                let used = core.used().unwrap_or(*last);
                load.push(portion(used.running_ns, last.running_ns));
                waiting += if number < active { portion(used.waiting_ns, last.waiting_ns) } else { 0.0 };
                *last = used;
            }
            let before_ns = std::mem::replace(&mut lock_waits_ns, lock_waits().as_nanos() as u64);
            let wanted = tuner.wanted(active, &load, waiting, portion(lock_waits_ns, before_ns));
            self.next_period(wanted, &load);
            period = if load.iter().sum::<f64>() < 0.05 { PERIOD_IDLE } else { PERIOD };
        }
    }

    fn next_period(&self, active: usize, load: &[f64]) {
        for core in &self.cores {
            core.was_busy.store(core.busy.swap(0, Relaxed), Relaxed);
        }
        let hottest = (0..active).max_by(|one, other| load[*one].total_cmp(&load[*other])).unwrap_or(0);
        let calmest = load[..active].iter().copied().fold(f64::INFINITY, f64::min);
        let unfair = active == self.active.load(Relaxed) && load[hottest] > BUSY && load[hottest] - calmest > IMBALANCE;
        self.overloaded.store(if unfair { hottest } else { NONE }, Relaxed);
        if self.active.swap(active, Relaxed) != active {
            larder_base::debug!(cores = active, "cores that serve connections");
            self.settling.store(SETTLING_PERIODS, Relaxed);
        } else {
            // Only this task writes it.
            self.settling.store(self.settling.load(Relaxed).saturating_sub(1), Relaxed);
        }
        self.period.fetch_add(1, Relaxed);
    }
}

/// CPU time of a thread.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct CpuTime {
    running_ns: u64,
    waiting_ns: u64,
}

impl CoreState {
    fn used(&self) -> Option<CpuTime> {
        let mut text = [0; 96];
        let length = self.account.as_ref()?.read_at(&mut text, 0).ok()?;
        let mut fields = text[..length].split(u8::is_ascii_whitespace);
        let mut number = || std::str::from_utf8(fields.next()?).ok()?.parse().ok();
        Some(CpuTime { running_ns: number()?, waiting_ns: number()? })
    }
}

/// Decides how many cores are active.
#[derive(Debug, Default)]
struct Tuner {
    /// Measurements in a row that allowed for fewer cores.
    calm: u32,
    /// Consecutive measurements in which threads waited too long for a CPU.
    crowded: u32,
    /// Consecutive measurements in which threads waited too long for locks.
    contended: u32,
    /// Measurements left before more cores are tried again.
    held: u32,
    /// Value of `held` after the latest backoff; the next backoff doubles it.
    hold: u32,
}

impl Tuner {
    /// The number of cores that should be active. `load` is each core's busy fraction. `waiting` and `locked` are the
    /// fractions of time that the active cores waited for a CPU and for partition locks, summed over the cores.
    fn wanted(&mut self, active: usize, load: &[f64], waiting: f64, locked: f64) -> usize {
        let sum: f64 = load[..active].iter().sum();
        self.held = self.held.saturating_sub(1);
        self.calm = if active > 1 && sum < CALM * (active - 1) as f64 { self.calm + 1 } else { 0 };
        self.crowded = if active > 1 && waiting > CROWDED * (sum + waiting) { self.crowded + 1 } else { 0 };
        self.contended = if active > 1 && locked > CONTENDED * active as f64 { self.contended + 1 } else { 0 };
        if self.crowded >= CALM_PERIODS {
            // There are more threads than free CPUs, so they only take turns.
            self.retreat();
            active.div_ceil(2)
        } else if self.contended >= CONTENDED_PERIODS {
            // Drop as many threads as wait on average, since they add no throughput.
            self.retreat();
            active - (locked.round() as usize).clamp(1, active - 1)
        } else if self.calm >= CALM_PERIODS {
            (self.calm, self.hold) = (0, 0);
            active - 1
        } else if sum > BUSY * active as f64 && self.held == 0 {
            // Doubled, so that a node with many cores is not slow for long.
            (active * 2).min(load.len())
        } else {
            active
        }
    }

    /// Backs off: no further cores are tried for a while.
    fn retreat(&mut self) {
        (self.crowded, self.contended) = (0, 0);
        self.hold = (self.hold * 2).clamp(CROWDED_PERIODS.0, CROWDED_PERIODS.1);
        self.held = self.hold;
    }
}

/// Integer division that rounds up.
trait CeilDiv {
    fn cdiv(self, by: Self) -> Self;
}

impl CeilDiv for isize {
    fn cdiv(self, by: Self) -> Self {
        (self + by - 1).div_euclid(by)
    }
}

/// A connection's assignment to a core. Dropping it releases the assignment.
pub(super) struct CoreAssignment {
    core_balancer: Arc<CoreBalancer>,
    core: usize,
    period: u32,
}

impl CoreAssignment {
    pub fn runtime(&self) -> &Handle {
        &self.core_balancer.cores[self.core].runtime
    }

    /// Called between two batches: returns the new place if the connection has to move to another core.
    #[inline]
    pub fn better(&mut self) -> Option<Self> {
        let period = self.core_balancer.period.load(Relaxed);
        if period == self.period {
            return None;
        }
        self.period = period;
        let better = self.core_balancer.better(self.core);
        self.core_balancer.cores[better.unwrap_or(self.core)].busy.fetch_add(1, Relaxed);
        Some(self.core_balancer.place_on(better?))
    }
}

impl Drop for CoreAssignment {
    fn drop(&mut self) {
        self.core_balancer.cores[self.core].connections.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn core_balancer(cores: usize) -> Arc<CoreBalancer> {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let thread = larder_base::os::thread_id();
        let core_balancer = CoreBalancer::new(vec![(runtime.handle().clone(), thread); cores]);
        core_balancer.active.store(1, Relaxed);
        core_balancer
    }

    /// Every connection is busy once, and moves if it has to.
    fn work(places: &mut [CoreAssignment]) {
        for place in places {
            if let Some(better) = place.better() {
                *place = better;
            }
        }
    }

    fn counts(core_balancer: &CoreBalancer) -> Vec<usize> {
        core_balancer.cores.iter().map(|core| core.connections.load(Relaxed)).collect()
    }

    #[test]
    fn connections_spread_under_load_and_gather_again() {
        let core_balancer = core_balancer(4);
        let mut places: Vec<CoreAssignment> = (0..40).map(|_| core_balancer.place()).collect();
        assert_eq!(counts(&core_balancer), [40, 0, 0, 0]);
        let mut tuner = Tuner::default();
        let mut rebalance = |load: [f64; 4], places: &mut [CoreAssignment]| {
            let wanted = tuner.wanted(core_balancer.active.load(Relaxed), &load, 0.0, 0.0);
            core_balancer.next_period(wanted, &load);
            work(places);
            wanted
        };
        for expected in [2, 4, 4] {
            assert_eq!(rebalance([0.99; 4], &mut places), expected);
        }
        assert_eq!(rebalance([0.7; 4], &mut places), 4);
        assert_eq!(counts(&core_balancer), [10; 4]);
        for _ in 0..CALM_PERIODS * 4 {
            rebalance([0.1; 4], &mut places);
        }
        assert_eq!(counts(&core_balancer), [40, 0, 0, 0]);
        drop(places);
        assert_eq!(counts(&core_balancer), [0; 4]);
    }

    #[test]
    fn threads_that_only_take_turns_are_given_up() {
        let mut tuner = Tuner::default();
        assert_eq!(tuner.wanted(1, &[0.99, 0.0], 0.0, 0.0), 2);
        let mut active = 2;
        for _ in 0..CALM_PERIODS {
            active = tuner.wanted(active, &[0.6, 0.6], 0.5, 0.0);
        }
        assert_eq!(active, 1);
        let held = (0..).find(|_| tuner.wanted(1, &[0.99, 0.0], 0.0, 0.0) == 2).unwrap();
        assert_eq!(held + 1, CROWDED_PERIODS.0);
    }

    #[test]
    fn threads_that_wait_for_one_lock_are_given_up() {
        for (active, locked, left) in [(2, 0.8, 1), (8, 3.2, 5), (8, 7.9, 1), (8, 1.5, 8)] {
            let (mut tuner, load) = (Tuner::default(), vec![0.99; active]);
            let wanted = [(); 2].map(|()| tuner.wanted(active, &load, 0.0, locked));
            assert_eq!(wanted, [active, left]);
            assert_eq!(tuner.wanted(left, &load, 0.0, 0.0), left, "more are not tried at once");
        }
    }

    #[test]
    fn idle_connections_stay_and_do_not_count() {
        let core_balancer = core_balancer(2);
        let _idle: Vec<CoreAssignment> = (0..50).map(|_| core_balancer.place()).collect();
        let mut busy: Vec<CoreAssignment> = (0..2).map(|_| core_balancer.place()).collect();
        core_balancer.next_period(1, &[1.0, 0.0]);
        work(&mut busy);
        core_balancer.next_period(2, &[1.0, 0.0]);
        work(&mut busy);
        assert_eq!(busy.iter().map(|place| place.core).collect::<Vec<_>>(), [1, 0]);
    }

    #[test]
    fn an_overloaded_core_gives_one_away() {
        let core_balancer = core_balancer(2);
        core_balancer.active.store(2, Relaxed);
        let mut places: Vec<CoreAssignment> = (0..4).map(|_| core_balancer.place()).collect();
        core_balancer.next_period(2, &[0.5, 0.5]);
        work(&mut places);
        core_balancer.next_period(2, &[0.99, 0.2]);
        work(&mut places);
        assert_eq!(counts(&core_balancer), [1, 3]);
    }

    #[tokio::test]
    async fn the_kernel_reports_the_cpu_time_of_a_thread() {
        let thread = larder_base::os::thread_id();
        let core_balancer = CoreBalancer::new(vec![(Handle::current(), thread)]);
        let core = &core_balancer.cores[0];
        let Some(before) = core.used().filter(|used| used.running_ns > 0) else { return };
        let mut sum = 0u64;
        while core.used() == Some(before) {
            sum = std::hint::black_box(sum.wrapping_add(1));
        }
    }
}
