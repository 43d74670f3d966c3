//! Clients of commands on several keys of a group, whose keys are in different partitions: MSET, MGET, DEL and RENAME
//! on strings; BLPOP and BLMOVE on queues. These overwrite and remove values, so the cycle checker cannot judge them.

mod model;

pub use model::{Group, GroupInput, GroupOutput};

use super::cluster::Cluster;
use super::extras::{Stream, TAGS, Words, ask_words, is_refusal};
use super::node::Connection;
use super::runtime::{ms, sleep};
use crate::linearizability::{Operation, Outcome};
use crate::process::Value;
use model::{KEYS, Key};
use std::sync::Arc;

/// The longest wait for a reply, in addition to the timeout of the command itself.
const REPLY_TIMEOUT_MS: u64 = 8_000;
/// The longest timeout of a blocking command under load, and its timeout at rest.
const WAIT_MS_MAX: u64 = 400;
const WAIT_AT_REST_MS: u64 = 20_000;
/// After this many unknown outcomes, clients go on with new groups: each one may double the checker's work.
const UNKNOWN_PER_GROUP: u64 = 5;
/// The length of every eighth value. A list with one is too large to be sent to another partition.
const LONG_BYTES: usize = 9_000;
/// How often each of the final reads is tried.
const TRIES_MAX: u32 = 20;

/// The type of a group's keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Family {
    Strings,
    Queues,
}

impl Family {
    fn group(self, number: u64) -> String {
        format!("{self:?}{number}")
    }
}

/// How a command is sent.
#[derive(Debug, Clone, Copy)]
enum Form {
    /// Alone. A blocking command waits for at most `wait_ms`.
    Plain {
        wait_ms: u64,
    },
    Multi,
    /// Called by a script that declares no key.
    Script,
}

const AT_ONCE: Form = Form::Plain { wait_ms: 0 };

/// The name of a key of a group.
fn key_name(group: &str, key: Key) -> String {
    format!("{}{group}", TAGS[key])
}

/// Runs one client until the workload ends.
pub async fn run(cluster: Arc<Cluster>, mut stream: Stream, family: Family) {
    let client = cluster.next_connection() as u32;
    let (mut connection, mut value) = (None, u64::from(client) * 1_000_000);
    while !cluster.load_is_over() {
        stream.until_burst().await;
        let renewed = stream.below(40) == 0;
        let open = connection.take().filter(|_| !renewed).or_else(|| cluster.connect_by(|count| stream.below(count)));
        let Some(mut open) = open else { continue };
        let input = draw(&mut stream, family, &mut value);
        let wait_ms = 1 + stream.below(WAIT_MS_MAX);
        let form = match stream.below(10) {
            0 => Form::Multi,
            1 if input != GroupInput::List => Form::Script,
            _ => Form::Plain { wait_ms },
        };
        // Some clients disconnect before they are served.
        let is_impatient = family == Family::Queues && stream.below(60) == 0;
        let timeout_ms = if is_impatient { wait_ms / 2 } else { REPLY_TIMEOUT_MS + wait_ms };
        let group = family.group(last_group(&cluster));
        if execute(&cluster, &mut open, client, &group, input, form, timeout_ms).await != Outcome::Unknown {
            connection = Some(open);
        }
    }
}

fn last_group(cluster: &Cluster) -> u64 {
    cluster.network.counters.group_unknown.get() / UNKNOWN_PER_GROUP
}

/// A command on distinct keys. Its values follow `last`.
fn draw(stream: &mut Stream, family: Family, last: &mut u64) -> GroupInput {
    let mut left: Vec<Key> = (0..KEYS).collect();
    let mut keys: Vec<Key> = (0..KEYS).map(|_| left.swap_remove(stream.below(left.len() as u64) as usize)).collect();
    let (from, to) = (keys[0], keys[1]);
    keys.truncate(1 + stream.below(KEYS as u64) as usize);
    let pairs: Vec<(Key, u64)> = keys.iter().copied().zip(*last + 1..).collect();
    *last += pairs.len() as u64;
    match (family, stream.below(40)) {
        (_, 0) => GroupInput::List,
        (_, 1..=2) => GroupInput::Exists(keys),
        (_, 3..=4) => GroupInput::Rename(from, to),
        (Family::Strings, 5..=6) => GroupInput::Copy(from, to),
        (Family::Strings, 7..=8) => GroupInput::SetIfAbsent(pairs),
        (Family::Strings, 9..=12) => GroupInput::Delete(keys),
        (Family::Strings, 13..=24) => GroupInput::Set(pairs),
        (Family::Strings, _) => GroupInput::Get(keys),
        (Family::Queues, 5..=12) => GroupInput::Move(from, to),
        (Family::Queues, 13..=25) => GroupInput::Pop(keys),
        (Family::Queues, _) => GroupInput::Push(from, *last),
    }
}

