//! Clients: connections that send pipelines of commands and record the outcomes.

use super::cluster::Cluster;
use super::commands::{PRESENT, encode, outcome};
use super::judge::Event;
use super::network::below;
use super::node::Connection;
use super::panics;
use super::runtime::{Sim, current, ms, sleep};
use crate::linearizability::{Outcome, StringInput, StringOutput};
use crate::process::read_value;
use bytes::Bytes;
use larder_engine::client::PortKind;
use openraft::AsyncRuntime;
use std::fmt;
use std::sync::Arc;

/// Which commands a key is used with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeyKind {
    /// Any of the string commands.
    Mixed,
    /// SET, GET and DEL only.
    Register,
    /// APPEND of tokens, and GET.
    Log,
    /// INCRBY, and GET.
    Counter,
    /// SET with a TTL, and GET.
    Expiring,
    /// Large values with a long TTL, which may be evicted, and GET.
    Bulky,
    /// JSON documents that are stored, merged into, appended to, read and deleted.
    Json,
    /// Members of Bloom filters. The name of one is its filter's key, which has a hash tag, `#` and a number.
    Bloom,
    /// Memcached items that are stored, added, read, touched and deleted.
    Memcached,
    /// Keys that a pattern or a blessing protects from eviction. They have a client of their own.
    Protected,
}

pub const KINDS: [KeyKind; 9] = [
    KeyKind::Mixed,
    KeyKind::Register,
    KeyKind::Log,
    KeyKind::Counter,
    KeyKind::Expiring,
    KeyKind::Bulky,
    KeyKind::Json,
    KeyKind::Bloom,
    KeyKind::Memcached,
];

impl KeyKind {
    pub fn prefix(self) -> &'static str {
        match self {
            Self::Mixed => "mix",
            Self::Register => "reg",
            Self::Log => "log",
            Self::Counter => "sum",
            Self::Expiring => "ttl",
            Self::Bulky => "big",
            Self::Json => "doc",
            Self::Bloom => "{bloom",
            Self::Memcached => "item",
            Self::Protected => "safe",
        }
    }

    pub fn key(self, number: u64) -> String {
        format!("{}{number}", self.prefix())
    }

    pub fn of(key: &str) -> Self {
        KINDS
            .into_iter()
            .chain([Self::Protected])
            .find(|kind| key.starts_with(kind.prefix()))
            .expect("keys are named by their kind")
    }

    /// Whether a value stays until it is overwritten or deleted: it neither expires nor is evicted.
    pub fn is_kept(self) -> bool {
        !matches!(self, Self::Expiring | Self::Bulky)
    }
}

/// One command and its outcome.
#[derive(Debug, Clone)]
pub struct Command {
    /// Unique within a run.
    pub connection: u64,
    /// Its position among the connection's commands.
    pub number: u64,
    pub key: String,
    pub input: StringInput,
    /// The time to live that SET asked for; it counts from when the command takes effect.
    pub ttl_ms: Option<u64>,
    pub outcome: Outcome<StringOutput>,
    /// True time just before it was sent.
    pub invoked_ns: u64,
    /// True time just after the reply arrived.
    pub returned_ns: u64,
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { connection, number, key, input, outcome, .. } = self;
        write!(
            f,
            "{connection}.{number} {key} {input:?} -> {outcome:?} ({:.6} to {:.6})",
            self.invoked_ns as f64 / 1e9,
            self.returned_ns as f64 / 1e9
        )
    }
}

/// Number of bulky keys: more than fit into memory in runs with a limit.
const BULKY_KEYS: u64 = 120;
/// Number of possible members of a Bloom filter.
const MEMBERS: u64 = 48;

#[derive(Debug, Clone, Copy)]
pub struct Load {
    pub clients: u32,
    /// Keys of each kind except the bulky one.
    pub keys: u64,
    pub pipeline_max: u64,
    /// Longest pause between pipelines.
    pub pause_ms_max: u64,
    /// Which of [`KINDS`] are used.
    pub kinds: [bool; KINDS.len()],
    pub scripts: Scripts,
}

/// Whether every fourth command is called by a script, which may leave its key undeclared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scripts {
    None,
    AnyKeys,
}

impl Scripts {
    pub fn calls(self, command: &Command) -> bool {
        self == Self::AnyKeys && command.number % 4 == 3
    }
}

/// Runs one client until the workload ends.
pub async fn run(cluster: Arc<Cluster>, load: Load) {
    let mut client = Client { cluster, load, connection: None };
    while !client.cluster.load_is_over() {
        client.turn().await;
        sleep(ms(below(load.pause_ms_max + 1))).await;
    }
}

struct Client {
    cluster: Arc<Cluster>,
    load: Load,
    connection: Option<(u64, u64, Connection)>,
}

