//! Tests which replica or disk starts a new generation after most nodes have restarted.

use super::*;
use larder_base::map_epoch::PartitionMapEpoch;

/// After a power cut one machine of three stays off. Its replicas are waited for, but not for ever.
#[tokio::test]
async fn a_replica_that_could_decide_nothing_is_waited_for_half_a_minute() {
    let mut state = running(3, &[1, 2, 3]);
    let mut apply = |command| state.apply(command).unwrap();
    apply(Command::RaiseLevel { to: FeatureLevel::NEWEST });
    for partition in 0..2 {
        let voters = vec![replica(1, 1), replica(2, 1), replica(3, 1)];
        apply(Command::SettlePartition { partition, generation: 1, membership: FIRST_MEMBERSHIP, voters });
    }
    apply(register(1, 2));
    let mut leader = leader(state, [1, 2].map(|no| (NodeNo(no), ReplicaStatus::default())));
    Arc::get_mut(&mut leader).unwrap().unreachable = BTreeSet::from([NodeNo(3)]);
    let observe = |leader: &mut Arc<Leader>, seconds: u64| {
        Arc::get_mut(leader).unwrap().boot_ns = seconds * 1_000_000_000;
        leader.away.observe(&**leader, &leader.state());
        leader.state()
    };
    observe(&mut leader, 1);
    let before = observe(&mut leader, 60);
    begin_partitions(&leader, &before).await.unwrap();
    assert_eq!(leader.state().partitions, before.partitions, "2 and 3 are a majority that may live");
    leader.metadata.0.lock().apply(register(2, 2)).unwrap();
    Arc::get_mut(&mut leader).unwrap().unreachable.clear();
    observe(&mut leader, 61);
    Arc::get_mut(&mut leader).unwrap().unreachable.insert(NodeNo(3));
    observe(&mut leader, 62);
    let before = observe(&mut leader, 91);
    begin_partitions(&leader, &before).await.unwrap();
    assert_eq!(leader.state().partitions, before.partitions, "too soon: it was there at 61");
    let now = observe(&mut leader, 92);
    begin_partitions(&leader, &now).await.unwrap();
    let begun = leader.state();
    assert!(begun.partitions.iter().all(|record| (record.generation, record.losses) == (2, 1)));
    begin_partitions(&leader, &begun).await.unwrap();
    let begun = leader.state();
    assert_eq!(begun.partitions[0].voters, [replica(1, 2)], "a first replica, on a node that is there");
    assert_eq!(desired(&*leader, &begun, &begun.partitions[0]), BTreeSet::from([replica(1, 2), replica(2, 2)]));
    Arc::get_mut(&mut leader).unwrap().unreachable.clear();
    let back = observe(&mut leader, 93);
    assert_eq!(desired(&*leader, &back, &back.partitions[0]).len(), 3);
}

/// The same with a write-ahead log. The others had just received their items from the node that stays off.
#[tokio::test]
async fn a_node_is_waited_for_whose_disk_may_have_writes_that_no_other_has() {
    let whole = Position { generation: 1, applied: (1, 1, 70), is_logged: true, ..Position::default() };
    let (broken, earlier) =
        (Position { has_gap: true, is_logged: false, ..whole }, Position { generation: 0, ..whole });
    for (second, waits) in [(Some(whole), false), (Some(broken), true), (Some(earlier), true), (None, true)] {
        let mut state = running(3, &[1, 2, 3]);
        let mut apply = |command| state.apply(command).unwrap();
        apply(Command::RaiseLevel { to: FeatureLevel::NEWEST });
        let voters = vec![replica(1, 1), replica(2, 1), replica(3, 1)];
        apply(Command::SettlePartition { partition: 0, generation: 1, membership: FIRST_MEMBERSHIP, voters });
        apply(register(1, 2));
        apply(register(2, 2));
        let mut leader = leader(state, []);
        for (no, position) in [(1, Some(whole)), (2, second)] {
            leader
                .saved
                .lock()
                .insert(NodeNo(no), Some(position.map(|one| (PartitionId(0), one)).into_iter().collect()));
        }
        for seconds in [1, 600] {
            let this = Arc::get_mut(&mut leader).unwrap();
            (this.has_wal, this.unreachable) = (true, BTreeSet::from([NodeNo(3)]));
            this.boot_ns = seconds * 1_000_000_000;
            leader.away.observe(&*leader, &leader.state());
        }
        let generation = async || {
            begin_partitions(&leader, &leader.state()).await.unwrap();
            leader.state().partitions[0].generation
        };
        assert_eq!(generation().await, if waits { 1 } else { 2 }, "{second:?}");
        leader.metadata.0.lock().nodes.get_mut(&NodeNo(3)).unwrap().state = NodeState::Down;
        assert_eq!(generation().await, 2, "it was removed; {second:?}");
        assert_eq!(leader.state().partitions[0].losses, u32::from(waits), "{second:?}");
    }
}

