//! Limits how fast a node sends copies to others, so that clients notice little of it.
//!
//! Copies that a partition lacks may take more than those that only move, and have a budget of their own, so that they wait for
//! nobody.
//!
//! Unless an operator sets a rate, copies that are missing are sent as fast as can be. One that only moves rests between its pieces,
//! for longer the longer the last piece took. So it takes what clients leave: where processors are busy, pieces take longer, and get
//! smaller, too ([`pieces`](super::pieces)). Then all copies that a node sends or gets share that time.
//!
//! While a copy is sent, the log is kept for it. Writers are slowed down if the log would grow too long before the copy is there:
//! otherwise the log would be cut, and the copy would have to be sent again, for ever.

use super::pieces::Urgency;
use crate::ids::PartitionId;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

/// Copies that are missing may take so many times the rate.
pub const MISSING_SHARE: u64 = 4;
/// Without a rate, a copy that moves rests for so many times as long as its last piece took, but no longer than this.
const RESTS: u64 = 3;
const REST_NS_MAX: u64 = 50_000_000;
/// The longest pause of writers after a log entry.
const WRITERS_REST_MAX: Duration = Duration::from_millis(100);
/// A piece is sent after this time at the latest: the receiver gives up a sender that is silent.
const PAUSE_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub struct Pace {
    /// Bytes a second; 0: what clients leave.
    rate: AtomicU64,
    /// Partitions that have all their copies.
    complete: Mutex<BTreeSet<PartitionId>>,
    /// Boot times at which the budgets are used up: for copies that move, and for those that are missing.
    spent_ns: [Mutex<u64>; 2],
    /// Bytes a second by which the logs of some partitions may grow.
    log_rates: Mutex<BTreeMap<PartitionId, u64>>,
    /// Whether `log_rates` has any, which saves taking its lock.
    slows_writers: AtomicBool,
    /// How many copies this node is sending.
    sending: AtomicUsize,
}

/// A copy that is being sent. It says how fast the log of its partition may grow; any rate is allowed again when this is dropped.
pub(super) struct Sending<'a> {
    pace: &'a Pace,
    partition: PartitionId,
}

impl Sending<'_> {
    /// Lets the log grow by `bytes` within `time`.
    pub(super) fn limit(&self, bytes: usize, time: Duration) {
        let rate = (bytes as f64 / time.as_secs_f64().max(0.001)) as u64;
        self.pace.log_rates.lock().insert(self.partition, rate.max(1));
        self.pace.slows_writers.store(true, Ordering::Relaxed);
    }

    /// Lets it grow at any rate.
    pub(super) fn release(&self) {
        if self.pace.slows_writers.load(Ordering::Relaxed) {
            let mut rates = self.pace.log_rates.lock();
            rates.remove(&self.partition);
            self.pace.slows_writers.store(!rates.is_empty(), Ordering::Relaxed);
        }
    }
}

impl Drop for Sending<'_> {
    fn drop(&mut self) {
        self.pace.sending.fetch_sub(1, Ordering::Relaxed);
        self.release();
    }
}

impl Pace {
    /// Sets the rate in bytes a second, and which partitions have all their copies.
    pub fn set(&self, rate: u64, complete: BTreeSet<PartitionId>) {
        self.rate.store(rate, Ordering::Relaxed);
        *self.complete.lock() = complete;
    }

