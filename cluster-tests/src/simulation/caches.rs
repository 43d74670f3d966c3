//! Clients that use client-side caching (CLIENT TRACKING), and writers that change the same keys.
//!
//! A client runs on the machine of its node, so there is no latency between them.

use super::client::{Command, KeyKind, Scripts, exchange};
use super::cluster::Cluster;
use super::extras::Stream;
use super::node::Connection;
use super::runtime::{Sim, current, ms, sleep};
use crate::linearizability::{Outcome, StringInput, StringOutput};
use crate::process::{Value, encode, read_value};
use bytes::Bytes;
use larder_engine::services::watchdog;
use openraft::AsyncRuntime;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// The number of the first key of each kind, and how many there are: the other clients use lower numbers. Each is
/// changed seldom, so that no later invalidation makes up for one that is missing.
const KEYS: (u64, u64) = (200, 4);
const KINDS: [KeyKind; 3] = [KeyKind::Register, KeyKind::Expiring, KeyKind::Bulky];
/// In the notation of CLIENT TRACKING.
const PREFIXES: [&str; 3] = ["reg", "ttl", "big"];
const REPLY_TIMEOUT_MS: u64 = 3_000;
const TTL_MS_MAX: u64 = 1_000;
/// Only keys with a TTL are evicted.
const BULKY_TTL_MS: u64 = 3_600_000;
/// The numbers of the keys that push all others out of a limited memory, and the length of their values.
const FLOOD: (Range<u64>, usize) = (300..324, 16_000);
/// The numbers of the keys that are missed and stored at once in the check at rest, and of those that clients store at
/// the same time.
const MISSED: Range<u64> = 210..213;
const CONTENDED: Range<u64> = 220..226;
/// Clients in the check at rest, and how often each key is read by all of them and changed then.
const CACHES_AT_REST: u64 = 3;
const ROUNDS_AT_REST: u64 = 3;

/// How long a cached value may be used after it was replaced, counting only time in which the client's node runs.
///
/// This is the time a node needs to detect a missed invalidation. Its timers may run 5 % slow. Besides, messages take
/// up to 60 ms, and several are needed: the change or a new leader is announced, and a node that is slow pauses for up
/// to 45 ms before each of them.
pub const STALE_MAX: Duration = Duration::from_millis(watchdog::STALE_MAX.as_millis() as u64 * 21 / 20 + 300);

/// A cache hit: a value that a client used without asking the server.
pub struct CacheHit {
    /// The client's connection.
    pub connection: u64,
    pub key: String,
    pub value: Option<Bytes>,
    /// True time at which the value came.
    pub read_ns: u64,
    /// True time at which it was used.
    pub at_ns: u64,
    /// It must have been current at some time since then.
    pub since_ns: u64,
}

impl fmt::Display for CacheHit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { connection, key, value, read_ns, at_ns, .. } = self;
        let seconds = |ns: u64| ns as f64 / 1e9;
        write!(f, "{connection} uses {key} {value:?} of {:.6} ({:.6})", seconds(*read_ns), seconds(*at_ns))
    }
}

fn some_key(stream: &mut Stream) -> String {
    KINDS[stream.below(KINDS.len() as u64) as usize].key(KEYS.0 + stream.below(KEYS.1))
}

fn registers(numbers: Range<u64>) -> impl Iterator<Item = String> {
    numbers.map(|number| KeyKind::Register.key(number))
}

fn all_keys() -> impl Iterator<Item = String> {
    KINDS.into_iter().flat_map(|kind| (KEYS.0..KEYS.0 + KEYS.1).map(move |number| kind.key(number)))
}

/// The time to live of a key, which is `soon_ms` if it is of the kind that expires.
fn ttl_ms(key: &str, soon_ms: u64) -> Option<u64> {
    match KeyKind::of(key) {
        KeyKind::Expiring => Some(soon_ms),
        KeyKind::Bulky => Some(BULKY_TTL_MS),
        _ => None,
    }
}

