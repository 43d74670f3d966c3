//! Schedules checkpoints: at the save points of `save`, on client request, after FLUSHALL, and at shutdown.

use super::node::Node;
use larder_base::clock;
use larder_base::clock::UnixMs;
use larder_cluster::recovery::checkpoint::Pace;
use larder_commands::generic::flush::{flushes, until_flushed};
use larder_config::{SavePoints, setting};
use larder_engine::node::{NodeStats, PersistenceStats, WalStats};
use larder_persist::checkpoint::{CheckpointError, CheckpointFile, FILE_NAME};
use larder_persist::wal::{SyncMode, segments};
use parking_lot::Mutex;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::oneshot;

/// How often the save points are checked.
const PERIOD: Duration = Duration::from_secs(1);
/// Poll interval while waiting for a running checkpoint.
const POLL_PERIOD: Duration = Duration::from_millis(5);
/// Pause of automatic checkpoints after a failure.
const PAUSE_AFTER_FAILURE_SECONDS: u64 = 5;
/// FLUSHALL empties one partition after the other. The checkpoint waits this long for the rest.
const FLUSH_DELAY: Duration = Duration::from_millis(20);
/// How long the reply to FLUSHALL waits for checkpoints. A node that hangs must not block it for longer.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// The node's checkpoint state. One checkpoint runs at a time.
pub(super) struct Checkpointer(Mutex<State>);

/// Receives the result of a checkpoint.
pub(super) type CheckpointResult = oneshot::Receiver<Result<(), String>>;

struct State {
    stats: PersistenceStats,
    /// The change counters when the last checkpoint started.
    changes: (u64, u64),
    tried_ms: UnixMs,
    /// Whether another checkpoint is queued behind the running one.
    again: bool,
    /// The pace of the running checkpoint.
    pace: Pace,
    /// The count of [`flushes`] at the start of the last checkpoint, and of the last successful one.
    flushes_begun: u64,
    flushes_saved: u64,
}

impl Checkpointer {
    /// Counts changes from the log position of the checkpoint in `data_dir`, if there is one.
    pub fn new(data_dir: &Path) -> Self {
        let now = clock::unix_ms();
        let stats = PersistenceStats { last_ms: now, ..PersistenceStats::default() };
        let saved = CheckpointFile::open(&data_dir.join(FILE_NAME)).ok().flatten();
        let saved = saved.iter().flat_map(|file| file.sections()).map(|section| section.position.applied.2).sum();
        let (flushes_begun, flushes_saved) = (flushes(), flushes());
        Self(Mutex::new(State {
            stats,
            changes: (0, saved),
            tried_ms: now,
            again: false,
            pace: Pace::Fast,
            flushes_begun,
            flushes_saved,
        }))
    }

    /// Changes that commands have made here, and the position of the logs.
    fn counters(node: &Node) -> (u64, u64) {
        (node.stats.changes.load(Ordering::Relaxed), node.log_position())
    }

    /// Whether the logs have moved since the last checkpoint. That includes replicas that came as snapshots, which no
    /// command has changed.
    fn has_unsaved_entries(&self, node: &Node) -> bool {
        let (state, position) = (self.0.lock(), node.log_position());
        // The position falls when a partition leaves this node. At first it is low, until the node has its replicas
        // again.
        if state.stats.count == 0 { position > state.changes.1 } else { position != state.changes.1 }
    }

    pub fn stats(&self, node: &Node) -> PersistenceStats {
        let state = self.0.lock();
        let changes = node.stats.changes.load(Ordering::Relaxed).saturating_sub(state.changes.0);
        let loading = node.cluster.replicas().kept().and_then(|kept| kept.loading());
        let log = node.cluster.replicas().wal();
        let log = log.map(|log| WalStats {
            bytes: log.bytes(),
            is_full: log.is_full(),
            has_gaps: log.has_gaps(),
            is_synced: log.mode() == SyncMode::Always,
        });
        PersistenceStats { changes, loading, log, ..state.stats }
    }

    /// Aborts a throttled checkpoint, which may take minutes, so that an urgent one can start.
    pub async fn abort_throttled(node: &Node) {
        loop {
            {
                let state = node.saver.0.lock();
                if state.stats.since_ms.is_none() || state.pace != Pace::Gentle {
                    return;
                }
                node.cluster.replicas().set_aborts_checkpoint(true);
            }
            tokio::time::sleep(POLL_PERIOD).await;
        }
    }

