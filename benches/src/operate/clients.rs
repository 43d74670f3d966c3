//! Clients that behave like applications: they know several nodes, and retry a command at the next node if its
//! connection is closed.
//!
//! They are tasks of one thread. A thread for each would take as much CPU time as a node.

use hdrhistogram::Histogram;
use larder_client::{Address, ClusterClient, Connection, Error, Options, Value};
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// A longer wait counts as this long.
const LATENCY_NS_MAX: u64 = 600_000_000_000;
/// The pause after a node that cannot be reached.
const PAUSE: Duration = Duration::from_millis(5);
/// One in this many commands is a write.
const WRITES: u64 = 10;
/// Maximum number of error texts kept.
const SAMPLES: usize = 5;
/// How often a client that waits for a reply checks that its node is still in use.
const RECHECK_PERIOD: Duration = Duration::from_millis(50);
pub(crate) const QUEUE: &str = "jobs";
pub(crate) const JOB_BYTES: usize = 1000;
/// The pause of a worker between two jobs.
const JOB_PAUSE: Duration = Duration::from_millis(5);
/// Like those of BullMQ, these scripts do not declare the key of the job. Its name is the id behind that of the list.
pub(crate) const ADD: &[u8] = b"local id = redis.call('INCR', KEYS[1]) redis.call('HSET', KEYS[2] .. id, 'data', id) \
                                redis.call('LPUSH', KEYS[2], id) return tostring(id)";
pub(crate) const TAKE: &[u8] = b"local job = KEYS[2] .. redis.call('RPOP', KEYS[2]) \
                                 local id = redis.call('HGET', job, 'data') redis.call('DEL', job) return id";

pub(crate) enum Workload {
    /// GETs and some SETs of this value, evenly on keys that must all exist.
    Stored(Vec<u8>),
    /// GETs of Zipf-distributed keys, each with a SET after a miss. Some requests push a job and pop one instead.
    /// Values are cut from `noise`.
    CacheAside { noise: Vec<u8>, value_bytes: usize },
    /// Scripts that add a job and take one, with a pause between jobs. All keys have one hash tag.
    Jobs,
}

/// The nodes that clients connect to.
pub(crate) enum Nodes {
    /// Each accepts any command.
    Standalone(Vec<SocketAddr>),
    /// Each tells the topology of a Redis Cluster.
    Seeds(Vec<SocketAddr>),
}

impl From<Vec<SocketAddr>> for Nodes {
    fn from(addresses: Vec<SocketAddr>) -> Self {
        Self::Standalone(addresses)
    }
}

enum Line {
    Standalone(Box<Connection>),
    Cluster(Box<ClusterClient>),
}

impl Line {
    async fn open(node: SocketAddr, is_seed: bool) -> Result<Self, Error> {
        if is_seed {
            return Ok(Self::Cluster(ClusterClient::connect(&[node.to_string()], Options::default()).await?.into()));
        }
        let address = Address::new(node.ip().to_string(), node.port());
        Ok(Self::Standalone(Connection::connect(&address, &Options::default()).await?.into()))
    }

    async fn call(&mut self, command: &[&[u8]]) -> Result<Value, Error> {
        match self {
            Self::Standalone(connection) => connection.call(command).await,
            Self::Cluster(client) => client.call(command).await,
        }
    }
}

/// A client's connection, and the number of the node that it tries next.
type Link = (Option<(SocketAddr, Line)>, usize);

/// The clients' latencies and errors since the last `take`.
pub(crate) struct ClientStats {
    /// From when each command was sent until its reply. One that had to wait for the reply before it counts from when
    /// it was due.
    pub latency_ns: Histogram<u64>,
    /// Commands that were answered with an error, or did not find their key.
    pub failed: u64,
    pub samples: Vec<String>,
    pub hits: u64,
    pub misses: u64,
    /// Acknowledged pushes less acknowledged pops.
    pub jobs_added: i64,
    /// The 99th percentile of each second that has ended, which shows when clients had to wait.
    pub p99_ns_by_second: Vec<u64>,
    second: (Instant, Histogram<u64>),
}