/// Runs one client that changes keys until the workload ends.
pub async fn write(cluster: Arc<Cluster>, mut stream: Stream) {
    let mut line = None;
    while !cluster.load_is_over() {
        let (connection, number, mut open) = match line.take() {
            Some(line) => line,
            None => match cluster.connect_by(|count| stream.below(count)) {
                Some(open) => (cluster.next_connection(), 0, open),
                None => {
                    stream.pause(50).await;
                    continue;
                }
            },
        };
        let key = some_key(&mut stream);
        let ttl_ms = ttl_ms(&key, 50 + stream.below(TTL_MS_MAX - 50));
        let input = match stream.below(5) {
            0 if ttl_ms.is_none() => StringInput::Delete,
            _ => StringInput::Set(Bytes::from(format!("{connection}.{number};"))),
        };
        if send(&cluster, &mut open, connection, number, &key, [(input, ttl_ms)]).await && stream.below(10) > 0 {
            line = Some((connection, number + 1, open));
        }
        stream.pause(300).await;
    }
}

/// Sends commands on one key in a pipeline and records them; false if the connection can no longer be used.
async fn send<const N: usize>(
    cluster: &Cluster,
    open: &mut Connection,
    connection: u64,
    number: u64,
    key: &str,
    inputs: [(StringInput, Option<u64>); N],
) -> bool {
    let command = |(number, (input, ttl_ms))| {
        let (key, outcome) = (key.to_owned(), Outcome::Unknown);
        Command { connection, number, key, input, ttl_ms, outcome, invoked_ns: 0, returned_ns: 0 }
    };
    let mut commands: Vec<Command> = (number..).zip(inputs).map(command).collect();
    let is_usable = exchange(cluster, open, &mut commands, Scripts::None).await;
    cluster.record(commands);
    is_usable
}

/// Runs one caching client until the workload ends.
pub async fn keep(cluster: Arc<Cluster>, mut stream: Stream) {
    let mut cache = None::<Cache>;
    while !cluster.load_is_over() {
        match &mut cache {
            Some(open) if open.is_closed() => cache = None,
            Some(cache) => {
                let key = some_key(&mut stream);
                if !cache.use_value(&cluster, &key) && stream.below(3) == 0 && !cache.read(&key).await {
                    // The client drops the connection, and its cache with it.
                    stream.pause(100).await;
                }
            }
            None => cache = Cache::open(&cluster, &mut stream, None).await,
        }
        if cache.as_ref().is_some_and(|cache| cache.is_lost) {
            cache = None;
        }
        stream.pause(30).await;
    }
}

/// On a settled cluster, makes clients cache every key, changes all keys, and lets some expire, or be evicted if a node
/// `evicts`. No later event can then mask a lost invalidation.
pub async fn check_at_rest(cluster: &Cluster, mut stream: Stream, evicts: bool) {
    let mut caches = Vec::new();
    for _ in 0..CACHES_AT_REST {
        caches.extend(Cache::open(cluster, &mut stream, None).await);
    }
    for _ in 0..ROUNDS_AT_REST {
        read_all(cluster, &mut caches).await;
        send_to(cluster, all_keys(), |key, token| (StringInput::Set(token), ttl_ms(key, TTL_MS_MAX))).await;
    }
    // Some clients flush their cache because a link was lost with an invalidation. They must cache the expiring keys,
    // too.
    sleep(ms(TTL_MS_MAX / 3)).await;
    read_all(cluster, &mut caches).await;
    sleep(ms(TTL_MS_MAX)).await;
    let flood = FLOOD.0.filter(|_| evicts).map(|number| KeyKind::Bulky.key(number));
    let long = |token: Bytes| StringInput::Set([&token[..], &[b'x'; FLOOD.1]].concat().into());
    send_to(cluster, flood, |_, token| (long(token), Some(BULKY_TTL_MS))).await;
    miss_and_store(cluster, &mut caches).await;
    caches.extend(contend(cluster, &mut stream).await.into_iter().flatten());
    let all_keys = || all_keys().chain(registers(MISSED)).chain(registers(CONTENDED));
    // A read by another client proves that a cached value is stale.
    send_to(cluster, all_keys(), |_, _| (StringInput::Get, None)).await;
    let proven_ns = current().now_ns();
    for mut cache in caches {
        while cache.must_be_current_since() <= proven_ns && !cache.is_closed() {
            sleep(ms(20)).await;
        }
        if !cache.is_closed() {
            all_keys().for_each(|key| _ = cache.use_value(cluster, &key));
        }
    }
}

