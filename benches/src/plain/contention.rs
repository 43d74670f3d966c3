//! Waits for the partition locks and traffic between cores, from a node's metrics.

use crate::target::Counters;

#[derive(Clone, Copy, Debug, PartialEq, serde::Serialize)]
pub struct Contention {
    /// How often a partition's lock was taken, per operation.
    pub locks: f64,
    /// Share of these in which the lock was not free.
    pub waiting_share: f64,
    /// Average wait in these cases.
    pub wait_us: f64,
    /// Average time for which a lock was held.
    pub hold_us: f64,
    /// How often a core went to sleep, per operation; each time costs a wake-up.
    pub sleeps: f64,
    /// How many sub-batches (one connection's commands for one partition in a batch) went to a Raft group on another
    /// core, per operation. Each wakes that core, and then this one for the reply.
    pub crossings: f64,
}

impl Contention {
    pub fn of(before: &Counters, after: &Counters, operations: u64) -> Self {
        let grown = |name: &str| {
            let of = |counters: &Counters| counters.get(name).copied().unwrap_or(0.0);
            of(after) - of(before)
        };
        let each = |sum: f64, count: f64| if count > 0.0 { sum / count } else { 0.0 };
        let operations = operations as f64;
        let (locks, waits) = (grown("larder_partition_locks_total"), grown("larder_partition_lock_wait_seconds_count"));
        let holds = grown("larder_partition_lock_hold_seconds_count");
        Self {
            locks: locks / operations,
            waiting_share: each(waits, locks),
            wait_us: each(grown("larder_partition_lock_wait_seconds_sum") * 1e6, waits),
            hold_us: each(grown("larder_partition_lock_hold_seconds_sum") * 1e6, holds),
            sleeps: grown("larder_core_sleeps_total") / operations,
            crossings: grown("larder_group_shares_total{core=\"other\"}") / operations,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contention_is_what_grew_an_operation() {
        let counters = |figures: [f64; 6]| -> Counters {
            let names = [
                "larder_partition_locks_total",
                "larder_partition_lock_wait_seconds_count",
                "larder_partition_lock_wait_seconds_sum",
                "larder_partition_lock_hold_seconds_count",
                "larder_partition_lock_hold_seconds_sum",
                "larder_core_sleeps_total",
            ];
            names.iter().map(ToString::to_string).zip(figures).collect()
        };
        let before = counters([10.0, 1.0, 0.5, 2.0, 0.5, 100.0]);
        let after = counters([110.0, 6.0, 0.500_01, 12.0, 0.500_02, 150.0]);
        let contention = Contention::of(&before, &after, 1000);
        assert!((contention.wait_us - 2.0).abs() < 1e-6 && (contention.hold_us - 2.0).abs() < 1e-6, "{contention:?}");
        let rounded = Contention { wait_us: 2.0, hold_us: 2.0, ..contention };
        let expected =
            Contention { locks: 0.1, waiting_share: 0.05, wait_us: 2.0, hold_us: 2.0, sleeps: 0.05, crossings: 0.0 };
        assert_eq!(rounded, expected);
    }
}