impl Client {
    async fn turn(&mut self) {
        if self.connection.is_none() || below(60) == 0 {
            let Some(connection) = self.cluster.connect() else { return sleep(ms(50)).await };
            self.connection = Some((self.cluster.next_connection(), 0, connection));
        }
        let Some((id, count, mut connection)) = self.connection.take() else { return };
        let length = 1 + below(self.load.pipeline_max);
        let mut commands: Vec<Command> = (0..length).map(|offset| self.choose(id, count + offset)).collect();
        commands.iter_mut().for_each(|command| panics::poison(&self.cluster, command));
        if exchange(&self.cluster, &mut connection, &mut commands, self.load.scripts).await {
            self.connection = Some((id, count + length, connection));
        }
        self.cluster.record(commands.iter().filter_map(panics::possible_deletion).collect());
        self.cluster.record(commands);
    }

    fn choose(&self, connection: u64, number: u64) -> Command {
        let kinds: Vec<KeyKind> =
            KINDS.into_iter().zip(self.load.kinds).filter(|(_, used)| *used).map(|(kind, _)| kind).collect();
        let kind = kinds[below(kinds.len() as u64) as usize];
        let mut key = kind.key(below(if kind == KeyKind::Bulky { BULKY_KEYS } else { self.load.keys }));
        if kind == KeyKind::Bloom {
            // A member changes only once, so new ones come into use over time.
            key += &format!("}}#{}", (current().now_ns() / 300_000_000 + below(3)) % MEMBERS);
        }
        let token = Bytes::from(format!("{connection}.{number};"));
        let mut ttl_ms = None;
        let input = match (kind, below(12)) {
            (KeyKind::Mixed, 0..=3) => StringInput::Get,
            (KeyKind::Mixed, 4..=5) => StringInput::Set(token),
            (KeyKind::Mixed, 6..=7) => StringInput::Append(token),
            (KeyKind::Mixed, 8) => StringInput::SetIfAbsent(token),
            (KeyKind::Mixed, 9..=10) => StringInput::Increment(1 + below(100) as i64),
            (KeyKind::Mixed, _) => StringInput::Delete,
            (_, roll) if roll < 5 => StringInput::Get,
            (KeyKind::Register | KeyKind::Json | KeyKind::Memcached, 5) => StringInput::Delete,
            (KeyKind::Json | KeyKind::Memcached, 6) => StringInput::SetIfAbsent(token),
            (KeyKind::Json, 7..=8) => StringInput::Append(token),
            (KeyKind::Bloom, _) => StringInput::SetIfAbsent(PRESENT),
            (KeyKind::Log, _) => StringInput::Append(token),
            (KeyKind::Counter, _) => StringInput::Increment(1 + below(100) as i64),
            (KeyKind::Register | KeyKind::Json | KeyKind::Memcached | KeyKind::Protected, _) => StringInput::Set(token),
            (KeyKind::Expiring, _) => {
                ttl_ms = Some(50 + below(1500));
                StringInput::Set(token)
            }
            (KeyKind::Bulky, _) => {
                ttl_ms = Some(3_600_000);
                let mut value = token.to_vec();
                value.resize(value.len() + 200 + below(3000) as usize, b'x');
                StringInput::Set(value.into())
            }
        };
        let outcome = Outcome::Unknown;
        Command { connection, number, key, input, ttl_ms, outcome, invoked_ns: 0, returned_ns: 0 }
    }
}

/// Sends commands in one batch and waits for their replies; false if the connection can no longer be used.
pub async fn exchange(
    cluster: &Cluster,
    connection: &mut Connection,
    commands: &mut [Command],
    scripts: Scripts,
) -> bool {
    let mut request = Vec::new();
    commands.iter().for_each(|command| encode(command, scripts, &mut request));
    let invoked_ns = current().now_ns();
    commands.iter_mut().for_each(|command| command.invoked_ns = invoked_ns);
    sleep(cluster.network.delay()).await;
    let sent = connection.requests.send(request).is_ok();
    let reply_timeout = ms(3_000 + below(6_000));
    let reply = match sent {
        true => Sim::timeout(reply_timeout, connection.replies.recv()).await.ok().flatten(),
        false => None,
    };
    if reply.is_some() {
        sleep(cluster.network.delay()).await;
    }
    let returned_ns = current().now_ns();
    let mut rest = reply.as_deref().unwrap_or_default();
    for command in commands.iter_mut() {
        command.returned_ns = returned_ns;
        command.outcome = match () {
            () if !sent => Outcome::Failed,
            () if reply.is_none() => Outcome::Unknown,
            () => outcome(command, &read_value(&mut rest).expect("a reply to every command")),
        };
        let counters = &cluster.network.counters;
        match command.outcome {
            Outcome::Ok(_) => {
                counters.answered.add(1);
                counters.script.add(scripts.calls(command).into());
                match KeyKind::of(&command.key) {
                    KeyKind::Json => counters.json.add(1),
                    KeyKind::Bloom => counters.bloom.add(1),
                    KeyKind::Memcached => counters.memcached.add(1),
                    _ => {}
                }
            }
            Outcome::Failed => counters.refused.add(1),
            Outcome::Unknown => counters.uncertain.add(1),
        }
        cluster.network.judge.on_event(&Event::Answered(command));
    }
    assert!(rest.is_empty(), "more replies than commands: {:?}", String::from_utf8_lossy(rest));
    reply.is_some()
}

/// The port that clients connect to.
pub const PORT: PortKind = PortKind::Client;
