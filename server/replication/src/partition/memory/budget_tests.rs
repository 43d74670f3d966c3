//! Tests of the memory budget of a leader with one follower.

use super::*;
use crate::partition::memory::footprint::SiblingWait;
use crate::partition::memory::report::{MemoryReport, ReportedReplica};
use crate::partition::memory::wait::{HOPELESS_NS, MemoryWait, OVERDRAW_NS, PATIENCE_NS, TIMEOUT_NS, Verdict};
use crate::partition::{Partition, Role};
use crate::raft::inbox::Inbox;
use larder_base::ids::{NodeNo, PartitionId};
use larder_base::map_epoch::PartitionMapEpoch;
use larder_keyspace::collections::limits::Limits;
use larder_keyspace::key_map::{KeyMap, Ownership};
use larder_keyspace::transactions::{Conditions, TransactionId};
use larder_keyspace::{Deadline, HashSeed, KeyspaceShape};

const MIB: usize = 1 << 20;
const FOLLOWER: NodeNo = NodeNo(2);
const HOUR_NS: u64 = 3_600_000_000_000;

struct Leader {
    partition: Arc<Partition>,
    budget: Arc<MemoryBudget>,
    wait: Option<MemoryWait>,
}

impl Leader {
    /// One with this limit and this much data after the entry 1, in MiB.
    fn new(limit: usize, data: usize) -> Self {
        let partition = Arc::new(Partition::new(PartitionId(0), HashSeed([1; 16]), Role::Leader));
        partition.set_proposals(Some(Arc::new(Inbox::default())));
        partition.footprint.followers.lock().push(FOLLOWER);
        let budget = MemoryBudget::new(&PartitionTable::new([Arc::clone(&partition)]));
        budget.set_evicts(true);
        budget.set_limit_bytes(limit * MIB);
        partition.footprint.set(1, data * MIB);
        Self { partition, budget, wait: None }
    }

    fn apply(&self, index: u64, data: usize) {
        self.partition.footprint.set(index, data * MIB);
    }

    fn free_at_follower(&self, now_ns: u64) -> isize {
        self.budget.all_limited_followers()[0].room(&self.budget, now_ns).free / MIB as isize
    }

    fn judge(&mut self, bytes: usize, now_ns: u64) -> Verdict {
        let footprint = &self.partition.footprint;
        let (index, data_bytes) = (footprint.reported_index(), footprint.data_bytes());
        let verdict = self.budget.judge(&self.partition, bytes, 1, &mut self.wait, now_ns);
        // A look at the items has published their real size.
        footprint.set(index, data_bytes);
        verdict
    }

    fn goes(&mut self, bytes: usize, now_ns: u64) -> bool {
        self.judge(bytes, now_ns) == Verdict::Goes(self.budget.cost(bytes, 1))
    }
}

/// The report of a node with room for 100 MiB, whose replica has `data` MiB after the entry `index`.
fn report(index: u64, data: usize) -> MemoryReport {
    let replicas = vec![ReportedReplica { partition: PartitionId(0), index, bytes: data * MIB, oldest: 0 }];
    MemoryReport { data_limit: Some(100 * MIB), reserve: MIB, replicas, ..MemoryReport::default() }
}

/// Bytes that are neither charged nor reserved for entries.
fn free_bytes(budget: &MemoryBudget) -> u64 {
    budget.room().unwrap().free.saturating_sub_unsigned(budget.in_flight_bytes()).max(0) as u64
}

#[test]
fn a_follower_has_the_room_that_it_will_have_after_catching_up() {
    let leader = Leader::new(0, 100);
    leader.budget.note_report(FOLLOWER, report(1, 100), 0);
    assert_eq!(leader.free_at_follower(0), 0);
    for index in 2..200 {
        leader.apply(index, 90);
        leader.budget.note_report(FOLLOWER, report(1, 100), 0);
        assert_eq!(leader.free_at_follower(0), 10, "its stale items do not count");
    }
    leader.budget.note_report(FOLLOWER, report(0, 0), 0);
    assert_eq!(leader.free_at_follower(0), 10, "nor does it count that it has discarded them");
    leader.apply(200, 105);
    assert_eq!(leader.free_at_follower(HOUR_NS), -5, "its limit holds while it is absent");
    leader.partition.footprint.followers.lock().clear();
    assert!(!leader.budget.is_limited(), "but not once it has no replica");
}

