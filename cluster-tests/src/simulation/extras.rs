//! Additional workloads: transactions, blocking commands, keys that must survive a clock jump, client-side caching and
//! pub/sub.
//!
//! Each kind runs in only some of the seeds, and its clients draw from random streams of their own. So the runs of the
//! other seeds stay as they were before the kind was added.

use super::cluster::Cluster;
use super::runtime::{Handle, Sim, current, ms, sleep};
use super::{caches, lasting, line, lists, pubsub, queues, transactions};
use crate::process::{Value, encode, read_value};
use openraft::AsyncRuntime;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::sync::Arc;

/// Keeps these streams distinct from the run's own.
const STREAM: u64 = 0x7EA5_1DE5;

/// A random stream.
pub struct Stream(SmallRng);

impl Stream {
    /// Stream `number` of the run with this seed.
    pub fn new(seed: u64, number: u64) -> Self {
        Self(SmallRng::seed_from_u64(seed.wrapping_mul(STREAM) ^ number.rotate_left(32)))
    }

    pub fn below(&mut self, end: u64) -> u64 {
        self.0.random_range(0..end.max(1))
    }

    /// Waits for a random time of up to `ms_max`.
    pub async fn pause(&mut self, ms_max: u64) {
        sleep(ms(self.below(ms_max + 1))).await;
    }
}

/// How many clients of each kind a run has.
#[derive(Debug, Clone, Copy)]
pub struct Extras {
    seed: u64,
    /// Clients that use MULTI, EXEC and WATCH.
    transactions: u64,
    pub queues: u64,
    /// Clients of lists in different partitions.
    lists: u64,
    /// Clients of keys with long TTLs.
    lasting: u64,
    /// Clients that use client-side caching. They come with a publisher and a subscriber.
    caches: u64,
    /// Whether memory is limited.
    evicts: bool,
}

impl Extras {
    /// Drawn by the seed. Transactions and queues store values without a deadline, which do not fit runs with a memory
    /// limit. Distant deadlines are in danger only where clocks jump far.
    pub fn draw(seed: u64, limited: bool, jumps: bool) -> Self {
        let mut stream = Stream::new(seed, 0);
        let mut some = |wanted: bool| if stream.below(4) == 0 && wanted { 2 + stream.below(2) } else { 0 };
        Self {
            seed,
            transactions: some(!limited),
            queues: some(!limited),
            lists: some(!limited),
            lasting: u64::from(jumps) * 2,
            caches: some(true),
            evicts: limited,
        }
    }

    pub fn none(seed: u64) -> Self {
        Self { seed, transactions: 0, queues: 0, lists: 0, lasting: 0, caches: 0, evicts: false }
    }

    /// Whether nodes must send invalidations.
    pub fn has_caches(self) -> bool {
        self.caches > 0
    }

    /// Starts the clients.
    pub fn start(self, cluster: &Arc<Cluster>) -> Vec<Handle<()>> {
        let stream = |kind: u64, number: u64| Stream::new(self.seed, kind << 8 | number);
        let transactions =
            (1..=self.transactions).map(|number| Sim::spawn(transactions::run(Arc::clone(cluster), stream(1, number))));
        let queues = (1..=self.queues).map(|number| Sim::spawn(queues::run(Arc::clone(cluster), stream(2, number))));
        let lists = (1..=self.lists).map(|number| Sim::spawn(lists::run(Arc::clone(cluster), stream(5, number))));
        let lasting = (1..=self.lasting).map(|number| Sim::spawn(lasting::run(Arc::clone(cluster), stream(3, number))));
        let caches = (1..=self.caches).flat_map(|number| {
            let (writes, keeps) = (stream(6, number), stream(7, number));
            [
                Sim::spawn(caches::write(Arc::clone(cluster), writes)),
                Sim::spawn(caches::keep(Arc::clone(cluster), keeps)),
            ]
        });
        let chat = self.has_caches().then(|| Sim::spawn(pubsub::run(Arc::clone(cluster), stream(9, 0))));
        transactions.chain(queues).chain(lists).chain(lasting).chain(caches).chain(chat).collect()
    }

    /// Checks that clients are served in order, once the cluster is at rest and everything else is done.
    pub async fn wait_in_line(self, cluster: &Cluster) -> Result<(), String> {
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
        replies
    });
    (replies, invoked_ns, current().now_ns())
}

/// Whether an error says that the command had no effect.
pub fn is_refusal(error: &str) -> bool {
    let known = ["CLUSTERDOWN", "MOVED", "TRYAGAIN", "LOADING", "MISCONF", "EXECABORT"];
    let refused = known.iter().any(|prefix| error.starts_with(prefix));
    assert!(refused || error.starts_with("UNCERTAIN"), "an error that no client should see: {error}");
    refused
}
