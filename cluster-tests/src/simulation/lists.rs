//! Clients whose transactions append to any of several lists in different partitions, and read them: with MULTI, under
//! WATCH, by scripts, with MGET and in pipelines. The cycle checker judges them.

use super::cluster::Cluster;
use super::extras::{Stream, TAGS, Words, ask_words, is_refusal};
use super::node::Connection;
use crate::process::Value;
use crate::serializability::{Step, Transaction, TransactionOutcome};
use std::sync::Arc;

/// The keys, each with the index of its hash tag and the length of its elements. The long lists soon are too large to
/// be sent to another partition. A text is a string that consists of its elements.
const KEYS: [(usize, &str, usize); 6] =
    [(0, "list", 0), (1, "long", 700), (3, "long", 700), (0, "text", 8), (2, "text", 8), (3, "text", 8)];
const STEPS_MAX: u64 = 4;
/// Enough transactions for a pipeline whose writes share their rounds.
const PIPELINE_LENGTH: usize = 12;
/// The longest wait for replies.
const REPLY_TIMEOUT_MS: u64 = 8_000;
/// How often each of the final reads is tried.
const TRIES_MAX: u32 = 20;

/// Calls the commands in its arguments, each of which follows the number of its words.
const SCRIPT: &str = "local replies, at = {}, 1 while ARGV[at] do local last = at + ARGV[at] \
                      replies[#replies + 1] = redis.call(unpack(ARGV, at + 1, last)) at = last + 1 end return replies";

/// How the steps of a transaction are sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Form {
    /// A single command.
    Plain,
    /// One MGET for reads of texts.
    Mget,
    /// MULTI and EXEC. The first `watched` steps are not sent: they were read under WATCH, so EXEC vouches for them.
    Multi { watched: usize },
    /// A script that declares the keys of the first `declared` steps.
    Script { declared: usize },
}

impl Form {
    fn watched(self) -> usize {
        if let Self::Multi { watched } = self { watched } else { 0 }
    }
}

fn keys() -> impl Iterator<Item = String> {
    KEYS.into_iter().map(|(tag, name, _)| format!("{}{name}", TAGS[tag]))
}

fn is_text(key: &str) -> bool {
    key.ends_with("text")
}

fn element_bytes(key: &str) -> usize {
    KEYS.into_iter().find(|(_, name, _)| key.ends_with(name)).map_or(0, |(.., bytes)| bytes)
}

struct Client<'a> {
    cluster: &'a Cluster,
    number: u32,
    /// `None` once it can no longer be used.
    connection: Option<Connection>,
    /// How many elements it has drawn.
    elements: u64,
}

/// Runs one client until the workload ends.
pub async fn run(cluster: Arc<Cluster>, mut stream: Stream) {
    let mut client = Client::new(&cluster);
    while !cluster.load_is_over() {
        if client.connection.is_none() || stream.below(40) == 0 {
            client.connection = cluster.connect_by(|count| stream.below(count));
        }
        client.turn(&mut stream).await;
    }
}

impl<'a> Client<'a> {
    fn new(cluster: &'a Cluster) -> Self {
        let number = cluster.next_connection() as u32;
        Self { cluster, number, connection: None, elements: 0 }
    }

    /// An element that no other transaction appends. Of each million, a client has a range of 10,000.
    fn next_element(&mut self) -> u64 {
        self.elements += 1;
        self.elements / 10_000 * 1_000_000 + u64::from(self.number) * 10_000 + self.elements % 10_000
    }

    async fn turn(&mut self, stream: &mut Stream) {
        let count = 1 + stream.below(STEPS_MAX);
        let mut steps: Vec<Step> = (0..count).map(|_| self.draw_step(stream)).collect();
        let form = match stream.below(12) {
            10.. => return self.pipeline(stream).await,
            0 => {
                steps = keys().filter(|key| is_text(key)).map(|key| Step::Read { key, list: None }).collect();
                Form::Mget
            }
            1..=3 => {
                stream.pause(20).await;
                let watched = self.watch(stream).await;
                let form = Form::Multi { watched: watched.len() };
                steps.splice(..0, watched);
                form
            }
            4..=6 => Form::Script { declared: stream.below(count + 1) as usize },
            _ if count == 1 => Form::Plain,
            _ => Form::Multi { watched: 0 },
        };
        stream.until_burst().await;
        self.execute(&mut steps, form).await;
    }