#[test]
fn a_lowered_limit_evicts_only_while_its_node_reports_the_progress() {
    let leader = Leader::new(0, 99);
    leader.budget.note_report(FOLLOWER, MemoryReport { surplus: 50 * MIB, ..report(1, 99) }, 0);
    let follower = &leader.budget.all_limited_followers()[0];
    assert_eq!([0, HOUR_NS].map(|now_ns| follower.room(&leader.budget, now_ns).shortfall()), [50 * MIB, 0]);
}

#[test]
fn replicas_may_differ_in_size() {
    let leader = Leader::new(0, 200);
    leader.apply(1000, 300);
    leader.budget.note_report(FOLLOWER, report(7, 80), 0);
    assert_eq!(leader.free_at_follower(0), 20, "it compresses, and is too far behind to compare");
    leader.apply(1001, 50);
    leader.apply(1002, 55);
    let mut larger = report(1001, 60);
    larger.replicas.push(ReportedReplica { partition: PartitionId(9), index: 1, bytes: 30 * MIB, oldest: 5 });
    leader.budget.note_report(FOLLOWER, larger, 0);
    assert_eq!(leader.free_at_follower(0), 0, "it has an index, and another partition that grows alike");
    let follower = &leader.budget.all_limited_followers()[0];
    assert_eq!([0, HOUR_NS].map(|now_ns| follower.oldest_elsewhere(now_ns)), [Some(5), None]);
}

#[test]
fn the_backlog_of_compression_counts_only_while_the_follower_works_on_it() {
    for (is_compressing, later) in [(true, 40), (false, 5)] {
        let leader = Leader::new(0, 60);
        leader.budget.note_report(FOLLOWER, MemoryReport { is_compressing, ..report(1, 95) }, 0);
        assert_eq!([0, HOUR_NS].map(|now_ns| leader.free_at_follower(now_ns)), [5, later], "it is absent");
        leader.apply(1000, 60);
        leader.budget.note_report(FOLLOWER, report(500, 95), 0);
        assert_eq!(leader.free_at_follower(0), later, "it is too far behind to compare");
        leader.budget.note_report(FOLLOWER, MemoryReport { is_compressing, ..report(0, 0) }, 0);
        assert_eq!(leader.free_at_follower(0), later, "it has discarded its items");
    }
}

#[test]
fn leaders_divide_the_room_of_an_absent_follower() {
    let with_another = |index, data| {
        let mut report = report(index, data);
        report.replicas.push(ReportedReplica { partition: PartitionId(9), ..report.replicas[0] });
        report
    };
    let leader = Leader::new(0, 10);
    leader.budget.note_report(FOLLOWER, with_another(1, 10), 0);
    leader.apply(1000, 50);
    assert_eq!(leader.free_at_follower(HOUR_NS), 0);
    leader.budget.note_report(FOLLOWER, with_another(500, 30), 0);
    assert_eq!(leader.free_at_follower(0), 0, "what it has caught up with counts once");
    leader.budget.note_report(FOLLOWER, with_another(1000, 50), 0);
    leader.budget.note_report(FOLLOWER, with_another(2, 1), 0);
    assert_eq!(leader.free_at_follower(0), 49, "nothing is inferred from an old checkpoint");
}

