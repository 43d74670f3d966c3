//! Checkpoints and the write-ahead log, as commands see them.

use futures::future::BoxFuture;
use larder_base::clock::UnixMs;
use larder_persist::checkpoint::Loading;

/// Writes checkpoints and reports on them.
pub trait Persistence {
    /// Writes a checkpoint on this node, or on all. Resolves to true if it has started, and to false if it is queued
    /// behind one in progress.
    fn save(&self, order: CheckpointRequest, everywhere: bool) -> BoxFuture<'static, Result<bool, String>>;

    /// Resolves when a crash can no longer undo the FLUSHALL that has just run on this node's partitions, or on all.
    fn persist_flush(&self, everywhere: bool) -> BoxFuture<'static, ()>;

    /// Persistence stats of this node.
    fn persistence_stats(&self) -> PersistenceStats;
}

/// When to write a checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckpointRequest {
    /// Now; the caller waits for completion.
    Wait,
    /// Now, in the background.
    Begin,
    /// Now, or right after the checkpoint in progress.
    Queue,
    /// Soon, at the pace of a periodic checkpoint.
    Background,
}

/// Persistence stats of a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PersistenceStats {
    /// Start of the checkpoint in progress.
    pub since_ms: Option<UnixMs>,
    /// Time of the last checkpoint, or of the node's start.
    pub last_ms: UnixMs,
    /// Whether the last attempt has failed.
    pub has_failed: bool,
    /// How long the last attempt took.
    pub last_seconds: Option<u64>,
    /// Size of the checkpoint file.
    pub bytes: u64,
    /// Number of checkpoints written.
    pub count: u64,
    /// Changes since the last checkpoint began.
    pub changes: u64,
    /// Progress of loading the checkpoint.
    pub loading: Option<Loading>,
    /// The write-ahead log, if it is enabled.
    pub log: Option<WalStats>,
}

/// Stats of a node's write-ahead log (WAL).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WalStats {
    pub bytes: u64,
    /// Whether writes wait for free disk space.
    pub is_full: bool,
    /// Whether the node has items that are in neither the WAL nor a checkpoint.
    pub has_gaps: bool,
    /// Whether each write is synced to disk before it is acknowledged.
    pub is_synced: bool,
}