impl ClientStats {
    fn new() -> io::Result<Self> {
        let latency_ns = Histogram::new_with_bounds(1, LATENCY_NS_MAX, 3).map_err(io::Error::other)?;
        let second = (Instant::now(), latency_ns.clone());
        Ok(Self {
            latency_ns,
            failed: 0,
            hits: 0,
            misses: 0,
            jobs_added: 0,
            samples: Vec::new(),
            p99_ns_by_second: Vec::new(),
            second,
        })
    }

    fn record(&mut self, since: Instant) {
        let (now, (begun, second)) = (Instant::now(), &mut self.second);
        while now >= *begun + Duration::from_secs(1) {
            self.p99_ns_by_second.push(second.value_at_quantile(0.99));
            second.reset();
            *begun += Duration::from_secs(1);
        }
        let took_ns = (now - since).as_nanos() as u64;
        second.saturating_record(took_ns);
        self.latency_ns.saturating_record(took_ns);
    }
}

/// Running clients, each with one command at a time.
pub(crate) struct Clients {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

struct Shared {
    nodes: Mutex<Vec<SocketAddr>>,
    are_seeds: bool,
    is_over: AtomicBool,
    /// Commands that were due before this are not sent any more.
    since: Mutex<Instant>,
    seen: Mutex<ClientStats>,
    keys: u64,
    workload: Workload,
    interval: Duration,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Clients {
    /// Starts `count` clients, which together send `rate` commands per second on keys `key:0` to `key:N`.
    pub fn start(nodes: impl Into<Nodes>, count: u32, rate: u32, keys: u64, workload: Workload) -> io::Result<Self> {
        let (nodes, are_seeds) = match nodes.into() {
            Nodes::Standalone(nodes) => (nodes, false),
            Nodes::Seeds(nodes) => (nodes, true),
        };
        let interval = Duration::from_secs(1) * count / rate.max(1);
        let (nodes, seen) = (Mutex::new(nodes), Mutex::new(ClientStats::new()?));
        let shared = Arc::new(Shared {
            nodes,
            are_seeds,
            is_over: AtomicBool::new(false),
            since: Mutex::new(Instant::now()),
            seen,
            keys,
            workload,
            interval,
        });
        let (runtime, all) = (tokio::runtime::Builder::new_current_thread().enable_all().build()?, Arc::clone(&shared));
        let work = move || {
            runtime.block_on(async {
                let first = Instant::now();
                let start =
                    |number: u32| tokio::spawn(Arc::clone(&all).work(number.into(), first + interval * number / count));
                for client in (0..count).map(start).collect::<Vec<_>>() {
                    let _ = client.await;
                }
            });
        };
        Ok(Self { thread: Some(std::thread::spawn(work)), shared })
    }

    /// From now on these nodes are used.
    pub fn use_nodes(&self, nodes: Vec<SocketAddr>) {
        *locked(&self.shared.nodes) = nodes;
    }

    /// Leaves out the commands that are overdue.
    pub fn catch_up(&self) {
        *locked(&self.shared.since) = Instant::now();
    }

    /// Returns the measurements since the last call, and resets them.
    pub fn take(&self) -> io::Result<ClientStats> {
        Ok(std::mem::replace(&mut *locked(&self.shared.seen), ClientStats::new()?))
    }

    /// Waits for the commands in flight, and sends no more.
    pub fn stop(&mut self) {
        self.shared.is_over.store(true, Ordering::Relaxed);
        self.thread.take().map(JoinHandle::join);
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Shared {
    async fn work(self: Arc<Self>, number: u64, mut due: Instant) {
        let (mut random, mut link) = (number * 2 + 1, (None, number as usize));
        while !self.is_over.load(Ordering::Relaxed) {
            due = due.max(*locked(&self.since));
            let mut since = due;
            if due > Instant::now() {
                // Timers are up to a millisecond late, which is no fault of the nodes.
                tokio::time::sleep_until(due.into()).await;
                since = Instant::now();
            }
            // Any generator will do: keys need only vary.
            random = random.wrapping_mul(0x5851_F42D_4C95_7F2D).wrapping_add(1);
            let reply = self.request(random, &mut link).await;
            if reply == Err(None) {
                return;
            }
            let mut seen = locked(&self.seen);
            seen.record(since);
            if let Err(Some(text)) = reply {
                seen.failed += 1;
                if seen.samples.len() < SAMPLES && !seen.samples.contains(&text) {
                    seen.samples.push(text);
                }
            }
            drop(seen);
            due += self.interval;
        }
    }

    /// Makes one request. The error is that of [`Shared::ask`].
    async fn request(&self, random: u64, link: &mut Link) -> Result<(), Option<String>> {
        let is_write = (random >> 20).is_multiple_of(WRITES);
        let (noise, value_bytes) = match &self.workload {
            Workload::Stored(value) => {
                let key = format!("key:{}", (random >> 33) % self.keys);
                let command: &[&[u8]] =
                    if is_write { &[b"SET", key.as_bytes(), value] } else { &[b"GET", key.as_bytes()] };
                return if self.ask(command, link).await? { Ok(()) } else { Err(Some("a key is missing".into())) };
            }
            Workload::CacheAside { noise, value_bytes } => (noise, *value_bytes),
            Workload::Jobs => {
                tokio::time::sleep(JOB_PAUSE).await;
                let run = |script| [&b"EVAL"[..], script, b"2", b"bull:{mail}:id", b"bull:{mail}:wait"];
                self.ask(&run(ADD), link).await?;
                return if self.ask(&run(TAKE), link).await? { Ok(()) } else { Err(Some("a job is lost".into())) };
            }
        };
        let value = |bytes: usize| &noise[rand::random_range(0..noise.len() - bytes)..][..bytes];
        if is_write {
            self.ask(&[b"RPUSH", QUEUE.as_bytes(), value(JOB_BYTES)], link).await?;
            locked(&self.seen).jobs_added += 1;
            let has_job = self.ask(&[b"LPOP", QUEUE.as_bytes()], link).await?;
            locked(&self.seen).jobs_added -= i64::from(has_job);
            return Ok(());
        }
        // With the exponent 1, the logarithms of the ranks are evenly distributed.
        let key = format!("key:{}", (self.keys as f64).powf(rand::random()) as u64);
        if self.ask(&[b"GET", key.as_bytes()], link).await? {
            locked(&self.seen).hits += 1;
            return Ok(());
        }
        locked(&self.seen).misses += 1;
        self.ask(&[b"SET", key.as_bytes(), value(value_bytes)], link).await.map(drop)
    }

    /// Tries one node after the other until one answers, and returns whether its reply is a string. The error is the
    /// node's, or `None` once the clients are stopped.
    async fn ask(&self, command: &[&[u8]], link: &mut Link) -> Result<bool, Option<String>> {
        let (connection, turn) = link;
        while !self.is_over.load(Ordering::Relaxed) {
            if connection.as_ref().is_none_or(|(node, _)| !locked(&self.nodes).contains(node)) {
                *turn += 1;
                let node = {
                    let nodes = locked(&self.nodes);
                    nodes[*turn % nodes.len()]
                };
                *connection = Line::open(node, self.are_seeds).await.ok().map(|made| (node, made));
            }
            let Some((node, client)) = connection else {
                tokio::time::sleep(PAUSE).await;
                continue;
            };
            let is_abandoned = async {
                loop {
                    tokio::time::sleep(RECHECK_PERIOD).await;
                    if !locked(&self.nodes).contains(node) {
                        break;
                    }
                }
            };
            let reply = tokio::select! {
                reply = client.call(command) => Some(reply),
                () = is_abandoned => None,
            };
            match reply {
                Some(Ok(reply)) => return Ok(reply.as_bytes().is_some()),
                Some(Err(Error::Reply(text))) => return Err(Some(text)),
                _ => *connection = None,
            }
        }
        Err(None)
    }
}