#[test]
fn writes_do_not_wait_for_other_leaders_to_evict_for_an_absent_follower() {
    let mut leader = Leader::new(0, 100);
    leader.budget.note_report(FOLLOWER, report(1, 100), 0);
    let search = Arc::clone(&leader.budget.all_limited_followers()[0].search);
    let searched = |now_ns, finds_others: bool| {
        let result = if finds_others { &search.only_elsewhere_ns } else { &search.none_ns };
        [result, &search.none_led_ns].iter().for_each(|ns| ns.store(now_ns, Ordering::Relaxed));
    };
    assert_eq!(leader.judge(100, 1), Verdict::Waits);
    searched(2, true);
    assert_eq!(leader.judge(100, 3), Verdict::Waits, "one that is present tells the others");
    searched(HOUR_NS, true);
    assert!(leader.goes(100, HOUR_NS));
    leader.budget.give_back(leader.budget.in_flight_bytes());
    leader.budget.has_new_items.store(false, Ordering::Relaxed);
    leader.apply(2, 113);
    assert_eq!(leader.judge(100, HOUR_NS), Verdict::Waits);
    searched(HOUR_NS + 1, true);
    assert_eq!(leader.judge(100, HOUR_NS + 2), Verdict::Refused, "the others may not see this partition grow");
    leader.apply(3, 100);
    assert_eq!(leader.judge(100, 2 * HOUR_NS), Verdict::Waits);
    searched(2 * HOUR_NS + 1, false);
    assert_eq!(leader.judge(100, 2 * HOUR_NS + 2), Verdict::Refused, "its limit holds if nothing can be evicted");
}

#[test]
fn working_memory_is_not_reported() {
    let leader = Leader::new(100, 90);
    let limit = |now_ns| leader.budget.report_to(FOLLOWER, now_ns).map(|report| report.data_limit);
    assert_eq!([limit(0), limit(1)], [Some(Some(100 * MIB)), None]);
    leader.budget.clients().store(500 * MIB, Ordering::Relaxed);
    leader.budget.set_client_bytes(500 * MIB, 500 * MIB);
    leader.partition.footprint.log_bytes.store(500 * MIB, Ordering::Relaxed);
    (0..100).for_each(|_| assert!(!leader.budget.record_resident_bytes(2090 * MIB)));
    assert_eq!((limit(HOUR_NS), leader.budget.shortfall_bytes()), (Some(Some(100 * MIB)), 0));
    assert!(leader.budget.is_full_of_clients());
}

#[test]
fn entries_in_flight_count_on_every_node() {
    for limit in [100, 0] {
        let mut leader = Leader::new(limit, 95);
        leader.budget.note_report(FOLLOWER, report(1, if limit == 0 { 95 } else { 0 }), 0);
        assert!(leader.goes(2 * MIB, 1));
        assert_eq!(leader.judge(2 * MIB, 1), Verdict::Waits);
        leader.budget.give_back(leader.budget.cost(2 * MIB, 1));
        assert!(leader.goes(2 * MIB, 1));
    }
}

#[test]
fn a_lowered_limit_holds_once_the_surplus_has_left() {
    let Leader { partition, budget, .. } = Leader::new(0, 512);
    let limit = 256 * MIB;
    budget.set_limit_bytes(limit);
    let reserve = budget.reserve_bytes();
    assert!(budget.has(reserve) && !budget.has(reserve + 1), "writes go on");
    assert_eq!(budget.shortfall_bytes(), 0);
    for used in (0..=2 * limit).rev().step_by(reserve / 4) {
        partition.footprint.set(1, used);
        let is_above = budget.lower_ceiling();
        assert_eq!(is_above, used + reserve - reserve / 4 > limit, "{used}");
        assert_eq!(budget.shortfall_bytes(), if is_above { reserve / 4 } else { used + reserve - limit });
        assert!(free_bytes(&budget) >= (reserve / 4 * 3) as u64);
        if !is_above {
            break;
        }
    }
    // The same limit again changes nothing, and without eviction it holds at once.
    partition.footprint.set(1, 2 * limit);
    budget.set_limit_bytes(limit);
    assert_eq!(free_bytes(&budget), 0);
    budget.set_evicts(false);
    budget.set_limit_bytes(limit / 2);
    assert!(!budget.has(0) && !budget.lower_ceiling());
}