/// Makes clients cache misses for keys that another client then reads and stores in one pipeline.
async fn miss_and_store(cluster: &Cluster, caches: &mut [Cache]) {
    for key in registers(MISSED) {
        for cache in caches.iter_mut().filter(|cache| !cache.is_lost) {
            cache.read(&key).await;
        }
        let Some(mut open) = cluster.connect() else { return };
        let connection = cluster.next_connection();
        let set = StringInput::Set(Bytes::from(format!("{connection}.1;")));
        send(cluster, &mut open, connection, 0, &key, [(StringInput::Get, None), (set, None)]).await;
    }
}

/// Makes two clients of one node store the same keys at the same time, so that their writes often share a log entry.
/// Each caches its own values.
async fn contend(cluster: &Cluster, stream: &mut Stream) -> Option<[Cache; 2]> {
    let node = Some(stream.below(u64::from(u32::MAX)));
    let (mut one, mut other) = (Cache::open(cluster, stream, node).await?, Cache::open(cluster, stream, node).await?);
    for (number, key) in (0..).zip(registers(CONTENDED)) {
        futures::future::join(one.store(cluster, &key, number), other.store(cluster, &key, number)).await;
        if one.is_lost || other.is_lost {
            return None;
        }
    }
    Some([one, other])
}

/// Makes clients use every key, and fetch those that are not cached.
async fn read_all(cluster: &Cluster, caches: &mut [Cache]) {
    for cache in caches {
        for key in all_keys() {
            if cache.is_lost || !cache.use_value(cluster, &key) && !cache.read(&key).await {
                break;
            }
        }
    }
}

/// Sends a command for each key over one connection.
async fn send_to(
    cluster: &Cluster,
    keys: impl Iterator<Item = String>,
    mut input: impl FnMut(&str, Bytes) -> (StringInput, Option<u64>),
) {
    let Some(mut open) = cluster.connect() else { return };
    let connection = cluster.next_connection();
    for (number, key) in (0..).zip(keys) {
        let input = input(&key, Bytes::from(format!("{connection}.{number};")));
        if !send(cluster, &mut open, connection, number, &key, [input]).await {
            return;
        }
    }
}

/// A connection with tracking, and its client's cache.
struct Cache {
    connection: u64,
    open: Connection,
    /// The connection that gets the invalidations, if they are redirected. It may be at any node.
    target: Option<Connection>,
    /// The values of keys, with the true times at which they came.
    values: BTreeMap<String, (Option<Bytes>, u64)>,
    is_lost: bool,
}

impl Cache {
    /// Connects a client. One that `stores_at` a given node caches its own writes, with BCAST and NOLOOP.
    async fn open(cluster: &Cluster, stream: &mut Stream, stores_at: Option<u64>) -> Option<Self> {
        let stores = stores_at.is_some();
        let open =
            cluster.connect_by(|count| stores_at.map_or_else(|| stream.below(count), |node| node % count.max(1)))?;
        let connection = cluster.next_connection();
        let mut cache = Self { connection, open, target: None, values: BTreeMap::new(), is_lost: false };
        let mut tracking = vec!["CLIENT", "TRACKING", "ON"];
        tracking.extend(stores.then_some("NOLOOP"));
        if stores || stream.below(3) == 0 {
            tracking.push("BCAST");
            PREFIXES.iter().for_each(|prefix| tracking.extend(["PREFIX", prefix]));
        }
        let id;
        if !stores && stream.below(3) == 0 {
            id = read_value(&mut &cache.ask(&["CLIENT", "ID"]).await?[..]).ok()?.integer().to_string();
            cache.ask(&["SUBSCRIBE", "__redis__:invalidate"]).await?;
            tracking.extend(["REDIRECT", &id]);
            let reader = cluster.connect_by(|count| stream.below(count))?;
            cache.target = Some(std::mem::replace(&mut cache.open, reader));
        }
        // A client that redirects usually speaks RESP2, and so receives no invalidations itself.
        let version = if cache.target.is_some() { "2" } else { "3" };
        for words in [vec!["HELLO", version], tracking] {
            let reply = cache.ask(&words).await?;
            if reply.starts_with(b"-ERR The client ID you want redirect to") {
                // Its node cannot be reached.
                return None;
            }
            assert!(!reply.starts_with(b"-"), "{words:?} is answered {:?}", String::from_utf8_lossy(&reply));
        }
        cluster.network.judge.note(|| format!("client {connection} keeps what it reads"));
        Some(cache)
    }

