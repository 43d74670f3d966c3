//! Latency histograms of command groups in Prometheus's form: cumulative buckets whose counts never decrease.

use super::timing::Histogram;
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// The first bound is 256 ns, each other one twice the bound before it, and the last one about a second.
const BOUNDS: usize = 23;

/// A cumulative latency histogram.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Durations([u64; BOUNDS + 1]);

impl Durations {
    /// Each bucket's upper bound in nanoseconds, and the number of calls that took at most that long.
    pub fn buckets(&self) -> impl Iterator<Item = (u64, u64)> {
        (0..BOUNDS).map(|at| (bound_ns(at), self.0[at]))
    }

    /// The number of all calls.
    pub fn calls(&self) -> u64 {
        self.0[BOUNDS]
    }

    fn add(&mut self, histogram: &Histogram) {
        for (end_ns, calls) in histogram.filled() {
            let first = (0..BOUNDS).find(|at| bound_ns(*at) >= end_ns).unwrap_or(BOUNDS);
            self.0[first..].iter_mut().for_each(|sum| *sum += calls);
        }
    }
}

fn bound_ns(at: usize) -> u64 {
    256 << at
}

/// The histogram last reported for each group.
#[derive(Debug, Default)]
pub(super) struct LastReport(Mutex<BTreeMap<&'static str, Durations>>);

impl LastReport {
    /// Sums the histograms of a group. [`Histogram::correct`] moves calls to slower buckets, so a bucket may fall below
    /// its last reported count. Prometheus would treat that as a counter reset, so the reported count is held until the
    /// bucket exceeds it.
    pub fn next<'a>(&self, group: &'static str, histograms: impl Iterator<Item = &'a Histogram>) -> Durations {
        let mut all = self.0.lock();
        let mut now = Durations::default();
        histograms.for_each(|histogram| now.add(histogram));
        let reported = all.entry(group).or_default();
        reported.0.iter_mut().zip(now.0).for_each(|(reported, now)| *reported = now.max(*reported));
        *reported
    }

    /// Must be called after the histograms have been reset.
    pub fn forget(&self) {
        self.0.lock().clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_are_added_up_and_never_become_fewer() {
        let (quick, slow, reported) = (Histogram::default(), Histogram::default(), LastReport::default());
        quick.add(200, 10);
        quick.add(700, 5);
        slow.add(5_000_000_000, 1);
        let next = || reported.next("string", [&quick, &slow].into_iter());
        let calls = |durations: Durations| durations.buckets().map(|(_, calls)| calls).collect::<Vec<_>>();
        assert_eq!(next().buckets().take(4).collect::<Vec<_>>(), [(256, 10), (512, 10), (1024, 15), (2048, 15)]);
        assert_eq!((next().calls(), next().buckets().last()), (16, Some((1_073_741_824, 15))));
        quick.correct(3000);
        assert_eq!(calls(next())[..5], [10, 10, 15, 15, 15], "a short call was in fact a longer one");
        quick.add(200, 2);
        assert_eq!((calls(next())[0], next().calls()), (11, 18));
        quick.reset();
        reported.forget();
        assert_eq!((calls(next())[0], next().calls()), (0, 1));
    }
}
