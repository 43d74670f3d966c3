//! Clients that behave like applications: they know several nodes, and retry a command at the next node if its
//! connection is closed.
//!
//! They are tasks of one thread. A thread for each would take as much CPU time as a node.

use hdrhistogram::Histogram;
use larder_client::{Address, Connection, Error, Options};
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

/// The clients' latencies and errors since the last `take`.
pub(super) struct ClientStats {
    /// From when each command was sent until its reply. One that had to wait for the reply before it counts from when
    /// it was due.
    pub latency_ns: Histogram<u64>,
    /// Commands that were answered with an error, or did not find their key.
    pub failed: u64,
    pub samples: Vec<String>,
    /// The 99th percentile of each second that has ended, which shows when clients had to wait.
    pub p99_ns_by_second: Vec<u64>,
    second: (Instant, Histogram<u64>),
}

impl ClientStats {
    fn new() -> io::Result<Self> {
        let latency_ns = Histogram::new_with_bounds(1, LATENCY_NS_MAX, 3).map_err(io::Error::other)?;
        let second = (Instant::now(), latency_ns.clone());
        Ok(Self { latency_ns, failed: 0, samples: Vec::new(), p99_ns_by_second: Vec::new(), second })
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
pub(super) struct Clients {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

struct Shared {
    nodes: Mutex<Vec<SocketAddr>>,
    is_over: AtomicBool,
    /// Commands that were due before this are not sent any more.
    since: Mutex<Instant>,
    seen: Mutex<ClientStats>,
    keys: u64,
    value: Vec<u8>,
    interval: Duration,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Clients {
    /// Starts `count` clients, which together send `rate` commands per second on keys `key:0` to `key:N`.
    pub fn start(nodes: Vec<SocketAddr>, count: u32, rate: u32, keys: u64, value: Vec<u8>) -> io::Result<Self> {
        let interval = Duration::from_secs(1) * count / rate.max(1);
        let (nodes, seen) = (Mutex::new(nodes), Mutex::new(ClientStats::new()?));
        let shared = Arc::new(Shared {
            nodes,
            is_over: AtomicBool::new(false),
            since: Mutex::new(Instant::now()),
            seen,
            keys,
            value,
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
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.shared.is_over.store(true, Ordering::Relaxed);
        self.thread.take().map(JoinHandle::join);
    }
}

impl Shared {
    async fn work(self: Arc<Self>, number: u64, mut due: Instant) {
        let (mut random, mut turn, mut connection) = (number * 2 + 1, number as usize, None);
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
            let key = format!("key:{}", (random >> 33) % self.keys);
            let is_write = (random >> 20).is_multiple_of(WRITES);
            let command: &[&[u8]] =
                if is_write { &[b"SET", key.as_bytes(), &self.value] } else { &[b"GET", key.as_bytes()] };
            let Some(reply) = self.ask(command, &mut connection, &mut turn).await else { return };
            let mut seen = locked(&self.seen);
            seen.record(since);
            if let Err(text) = reply {
                seen.failed += 1;
                if seen.samples.len() < SAMPLES && !seen.samples.contains(&text) {
                    seen.samples.push(text);
                }
            }
            drop(seen);
            due += self.interval;
        }
    }

    /// Tries one node after the other until one answers; `None` once the clients are stopped.
    async fn ask(
        &self,
        command: &[&[u8]],
        connection: &mut Option<(SocketAddr, Connection)>,
        turn: &mut usize,
    ) -> Option<Result<(), String>> {
        while !self.is_over.load(Ordering::Relaxed) {
            if connection.as_ref().is_none_or(|(node, _)| !locked(&self.nodes).contains(node)) {
                *turn += 1;
                let node = {
                    let nodes = locked(&self.nodes);
                    nodes[*turn % nodes.len()]
                };
                let address = Address::new(node.ip().to_string(), node.port());
                *connection = Connection::connect(&address, &Options::default()).await.ok().map(|made| (node, made));
            }
            let Some((_, client)) = connection else {
                tokio::time::sleep(PAUSE).await;
                continue;
            };
            match client.call(command).await {
                Ok(reply) if reply.as_bytes().is_none() => return Some(Err("a key is missing".into())),
                Ok(_) => return Some(Ok(())),
                Err(Error::Reply(text)) => return Some(Err(text)),
                Err(_) => *connection = None,
            }
        }
        None
    }
}
