//! Blocked commands at the leader of a group of three.

use super::Start;
use super::tests::{TokioGroup, Wire, propose, replica, start, until};
use crate::partition::entry::Membership;
use crate::partition::testing::{encode, partition};
use crate::partition::waiters::tests::{channel, element, text, ticket, wanted};
use crate::partition::{BlockedCommand, RecordedOutcome, Refusal, Role, SubBatchOutcome, Ticket, WaitStart};
use bytes::BytesMut;
use futures::FutureExt;
use futures::future::ready;
use larder_base::clock;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{ClientId, NodeNo};
use larder_engine::internal::request_id::{Answer, RequestId};
use larder_keyspace::Scope;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

async fn three(wire: &Arc<Wire>) -> Vec<Arc<TokioGroup>> {
    let mut groups = Vec::new();
    for node in 1..=3 {
        groups.push(start(wire, replica(node, 1), partition(Role::Absent), Start::Empty).await);
    }
    let voters = BTreeSet::from([1, 2, 3].map(|node| replica(node, 1).pack()));
    groups[0].raft().initialize(Membership::new(vec![voters], [])).await.unwrap();
    groups
}

async fn leader(groups: &[Arc<TokioGroup>]) -> Arc<TokioGroup> {
    until(|| {
        let led = groups.iter().find(|group| group.partition().lock().role == Role::Leader);
        led.filter(|group| group.partition().lease_holds(clock::boot_ns())).cloned()
    })
    .await
}

#[tokio::test]
async fn a_leader_serves_in_order_and_moves_those_who_wait_on() {
    let wire = Arc::new(Wire::default());
    let mut groups = three(&wire).await;
    let led = leader(&groups).await;
    let at = led.partition();
    let mut tickets: VecDeque<Ticket> = (0..40).map(|_| ticket(at, &["blpop", "a", "b", "0"])).collect();
    let mut lines: Vec<String> = Vec::new();
    for number in 0..10 {
        let (one, two) = (format!("{number}x"), format!("{number}y"));
        // Another client is faster: the waiting command keeps its place.
        propose(at, &["rpush", "b", &one, &two]).await;
        propose(at, &["lpop", "b"]).await;
        propose(at, &["rpush", "a", &one]).await;
    }
    until(|| {
        let state = at.lock();
        (state.keyspace.is_empty() && state.waiters.is_between_rounds()).then_some(())
    })
    .await;
    while let Some(outcome) = tickets.front_mut().and_then(|ticket| channel(ticket).now_or_never()) {
        lines.push(text(outcome.unwrap()));
        tickets.pop_front();
    }
    // The order held: the remaining commands came after all that were served, and each element went to one.
    assert!(tickets.iter_mut().all(|ticket| channel(ticket).now_or_never().is_none()));
    let distinct: BTreeSet<&String> = lines.iter().collect();
    assert_eq!(distinct.len(), lines.len(), "{lines:?}");
    assert!((20..=30).contains(&lines.len()), "{lines:?}");
    assert!(!tickets.is_empty());
    assert_eq!(at.waiting().0, tickets.len());
    // The waiting commands learn that the replica does not lead any more, and that nothing was done.
    wire.groups.lock().remove(&led.replica().node);
    at.lock().role = Role::Follower(None);
    for ticket in &mut tickets {
        assert!(matches!(channel(ticket).await.unwrap(), SubBatchOutcome::Refused(Refusal::NotLeader(_))));
    }
    drop(tickets);
    led.stop().await;
    groups.retain(|group| group.replica() != led.replica());
    let next = leader(&groups).await;
    let first = ticket(next.partition(), &["blmove", "c", "d", "left", "left", "0"]);
    let second = ticket(next.partition(), &["blpop", "d", "0"]);
    propose(next.partition(), &["rpush", "c", "z"]).await;
    let never = std::future::pending::<()>;
    let outcome = first.outcome(never(), never()).await;
    assert_eq!(text(outcome.0), "$1\r\nz\r\n");
    assert_eq!(text(second.outcome(never(), never()).await.0), element("d", "z"));
    // First attempts on a key with elements and on one of another type, and a timeout.
    propose(next.partition(), &["rpush", "e", "1"]).await;
    let there = ticket(next.partition(), &["blpop", "e", "0"]);
    assert_eq!(text(there.outcome(never(), never()).await.0), element("e", "1"));
    propose(next.partition(), &["set", "s", "v"]).await;
    let wrong = ticket(next.partition(), &["blpop", "s", "0"]);
    let outcome = wrong.outcome(never(), never()).await.0;
    assert_eq!(text(outcome), "-WRONGTYPE Operation against a key holding the wrong kind of value\r\n");
    let run_or_defer = tokio::time::sleep(Duration::from_millis(20));
    let late = ticket(next.partition(), &["blpop", "e", "0"]);
    assert_eq!(text(late.outcome(run_or_defer, never()).await.0), "*-1\r\n");
    until(|| (next.partition().waiting() == (0, 0)).then_some(())).await;
    for group in groups {
        group.stop().await;
    }
}

/// A replica that was added or has resynced during a long wait must still be able to tell its outcome.
#[tokio::test]
async fn all_replicas_learn_that_a_shared_request_still_waits() {
    let wire = Arc::new(Wire::default());
    let groups = three(&wire).await;
    let led = leader(&groups).await;
    let request_id = RequestId { client: ClientId::new(NodeNo(4), 1), number: 1 }.shared();
    let mut batch = BytesMut::new();
    request_id.encode(&mut batch, Scope::Own, Answer::Follows);
    batch.extend_from_slice(&encode(&["blpop", "a", "0"]));
    let mut blocked = BlockedCommand::read(batch.freeze()).unwrap().unwrap();
    let WaitStart::Waits(_ticket) = led.partition().wait(&mut blocked, clock::unix_ms(), clock::boot_ns()) else {
        panic!("the list is empty");
    };
    let all_have = |expected: &[u8]| {
        let has = |group: &Arc<TokioGroup>| {
            let outcome = group.partition().lock().tracked_requests.recent.find(request_id);
            matches!(outcome, RecordedOutcome::Applied(replies) if replies.bytes == expected)
        };
        groups.iter().all(has).then_some(())
    };
    until(|| all_have(b"")).await;
    propose(led.partition(), &["rpush", "a", "x"]).await;
    until(|| all_have(element("a", "x").as_bytes())).await;
    for group in groups {
        group.stop().await;
    }
}

