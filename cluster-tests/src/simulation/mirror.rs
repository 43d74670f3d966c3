//! The real mirror, with a target in memory that fails at times. A client increments counters, and creates and deletes
//! keys.
//!
//! - *Order:* no counter goes back at the target, unless the mirror was restarted to accept a loss.
//! - *Lag:* the target has every increment that was acknowledged before the time that the mirror reports.
//! - *Convergence:* at rest, the target equals the source, for the keys of all clients.
//!
//! If the source has protected keys, the mirror deletes the others from a target that answers OOM, and says so. The
//! target's limit rises after each OOM, so the mirror must bring them back.

use super::cluster::Cluster;
use super::extras::{Stream, Words, ask, ask_words};
use super::faults::Fault;
use super::node::Connection;
use super::runtime::{Handle, Sim, current, env, ms, sleep};
use super::swarm::{Factors, Feature};
use crate::process::Value;
use bytes::Bytes;
use larder_base::env::Env;
use larder_client::Value as Reply;
use larder_tools::endpoint::model::{Changes, Error, Feed, Identity, Item, Key, Read, Result, Scope, Store};
use larder_tools::endpoint::wire;
use larder_tools::mirror::copier::Mirror;
use larder_tools::mirror::equality::is_same;
use larder_tools::mirror::sink::{Contact, Definitions, Health, Sink, Written};
use openraft::AsyncRuntime;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use tokio::sync::watch;

const COUNTER: &str = "mirrored:count:";
const KEYS: u64 = 40;

/// An acknowledged increment, and the losses before it was sent.
struct Increment {
    key: Key,
    value: usize,
    losses: u64,
    returned_ns: u64,
}

#[derive(Default)]
struct Shared {
    /// Each with the losses that its mirror had accepted.
    items: Mutex<BTreeMap<Key, (Item, u64)>>,
    increments: Mutex<VecDeque<Increment>>,
    has_protected_keys: bool,
    /// How often the target has answered OOM. It is also its `maxmemory`.
    refusals: AtomicU64,
}

impl Shared {
    fn may_shed(&self) -> bool {
        self.has_protected_keys && self.refusals.load(Relaxed) > 0
    }
}

/// DUMP writes a small number as its type, a header, one or two bytes, and a footer of ten.
fn count_of(item: &Item) -> usize {
    item.payload[2..item.payload.len() - 10].iter().rfold(0, |count, byte| count << 8 | usize::from(*byte))
}

/// A mirror that runs until it is finished.
pub struct Running {
    client: Handle<()>,
    at_rest: watch::Sender<bool>,
    task: Handle<()>,
}

impl Running {
    pub fn start(cluster: &Arc<Cluster>, seed: u64, factors: Factors) -> Self {
        use Fault::{FatalPanic, FollowersPanic, MergePanic, Panic, ReplayPanic};
        // A panic may delete a counter.
        let counts = !factors.has_any(&[Panic, FatalPanic, FollowersPanic, MergePanic, ReplayPanic]);
        let is_sharded = factors.has(Feature::Sharded);
        let shared = Arc::new(Shared { has_protected_keys: factors.has(Feature::Protection), ..Shared::default() });
        let (at_rest, rest) = watch::channel(false);
        let stream = Stream::named(seed, "mirrored keys");
        let client = Sim::spawn(write(Arc::clone(cluster), Arc::clone(&shared), stream, counts, is_sharded));
        Self { client, at_rest, task: Sim::spawn(supervise(Arc::clone(cluster), shared, seed, rest)) }
    }

    pub async fn finish(self, cluster: &Cluster) {
        let _ = (self.client.await, self.at_rest.send(true));
        if Sim::timeout(ms(30_000), self.task).await.is_err() {
            cluster.network.judge.report("a mirror converges", "it does not catch up at rest".into());
        }
    }
}

async fn write(cluster: Arc<Cluster>, shared: Arc<Shared>, mut stream: Stream, counts: bool, is_sharded: bool) {
    let words = |text: String| -> Words { text.split(' ').map(str::to_owned).collect() };
    // An earlier transaction would merge the partitions.
    while is_sharded && cluster.metadata.latest_state().keys == Default::default() && !cluster.load_is_over() {
        sleep(ms(50)).await;
    }
    while !cluster.load_is_over() {
        stream.pause(30).await;
        let Some(mut line) = cluster.connect_by(|count| stream.below(count)) else { continue };
        let number = stream.below(KEYS);
        let (mut counters, losses) = (Vec::new(), cluster.metadata.latest_state().losses());
        let commands = match stream.below(if counts { 60 } else { 20 }) {
            0 => vec![format!("CACHE.INVALIDATE PREFIX mirrored:value:{}", number % 4)],
            1..8 => vec![format!("DEL mirrored:value:{number}")],
            8..20 => vec![format!("SET mirrored:value:{number} {}", current().now_ns())],
            _ => {
                counters.extend((0..=u64::from(is_sharded)).map(|_| format!("{COUNTER}{}", stream.below(KEYS))));
                let increments = counters.iter().map(|key| format!("INCR {key}"));
                ["MULTI".into()].into_iter().chain(increments).chain(["EXEC".into()]).collect()
            }
        };
        let commands = Vec::from_iter(commands.into_iter().map(words));
        let (replies, _, returned_ns) = ask_words(&cluster, &mut line, &commands, 500).await;
        for (key, reply) in counters.iter().zip(replies.iter().flatten().flat_map(Value::elements)) {
            if let Value::Integer(value) = *reply {
                let (key, value) = (Key::new(0, key.as_bytes()), value as usize);
                shared.increments.lock().push_back(Increment { key, value, losses, returned_ns });
            }
        }
    }
}

