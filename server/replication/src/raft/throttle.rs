//! Throttles outgoing snapshots to protect client latency.
//!
//! Repairs (snapshots for voters, and for partitions that lack replicas) may go faster than rebalancing, and have a
//! separate budget, so that they never wait for it.
//!
//! Unless an operator sets a rate, repairs run at full speed, and rebalancing uses spare capacity. While other load
//! delays its parts, these get smaller ([`part_size`](super::part_size)), and it pauses between them in proportion to
//! the time that the last one took. That time is divided among all snapshots that the node sends or receives.
//!
//! The log is retained while a snapshot is sent. Writers are throttled if it would outgrow its budget before the
//! transfer ends: otherwise it would be compacted, and the snapshot would have to be sent again, forever. The same
//! holds while a follower catches up from the log.

use super::part_size::Urgency;
use larder_base::ids::PartitionId;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

/// Repairs may use this multiple of the configured rate.
pub const REPAIR_RATE_FACTOR: u64 = 4;
/// Without a rate, delayed rebalancing pauses for this multiple of the last part's duration, up to `REST_NS_MAX`.
const RESTS: u64 = 3;
const REST_NS_MAX: u64 = 50_000_000;
/// The longest pause of writers after a log entry.
const WRITERS_REST_MAX: Duration = Duration::from_millis(100);
/// The longest pause between parts: the receiver drops a transfer that stalls.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// Why writers are throttled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    Snapshot,
    Laggard,
}

#[derive(Debug, Default)]
pub struct SnapshotThrottle {
    /// Bytes a second; 0 to use spare capacity.
    rate: AtomicU64,
    /// Partitions that have all their replicas.
    complete: Mutex<BTreeSet<PartitionId>>,
    /// Boot times until which the budgets are spent: for rebalancing, and for repairs.
    spent_ns: [Mutex<u64>; 2],
    /// Bytes a second by which the logs of some partitions may grow.
    log_rates: Mutex<BTreeMap<(PartitionId, Cause), u64>>,
    /// Whether `log_rates` has any, which saves taking its lock.
    slows_writers: AtomicBool,
    /// Number of snapshots that this node is sending.
    sending: AtomicUsize,
}

/// An outgoing snapshot. It may limit the growth of its partition's log, until it is dropped.
pub(super) struct OutgoingSnapshot<'a> {
    throttle: &'a SnapshotThrottle,
    partition: PartitionId,
}

impl OutgoingSnapshot<'_> {
    /// Lets the log grow by `bytes` within `time`.
    pub(super) fn limit(&self, bytes: usize, time: Duration) {
        let rate = (bytes as f64 / time.as_secs_f64().max(0.001)) as u64;
        self.throttle.set_log_rate(self.partition, Cause::Snapshot, Some(rate.max(1)));
    }

    /// Lets it grow at any rate.
    pub(super) fn release(&self) {
        self.throttle.set_log_rate(self.partition, Cause::Snapshot, None);
    }
}

impl Drop for OutgoingSnapshot<'_> {
    fn drop(&mut self) {
        self.throttle.sending.fetch_sub(1, Ordering::Relaxed);
        self.release();
    }
}

impl SnapshotThrottle {
    /// Sets the rate in bytes a second, and which partitions have all their replicas.
    pub fn set(&self, rate: u64, complete: BTreeSet<PartitionId>) {
        self.rate.store(rate, Ordering::Relaxed);
        *self.complete.lock() = complete;
    }

    /// Limits the growth of a log to so many bytes a second, for a follower that lags.
    pub(super) fn limit_for_laggard(&self, partition: PartitionId, rate: Option<usize>) {
        self.set_log_rate(partition, Cause::Laggard, rate.map(|rate| rate as u64));
    }

    fn set_log_rate(&self, partition: PartitionId, cause: Cause, rate: Option<u64>) {
        if rate.is_some() || self.slows_writers.load(Ordering::Relaxed) {
            let mut rates = self.log_rates.lock();
            match rate {
                Some(rate) => rates.insert((partition, cause), rate),
                None => rates.remove(&(partition, cause)),
            };
            self.slows_writers.store(!rates.is_empty(), Ordering::Relaxed);
        }
    }

