//! Blocked commands at a solo partition, compared with a naive model. `raft::waiters_tests` has those at the leader of
//! a group.

use super::*;
use crate::partition::testing::{encode, partition};
use futures::FutureExt;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::ClientId;
use larder_engine::internal::request_id::Answer;
use larder_keyspace::{HashSeed, Keyspace, Scope};
use larder_telemetry::Stats;
use proptest::prelude::*;
use std::collections::VecDeque;

pub(crate) fn wanted(command: &[&str]) -> BlockedCommand {
    BlockedCommand::read(encode(command)).unwrap().unwrap()
}

fn wait(partition: &Arc<Partition>, command: &[&str]) -> WaitStart {
    partition.wait(&mut wanted(command), clock::unix_ms(), clock::boot_ns())
}

pub(crate) fn ticket(partition: &Arc<Partition>, command: &[&str]) -> Ticket {
    match wait(partition, command) {
        WaitStart::Waits(ticket) => ticket,
        WaitStart::Done(replies) => panic!("{replies:?}"),
        WaitStart::Refused(refusal) => panic!("{refusal:?}"),
        WaitStart::Later => panic!("long work is under way"),
    }
}

/// Runs a write at a solo partition, under one lock hold.
fn run(partition: &Partition, command: &[&str]) {
    let batch = encode(command);
    let mut state = partition.lock();
    let mut reader = BatchReader::new(&batch);
    let command = reader.next_command().unwrap().unwrap();
    let (run, _) = command.spec.handler.data().expect("a write");
    let now = clock::unix_ms();
    run(&mut state.context(now, clock::tick_of(now), command.options, 0), command.args, &mut ReplyBuffer::default())
        .unwrap();
}

/// The channel on which the outcome comes.
pub(crate) fn channel(ticket: &mut Ticket) -> &mut oneshot::Receiver<SubBatchOutcome> {
    &mut ticket.outcome
}

pub(crate) fn text(outcome: SubBatchOutcome) -> String {
    match outcome {
        SubBatchOutcome::Applied(replies) => String::from_utf8_lossy(replies.get(0)).into_owned(),
        other => format!("{other:?}"),
    }
}

pub(crate) fn element(key: &str, value: &str) -> String {
    format!("*2\r\n${}\r\n{key}\r\n${}\r\n{value}\r\n", key.len(), value.len())
}

#[tokio::test]
async fn idle_entries_are_claimed_in_time() {
    let partition = partition(Role::Solo);
    partition.lock().level = FeatureLevel::NEWEST;
    run(&partition, &["xadd", "s", "1", "f", "v"]);
    run(&partition, &["xgroup", "create", "s", "g", "0"]);
    run(&partition, &["xreadgroup", "group", "g", "a", "streams", "s", ">"]);
    let never = std::future::pending::<()>;
    let claims = |ms| ["xreadgroup", "group", "g", "b", "block", "0", "claim", ms, "streams", "s", ">"];
    let patient = ticket(&partition, &claims("3600000"));
    let claimed = text(ticket(&partition, &claims("200")).outcome(never(), never()).await.0);
    assert!(claimed.contains("1-0"), "{claimed}");
    // A command with a longer idle threshold is unblocked not by time, but by the client that releases the entry.
    let release = async {
        run(&partition, &["xnack", "s", "g", "fail", "ids", "1", "1"]);
        std::future::pending::<()>().await;
    };
    let released = text(patient.outcome(release, never()).await.0);
    assert!(released.contains("1-0"), "{released}");
    assert_eq!(partition.waiting(), (0, 0));
}

#[derive(Debug, Clone)]
enum Op {
    Wait { first: u8, second: u8 },
    Push { key: u8, count: u8 },
    Pop { key: u8 },
    Delete { key: u8 },
    Leave { which: usize },
}