    /// Starts a checkpoint on its own thread. The result arrives on the channel.
    pub fn begin(node: &Arc<Node>, pace: Pace) -> Result<CheckpointResult, &'static str> {
        let before = {
            let counters = Self::counters(node);
            let mut state = node.saver.0.lock();
            if state.stats.since_ms.is_some() {
                return Err("ERR Background save already in progress");
            }
            state.tried_ms = clock::unix_ms();
            state.stats.since_ms = Some(state.tried_ms);
            state.pace = pace;
            state.flushes_begun = flushes();
            node.cluster.replicas().set_aborts_checkpoint(false);
            counters
        };
        let (done, result) = oneshot::channel();
        let saving = Arc::clone(node);
        let work = move || {
            let _ = done.send(saving.saver.save(&saving, before, pace));
            if std::mem::take(&mut saving.saver.0.lock().again) {
                Self::queue(&saving);
            }
        };
        if let Err(error) = std::thread::Builder::new().name("save".into()).spawn(work) {
            tracing::error!(%error, "cannot start the checkpoint thread");
            node.saver.end(None, before);
        }
        Ok(result)
    }

    /// Starts a checkpoint, or queues one behind the running one.
    pub fn queue(node: &Arc<Node>) -> Option<CheckpointResult> {
        loop {
            if let Ok(saving) = Self::begin(node, Pace::Fast) {
                return Some(saving);
            }
            let mut state = node.saver.0.lock();
            if state.stats.since_ms.is_some() {
                state.again = true;
                return None;
            }
        }
    }

    fn save(&self, node: &Node, before: (u64, u64), pace: Pace) -> Result<(), String> {
        let begun_ns = clock::boot_ns();
        let saved = node.cluster.save(pace);
        let seconds = (clock::boot_ns() - begun_ns) as f64 / 1e9;
        match saved {
            Ok(bytes) => {
                self.end(Some(bytes), before);
                let (seconds, mib) = (format!("{seconds:.1}"), bytes >> 20);
                tracing::info!(seconds, mib, "checkpoint written");
                Ok(())
            }
            Err(error @ CheckpointError::Superseded) => {
                self.0.lock().stats.since_ms = None;
                tracing::debug!("{error}");
                Err(error.to_string())
            }
            Err(error) => {
                self.end(None, before);
                tracing::error!(%error, "the items cannot be saved; the previous checkpoint is kept");
                Err(error.to_string())
            }
        }
    }

    /// Records the end of a checkpoint: its size, or `None` if it failed.
    fn end(&self, bytes: Option<u64>, before: (u64, u64)) {
        let (mut state, now) = (self.0.lock(), clock::unix_ms());
        let since_ms = state.stats.since_ms.take().unwrap_or(now);
        state.stats.last_seconds = Some(now.saturating_sub(since_ms) / 1000);
        state.stats.has_failed = bytes.is_none();
        if let Some(bytes) = bytes {
            state.stats.last_ms = now;
            state.stats.bytes = bytes;
            state.stats.count += 1;
            state.changes = before;
            state.flushes_saved = state.flushes_begun;
        }
    }

    /// Whether the node writes a checkpoint at shutdown by default.
    pub fn is_on(node: &Node) -> bool {
        !points(node).is_empty() || node.cluster.replicas().wal().is_some()
    }

    /// Checks that a checkpoint of `bytes` could be written. A running checkpoint writes to the same file, so it has to
    /// end first.
    pub async fn can_save(node: &Node, bytes: u64) -> Result<(), CheckpointError> {
        loop {
            Self::abort_throttled(node).await;
            {
                let state = node.saver.0.lock();
                if state.stats.since_ms.is_none() {
                    return node.cluster.can_save(bytes);
                }
            }
            tokio::time::sleep(POLL_PERIOD).await;
        }
    }

    /// Writes a checkpoint with all changes so far, and waits for it. With [`Pace::Last`], no further change or
    /// checkpoint may follow.
    pub async fn save_now(node: &Arc<Node>, pace: Pace) -> Result<(), String> {
        loop {
            Self::abort_throttled(node).await;
            match Self::begin(node, pace) {
                Ok(done) => return done.await.unwrap_or_else(|_| Err("no thread".into())),
                // The running checkpoint lacks the latest changes.
                Err(_) => tokio::time::sleep(POLL_PERIOD).await,
            }
        }
    }

    fn flushes_saved(&self) -> u64 {
        self.0.lock().flushes_saved
    }

    /// Whether the checkpoint on disk, and one that is being written, may have keys that FLUSHALL has deleted.
    fn lacks_flush(&self) -> bool {
        let state = self.0.lock();
        flushes() > if state.stats.since_ms.is_some() { state.flushes_begun } else { state.flushes_saved }
    }

    /// Starts a checkpoint whenever a save point is reached, until the task is dropped.
    pub async fn run(node: Arc<Node>) {
        loop {
            let is_awaited = tokio::select! {
                () = clock::beat(PERIOD) => false,
                () = until_awaited(&node) => true,
                () = until_flushed() => {
                    tokio::time::sleep(FLUSH_DELAY).await;
                    false
                }
            };
            let (points, stats, now) = (points(&node), node.saver.stats(&node), clock::unix_ms());
            let seconds = |since_ms: UnixMs| now.saturating_sub(since_ms) / 1000;
            let may_try = !stats.has_failed || seconds(node.saver.0.lock().tried_ms) >= PAUSE_AFTER_FAILURE_SECONDS;
            let is_flushed = !points.is_empty() && node.saver.lacks_flush();
            let is_due = is_flushed
                || points
                    .is_due(seconds(stats.last_ms), stats.changes.max(node.saver.has_unsaved_entries(&node).into()))
                || wal_needs_checkpoint(&node, &stats, is_awaited);
            if may_try && is_due {
                if is_awaited || is_flushed {
                    Self::abort_throttled(&node).await;
                }
                let _ = Self::begin(&node, if is_awaited { Pace::Fast } else { Pace::Gentle });
            }
        }
    }
}