#[test]
fn the_buffers_of_further_raft_groups_displace_no_keys() {
    for (replicas, is_evicted_for) in [(1, true), (12, false)] {
        let new = |id| Arc::new(Partition::new(PartitionId(id), HashSeed([1; 16]), Role::Leader));
        let table = PartitionTable::new(Vec::from_iter((0..replicas).map(new)));
        let budget = MemoryBudget::new(&table);
        budget.set_evicts(true);
        budget.set_limit_bytes(256 * MIB);
        table[0].footprint.set(1, 248 * MIB);
        (0..20).for_each(|_| _ = budget.record_resident_bytes(270 * MIB));
        assert_eq!(budget.charged_bytes() > 249 * MIB, is_evicted_for, "{replicas} replicas");
    }
}

#[test]
fn an_entry_that_waits_or_is_in_flight_is_no_fragmentation() {
    let Leader { budget, .. } = Leader::new(256, 248);
    let grows = || {
        (0..20).for_each(|_| _ = budget.record_resident_bytes(268 * MIB));
        budget.charged_bytes() > 249 * MIB
    };
    let demand = budget.demand(12 * MIB, 0);
    assert!(!grows());
    drop(demand);
    budget.take(12 * MIB);
    assert!(!grows());
    budget.give_back(12 * MIB);
    assert!(grows());
}

#[test]
fn fragmentation_is_evicted_for_as_a_surplus_one_step_at_a_time() {
    let Leader { partition, budget, .. } = Leader::new(256, 248);
    let measure = |times| (0..times).for_each(|_| assert!(budget.record_resident_bytes(300 * MIB)));
    for step in 1..=3 {
        measure(20);
        assert_eq!((budget.surplus_bytes(), free_bytes(&budget) as usize), (4 * MIB, 8 * MIB), "step {step}");
        partition.footprint.set(1, (248 - 4 * step) * MIB);
        assert!(!budget.lower_ceiling());
    }
    measure(100);
    assert_eq!((budget.surplus_bytes(), free_bytes(&budget)), (4 * MIB, 0), "writes wait if eviction stalls");
}

#[test]
fn an_entry_waits_while_eviction_makes_progress() {
    let mut leader = Leader::new(100, 120);
    for step in 1..18 {
        // Each time it has almost waited too long.
        leader.apply(1, 120 - 2 * step);
        assert_eq!(leader.judge(10 * MIB, step as u64 * (TIMEOUT_NS - 1)), Verdict::Waits);
    }
    leader.apply(1, 79);
    assert!(leader.goes(10 * MIB, HOUR_NS));
    assert_eq!(free_bytes(&leader.budget) as usize, 21 * MIB - leader.budget.cost(10 * MIB, 1));
    assert!(leader.wait.is_none() && leader.budget.demand_bytes() == 0);
}

#[test]
fn an_entry_is_not_refused_while_keys_are_being_evicted() {
    let mut leader = Leader::new(100, 100);
    let _in_flight = leader.budget.eviction_fence.token();
    assert_eq!([1, OVERDRAW_NS].map(|now_ns| leader.judge(MIB, now_ns)), [Verdict::Waits; 2]);
    assert!(leader.goes(MIB, 1 + OVERDRAW_NS));
}

#[test]
fn an_entry_waits_for_the_compression_of_a_follower_before_keys_are_evicted() {
    let mut leader = Leader::new(0, 100);
    let judge = |now_ns| {
        leader.budget.note_report(FOLLOWER, MemoryReport { is_compressing: true, ..report(1, 100) }, now_ns);
        (leader.judge(MIB, now_ns), leader.budget.is_patient(now_ns))
    };
    assert_eq!([1, PATIENCE_NS, PATIENCE_NS + 1].map(judge), [true, true, false].map(|it| (Verdict::Waits, it)));
}