    /// Sends appends, reads and small transactions at once.
    async fn pipeline(&mut self, stream: &mut Stream) {
        // Of four commands, this many are reads.
        let (reads, mut all) = ([0, 0, 1, 3, 4][stream.below(5) as usize], Vec::new());
        for _ in 0..PIPELINE_LENGTH {
            let (kind, key) = (stream.below(8), draw_key(stream));
            let step = match stream.below(4) < reads {
                true => Step::Read { key, list: None },
                false => Step::Append { key, element: self.next_element(), length: None },
            };
            all.push(match kind {
                0 => (vec![step, self.draw_step(stream)], Form::Multi { watched: 0 }),
                _ => (vec![step], Form::Plain),
            });
        }
        stream.until_burst().await;
        self.execute_all(all).await;
    }

    fn draw_step(&mut self, stream: &mut Stream) -> Step {
        let (key, element) = (draw_key(stream), self.next_element());
        match stream.below(2) {
            0 => Step::Read { key, list: None },
            _ => Step::Append { key, element, length: None },
        }
    }

    /// Watches and reads one or two keys, and returns the reads. If that fails, the connection is closed.
    async fn watch(&mut self, stream: &mut Stream) -> Vec<Step> {
        let mut reads = Vec::new();
        for _ in 0..1 + stream.below(2) {
            let key = draw_key(stream);
            let (replies, ..) = self.ask(&[vec!["WATCH".into(), key.clone()]]).await;
            let mut read = [Step::Read { key, list: None }];
            let is_watched = matches!(replies.as_deref(), Some([Value::Simple(_)]));
            if !is_watched || self.execute(&mut read, Form::Plain).await != TransactionOutcome::Done {
                self.connection = None;
            }
            reads.extend(read);
        }
        reads
    }

    async fn ask(&mut self, commands: &[Words]) -> (Option<Vec<Value>>, u64, u64) {
        let Some(mut open) = self.connection.take() else { return (None, 0, 0) };
        let answer = ask_words(self.cluster, &mut open, commands, REPLY_TIMEOUT_MS).await;
        self.connection = answer.0.is_some().then_some(open);
        answer
    }

    async fn execute(&mut self, steps: &mut [Step], form: Form) -> TransactionOutcome {
        let Some(done) = self.execute_all(vec![(steps.to_vec(), form)]).await.pop() else {
            return TransactionOutcome::Refused;
        };
        steps.clone_from_slice(&done.steps);
        done.outcome
    }

    /// Executes transactions in one pipeline, fills in their replies and records them.
    async fn execute_all(&mut self, all: Vec<(Vec<Step>, Form)>) -> Vec<Transaction> {
        if self.connection.is_none() {
            return Vec::new();
        }
        let requests: Vec<_> = all.iter().map(|(steps, form)| commands(&steps[form.watched()..], *form)).collect();
        let (replies, invoked_ns, returned_ns) = self.ask(&requests.concat()).await;
        let (client, mut answered, mut done) = (self.number, 0, Vec::new());
        for ((mut steps, form), request) in all.into_iter().zip(requests) {
            answered += request.len();
            let reply = replies.as_ref().and_then(|replies| replies.get(answered - 1));
            let outcome = record_replies(&mut steps[form.watched()..], form, reply);
            // Until the upgrade is finished, reads and strings may overtake.
            let is_ordered = self.cluster.orders_pipelines();
            let is_push = |step: &Step| matches!(step, Step::Append { key, .. } if !is_text(key));
            let follows = if is_ordered || form != Form::Plain || is_push(&steps[0]) { done.len() } else { 0 };
            self.cluster.network.judge.note(|| format!("client {client} has sent {form:?}"));
            done.push(Transaction { client, steps, outcome, invoked_ns, returned_ns, follows, is_ordered });
        }
        done.iter().for_each(|transaction| self.cluster.record_transaction(transaction.clone()));
        done
    }
}

