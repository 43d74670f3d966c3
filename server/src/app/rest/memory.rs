//! Queues requests for memory, since thousands of them may each have a body or a response of megabytes.

use larder_engine::client::Client;
use larder_engine::client::client_memory::ClientMemoryKind;
use larder_engine::exec::budget::request_bytes_max;
use larder_engine::node::NodePort;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::{Mutex, MutexGuard, Notify, Semaphore, SemaphorePermit};

/// A body or a response of this length takes no more than its connection's buffers, and needs no reservation.
pub const SHORT_BYTES: usize = 16 * 1024;

pub type Permit = Option<SemaphorePermit<'static>>;

/// The memory for bodies is divided into shares, since its size changes with the settings.
const SHARES: usize = 1 << 20;
static BODIES: Semaphore = Semaphore::const_new(SHARES);

/// Waits until a body of this length may be read. All bodies together get a quarter of the limit of a request, since
/// each is copied into commands, log entries and values. A longer one runs alone.
pub async fn reserve_body(node: &dyn NodePort, bytes: usize) -> Permit {
    if bytes <= SHORT_BYTES {
        return None;
    }
    BODIES.acquire_many(shares(node, bytes) as u32).await.ok()
}

/// Releases what a body does not need, once its length is known.
pub fn shrink_body(node: &dyn NodePort, reserved: Permit, bytes: usize) -> Permit {
    reserved.map(|mut all| all.split(shares(node, bytes)).unwrap_or(all))
}

fn shares(node: &dyn NodePort, bytes: usize) -> usize {
    (bytes * SHARES).div_ceil(request_bytes_max(node.settings().live()) / 4).min(SHARES)
}

/// How long a response may take to be read while other requests wait for its memory.
const SENDING_TIME: Duration = Duration::from_secs(10);

/// Limits the requests whose commands are under way, since the length of their replies is not known yet.
static RUNNING: Semaphore = Semaphore::const_new(160);
/// The length of all long responses that are being built or sent.
static RESPONSE_BYTES: AtomicU64 = AtomicU64::new(0);
/// Held by the first of the requests that wait for memory. Only that one waits for `RELEASED`.
static QUEUE: Mutex<()> = Mutex::const_new(());
static RELEASED: Notify = Notify::const_new();
/// Held by the one request that may exceed the limit. Without it, half-built responses would wait for each other.
static OVERDRAFT: Mutex<()> = Mutex::const_new(());

/// Accounts for a response until it is dropped.
pub struct ResponseMemory {
    client: Arc<Client>,
    bytes: u64,
    overdraft: Option<MutexGuard<'static, ()>>,
}

impl ResponseMemory {
    pub fn new(client: Arc<Client>) -> Self {
        Self { client, bytes: 0, overdraft: None }
    }

    /// Waits until the request may run further commands. The permit is to be kept while they run, but not while one
    /// blocks.
    pub async fn turn(&mut self, node: &dyn NodePort) -> Permit {
        // All permits may be held by requests that wait for this one.
        if self.overdraft.is_some() {
            return None;
        }
        let running = RUNNING.acquire().await.ok();
        let is_available = || match node.clients().replies.bytes_max() {
            0 => true,
            bytes_max => {
                RESPONSE_BYTES.load(Relaxed) <= bytes_max.max(request_bytes_max(node.settings().live()) as u64)
            }
        };
        if is_available() {
            return running;
        }
        let _first = QUEUE.lock().await;
        while self.overdraft.is_none() && !is_available() {
            tokio::select! {
                () = RELEASED.notified() => {}
                overdraft = OVERDRAFT.lock() => self.overdraft = Some(overdraft),
            }
        }
        running
    }

    pub fn end_overdraft(&mut self) {
        self.overdraft = None;
    }

    /// Sets the length of the response so far. It does not count as output yet, which the client would have to read.
    pub fn set(&mut self, bytes: usize) {
        let bytes = if bytes > SHORT_BYTES { bytes as u64 } else { 0 };
        if bytes != self.bytes {
            // A decrease is added as its two's complement.
            RESPONSE_BYTES.fetch_add(bytes.wrapping_sub(self.bytes), Relaxed);
            self.client.memory.set(ClientMemoryKind::Queued, bytes);
            self.bytes = bytes;
        }
    }
}

impl Drop for ResponseMemory {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.set(0);
            RELEASED.notify_one();
        }
    }
}

/// Returns when a response that begins now is too slow for the requests that wait.
pub async fn until_overdue() {
    tokio::time::sleep(SENDING_TIME).await;
    while QUEUE.try_lock().is_ok() {
        tokio::time::sleep(SENDING_TIME / 100).await;
    }
}