#[test]
fn a_small_entry_does_not_wait_for_an_exhausted_replica() {
    for (is_exhausted, verdict) in [(false, Verdict::Waits), (true, Verdict::Refused)] {
        let mut leader = Leader::new(0, 100);
        leader.budget.note_report(FOLLOWER, MemoryReport { is_exhausted, ..report(1, 100) }, 0);
        assert_eq!(leader.judge(100, 1), Verdict::Waits, "its report may be older than a victim");
        leader.budget.all_limited_followers()[0].search.none_led_ns.store(3, Ordering::Relaxed);
        assert_eq!(leader.judge(100, 4), verdict);
    }
}

#[test]
fn an_entry_overdraws_a_follower_whose_victims_are_in_other_partitions() {
    for (elsewhere_mib, oldest, goes) in [(99, 5, true), (99, 0, false), (101, 5, false)] {
        let mut leader = Leader::new(0, 0);
        let mut full = report(1, 0);
        full.replicas.push(ReportedReplica { partition: PartitionId(9), index: 1, bytes: elsewhere_mib * MIB, oldest });
        leader.budget.note_report(FOLLOWER, full, 0);
        assert_eq!(leader.judge(2 * MIB, 0), Verdict::Waits);
        leader.budget.all_limited_followers()[0].search.none_led_ns.store(1, Ordering::Relaxed);
        assert_eq!(leader.goes(2 * MIB, 2), goes, "{elsewhere_mib} MiB, last used at {oldest}");
    }
}

#[test]
fn an_entry_is_refused_if_nothing_can_be_evicted() {
    let mut leader = Leader::new(100, 100);
    assert_eq!(leader.judge(101 * MIB, 0), Verdict::Refused, "at once");
    assert_eq!(leader.judge(MIB, 1), Verdict::Waits);
    leader.budget.search.none_ns.store(1, Ordering::Relaxed);
    assert_eq!(leader.judge(MIB, 1 + HOPELESS_NS), Verdict::Waits, "that was seen before it came");
    leader.budget.search.none_ns.store(2, Ordering::Relaxed);
    assert_eq!(leader.judge(MIB, HOPELESS_NS), Verdict::Waits, "a log may be compacted");
    assert_eq!(leader.judge(MIB, 1 + HOPELESS_NS), Verdict::Refused);
    // No other leader evicts, so the next wait is short.
    let times = [0, HOPELESS_NS, TIMEOUT_NS, TIMEOUT_NS, TIMEOUT_NS + HOPELESS_NS];
    let refused = times.map(|after_ns| leader.judge(MIB, HOUR_NS + after_ns) == Verdict::Refused);
    assert_eq!(refused, [false, false, true, false, true]);
    // The item fits; the log will be compacted.
    leader.apply(1, 39);
    assert_eq!(leader.judge(60 * MIB, 2 * HOUR_NS), Verdict::Waits);
    assert!(leader.goes(60 * MIB, 2 * HOUR_NS + TIMEOUT_NS));
    leader.budget.set_evicts(false);
    assert_eq!(leader.judge(MIB, 3 * HOUR_NS), Verdict::Refused);
}

#[test]
fn a_partition_that_has_grown_waits_for_a_stale_one_that_has_shrunk() {
    let all = [0, 1].map(|id| Arc::new(Partition::new(PartitionId(id), HashSeed([1; 16]), Role::Follower(None))));
    let budget = MemoryBudget::new(&PartitionTable::new(all.clone()));
    budget.set_limit_bytes(100 * MIB);
    let replica = |id, data| ReportedReplica { partition: PartitionId(id), index: 500, bytes: data * MIB, oldest: 0 };
    budget.note_report(FOLLOWER, MemoryReport { replicas: vec![replica(0, 70), replica(1, 20)], ..report(0, 0) }, 0);
    let waits = |now_ns| all.each_ref().map(|partition| budget.awaits_shrinking(partition, now_ns));
    all[0].footprint.set(1, 20 * MIB);
    all[1].footprint.set(1, 70 * MIB);
    assert_eq!((waits(0), waits(HOUR_NS)), ([true, false], [false, false]));
    all[1].footprint.set(499, 70 * MIB);
    assert_eq!(waits(0), [false, false], "the other replica is current, and only compresses less");
    all[1].footprint.set(2, 28 * MIB);
    assert_eq!(waits(0), [false, false], "there is room");
}

