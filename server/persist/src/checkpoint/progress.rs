//! The progress of loading a checkpoint.

use larder_base::clock;
use larder_base::clock::UnixMs;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// Counts the bytes loaded, over several concurrent parts.
#[derive(Debug, Default)]
pub struct CheckpointLoadProgress {
    /// Parts that are being loaded.
    parts: AtomicUsize,
    started_ms: AtomicU64,
    total_bytes: AtomicU64,
    loaded_bytes: AtomicU64,
}

/// A reading of the progress counters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Loading {
    pub started_ms: UnixMs,
    pub total_bytes: u64,
    pub loaded_bytes: u64,
}

/// A guard for a part that is being loaded.
pub struct Part<'a>(&'a CheckpointLoadProgress);

impl CheckpointLoadProgress {
    /// Starts a part of `bytes`.
    pub fn begin(&self, bytes: u64) -> Part<'_> {
        if self.parts.fetch_add(1, Ordering::Relaxed) == 0 && self.total_bytes.load(Ordering::Relaxed) == 0 {
            self.started_ms.store(clock::unix_ms(), Ordering::Relaxed);
        }
        self.total_bytes.fetch_add(bytes, Ordering::Relaxed);
        Part(self)
    }

    /// The progress of loading, if any is running.
    pub fn now(&self) -> Option<Loading> {
        (self.parts.load(Ordering::Relaxed) > 0).then(|| Loading {
            started_ms: self.started_ms.load(Ordering::Relaxed),
            total_bytes: self.total_bytes.load(Ordering::Relaxed),
            loaded_bytes: self.loaded_bytes.load(Ordering::Relaxed),
        })
    }
}

impl Part<'_> {
    /// Counts `bytes` as loaded.
    pub fn add(&self, bytes: u64) {
        self.0.loaded_bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}

impl Drop for Part<'_> {
    fn drop(&mut self) {
        self.0.parts.fetch_sub(1, Ordering::Relaxed);
    }
}
