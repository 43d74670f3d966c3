//! Clients that change two keys together with MULTI and EXEC, with and without WATCH.

use super::cluster::Cluster;
use super::extras::{Stream, ask, is_refusal};
use super::node::Connection;
use super::runtime::current;
use crate::linearizability::{Operation, Outcome, PairInput, PairOutput};
use crate::process::Value;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

const PAIRS: u64 = 3;
/// The longest wait for replies.
const REPLY_TIMEOUT_MS: u64 = 8_000;
/// How often each of the final reads is tried.
const TRIES_MAX: u32 = 20;

/// This pair is in two partitions, so it needs merged keys or a distributed transaction.
const APART: &str = "pair2";

/// Both keys of a pair. The hash tag of most puts them into one slot.
pub fn keys(pair: &str) -> (String, String) {
    let of = |key: &str| if pair == APART { format!("{pair}:{key}") } else { format!("{{{pair}}}{key}") };
    (of("a"), of("b"))
}

struct Client {
    cluster: Arc<Cluster>,
    stream: Stream,
    number: u32,
    connection: Option<Connection>,
    sequence: u64,
}

/// Runs one client until the workload ends.
pub async fn run(cluster: Arc<Cluster>, stream: Stream) {
    let number = cluster.next_connection() as u32;
    let mut client = Client { cluster, stream, number, connection: None, sequence: 0 };
    while !client.cluster.load_is_over() {
        client.turn().await;
        client.stream.pause(30).await;
    }
}

impl Client {
    async fn turn(&mut self) {
        if self.connection.is_none() || self.stream.below(40) == 0 {
            let Some(connection) = self.cluster.connect_by(|count| self.stream.below(count)) else { return };
            self.connection = Some(connection);
        }
        if self.stream.below(50) == 0 && !self.cluster.awaits_merge.load(Relaxed) {
            // An operator splits the partitions again. The next transaction may merge them.
            let spread: [&[&[u8]]; 2] = [&[b"LARDER", b"KEYS", b"SPREAD"], &[b"LARDER", b"KEYS", b"AUTO"]];
            self.ask(&spread).await;
        }
        // Most of the time, all clients use the same pair.
        let number = if self.stream.below(4) == 0 { self.stream.below(PAIRS) } else { current().now_ns() >> 29 };
        let pair = format!("pair{}", number % PAIRS);
        let (first, second) = keys(&pair);
        self.sequence += 1;
        let token = Bytes::from(format!("{}.{};", self.number, self.sequence));
        match self.stream.below(10) {
            0..=2 => {
                self.stream.until_burst().await;
                let set: [&[&[u8]]; 4] = [
                    &[b"MULTI"],
                    &[b"APPEND", first.as_bytes(), &token],
                    &[b"APPEND", second.as_bytes(), &token],
                    &[b"EXEC"],
                ];
                self.exec(&pair, PairInput::AppendBoth(token.clone()), &set).await;
            }
            3..=4 => {
                self.stream.until_burst().await;
                let get: [&[&[u8]]; 4] =
                    [&[b"MULTI"], &[b"GET", first.as_bytes()], &[b"GET", second.as_bytes()], &[b"EXEC"]];
                self.exec(&pair, PairInput::ReadBoth, &get).await;
            }
            5 => {
                // A discarded write must never be seen. This token is not recorded, so the checker rejects any read
                // that has it.
                let drop: [&[&[u8]]; 3] = [&[b"MULTI"], &[b"APPEND", first.as_bytes(), &token], &[b"DISCARD"]];
                self.ask(&drop).await;
            }
            _ => self.swap(&pair, token).await,
        }
    }

    async fn ask(&mut self, commands: &[&[&[u8]]]) -> Option<(Option<Vec<Value>>, u64, u64)> {
        let mut connection = self.connection.take()?;
        let answer = ask(&self.cluster, &mut connection, commands, REPLY_TIMEOUT_MS).await;
        if answer.0.is_some() {
            self.connection = Some(connection);
        }
        Some(answer)
    }

