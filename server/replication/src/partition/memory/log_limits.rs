//! How large Raft logs and their entries may grow, given the memory budget.

use super::budget::MemoryBudget;

/// The compaction threshold of a group's log, however large the partition is.
const LOG_BYTES_MAX: usize = 5 * 1024 * 1024;
/// The compaction threshold for the smallest partitions, if memory has no limit.
const LOG_BYTES_SMALL: usize = 512 * 1024;
/// The compaction threshold under the lowest memory limit.
const LOG_BYTES_MIN: usize = 36 * 1024;
/// A log may take 1/8 of the size of its partition: a long log can save a replica that lags from needing a snapshot of
/// the whole partition.
const LOG_PARTITION_DIVISOR: usize = 8;
/// All logs together may take 1/16 of the limit before they are compacted.
const LOG_LIMIT_DIVISOR: usize = 16;
/// Bounds of the bytes that fill a log entry. On a fast network, one log carries hundreds of megabytes a second in
/// entries of the upper size, and a third of that in entries of 64 KiB.
const ENTRY_BYTES_MAX: usize = 1024 * 1024;
const ENTRY_BYTES_MIN: usize = 64 * 1024;
/// With a memory limit, an entry is full at 1/8 of the reserve.
const ENTRY_RESERVE_DIVISOR: usize = 8;
/// How much log is retained for replicas that still need it: normally the second size. With a memory limit, it is 1/8
/// of the limit, between the first size and the second: a stalled replica must not push out cached items. Without a
/// limit, it is a quarter of the partition, between the second size and the third.
const LOG_BYTES_FOR_REPLICAS_MIN: usize = 16 * 1024 * 1024;
const LOG_BYTES_FOR_REPLICAS: usize = 256 * 1024 * 1024;
const LOG_BYTES_FOR_REPLICAS_MAX: usize = 1024 * 1024 * 1024;

impl MemoryBudget {
    /// The compaction threshold of a group's log, if its partition holds `partition_bytes`.
    pub fn log_bytes_max(&self, partition_bytes: usize) -> usize {
        let worthwhile = (partition_bytes / LOG_PARTITION_DIVISOR).clamp(LOG_BYTES_SMALL, LOG_BYTES_MAX);
        match self.limit_bytes() {
            0 => worthwhile,
            limit => (limit / LOG_LIMIT_DIVISOR / self.partitions.len().max(1)).clamp(LOG_BYTES_MIN, worthwhile),
        }
    }

    /// The size past which a group's log is compacted even if another replica needs it.
    pub(crate) fn log_bytes_for_replicas_max(&self, partition_bytes: usize) -> usize {
        match self.limit_bytes() {
            0 => (partition_bytes / 4).clamp(LOG_BYTES_FOR_REPLICAS, LOG_BYTES_FOR_REPLICAS_MAX),
            limit => (limit / 8).clamp(LOG_BYTES_FOR_REPLICAS_MIN, LOG_BYTES_FOR_REPLICAS),
        }
    }

    /// How much extra log is retained for a node that may be restarting: only while that saves a large snapshot and
    /// evicts no items.
    pub(crate) fn log_bytes_for_absent_max(&self, partition_bytes: usize) -> usize {
        match self.free_bytes() > 2 * self.reserve_bytes() as u64 {
            true => (partition_bytes / 4).min(self.log_bytes_for_replicas_max(partition_bytes)),
            false => 0,
        }
    }

    /// The size at which a log entry takes no more commands: small enough that each entry soon fits the budget.
    pub(crate) fn entry_bytes_max(&self, now_ns: u64) -> usize {
        match self.is_limited(now_ns) {
            true => (self.reserve_bytes() / ENTRY_RESERVE_DIVISOR).clamp(ENTRY_BYTES_MIN, ENTRY_BYTES_MAX),
            false => ENTRY_BYTES_MAX,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::{Partition, Role};
    use larder_base::ids::PartitionId;
    use larder_keyspace::HashSeed;
    use std::sync::Arc;

    #[test]
    fn a_replica_that_stalls_takes_a_small_part_of_a_limit() {
        let budget = MemoryBudget::new(&crate::partition::PartitionTable::new([]));
        assert_eq!([0, 2 << 30, 1 << 40].map(|bytes| budget.log_bytes_for_replicas_max(bytes) >> 20), [256, 512, 1024]);
        for (limit_mib, mib) in [(1, 16), (800, 100), (100_000, 256)] {
            budget.set_limit_bytes(limit_mib << 20);
            assert_eq!(budget.log_bytes_for_replicas_max(1 << 40) >> 20, mib, "{limit_mib} MiB");
        }
    }

    #[test]
    fn an_entry_is_small_beside_the_reserve() {
        let budget = MemoryBudget::new(&crate::partition::PartitionTable::new([]));
        assert_eq!(budget.entry_bytes_max(0), ENTRY_BYTES_MAX);
        for (limit_mib, kib) in [(1, 64), (1024, 128), (100_000, 128)] {
            budget.set_limit_bytes(limit_mib << 20);
            assert_eq!(budget.entry_bytes_max(0), kib << 10, "{limit_mib} MiB");
        }
    }

    #[test]
    fn logs_take_a_part_of_the_limit_and_of_their_partitions() {
        let partitions: Vec<_> =
            (0..4).map(|id| Arc::new(Partition::new(PartitionId(id), HashSeed([1; 16]), Role::Solo))).collect();
        let budget = MemoryBudget::new(&crate::partition::PartitionTable::new(&partitions[..]));
        assert_eq!(budget.log_bytes_max(0), LOG_BYTES_SMALL);
        assert_eq!(budget.log_bytes_max(16 << 20), 2 << 20);
        assert_eq!(budget.log_bytes_max(1 << 30), LOG_BYTES_MAX);
        budget.set_limit_bytes(64 << 20);
        assert_eq!(budget.log_bytes_max(0), LOG_BYTES_SMALL);
        assert_eq!(budget.log_bytes_max(16 << 20), 1 << 20);
        budget.set_limit_bytes(1);
        assert_eq!(budget.log_bytes_max(1 << 30), LOG_BYTES_MIN);
    }
}
