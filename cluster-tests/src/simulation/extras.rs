//! Additional workloads: transactions, blocking commands, keys that must survive a clock jump, client-side caching and
//! pub/sub.
//!
//! Each kind is a feature that only some seeds draw. Its clients have random streams of their own.

use super::cluster::Cluster;
use super::faults::Fault;
use super::groups::{self, Family};
use super::judge::Event;
use super::runtime::{Handle, Sim, current, ms, sleep};
use super::swarm::{Factors, Feature};
use super::{caches, lasting, leases, line, lists, protected, pubsub, queues, transactions};
use crate::process::{Value, encode, read_value};
use openraft::AsyncRuntime;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::sync::Arc;
use std::time::Duration;

/// Keeps these streams distinct from the run's own.
const STREAM: u64 = 0x7EA5_1DE5;

/// Clients that are meant to conflict send at multiples of this period, each late by up to a few round trips.
const BURST_PERIOD_US: u64 = 50_000;
const BURST_LENGTH_US: u64 = 6_000;

/// A hash tag for each quarter of the slots.
pub const TAGS: [&str; 4] = ["{b}", "{c}", "{d}", "{a}"];

/// A command.
pub type Words = Vec<String>;

/// A random stream.
pub struct Stream(SmallRng);

impl Stream {
    /// Stream `number` of the run with this seed.
    pub fn new(seed: u64, number: u64) -> Self {
        Self(SmallRng::seed_from_u64(seed.wrapping_mul(STREAM) ^ number.rotate_left(32)))
    }

    /// The stream with this name.
    pub fn named(seed: u64, name: &str) -> Self {
        Self::new(seed, name.bytes().fold(0, |hash: u64, byte| hash.wrapping_mul(STREAM).wrapping_add(byte.into())))
    }

    pub fn below(&mut self, end: u64) -> u64 {
        self.0.random_range(0..end.max(1))
    }

    /// A value that does not compress. It has no `!`, which would mark a poison (`panics`).
    pub fn random_value(&mut self, bytes: usize) -> Vec<u8> {
        let random = (0..bytes / 8).flat_map(|_| self.below(u64::MAX).to_le_bytes());
        random.map(|byte| if byte == b'!' { b'?' } else { byte }).collect()
    }

    /// Waits for a random time of up to `ms_max`.
    pub async fn pause(&mut self, ms_max: u64) {
        sleep(ms(self.below(ms_max + 1))).await;
    }

    /// Waits until other clients send, too. Commands at independent times would seldom overlap.
    pub async fn until_burst(&mut self) {
        let left_us = BURST_PERIOD_US - current().now_ns() / 1000 % BURST_PERIOD_US;
        sleep(Duration::from_micros(left_us + self.below(BURST_LENGTH_US))).await;
    }
}

/// How many clients of each kind a run has.
#[derive(Debug, Clone, Copy)]
pub struct Extras {
    seed: u64,
    /// Clients that use MULTI, EXEC and WATCH.
    transactions: u64,
    queues: u64,
    /// Clients of lists in different partitions.
    lists: u64,
    /// Clients of groups of strings, and of groups of queues.
    string_groups: u64,
    queue_groups: u64,
    /// Clients of keys with long TTLs.
    lasting: u64,
    /// Clients that use client-side caching. They come with a publisher and a subscriber.
    caches: u64,
    /// Whether there are clients of the CACHE commands.
    leases: bool,
    /// Whether memory is limited.
    evicts: bool,
    protects: bool,
}

impl Extras {
    pub fn draw(seed: u64, factors: Factors) -> Self {
        let mut stream = Stream::new(seed, 0);
        let mut some = |feature, least: u64| if factors.has(feature) { least + stream.below(2) } else { 0 };
        Self {
            seed,
            transactions: some(Feature::Pairs, 3),
            queues: some(Feature::Queues, 2),
            lists: some(Feature::Lists, 3),
            string_groups: some(Feature::StringGroups, 3),
            queue_groups: some(Feature::QueueGroups, 3),
            // Distant deadlines are in danger only where clocks jump far.
            lasting: if factors.has_any(&[Fault::ClockJump]) { 2 } else { 0 },
            caches: some(Feature::ClientCaches, 2),
            leases: factors.has(Feature::Tags),
            evicts: factors.has(Feature::MemoryLimit),
            protects: factors.has(Feature::Protection),
        }
    }

