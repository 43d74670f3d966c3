//! A recent command with some of its keys, which shows an operator what a counter counts.

use super::keys::KeyName;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The minimum interval between updates of an example.
pub(crate) const EXAMPLE_PERIOD_NS: u64 = 1_000_000_000;
/// Longer keys are truncated.
pub(crate) const KEY_BYTES_MAX: usize = 40;

/// A command on keys of several slots.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Example {
    pub command: String,
    /// Some of its keys.
    pub keys: Vec<KeyName>,
}

impl Example {
    /// `keys` are given with their databases.
    pub fn new<K: AsRef<[u8]>>(command: &str, keys: impl IntoIterator<Item = (u16, K)>) -> Self {
        let keys = keys.into_iter().map(|(database, key)| KeyName::shortened(database, key.as_ref(), KEY_BYTES_MAX));
        Self { command: command.to_ascii_uppercase(), keys: keys.collect() }
    }
}

/// An example and its age in seconds.
pub(crate) type Aged = Option<(u64, Example)>;

pub(crate) fn newer(one: Aged, other: Aged) -> Aged {
    one.into_iter().chain(other).min_by_key(|(seconds, _)| *seconds)
}

/// An example that is replaced at most once a second.
#[derive(Debug, Default)]
pub struct LatestExample {
    /// The earliest time at which it may be replaced.
    renewed_from_ns: AtomicU64,
    example: Mutex<Option<(u64, Example)>>,
}

impl LatestExample {
    /// Calls `example` only if a new one is due.
    pub fn offer(&self, now_ns: u64, example: impl FnOnce() -> Example) {
        let due_ns = self.renewed_from_ns.load(Relaxed);
        if now_ns >= due_ns
            && self.renewed_from_ns.compare_exchange(due_ns, now_ns + EXAMPLE_PERIOD_NS, Relaxed, Relaxed).is_ok()
        {
            *self.example.lock() = Some((now_ns, example()));
        }
    }

    pub(crate) fn get(&self, now_ns: u64) -> Aged {
        self.example.lock().clone().map(|(at_ns, example)| (now_ns.saturating_sub(at_ns) / 1_000_000_000, example))
    }

    pub(crate) fn reset(&self) {
        *self.example.lock() = None;
        self.renewed_from_ns.store(0, Relaxed);
    }
}