/// The only replica was about to get a second one, which has nothing on its disk. Each write needed the first.
#[tokio::test]
async fn one_complete_disk_of_two_has_every_write() {
    for (complete, losses) in [(1, 0), (2, 1)] {
        let mut state = running(2, &[1, 2]);
        let mut apply = |command| state.apply(command).unwrap();
        apply(Command::RaiseLevel { to: FeatureLevel::NEWEST });
        let (membership, voters) = (FIRST_MEMBERSHIP, vec![replica(1, 1), replica(2, 1)]);
        apply(Command::SettlePartition { partition: 0, generation: 1, membership, voters: voters[..1].to_vec() });
        apply(Command::PlanVoters { partition: 0, generation: 1, expected: membership, voters });
        apply(register(1, 2));
        apply(register(2, 2));
        let mut leader = leader(state, []);
        Arc::get_mut(&mut leader).unwrap().has_wal = true;
        for no in [1, 2] {
            let position = Position { generation: 1, applied: (1, 1, 70), is_logged: true, ..Position::default() };
            let positions = Vec::from_iter((no == complete).then_some((PartitionId(0), position)));
            leader.saved.lock().insert(NodeNo(no), Some(positions));
        }
        begin_partitions(&leader, &leader.state()).await.unwrap();
        let record = leader.state().partitions[0].clone();
        assert_eq!((record.generation, record.losses), (2, losses), "{complete}");
    }
}

/// The replica of node 3 is quarantined, on its disk or alive, and has 70 entries.
#[tokio::test]
async fn a_quarantined_replica_begins_a_generation_only_for_entries_that_may_be_committed() {
    let rows = [
        ([(60, true), (70, true)], 2),
        ([(70, false), (60, false)], 1),
        ([(60, true), (69, true)], 2),
        ([(60, false), (69, true)], 3),
    ];
    for ((disks, first), is_alive) in rows.into_iter().flat_map(|row| [(row, false), (row, true)]) {
        let mut state = running(3, &[1, 2, 3]);
        let mut apply = |command| state.apply(command).unwrap();
        apply(Command::RaiseLevel { to: FeatureLevel::NEWEST });
        let voters = vec![replica(1, 1), replica(2, 1), replica(3, 1)];
        apply(Command::SettlePartition { partition: 0, generation: 1, membership: FIRST_MEMBERSHIP, voters });
        (1..=if is_alive { 2 } else { 3 }).for_each(|no| _ = apply(register(no, 2)));
        let status = ReplicaStatus { last: (1, 1, 70), is_quarantined: true, ..ReplicaStatus::default() };
        let leader = leader(state, [(NodeNo(3), status)]);
        for (no, (index, is_final)) in (1..).zip(disks.into_iter().chain((!is_alive).then_some((70, true)))) {
            let at = Position { generation: 1, applied: (1, 1, index), is_final, ..Position::default() };
            let position = Position { is_quarantined: no == 3, ..at };
            leader.saved.lock().insert(NodeNo(no), Some(vec![(PartitionId(0), position)]));
        }
        for _ in 0..2 {
            begin_partitions(&leader, &leader.state()).await.unwrap();
        }
        let record = leader.state().partitions[0].clone();
        let nodes = Vec::from_iter(record.voters.iter().map(|voter| voter.node.0));
        assert_eq!((record.generation, nodes, record.sound_progress), (2, vec![first], None), "{disks:?}, {is_alive}");
        // Node 1 is chosen only without a majority of complete disks, and node 3 lacks the write of its panic.
        assert_eq!(record.losses, u32::from(first != 2), "{disks:?}, {is_alive}");
    }
}