    pub(super) fn begin(&self, partition: PartitionId) -> OutgoingSnapshot<'_> {
        self.sending.fetch_add(1, Ordering::Relaxed);
        OutgoingSnapshot { throttle: self, partition }
    }

    /// Number of snapshots that this node is sending.
    pub(super) fn sending(&self) -> usize {
        self.sending.load(Ordering::Relaxed)
    }

    /// How long writers must pause after an entry of `bytes`.
    #[inline]
    pub(super) fn writers_rest(&self, partition: PartitionId, bytes: usize) -> Duration {
        if !self.slows_writers.load(Ordering::Relaxed) {
            return Duration::ZERO;
        }
        let causes = (partition, Cause::Snapshot)..=(partition, Cause::Laggard);
        let rate = self.log_rates.lock().range(causes).map(|(_, rate)| *rate).min();
        rate.map_or(Duration::ZERO, |rate| Duration::from_secs_f64(bytes as f64 / rate as f64).min(WRITERS_REST_MAX))
    }

    pub(super) fn lacks_replicas(&self, partition: PartitionId) -> bool {
        !self.complete.lock().contains(&partition)
    }

    /// The urgency of a snapshot, and the pause after a part of `bytes` that started at `begun_ns`. Spare
    /// capacity is divided among `sharers` transfers; `None` if there is enough for all.
    pub(super) fn pause(
        &self,
        is_repair: bool,
        bytes: usize,
        begun_ns: u64,
        now_ns: u64,
        sharers: Option<usize>,
    ) -> (Urgency, Duration) {
        let rate = self.rate.load(Ordering::Relaxed);
        if rate == 0 {
            let rests = sharers.map_or(0, |sharers| (RESTS + 1) * sharers.max(1) as u64 - 1);
            let rest_ns = (rests * now_ns.saturating_sub(begun_ns)).min(REST_NS_MAX);
            return if is_repair {
                (Urgency::Urgent, Duration::ZERO)
            } else {
                (Urgency::Yielding, Duration::from_nanos(rest_ns))
            };
        }
        let rate = if is_repair { rate.saturating_mul(REPAIR_RATE_FACTOR) } else { rate };
        let cost_ns = (bytes as u128 * 1_000_000_000 / u128::from(rate)) as u64;
        let mut spent_ns = self.spent_ns[usize::from(is_repair)].lock();
        // A part that was late for another reason is not charged, and unused budget does not accumulate. A shortened
        // pause leaves no debt.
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
    fn rebalancing_has_one_rate_and_repairs_a_higher_one() {
        let throttle = SnapshotThrottle::default();
        let (moves, lacks) = (PartitionId(1), PartitionId(2));
        throttle.set(1000, [moves].into());
        let pause = |partition, bytes, now_ns| {
            throttle.pause(throttle.lacks_replicas(partition), bytes, now_ns, now_ns, None).1.as_millis()
        };
        assert_eq!(pause(moves, 1000, 0), 1000);
        assert_eq!(pause(moves, 500, 0), 1500, "another one at the same time");
        assert_eq!(pause(lacks, 1000, 0), 250);
        assert_eq!(pause(moves, 1000, 9 * SECOND_NS), 1000, "nothing was saved up");
        assert_eq!(pause(moves, 1_000_000, 9 * SECOND_NS), 5000, "the receiver must not time out");
    }

    #[test]
    fn writers_rest_only_while_a_replica_needs_it() {
        let (throttle, partition) = (SnapshotThrottle::default(), PartitionId(3));
        let rest = |bytes| throttle.writers_rest(partition, bytes).as_millis();
        let rate = throttle.begin(partition);
        assert_eq!(rest(1_000_000), 0);
        rate.limit(100_000_000, Duration::from_secs(10));
        assert_eq!([100_000, 1_000_000, 1_000_000_000].map(rest), [10, 100, 100]);
        assert!(throttle.writers_rest(PartitionId(4), 1_000_000).is_zero());
        assert_eq!(throttle.sending(), 1);
        drop(rate);
        assert_eq!(throttle.sending(), 0);
        assert_eq!(rest(1_000_000), 0);
    }

    #[test]
    fn without_a_rate_rebalancing_leaves_time_to_clients() {
        let throttle = SnapshotThrottle::default();
        let (moves, lacks) = (PartitionId(1), PartitionId(2));
        throttle.set(0, [moves].into());
        let pause = |partition, took_ms: u64| {
            throttle.pause(throttle.lacks_replicas(partition), 1000, 0, took_ms * 1_000_000, Some(1)).1.as_millis()
        };
        assert_eq!([1, 10, 1000].map(|took_ms| pause(moves, took_ms)), [3, 30, 50]);
        assert_eq!(pause(lacks, 1000), 0);
        assert_eq!(throttle.pause(false, 1000, 0, 1_000_000, None), (Urgency::Yielding, Duration::ZERO));
        assert_eq!(
            throttle.pause(throttle.lacks_replicas(moves), 1000, 0, 1_000_000, Some(3)).1.as_millis(),
            11,
            "a twelfth of the time for each of three"
        );
    }
}