/// Writes the checkpoints that a client's FLUSHALL waits for. The write-ahead log has the command already, if there is
/// one. After a failure, each node tries again by itself ([`Checkpointer::run`]).
pub(super) async fn persist_flush(node: Arc<Node>, everywhere: bool) {
    if points(&node).is_empty() || node.cluster.replicas().wal().is_some() {
        return;
    }
    let here = async {
        if flushes() > node.saver.flushes_saved() { Checkpointer::save_now(&node, Pace::Fast).await } else { Ok(()) }
    };
    let elsewhere = async { if everywhere { node.cluster.checkpoint_peers(true).await } else { Ok(()) } };
    let saved = tokio::time::timeout(FLUSH_TIMEOUT, futures::future::join(here, elsewhere)).await;
    if let Err(error) = saved.map_or_else(|_| Err("timed out".to_owned()), |(here, elsewhere)| here.and(elsewhere)) {
        tracing::warn!(error, "FLUSHALL is not in all checkpoints yet: a crash of all nodes could bring keys back");
    }
}

/// Warns of stale data files. A node without persistence still loads them, as Redis does, which brings old values back
/// at each start.
pub(super) fn warn_of_old_items(node: &Node) {
    let directory = PathBuf::from(node.settings.get(setting!("data-dir")));
    let log = segments(&directory).unwrap_or_default().into_iter().map(|segment| segment.path);
    let files = [directory.join(FILE_NAME)].into_iter().filter(|file| file.exists()).chain(log);
    let files: Vec<String> = files.map(|file| file.display().to_string()).collect();
    let saves_at_stop = node.settings.get(setting!("shutdown-on-sigterm")).split(' ').any(|word| word == "save");
    if !Checkpointer::is_on(node) && !saves_at_stop && !files.is_empty() {
        let files = files.join(" ");
        tracing::warn!(
            files,
            "persistence is off, but old data is loaded after each stop of all nodes: delete these files"
        );
    }
}

/// Applies `appendfsync`, and notifies the replicas whether a checkpoint is written at shutdown.
pub(super) fn apply(node: &Node) {
    node.cluster.replicas().set_saves_at_stop(Checkpointer::is_on(node));
    if let Some(log) = node.cluster.replicas().wal() {
        log.set_mode(SyncMode::parse(&node.settings.get(setting!("appendfsync"))));
    }
}

/// Resolves when a local replica needs a checkpoint before it may vote.
async fn until_awaited(node: &Node) {
    match node.cluster.replicas().wal() {
        Some(log) => log.until_checkpoint_requested().await,
        None => std::future::pending().await,
    }
}

/// Whether the write-ahead log needs a checkpoint, because it has gaps or has grown too long.
fn wal_needs_checkpoint(node: &Node, stats: &PersistenceStats, is_awaited: bool) -> bool {
    let Some(log) = node.cluster.replicas().wal() else { return false };
    node.cluster.update_sole_wal();
    let percent = node.settings.number(setting!("auto-aof-rewrite-percentage"));
    let least = node.settings.number(setting!("auto-aof-rewrite-min-size"));
    let saved_bytes = node.cluster.saved_bytes();
    let is_long = percent > 0 && log.bytes() > least.max(saved_bytes.saturating_mul(percent) / 100);
    // While snapshots keep arriving from other nodes, rest between checkpoints so that they do not run back to back.
    let rested_ms = clock::unix_ms().saturating_sub(stats.last_ms);
    is_long || log.has_gaps() && (is_awaited || rested_ms >= stats.last_seconds.unwrap_or(0) * 4000)
}

fn points(node: &Node) -> SavePoints {
    SavePoints::parse(&node.settings.get(setting!("save"))).unwrap_or_default()
}