fn op() -> impl Strategy<Value = Op> {
    let key = 0..3u8;
    prop_oneof![
        4 => (key.clone(), key.clone()).prop_map(|(first, second)| Op::Wait { first, second }),
        3 => (key.clone(), 1..4u8).prop_map(|(key, count)| Op::Push { key, count }),
        1 => key.clone().prop_map(|key| Op::Pop { key }),
        1 => key.prop_map(|key| Op::Delete { key }),
        2 => any::<usize>().prop_map(|which| Op::Leave { which }),
    ]
}

/// A naive model of lists and of the clients that wait for them.
#[derive(Default)]
struct Model {
    lists: [VecDeque<String>; 3],
    waiting: Vec<(usize, [u8; 2])>,
    served: Vec<(usize, String)>,
}

impl Model {
    /// After a push, as Redis's `handleClientsBlockedOnKeys` for one key.
    fn serve(&mut self, key: u8) {
        while !self.lists[usize::from(key)].is_empty() {
            let Some(at) = self.waiting.iter().position(|(_, keys)| keys.contains(&key)) else { return };
            let (id, _) = self.waiting.remove(at);
            let value = self.lists[usize::from(key)].pop_front().unwrap();
            self.served.push((id, element(&key.to_string(), &value)));
        }
    }
}

proptest! {
    #[test]
    fn a_solo_partition_serves_as_the_model_does(ops in proptest::collection::vec(op(), 1..80)) {
        let partition = partition(Role::Solo);
        let (mut model, mut tickets) = (Model::default(), Vec::new());
        let mut pushed = 0;
        for op in ops {
            match op {
                Op::Wait { first, second } => {
                    let keys = [first, second];
                    let (a, b) = (first.to_string(), second.to_string());
                    let begun = wait(&partition, &["blpop", &a, &b, "0"]);
                    let there = keys.iter().find(|key| !model.lists[usize::from(**key)].is_empty());
                    match (begun, there) {
                        (WaitStart::Done(replies), Some(key)) => {
                            let value = model.lists[usize::from(*key)].pop_front().unwrap();
                            let reply = text(SubBatchOutcome::Applied(replies));
                            prop_assert_eq!(reply, element(&key.to_string(), &value));
                        }
                        (WaitStart::Waits(ticket), None) => {
                            model.waiting.push((tickets.len(), keys));
                            tickets.push(Some(ticket));
                        }
                        _ => prop_assert!(false, "waits where it need not, or the other way round"),
                    }
                }
                Op::Push { key, count } => {
                    let values: Vec<String> = (0..count).map(|n| format!("v{}", pushed + usize::from(n))).collect();
                    pushed += usize::from(count);
                    let name = key.to_string();
                    let mut command = vec!["rpush", &name];
                    command.extend(values.iter().map(String::as_str));
                    run(&partition, &command);
                    model.lists[usize::from(key)].extend(values);
                    model.serve(key);
                }
                Op::Pop { key } => {
                    run(&partition, &["lpop", &key.to_string()]);
                    model.lists[usize::from(key)].pop_front();
                }
                Op::Delete { key } => {
                    partition.lock().keyspace.remove(key.to_string().as_bytes());
                    model.lists[usize::from(key)].clear();
                }
                Op::Leave { which } => {
                    if !model.waiting.is_empty() {
                        let (id, _) = model.waiting.remove(which % model.waiting.len());
                        tickets[id] = None;
                    }
                }
            }
            for (id, reply) in model.served.drain(..) {
                let mut ticket = tickets[id].take().unwrap();
                let outcome = (&mut ticket.outcome).now_or_never().expect("it is served at once").unwrap();
                prop_assert_eq!(text(outcome), reply);
            }
            prop_assert_eq!(partition.waiting().0, model.waiting.len());
        }
        tickets.clear();
        prop_assert_eq!(partition.waiting(), (0, 0));
        prop_assert!(!partition.lock().keyspace.has_touched());
    }
}

#[test]
fn a_replica_that_does_not_lead_any_more_refuses_all() {
    let partition = partition(Role::Solo);
    let mut waits = ticket(&partition, &["blpop", "a", "0"]);
    partition.lock().role = Role::Follower(None);
    let outcome = (&mut waits.outcome).now_or_never().unwrap().unwrap();
    assert!(matches!(outcome, SubBatchOutcome::Refused(Refusal::NotLeader(None))));
    assert!(matches!(wait(&partition, &["blpop", "a", "0"]), WaitStart::Refused(_)));
    assert_eq!(partition.waiting(), (0, 0));
}

