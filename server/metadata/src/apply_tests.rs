//! Tests the rules of the state machine, one by one.

use super::*;
use NodeState::{Down, Draining, Joining, Left, Up};
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{Incarnation, NodeName, NodeNo, ReplicaId};
use larder_base::topology::{HostPort, NodeState};
use std::collections::BTreeSet;

pub(super) type Command = MetadataCommand;

pub(super) fn created(replicas: u8) -> MetadataState {
    let mut state = MetadataState::default();
    let settings = Settings { partitions: 2, replicas, hash_seed: [1; 16] };
    state.apply(Command::CreateCluster { id: [9; 20], settings }).unwrap();
    state
}

pub(super) fn registration(name: u8, incarnation: u32) -> Registration {
    let address = |port| HostPort { host: "127.0.0.1".to_owned(), port };
    Registration {
        cluster: None,
        name: NodeName([name; 20]),
        incarnation: Incarnation(incarnation),
        token: u64::from(incarnation) << 8 | u64::from(name),
        client: address(6379),
        cluster_address: address(7379),
        peer: address(16379),
        weight: 1 << 30,
        zone: None,
        resumes: Vec::new(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
    }
}

fn register(state: &mut MetadataState, name: u8, incarnation: u32) -> MetadataResponse {
    state.apply(Command::RegisterNode(registration(name, incarnation)))
}

fn become_(state: &mut MetadataState, no: u32, to: NodeState) -> MetadataResponse {
    state.apply(Command::SetNodeState { no: NodeNo(no), state: to })
}

pub(super) fn replica(node: u32, incarnation: u32) -> ReplicaId {
    ReplicaId { node: NodeNo(node), incarnation: Incarnation(incarnation) }
}

pub(super) fn nos(list: &[u32]) -> Vec<NodeNo> {
    list.iter().map(|no| NodeNo(*no)).collect()
}

fn settle(
    state: &mut MetadataState,
    partition: u16,
    generation: u32,
    index: u64,
    on: &[ReplicaId],
) -> MetadataResponse {
    let membership = MembershipId { term: 1, index };
    state.apply(Command::SettlePartition { partition, generation, membership, voters: on.to_vec() })
}

fn generation(state: &mut MetadataState, generation: u32, survivor: Option<ReplicaId>) -> MetadataResponse {
    sealed_generation(state, generation, survivor, &[])
}

fn sealed_generation(
    state: &mut MetadataState,
    generation: u32,
    survivor: Option<ReplicaId>,
    sealed: &[ReplicaId],
) -> MetadataResponse {
    let sealed = sealed.to_vec();
    let abandoned = Vec::new();
    state.apply(Command::StartGeneration {
        partition: 0,
        generation,
        survivor,
        planned_unseen: false,
        sealed,
        abandoned,
        saved: false,
        starts: Vec::new(),
        lossy: false,
        sound_progress: None,
        may_tear: false,
    })
}

fn stop(state: &mut MetadataState, no: u32, incarnation: u32, unavailable: &[u32]) -> MetadataResponse {
    let unavailable: BTreeSet<NodeNo> = nos(unavailable).into_iter().collect();
    state.apply(Command::AcquireStop { replica: replica(no, incarnation), unavailable })
}

/// Nodes 1 to `count`, all up, each with a replica of both partitions.
pub(super) fn running(count: u32) -> MetadataState {
    let mut state = created(count as u8);
    let all: Vec<u32> = (1..=count).collect();
    let replicas: Vec<ReplicaId> = all.iter().map(|no| replica(*no, 1)).collect();
    for no in 1..=count {
        assert_eq!(register(&mut state, no as u8, 1), Ok(Applied::Registered { no: NodeNo(no) }));
        become_(&mut state, no, Up).unwrap();
    }
    state.apply(Command::SetTarget { expected: 0, targets: vec![nos(&all); 2] }).unwrap();
    for partition in 0..2 {
        settle(&mut state, partition, 1, 1, &replicas).unwrap();
    }
    state
}

#[test]
fn a_cluster_is_created_once_and_first() {
    let mut state = MetadataState::default();
    assert_eq!(register(&mut state, 1, 1), Err(Refused::NoCluster));
    let create = |id, partitions, replicas| Command::CreateCluster {
        id,
        settings: Settings { partitions, replicas, hash_seed: [0; 16] },
    };
    for (partitions, replicas) in [(0, 3), (PARTITIONS_MAX + 1, 3), (12, 0), (12, REPLICAS_MAX + 1)] {
        assert!(matches!(state.apply(create([1; 20], partitions, replicas)), Err(Refused::BadSetting(_))));
    }
    state.apply(create([1; 20], 12, 3)).unwrap();
    let before = state.clone();
    assert_eq!(state.apply(create([1; 20], 24, 1)), Ok(Applied::Done));
    assert_eq!(state.apply(create([2; 20], 12, 3)), Err(Refused::AnotherCluster));
    assert_eq!(state, before);
}

#[test]
fn a_later_incarnation_updates_and_an_earlier_one_is_refused() {
    let mut state = created(3);
    assert_eq!(register(&mut state, 7, 5), Ok(Applied::Registered { no: NodeNo(1) }));
    // The same process registers again, since the first answer was lost.
    assert_eq!(register(&mut state, 7, 5), Ok(Applied::Registered { no: NodeNo(1) }));
    // Another process with the same data directory.
    let twin = Registration { token: 1, ..registration(7, 5) };
    assert_eq!(state.apply(Command::RegisterNode(twin)), Err(Refused::StaleIncarnation { found: 5, known: 5 }));
    assert_eq!(register(&mut state, 7, 4), Err(Refused::StaleIncarnation { found: 4, known: 5 }));
    become_(&mut state, 1, Up).unwrap();
    assert_eq!(register(&mut state, 7, 6), Ok(Applied::Registered { no: NodeNo(1) }));
    assert_eq!((state.nodes[&NodeNo(1)].incarnation, state.nodes[&NodeNo(1)].state), (Incarnation(6), Up));
}

#[test]
fn a_node_of_another_cluster_is_refused() {
    let mut state = created(3);
    let stranger = Registration { cluster: Some([8; 20]), ..registration(1, 1) };
    assert_eq!(state.apply(Command::RegisterNode(stranger)), Err(Refused::AnotherCluster));
}

#[test]
fn a_removed_node_returns_as_a_new_one() {
    let mut state = created(3);
    register(&mut state, 1, 1).unwrap();
    register(&mut state, 2, 1).unwrap();
    become_(&mut state, 1, Left).unwrap();
    become_(&mut state, 2, Down).unwrap();
    assert_eq!(register(&mut state, 1, 1), Ok(Applied::Registered { no: NodeNo(1) }), "an answer that was lost");
    for name in 1..=2 {
        // With its old data directory it is not a new node.
        let old = Registration { cluster: Some([9; 20]), ..registration(name, 2) };
        assert_eq!(state.apply(Command::RegisterNode(old)), Err(Refused::NotMember));
    }
    assert_eq!(register(&mut state, 1, 2), Ok(Applied::Registered { no: NodeNo(3) }));
    assert!(!state.nodes.contains_key(&NodeNo(1)));
    assert_eq!(register(&mut state, 2, 2), Ok(Applied::Registered { no: NodeNo(4) }));
    assert_eq!(state.nodes[&NodeNo(2)].state, Down, "its replicas are proven dead by this");
    assert_eq!(state.nodes[&NodeNo(4)].state, Joining);
}

#[test]
fn a_forgotten_node_cannot_come_back_from_the_past() {
    let mut state = created(3);
    register(&mut state, 1, 5).unwrap();
    assert!(state.apply(Command::ForgetNode { no: NodeNo(1) }).is_err());
    become_(&mut state, 1, Left).unwrap();
    state.apply(Command::ForgetNode { no: NodeNo(1) }).unwrap();
    assert_eq!(state.apply(Command::ForgetNode { no: NodeNo(1) }), Ok(Applied::Done));
    assert_eq!(register(&mut state, 1, 5), Err(Refused::StaleIncarnation { found: 5, known: 5 }));
    assert_eq!(register(&mut state, 1, 6), Ok(Applied::Registered { no: NodeNo(2) }));
}

#[test]
fn only_valid_state_transitions_are_accepted() {
    let states = [Joining, Up, Draining, Down, Left];
    let allowed = [
        (Joining, Up),
        (Joining, Draining),
        (Joining, Down),
        (Joining, Left),
        (Up, Draining),
        (Up, Down),
        (Draining, Up),
        (Draining, Down),
        (Draining, Left),
        (Down, Left),
    ];
    for from in states {
        for to in states {
            let mut state = created(3);
            register(&mut state, 1, 1).unwrap();
            state.nodes.get_mut(&NodeNo(1)).unwrap().state = from;
            let answer = become_(&mut state, 1, to);
            assert_eq!(answer.is_ok(), from == to || allowed.contains(&(from, to)), "{from:?} to {to:?}: {answer:?}");
        }
    }
    assert_eq!(become_(&mut created(3), 1, Up), Err(Refused::UnknownNode(NodeNo(1))));
}

#[test]
fn a_node_with_replicas_does_not_leave() {
    let mut state = running(3);
    become_(&mut state, 3, Draining).unwrap();
    assert_eq!(become_(&mut state, 3, Left), Err(Refused::HoldsReplicas(NodeNo(3))));
    state.apply(Command::SetTarget { expected: 1, targets: vec![nos(&[1, 2]); 2] }).unwrap();
    assert_eq!(become_(&mut state, 3, Left), Err(Refused::HoldsReplicas(NodeNo(3))));
    for partition in 0..2 {
        settle(&mut state, partition, 1, 2, &[replica(1, 1), replica(2, 1)]).unwrap();
    }
    become_(&mut state, 3, Left).unwrap();
}

#[test]
fn targets_are_checked() {
    let mut state = running(3);
    register(&mut state, 4, 1).unwrap();
    let mut set = |expected, row: &[u32]| state.apply(Command::SetTarget { expected, targets: vec![nos(row); 2] });
    assert!(matches!(set(0, &[1]), Err(Refused::Stale { .. })));
    for row in [&[][..], &[1, 1], &[1, 2, 3, 4], &[4], &[9]] {
        assert!(matches!(set(1, row), Err(Refused::BadReplicas { .. })), "{row:?}");
    }
    assert_eq!(set(1, &[2, 3]), Ok(Applied::TargetSet { epoch: 2 }));
    let short = Command::SetTarget { expected: 2, targets: vec![nos(&[1])] };
    assert!(matches!(state.apply(short), Err(Refused::Stale { .. })));
}

#[test]
fn only_the_present_start_of_a_node_changes_its_addresses() {
    let mut state = running(1);
    state.level = FeatureLevel::ADDRESS_CHANGES;
    let (epoch, at) = (state.epoch, HostPort { host: "10.0.0.1".to_owned(), port: 1 });
    let change = |node| Command::SetAddresses { node, client: at.clone(), cluster: at.clone(), peer: at.clone() };
    assert!(matches!(state.apply(change(replica(1, 2))), Err(Refused::Stale { .. })));
    for _ in 0..2 {
        assert_eq!(state.apply(change(replica(1, 1))), Ok(Applied::Done));
        assert_eq!((state.epoch, &state.nodes[&NodeNo(1)].peer), (epoch + 1, &at));
    }
}

#[test]
fn stale_reports_are_refused() {
    let mut state = running(3);
    let (three, two) = ([replica(1, 1), replica(2, 1), replica(3, 1)], [replica(1, 1), replica(2, 1)]);
    assert_eq!(settle(&mut state, 0, 1, 1, &three), Ok(Applied::Done), "the same report again");
    assert!(matches!(settle(&mut state, 0, 1, 1, &two), Err(Refused::Stale { .. })));
    assert!(matches!(settle(&mut state, 0, 2, 9, &two), Err(Refused::Stale { .. })), "another generation");
    settle(&mut state, 0, 1, 2, &two).unwrap();
    assert!(matches!(settle(&mut state, 0, 1, 1, &three), Err(Refused::Stale { .. })));
    assert_eq!(settle(&mut state, 5, 1, 3, &two), Err(Refused::UnknownPartition(5)));
    for voters in [&[][..], &[replica(1, 1), replica(1, 1)], &[replica(9, 1)], &[replica(1, 2)]] {
        assert!(matches!(settle(&mut state, 0, 1, 3, voters), Err(Refused::BadReplicas { .. })), "{voters:?}");
    }
}

#[test]
fn one_change_of_voters_at_a_time() {
    let mut state = running(3);
    let plan = |index, voters: &[ReplicaId]| Command::PlanVoters {
        partition: 0,
        generation: 1,
        expected: MembershipId { term: 1, index },
        voters: voters.to_vec(),
    };
    let two = [replica(1, 1), replica(2, 1)];
    assert!(matches!(state.apply(plan(2, &two)), Err(Refused::Stale { .. })));
    state.apply(plan(1, &two)).unwrap();
    state.apply(plan(1, &two)).unwrap();
    assert!(matches!(state.apply(plan(1, &[replica(1, 1)])), Err(Refused::BadReplicas { .. })));
    settle(&mut state, 0, 1, 2, &two).unwrap();
    assert_eq!(state.partitions[0].planned, None);
    register(&mut state, 3, 2).unwrap();
    assert!(matches!(state.apply(plan(2, &[replica(3, 1)])), Err(Refused::BadReplicas { .. })), "a dead replica");
}

#[test]
fn a_generation_starts_only_after_the_proven_death_of_a_majority() {
    let mut state = running(3);
    assert_eq!(generation(&mut state, 2, Some(replica(1, 1))), Err(Refused::QuorumLives(0)));
    register(&mut state, 2, 2).unwrap();
    assert_eq!(generation(&mut state, 2, Some(replica(1, 1))), Err(Refused::QuorumLives(0)), "one of three");
    become_(&mut state, 3, Down).unwrap();
    assert!(matches!(generation(&mut state, 3, Some(replica(1, 1))), Err(Refused::Stale { .. })));
    assert!(matches!(generation(&mut state, 2, None), Err(Refused::BadReplicas { .. })), "a replica is alive");
    assert!(matches!(generation(&mut state, 2, Some(replica(2, 1))), Err(Refused::BadReplicas { .. })), "it is dead");
    assert!(matches!(generation(&mut state, 2, Some(replica(2, 2))), Err(Refused::BadReplicas { .. })), "it is empty");
    assert_eq!(generation(&mut state, 2, Some(replica(1, 1))), Ok(Applied::GenerationStarted { loss_possible: true }));
    let partition = &state.partitions[0];
    assert_eq!((partition.generation, partition.losses, partition.voters.as_slice()), (2, 1, &[replica(1, 1)][..]));
    assert!(generation(&mut state, 2, Some(replica(1, 1))).is_err(), "once");
    settle(&mut state, 0, 2, 1, &[replica(1, 1)]).unwrap();
}

#[test]
fn the_survivor_of_two_is_complete() {
    let mut state = running(2);
    assert_eq!(generation(&mut state, 2, Some(replica(1, 1))), Err(Refused::QuorumLives(0)));
    register(&mut state, 2, 2).unwrap();
    assert_eq!(generation(&mut state, 2, Some(replica(1, 1))), Ok(Applied::GenerationStarted { loss_possible: false }));
    assert_eq!(state.partitions[0].losses, 0);
}

#[test]
fn when_all_are_dead_the_next_generation_is_empty() {
    let mut state = running(2);
    register(&mut state, 1, 2).unwrap();
    register(&mut state, 2, 2).unwrap();
    assert_eq!(generation(&mut state, 2, None), Ok(Applied::GenerationStarted { loss_possible: true }));
    assert!(state.partitions[0].voters.is_empty());
    assert_eq!(generation(&mut state, 3, None), Err(Refused::QuorumLives(0)), "it has not begun");
}

#[test]
fn planned_voters_may_have_taken_over() {
    let mut state = running(3);
    register(&mut state, 4, 1).unwrap();
    let voters = vec![replica(1, 1), replica(3, 1), replica(4, 1)];
    let expected = MembershipId { term: 1, index: 1 };
    state.apply(Command::PlanVoters { partition: 0, generation: 1, expected, voters }).unwrap();
    become_(&mut state, 1, Down).unwrap();
    become_(&mut state, 2, Down).unwrap();
    assert_eq!(generation(&mut state, 2, Some(replica(3, 1))), Err(Refused::QuorumLives(0)), "3 and 4 may decide");
    let (survivor, mut earlier) = (Some(replica(3, 1)), state.clone());
    let asked = Command::StartGeneration {
        partition: 0,
        generation: 2,
        survivor,
        planned_unseen: true,
        sealed: Vec::new(),
        abandoned: Vec::new(),
        saved: false,
        starts: Vec::new(),
        lossy: false,
        sound_progress: None,
        may_tear: false,
    };
    assert_eq!(earlier.apply(asked), Ok(Applied::GenerationStarted { loss_possible: true }), "as earlier versions did");
    let one = sealed_generation(&mut state, 2, survivor, &[replica(3, 1)]);
    assert_eq!(one, Err(Refused::QuorumLives(0)), "4 may lead yet, if 3 voted for it before it was sealed");
    let both = sealed_generation(&mut state, 2, survivor, &[replica(3, 1), replica(4, 1)]);
    assert_eq!(both, Ok(Applied::GenerationStarted { loss_possible: true }));
}

#[test]
fn a_change_whose_new_voters_are_lost_ends_with_the_generation_once_all_are_sealed() {
    let mut state = running(4);
    let (old, new) = ([replica(1, 1), replica(2, 1), replica(3, 1)], vec![replica(1, 1), replica(2, 1), replica(4, 1)]);
    settle(&mut state, 0, 1, 2, &old).unwrap();
    let expected = MembershipId { term: 1, index: 2 };
    state.apply(Command::PlanVoters { partition: 0, generation: 1, expected, voters: new }).unwrap();
    let (survivor, living) = (Some(replica(3, 1)), [replica(2, 1), replica(3, 1)]);
    register(&mut state, 1, 2).unwrap();
    let sealed = [replica(2, 1), replica(3, 1), replica(4, 1)];
    assert_eq!(sealed_generation(&mut state, 2, survivor, &sealed), Err(Refused::QuorumLives(0)), "one of each three");
    register(&mut state, 4, 2).unwrap();
    for some in [&living[..0], &living[..1], &living[1..], &[replica(2, 1), replica(1, 1)]] {
        assert_eq!(sealed_generation(&mut state, 2, survivor, some), Err(Refused::QuorumLives(0)), "{some:?}");
    }
    assert!(matches!(sealed_generation(&mut state, 2, None, &living), Err(Refused::BadReplicas { .. })));
    assert!(matches!(sealed_generation(&mut state, 2, Some(replica(1, 1)), &living), Err(Refused::BadReplicas { .. })));
    let begun = sealed_generation(&mut state, 2, survivor, &living);
    assert_eq!(begun, Ok(Applied::GenerationStarted { loss_possible: true }));
    assert_eq!((state.partitions[0].voters.as_slice(), &state.partitions[0].planned), (&[replica(3, 1)][..], &None));
}

#[test]
fn replicas_that_could_decide_nothing_need_not_be_waited_for() {
    let abandon = |state: &mut MetadataState, abandoned: &[ReplicaId]| {
        let (survivor, sealed, abandoned) = (None, Vec::new(), abandoned.to_vec());
        let planned_unseen = false;
        let generation = state.partitions[0].generation + 1;
        state.apply(Command::StartGeneration {
            partition: 0,
            generation,
            survivor,
            planned_unseen,
            sealed,
            abandoned,
            saved: false,
            starts: Vec::new(),
            lossy: false,
            sound_progress: None,
            may_tear: false,
        })
    };
    let mut state = running(3);
    register(&mut state, 1, 2).unwrap();
    let away = [replica(3, 1)];
    assert!(matches!(abandon(&mut state, &away), Err(Refused::Stale { .. })), "older nodes know nothing of it");
    state.apply(Command::RaiseLevel { to: FeatureLevel::ABANDONED_REPLICAS }).unwrap();
    assert_eq!(
        abandon(&mut state, &[replica(2, 1), replica(3, 1)]),
        Err(Refused::QuorumLives(0)),
        "together they decide"
    );
    register(&mut state, 2, 2).unwrap();
    assert!(matches!(abandon(&mut state, &[]), Err(Refused::BadReplicas { .. })), "3 lives");
    assert_eq!(abandon(&mut state, &away), Ok(Applied::GenerationStarted { loss_possible: true }));
}

#[test]
fn a_node_is_replaced_only_by_one_that_came_to_its_address() {
    let mut state = running(3);
    let at = |port| HostPort { host: "127.0.0.1".to_owned(), port };
    let replace =
        |state: &mut MetadataState, no, by| state.apply(Command::ReplaceNode { no: NodeNo(no), by: NodeNo(by) });
    assert!(matches!(replace(&mut state, 2, 3), Err(Refused::Stale { .. })), "older nodes know nothing of it");
    state.apply(Command::RaiseLevel { to: FeatureLevel::REPLACED_NODES }).unwrap();
    assert!(matches!(replace(&mut state, 3, 2), Err(Refused::NotInPlace { .. })), "it was there before");
    state.apply(Command::RegisterNode(Registration { peer: at(1), ..registration(4, 1) })).unwrap();
    assert!(matches!(replace(&mut state, 3, 4), Err(Refused::NotInPlace { .. })), "it is elsewhere");
    assert_eq!((replace(&mut state, 2, 3), replace(&mut state, 2, 3)), (Ok(Applied::Done), Ok(Applied::Done)));
    assert_eq!(state.nodes[&NodeNo(2)].state, Draining);
    assert!(!state.is_dead(&state.partitions[0], replica(2, 1)), "its vote still counts");
    register(&mut state, 2, 2).unwrap();
    assert_eq!((state.nodes[&NodeNo(2)].state, state.nodes[&NodeNo(2)].replaced), (Up, false), "it was not lost");
    // A node that an operator drains stays drained.
    become_(&mut state, 2, Draining).unwrap();
    register(&mut state, 2, 3).unwrap();
    assert_eq!(state.nodes[&NodeNo(2)].state, Draining);
}

#[test]
fn a_clean_shutdown_loses_nothing() {
    for (saved, losses) in [(true, 0), (false, 1)] {
        let mut state = running(1);
        state.apply(Command::RaiseLevel { to: FeatureLevel::NEWEST }).unwrap();
        register(&mut state, 1, 2).unwrap();
        let begun = state.apply(Command::StartGeneration {
            partition: 0,
            generation: 2,
            survivor: None,
            planned_unseen: false,
            sealed: Vec::new(),
            abandoned: Vec::new(),
            saved,
            starts: Vec::new(),
            lossy: false,
            sound_progress: None,
            may_tear: false,
        });
        assert_eq!(begun, Ok(Applied::GenerationStarted { loss_possible: !saved }));
        assert_eq!(state.partitions[0].losses, losses);
    }
}

#[test]
fn a_generation_of_an_earlier_versions_log_is_read() {
    let json = br#"{"StartGeneration":{"partition":1,"generation":2,"survivor":null,"planned_unseen":true}}"#;
    let read = Command::decode(&[&[1], &json[..]].concat()).unwrap();
    let sealed = Vec::new();
    let meant = Command::StartGeneration {
        partition: 1,
        generation: 2,
        survivor: None,
        planned_unseen: true,
        sealed,
        abandoned: Vec::new(),
        saved: false,
        starts: Vec::new(),
        lossy: false,
        sound_progress: None,
        may_tear: false,
    };
    assert_eq!(read, meant);
}

#[test]
fn one_stops_at_a_time_and_only_over_a_majority() {
    let mut state = running(3);
    assert!(matches!(stop(&mut state, 9, 1, &[]), Err(Refused::UnknownNode(_))));
    assert!(matches!(stop(&mut state, 1, 2, &[]), Err(Refused::Stale { .. })));
    assert_eq!(stop(&mut state, 1, 1, &[2]), Err(Refused::NoMajorityWithout(0)));
    stop(&mut state, 1, 1, &[]).unwrap();
    stop(&mut state, 1, 1, &[2]).unwrap();
    assert_eq!(stop(&mut state, 2, 1, &[]), Err(Refused::StopPermitHeld(NodeNo(1))));
    // The node restarts. The permit stays taken until its new replicas vote everywhere and its old ones nowhere.
    register(&mut state, 1, 2).unwrap();
    let release = Command::ReleaseStop { no: NodeNo(1), incarnation: Some(Incarnation(1)) };
    assert_eq!(state.apply(release.clone()), Err(Refused::NotSettled(NodeNo(1))));
    assert_eq!(stop(&mut state, 2, 1, &[]), Err(Refused::StopPermitHeld(NodeNo(1))));
    for partition in 0..2 {
        settle(&mut state, partition, 1, 2, &[replica(1, 2), replica(2, 1), replica(3, 1)]).unwrap();
    }
    state.apply(release.clone()).unwrap();
    assert_eq!(state.apply(release.clone()), Ok(Applied::Done));
    // If the same command is repeated late, it does not take the permit away from the next incarnation.
    stop(&mut state, 1, 2, &[]).unwrap();
    assert_eq!(state.apply(release), Ok(Applied::Done));
    assert_eq!(stop(&mut state, 2, 1, &[]), Err(Refused::StopPermitHeld(NodeNo(1))));
}

#[test]
fn a_node_whose_replicas_are_dead_is_no_majority() {
    let mut state = running(3);
    register(&mut state, 3, 2).unwrap();
    assert_eq!(stop(&mut state, 1, 1, &[]), Err(Refused::NoMajorityWithout(0)));
}

#[test]
fn a_single_node_may_stop_but_not_one_of_two() {
    let mut two = running(2);
    assert_eq!(stop(&mut two, 1, 1, &[]), Err(Refused::NoMajorityWithout(0)));
    stop(&mut running(1), 1, 1, &[]).unwrap();
}

#[test]
fn a_dead_or_gone_holder_gives_the_permit_back() {
    let mut state = running(3);
    stop(&mut state, 1, 1, &[]).unwrap();
    become_(&mut state, 1, Down).unwrap();
    assert_eq!(state.stop_permit, None);
}

#[test]
fn settings_keep_their_ranges() {
    let mut state = created(3);
    assert!(matches!(state.apply(Command::ChangeSettings { replicas: 0 }), Err(Refused::BadSetting(_))));
    state.apply(Command::ChangeSettings { replicas: 5 }).unwrap();
    assert_eq!(state.cluster.unwrap().settings.replicas, 5);
}

fn plan(state: &mut MetadataState, partition: u16, voters: &[ReplicaId]) -> MetadataResponse {
    let expected = state.partitions[usize::from(partition)].membership;
    state.apply(Command::PlanVoters { partition, generation: 1, expected, voters: voters.to_vec() })
}

fn renew(state: &mut MetadataState, number: u32, over: &[(u16, ReplicaId)]) -> MetadataResponse {
    state.apply(Command::RenewReplicas { number: Incarnation(number), over: over.to_vec(), lost: Vec::new() })
}

#[test]
fn a_replica_that_is_over_gives_way_to_one_under_another_id() {
    let mut state = running(3);
    assert!(
        matches!(renew(&mut state, 2, &[(0, replica(3, 1))]), Err(Refused::Stale { .. })),
        "older nodes know nothing of it"
    );
    state.apply(Command::RaiseLevel { to: FeatureLevel::RENEWED_REPLICAS }).unwrap();
    assert_eq!(renew(&mut state, 2, &[(0, replica(3, 1))]), Ok(Applied::Done));
    assert_eq!(renew(&mut state, 2, &[(0, replica(3, 1))]), Ok(Applied::Done), "an answer that was lost");
    let id = |state: &MetadataState, partition: usize| state.replica_on(&state.partitions[partition], NodeNo(3));
    assert_eq!(
        (id(&state, 0), id(&state, 1)),
        (Some(replica(3, 2)), Some(replica(3, 1))),
        "the other partition's goes on"
    );
    assert!(state.is_dead(&state.partitions[0], replica(3, 1)) && !state.is_dead(&state.partitions[1], replica(3, 1)));
    assert!(!state.is_settled(NodeNo(3)));
    settle(&mut state, 0, 1, 2, &[replica(1, 1), replica(2, 1), replica(3, 2)]).unwrap();
    assert!(state.is_settled(NodeNo(3)));
    // Numbers come from the node's disk, one after the other.
    assert!(matches!(renew(&mut state, 1, &[(1, replica(3, 1))]), Err(Refused::Stale { .. })));
    // With an outdated data directory the node must not take a number that a replica has had.
    assert_eq!(register(&mut state, 3, 2), Err(Refused::StaleIncarnation { found: 2, known: 2 }));
    register(&mut state, 3, 3).unwrap();
    assert_eq!((id(&state, 0), id(&state, 1)), (Some(replica(3, 3)), Some(replica(3, 3))));
}

#[test]
fn a_replica_that_the_others_need_is_not_given_up() {
    let mut state = running(2);
    state.apply(Command::RaiseLevel { to: FeatureLevel::RENEWED_REPLICAS }).unwrap();
    assert_eq!(
        renew(&mut state, 2, &[(0, replica(2, 1))]),
        Err(Refused::NoMajorityWithout(0)),
        "one of two is no majority"
    );
    // A replica that never voted is not needed.
    let mut state = running(1);
    state.apply(Command::RaiseLevel { to: FeatureLevel::RENEWED_REPLICAS }).unwrap();
    register(&mut state, 2, 1).unwrap();
    plan(&mut state, 0, &[replica(1, 1), replica(2, 1)]).unwrap();
    renew(&mut state, 2, &[(0, replica(2, 1))]).unwrap();
    assert_eq!(state.replica_on(&state.partitions[0], NodeNo(2)), Some(replica(2, 2)));
}

#[test]
fn a_forced_level_shuts_absent_members_out_until_they_are_upgraded() {
    let old = |incarnation| Registration { version: "0.2.0".to_owned(), ..registration(3, incarnation) };
    let mut state = running(2);
    state.apply(Command::RegisterNode(old(1))).unwrap();
    let force = Command::ForceLevel { to: FeatureLevel::THIRD };
    assert!(force.encode()[0] > FeatureLevel::THIRD.0, "version 0.3 stops at it");
    assert_eq!((state.apply(force), state.level), (Ok(Applied::Done), FeatureLevel::THIRD));
    assert!(matches!(state.apply(Command::RegisterNode(old(2))), Err(Refused::ProgramTooOld { .. })));
    assert_eq!(state.apply(Command::RegisterNode(registration(3, 3))), Ok(Applied::Registered { no: NodeNo(3) }));
    state.apply(Command::ForceLevel { to: FeatureLevel::SECOND }).unwrap();
    assert_eq!(state.level, FeatureLevel::THIRD, "it never falls");
}

#[test]
fn the_level_rises_once_all_nodes_know_it_and_shuts_older_programs_out() {
    let old = |name, incarnation| Registration { version: "0.1.0".to_owned(), ..registration(name, incarnation) };
    let mut state = running(2);
    state.apply(Command::RegisterNode(old(3, 1))).unwrap();
    let raise = || Command::RaiseLevel { to: FeatureLevel::NEWEST };
    let refused = Refused::NodeTooOld { no: NodeNo(3), version: "0.1.0".to_owned(), level: FeatureLevel::NEWEST };
    assert_eq!((state.apply(raise()), state.encode()[0]), (Err(refused), 1));
    become_(&mut state, 3, Down).unwrap();
    assert_eq!((state.apply(raise()), state.apply(raise())), (Ok(Applied::Done), Ok(Applied::Done)));
    assert_eq!(state.encode()[0], FeatureLevel::NEWEST.0, "a program that does not know the level reads no further");
    let answer = state.apply(Command::RegisterNode(old(1, 2)));
    assert_eq!(answer, Err(Refused::ProgramTooOld { version: "0.1.0".to_owned(), level: FeatureLevel::NEWEST }));
}

#[test]
fn a_part_of_the_last_change_is_no_repetition_of_it() {
    use larder_base::text::Text;
    let mut state = MetadataState { level: FeatureLevel::NEWEST, ..running(3) };
    let (text, last) = (|text: &str| Text(text.into()), larder_base::ids::UserNo(2));
    let libraries = |names: &[&str]| {
        let texts = names.iter().map(|name| (text(name), Some(text("code")))).collect();
        Command::ChangeLibraries(larder_base::libraries::LibrariesChange { version: 1, texts })
    };
    let users = |names: &[&str]| {
        let records = names.iter().map(|name| (text(name), None)).collect();
        Command::ChangeUsers(larder_base::users::UsersChange { version: 1, last, records, password: None })
    };
    for (whole, part) in [(libraries(&["a"]), libraries(&[])), (users(&["a", "b"]), users(&["a"]))] {
        state.apply(whole.clone()).unwrap();
        assert_eq!(state.apply(part), Err(Refused::Outdated));
        state.apply(whole).unwrap();
    }
    assert_eq!(state.apply(users(&[])), Ok(Applied::Done));
}
