//! Integer histograms, used only by openraft.
//!
//! openraft keeps sixteen of them for every Raft group (batch sizes, budgets, latencies) and depends on a crate of this
//! name. The published one computes 26 MB of tables on first use, more than an idle node needs for everything else.
//! This one has what openraft calls and no tables. Remove it, and its `[patch.crates-io]` entry, once a published
//! release has no such tables. openraft always records its histograms, but only exposes them with its `runtime-stats`
//! feature.
//!
//! A histogram counts values in buckets: one for each value below 8, and from there on four for each power of two, all
//! of the same width. A value is reported as the midpoint of its bucket, with an error of at most 12.5 %.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod chart;
#[cfg(test)]
mod tests;

use std::fmt;
use std::marker::PhantomData;

pub use chart::AsciiChart;

/// The base-2 logarithm of the number of buckets per power of two.
const SPLIT_BITS: u32 = 2;

/// A histogram. It allocates nothing while empty, and then 8 bytes per bucket up to the highest in use: at most 2 KB,
/// and about 300 bytes for values up to 1000.
///
/// The type parameter does nothing: openraft writes `Histogram::<()>`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Histogram<T = ()> {
    /// The count of each bucket. The last one is never 0, so that equal contents compare equal.
    counts: Vec<u64>,
    parameter: PhantomData<T>,
}

impl Histogram {
    /// An empty histogram.
    pub fn new() -> Self {
        Self::default()
    }

    /// Counts `value` once.
    pub fn record(&mut self, value: u64) {
        self.record_n(value, 1);
    }

    /// Counts `value` `times` times. Counts saturate instead of overflowing.
    pub fn record_n(&mut self, value: u64, times: u64) {
        if times == 0 {
            return;
        }
        let bucket = bucket_of(value);
        if bucket >= self.counts.len() {
            // Reserve exactly: there are many histograms, and each grows only a few times.
            self.counts.reserve_exact(bucket + 1 - self.counts.len());
            self.counts.resize(bucket + 1, 0);
        }
        self.counts[bucket] = self.counts[bucket].saturating_add(times);
    }

    /// The number of values, and the usual percentiles of them.
    pub fn percentile_stats(&self) -> PercentileStats {
        let samples = self.counts.iter().fold(0, |sum: u64, count| sum.saturating_add(*count));
        let at = |permille| self.percentile(samples, permille);
        PercentileStats {
            samples,
            p0_1: at(1),
            p1: at(10),
            p5: at(50),
            p10: at(100),
            p50: at(500),
            p90: at(900),
            p99: at(990),
            p99_9: at(999),
        }
    }

    /// The approximate value that `permille` ‰ of all `samples` do not exceed; 0 if there are none.
    fn percentile(&self, samples: u64, permille: u64) -> u64 {
        let rank = (u128::from(samples) * u128::from(permille)).div_ceil(1000);
        let mut seen = 0;
        let reached = self.counts.iter().position(|count| {
            seen += u128::from(*count);
            seen >= rank
        });
        reached.map_or(0, |bucket| lowest_of(bucket) + width_of(bucket) / 2)
    }
}

/// The bucket of a value. Its highest bit selects the power of two, and the next `SPLIT_BITS` bits the bucket within
/// it.
fn bucket_of(value: u64) -> usize {
    let dropped = (u64::BITS - value.leading_zeros()).saturating_sub(SPLIT_BITS + 1);
    ((dropped as usize) << SPLIT_BITS) + (value >> dropped) as usize
}

/// The number of low bits that a bucket does not distinguish.
fn dropped_bits(bucket: usize) -> usize {
    (bucket >> SPLIT_BITS).saturating_sub(1)
}

/// The lowest value in a bucket.
fn lowest_of(bucket: usize) -> u64 {
    let dropped = dropped_bits(bucket);
    ((bucket - (dropped << SPLIT_BITS)) as u64) << dropped
}

/// The number of distinct values in a bucket.
fn width_of(bucket: usize) -> u64 {
    1 << dropped_bits(bucket)
}

/// The sample count and percentiles of a histogram. All 0 if it is empty.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PercentileStats {
    /// How many values were counted.
    pub samples: u64,
    /// The 0.1th percentile.
    pub p0_1: u64,
    /// The 1st percentile.
    pub p1: u64,
    /// The 5th percentile.
    pub p5: u64,
    /// The 10th percentile.
    pub p10: u64,
    /// The median.
    pub p50: u64,
    /// The 90th percentile.
    pub p90: u64,
    /// The 99th percentile.
    pub p99: u64,
    /// The 99.9th percentile.
    pub p99_9: u64,
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { samples, p0_1, p1, p5, p10, p50, p90, p99, p99_9 } = self;
        write!(f, "[samples: {samples}, p0.1: {p0_1}, p1: {p1}, p5: {p5}, p10: {p10}, ")?;
        write!(f, "p50: {p50}, p90: {p90}, p99: {p99}, p99.9: {p99_9}]")
    }
}