    /// Sends one command and returns its reply; `None` if the connection can no longer be used.
    async fn ask(&mut self, words: &[&str]) -> Option<Bytes> {
        let mut request = Vec::new();
        encode(&words.iter().map(|word| word.as_bytes()).collect::<Vec<_>>(), &mut request);
        let _ = self.open.requests.send(request);
        loop {
            match Sim::timeout(ms(REPLY_TIMEOUT_MS), self.open.replies.recv()).await {
                Ok(Some(message)) if message.starts_with(b">") => self.drop_invalid(&message),
                Ok(Some(reply)) => return Some(reply),
                Ok(None) | Err(_) => {
                    self.is_lost = true;
                    return None;
                }
            }
        }
    }

    /// Reads a key and caches its value; false if the connection can no longer be used.
    async fn read(&mut self, key: &str) -> bool {
        let Some(reply) = self.ask(&["GET", key]).await else { return false };
        let value = match &reply[..] {
            b"_\r\n" => None,
            // Nothing was read.
            [b'-', ..] => return true,
            mut reply => match read_value(&mut reply) {
                Ok(Value::Bulk(value)) => value,
                other => panic!("GET is answered {other:?}"),
            },
        };
        self.values.insert(key.to_owned(), (value, current().now_ns()));
        true
    }

    /// Stores a value and caches it.
    async fn store(&mut self, cluster: &Cluster, key: &str, number: u64) {
        let (connection, invoked_ns) = (self.connection, current().now_ns());
        let value = format!("{connection}.{number};");
        let reply = self.ask(&["SET", key, &value]).await;
        let (key, value, returned_ns) = (key.to_owned(), Bytes::from(value), current().now_ns());
        let mut outcome = Outcome::Unknown;
        if reply.is_some_and(|reply| reply.starts_with(b"+OK")) {
            self.values.insert(key.clone(), (Some(value.clone()), returned_ns));
            outcome = Outcome::Ok(StringOutput::Done);
        }
        let input = StringInput::Set(value);
        cluster.record(vec![Command {
            connection,
            number,
            key,
            input,
            ttl_ms: None,
            outcome,
            invoked_ns,
            returned_ns,
        }]);
    }

    /// Applies the invalidations that have arrived.
    fn listen(&mut self) {
        while let Ok(message) = self.target.as_mut().unwrap_or(&mut self.open).replies.try_recv() {
            self.drop_invalid(&message);
        }
    }

    /// Drops the keys named by one or more invalidations.
    fn drop_invalid(&mut self, mut messages: &[u8]) {
        let (beginning, null): (&[u8], &[u8]) = match self.target {
            None => (b">2\r\n$10\r\ninvalidate\r\n", b"_\r\n"),
            Some(_) => (b"*3\r\n$7\r\nmessage\r\n$20\r\n__redis__:invalidate\r\n", b"$-1\r\n"),
        };
        while let Some(rest) = messages.strip_prefix(beginning) {
            messages = match rest.strip_prefix(null) {
                Some(rest) => {
                    self.values.clear();
                    rest
                }
                None => {
                    let mut rest = rest;
                    let keys = read_value(&mut rest).expect("an array of keys");
                    keys.elements().iter().for_each(|key| drop(self.values.remove(&key.text())));
                    rest
                }
            };
        }
        assert!(messages.is_empty(), "not an invalidation: {:?}", String::from_utf8_lossy(messages));
    }

    /// Uses the value of a key, if it is cached.
    fn use_value(&mut self, cluster: &Cluster, key: &str) -> bool {
        if self.is_lost {
            // The reply that it gave up on may still come.
            return false;
        }
        self.listen();
        let Some((value, read_ns)) = self.values.get(key).cloned() else { return false };
        let at_ns = current().now_ns();
        let since_ns = self.must_be_current_since();
        let (connection, key) = (self.connection, key.to_owned());
        cluster.record_use(CacheHit { connection, key, value, read_ns, at_ns, since_ns });
        true
    }

    fn is_closed(&self) -> bool {
        self.open.replies.is_closed() || self.target.as_ref().is_some_and(|target| target.replies.is_closed())
    }

    /// The start of the staleness window: since then, the node that sends the invalidations has run for as long as a
    /// stale value may be used. Redirected invalidations pass through two nodes.
    fn must_be_current_since(&self) -> u64 {
        let (node, stale) =
            self.target.as_ref().map_or((self.open.pid, STALE_MAX), |target| (target.pid, 2 * STALE_MAX));
        current().worked_since(node, stale.as_nanos() as u64)
    }
}