/// Nodes 1 and 2 have panicked alike, and node 3 lags. The next generation ends before it has stored anything.
#[tokio::test]
async fn a_sound_laggard_does_not_win_over_quarantined_disks_of_an_earlier_generation() {
    let mut state = running(3, &[1, 2, 3]);
    let mut apply = |command| state.apply(command).unwrap();
    apply(Command::RaiseLevel { to: FeatureLevel::NEWEST });
    let voters = vec![replica(1, 1), replica(2, 1), replica(3, 1)];
    apply(Command::SettlePartition { partition: 0, generation: 1, membership: FIRST_MEMBERSHIP, voters });
    let leader = leader(state, []);
    for (no, index) in [(1, 70), (2, 69), (3, 60)] {
        let at = Position { generation: 1, applied: (1, 1, index), is_final: true, ..Position::default() };
        leader.saved.lock().insert(NodeNo(no), Some(vec![(PartitionId(0), Position { is_quarantined: no < 3, ..at })]));
    }
    for start in [2, 3] {
        (1..=3).for_each(|no| _ = leader.metadata.0.lock().apply(register(no, start)).unwrap());
        for _ in 0..2 {
            begin_partitions(&leader, &leader.state()).await.unwrap();
        }
        assert_eq!(leader.state().partitions[0].voters, [replica(1, start)]);
    }
}

/// Two nodes of three have crashed. What they alone had acknowledged is on their disks.
#[tokio::test]
async fn a_disk_goes_before_a_living_replica_that_has_less() {
    for (has_wal, on_disk, survivors, losses) in
        [(true, 70, &[][..], 0), (true, 60, &[replica(3, 1)], 0), (false, 70, &[], 1)]
    {
        let mut state = running(3, &[1, 2, 3]);
        let mut apply = |command| state.apply(command).unwrap();
        apply(Command::RaiseLevel { to: FeatureLevel::NEWEST });
        let voters = vec![replica(1, 1), replica(2, 1), replica(3, 1)];
        apply(Command::SettlePartition { partition: 0, generation: 1, membership: FIRST_MEMBERSHIP, voters });
        apply(register(1, 2));
        apply(register(2, 2));
        let mut leader = leader(state, []);
        Arc::get_mut(&mut leader).unwrap().has_wal = has_wal;
        leader.standings.lock().insert(NodeNo(3), ReplicaStatus { last: (1, 1, 60), ..ReplicaStatus::default() });
        for (no, index) in [(1, 50), (2, on_disk)] {
            let position =
                Position { generation: 1, applied: (1, 1, index), is_logged: has_wal, ..Position::default() };
            leader.saved.lock().insert(NodeNo(no), Some(vec![(PartitionId(0), position)]));
        }
        begin_partitions(&leader, &leader.state()).await.unwrap();
        let record = leader.state().partitions[0].clone();
        assert_eq!((record.generation, &record.voters[..], record.losses), (2, survivors, losses), "{on_disk}");
        if survivors.is_empty() {
            begin_partitions(&leader, &leader.state()).await.unwrap();
            assert_eq!(leader.state().partitions[0].voters, [replica(2, 2)]);
        }
    }
}

/// Two partitions with voters on three nodes, of which the first `count` have restarted.
fn with_restarted(count: u8) -> MetadataState {
    let mut state = running(3, &[1, 2, 3]);
    let mut apply = |command| state.apply(command).unwrap();
    apply(Command::RaiseLevel { to: FeatureLevel::NEWEST });
    for partition in 0..2 {
        let voters = vec![replica(1, 1), replica(2, 1), replica(3, 1)];
        apply(Command::SettlePartition { partition, generation: 1, membership: FIRST_MEMBERSHIP, voters });
    }
    for name in 1..=count {
        apply(register(name, 2));
    }
    state
}

