//! The replicas of a partition stay identical, even where each makes its own choices.

use super::tests::{TokioGroup, Wire, apply, change_voters, replica, start, until};
use super::*;
use crate::partition::testing::{encode_in, partition};
use crate::partition::{ANY_TERM, Role, SubBatch, SubBatchOutcome};
use larder_base::clock;
use larder_base::ids::{ClientId, DatabaseNo};
use larder_keyspace::EvictionPolicy;
use larder_keyspace::collections::limits::Limits;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// Snapshots contain every database, whatever is swapped and emptied while one is in progress, and all replicas end up
/// the same.
#[tokio::test]
async fn replicas_hold_the_same_databases() {
    let wire = Arc::new(Wire::default());
    let solo = partition(Role::Solo);
    for number in 0..3_000 {
        let mut state = solo.lock();
        state.keyspace.select(DatabaseNo(number % 4));
        let (key, deadline) = (format!("key{number}"), larder_keyspace::Deadline::Clear);
        state.keyspace.set_string(key.as_bytes(), &[b'v'; 300], deadline, Some(1));
    }
    let first = start(&wire, replica(1, 1), Arc::clone(&solo), Start::Alone).await;
    until(|| first.leads().then_some(())).await;
    let apply_in = async |database: u16, command: &[&str]| loop {
        let (done, outcome) = oneshot::channel();
        let encoded = encode_in(DatabaseNo(database), command);
        first.partition().propose(SubBatch {
            encoded,
            count: 1,
            grows: true,
            scripts: false,
            watch: None,
            client: ClientId::NONE,
            reply_bytes_max: None,
            term_max: ANY_TERM,
            done,
        });
        if let Ok(SubBatchOutcome::Applied(replies)) = outcome.await {
            return replies;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    };
    apply_in(9, &["rpush", "list", "1", "2"]).await;
    let second = start(&wire, replica(2, 1), partition(Role::Absent), Start::Empty).await;
    let third = start(&wire, replica(3, 1), partition(Role::Absent), Start::Empty).await;
    let meanwhile = async {
        for round in 0..20 {
            apply_in(0, &["swapdb", ["0", "1", "2"][round % 3], ["1", "2", "9"][round % 3]]).await;
            apply_in(round as u16 % 5, &["set", &format!("new{round}"), "v"]).await;
            apply_in(3, &["move", &format!("key{}", 3 + 4 * round), "11"]).await;
            apply_in(1, &["copy", "list", "copied", "DB", "12", "REPLACE"]).await;
        }
        apply_in(2, &["flushdb"]).await;
        apply_in(2, &["set", "afterwards", "v"]).await;
    };
    let target = BTreeSet::from([1, 2, 3].map(|node| replica(node, 1)));
    tokio::join!(change_voters(&first, &target), meanwhile);
    let (digest, stats) = {
        let state = first.partition().lock();
        (state.keyspace.digest(), state.keyspace.stats(0).into_iter().collect::<BTreeMap<_, _>>())
    };
    assert!(stats.len() > 5 && stats[&DatabaseNo(11)].keys == 20, "{stats:?}");
    for group in [&second, &third] {
        until(|| (group.partition().lock().keyspace.digest() == digest).then_some(())).await;
        let state = group.partition().lock();
        assert_eq!(state.keyspace.stats(0).into_iter().collect::<BTreeMap<_, _>>(), stats);
    }
    for group in [first, second, third] {
        group.stop().await;
    }
}

/// Every replica chooses by itself what SPOP removes, and all choose the same, including those that got the collection
/// in a snapshot.
#[tokio::test]
async fn replicas_of_collections_choose_alike() {
    let wire = Arc::new(Wire::default());
    let first = start(&wire, replica(1, 1), partition(Role::Solo), Start::Alone).await;
    until(|| first.leads().then_some(())).await;
    for number in 0..400 {
        let (member, score) = (format!("member:{number}"), (number * 7 % 50).to_string());
        apply(&first, &["sadd", "large", &member]).await;
        apply(&first, &["sadd", ["integers", "small"][number % 2], &(number / 5 * (1 - number % 2)).to_string()]).await;
        apply(&first, &["zadd", "sorted", &score, &member]).await;
        apply(&first, &["hset", "hash", &member, &score]).await;
        apply(&first, &["rpush", "list", &member]).await;
        if number % 9 == 0 {
            apply(&first, &["spop", "large"]).await;
            apply(&first, &["zpopmax", "sorted", "2"]).await;
        }
    }
    let second = start(&wire, replica(2, 1), partition(Role::Absent), Start::Empty).await;
    let third = start(&wire, replica(3, 1), partition(Role::Absent), Start::Empty).await;
    change_voters(&first, &BTreeSet::from([1, 2, 3].map(|node| replica(node, 1)))).await;
    for _ in 0..40 {
        apply(&first, &["spop", "large", "3"]).await;
        apply(&first, &["spop", "integers"]).await;
        apply(&first, &["lmove", "list", "list", "left", "right"]).await;
        apply(&first, &["hincrby", "hash", "member:7", "1"]).await;
    }
    apply(&first, &["rename", "sorted", "renamed"]).await;
    apply(&first, &["pexpire", "renamed", "1000000"]).await;
    let digest = first.partition().lock().keyspace.digest();
    for group in [&second, &third] {
        until(|| (group.partition().lock().keyspace.digest() == digest).then_some(())).await;
    }
    for group in [first, second, third] {
        group.stop().await;
    }
}

/// An entry is applied with the size thresholds of its leader, whatever each node has set. So replicas hold the same in
/// the same order, even after a node with other thresholds has become the leader.
#[tokio::test]
async fn replicas_are_alike_under_the_thresholds_of_their_leader() {
    let wire = Arc::new(Wire::default());
    let small = Limits {
        hash_entries: 3,
        set_integers: 4,
        set_entries: 5,
        sorted_set_entries: 2,
        list_fill: 2,
        stream_block_entries: 3,
        sparse_bytes: 20,
        string_bytes: 10,
        ..Limits::DEFAULT
    };
    let large = Limits {
        hash_entries: 900,
        string_bytes: 30,
        set_value_bytes: 2,
        list_fill: -1,
        stream_block_bytes: 1 << 30,
        ..small
    };
    let first = start(&wire, replica(1, 1), partition(Role::Solo), Start::Alone).await;
    until(|| first.leads().then_some(())).await;
    let second = start(&wire, replica(2, 1), partition(Role::Absent), Start::Empty).await;
    let third = start(&wire, replica(3, 1), partition(Role::Absent), Start::Empty).await;
    for (group, limits) in [(&first, small), (&second, Limits::DEFAULT), (&third, large)] {
        group.partition().lock().keyspace.set_limits(limits);
    }
    change_voters(&first, &BTreeSet::from([1, 2, 3].map(|node| replica(node, 1)))).await;
    let mut groups = vec![first, second, third];
    let encoding = |group: &TokioGroup, key: &str| {
        let mut state = group.partition().lock();
        match state.keyspace.get(key.as_bytes(), 0, None).map(|item| item.value) {
            Some(larder_keyspace::ValueRef::Hash(hash)) => hash.encoding(),
            other => panic!("{key} holds {other:?}"),
        }
    };
    for round in 0.. {
        let leader = until(|| groups.iter().find(|group| group.leads())).await;
        for number in 0..8 {
            let (member, number) = (format!("member:{number}"), number.to_string());
            let keys = ["hash", "integers", "set", "sorted", "list", "stream", "sparse", "string"];
            let keys = keys.map(|key| format!("{key}:{round}"));
            let [hash, integers, set, sorted, list, stream, sparse, string] = keys.each_ref().map(String::as_str);
            apply(leader, &["append", string, &member]).await;
            apply(leader, &["hset", hash, &member, &number]).await;
            apply(leader, &["sadd", integers, &number]).await;
            apply(leader, &["sadd", set, &member]).await;
            apply(leader, &["zadd", sorted, &number, &member]).await;
            apply(leader, &["rpush", list, &member]).await;
            apply(leader, &["xadd", stream, "*", "number", &number]).await;
            apply(leader, &["pfadd", sparse, &member]).await;
        }
        apply(leader, &["spop", &format!("integers:{round}"), "2"]).await;
        let own = leader.partition().lock().keyspace.limits().hash_entries;
        let expected = if own < 8 { "hashtable" } else { "listpack" };
        let digest = leader.partition().lock().keyspace.digest();
        for group in &groups {
            until(|| (group.partition().lock().keyspace.digest() == digest).then_some(())).await;
            assert_eq!(encoding(group, &format!("hash:{round}")), expected);
        }
        if groups.len() == 2 {
            break;
        }
        let leader = groups.iter().position(|group| group.leads()).expect("one leads");
        let leader = groups.remove(leader);
        wire.groups.lock().remove(&leader.replica().node);
        leader.stop().await;
    }
    for group in groups {
        group.stop().await;
    }
}

#[tokio::test]
async fn followers_evict_in_the_order_in_which_the_leader_was_read() {
    let wire = Arc::new(Wire::default());
    let first = start(&wire, replica(1, 1), partition(Role::Solo), Start::Alone).await;
    until(|| first.leads().then_some(())).await;
    let second = start(&wire, replica(2, 1), partition(Role::Absent), Start::Empty).await;
    change_voters(&first, &BTreeSet::from([replica(1, 1), replica(2, 1)])).await;
    for group in [&first, &second] {
        group.partition().lock().keyspace.set_policy(EvictionPolicy::AllKeysLru);
    }
    // A new leader assumes that followers know the order of what it holds when it takes its role.
    until(|| (first.partition().lock().role == Role::Leader).then_some(())).await;
    for number in 0..1000 {
        apply(&first, &["set", &format!("key:{number}"), "value"]).await;
    }
    // A hint about an item that a follower does not have yet is lost.
    let digest = |group: &TokioGroup| group.partition().lock().keyspace.digest();
    until(|| (digest(&first) == digest(&second)).then_some(())).await;
    // Reads soon after a write are not reported, so this begins another round.
    send_accesses(&first, usize::MAX);
    // Later than all writes, whatever the clock of their entries.
    let tick = clock::tick_of(clock::unix_ms() + 1000);
    for number in (0..1000).rev().filter(|number| number % 3 > 0) {
        let key = format!("key:{number}");
        first.partition().lock().keyspace.get(key.as_bytes(), 0, Some(tick)).expect("it is there");
    }
    let victims = |group: &TokioGroup| {
        let mut victims = Vec::new();
        group.partition().lock().keyspace.victims(&mut |victim| {
            victims.push(victim.key.to_vec());
            true
        });
        victims
    };
    let expected = victims(&first);
    until(|| {
        send_accesses(&first, usize::MAX);
        (victims(&second) == expected).then_some(())
    })
    .await;
    first.stop().await;
    second.stop().await;
}