/// Fills in the replies of the steps that were sent.
fn record_replies(sent: &mut [Step], form: Form, reply: Option<&Value>) -> TransactionOutcome {
    match reply {
        None => TransactionOutcome::Unknown,
        Some(Value::Error(error)) if is_refusal(error) => TransactionOutcome::Refused,
        Some(Value::Error(_)) => TransactionOutcome::Unknown,
        Some(Value::Array(None)) if form.watched() > 0 => TransactionOutcome::Refused,
        Some(reply) if form == Form::Plain => {
            sent[0].record_reply(reply);
            TransactionOutcome::Done
        }
        Some(Value::Array(Some(replies))) if replies.len() == sent.len() => {
            sent.iter_mut().zip(replies).for_each(|(step, reply)| step.record_reply(reply));
            TransactionOutcome::Done
        }
        Some(other) => panic!("{form:?} of {sent:?} is answered {other:?}"),
    }
}

fn draw_key(stream: &mut Stream) -> String {
    keys().nth(stream.below(KEYS.len() as u64) as usize).expect("it is one of them")
}

fn commands(steps: &[Step], form: Form) -> Vec<Words> {
    let keys = steps.iter().map(|step| step.key().to_owned());
    let each = steps.iter().map(Step::words);
    match form {
        Form::Plain => each.collect(),
        Form::Mget => vec![["MGET".into()].into_iter().chain(keys).collect()],
        Form::Multi { .. } => [vec!["MULTI".into()]].into_iter().chain(each).chain([vec!["EXEC".into()]]).collect(),
        Form::Script { declared } => {
            let calls = each.flat_map(|words| [words.len().to_string()].into_iter().chain(words));
            let eval = ["EVAL".into(), SCRIPT.into(), declared.to_string()];
            vec![eval.into_iter().chain(keys.take(declared)).chain(calls).collect()]
        }
    }
}

impl Step {
    fn words(&self) -> Words {
        match self {
            Self::Append { key, element, .. } => {
                let command = if is_text(key) { "APPEND" } else { "RPUSH" };
                vec![command.into(), key.clone(), format!("{element:0>width$}", width = element_bytes(key))]
            }
            Self::Read { key, .. } if is_text(key) => vec!["GET".into(), key.clone()],
            Self::Read { key, .. } => vec!["LRANGE".into(), key.clone(), "0".into(), "-1".into()],
        }
    }

    /// Records the server's reply.
    fn record_reply(&mut self, reply: &Value) {
        let number = |digits: &[u8]| String::from_utf8_lossy(digits).parse().expect("an element is a number");
        match (self, reply) {
            (Self::Append { key, length, .. }, Value::Integer(now)) => {
                *length = Some(*now as usize / if is_text(key) { element_bytes(key) } else { 1 });
            }
            (Self::Read { key, list }, Value::Bulk(text)) if is_text(key) => {
                *list = Some(text.as_deref().unwrap_or_default().chunks(element_bytes(key)).map(number).collect());
            }
            (Self::Read { list, .. }, Value::Array(Some(elements))) => {
                *list = Some(elements.iter().map(|element| number(element.text().as_bytes())).collect());
            }
            (step, reply) => panic!("{step:?} is answered {reply:?}"),
        }
    }
}

/// Reads every list, retrying until each read succeeds.
pub async fn read_all(cluster: &Cluster) -> Result<(), String> {
    let mut client = Client::new(cluster);
    'keys: for key in keys() {
        for _ in 0..TRIES_MAX {
            client.connection = cluster.connect();
            let mut read = [Step::Read { key: key.clone(), list: None }];
            if client.execute(&mut read, Form::Plain).await == TransactionOutcome::Done {
                continue 'keys;
            }
        }
        return Err(format!("{key} cannot be read at rest"));
    }
    Ok(())
}
