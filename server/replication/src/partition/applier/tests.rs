use super::*;
use crate::partition::Role;
use crate::partition::entry::LeaderId;
use crate::partition::sub_batch::Sender;
use crate::partition::testing::{encode, partition};
use bytes::Bytes;
use proptest::prelude::*;

const COMMANDS: &[&[&str]] = &[
    &["set", "s", "1"],
    &["incr", "s"],
    &["append", "s", "xyz"],
    &["rpush", "l", "c", "a", "b", "a"],
    &["sort", "l", "alpha", "store", "m"],
    &["lrange", "l", "0", "-1"],
    &["sadd", "set", "1", "2", "3", "x", "y"],
    &["spop", "set"],
    &["srandmember", "set", "2"],
    &["sunionstore", "all", "set", "set"],
    &["lrem", "l", "0", "a"],
    &["getrange", "s", "0", "-1"],
];

fn entry(index: u64, batches: &[Vec<usize>]) -> Entry {
    let batches = batches
        .iter()
        .map(|batch| batch.iter().map(|at| encode(COMMANDS[*at])).collect::<Vec<_>>().concat().into())
        .collect::<Vec<Bytes>>();
    let log_id = LogId { leader_id: LeaderId { term: 1, node_id: 1 }, index };
    let mutations =
        Mutations { tick: 10_000, seed: 9, expects: None, limits: None, level: FeatureLevel::NEWEST, batches };
    Entry { log_id, payload: Payload::Normal(Arc::new(mutations)) }
}

#[test]
fn only_a_long_read_of_an_interruptible_pass_is_abandoned() {
    let (short, long) = (cost::REPLY_BYTES_MAX, cost::REPLY_BYTES_MAX + 1);
    assert_eq!(reply_limit(long, false, 1000), ReplyLimit::Abandon(short));
    assert_eq!(reply_limit(short, false, 1000), ReplyLimit::Fail(short));
    assert_eq!(reply_limit(long, true, 1000), ReplyLimit::Fail(long));
    assert_eq!(reply_limit(long, false, Cost::MAX), ReplyLimit::Fail(long));
}

#[test]
fn the_leader_cuts_the_reads_beyond_the_limit_of_their_sub_batch() {
    let partition = partition(Role::Leader);
    let mut state = partition.lock();
    let sender = |bytes| Sender { client: ClientId::NONE, reply_bytes_max: std::num::NonZeroU32::new(bytes) };
    state.senders.push_front((9, vec![sender(0), sender(20), sender(100)]));
    let entry = entry(1, &[vec![0, 3], vec![11, 5, 11], vec![5, 11]]);
    let Ok(mut applying) = EntryApplier::begin(&mut state, &entry, true) else { panic!("it has commands") };
    assert!(applying.run(&mut state, Cost::MAX).unwrap());
    let ends: Vec<_> = applying.end(&mut state).0.into_iter().flatten().map(|it| it.ends.to_vec()).collect();
    assert_eq!(ends, [vec![5, 9], vec![7, 7, 7], vec![32, 39]]);
}

proptest! {
    /// One replica applies the entries in one go, the others with interruptions: all end with the same content and
    /// replies.
    #[test]
    fn interruptions_change_nothing(
        entries in prop::collection::vec(prop::collection::vec(prop::collection::vec(0..COMMANDS.len(), 0..6), 1..4), 1..4),
        cost_min in cost::COMMAND..3000,
    ) {
        let replicas = [(true, Cost::MAX), (true, cost_min), (false, cost_min)].map(|(reply, cost_min)| {
            let partition = partition(Role::Follower(None));
            let mut answers = Vec::new();
            for (index, batches) in entries.iter().enumerate() {
                let mut state = partition.lock();
                let Ok(mut applying) = EntryApplier::begin(&mut state, &entry(index as u64 + 1, batches), reply) else {
                    panic!("it has commands");
                };
                let mut cost_max = cost_min;
                while !applying.run(&mut state, cost_max).unwrap() {
                    // One command may take more than was allowed.
                    cost_max = cost_max.saturating_mul(2);
                }
                let applied = applying.end(&mut state).0;
                answers.extend(applied.into_iter().flatten().map(|replies| (replies.bytes, replies.ends)));
            }
            let state = partition.lock();
            (state.keyspace.digest(), state.applied, answers)
        });
        prop_assert_eq!(&replicas[0], &replicas[1]);
        prop_assert_eq!((replicas[0].0, replicas[0].1), (replicas[2].0, replicas[2].1));
        prop_assert!(replicas[2].2.is_empty());
    }
}