#[tokio::test]
async fn readers_of_streams_wait_at_a_leader() {
    let wire = Arc::new(Wire::default());
    let groups = three(&wire).await;
    let led = leader(&groups).await;
    let at = led.partition();
    let never = std::future::pending::<()>;
    let entry = |id| format!("*1\r\n*2\r\n$1\r\ns\r\n*1\r\n*2\r\n$3\r\n{id}-0\r\n*2\r\n$1\r\nf\r\n$1\r\nv\r\n");
    let gone = "-NOGROUP No such key 's' or consumer group 'g' in XREADGROUP with GROUP option\r\n";
    let consume = ["xreadgroup", "group", "g", "c", "block", "0", "streams", "s", ">"];
    // Without the consumer group, the command fails instead of waiting.
    let none = ticket(at, &consume);
    assert_eq!(text(none.outcome(never(), never()).await.0), gone);
    propose(at, &["xgroup", "create", "s", "g", "$", "mkstream"]).await;
    propose(at, &["xadd", "s", "1", "f", "v"]).await;
    // Existing entries are read at once, and `$` is the last id at the time of the command.
    let there = ticket(at, &consume);
    assert_eq!(text(there.outcome(never(), never()).await.0), entry(1));
    let read = ["xread", "block", "0", "streams", "s", "$"];
    let (readers, consumers) = ([ticket(at, &read), ticket(at, &read)], [ticket(at, &consume), ticket(at, &consume)]);
    propose(at, &["xadd", "s", "2", "f", "v"]).await;
    for reader in readers {
        assert_eq!(text(reader.outcome(never(), never()).await.0), entry(2));
    }
    let [first, second] = consumers;
    assert_eq!(text(first.outcome(never(), never()).await.0), entry(2));
    // Idle entries are claimed in time, although the key does not change.
    at.lock().level = FeatureLevel::NEWEST;
    let claims = ["xreadgroup", "group", "g", "d", "block", "0", "claim", "200", "count", "1", "streams", "s", ">"];
    let claimed = text(ticket(at, &claims).outcome(never(), never()).await.0);
    assert!(claimed.starts_with("*1\r\n*2\r\n$1\r\ns\r\n*1\r\n*4\r\n$3\r\n1-0"), "{claimed}");
    propose(at, &["xgroup", "destroy", "s", "g"]).await;
    assert_eq!(text(second.outcome(never(), never()).await.0), gone);
    until(|| (at.waiting() == (0, 0)).then_some(())).await;
    for group in groups {
        group.stop().await;
    }
}

/// A node dies or hangs while its clients wait: what comes then is left for others, and for those clients if the node
/// answers again.
#[tokio::test]
async fn nothing_is_taken_for_clients_of_a_node_that_does_not_answer() {
    let wire = Arc::new(Wire::default());
    let groups = three(&wire).await;
    let led = leader(&groups).await;
    let at = led.partition();
    let answers = Arc::new(AtomicBool::new(true));
    let waits = |key: &str| {
        let (mut wanted, answers) = (wanted(&["blpop", key, "0"]), Arc::clone(&answers));
        wanted.came_from(NodeNo(7), Arc::new(move || ready(answers.load(Ordering::Relaxed)).boxed()));
        match at.wait(&mut wanted, clock::unix_ms(), clock::boot_ns()) {
            WaitStart::Waits(ticket) => ticket,
            _ => panic!("there is nothing yet"),
        }
    };
    let mut waiter = waits("a");
    propose(at, &["rpush", "a", "1"]).await;
    assert_eq!(text(channel(&mut waiter).await.unwrap()), element("a", "1"));
    let (mut first, gone, over) = (waits("a"), waits("b"), waits("c"));
    let mut second = ticket(at, &["blpop", "a", "0"]);
    answers.store(false, Ordering::Relaxed);
    propose(at, &["rpush", "a", "2"]).await;
    assert_eq!(text(channel(&mut second).await.unwrap()), element("a", "2"), "the next in line is served");
    // An element that no other client waits for stays in the list, even if the wait ends meanwhile.
    propose(at, &["rpush", "b", "3"]).await;
    propose(at, &["rpush", "c", "4"]).await;
    drop(gone);
    let refused = over.outcome(ready(()), std::future::pending::<()>()).await.0;
    assert!(
        matches!(refused, SubBatchOutcome::Refused(Refusal::Unreachable)),
        "there is something, so null would be wrong"
    );
    propose(at, &["rpush", "a", "5"]).await;
    assert_eq!(text(propose(at, &["llen", "a"]).await), ":1\r\n");
    assert!(channel(&mut first).now_or_never().is_none());
    answers.store(true, Ordering::Relaxed);
    assert_eq!(text(channel(&mut first).await.unwrap()), element("a", "5"), "it answers again");
    assert_eq!(text(propose(at, &["lrange", "b", "0", "-1"]).await), "*1\r\n$1\r\n3\r\n");
    assert_eq!(text(propose(at, &["lrange", "c", "0", "-1"]).await), "*1\r\n$1\r\n4\r\n");
}