    /// Sends commands that end with EXEC, and records the outcome. Now and then a read follows in the same batch: then
    /// both go to the replicas together.
    async fn exec(&mut self, pair: &str, input: PairInput, commands: &[&[&[u8]]]) {
        let (first, _) = keys(pair);
        let read: [&[u8]; 2] = [b"GET", first.as_bytes()];
        let (mut batch, is_followed) = (commands.to_vec(), self.stream.below(2) == 0);
        batch.extend(is_followed.then_some(&read[..]));
        let Some((replies, invoked_ns, returned_ns)) = self.ask(&batch).await else { return };
        let client = self.number;
        if let (true, Some(Value::Bulk(seen))) = (is_followed, replies.as_ref().and_then(|replies| replies.last())) {
            let (input, outcome) = (PairInput::ReadFirst, Outcome::Ok(PairOutput::First(seen.clone())));
            self.cluster.record_pair(pair, Operation { client, input, outcome, invoked_ns, returned_ns });
        }
        let outcome = replies.map_or(Outcome::Unknown, |replies| outcome(&input, replies.get(commands.len() - 1)));
        self.cluster.record_pair(pair, Operation { client, input, outcome, invoked_ns, returned_ns });
    }

    /// Sets both keys if the first one still has the value that was just read, by WATCH.
    async fn swap(&mut self, pair: &str, value: Bytes) {
        let (first, second) = keys(pair);
        let watch: [&[&[u8]]; 2] = [&[b"WATCH", first.as_bytes()], &[b"GET", first.as_bytes()]];
        let Some((Some(replies), invoked_ns, returned_ns)) = self.ask(&watch).await else { return };
        let (Value::Simple(_), Value::Bulk(seen)) = (&replies[0], &replies[1]) else {
            // The WATCH or the read failed, so it is unknown what is watched: start again with a new connection.
            self.connection = None;
            return;
        };
        let seen = seen.clone();
        let outcome = Outcome::Ok(PairOutput::First(seen.clone()));
        let (client, input) = (self.number, PairInput::ReadFirst);
        self.cluster.record_pair(pair, Operation { client, input, outcome, invoked_ns, returned_ns });
        self.stream.until_burst().await;
        let set: [&[&[u8]]; 4] =
            [&[b"MULTI"], &[b"SET", first.as_bytes(), &value], &[b"SET", second.as_bytes(), &value], &[b"EXEC"]];
        self.exec(pair, PairInput::Swap { seen, value: value.clone() }, &set).await;
    }
}

/// The outcome of an EXEC.
fn outcome(input: &PairInput, reply: Option<&Value>) -> Outcome<PairOutput> {
    let replies = match reply {
        Some(Value::Array(Some(replies))) => replies,
        // Null after WATCH: a key changed or another node became the leader. Nothing was done.
        Some(Value::Array(None) | Value::Bulk(None)) if matches!(input, PairInput::Swap { .. }) => {
            return Outcome::Failed;
        }
        Some(Value::Error(error)) if is_refusal(error) => return Outcome::Failed,
        Some(Value::Error(_)) => return Outcome::Unknown,
        other => panic!("EXEC of {input:?} is answered {other:?}"),
    };
    Outcome::Ok(match (input, &replies[..]) {
        (PairInput::AppendBoth(_), [Value::Integer(one), Value::Integer(other)]) => PairOutput::Lengths(*one, *other),
        (PairInput::ReadBoth, [Value::Bulk(one), Value::Bulk(other)]) => PairOutput::Both(one.clone(), other.clone()),
        (PairInput::Swap { .. }, [Value::Simple(_), Value::Simple(_)]) => PairOutput::Done,
        _ => panic!("EXEC of {input:?} is answered {replies:?}"),
    })
}

/// Reads every pair, retrying until each read succeeds.
pub async fn read_all(cluster: &Cluster) -> Result<(), String> {
    let client = cluster.next_connection() as u32;
    for pair in (0..PAIRS).map(|number| format!("pair{number}")) {
        let (first, second) = keys(&pair);
        let get: [&[&[u8]]; 4] = [&[b"MULTI"], &[b"GET", first.as_bytes()], &[b"GET", second.as_bytes()], &[b"EXEC"]];
        // Like Redis, a full node queues no command.
        let mget: [&[&[u8]]; 1] = [&[b"MGET", first.as_bytes(), second.as_bytes()]];
        let mut tries = 0;
        loop {
            let mut connection = cluster.connect().ok_or("no node runs at rest")?;
            let read = if tries % 2 == 0 { &get[..] } else { &mget };
            let (replies, invoked_ns, returned_ns) = ask(cluster, &mut connection, read, REPLY_TIMEOUT_MS).await;
            let input = PairInput::ReadBoth;
            let outcome = replies.map_or(Outcome::Unknown, |replies| outcome(&input, replies.last()));
            if matches!(outcome, Outcome::Ok(_)) {
                cluster.record_pair(&pair, Operation { client, input, outcome, invoked_ns, returned_ns });
                break;
            }
            tries += 1;
            if tries > TRIES_MAX {
                return Err(format!("{pair} cannot be read at rest: {outcome:?}"));
            }
        }
    }
    Ok(())
}