/// All nodes have restarted. No partition starts before it is known which disk has its latest state.
#[tokio::test]
async fn the_most_recent_disk_starts_the_generation() {
    let state = with_restarted(3);
    let saved = |partition, generation, index| {
        let position = Position { generation, applied: (1, 1, index), ..Position::default() };
        (PartitionId(partition), position)
    };
    let mut leader = leader(state, []);
    let put = |leader: &Arc<Leader>, no, items| leader.saved.lock().insert(NodeNo(no), items);
    put(&leader, 1, Some(vec![saved(0, 1, 70), saved(1, 1, 90)]));
    put(&leader, 2, None);
    put(&leader, 3, Some(vec![saved(0, 1, 80), saved(1, 1, 80)]));
    Arc::get_mut(&mut leader).unwrap().unreachable.insert(NodeNo(3));
    for _ in 0..2 {
        begin_partitions(&leader, &leader.state()).await.unwrap();
        let has_begun = leader.state().partitions.iter().any(|record| record.generation > 1);
        assert!(!has_begun, "first node 3 is away, then node 2 does not know yet");
        Arc::get_mut(&mut leader).unwrap().unreachable.clear();
    }
    // State stored during this generation cannot be its initial state.
    put(&leader, 2, Some(vec![saved(0, 2, 1)]));
    for _ in 0..2 {
        begin_partitions(&leader, &leader.state()).await.unwrap();
    }
    let begun = leader.state();
    assert_eq!(begun.partitions[0].voters, [replica(3, 2)]);
    assert_eq!(begun.partitions[1].voters, [replica(1, 2)]);
}

/// Each row has the cuts of both partitions on node 1, and that of a later state of the second one on node 2.
#[tokio::test]
async fn a_loss_may_tear_transactions_unless_all_partitions_continue_from_one_cut() {
    for (first, later, may_tear) in [
        (&[Some(7), Some(7)][..], None, false),
        (&[], None, false),
        (&[Some(7), Some(7)], Some(None), true),
        (&[Some(7), Some(7)], Some(Some(8)), true),
        (&[Some(7)], None, true),
        (&[None, None], None, true),
    ] {
        let saved = |partition, index, cut| {
            (PartitionId(partition), Position { generation: 1, applied: (1, 1, index), cut, ..Position::default() })
        };
        let leader = leader(with_restarted(3), []);
        let disks = [
            (0..).zip(first).map(|(partition, cut)| saved(partition, 70, *cut)).collect(),
            Vec::from_iter(later.map(|cut| saved(1, 80, cut))),
            Vec::new(),
        ];
        leader.saved.lock().extend((1..).map(NodeNo).zip(disks.map(Some)));
        begin_partitions(&leader, &leader.state()).await.unwrap();
        let mut state = (*leader.state()).clone();
        assert_eq!((state.losses(), state.may_have_partial_transactions), (2, may_tear), "{first:?}, {later:?}");
        for (count, is_left) in [(1, may_tear), (2, false)] {
            state.apply(Command::AcknowledgeLosses { count }).unwrap();
            assert_eq!(state.may_have_partial_transactions, is_left);
        }
    }
}

/// The power has failed during a split. Each row has the generation, epoch and index of both partitions on node 1,
/// which has the latest state of all keys, and on node 2.
#[tokio::test]
async fn the_disk_with_the_last_writes_wins_during_a_split() {
    let returned_and_empty = [[(2, 2, 80), (2, 1, 70)], [(2, 1, 60), (2, 1, 71)]];
    let restarted_and_outdated = [[(2, 1, 5), (2, 1, 5)], [(1, 2, 80), (1, 2, 70)]];
    for disks in [returned_and_empty, restarted_and_outdated] {
        let mut state = with_restarted(3);
        state.partitions.iter_mut().for_each(|record| record.generation = 2);
        (state.keys.map_epoch, state.keys.under_way) = (PartitionMapEpoch(2), true);
        let leader = leader(state, []);
        for (no, disk) in (1..).zip(disks) {
            let saved = |(id, (generation, epoch, index))| {
                let (map_epoch, applied) = (PartitionMapEpoch(epoch), (1, 1, index));
                (PartitionId(id), Position { generation, map_epoch, applied, ..Position::default() })
            };
            leader.saved.lock().insert(NodeNo(no), Some((0..).zip(disk).map(saved).collect()));
        }
        for _ in 0..2 {
            begin_partitions(&leader, &leader.state()).await.unwrap();
        }
        assert!(leader.state().partitions.iter().all(|record| record.voters == [replica(1, 2)]), "{disks:?}");
    }
}

