//! Command latency: a histogram for each command, and the spikes that LATENCY shows.

use larder_base::per_core::PerCore;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicI64, AtomicU8, AtomicU64, Ordering::Relaxed};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

/// If the slow log threshold is at least this, only potentially expensive commands are timed individually. The others
/// finish sooner, and reading the clock would cost them too much.
const FINE_US: i64 = 1000;
/// Shorter durations are counted by the task that runs the command, and are not reported to its caller.
const REPORTED_US: u64 = 1000;
/// Spikes that are remembered of each kind, as in Redis.
const SPIKES_MAX: usize = 160;
/// Buckets for each doubling of the time.
const STEPS: usize = 4;
const BUCKETS: usize = 40 * STEPS;

const LONG: u8 = 0;
const ALL: u8 = 1;

/// The thresholds that decide which commands are timed individually, and the recorded latency spikes.
#[derive(Debug, Default)]
pub struct Timing {
    which: AtomicU8,
    slow_us: AtomicI64,
    spike_ms: AtomicU64,
    spikes: Mutex<BTreeMap<&'static str, Spikes>>,
}

/// The latest spikes of one kind.
#[derive(Debug, Default, Clone)]
pub struct Spikes {
    /// Pairs of Unix time in seconds and duration in milliseconds, oldest first. Only the longest spike of a second is
    /// kept.
    pub latest: VecDeque<(u64, u64)>,
    /// The longest ever, in milliseconds.
    pub longest_ms: u64,
}

impl Timing {
    /// Sets the slow log threshold in microseconds (-1: off) and the latency spike threshold in milliseconds (0: off).
    pub fn set(&self, slow_us: i64, spike_ms: u64) {
        self.slow_us.store(slow_us, Relaxed);
        self.spike_ms.store(spike_ms, Relaxed);
        self.which.store(if (0..FINE_US).contains(&slow_us) { ALL } else { LONG }, Relaxed);
    }

    /// Starts timing a command, if it needs to be timed. Pass the result to [`Timing::end`].
    #[inline]
    pub fn begin(&self, may_take_long: bool) -> Option<Instant> {
        match self.which.load(Relaxed) {
            LONG if !may_take_long => None,
            _ => Some(Instant::now()),
        }
    }

    /// Returns the microseconds that a command took, if it was slow or took more than a millisecond.
    pub fn end(&self, begun: Instant, is_fast: bool) -> Option<u64> {
        let took = begun.elapsed();
        let (slow_us, spike_ms) = (self.slow_us.load(Relaxed), self.spike_ms.load(Relaxed));
        if spike_ms > 0 && took.as_millis() as u64 >= spike_ms {
            self.spike(if is_fast { "fast-command" } else { "command" }, took.as_millis() as u64);
        }
        let took_us = took.as_micros() as u64;
        (took_us >= REPORTED_US || slow_us >= 0 && took_us >= slow_us as u64).then_some(took_us)
    }

    /// Whether a command that took `us` microseconds belongs in the slow log.
    pub fn is_slow(&self, us: u64) -> bool {
        u64::try_from(self.slow_us.load(Relaxed)).is_ok_and(|slow_us| us >= slow_us)
    }

    /// Whether even cheap commands are timed.
    #[inline]
    pub fn times_all(&self) -> bool {
        self.which.load(Relaxed) == ALL
    }

    fn spike(&self, kind: &'static str, ms: u64) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let mut all = self.spikes.lock();
        let spikes = all.entry(kind).or_default();
        spikes.longest_ms = spikes.longest_ms.max(ms);
        match spikes.latest.back_mut().filter(|(second, _)| *second == now) {
            Some((_, longest)) => *longest = ms.max(*longest),
            None => spikes.latest.push_back((now, ms)),
        }
        if spikes.latest.len() > SPIKES_MAX {
            spikes.latest.pop_front();
        }
    }

    /// The spikes by kind.
    pub fn spikes(&self) -> BTreeMap<&'static str, Spikes> {
        self.spikes.lock().clone()
    }

    /// Forgets the spikes of some kinds, or of all if none is named. Returns how many kinds had any.
    pub fn forget(&self, kinds: &[&[u8]]) -> usize {
        let mut all = self.spikes.lock();
        let before = all.len();
        all.retain(|kind, _| !(kinds.is_empty() || kinds.contains(&kind.as_bytes())));
        before - all.len()
    }
}

/// The latency histogram of a command. Allocated on the first call.
#[derive(Debug, Default)]
pub struct Histogram(PerCore<Buckets>);

struct Buckets([AtomicU64; BUCKETS]);

impl Default for Buckets {
    fn default() -> Self {
        Self([const { AtomicU64::new(0) }; BUCKETS])
    }
}

