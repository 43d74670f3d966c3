//! Tests of the memory budget.

use super::*;
use crate::partition::Role;
use larder_base::ids::{NodeNo, PartitionId};
use larder_keyspace::HashSeed;

fn reported(free: u64, demand: usize) -> ReportedMemory {
    ReportedMemory { free, demand, applied: 0, is_compressing: false, is_exhausted: false }
}

#[test]
fn a_follower_that_lags_causes_no_further_evictions() {
    const MIB: usize = 1 << 20;
    let partition = Arc::new(Partition::new(PartitionId(0), HashSeed([1; 16]), Role::Leader));
    let (budget, peers) = (MemoryBudget::new(&PartitionTable::new([Arc::clone(&partition)])), &partition.peer_memory);
    budget.set_evicts(true);
    budget.set_limit_bytes(100 * MIB);
    let reserve = budget.reserve_bytes();
    let report = |applied, is_compressing| {
        peers.note_report(NodeNo(2), ReportedMemory { applied, is_compressing, ..reported(0, 0) }, 0);
    };
    report(5, false);
    assert_eq!((budget.shortfall_bytes(0), budget.awaits_followers(0)), (reserve, false));
    (6..206).for_each(|index| peers.note_eviction(index, 100));
    report(5, false);
    assert_eq!((budget.shortfall_bytes(0), budget.awaits_followers(0)), (reserve - 20_000, true));
    report(15, false);
    assert_eq!(budget.shortfall_bytes(0), reserve - 19_000);
    report(205, true);
    assert_eq!((budget.shortfall_bytes(0), budget.awaits_followers(0)), (0, true));
    budget.impatient_until_ns.store(1, Ordering::Relaxed);
    assert_eq!(budget.shortfall_bytes(0), reserve);

    // The follower has memory, but the log is retained for it.
    peers.note_report(NodeNo(2), reported(1 << 30, 0), 1);
    partition.log_account().store(10 * MIB, Ordering::Relaxed);
    budget.set_overhead_bytes(100 * MIB - budget.used_bytes());
    assert_eq!(budget.shortfall_bytes(1), reserve);
    peers.note_backlog(MIB, 1);
    assert_eq!((budget.shortfall_bytes(1), budget.awaits_followers(1)), (0, true));
    assert_eq!(budget.shortfall_bytes(1_000_000_000), reserve, "it no longer responds");
}

#[test]
fn entries_in_flight_count_against_the_smallest_budget() {
    let partition = Arc::new(Partition::new(PartitionId(0), HashSeed([1; 16]), Role::Leader));
    let budget = MemoryBudget::new(&PartitionTable::new([Arc::clone(&partition)]));
    assert!(budget.take(&partition, usize::MAX / 4, 0), "no limit");
    budget.give_back(usize::MAX / 4);
    budget.set_limit_bytes(budget.used_bytes() + 1000);
    assert!(budget.take(&partition, 600, 0));
    assert!(!budget.take(&partition, 600, 0));
    budget.give_back(600);
    assert!(budget.take(&partition, 600, 0));
    budget.give_back(600);
    // Another replica has less, and counts what it is sent only later.
    partition.peer_memory.note_report(NodeNo(2), reported(900, 0), WINDOW_NS);
    partition.peer_memory.note_report(NodeNo(3), reported(300, 0), WINDOW_NS);
    assert!(!budget.take(&partition, 301, WINDOW_NS));
    assert!(budget.take(&partition, 200, WINDOW_NS));
    budget.give_back(200);
    assert!(!budget.take(&partition, 200, 2 * WINDOW_NS));
    assert!(budget.take(&partition, 200, 3 * WINDOW_NS));
    // An unresponsive replica blocks no writes.
    assert!(budget.take(&partition, 500, 1_000 * WINDOW_NS));
}

#[test]
fn an_outdated_report_causes_no_eviction() {
    let [idle, busy] = [0, 1].map(|id| Arc::new(Partition::new(PartitionId(id), HashSeed([1; 16]), Role::Leader)));
    let budget = MemoryBudget::new(&PartitionTable::new([Arc::clone(&idle), Arc::clone(&busy)]));
    budget.set_limit_bytes(1 << 30);
    idle.peer_memory.note_report(NodeNo(2), reported(0, 0), 1);
    assert_eq!(budget.shortfall_bytes(1), budget.reserve_bytes());
    busy.peer_memory.note_report(NodeNo(2), reported(1 << 29, 0), 2);
    assert_eq!(budget.shortfall_bytes(2), 0);
}