    pub(super) fn begin(&self, partition: PartitionId) -> Sending<'_> {
        self.sending.fetch_add(1, Ordering::Relaxed);
        Sending { pace: self, partition }
    }

    /// How many copies this node is sending.
    pub(super) fn sending(&self) -> usize {
        self.sending.load(Ordering::Relaxed)
    }

    /// How long writers have to rest after an entry of `bytes`.
    #[inline]
    pub(super) fn writers_rest(&self, partition: PartitionId, bytes: usize) -> Duration {
        if !self.slows_writers.load(Ordering::Relaxed) {
            return Duration::ZERO;
        }
        let rate = self.log_rates.lock().get(&partition).copied();
        rate.map_or(Duration::ZERO, |rate| Duration::from_secs_f64(bytes as f64 / rate as f64).min(WRITERS_REST_MAX))
    }

    /// How a partition is sent, and how long to wait after `bytes` of it, whose sending began at `begun_ns`. `sharers` copies
    /// share what clients leave.
    pub(super) fn pause(
        &self,
        partition: PartitionId,
        bytes: usize,
        (begun_ns, now_ns): (u64, u64),
        sharers: usize,
    ) -> (Urgency, Duration) {
        let rate = self.rate.load(Ordering::Relaxed);
        let is_missing = !self.complete.lock().contains(&partition);
        if rate == 0 {
            let rests = (RESTS + 1) * sharers.max(1) as u64 - 1;
            let rest_ns = (rests * now_ns.saturating_sub(begun_ns)).min(REST_NS_MAX);
            return if is_missing {
                (Urgency::Urgent, Duration::ZERO)
            } else {
                (Urgency::Yielding, Duration::from_nanos(rest_ns))
            };
        }
        let rate = if is_missing { rate.saturating_mul(MISSING_SHARE) } else { rate };
        let cost_ns = (bytes as u128 * 1_000_000_000 / u128::from(rate)) as u64;
        let mut spent_ns = self.spent_ns[usize::from(is_missing)].lock();
        // Nobody pays for a piece that was late for another reason, and nothing is saved up. Nor does a pause that was cut short
        // leave a debt.
        let latest_ns = now_ns + PAUSE_MAX.as_nanos() as u64;
        *spent_ns = ((*spent_ns).max(now_ns) + cost_ns).min(latest_ns);
        (Urgency::Rated, Duration::from_nanos(*spent_ns - now_ns))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND_NS: u64 = 1_000_000_000;

    #[test]
    fn all_copies_that_move_share_the_rate_and_missing_ones_have_more() {
        let pace = Pace::default();
        let (moves, lacks) = (PartitionId(1), PartitionId(2));
        pace.set(1000, [moves].into());
        let pause = |partition, bytes, now_ns| pace.pause(partition, bytes, (now_ns, now_ns), 1).1.as_millis();
        assert_eq!(pause(moves, 1000, 0), 1000);
        assert_eq!(pause(moves, 500, 0), 1500, "another one at the same time");
        assert_eq!(pause(lacks, 1000, 0), 250);
        assert_eq!(pause(moves, 1000, 9 * SECOND_NS), 1000, "nothing was saved up");
        assert_eq!(pause(moves, 1_000_000, 9 * SECOND_NS), 5000, "the receiver must hear something");
    }

    #[test]
    fn writers_rest_only_while_a_copy_needs_it() {
        let (pace, partition) = (Pace::default(), PartitionId(3));
        let rest = |bytes| pace.writers_rest(partition, bytes).as_millis();
        let rate = pace.begin(partition);
        assert_eq!(rest(1_000_000), 0);
        rate.limit(100_000_000, Duration::from_secs(10));
        assert_eq!([100_000, 1_000_000, 1_000_000_000].map(rest), [10, 100, 100]);
        assert!(pace.writers_rest(PartitionId(4), 1_000_000).is_zero());
        assert_eq!(pace.sending(), 1);
        drop(rate);
        assert_eq!(pace.sending(), 0);
        assert_eq!(rest(1_000_000), 0);
    }

    #[test]
    fn without_a_rate_copies_that_move_leave_time_to_clients() {
        let pace = Pace::default();
        let (moves, lacks) = (PartitionId(1), PartitionId(2));
        pace.set(0, [moves].into());
        let pause = |partition, took_ms: u64| pace.pause(partition, 1000, (0, took_ms * 1_000_000), 1).1.as_millis();
        assert_eq!([1, 10, 1000].map(|took_ms| pause(moves, took_ms)), [3, 30, 50]);
        assert_eq!(pause(lacks, 1000), 0);
        assert_eq!(
            pace.pause(moves, 1000, (0, 1_000_000), 3).1.as_millis(),
            11,
            "a twelfth of the time for each of three"
        );
    }
}