/// Executes one command and records it.
async fn execute(
    cluster: &Cluster,
    open: &mut Connection,
    client: u32,
    group: &str,
    input: GroupInput,
    form: Form,
    timeout_ms: u64,
) -> Outcome<GroupOutput> {
    let wait_ms = if let Form::Plain { wait_ms } = form { wait_ms } else { 0 };
    let command = words(group, &input, wait_ms);
    let commands = match form {
        Form::Plain { .. } => vec![command],
        Form::Multi => vec![vec!["MULTI".into()], command, vec!["EXEC".into()]],
        Form::Script => {
            vec![[["EVAL", "return redis.call(unpack(ARGV))", "0"].map(String::from).into(), command].concat()]
        }
    };
    let (replies, invoked_ns, returned_ns) = ask_words(cluster, open, &commands, timeout_ms).await;
    let outcome = match (form, replies.as_ref().and_then(|replies| replies.last())) {
        (_, None) => Outcome::Unknown,
        (Form::Multi, Some(Value::Array(Some(replies)))) => outcome(group, &input, &replies[0]),
        (_, Some(reply)) => outcome(group, &input, reply),
    };
    cluster.record_group(group, Operation { client, input, outcome: outcome.clone(), invoked_ns, returned_ns });
    outcome
}

/// The command's words. Without `wait_ms`, it waits for a millisecond at most.
fn words(group: &str, input: &GroupInput, wait_ms: u64) -> Words {
    let name = |key: &Key| key_name(group, *key);
    let names = |keys: &[Key]| keys.iter().map(name).collect::<Words>();
    let text = |value: u64| format!("{value:0>width$}", width = if value.is_multiple_of(8) { LONG_BYTES } else { 0 });
    let both = |pairs: &[(Key, u64)]| pairs.iter().flat_map(|(key, value)| [name(key), text(*value)]).collect();
    let seconds = format!("{:.3}", wait_ms.max(1) as f64 / 1e3);
    let (command, arguments, options): (&str, Words, &[&str]) = match input {
        GroupInput::Set(pairs) => (if pairs.len() == 1 { "SET" } else { "MSET" }, both(pairs), &[]),
        GroupInput::SetIfAbsent(pairs) => ("MSETNX", both(pairs), &[]),
        GroupInput::Get(keys) => (if keys.len() == 1 { "GET" } else { "MGET" }, names(keys), &[]),
        GroupInput::Delete(keys) => ("DEL", names(keys), &[]),
        GroupInput::Exists(keys) => ("EXISTS", names(keys), &[]),
        GroupInput::List => ("EVAL", vec![format!("return #redis.call('KEYS', '*{group}')")], &["0"]),
        GroupInput::Rename(from, to) => ("RENAME", names(&[*from, *to]), &[]),
        GroupInput::Copy(from, to) => ("COPY", names(&[*from, *to]), &["REPLACE"]),
        GroupInput::Push(key, value) => ("RPUSH", both(&[(*key, *value)]), &[]),
        GroupInput::Pop(keys) => ("BLPOP", names(keys), &[&seconds]),
        GroupInput::Move(from, to) if wait_ms == 0 => ("LMOVE", names(&[*from, *to]), &["LEFT", "RIGHT"]),
        GroupInput::Move(from, to) => ("BLMOVE", names(&[*from, *to]), &["LEFT", "RIGHT", &seconds]),
    };
    [command.to_owned()].into_iter().chain(arguments).chain(options.iter().map(|word| (*word).to_owned())).collect()
}

