//! Counts FLUSHALLs, after which a checkpoint must follow: the last one would bring the keys back.

use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::Notify;

/// Counts how often FLUSHALL has emptied a replica in this process, whether for a client, a transaction, a script or a
/// leader.
static FLUSHES: AtomicU64 = AtomicU64::new(0);
static FLUSHED: Notify = Notify::const_new();

/// The number of flushes so far. A checkpoint that starts after this call includes all of them.
pub fn flushes() -> u64 {
    FLUSHES.load(Ordering::Acquire)
}

/// Resolves when [`flushes`] has grown. Only the checkpoint task may wait on this.
pub async fn until_flushed() {
    FLUSHED.notified().await;
}

/// Records that FLUSHALL has emptied a replica.
pub fn note_flush() {
    FLUSHES.fetch_add(1, Ordering::Release);
    FLUSHED.notify_one();
}