#[test]
fn a_keyspace_that_takes_the_place_of_another_is_listened_to() {
    let partition = partition(Role::Solo);
    let mut waits = ticket(&partition, &["blpop", "a", "0"]);
    let old = partition.lock().reset();
    drop(old);
    run(&partition, &["rpush", "a", "x"]);
    assert_eq!(text((&mut waits.outcome).now_or_never().unwrap().unwrap()), element("a", "x"));
}

/// Some commands time out while a round is being prepared. Those that have had no attempt yet still get one.
#[test]
fn no_command_times_out_without_an_attempt() {
    let (mut waiters, mut keyspace) = (Waiters::default(), Keyspace::new(HashSeed([1; 16])));
    let mut add = |pending| {
        let (done, outcome) = oneshot::channel();
        (waiters.add(wanted(&["blpop", "a", "1"]), pending, done, &mut keyspace), outcome)
    };
    let ((fresh, mut waits), (old, mut ends)) = (add(true), add(false));
    waiters.begin_round(&[fresh, old]);
    assert!([fresh, old].iter().all(|id| waiters.withdraw(*id, true, &mut keyspace).is_none()));
    assert!(waiters.has_any_ended(&[old]) && !waiters.has_any_ended(&[fresh]));
    waiters.cancel_round(&[fresh, old], &[], true, &mut keyspace);
    assert!(matches!(ends.try_recv(), Ok(SubBatchOutcome::Applied(nothing)) if blocking::is_null(&nothing.bytes)));
    assert!(waits.try_recv().is_err() && waiters.pending().eq([fresh]));
}

/// A leader without a majority takes no attempts. The client's node looks for another one, until it gives up.
#[test]
fn a_timed_out_command_does_not_wait_for_a_majority() {
    let (mut waiters, mut keyspace) = (Waiters::default(), Keyspace::new(HashSeed([1; 16])));
    let mut add = || {
        let (done, outcome) = oneshot::channel();
        (waiters.add(wanted(&["blpop", "a", "1"]), true, done, &mut keyspace), outcome)
    };
    let ((over, mut sent_away), (patient, mut waits)) = (add(), add());
    assert!(waiters.withdraw(over, false, &mut keyspace).is_none());
    for refusal in [Refusal::OutOfMemory, Refusal::NotLeader(None)] {
        assert!(sent_away.try_recv().is_err(), "others may need the memory");
        waiters.begin_round(&[over, patient]);
        waiters.end_round(&[over, patient], SubBatchOutcome::Refused(refusal), &mut keyspace);
    }
    assert!(matches!(sent_away.try_recv(), Ok(SubBatchOutcome::Refused(Refusal::NotLeader(None)))));
    assert!(waits.try_recv().is_err() && waiters.pending().eq([patient]));
}

/// A node that has lost its link to the leader abandons its blocked commands, and may block there again under a new
/// request id.
#[test]
fn a_fenced_command_gets_no_attempt() {
    let (mut waiters, mut keyspace) = (Waiters::default(), Keyspace::new(HashSeed([1; 16])));
    let mut add = |number| {
        let mut batch = BytesMut::new();
        RequestId { client: ClientId(1), number }.encode(&mut batch, Scope::Own, Answer::Follows);
        batch.extend_from_slice(&encode(&["blpop", "a", "0"]));
        let (done, outcome) = oneshot::channel();
        let wanted = BlockedCommand::read(batch.freeze()).unwrap().unwrap();
        (waiters.add(wanted, false, done, &mut keyspace), outcome)
    };
    let ((_, mut idle), (tried, mut last), (_, mut later)) = (add(1), add(2), add(3));
    waiters.begin_round(&[tried]);
    waiters.shut_out(|request_id| request_id.number <= 2, &mut keyspace);
    assert!(matches!(idle.try_recv(), Ok(SubBatchOutcome::Refused(Refusal::Unreachable))));
    assert!(last.try_recv().is_err() && later.try_recv().is_err());
    waiters.end_round(&[tried], SubBatchOutcome::Refused(Refusal::Unreachable), &mut keyspace);
    assert_eq!((waiters.len(), last.try_recv().is_err(), waiters.has_pending()), (1, true, false));
}