#[test]
fn a_snapshot_with_all_keys_waits_until_a_large_sibling_has_closed() {
    let new = |id| Arc::new(Partition::new(PartitionId(id), HashSeed([1; 16]), Role::Follower(None)));
    let table = PartitionTable::new([0, 1].map(new));
    let budget = MemoryBudget::new(&table);
    budget.set_limit_bytes(100 * MIB);
    let waits = |epoch, bytes| {
        table[1].footprint.set(1, bytes);
        budget.awaits_closing(KeyspaceShape::of(PartitionMapEpoch(epoch), true, 2))
    };
    assert_eq!([waits(1, 70 * MIB), waits(1, 20 * MIB), waits(2, 70 * MIB)], [true, false, false]);
    assert!(table[1].merge_or_split_now(None, PartitionMapEpoch(1)));
    assert!(!waits(3, 70 * MIB));
}

#[test]
fn spare_bytes_never_exceed_the_room_and_stay_close_to_it() {
    let (leader, mut random) = (Leader::new(64, 0), larder_base::random::SplitMix::new(1));
    let (budget, all) = (&leader.budget, leader.budget.partitions.grow_to(4));
    for index in 1..20_000 {
        let footprint = &all[random.below(all.len())].footprint;
        match random.below(5) {
            0 => footprint.set(index, random.below(24 * MIB)),
            1 => footprint.set(index, (footprint.data_bytes() + random.below(40_000)).saturating_sub(20_000)),
            2 => footprint.set_log_bytes_max(random.below(MIB / 4)),
            3 => footprint.log_bytes.store(random.below(MIB), Ordering::Relaxed),
            _ => budget.set_overhead_bytes(random.below(4 * MIB)),
        }
        let room = budget.room().unwrap();
        let exact = room.free.saturating_sub_unsigned(room.reserve).max(0) as usize;
        assert!((exact.saturating_sub(2 * MIB)..=exact).contains(&budget.spare_bytes()), "{index}: {room:?}");
    }
}

#[test]
fn a_wait_for_a_sibling_is_reported_with_and_without_a_limit() {
    for limit in [0, 100] {
        let (waiting, other) = (Leader::new(limit, 1), Leader::new(limit, 1));
        let lacks_items = |now_ns| {
            other.budget.note_report(FOLLOWER, waiting.budget.report_to(NodeNo(1), now_ns).unwrap(), now_ns);
            other.budget.reported_index(FOLLOWER, PartitionId(0), now_ns) == Some(0)
        };
        assert!(!lacks_items(0));
        let wait = SiblingWait(&waiting.partition.footprint);
        wait.extend(std::time::Duration::from_millis(1));
        assert!(lacks_items(HOUR_NS), "{limit}");
        drop(wait);
        assert!(!lacks_items(2 * HOUR_NS));
    }
}

/// A full node of 256 MiB with one replica, and a second partition of `arriving` MiB that is on its way there.
fn awaiting(arriving: usize) -> (Arc<MemoryBudget>, [Arc<Partition>; 2]) {
    let new = |id| Arc::new(Partition::new(PartitionId(id), HashSeed([1; 16]), Role::Follower(Some(FOLLOWER))));
    let partitions = [0, 1].map(new);
    partitions.iter().for_each(|partition| partition.set_proposals(Some(Arc::new(Inbox::default()))));
    let budget = MemoryBudget::new(&PartitionTable::new(partitions.clone()));
    budget.set_evicts(true);
    budget.set_limit_bytes(256 * MIB);
    partitions[0].footprint.set(1, 248 * MIB);
    partitions[1].footprint.set(0, 0);
    let replicas = vec![ReportedReplica { partition: PartitionId(1), index: 1, bytes: arriving * MIB, oldest: 0 }];
    budget.note_report(FOLLOWER, MemoryReport { replicas, ..report(1, 0) }, 0);
    (budget, partitions)
}