/// Starts the mirror again when it has crashed, or has stopped for a loss.
async fn supervise(cluster: Arc<Cluster>, shared: Arc<Shared>, seed: u64, at_rest: watch::Receiver<bool>) {
    let (cluster, shared, mut stream) = (&*cluster, &*shared, Stream::named(seed, "mirror's life"));
    loop {
        let losses = cluster.metadata.latest_state().losses();
        let identity = Identity { id: "09".repeat(20), losses };
        let [mut feed, mut source, mut reader, mut large] = [1, 2, 3, 5].map(|number| Source {
            cluster,
            line: None,
            stream: Stream::new(if number < 5 { stream.below(u64::MAX) } else { 0 }, number),
            cursor: wire::Cursor::new(identity.clone()),
            identity: identity.clone(),
        });
        let mut target = Target { cluster, shared, losses, stream: Stream::new(stream.below(u64::MAX), 4) };
        let mirror = Mirror::new(Env { boot_ns: || current().now_ns(), ..env() }, Scope::default(), false);
        let watching = async {
            while !*at_rest.borrow() {
                sleep(ms(5)).await;
                check_lag(cluster, shared, &mirror, losses);
                if !cluster.load_is_over() && stream.below(600) == 0 {
                    return false;
                }
            }
            check_convergence(shared, &mirror, &mut reader).await;
            true
        };
        tokio::select! {
            biased;
            reason = mirror.run(&mut feed, [&mut source, &mut large], &mut target) => assert!(reason.contains("partition loss"), "{reason}"),
            is_done = watching => if is_done { return },
        }
        cluster.network.judge.note(|| "the mirror restarts".into());
        stream.pause(300).await;
    }
}

fn check_lag(cluster: &Cluster, shared: &Shared, mirror: &Mirror, accepted: u64) {
    let (report, mut increments) = (mirror.report(), shared.increments.lock());
    let synced_ns = report.synced_ns.filter(|_| !(shared.may_shed() && report.drift.is_some())).unwrap_or(0);
    while let Some(Increment { key, value, losses, returned_ns }) =
        increments.pop_front_if(|it| it.returned_ns < synced_ns)
    {
        let found = shared.items.lock().get(&key).map_or(0, |(item, _)| count_of(item));
        cluster.network.counters.mirrored.add(u64::from(losses == accepted));
        if losses == accepted && found < value {
            let reason = format!("{key} was {value} at {returned_ns}, and is {found} in a copy as of {synced_ns}");
            cluster.network.judge.report("a mirror's lag is true", reason);
        }
    }
}

/// A write with an unknown outcome, an expiry or an eviction may still come, so a difference must last.
async fn check_convergence(shared: &Shared, mirror: &Mirror, source: &mut Source<'_>) {
    let mut lasting: Option<Vec<Key>> = None;
    for _ in 0..5 {
        mirror.catch_up().await;
        let Ok(names) = source.call(&["KEYS".into(), "*".into()]).await else { continue };
        let names = names.as_slice().unwrap_or_default().iter().filter_map(Reply::as_bytes);
        let all = names.map(|name| Key::new(0, name)).chain(shared.items.lock().keys().cloned()).collect();
        let keys = lasting.clone().unwrap_or(all);
        let Ok(reads) = source.read(&keys).await else { continue };
        let differs = |key: &Key, read: Read| match (read, shared.items.lock().get(key)) {
            (Read::Present(item), Some((copy, _))) => !is_same(Some(&item), Some(copy), 0),
            // The target expires keys by itself.
            (Read::Absent | Read::Omitted, copy) => {
                copy.is_some_and(|it| it.0.deadline_ms.is_none_or(|ms| ms > env().unix_ms()))
            }
            _ => true,
        };
        let keys =
            Vec::from_iter(keys.into_iter().zip(reads).filter_map(|(key, read)| differs(&key, read).then_some(key)));
        if keys.is_empty() {
            return;
        }
        lasting = Some(keys);
        sleep(ms(300)).await;
    }
    source.cluster.network.judge.report("a mirror converges", format!("these keys differ: {lasting:?}"));
}

struct Source<'a> {
    cluster: &'a Cluster,
    line: Option<Connection>,
    stream: Stream,
    identity: Identity,
    cursor: wire::Cursor,
}

