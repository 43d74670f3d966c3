//! Property tests: no sequence of commands breaks the invariants of the metadata state.

use super::apply_tests::{Command, created, registration, replica};
use super::*;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{Incarnation, NodeNo};
use larder_base::topology::NodeState::{Down, Draining, Joining, Left, Up};
use proptest::prelude::*;
use std::collections::BTreeSet;

fn any_command() -> impl Strategy<Value = Command> {
    let no = || (0..5_u32).prop_map(NodeNo);
    let replicas = || prop::collection::vec((0..5_u32, 0..4_u32).prop_map(|(n, i)| replica(n, i)), 0..4);
    let life = prop::sample::select(vec![Joining, Up, Draining, Down, Left]);
    prop_oneof![
        (0..4_u8, 0..6_u32, prop::sample::select(vec!["0.1.0", "0.2.0"])).prop_map(|(name, inc, version)| {
            Command::RegisterNode(Registration { version: version.to_owned(), ..registration(name, inc) })
        }),
        (no(), life).prop_map(|(no, state)| Command::SetNodeState { no, state }),
        no().prop_map(|no| Command::ForgetNode { no }),
        (no(), no()).prop_map(|(no, by)| Command::ReplaceNode { no, by }),
        (0..3_u64, prop::collection::vec(prop::collection::vec(no(), 0..4), 0..3))
            .prop_map(|(expected, targets)| Command::SetTarget { expected, targets }),
        (0..3_u16, 1..3_u32, 0..4_u64, replicas()).prop_map(|(partition, generation, index, voters)| {
            Command::SettlePartition { partition, generation, membership: MembershipId { term: 1, index }, voters }
        }),
        (0..3_u16, 1..3_u32, 0..4_u64, replicas()).prop_map(|(partition, generation, index, voters)| {
            Command::PlanVoters { partition, generation, expected: MembershipId { term: 1, index }, voters }
        }),
        (0..3_u16, 1..4_u32, prop::option::of((0..5_u32, 0..4_u32)), any::<[bool; 2]>(), replicas(), replicas())
            .prop_map(|(partition, generation, survivor, [planned_unseen, saved], sealed, abandoned)| {
                Command::StartGeneration {
                    partition,
                    generation,
                    survivor: survivor.map(|(n, i)| replica(n, i)),
                    planned_unseen,
                    sealed,
                    abandoned,
                    saved,
                    starts: Vec::new(),
                    lossy: false,
                    sound_progress: None,
                    may_tear: false,
                }
            }),
        (0..5_u32, 0..4_u32)
            .prop_map(|(n, i)| Command::AcquireStop { replica: replica(n, i), unavailable: BTreeSet::new() }),
        (no(), prop::option::of((0..4_u32).prop_map(Incarnation)))
            .prop_map(|(no, incarnation)| Command::ReleaseStop { no, incarnation }),
        any::<u8>().prop_map(|replicas| Command::ChangeSettings { replicas }),
        (1..=2_u8).prop_map(|to| Command::RaiseLevel { to: FeatureLevel(to) }),
        (0..5_u32, prop::collection::vec((0..3_u16, 0..4_u32), 0..3), 1..6_u32).prop_map(|(node, over, number)| {
            let over = over.into_iter().map(|(partition, old)| (partition, replica(node, old))).collect();
            Command::RenewReplicas { number: Incarnation(number), over, lost: Vec::new() }
        }),
    ]
}

proptest! {
    #[test]
    fn any_commands_leave_a_sound_state(commands in prop::collection::vec(any_command(), 0..120)) {
        let mut state = created(3);
        for command in commands {
            prop_assert_eq!(&Command::decode(&command.encode()).unwrap(), &command);
            let before = state.clone();
            let answer = state.apply(command.clone());
            if answer.is_err() {
                prop_assert_eq!(&state, &before, "a refused command changed something: {:?}", command);
            }
            prop_assert!(state.epoch >= before.epoch && state.last_node >= before.last_node);
            let changed = (&state.nodes, &state.partitions.iter().map(|p| (p.generation, &p.voters, &p.target)).collect::<Vec<_>>())
                != (&before.nodes, &before.partitions.iter().map(|p| (p.generation, &p.voters, &p.target)).collect::<Vec<_>>());
            prop_assert!(!changed || state.epoch > before.epoch, "an unseen change: {:?}", command);
            for (was, is) in before.partitions.iter().zip(&state.partitions) {
                for replica in was.replicas().filter(|replica| before.is_dead(was, *replica)) {
                    prop_assert!(state.is_dead(is, replica), "{:?} rose from the dead by {:?}", replica, command);
                }
                for no in before.nodes.keys() {
                    let ids = (before.replica_on(was, *no), state.replica_on(is, *no));
                    prop_assert!(ids.1.is_none() || ids.0 <= ids.1, "{:?} by {:?}", ids, command);
                }
            }
            prop_assert!(state.level >= before.level);
            prop_assert_eq!(&MetadataState::decode(&state.encode()).unwrap(), &state);
        }
    }
}