    /// Starts the clients.
    pub fn start(self, cluster: &Arc<Cluster>) -> Vec<Handle<()>> {
        let stream = |kind: u64, number: u64| Stream::new(self.seed, kind << 8 | number);
        let transactions =
            (1..=self.transactions).map(|number| Sim::spawn(transactions::run(Arc::clone(cluster), stream(1, number))));
        let queues = (1..=self.queues).map(|number| Sim::spawn(queues::run(Arc::clone(cluster), stream(2, number))));
        let lists = (1..=self.lists).map(|number| Sim::spawn(lists::run(Arc::clone(cluster), stream(5, number))));
        let groups = self.families().flat_map(|(family, count)| {
            let kind = 11 + family as u64;
            (1..=count).map(move |number| Sim::spawn(groups::run(Arc::clone(cluster), stream(kind, number), family)))
        });
        let lasting = (1..=self.lasting).map(|number| Sim::spawn(lasting::run(Arc::clone(cluster), stream(3, number))));
        let caches = (1..=self.caches).flat_map(|number| {
            let (writes, keeps) = (stream(6, number), stream(7, number));
            [
                Sim::spawn(caches::write(Arc::clone(cluster), writes)),
                Sim::spawn(caches::keep(Arc::clone(cluster), keeps)),
            ]
        });
        let chat = (self.caches > 0).then(|| Sim::spawn(pubsub::run(Arc::clone(cluster), stream(9, 0))));
        let leases = if self.leases { leases::start(cluster, self.seed) } else { Vec::new() };
        let all = transactions.chain(queues).chain(lists).chain(groups).chain(lasting).chain(caches).chain(chat);
        let protected = self.protects.then(|| Sim::spawn(protected::run(Arc::clone(cluster), stream(21, 0))));
        let filler = self.protects.then(|| Sim::spawn(protected::fill(Arc::clone(cluster), stream(22, 0))));
        all.chain(leases).chain(protected).chain(filler).collect()
    }

    /// The families of groups that the run uses, each with its number of clients.
    fn families(self) -> impl Iterator<Item = (Family, u64)> {
        [(Family::Strings, self.string_groups), (Family::Queues, self.queue_groups)].into_iter().filter(|it| it.1 > 0)
    }

    /// Checks that blocked clients are served, and in order, once the cluster is at rest and everything else is done.
    pub async fn wait_in_line(self, cluster: &Cluster) -> Result<(), String> {
        if self.queue_groups > 0 {
            groups::check_wake_ups(cluster).await?;
        }
        if self.queues > 0 { line::check(cluster).await } else { Ok(()) }
    }

    /// Reads once more what the clients left, at rest.
    pub async fn finish(self, cluster: &Cluster) -> Result<(), String> {
        if self.caches > 0 {
            caches::check_at_rest(cluster, Stream::new(self.seed, 8 << 8), self.evicts).await;
            pubsub::check_at_rest(cluster).await?;
        }
        if self.transactions > 0 {
            transactions::read_all(cluster).await?;
        }
        if self.lists > 0 {
            lists::read_all(cluster).await?;
        }
        for (family, _) in self.families() {
            groups::read_all(cluster, family).await?;
        }
        if self.queues > 0 {
            queues::empty_all(cluster).await?;
        }
        Ok(())
    }
}

/// Sends commands in one batch over `line`. Returns the replies, or none if the connection can no longer be used, and
/// the true times before and after.
pub async fn ask(
    cluster: &Cluster,
    line: &mut super::node::Connection,
    commands: &[&[&[u8]]],
    timeout_ms: u64,
) -> (Option<Vec<Value>>, u64, u64) {
    let mut request = Vec::new();
    commands.iter().for_each(|command| encode(command, &mut request));
    let invoked_ns = current().now_ns();
    sleep(cluster.network.delay()).await;
    let replies = match line.requests.send(request) {
        Ok(()) => Sim::timeout(ms(timeout_ms), line.replies.recv()).await.ok().flatten(),
        Err(_) => None,
    };
    if replies.is_some() {
        sleep(cluster.network.delay()).await;
    }
    let replies = replies.map(|bytes| {
        let mut rest = &bytes[..];
        let replies: Vec<Value> =
            commands.iter().map(|_| read_value(&mut rest).expect("a reply to every command")).collect();
        assert!(rest.is_empty(), "more replies than commands: {:?}", String::from_utf8_lossy(rest));
        for (command, reply) in commands.iter().zip(&replies) {
            for value in [reply].into_iter().chain(reply.elements()) {
                if let Value::Error(error) = value {
                    cluster.network.judge.on_event(&Event::ErrorReply { command: command[0], error });
                }
            }
        }
        replies
    });
    (replies, invoked_ns, current().now_ns())
}

/// [`ask`] for commands that own their words.
pub async fn ask_words(
    cluster: &Cluster,
    line: &mut super::node::Connection,
    commands: &[Words],
    timeout_ms: u64,
) -> (Option<Vec<Value>>, u64, u64) {
    let commands: Vec<Vec<&[u8]>> = commands.iter().map(|words| words.iter().map(String::as_bytes).collect()).collect();
    ask(cluster, line, &commands.iter().map(Vec::as_slice).collect::<Vec<_>>(), timeout_ms).await
}

/// Whether an error says that the command had no effect.
pub fn is_refusal(error: &str) -> bool {
    let known = ["CLUSTERDOWN", "MOVED", "TRYAGAIN", "LOADING", "MISCONF", "OOM", "EXECABORT"];
    let refused = known.iter().any(|prefix| error.starts_with(prefix));
    assert!(refused || error.starts_with("UNCERTAIN"), "an error that no client should see: {error}");
    refused
}