/// Two nodes have split the first partition and lost power. The third has the second's log, or more, but no keys.
#[tokio::test]
async fn a_disk_that_has_got_its_keys_back_wins_over_a_live_replica() {
    for (first_epoch, last, expected) in [(2, 70, replica(1, 2)), (2, 71, replica(1, 2)), (1, 70, replica(3, 1))] {
        let mut state = with_restarted(2);
        (state.keys.map_epoch, state.keys.under_way) = (PartitionMapEpoch(2), true);
        let leader = leader(state, [(NodeNo(3), ReplicaStatus { is_merged_away: true, ..standing(last, &[]) })]);
        let saved = |(id, epoch)| {
            let map_epoch = PartitionMapEpoch(epoch);
            (PartitionId(id), Position { generation: 1, map_epoch, applied: (1, 1, 70), ..Position::default() })
        };
        leader.saved.lock().insert(NodeNo(1), Some([(0, first_epoch), (1, 1)].map(saved).into()));
        for _ in 0..2 {
            begin_partitions(&leader, &leader.state()).await.unwrap();
        }
        assert_eq!(leader.state().partitions[1].voters, [expected]);
    }
}

/// Node 3 has got the entry 61 of a split, which its first partition has missed. Then the others were killed.
#[tokio::test]
async fn a_replica_that_cannot_apply_a_finished_split_loses_to_a_disk() {
    let (disk, live) = (replica(1, 2), replica(3, 1));
    let rows =
        [((2, 2), 70, 70, disk, 0), ((2, 2), 70, 71, disk, 1), ((2, 1), 60, 70, disk, 1), ((1, 1), 60, 70, live, 1)];
    for (epochs, on_disk, last, expected, losses) in rows {
        let mut state = with_restarted(2);
        let map_epoch = PartitionMapEpoch(2);
        state.keys.map_epoch = map_epoch;
        let pending_epoch = Some((map_epoch, (1, 1, 60)));
        let status = ReplicaStatus { pending_epoch, is_merged_away: true, ..standing(last, &[]) };
        let leader = leader(state, [(NodeNo(3), status)]);
        let at = Position { generation: 1, applied: (1, 1, on_disk), is_logged: true, ..Position::default() };
        let saved = |id, epoch| (PartitionId(id), Position { map_epoch: PartitionMapEpoch(epoch), ..at });
        leader.saved.lock().insert(NodeNo(1), Some(vec![saved(0, epochs.0), saved(1, epochs.1)]));
        for _ in 0..2 {
            begin_partitions(&leader, &leader.state()).await.unwrap();
        }
        let record = leader.state().partitions[1].clone();
        assert_eq!((record.voters, record.losses), (vec![expected], losses), "{epochs:?}, {on_disk}, {last}");
    }
}

/// A power cut has undone a split on all disks. The second partition has the same log on each, and node 3 had lagged.
#[tokio::test]
async fn merged_keys_come_from_the_disk_with_the_latest_first_partition() {
    let mut state = with_restarted(3);
    state.keys.map_epoch = PartitionMapEpoch(2);
    let leader = leader(state, []);
    for (no, first) in [(1, 80), (2, 90), (3, 20)] {
        let at = Position { generation: 1, map_epoch: PartitionMapEpoch(1), ..Position::default() };
        let saved = |id, index| (PartitionId(id), Position { applied: (1, 1, index), ..at });
        leader.saved.lock().insert(NodeNo(no), Some(vec![saved(0, first), saved(1, 60)]));
    }
    for _ in 0..2 {
        begin_partitions(&leader, &leader.state()).await.unwrap();
    }
    assert!(leader.state().partitions.iter().all(|record| record.voters == [replica(2, 2)]));
}

#[tokio::test]
async fn the_survivor_of_two_voters_loses_nothing_by_a_merge_that_it_has_yet_to_apply() {
    let mut state = running(2, &[1, 2]);
    let mut apply = |command| state.apply(command).unwrap();
    apply(Command::RaiseLevel { to: FeatureLevel::NEWEST });
    for partition in 0..2 {
        let voters = vec![replica(1, 1), replica(2, 1)];
        apply(Command::SettlePartition { partition, generation: 1, membership: FIRST_MEMBERSHIP, voters });
    }
    apply(register(1, 2));
    state.keys.map_epoch = PartitionMapEpoch(1);
    let status = ReplicaStatus { pending_epoch: Some((state.keys.map_epoch, (1, 1, 60))), ..standing(61, &[]) };
    let leader = leader(state, [(NodeNo(2), status)]);
    begin_partitions(&leader, &leader.state()).await.unwrap();
    let record = leader.state().partitions[0].clone();
    assert_eq!((record.generation, record.voters, record.losses), (2, vec![replica(2, 1)], 0));
}

