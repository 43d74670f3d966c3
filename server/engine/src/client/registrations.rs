//! The memory of the keys that a node's clients watch, and of their subscriptions. A node cannot shed it, so it refuses
//! more beyond a limit.

use super::Client;
use crate::CommandError;
use larder_config::Live;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// The limit is an eighth of `maxmemory`, and at least this.
const BYTES_MAX_MIN: u64 = 16 * 1024 * 1024;
/// The overhead of a watched key or of a subscription, in all tables that hold it.
const NAME_BYTES: usize = 384;

pub const TOO_MANY: &str = "OOM the clients of this node have too many watched keys and subscriptions: raise maxmemory \
                            or maxmemory-clients";

/// The memory that it takes to watch a key, or to subscribe to a name. A watched key is stored three times.
pub fn bytes_of(name: &[u8]) -> usize {
    NAME_BYTES + 3 * name.len()
}

/// The sum over all clients of a node.
#[derive(Debug, Default)]
pub struct Registrations {
    pub(crate) subscription_bytes: AtomicUsize,
    watched_bytes: Arc<AtomicUsize>,
}

impl Registrations {
    pub fn bytes(&self) -> usize {
        self.subscription_bytes.load(Relaxed) + self.watched_bytes.load(Relaxed)
    }

    /// Checks that a client may register `bytes` more.
    ///
    /// # Errors
    /// [`TOO_MANY`].
    pub fn admit(&self, bytes: usize, client: &Client, live: &Live) -> Result<(), CommandError> {
        let bytes_max = match (live.maxmemory(), live.clients_bytes_max(0)) {
            (0, _) | (_, 0) => u64::MAX,
            (maxmemory, clients) => (maxmemory / 8).max(clients).max(BYTES_MAX_MIN),
        };
        let fits = bytes == 0 || (self.bytes() + bytes) as u64 <= bytes_max || client.no_evict.load(Relaxed);
        if fits { Ok(()) } else { Err(CommandError::text(TOO_MANY)) }
    }

    /// An empty account for the watched keys of one connection.
    pub fn open_watched(&self) -> WatchedBytes {
        WatchedBytes { all: Arc::clone(&self.watched_bytes), bytes: 0 }
    }
}

/// The memory of one connection's watched keys. It counts until this is dropped.
#[derive(Debug)]
pub struct WatchedBytes {
    all: Arc<AtomicUsize>,
    bytes: usize,
}

impl WatchedBytes {
    pub fn add(&mut self, bytes: usize) {
        self.all.fetch_add(bytes, Relaxed);
        self.bytes += bytes;
    }
}

impl Drop for WatchedBytes {
    fn drop(&mut self) {
        self.all.fetch_sub(self.bytes, Relaxed);
    }
}
