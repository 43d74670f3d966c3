//! Access counting for the frequency-based eviction policies.
//!
//! These policies keep no order of items: a chunk holds a coarser last access time and a count. The victim is the worst
//! of a small random sample; a heap would cost more memory than an exact order is worth.
//!
//! - LFU is that of Redis (<https://redis.io/docs/latest/develop/reference/eviction/#the-new-lfu-mode>): an 8-bit
//!   counter that grows logarithmically and decays with time. If counters are equal, the item that was idle for longer
//!   is evicted.
//! - GDSF weighs size against use, after Greedy-Dual-Size-Frequency (Cherkasova, HP Labs 1998): the fewer hits per
//!   byte, the sooner an item is evicted. The original ages items by a clock that runs with evictions; here, the idle
//!   time does that, as in Hyperbolic caching (Blankstein et al., USENIX ATC 2017), so no item's priority has to be
//!   stored. The item with the highest idle time x size / hits is evicted. Of items of one size, those read only once,
//!   as by a scan, go first.

use super::recency::{AccessTracking, COARSE};
use larder_base::clock::{TICKS_PER_MS, Tick};

/// How many items a sample has. Redis takes 5; more than 16 hardly improve the choice.
pub(super) const SAMPLES: usize = 16;
/// A new item starts with this counter, so that it is not evicted at once.
const INITIAL: u8 = 5;
const MINUTE_MS: u64 = 60_000;

/// The parameters of the LFU counter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LfuParameters {
    /// The larger this is, the more uses it takes to saturate the counter (`lfu-log-factor`).
    pub log_factor: u32,
    /// The counter loses 1 each time an item was idle for this many minutes; 0: it never decays (`lfu-decay-time`).
    pub decay_minutes: u32,
}

impl Default for LfuParameters {
    fn default() -> Self {
        Self { log_factor: 10, decay_minutes: 1 }
    }
}

impl LfuParameters {
    /// The present value of a counter that was `count` when the item was last used, `idle` ticks ago.
    pub(crate) fn counter(self, count: u16, idle: Tick) -> u8 {
        let periods = (idle / (MINUTE_MS * TICKS_PER_MS)).checked_div(u64::from(self.decay_minutes));
        (count as u8).saturating_sub(periods.unwrap_or(0).min(255) as u8)
    }

    /// The LFU eviction score. The item with the highest score is evicted first.
    pub(super) fn eviction_score(self, count: u16, idle: Tick) -> f64 {
        // The idle time only decides between equal counters: its term is less than one step.
        f64::from(u8::MAX - self.counter(count, idle)) + idle as f64 / (1u64 << 52) as f64
    }

    /// Whether a use increments the counter; the probability is 1 / ((counter - initial value) x factor + 1).
    fn counts(self, counter: u8, random: u64) -> bool {
        let odds = u64::from(counter.saturating_sub(INITIAL)) * u64::from(self.log_factor) + 1;
        counter < u8::MAX && (u128::from(random) * u128::from(odds)) >> 64 == 0
    }
}

/// The count of a new item.
pub(crate) fn new_count(tracking: AccessTracking) -> u16 {
    match tracking {
        AccessTracking::Counter => u16::from(INITIAL),
        AccessTracking::Hits | AccessTracking::Density => 1,
        AccessTracking::Order | AccessTracking::Nothing => 0,
    }
}

/// The count after one more use, `idle` ticks after the last one.
pub(crate) fn used(tracking: AccessTracking, count: u16, idle: Tick, lfu: LfuParameters, random: u64) -> u16 {
    match tracking {
        AccessTracking::Counter => {
            let counter = lfu.counter(count, idle);
            u16::from(counter + u8::from(lfu.counts(counter, random)))
        }
        AccessTracking::Hits => count.saturating_add(1),
        AccessTracking::Density => (count + 1).min(u8::MAX.into()),
        AccessTracking::Order | AccessTracking::Nothing => count,
    }
}

/// The GDSF eviction score. The item with the highest score is evicted first.
pub(super) fn gdsf(hits: u16, idle: Tick, bytes: usize) -> f64 {
    (idle as f64 / COARSE as f64 + 1.0) * bytes as f64 / f64::from(hits.max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_counter_is_as_redis_documents_it() {
        // From the table in redis.conf: the counter after a number of hits, by factor.
        for (log_factor, hits, expected) in
            [(0, 100, 104..=255), (1, 1000, 40..=60), (10, 100, 8..=12), (10, 1000, 15..=21), (100, 100_000, 40..=58)]
        {
            let lfu = LfuParameters { log_factor, decay_minutes: 1 };
            let mut count = new_count(AccessTracking::Counter);
            let mut random = 1u64;
            for _ in 0..hits {
                random = larder_base::random::mix(random);
                count = used(AccessTracking::Counter, count, 0, lfu, random);
            }
            assert!(expected.contains(&count), "factor {log_factor}: {count} after {hits}");
        }
    }

    #[test]
    fn the_counter_decays_with_idle_time() {
        let minute = MINUTE_MS * TICKS_PER_MS;
        let lfu = LfuParameters { log_factor: 10, decay_minutes: 2 };
        assert_eq!(lfu.counter(100, minute * 2 - 1), 100);
        assert_eq!(lfu.counter(100, minute * 2), 99);
        assert_eq!(lfu.counter(100, Tick::MAX), 0);
        assert_eq!(LfuParameters { decay_minutes: 0, ..lfu }.counter(100, Tick::MAX), 100);
    }

    #[test]
    fn the_worst_are_the_rare_the_idle_and_the_big() {
        let lfu = LfuParameters::default();
        assert!(lfu.eviction_score(5, 0) > lfu.eviction_score(12, 0));
        assert!(lfu.eviction_score(5, 90_000) > lfu.eviction_score(5, 80_000));
        let ticks = 1_000_000;
        assert!(gdsf(2, ticks, 100) > gdsf(200, ticks, 100));
        assert!(gdsf(2, ticks, 200) > gdsf(2, ticks, 100));
        assert!(gdsf(2, ticks + 100_000, 100) > gdsf(2, ticks, 100));
        assert_eq!(used(AccessTracking::Hits, u16::MAX, 0, lfu, 0), u16::MAX);
    }
}