/// During a split, node 1 has later writes than node 2. It lacks a sibling, so its disk would lose.
#[tokio::test]
async fn a_disk_that_is_passed_over_does_not_end_the_wait_for_an_absent_one() {
    let saved = |id, epoch, index| {
        let (map_epoch, applied) = (PartitionMapEpoch(epoch), (1, 1, index));
        (PartitionId(id), Position { generation: 1, map_epoch, applied, ..Position::default() })
    };
    for epoch in [1, 2] {
        let mut state = with_restarted(2);
        (state.keys.map_epoch, state.keys.under_way) = (PartitionMapEpoch(2), true);
        let mut leader = leader(state, []);
        leader.saved.lock().insert(NodeNo(1), Some(vec![saved(0, 2, 80)]));
        leader.saved.lock().insert(NodeNo(2), Some(vec![saved(0, epoch, 60), saved(1, 1, 70)]));
        for seconds in [1, 600] {
            let this = Arc::get_mut(&mut leader).unwrap();
            (this.has_wal, this.unreachable) = (true, BTreeSet::from([NodeNo(3)]));
            this.boot_ns = seconds * 1_000_000_000;
            leader.away.observe(&*leader, &leader.state());
        }
        begin_partitions(&leader, &leader.state()).await.unwrap();
        assert_eq!(leader.state().partitions[0].generation, 1, "{epoch}");
        leader.metadata.0.lock().nodes.get_mut(&NodeNo(3)).unwrap().state = NodeState::Down;
        begin_partitions(&leader, &leader.state()).await.unwrap();
        assert_eq!(leader.state().partitions[0].generation, 2, "it was removed; {epoch}");
    }
}

/// A node with all items was killed while others got replicas of them. It is back, and has them on its disk.
#[tokio::test]
async fn replicas_that_were_still_being_filled_do_not_win_over_a_disk() {
    for (disk, filled, from_disk) in [(70, 0, true), (70, 69, true), (70, 70, false), (70, 71, false)] {
        let mut state = running(3, &[1, 2, 3]);
        let mut apply = |command| state.apply(command).unwrap();
        apply(Command::RaiseLevel { to: FeatureLevel::NEWEST });
        let voters = vec![replica(1, 1)];
        apply(Command::SettlePartition { partition: 0, generation: 1, membership: FIRST_MEMBERSHIP, voters });
        let voters = vec![replica(1, 1), replica(2, 1), replica(3, 1)];
        apply(Command::PlanVoters { partition: 0, generation: 1, expected: FIRST_MEMBERSHIP, voters });
        apply(register(1, 2));
        let standing =
            ReplicaStatus { last: (u64::from(filled > 0), u64::from(filled > 0), filled), ..ReplicaStatus::default() };
        let leader = leader(state, [(NodeNo(2), standing), (NodeNo(3), ReplicaStatus::default())]);
        let position = Position { generation: 1, applied: (1, 1, disk), is_logged: true, ..Position::default() };
        leader.saved.lock().insert(NodeNo(1), Some(vec![(PartitionId(0), position)]));
        for _ in 0..2 {
            begin_partitions(&leader, &leader.state()).await.unwrap();
        }
        let record = leader.state().partitions[0].clone();
        let expected = if from_disk { replica(1, 2) } else { replica(2, 1) };
        assert_eq!((record.generation, record.voters), (2, vec![expected]), "{disk}, {filled}");
    }
}

#[tokio::test]
async fn a_partition_does_not_move_while_its_only_replica_is_stopped() {
    let mut state = running(3, &[3]);
    state.shared_settings.insert("on-partition-loss".into(), "miss".into());
    let mut apply = |command| state.apply(command).unwrap();
    apply(Command::RaiseLevel { to: FeatureLevel::NEWEST });
    apply(Command::ChangeSettings { replicas: 1 });
    for (partition, node) in [(0, 1), (1, 2)] {
        let (membership, voters) = (FIRST_MEMBERSHIP, vec![replica(node, 1)]);
        apply(Command::SettlePartition { partition, generation: 1, membership, voters });
    }
    apply(Command::Stopped { node: replica(1, 1) });
    let leader = leader(state, []);
    start_moves(&leader, &leader.state()).await.unwrap();
    assert_eq!(*leader.work.lock(), [PartitionId(1)].into());
}
