//! Decides how long an entry waits for memory: as long as evictions free some. It is refused if nothing can be evicted,
//! or if evictions do not free enough.

use super::budget::{LONG_COST_BYTES, MemoryBudget};
use super::demand::Demand;
use crate::partition::Partition;
use std::sync::atomic::Ordering;

/// How long an entry waits while evictions make no progress.
const PROGRESS_TIMEOUT_NS: u64 = 1_000_000_000;
/// The timeout if nothing is left to evict: log compaction may still free memory.
const HOPELESS_NS: u64 = PROGRESS_TIMEOUT_NS / 4;
/// How long an entry waits for followers that lag, or for an eviction that is slow to commit, before its timeout
/// begins. Keys are then evicted for those followers, too.
const PATIENCE_NS: u64 = 2_000_000_000;
/// Progress means that free memory has grown by at least 1/16 of what the entry needs.
const PROGRESS_DIVISOR: u64 = 16;

/// An entry that waits for memory.
#[derive(Debug)]
pub(crate) struct MemoryWait {
    _demand: Demand,
    cost: usize,
    /// The most memory that was free so far, and the boot time of the last progress.
    most_free: u64,
    since_ns: u64,
    begun_ns: u64,
}

/// The decision on an entry that needs memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// It may be proposed. This many bytes are reserved for it, to be given back when it is applied.
    Goes(usize),
    /// It waits, since evictions may free enough.
    Waits,
    /// There is not enough memory, and there will not be.
    Refused,
}

impl MemoryBudget {
    /// Decides on an entry of `bytes` in `commands` for `partition`. `memory_wait` keeps the state of its wait between
    /// calls.
    pub(crate) fn judge(
        &self,
        partition: &Partition,
        bytes: usize,
        commands: u32,
        memory_wait: &mut Option<MemoryWait>,
        now_ns: u64,
    ) -> Verdict {
        let cost = self.cost(bytes, commands);
        if self.take(partition, cost, now_ns) {
            *memory_wait = None;
            return Verdict::Goes(cost);
        }
        let may_evict =
            self.may_be_freed() && !memory_wait.as_ref().is_some_and(|it| self.is_in_vain(partition, it, now_ns));
        let may_get_memory = may_evict || self.awaits_compression() || self.awaits_followers(now_ns);
        if !may_get_memory || self.is_beyond_limit(bytes) {
            *memory_wait = None;
            return Verdict::Refused;
        }
        let here = self.free_bytes();
        let free = partition.peer_memory.free_bytes(now_ns).map_or(here, |replicas| replicas.min(here));
        let waits = match memory_wait {
            Some(waits) if waits.cost == cost => waits,
            // Sub-batches have joined the entry or left it since the last call.
            _ => {
                let (most_free, since_ns, begun_ns) =
                    memory_wait.as_ref().map_or((free, now_ns, now_ns), |it| (it.most_free, it.since_ns, it.begun_ns));
                let _demand = self.demand(cost, now_ns);
                memory_wait.insert(MemoryWait { _demand, cost, most_free, since_ns, begun_ns })
            }
        };
        if free >= waits.most_free + (cost as u64 / PROGRESS_DIVISOR).max(1) {
            (waits.most_free, waits.since_ns) = (free, now_ns);
        }
        if now_ns >= waits.begun_ns + PATIENCE_NS {
            self.impatient_until_ns.store(now_ns + PROGRESS_TIMEOUT_NS, Ordering::Relaxed);
        } else if self.awaits_followers(now_ns) || self.eviction_fence.has_evictions() {
            waits.since_ns = now_ns;
        }
        // An earlier wait may have shown that evictions do not help another replica's node.
        let is_hopeless = here == free && self.found_nothing_since(waits.since_ns)
            || waits.since_ns < self.futile_until_ns.load(Ordering::Relaxed);
        if now_ns.saturating_sub(waits.since_ns) < if is_hopeless { HOPELESS_NS } else { PROGRESS_TIMEOUT_NS } {
            return Verdict::Waits;
        }
        *memory_wait = None;
        self.futile_until_ns.store(now_ns + PROGRESS_TIMEOUT_NS, Ordering::Relaxed);
        // `cost` includes the log's part, which compaction frees again. So it is enough if the items fit.
        if free >= bytes as u64 {
            self.take_anyway(cost);
            return Verdict::Goes(cost);
        }
        Verdict::Refused
    }