fn outcome(group: &str, input: &GroupInput, reply: &Value) -> Outcome<GroupOutput> {
    let value = |reply: &Value| match reply {
        Value::Bulk(None) => None,
        _ => Some(reply.text().parse().unwrap_or_else(|_| panic!("{input:?} is answered {reply:?}"))),
    };
    let taken = |key: Key, element| value(element).map_or(GroupOutput::Absent, |value| GroupOutput::Taken(key, value));
    Outcome::Ok(match (input, reply) {
        (GroupInput::Rename(..), Value::Error(error)) if error.starts_with("ERR no such key") => GroupOutput::Absent,
        (_, Value::Error(error)) if is_refusal(error) => return Outcome::Failed,
        (_, Value::Error(_)) => return Outcome::Unknown,
        (_, Value::Simple(_)) => GroupOutput::Done,
        (_, Value::Integer(count)) => GroupOutput::Count(*count as usize),
        (GroupInput::Get(_), Value::Array(Some(values))) => GroupOutput::Values(values.iter().map(value).collect()),
        (GroupInput::Get(_), Value::Bulk(_)) => GroupOutput::Values(vec![value(reply)]),
        (GroupInput::Pop(_) | GroupInput::Move(..), Value::Array(None) | Value::Bulk(None)) => GroupOutput::Absent,
        (GroupInput::Move(from, _), Value::Bulk(_)) => taken(*from, reply),
        (GroupInput::Pop(_), Value::Array(Some(both))) if both.len() == 2 => {
            let key = (0..KEYS).find(|key| key_name(group, *key) == both[0].text());
            taken(key.unwrap_or_else(|| panic!("{input:?} is answered {reply:?}")), &both[1])
        }
        _ => panic!("{input:?} is answered {reply:?}"),
    })
}

/// Executes one command on a new connection.
async fn execute_once(cluster: &Cluster, group: &str, input: GroupInput, form: Form) -> Outcome<GroupOutput> {
    let Some(mut open) = cluster.connect() else { return Outcome::Failed };
    let client = cluster.next_connection() as u32;
    execute(cluster, &mut open, client, group, input, form, REPLY_TIMEOUT_MS + WAIT_AT_REST_MS).await
}

/// Reads the strings of every group, or empties its queues, so that the checker detects what is lost or doubled.
pub async fn read_all(cluster: &Cluster, family: Family) -> Result<(), String> {
    let all: Vec<Key> = (0..KEYS).collect();
    let input = if family == Family::Strings { GroupInput::Get(all) } else { GroupInput::Pop(all) };
    for group in (0..=last_group(cluster)).map(|number| family.group(number)) {
        let mut tries = 0;
        loop {
            match execute_once(cluster, &group, input.clone(), AT_ONCE).await {
                Outcome::Ok(GroupOutput::Taken(..)) => tries = 0,
                Outcome::Ok(_) => break,
                outcome if tries == TRIES_MAX => return Err(format!("{group} cannot be read at rest: {outcome:?}")),
                _ => tries += 1,
            }
        }
    }
    Ok(())
}

/// Fails if a push does not wake a BLMOVE, or that a BLPOP on several keys. Under load, a lost wake-up looks like a
/// timeout that began before the push.
pub async fn check_wake_ups(cluster: &Cluster) -> Result<(), String> {
    const GROUP: &str = "Woken";
    let form = Form::Plain { wait_ms: WAIT_AT_REST_MS };
    let push = async {
        sleep(ms(100)).await;
        execute_once(cluster, GROUP, GroupInput::Push(0, 1), AT_ONCE).await
    };
    let (pushed, moved, popped) = futures::join!(
        push,
        execute_once(cluster, GROUP, GroupInput::Move(0, 3), form),
        execute_once(cluster, GROUP, GroupInput::Pop(vec![1, 3]), form),
    );
    match (pushed, moved, popped) {
        (Outcome::Ok(_), Outcome::Ok(GroupOutput::Absent), _) => Err("a push does not wake BLMOVE".into()),
        (_, Outcome::Ok(GroupOutput::Taken(..)), Outcome::Ok(GroupOutput::Absent)) => {
            Err("BLMOVE does not wake BLPOP".into())
        }
        _ => Ok(()),
    }
}
