//! Measures how long writes fail: for each partition, the longest time without a successful write at any node.
//!
//! Each partition has a writer at each node, which sends one write after another. It is enough that some node accepts
//! writes, as it is for a client that knows all nodes.

use super::resp::{Client, Value};
use larder_protocol::{SLOTS, slot_of};
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The longest wait for a reply; after it the writer reconnects.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Pause between writes, and between attempts to connect.
const PAUSE: Duration = Duration::from_millis(25);

/// Running writers.
pub struct Windows {
    shared: Arc<Shared>,
    writers: Vec<JoinHandle<()>>,
}

struct Shared {
    partitions: Vec<Mutex<Gaps>>,
    stop: AtomicBool,
}

/// The measurements of one partition.
struct Gaps {
    last: Instant,
    longest: Duration,
    writes: u64,
}

impl Windows {
    /// Starts a writer for each partition at each of `addresses`.
    pub fn start(addresses: &[SocketAddr], partitions: u16) -> Self {
        let gaps = || Mutex::new(Gaps { last: Instant::now(), longest: Duration::ZERO, writes: 0 });
        let shared =
            Arc::new(Shared { partitions: (0..partitions).map(|_| gaps()).collect(), stop: AtomicBool::new(false) });
        let mut writers = Vec::new();
        for partition in 0..partitions {
            for address in addresses {
                let (shared, address, key) = (Arc::clone(&shared), *address, key_of(partition, partitions));
                writers.push(std::thread::spawn(move || shared.write(address, usize::from(partition), &key)));
            }
        }
        Self { shared, writers }
    }

    /// Restarts the measurement.
    pub fn begin(&self) {
        for gaps in &self.shared.partitions {
            let mut gaps = gaps.lock();
            gaps.longest = Duration::ZERO;
            gaps.writes = 0;
        }
    }

    /// Waits until every partition has accepted this many writes since [`Windows::begin`].
    ///
    /// # Panics
    /// If that takes longer than `limit`.
    pub fn progress(&self, writes: u64, limit: Duration) {
        super::wait_until("every partition takes writes", limit, || {
            let fewest = self.shared.partitions.iter().map(|gaps| gaps.lock().writes).min().unwrap_or(0);
            if fewest >= writes { Ok(()) } else { Err(format!("one has taken {fewest} of {writes}")) }
        });
    }

    /// The longest time without a successful write since [`Windows::begin`], for each partition.
    pub fn longest(&self) -> Vec<Duration> {
        let longest = |gaps: &Mutex<Gaps>| {
            let gaps = gaps.lock();
            gaps.longest.max(gaps.last.elapsed())
        };
        self.shared.partitions.iter().map(longest).collect()
    }

    /// Stops the writers.
    ///
    /// # Panics
    /// If a writer panicked.
    pub fn stop(self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        self.writers.into_iter().for_each(|writer| writer.join().expect("a writer"));
    }
}

impl Shared {
    fn write(&self, address: SocketAddr, partition: usize, key: &str) {
        let mut client = None;
        while !self.stop.load(Ordering::Relaxed) {
            client = client.or_else(|| Client::connect(address, TIMEOUT).ok());
            match client.as_mut().map(|client| client.command(&[b"SET", key.as_bytes(), b"probe"])) {
                Some(Ok(Value::Simple(_))) => self.succeeded(partition),
                Some(Ok(_)) | None => {}
                Some(Err(_)) => client = None,
            }
            std::thread::sleep(PAUSE);
        }
    }

    fn succeeded(&self, partition: usize) {
        let mut gaps = self.partitions[partition].lock();
        let now = Instant::now();
        gaps.longest = gaps.longest.max(now - gaps.last);
        gaps.last = now;
        gaps.writes += 1;
    }
}

/// A key of the partition.
fn key_of(partition: u16, partitions: u16) -> String {
    let is_in = |key: &String| {
        let slot = u32::from(slot_of(key.as_bytes()));
        slot * u32::from(partitions) / u32::from(SLOTS) == u32::from(partition)
    };
    (0u64..).map(|number| format!("window:{number}")).find(is_in).expect("a key in every partition")
}