/// Lookups for blocked commands are counted in INFO, like those of commands that are served at once.
#[test]
fn unblocked_commands_count_as_lookups() {
    let at = partition(Role::Solo);
    let stats = Arc::new(Stats::new(0));
    at.count_into(&stats);
    let lookups = || (stats.keyspace_hits.get(), stats.keyspace_misses.get());
    let read = ["xread", "block", "0", "streams", "s", "0"];
    let _waits = ticket(&at, &read);
    assert_eq!(lookups(), (0, 1));
    run(&at, &["xadd", "s", "1", "f", "v"]);
    assert_eq!(lookups(), (1, 1));
    assert!(matches!(wait(&at, &read), WaitStart::Done(_)));
    assert_eq!(lookups(), (2, 1));
}

/// While there is no leader to resolve `$`, other clients may add entries. They are not missed.
#[test]
fn dollar_is_resolved_by_the_clock_without_a_leader() {
    let next = partition(Role::Solo);
    run(&next, &["xadd", "s", "1000-0", "f", "before"]);
    run(&next, &["xadd", "s", "1500-0", "f", "meanwhile"]);
    run(&next, &["xadd", "count", "7-1", "f", "no time"]);
    let read = |came| {
        let mut wanted = wanted(&["xread", "block", "0", "streams", "s", "count", "$", "$"]);
        wanted.came_at(came);
        match next.wait(&mut wanted, 2000, clock::boot_ns()) {
            WaitStart::Done(replies) => String::from_utf8_lossy(replies.get(0)).into_owned(),
            _ => String::new(),
        }
    };
    let found = read(1200);
    assert!(found.contains("1500-0") && !found.contains("1000-0") && !found.contains("7-1"), "{found}");
    assert_eq!(read(1999), "", "a leader that answers at once knows better");
    assert_eq!(read(1600), "");
}

/// `$` is resolved once, by the first leader that is asked.
#[test]
fn dollar_is_resolved_once() {
    let first = partition(Role::Solo);
    run(&first, &["xadd", "s", "5-1", "f", "v"]);
    let mut wanted = wanted(&["xread", "block", "0", "streams", "s", "$"]);
    let question = wanted.question().expect("something to ask");
    let answer = {
        let mut state = first.lock();
        let mut reader = BatchReader::new(&question);
        let command = reader.next_command().unwrap().unwrap();
        let (read, _) = command.spec.handler.data().expect("a question");
        let mut out = ReplyBuffer::default();
        read(&mut state.context(1, clock::tick_of(1), command.options, 0), command.args, &mut out).unwrap();
        out.take()
    };
    wanted.answered(&answer, 0);
    assert_eq!(wanted.question(), None);
    // Entries that were added meanwhile are found at the next leader.
    let next = partition(Role::Solo);
    run(&next, &["xadd", "s", "5-1", "f", "v"]);
    run(&next, &["xadd", "s", "6-1", "f", "w"]);
    let WaitStart::Done(replies) = next.wait(&mut wanted, clock::unix_ms(), clock::boot_ns()) else {
        panic!("it waits")
    };
    let reply = String::from_utf8_lossy(replies.get(0)).into_owned();
    assert!(reply.contains("6-1") && !reply.contains("5-1"), "{reply}");
    // The leader answers with an error.
    let mut other = self::wanted(&["xread", "block", "0", "streams", "s", "$"]);
    other.answered(b"-ERR the node that leads the partition cannot read the request\r\n", 0);
    assert_eq!((other.question(), other.batch()), (None, &encode(&["xread", "block", "0", "streams", "s", "$"])));
}
