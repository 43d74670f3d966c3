//! Fragmentation: resident memory beyond the limit that no account explains (decision 0016). After the sizes of values
//! have changed, pages remain that hold a single old value, and only eviction empties them.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// Resident memory may exceed the limit by 1/64 of it before the excess counts.
const SLACK_DIVISOR: usize = 64;
/// The minimum slack, so that a small node does not evict because of noise.
const SLACK_BYTES_MIN: usize = 2 * 1024 * 1024;
/// The excess that counts changes by at most 1/64 of the limit per measurement, since freed memory returns to the
/// system only a moment later.
const STEP_DIVISOR: usize = 64;
/// Consecutive measurements that may show an excess before it counts. The allocator returns memory within four.
const TOO_LARGE_MAX: usize = 6;

#[derive(Default)]
pub(super) struct Fragmentation {
    bytes: AtomicUsize,
    /// How many measurements in a row found too much resident memory.
    too_large: AtomicUsize,
}

impl Fragmentation {
    #[inline]
    pub fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    /// Takes a measurement, and counts at most `bytes_max` from now on. Returns true if freed memory should be
    /// returned to the system at once.
    pub fn record(&self, resident: usize, limit: usize, bytes_max: usize) -> bool {
        let (slack, step) = ((limit / SLACK_DIVISOR).max(SLACK_BYTES_MIN), limit / STEP_DIVISOR);
        // Hysteresis: nothing changes between the two bounds. Eviction frees a page only when it empties it, so
        // resident memory follows late and not in proportion.
        let (least, most) = (limit.saturating_add(slack / 2), limit.saturating_add(slack));
        let too_large = if resident > most { self.too_large.load(Relaxed) + 1 } else { 0 };
        self.too_large.store(too_large, Relaxed);
        let bytes = match too_large > TOO_LARGE_MAX {
            true => self.bytes() + (resident - most).min(step),
            false => self.bytes().saturating_sub(least.saturating_sub(resident).min(step)),
        };
        self.bytes.store(bytes.min(bytes_max), Relaxed);
        resident > least
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lasting_excess_counts_until_it_is_given_back() {
        let (fragmentation, limit) = (Fragmentation::default(), 256 << 20);
        let after = |times: usize, resident| {
            let results: Vec<_> = (0..times).map(|_| fragmentation.record(resident, limit, limit / 8)).collect();
            (results.contains(&true), fragmentation.bytes())
        };
        assert_eq!(after(100, limit + limit / SLACK_DIVISOR), (true, 0), "that much is allowed");
        assert_eq!(after(TOO_LARGE_MAX, 2 * limit), (true, 0), "it may be given back in a moment");
        assert_eq!(after(1, 2 * limit), (true, limit / STEP_DIVISOR));
        assert_eq!(after(100, 2 * limit), (true, limit / 8));
        assert_eq!(after(100, limit + limit / SLACK_DIVISOR / 2), (false, limit / 8), "between the bounds");
        assert_eq!(after(100, limit), (false, 0));
    }
}