#[test]
fn a_full_node_makes_room_for_the_share_of_a_new_replica_while_writes_go_on() {
    let ((budget, [held, new]), mut reservation) = (awaiting(248), None);
    assert!(budget.awaits_room(&new, &mut reservation, 0));
    assert_eq!((budget.surplus_bytes(), free_bytes(&budget) as usize), (124 * MIB, 8 * MIB));
    assert!(budget.awaits_room(&new, &mut None, 0), "one reservation at a time");
    let report = budget.report_to(FOLLOWER, 0).unwrap();
    assert_eq!(Vec::from_iter(report.replicas.iter().map(|it| it.partition)), [PartitionId(0)]);

    held.footprint.set(2, 124 * MIB);
    assert!(!budget.lower_ceiling() && !budget.awaits_room(&new, &mut reservation, 0));
    assert_eq!(free_bytes(&budget) as usize, 8 * MIB, "the room stays free");
    let report = budget.report_to(FOLLOWER, HOUR_NS).unwrap();
    assert!(report.data_limit > Some(255 * MIB), "no leader refuses writes for it");
    assert_eq!(report.surplus, 124 * MIB);
    // The report has published the real size of the items.
    held.footprint.set(3, 124 * MIB);
    new.footprint.set(1, 124 * MIB);
    assert_eq!((budget.reserved_bytes(), free_bytes(&budget) as usize), (0, 8 * MIB));
}

#[test]
fn a_reservation_neither_refuses_writes_nor_holds_up_a_snapshot_for_ever() {
    let ((budget, [_, new]), mut reservation) = (awaiting(100), None);
    assert!(budget.awaits_room(&new, &mut reservation, 0));
    assert!(!budget.awaits_room(&new, &mut reservation, HOUR_NS), "evictions have stalled");
    budget.drop_ceiling();
    assert!(!budget.has(0) && budget.cancel_reservation() && budget.has(8 * MIB));
    assert!(!budget.awaits_room(&new, &mut reservation, 0) && !budget.cancel_reservation());

    let ((budget, [_, new]), mut reservation) = (awaiting(100), None);
    budget.set_evicts(false);
    assert!(!budget.awaits_room(&new, &mut reservation, 0) && reservation.is_none());
}

#[test]
fn a_container_needs_room_for_a_large_value_and_its_log_entry() {
    let mut leader = Leader::new(0, 0);
    leader.budget.set_container_room(Some(100 * MIB as isize));
    assert_eq!(leader.judge(60 * MIB, 0), Verdict::Refused);
    assert!(leader.goes(40 * MIB, 0));
}

#[test]
fn a_migration_is_charged_only_for_what_arrives_beyond_the_share() {
    let (leader, id) = (Leader::new(64, 0), TransactionId { node: FOLLOWER, incarnation: 1, number: 1 });
    let usage = || [leader.budget.used_bytes() / MIB, leader.budget.charged_bytes() / MIB];
    let mut state = leader.partition.lock();
    state.keyspace.set_string(b"large", &vec![0; 10 * MIB], Deadline::Clear, None);
    let next = Ownership { partition: PartitionId(0), map: Arc::new(KeyMap::initial(2, HashSeed([1; 16]))) };
    state.keyspace.transactions_mut().begin(id, PartitionId(0), Conditions { now: 0, limits: Limits::DEFAULT });
    assert!(state.keyspace.transactions_mut().lock_range(id, next));
    drop(state);
    assert_eq!(usage(), [10, 10]);
    assert!(leader.partition.lock().keyspace.transactions_mut().stage(id, 0, &vec![0; 10 * MIB]));
    assert_eq!(usage(), [20, 12]);
    assert!(leader.partition.lock().keyspace.transactions_mut().depart(id, 8 * MIB));
    assert_eq!(usage(), [20, 4]);
    leader.partition.lock().keyspace.transactions_mut().unlock(id);
    assert_eq!(usage(), [10, 10]);
}
