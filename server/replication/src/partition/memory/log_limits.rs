//! How large Raft logs and their entries may grow, given the memory budget.

use super::account::WorkingKind;
use super::budget::MemoryBudget;
use crate::partition::Partition;
use std::sync::atomic::Ordering::Relaxed;

/// The compaction threshold of a group's log, however large the partition is.
const LOG_BYTES_MAX: usize = 5 * 1024 * 1024;
/// The compaction threshold for the smallest partitions, if memory has no limit.
const LOG_BYTES_SMALL: usize = 512 * 1024;
/// The compaction threshold under the lowest memory limit.
pub(super) const LOG_BYTES_MIN: usize = 36 * 1024;
/// A log may take 1/8 of the size of its partition: a long log can save a replica that lags from needing a snapshot of
/// the whole partition.
const LOG_PARTITION_DIVISOR: usize = 8;
/// All logs together may take 1/16 of the limit before they are compacted.
const LOG_LIMIT_DIVISOR: usize = 16;
/// Nor may they take more than 1/256 of the limit beyond what a single log would. So a split costs hardly any keys.
const LOG_GROWTH_DIVISOR: usize = 256;
/// Bounds of the bytes that fill a log entry. On a fast network, one log carries hundreds of megabytes a second in
/// entries of the upper size, and a third of that in entries of 64 KiB.
const ENTRY_BYTES_MAX: usize = 1024 * 1024;
const ENTRY_BYTES_MIN: usize = 64 * 1024;
/// With a memory limit, an entry is full at 1/8 of the reserve.
const ENTRY_RESERVE_DIVISOR: usize = 8;
/// Without a memory limit, a quarter of a partition's size is retained for other replicas: for those that are catching
/// up at least the first size, and for all at most the second.
const LOG_BYTES_FOR_REPLICAS: usize = 256 * 1024 * 1024;
const LOG_BYTES_FOR_REPLICAS_MAX: usize = 1024 * 1024 * 1024;

impl MemoryBudget {
    /// The compaction threshold of a group's log, if its partition holds `partition_bytes`.
    pub fn log_bytes_max(&self, partition_bytes: usize) -> usize {
        let worthwhile = (partition_bytes / LOG_PARTITION_DIVISOR).clamp(LOG_BYTES_SMALL, LOG_BYTES_MAX);
        match self.limit_bytes() {
            0 => worthwhile,
            limit => {
                let all = (limit / LOG_LIMIT_DIVISOR).min(LOG_BYTES_MAX + limit / LOG_GROWTH_DIVISOR);
                let replicas = self.partitions.iter().filter(|partition| !partition.is_absent()).count();
                (all / replicas.max(1)).clamp(LOG_BYTES_MIN, worthwhile)
            }
        }
    }

    /// How much of a partition's log may be retained beyond its threshold for replicas that are catching up.
    pub(crate) fn catch_up_bytes_max(&self, partition: &Partition) -> usize {
        let worthwhile = (partition.memory_bytes() / 4).clamp(LOG_BYTES_FOR_REPLICAS, LOG_BYTES_FOR_REPLICAS_MAX);
        self.left_for(WorkingKind::CatchUpLogs, partition.footprint.catch_up_bytes.load(Relaxed)).unwrap_or(worthwhile)
    }

    /// How much more may be retained for absent replicas.
    pub(crate) fn absent_bytes_max(&self, partition: &Partition) -> usize {
        let worthwhile = (partition.memory_bytes() / 4).min(LOG_BYTES_FOR_REPLICAS_MAX);
        self.left_for(WorkingKind::AbsentLogs, partition.footprint.absent_bytes.load(Relaxed)).unwrap_or(worthwhile)
    }

    /// Whether more is retained than a partition's log, or all logs together, may hold. That includes the entries
    /// that no group claims any more, but that are not purged yet.
    pub(crate) fn are_logs_excessive(&self, partition: &Partition) -> bool {
        let retained = |partition: &Partition| partition.footprint.log_parts().1;
        match self.working_memory().allowance(WorkingKind::CatchUpLogs) {
            Some(allowance) => self.partitions.iter().map(|it| retained(it)).sum::<usize>() > allowance,
            None => retained(partition) > self.catch_up_bytes_max(partition),
        }
    }

    /// What the other partitions leave of an allowance to one that holds `own_bytes` of it.
    fn left_for(&self, kind: WorkingKind, own_bytes: usize) -> Option<usize> {
        let working = self.working_memory();
        Some(working.allowance(kind)?.saturating_sub(working.held(kind).saturating_sub(own_bytes)))
    }

    /// The size at which a log entry takes no more commands: small enough that each entry soon fits the budget.
    pub(crate) fn entry_bytes_max(&self) -> usize {
        match self.is_limited() {
            true => (self.reserve_bytes() / ENTRY_RESERVE_DIVISOR).clamp(ENTRY_BYTES_MIN, ENTRY_BYTES_MAX),
            false => ENTRY_BYTES_MAX,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::Role;
    use larder_base::ids::PartitionId;
    use larder_keyspace::HashSeed;
    use std::sync::Arc;

    #[test]
    fn the_logs_of_a_full_node_compete_for_its_share() {
        let [one, other] = [0, 1].map(|id| Arc::new(Partition::new(PartitionId(id), HashSeed([1; 16]), Role::Solo)));
        let budget = MemoryBudget::new(&crate::partition::PartitionTable::new([Arc::clone(&one), Arc::clone(&other)]));
        let mib = |it| [budget.catch_up_bytes_max(it) >> 20, budget.absent_bytes_max(it) >> 20];
        one.footprint.set(1, 800 << 20);
        assert_eq!(mib(&one), [256, 200]);
        budget.set_limit_bytes(800 << 20);
        assert_eq!(mib(&one), [100, 75]);
        other.footprint.log_bytes.store(50 << 20, Relaxed);
        other.footprint.absent_bytes.store(50 << 20, Relaxed);
        assert_eq!([mib(&one), mib(&other)], [[100, 25], [100, 75]]);
        for (unclaimed_mib, is_excessive) in [(40, false), (60, true)] {
            one.footprint.log_bytes.store(unclaimed_mib << 20, Relaxed);
            assert_eq!(budget.are_logs_excessive(&one), is_excessive);
        }
    }

    #[test]
    fn an_entry_is_small_beside_the_reserve() {
        let budget = MemoryBudget::new(&crate::partition::PartitionTable::new([]));
        assert_eq!(budget.entry_bytes_max(), ENTRY_BYTES_MAX);
        for (limit_mib, kib) in [(1, 64), (1024, 128), (100_000, 128)] {
            budget.set_limit_bytes(limit_mib << 20);
            assert_eq!(budget.entry_bytes_max(), kib << 10, "{limit_mib} MiB");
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
        budget.set_limit_bytes(768 << 20);
        assert_eq!(budget.log_bytes_max(1 << 30), 2 << 20, "four logs take 3 MiB more than one");
        budget.set_limit_bytes(1);
        assert_eq!(budget.log_bytes_max(1 << 30), LOG_BYTES_MIN);
    }
}
