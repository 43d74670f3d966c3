//! Tests when keys may be merged and split.

use super::apply_tests::{Command, nos, running};
use super::*;
use larder_base::feature_level::FeatureLevel;
use larder_base::map_epoch::{KeyOrder, PartitionMapEpoch};

#[test]
fn keys_are_joined_only_where_all_partitions_are_on_the_same_nodes() {
    let mut state = running(3);
    let merge_or_split = |merged| Command::Keys(KeyOrder::MergeOrSplit { merged, from: PartitionMapEpoch(0) });
    assert!(matches!(state.apply(merge_or_split(true)), Err(Refused::Stale { .. })), "older nodes know nothing of it");
    state.apply(Command::RaiseLevel { to: FeatureLevel::MERGED_KEYS }).unwrap();
    let mut spread = state.clone();
    let targets = vec![nos(&[1, 2, 3]), nos(&[1, 2])];
    spread.apply(Command::SetTarget { expected: spread.target_epoch, targets }).unwrap();
    assert_eq!(spread.apply(merge_or_split(true)), Err(Refused::KeysSpread));
    assert_eq!(state.apply(merge_or_split(true)), Ok(Applied::MovingToEpoch(PartitionMapEpoch(1))));
    assert_eq!(MetadataState::decode(&state.encode()).unwrap().keys, state.keys);
    assert_eq!(
        state.apply(merge_or_split(true)),
        Ok(Applied::MovingToEpoch(PartitionMapEpoch(1))),
        "it may come twice"
    );
    state.level = FeatureLevel::SERIAL_MERGES;
    assert_eq!(state.apply(merge_or_split(false)), Err(Refused::Outdated), "the merge is not complete");
    state.apply(Command::Keys(KeyOrder::EpochReached(PartitionMapEpoch(1)))).unwrap();
    assert_eq!(state.apply(merge_or_split(false)), Ok(Applied::MovingToEpoch(PartitionMapEpoch(2))));
}

#[test]
fn partitions_are_gathered_until_keys_are_joined_or_stay_spread() {
    let mut state = running(4);
    state.apply(Command::RaiseLevel { to: FeatureLevel::MERGED_KEYS }).unwrap();
    let colocate = |numbers: &[u32]| Command::Keys(KeyOrder::Colocate(nos(numbers)));
    assert!(matches!(state.apply(colocate(&[1, 2, 9])), Err(Refused::BadReplicas { .. })));
    assert!(!state.keys.colocating);
    state.apply(colocate(&[1, 3, 4])).unwrap();
    assert!(state.keys.is_bound() && state.partitions.iter().all(|record| record.target == nos(&[1, 3, 4])));
    assert_eq!(MetadataState::decode(&state.encode()).unwrap().keys, state.keys);
    let mut merged = state.clone();
    merged.apply(Command::Keys(KeyOrder::EpochReached(PartitionMapEpoch(1)))).unwrap();
    assert!(merged.keys.is_bound() && !merged.keys.colocating);
    merged.apply(colocate(&[])).unwrap();
    assert!(merged.keys.is_bound(), "they are together");
    for order in [KeyOrder::StaySpread(true), KeyOrder::Colocate(Vec::new())] {
        let mut spread = state.clone();
        spread.apply(Command::Keys(order)).unwrap();
        assert!(!spread.keys.is_bound());
    }
}

#[test]
fn partitions_are_bound_to_the_same_nodes_until_keys_are_spread() {
    let mut state = running(3);
    state.apply(Command::RaiseLevel { to: FeatureLevel::MERGED_KEYS }).unwrap();
    let mut order = |order| (state.apply(Command::Keys(order)), state.keys.is_bound(), state.keys.settled());
    let merge_or_split = |merged| KeyOrder::MergeOrSplit { merged, from: PartitionMapEpoch(0) };
    let (done, moving_to) = (Ok(Applied::Done), |map_epoch| Ok(Applied::MovingToEpoch(PartitionMapEpoch(map_epoch))));
    assert_eq!(order(merge_or_split(true)), (moving_to(1), true, PartitionMapEpoch(0)));
    assert_eq!(order(KeyOrder::EpochReached(PartitionMapEpoch(1))), (done.clone(), true, PartitionMapEpoch(1)));
    assert_eq!(order(merge_or_split(false)), (moving_to(2), true, PartitionMapEpoch(1)));
    assert_eq!(
        order(KeyOrder::EpochReached(PartitionMapEpoch(1))),
        (done.clone(), true, PartitionMapEpoch(1)),
        "late news"
    );
    assert_eq!(order(KeyOrder::EpochReached(PartitionMapEpoch(2))), (done.clone(), false, PartitionMapEpoch(2)));
    assert_eq!(order(KeyOrder::StaySpread(true)), (done.clone(), false, PartitionMapEpoch(2)));
    assert_eq!(order(merge_or_split(true)), (Err(Refused::KeysStaySpread), false, PartitionMapEpoch(2)));
    assert_eq!(order(KeyOrder::StaySpread(false)), (done, false, PartitionMapEpoch(2)));
    // A single node has changed the epoch twice since, and its reports were lost.
    assert_eq!(
        order(KeyOrder::MergeOrSplit { merged: true, from: PartitionMapEpoch(4) }),
        (moving_to(5), true, PartitionMapEpoch(4))
    );
}
