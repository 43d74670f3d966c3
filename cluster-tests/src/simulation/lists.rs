//! Clients whose transactions append to any of several lists, and read them. The lists are in different partitions, so
//! the cluster has to merge its partitions for them, if it can.

use super::cluster::Cluster;
use super::extras::{Stream, ask, is_refusal};
use super::node::Connection;
use crate::process::Value;
use crate::serializability::{Step, Transaction, TransactionOutcome};
use std::sync::Arc;

const LISTS: u64 = 4;
const STEPS_MAX: u64 = 4;
/// The longest wait for replies.
const REPLY_TIMEOUT_MS: u64 = 8_000;
/// How often each of the final reads is tried.
const TRIES_MAX: u32 = 20;

fn list(number: u64) -> String {
    format!("list{number}")
}

/// Runs one client until the workload ends.
pub async fn run(cluster: Arc<Cluster>, mut stream: Stream) {
    let client = cluster.next_connection() as u32;
    let (mut connection, mut element) = (None, u64::from(client) << 32);
    while !cluster.load_is_over() {
        let renewed = stream.below(40) == 0;
        let open = connection.take().filter(|_| !renewed).or_else(|| cluster.connect_by(|count| stream.below(count)));
        let Some(mut open) = open else {
            stream.pause(50).await;
            continue;
        };
        let steps = (0..1 + stream.below(STEPS_MAX)).map(|_| {
            let key = list(stream.below(LISTS));
            match stream.below(2) {
                0 => Step::Read { key, list: None },
                _ => {
                    element += 1;
                    Step::Append { key, element, length: None }
                }
            }
        });
        let steps = steps.collect();
        if execute(&cluster, &mut open, client, steps).await.is_some() {
            connection = Some(open);
        }
        stream.pause(60).await;
    }
}

/// Executes one transaction and records it. Returns its outcome, or `None` if the connection can no longer be used.
async fn execute(
    cluster: &Cluster,
    open: &mut Connection,
    client: u32,
    mut steps: Vec<Step>,
) -> Option<TransactionOutcome> {
    let words = steps.iter().map(|step| match step {
        Step::Append { key, element, .. } => vec!["RPUSH".to_owned(), key.clone(), element.to_string()],
        Step::Read { key, .. } => vec!["LRANGE".to_owned(), key.clone(), "0".to_owned(), "-1".to_owned()],
    });
    // A single step needs no transaction.
    let is_single = steps.len() == 1;
    let around = |word: &str| (!is_single).then(|| vec![word.to_owned()]);
    let words: Vec<Vec<String>> = around("MULTI").into_iter().chain(words).chain(around("EXEC")).collect();
    let commands: Vec<Vec<&[u8]>> =
        words.iter().map(|words| words.iter().map(|word| word.as_bytes()).collect()).collect();
    let commands: Vec<&[&[u8]]> = commands.iter().map(Vec::as_slice).collect();
    let (replies, invoked_ns, returned_ns) = ask(cluster, open, &commands, REPLY_TIMEOUT_MS).await;
    let outcome = match replies.as_ref().and_then(|replies| replies.last()) {
        None => TransactionOutcome::Unknown,
        Some(Value::Error(error)) if is_refusal(error) => TransactionOutcome::Refused,
        Some(Value::Error(_)) => TransactionOutcome::Unknown,
        Some(reply) if is_single => {
            steps[0].record_reply(reply);
            TransactionOutcome::Done
        }
        Some(Value::Array(Some(replies))) if replies.len() == steps.len() => {
            steps.iter_mut().zip(replies).for_each(|(step, reply)| step.record_reply(reply));
            TransactionOutcome::Done
        }
        Some(other) => panic!("EXEC of {steps:?} is answered {other:?}"),
    };
    cluster.record_transaction(Transaction { client, steps, outcome, invoked_ns, returned_ns });
    replies.map(|_| outcome)
}

impl Step {
    /// Records the server's reply.
    fn record_reply(&mut self, reply: &Value) {
        match (self, reply) {
            (Self::Append { length, .. }, Value::Integer(now)) => *length = usize::try_from(*now).ok(),
            (Self::Read { list, .. }, Value::Array(Some(elements))) => {
                let element = |value: &Value| value.text().parse().expect("an element is a number");
                *list = Some(elements.iter().map(element).collect());
            }
            (step, reply) => panic!("{step:?} is answered {reply:?}"),
        }
    }
}

/// Reads every list, retrying until each read succeeds.
pub async fn read_all(cluster: &Cluster) -> Result<(), String> {
    let client = cluster.next_connection() as u32;
    for key in (0..LISTS).map(list) {
        let mut tries = 0;
        loop {
            let mut open = cluster.connect().ok_or("no node runs at rest")?;
            let steps = vec![Step::Read { key: key.clone(), list: None }];
            if execute(cluster, &mut open, client, steps).await == Some(TransactionOutcome::Done) {
                break;
            }
            tries += 1;
            if tries > TRIES_MAX {
                return Err(format!("{key} cannot be read at rest"));
            }
        }
    }
    Ok(())
}
