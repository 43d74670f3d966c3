//! Detects that clients get `OOM` repeatedly. A single refusal, as of an oversized value, needs no operator.

use std::sync::atomic::{AtomicU8, AtomicU64, Ordering::Relaxed};

/// In how many of the last eight samples there must have been refusals.
const SAMPLES_MIN: u32 = 3;

#[derive(Default)]
pub struct Refusals {
    total: AtomicU64,
    /// A bit for each recent sample, which is set if the total had risen.
    recent: AtomicU8,
}

impl Refusals {
    /// Takes the number of `OOM` replies so far. One task calls this once a second.
    pub fn sample(&self, total: u64) {
        let has_risen = self.total.swap(total, Relaxed) < total;
        self.recent.store(self.recent.load(Relaxed) << 1 | u8::from(has_risen), Relaxed);
    }

    pub fn are_repeated(&self) -> bool {
        self.recent.load(Relaxed).count_ones() >= SAMPLES_MIN
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_and_a_reset_of_the_counter_do_not_count() {
        let refusals = Refusals::default();
        let after = |totals: &[u64]| {
            totals.iter().for_each(|total| refusals.sample(*total));
            refusals.are_repeated()
        };
        assert_eq!([after(&[500, 900, 0, 0]), after(&[1]), after(&[1; 4])], [false, true, false]);
    }
}