impl Histogram {
    /// Adds `calls` calls that took `ns` nanoseconds each.
    #[inline]
    pub fn add(&self, ns: u64, calls: u64) {
        let ns = ns.max(STEPS as u64);
        let doublings = ns.ilog2() as usize;
        let step = (ns >> (doublings - 2)) as usize % STEPS;
        let at = (doublings * STEPS + step).min(BUCKETS - 1);
        self.0.here().0[at].fetch_add(calls, Relaxed);
    }

    /// Moves one call from the fastest non-empty bucket to that of `ns`. Used for a call that seemed fast because its
    /// own task only waited for it.
    pub fn correct(&self, ns: u64) {
        // Other threads correct and reset, too, so a count must never be taken below zero.
        let mut counts = self.0.here().0.iter();
        counts.any(|count| count.try_update(Relaxed, Relaxed, |calls| calls.checked_sub(1)).is_ok());
        self.add(ns, 1);
    }

    /// Forgets all calls.
    pub fn reset(&self) {
        self.0.used().flat_map(|buckets| &buckets.0).for_each(|bucket| bucket.store(0, Relaxed));
    }

    /// The exclusive upper bound in nanoseconds and the count of each non-empty bucket.
    pub fn filled(&self) -> impl Iterator<Item = (u64, u64)> {
        let sum = |at: usize| self.0.used().map(|buckets| buckets.0[at].load(Relaxed)).sum();
        let used = if self.0.used().next().is_some() { BUCKETS } else { 0 };
        (0..used).map(move |at| (end_of(at), sum(at))).filter(|(_, count)| *count > 0)
    }

    /// The cumulative histogram over power-of-two buckets: the upper bound in microseconds and the number of calls up
    /// to it. Empty buckets are omitted.
    pub fn doublings(&self) -> Vec<(u64, u64)> {
        let (mut all, mut sum) = (Vec::<(u64, u64)>::new(), 0);
        for (ns, count) in self.filled() {
            sum += count;
            let end = ns.next_power_of_two().max(1024);
            // Redis shows the upper end of its own bucket at this place.
            let us = (end + end / 128 - 1) / 1000;
            match all.last_mut().filter(|(last, _)| *last == us) {
                Some((_, reached)) => *reached = sum,
                None => all.push((us, sum)),
            }
        }
        all
    }

    /// The latency percentile in nanoseconds, rounded up by at most a quarter.
    pub fn percentile(&self, percent: f64) -> u64 {
        let wanted = self.filled().map(|(_, count)| count).sum::<u64>() as f64 * percent / 100.0;
        let mut sum = 0;
        let reached = self.filled().find(|(_, count)| {
            sum += count;
            sum as f64 >= wanted
        });
        reached.map_or(0, |(ns, _)| ns)
    }
}

/// The end of a bucket in nanoseconds.
fn end_of(at: usize) -> u64 {
    let (doublings, step) = (at / STEPS, at % STEPS);
    ((STEPS + step + 1) as u64) << doublings >> 2
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn times_fall_into_buckets_that_grow_with_them() {
        let histogram = Histogram::default();
        assert_eq!((histogram.percentile(50.0), histogram.doublings()), (0, Vec::new()));
        for (ns, calls) in [(1, 10), (900, 50), (1500, 30), (40_000, 9), (2_000_000, 1)] {
            histogram.add(ns, calls);
        }
        assert_eq!(histogram.doublings(), [(1, 60), (2, 90), (66, 99), (2113, 100)]);
        for (percent, ns) in [(50.0, 900), (90.0, 1500), (99.0, 40_000), (100.0, 2_000_000)] {
            let found = histogram.percentile(percent);
            assert!(found >= ns && found <= ns + ns / 4 + 1, "{percent} %: {found}");
        }
        histogram.correct(5_000_000);
        assert_eq!(histogram.doublings()[0].1, 59);
        assert!(histogram.percentile(100.0) >= 5_000_000);
        histogram.reset();
        assert_eq!(histogram.percentile(100.0), 0);
    }

    #[test]
    fn cheap_commands_are_timed_only_with_a_low_threshold() {
        let timing = Timing::default();
        timing.set(10_000, 0);
        assert!(timing.begin(false).is_none() && timing.begin(true).is_some());
        timing.set(-1, 100);
        assert!(timing.begin(false).is_none() && timing.begin(true).is_some());
        timing.set(0, 0);
        assert!(timing.end(timing.begin(false).unwrap(), true).is_some());
    }

    #[test]
    fn the_longest_spike_of_a_second_counts() {
        let timing = Timing::default();
        timing.set(-1, 100);
        let begun = Instant::now().checked_sub(Duration::from_millis(250)).unwrap();
        assert!(timing.end(begun, false).is_some_and(|us| !timing.is_slow(us)), "it is a spike, but nothing is slow");
        timing.spike("command", 1);
        let spikes = &timing.spikes()["command"];
        assert!(spikes.longest_ms >= 250 && spikes.latest.len() <= 2);
        assert_eq!((timing.forget(&[b"x"]), timing.forget(&[]), timing.forget(&[])), (0, 1, 0));
    }
}
