//! Which sections are released, and which nodes have to save.

use super::*;
use crate::planning::tests::cluster;
use larder_base::ids::{Incarnation, ReplicaId};
use larder_base::map_epoch::PartitionMapEpoch;
use larder_keyspace::key_map::KeyMap;
use larder_keyspace::{HashSeed, KeyspaceShape};
use larder_persist::checkpoint::Position;

/// Nodes 1 to 3, of which 2 and 3 have all replicas.
fn state() -> MetadataState {
    let (mut state, _) = cluster(3);
    let voters = [2, 3].map(|no| ReplicaId { node: NodeNo(no), incarnation: Incarnation(1) });
    state.partitions.iter_mut().for_each(|record| record.voters = voters.into());
    state
}

/// A section at this index, whose partition has last taken part in this change, as have all others.
fn holding(partition: u16, index: u64, change: u64) -> Holding {
    let position = Position { generation: 1, applied: (1, 1, index), ..Position::default() };
    let changed_at = (0..12).map(|id| (PartitionId(id), change)).collect();
    let map = Some(KeyMap { version: change, changed_at, ..KeyMap::initial(12, HashSeed::default()) });
    Holding {
        section: Section::new(PartitionId(partition), position, 0, KeyspaceShape::FIRST),
        is_retained: false,
        map,
    }
}

fn all(index: u64, change: u64) -> Vec<Holding> {
    (0..12).map(|id| holding(id, index, change)).collect()
}

fn reports(holdings: [Vec<Holding>; 3]) -> Reports {
    let report = |holdings| CheckpointReport { holdings, saves: true, ..CheckpointReport::default() };
    (1..).map(NodeNo).zip(holdings.map(report)).collect()
}

#[test]
fn a_section_is_released_once_voters_have_saved_all_its_keys() {
    let retained = Holding { is_retained: true, ..holding(5, 10, 1) };
    let torn = [all(20, 2)[..11].to_vec(), vec![holding(11, 20, 1)]].concat();
    for (old, saved, is_released) in [
        (holding(5, 10, 1), vec![], false),
        (holding(5, 10, 1), vec![holding(5, 9, 1)], false),
        (holding(5, 10, 1), vec![holding(5, 10, 1)], true),
        (holding(5, 10, 1), vec![Holding { is_retained: true, ..holding(5, 20, 1) }], false),
        (holding(5, 10, 1), vec![holding(5, 20, 2)], false),
        (holding(5, 10, 1), all(20, 2), true),
        (holding(5, 10, 2), all(9, 1), false),
        (retained.clone(), torn, false),
        (retained, all(20, 2), true),
    ] {
        let review = review(&state(), &reports([vec![old.clone()], saved.clone(), Vec::new()]));
        assert_eq!(review.releases.contains_key(&NodeNo(1)), is_released, "{old:?} beside {saved:?}");
        assert_eq!(review.retaining.contains(&NodeNo(1)), !is_released);
    }
}

#[test]
fn a_released_section_supersedes_nothing_and_is_saved_again() {
    let mut reports = reports([vec![holding(5, 10, 1)], vec![holding(5, 20, 1)], vec![holding(5, 9, 1)]]);
    reports.get_mut(&NodeNo(2)).unwrap().released = vec![holding(5, 20, 1).section];
    let unsaved = [(NodeNo(2), [PartitionId(5)].into())].into();
    assert_eq!(review(&state(), &reports), Review { retaining: [NodeNo(1)].into(), unsaved, ..Review::default() });
}

#[test]
fn merged_keys_supersede_all_that_was_saved_before() {
    let (mut state, map_epoch) = (state(), PartitionMapEpoch(1));
    state.keys.map_epoch = map_epoch;
    let position = Position { map_epoch, ..holding(0, 20, 0).section.position };
    let section = Section::new(PartitionId(0), position, 0, KeyspaceShape::of(map_epoch, true, 12));
    let review = review(&state, &reports([all(10, 0), vec![Holding { section, ..holding(0, 20, 0) }], Vec::new()]));
    assert_eq!((review.releases[&NodeNo(1)].len(), review.retaining.len()), (12, 0));
}

#[test]
fn only_nodes_with_checkpoints_are_waited_for() {
    let mut reports = reports([vec![holding(5, 10, 1)], Vec::new(), Vec::new()]);
    reports.get_mut(&NodeNo(2)).unwrap().saves = false;
    assert_eq!(review(&state(), &reports).unsaved.into_keys().collect::<Vec<_>>(), [NodeNo(3)]);
    let third = reports.remove(&NodeNo(3)).unwrap();
    assert!(review(&state(), &reports).retaining.contains(&NodeNo(1)), "it may save when it is back");
    reports.insert(NodeNo(3), CheckpointReport { saves: false, ..third });
    assert!(review(&state(), &reports).retaining.is_empty());
}

#[test]
fn a_voter_whose_checkpoints_do_not_help_is_asked_rarely() {
    let (mut requests, one, other) = (Requests::default(), [PartitionId(5)].into(), [PartitionId(6)].into());
    let mut ask = |unsaved, epoch, review: u64| requests.may_ask(NodeNo(2), unsaved, epoch, review * ROUND_PAUSE_NS);
    let asked = Vec::from_iter((0..100).filter(|review| ask(&one, 1, *review)));
    assert_eq!(asked, [0, 1, 3, 7, 15, 31, 63]);
    assert!(ask(&one, 2, 100), "its replica may have been replaced");
    assert!(ask(&other, 2, 100) && !ask(&other, 2, 100));
}