fn convert(value: Value) -> Reply {
    match value {
        Value::Simple(text) => Reply::Simple(text.into()),
        Value::Error(text) => Reply::Error(text.into()),
        Value::Integer(number) => Reply::Integer(number),
        Value::Bulk(bytes) => bytes.map_or(Reply::Null, Reply::Bulk),
        Value::Array(all) => all.map_or(Reply::Null, |all| Reply::Array(all.into_iter().map(convert).collect())),
    }
}

impl Source<'_> {
    async fn call(&mut self, words: &[Bytes]) -> Result<Reply> {
        let kept = self.line.take().filter(|_| self.stream.below(4) > 0);
        let line = kept.or_else(|| self.cluster.connect_by(|count| self.stream.below(count)));
        let mut line = line.ok_or_else(|| Error::Transient("no node runs".into()))?;
        let words = Vec::from_iter(words.iter().map(|word| &word[..]));
        match ask(self.cluster, &mut line, &[&words], 1200).await.0.and_then(|mut replies| replies.pop()) {
            None => Err(Error::Transient("no reply".into())),
            Some(Value::Error(reason)) => Err(Error::Transient(reason)),
            Some(reply) => {
                self.line = Some(line);
                Ok(convert(reply))
            }
        }
    }
}

impl Feed for Source<'_> {
    async fn poll(&mut self) -> Result<Changes> {
        if !self.cluster.load_is_over() && self.stream.below(50) == 0 {
            self.stream.pause(2500).await;
        }
        let reply = self.call(&self.cursor.request()).await?;
        self.cursor.advance(&reply)
    }
}

impl Store for Source<'_> {
    type Cursor = Option<Bytes>;

    async fn scan(&mut self, _: &Scope, cursor: &mut Option<Bytes>) -> Result<(Vec<Key>, bool)> {
        let reply =
            self.call(&["SCAN".into(), cursor.clone().unwrap_or("0".into()), "COUNT".into(), "50".into()]).await?;
        let (next, names) = larder_tools::replies::scan_page(&reply).expect("a reply to SCAN");
        self.read(&[]).await?;
        Ok((names.iter().map(|name| Key::new(0, name)).collect(), *cursor.insert(next) != "0"))
    }

    async fn read(&mut self, keys: &[Key]) -> Result<Vec<Read>> {
        let (seen, reads) = wire::read_reply(&self.call(&wire::read_request(keys)).await?, keys.len())?;
        self.identity.check(&seen).map(|()| reads)
    }

    async fn libraries(&mut self) -> Result<Vec<Bytes>> {
        Ok(Vec::new())
    }
}

struct Target<'a> {
    cluster: &'a Cluster,
    shared: &'a Shared,
    losses: u64,
    stream: Stream,
}

impl Store for Target<'_> {
    type Cursor = Option<Key>;

    async fn scan(&mut self, _: &Scope, last: &mut Option<Key>) -> Result<(Vec<Key>, bool)> {
        let keys =
            Vec::from_iter(self.shared.items.lock().keys().filter(|key| Some(*key) > last.as_ref()).take(50).cloned());
        *last = keys.last().cloned();
        Ok((keys, last.is_some()))
    }

    async fn read(&mut self, keys: &[Key]) -> Result<Vec<Read>> {
        let items = self.shared.items.lock();
        Ok(keys.iter().map(|key| items.get(key).map_or(Read::Absent, |it| Read::Present(it.0.clone()))).collect())
    }

    async fn libraries(&mut self) -> Result<Vec<Bytes>> {
        Ok(Vec::new())
    }
}

impl Sink for Target<'_> {
    async fn write(&mut self, items: &[(Key, Option<Item>)]) -> Result<Vec<Written>> {
        self.stream.pause(10).await;
        let (mut stored, mut written) = (self.shared.items.lock(), Vec::new());
        for (key, item) in items {
            match self.stream.below(20 * items.len() as u64) {
                0 => return Err(Error::Transient("the connection is lost".into())),
                1 => {
                    let is_full = !self.cluster.load_is_over();
                    self.shared.refusals.fetch_add(is_full.into(), Relaxed);
                    written.push(Written::Deferred(if is_full { "OOM" } else { "LOADING" }.into()));
                    continue;
                }
                _ => written.push(Written::Done),
            }
            if let Some((old, losses)) = stored.remove(key)
                && key.name.starts_with(COUNTER.as_bytes())
                && losses == self.losses
                && item.as_ref().map_or(!self.shared.may_shed(), |item| count_of(item) < count_of(&old))
            {
                self.cluster
                    .network
                    .judge
                    .report("a mirrored key never goes back", format!("{key}: {old:?}, {item:?}"));
            }
            stored.extend(item.clone().map(|item| (key.clone(), (item, self.losses))));
        }
        Ok(written)
    }

    async fn set_definitions(&mut self, _: &Definitions) -> Result<Vec<String>> {
        Ok(Vec::new())
    }

    async fn keep_alive(&mut self, _: Contact) -> Result<Health> {
        Ok(Health { maxmemory: self.shared.refusals.load(Relaxed), ..Health::default() })
    }
}