#[test]
fn a_lowered_limit_holds_once_the_surplus_has_left() {
    let budget = MemoryBudget::new(&PartitionTable::new([]));
    let limit = 256 << 20;
    budget.set_overhead_bytes(2 * limit);
    budget.set_evicts(true);
    budget.set_limit_bytes(limit);
    let reserve = budget.reserve_bytes();
    assert!(budget.has(reserve) && !budget.has(reserve + 1), "writes go on");
    assert_eq!(budget.shortfall_bytes(0), 0);
    for used in (0..=2 * limit).rev().step_by(reserve / 4) {
        budget.set_overhead_bytes(used);
        let is_above = budget.lower_ceiling();
        assert_eq!(is_above, used + reserve - reserve / 4 > limit, "{used}");
        assert_eq!(
            budget.shortfall_bytes(0),
            if is_above { reserve / 4 } else { (used + reserve).saturating_sub(limit) }
        );
        assert!(budget.free_bytes() >= (reserve / 4 * 3) as u64);
        if !is_above {
            break;
        }
    }
    // The same limit again changes nothing, and without eviction it holds at once.
    budget.set_overhead_bytes(2 * limit);
    budget.set_limit_bytes(limit);
    assert_eq!(budget.free_bytes(), 0);
    budget.set_evicts(false);
    budget.set_limit_bytes(limit / 2);
    assert!(!budget.has(0) && !budget.lower_ceiling());
}

#[test]
fn a_waiting_entry_needs_memory_on_all_replicas() {
    const KIB: usize = 1024;
    let partition = Arc::new(Partition::new(PartitionId(0), HashSeed([1; 16]), Role::Leader));
    let budget = MemoryBudget::new(&PartitionTable::new([Arc::clone(&partition)]));
    budget.set_overhead_bytes(100 * KIB * KIB);
    budget.set_limit_bytes(budget.used_bytes() + 10 * KIB * KIB);
    let reserve = budget.reserve_bytes();
    assert!(reserve < KIB * KIB);
    assert_eq!(budget.shortfall_bytes(0), 0);
    let demand = budget.demand(20 * KIB * KIB, 0);
    assert_eq!(budget.shortfall_bytes(0), 10 * KIB * KIB + reserve / 2);
    assert_eq!(budget.urgent_bytes(0), 0, "others may have older items");
    assert_eq!(budget.urgent_bytes(u64::MAX), 10 * KIB * KIB + reserve / 4);
    drop(demand);
    // At another node an entry waits for more memory than is free there.
    partition.peer_memory.note_report(NodeNo(2), reported(3 * KIB as u64 * KIB as u64, 5 * KIB * KIB), 0);
    assert_eq!(budget.shortfall_bytes(0), 2 * KIB * KIB + reserve / 2);
    assert_eq!(budget.urgent_bytes(0), 0);
}

#[test]
fn client_buffers_evict_a_fraction_at_most() {
    let budget = MemoryBudget::new(&PartitionTable::new([]));
    let limit = 64 << 20;
    budget.set_limit_bytes(limit);
    budget.clients().store(2 * limit, Ordering::Relaxed);
    assert_eq!(budget.used_bytes(), 2 * limit, "nothing can be evicted for it");
    budget.set_evicts(true);
    assert_eq!(budget.used_bytes(), limit / CLIENTS_MAX_DIVISOR);
    assert!(budget.is_full_of_clients());
    budget.record_resident_bytes(limit / 4 * 3 + 2 * limit);
    assert_eq!(budget.used_bytes(), limit / CLIENTS_MAX_DIVISOR, "nor is it held");
    budget.clients().store(1000, Ordering::Relaxed);
    assert_eq!(budget.used_bytes(), 1000);
    assert!(!budget.is_full_of_clients());
}

#[test]
fn what_the_allocator_holds_counts_until_it_is_given_back() {
    let budget = MemoryBudget::new(&PartitionTable::new([]));
    let limit = 256 << 20;
    budget.set_limit_bytes(limit);
    budget.record_resident_bytes(2 * limit);
    assert_eq!(budget.used_bytes(), 0, "nothing may be evicted");
    budget.set_evicts(true);
    budget.record_resident_bytes(limit + limit / SLACK_DIVISOR);
    assert_eq!(budget.used_bytes(), 0, "that much is allowed");
    (0..TOO_LARGE_MAX).for_each(|_| assert!(budget.record_resident_bytes(2 * limit)));
    assert_eq!(budget.used_bytes(), 0, "it may be given back in a moment");
    budget.record_resident_bytes(2 * limit);
    assert_eq!(budget.used_bytes(), limit / HELD_STEP_DIVISOR);
    (0..100).for_each(|_| assert!(budget.record_resident_bytes(2 * limit)));
    assert_eq!(budget.used_bytes(), limit / HELD_MAX_DIVISOR);
    (0..100).for_each(|_| assert!(!budget.record_resident_bytes(limit + limit / SLACK_DIVISOR / 2)));
    assert_eq!(
        budget.used_bytes(),
        limit / HELD_MAX_DIVISOR,
        "nothing changes between half of what is allowed and all"
    );
    (0..100).for_each(|_| assert!(!budget.record_resident_bytes(limit)));
    assert_eq!(budget.used_bytes(), 0);
}