    /// Whether a small entry waits for a node that has only unevictable items left, and so fares as under `noeviction`.
    fn is_in_vain(&self, partition: &Partition, wait: &MemoryWait, now_ns: u64) -> bool {
        if wait.cost > LONG_COST_BYTES || !self.leads_no_victims_since(wait.since_ns) {
            return false;
        }
        let mut is_exhausted = self.free_bytes() < wait.cost as u64 && self.is_exhausted(|| now_ns);
        partition
            .peer_memory
            .each(now_ns, |it| is_exhausted |= it.memory.is_exhausted && it.memory.free < wait.cost as u64);
        is_exhausted
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::Role;
    use crate::partition::memory::peers::ReportedMemory;
    use larder_base::ids::{NodeNo, PartitionId};
    use larder_keyspace::HashSeed;
    use std::sync::Arc;

    const MIB: usize = 1 << 20;

    fn full(evicts: bool) -> (Arc<Partition>, Arc<MemoryBudget>) {
        let partition = Arc::new(Partition::new(PartitionId(0), HashSeed([1; 16]), Role::Leader));
        let budget = MemoryBudget::new(&crate::partition::PartitionTable::new([Arc::clone(&partition)]));
        budget.set_evicts(evicts);
        budget.set_limit_bytes(100 * MIB);
        budget.set_overhead_bytes(100 * MIB);
        (partition, budget)
    }

    #[test]
    fn an_entry_waits_while_eviction_makes_progress() {
        let (partition, budget) = full(true);
        let mut memory_wait = None;
        let mut judge = |now_ns| budget.judge(&partition, 10 * MIB, 1, &mut memory_wait, now_ns);
        assert_eq!(judge(0), Verdict::Waits);
        for step in 1..10 {
            // Each time it has almost waited too long.
            budget.set_overhead_bytes((100 - 2 * step) * MIB);
            assert_eq!(judge(step as u64 * (PROGRESS_TIMEOUT_NS - 1)), Verdict::Waits);
        }
        budget.set_overhead_bytes(79 * MIB);
        let cost = budget.cost(10 * MIB, 1);
        assert_eq!(judge(100 * PROGRESS_TIMEOUT_NS), Verdict::Goes(cost));
        assert_eq!(budget.free_bytes() as usize, 21 * MIB - cost);
        assert!(memory_wait.is_none() && budget.demand_bytes() == 0);
    }

    #[test]
    fn an_entry_waits_for_a_follower_that_lags_before_its_timeout_begins() {
        let (partition, budget) = full(true);
        budget.set_overhead_bytes(0);
        let mut memory_wait = None;
        let mut judge = |now_ns| {
            let memory = ReportedMemory { free: 0, demand: 0, applied: 0, is_compressing: true, is_exhausted: false };
            partition.peer_memory.note_report(NodeNo(2), memory, now_ns);
            (budget.judge(&partition, MIB, 1, &mut memory_wait, now_ns), budget.shortfall_bytes(now_ns) > 0)
        };
        assert_eq!(judge(0), (Verdict::Waits, false));
        assert_eq!(judge(PATIENCE_NS - 1), (Verdict::Waits, false));
        assert_eq!(judge(PATIENCE_NS), (Verdict::Waits, true), "keys are evicted after all");
        assert_eq!(judge(PATIENCE_NS + PROGRESS_TIMEOUT_NS).0, Verdict::Refused);
    }

    #[test]
    fn an_entry_waits_for_an_eviction_in_flight() {
        let ((partition, budget), mut memory_wait) = (full(true), None);
        let _in_flight = budget.eviction_fence.token();
        let judge = |now_ns| budget.judge(&partition, MIB, 1, &mut memory_wait, now_ns);
        let times = [0, PATIENCE_NS - 1, PATIENCE_NS + PROGRESS_TIMEOUT_NS];
        assert_eq!(times.map(judge), [Verdict::Waits, Verdict::Waits, Verdict::Refused]);
    }

    #[test]
    fn a_small_entry_does_not_wait_for_an_exhausted_replica() {
        for (is_exhausted, verdict) in [(false, Verdict::Waits), (true, Verdict::Refused)] {
            let ((partition, budget), mut memory_wait) = (full(true), None);
            budget.set_overhead_bytes(0);
            let memory = ReportedMemory { free: 0, demand: 0, applied: 0, is_compressing: false, is_exhausted };
            partition.peer_memory.note_report(NodeNo(2), memory, 0);
            let mut judge = |now_ns| budget.judge(&partition, 100, 1, &mut memory_wait, now_ns);
            assert_eq!([judge(1), judge(2)], [Verdict::Waits; 2], "its report may be older than a victim");
            budget.nothing_led_ns.store(3, Ordering::Relaxed);
            assert_eq!(judge(4), verdict);
        }
    }

    #[test]
    fn an_entry_is_refused_if_nothing_can_be_evicted() {
        let (partition, budget) = full(true);
        let mut memory_wait = None;
        let mut judge = |bytes, now_ns| budget.judge(&partition, bytes, 1, &mut memory_wait, now_ns);
        assert_eq!(judge(101 * MIB, 0), Verdict::Refused, "at once");
        assert_eq!(judge(MIB, 1), Verdict::Waits);
        budget.found_nothing(1);
        assert_eq!(judge(MIB, 1 + HOPELESS_NS), Verdict::Waits, "that was seen before it came");
        budget.found_nothing(2);
        assert_eq!(judge(MIB, HOPELESS_NS), Verdict::Waits, "a log may be compacted");
        assert_eq!(judge(MIB, 1 + HOPELESS_NS), Verdict::Refused);
        let later_ns = 10 * PROGRESS_TIMEOUT_NS;
        assert_eq!(judge(MIB, later_ns), Verdict::Waits);
        assert_eq!(judge(MIB, later_ns + HOPELESS_NS), Verdict::Waits);
        assert_eq!(judge(MIB, later_ns + PROGRESS_TIMEOUT_NS), Verdict::Refused);
        assert_eq!(judge(MIB, later_ns + PROGRESS_TIMEOUT_NS), Verdict::Waits);
        assert_eq!(judge(MIB, later_ns + PROGRESS_TIMEOUT_NS + HOPELESS_NS), Verdict::Refused, "the next one is quick");
        // The item fits; the log will be compacted.
        budget.set_overhead_bytes(39 * MIB);
        assert_eq!(judge(60 * MIB, 2 * later_ns), Verdict::Waits);
        assert!(matches!(judge(60 * MIB, 2 * later_ns + PROGRESS_TIMEOUT_NS), Verdict::Goes(_)));
        let (partition, budget) = full(false);
        assert_eq!(budget.judge(&partition, MIB, 1, &mut None, 0), Verdict::Refused);
    }
}
