//! Schedules checkpoints: at the save points of `save`, on client request, after FLUSHALL, for a handover, and at
//! shutdown.

mod coordination;
mod follow_up;

use super::ClusterNode;
use super::startup_load::StartupLoad;
use crate::disks::CheckpointUrgency;
use crate::replicas::catch_up;
use crate::replicas::checkpoint::WrittenCheckpoint;
use crate::replicas::cut::Cut;
use crate::rpc::control::{ControlReply, ControlRequest};
use coordination::PendingCut;
use follow_up::FollowUp;
use futures::future::join_all;
use larder_base::clock::{self, UnixMs};
use larder_base::disk;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::NodeNo;
use larder_config::{SavePoints, Settings, setting};
use larder_engine::flush_counter::{flushes, until_flushed};
use larder_engine::node::{CheckpointRequest, PersistenceStats, WalStats};
use larder_persist::checkpoint::{Adoption, CheckpointError, CheckpointFile, CheckpointWriter, FILE_NAME};
use larder_persist::wal::{SyncMode, segments};
use larder_telemetry::Stats;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// How often the save points are checked.
const PERIOD: Duration = Duration::from_secs(1);
/// Poll interval while waiting for a running checkpoint.
const POLL_PERIOD: Duration = Duration::from_millis(5);
const IN_PROGRESS: &str = "ERR Background save already in progress";
/// Pause of automatic checkpoints after a failure, and of background ones after one has given way.
const PAUSE_SECONDS: u64 = 5;
/// FLUSHALL empties one partition after the other. The checkpoint waits this long for the rest.
const FLUSH_DELAY: Duration = Duration::from_millis(20);
/// How long the reply to FLUSHALL waits for checkpoints. A node that hangs must not block it for longer.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// How long other nodes may take to complete a checkpoint, and to start one.
const PEER_COMPLETE_TIMEOUT: Duration = Duration::from_secs(3600);
const PEER_START_TIMEOUT: Duration = Duration::from_secs(5);

/// Decides when this node writes a checkpoint. One runs at a time.
pub struct Checkpointer {
    cluster: Arc<ClusterNode>,
    settings: Arc<Settings>,
    node_stats: Arc<Stats>,
    state: Mutex<State>,
}

/// Receives the result of a checkpoint.
type CheckpointResult = oneshot::Receiver<Result<(), String>>;

async fn until_written(done: CheckpointResult) -> Result<(), String> {
    done.await.unwrap_or_else(|_| Err("the checkpoint thread has failed".into()))
}

/// What a checkpoint contains at least.
#[derive(Clone, Copy)]
struct Coverage {
    /// Changes that commands have made here, and the position of the logs.
    counters: (u64, u64),
    flushes: u64,
}

struct State {
    stats: PersistenceStats,
    /// The change counters when the last checkpoint started.
    changes: (u64, u64),
    tried_ms: UnixMs,
    /// When a background checkpoint last gave way.
    superseded_ms: UnixMs,
    /// Whether another checkpoint is queued behind the running one.
    again: bool,
    /// The pace of the running checkpoint.
    urgency: CheckpointUrgency,
    /// The count of [`flushes`] at the start of the last checkpoint, and of the last successful one.
    flushes_begun: u64,
    flushes_saved: u64,
    cut: Option<PendingCut>,
    /// If the last checkpoint began with a cut, the result of [`Checkpointer::held_partitions`] then.
    held_at_cut: Option<Vec<bool>>,
    /// Whether a coordinated checkpoint waits for the running one.
    is_scheduled: bool,
    /// How often the current save point was postponed, and when last.
    postponed: (u32, UnixMs),
    follow_up: FollowUp,
}

impl Checkpointer {
    /// Counts changes from the log position of the checkpoint on disk, if there is one.
    pub fn new(cluster: &Arc<ClusterNode>, settings: &Arc<Settings>, node_stats: &Arc<Stats>) -> Arc<Self> {
        let data_dir = PathBuf::from(settings.get(setting!("data-dir")));
        let now = clock::unix_ms();
        let stats = PersistenceStats { last_ms: now, ..PersistenceStats::default() };
        let saved = CheckpointFile::open(&data_dir.join(FILE_NAME)).ok().flatten();
        let positions = || saved.iter().flat_map(|file| file.sections()).map(|section| section.position);
        let mut follow_up = FollowUp::default();
        if positions().any(|position| position.cut.is_none()) {
            follow_up.request(clock::boot_ns());
        }
        let (flushes_begun, flushes_saved) = (flushes(), flushes());
        let state = Mutex::new(State {
            stats,
            changes: (0, positions().map(|position| position.applied.2).sum()),
            tried_ms: now,
            superseded_ms: 0,
            again: false,
            urgency: CheckpointUrgency::Fast,
            flushes_begun,
            flushes_saved,
            cut: None,
            held_at_cut: None,
            is_scheduled: false,
            postponed: (0, 0),
            follow_up,
        });
        let (cluster, settings, node_stats) = (Arc::clone(cluster), Arc::clone(settings), Arc::clone(node_stats));
        Arc::new(Self { cluster, settings, node_stats, state })
    }

    fn coverage(&self) -> Coverage {
        let counters = (self.node_stats.changes.get(), self.cluster.log_position());
        Coverage { counters, flushes: flushes() }
    }

    /// Whether the logs have moved since the last checkpoint. That includes replicas that came as snapshots, which no
    /// command has changed.
    fn has_unsaved_entries(&self) -> bool {
        let (state, position) = (self.state.lock(), self.cluster.log_position());
        if let Some(held) = state.held_at_cut.as_ref().filter(|_| !state.stats.has_failed) {
            // The barrier itself has moved the logs.
            return *held != self.held_partitions();
        }
        // The position falls when a partition leaves this node. At first it is low, until the node has its replicas
        // again.
        if state.stats.count == 0 { position > state.changes.1 } else { position != state.changes.1 }
    }

    /// Whether this node has a replica of each partition.
    fn held_partitions(&self) -> Vec<bool> {
        self.cluster.routes().partitions().iter().map(|partition| partition.last_applied().is_some()).collect()
    }

    pub fn stats(&self) -> PersistenceStats {
        let state = self.state.lock();
        let changes = self.node_stats.changes.get().saturating_sub(state.changes.0);
        let loading = self.cluster.replicas().startup_checkpoint().and_then(|stored| stored.loading());
        let log = self.cluster.replicas().wal();
        let log = log.map(|log| WalStats {
            bytes: log.bytes(),
            is_full: log.is_full(),
            has_gaps: log.has_gaps(),
            is_synced: log.mode() == SyncMode::Always,
        });
        PersistenceStats { changes, loading, log, ..state.stats }
    }

    /// Aborts a throttled checkpoint, which may take minutes, so that an urgent one can start.
    async fn abort_throttled(&self) {
        loop {
            {
                let state = self.state.lock();
                if state.stats.since_ms.is_none() || state.urgency != CheckpointUrgency::Gentle {
                    return;
                }
                self.cluster.replicas().set_aborts_checkpoint(true);
            }
            tokio::time::sleep(POLL_PERIOD).await;
        }
    }

    /// Starts a checkpoint on its own thread. The result arrives on the channel.
    fn begin(
        self: &Arc<Self>,
        urgency: CheckpointUrgency,
        cut: Option<PendingCut>,
    ) -> Result<CheckpointResult, &'static str> {
        let (coverage, cut) = cut.map_or_else(|| (self.coverage(), None), |it| (it.coverage, Some(it.cut)));
        let held_at_cut = cut.is_some().then(|| self.held_partitions());
        let before = {
            let mut state = self.state.lock();
            if state.stats.since_ms.is_some() {
                return Err(IN_PROGRESS);
            }
            state.tried_ms = clock::unix_ms();
            state.stats.since_ms = Some(state.tried_ms);
            (state.urgency, state.held_at_cut) = (urgency, held_at_cut);
            (state.flushes_begun, state.cut, state.postponed) = (coverage.flushes, None, (0, 0));
            if cut.is_some() {
                state.follow_up.note_cut();
            }
            self.cluster.replicas().set_aborts_checkpoint(false);
            coverage.counters
        };
        let (done, result) = oneshot::channel();
        let saving = Arc::clone(self);
        let caught_up = (cut.is_none() && urgency != CheckpointUrgency::Last).then(|| self.catch_up()).flatten();
        let work = move || {
            caught_up.inspect(|it| _ = it.recv_timeout(catch_up::TIMEOUT));
            let _ = done.send(saving.save(before, urgency, cut));
            if std::mem::take(&mut saving.state.lock().again) {
                // A failure has been logged and counted.
                let _ = saving.queue();
            }
        };
        if let Err(error) = std::thread::Builder::new().name("save".into()).spawn(work) {
            tracing::error!(%error, "cannot start the checkpoint thread");
            self.end(None, before);
            return Err("ERR cannot start a thread for the checkpoint");
        }
        Ok(result)
    }

    /// Has the replicas here apply all acknowledged writes, unless a write-ahead log will have them.
    fn catch_up(&self) -> Option<std::sync::mpsc::Receiver<()>> {
        let is_needed = !self.cluster.is_alone() && self.cluster.replicas().wal().is_none();
        let runtime = tokio::runtime::Handle::try_current().ok().filter(|_| is_needed)?;
        let (cluster, (done, caught_up)) = (Arc::clone(&self.cluster), std::sync::mpsc::channel());
        runtime.spawn(async move {
            catch_up::catch_up(cluster.replicas()).await;
            let _ = done.send(());
        });
        Some(caught_up)
    }

    /// Starts a checkpoint, or queues one behind the running one.
    fn queue(self: &Arc<Self>) -> Result<Option<CheckpointResult>, &'static str> {
        loop {
            match self.begin(CheckpointUrgency::Fast, None) {
                Err(IN_PROGRESS) => {}
                begun => return begun.map(Some),
            }
            let mut state = self.state.lock();
            if state.stats.since_ms.is_some() {
                state.again = true;
                return Ok(None);
            }
        }
    }

    fn save(&self, before: (u64, u64), urgency: CheckpointUrgency, cut: Option<Cut>) -> Result<(), String> {
        let (begun_ns, has_cut) = (clock::boot_ns(), cut.is_some());
        let saved = self.cluster.replicas().save(&self.cluster.data_dir, &self.cluster.state(), urgency, cut);
        let seconds = (clock::boot_ns() - begun_ns) as f64 / 1e9;
        match saved {
            Ok(WrittenCheckpoint { bytes, is_coordinated }) => {
                self.state.lock().follow_up.note_end(is_coordinated, clock::boot_ns());
                self.end(Some(bytes), before);
                let (seconds, mib) = (format!("{seconds:.1}"), bytes >> 20);
                let background = urgency == CheckpointUrgency::Gentle;
                tracing::info!(seconds, mib, coordinated = is_coordinated, background, "checkpoint written");
                Ok(())
            }
            Err(error @ CheckpointError::Superseded) => {
                let mut state = self.state.lock();
                state.stats.since_ms = None;
                state.held_at_cut = None;
                state.superseded_ms = clock::unix_ms();
                state.follow_up.note_end(false, clock::boot_ns());
                drop(state);
                tracing::info!("the background checkpoint gives way to more urgent work, and is repeated later");
                Err(error.to_string())
            }
            Err(error) => {
                if has_cut {
                    self.state.lock().follow_up.note_end(false, clock::boot_ns());
                }
                self.end(None, before);
                tracing::error!(%error, "the items cannot be saved; the previous checkpoint is kept");
                Err(error.to_string())
            }
        }
    }

    /// Records the end of a checkpoint: its size, or `None` if it failed.
    fn end(&self, bytes: Option<u64>, before: (u64, u64)) {
        let (mut state, now) = (self.state.lock(), clock::unix_ms());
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
        drop(state);
        self.update_write_stop();
    }

    /// Whether this node's last checkpoint has failed, and that counts for `stop-writes-on-bgsave-error`. As in Redis,
    /// it does only with save points.
    pub fn stops_writes(&self) -> bool {
        self.heeds_failures() && !self.save_points().is_empty() && self.state.lock().stats.has_failed
    }

    fn heeds_failures(&self) -> bool {
        self.settings.live().level() >= FeatureLevel::SAFETY_SETTINGS
            && self.settings.get(setting!("stop-writes-on-bgsave-error")) == "yes"
    }

    /// Works out which partitions take no writes, from this node's state and the last reports of the others.
    fn update_write_stop(&self) {
        let (me, mut failing) = (self.cluster.no(), BTreeSet::new());
        if self.heeds_failures() {
            let others = self.cluster.all_stats().into_iter().filter(|(no, it)| *no != me && it.report.stops_writes);
            failing.extend(others.map(|(no, _)| no).chain(self.stops_writes().then_some(me)));
        }
        self.cluster.budget().unsaved.set(&self.cluster.routes().topology().owners, &failing);
    }

    /// Whether the node writes a checkpoint at shutdown by default.
    pub fn is_on(&self) -> bool {
        !self.save_points().is_empty() || self.cluster.replicas().wal().is_some()
    }

    /// Checks that a checkpoint of `bytes` could be written. A running checkpoint writes to the same file, so it has to
    /// end first.
    pub async fn can_save(&self, bytes: u64) -> Result<(), CheckpointError> {
        loop {
            self.abort_throttled().await;
            {
                let state = self.state.lock();
                if state.stats.since_ms.is_none() {
                    return CheckpointWriter::create(&self.path(), self.cluster.cluster)?.check_space(bytes);
                }
            }
            tokio::time::sleep(POLL_PERIOD).await;
        }
    }

    /// Writes a checkpoint with all changes so far, and waits for it. With [`CheckpointUrgency::Last`], no further
    /// change or checkpoint may follow.
    pub async fn save_now(self: &Arc<Self>, urgency: CheckpointUrgency) -> Result<(), String> {
        loop {
            self.abort_throttled().await;
            match self.begin(urgency, None) {
                Ok(done) => return until_written(done).await,
                // The running checkpoint lacks the latest changes.
                Err(IN_PROGRESS) => tokio::time::sleep(POLL_PERIOD).await,
                Err(error) => return Err(error.trim_start_matches("ERR ").into()),
            }
        }
    }

    /// The bytes of items for which the data directory's disk has space: for two checkpoints, and as much again for a
    /// write-ahead log. Unlimited if the node keeps neither, or the disk reports no size.
    pub fn disk_capacity(&self, has_wal: bool) -> u64 {
        let directory = &self.cluster.data_dir;
        let free_bytes = if has_wal || self.is_on() { disk::free_bytes(directory) } else { u64::MAX };
        if free_bytes == u64::MAX {
            return u64::MAX;
        }
        let files = std::fs::read_dir(directory).into_iter().flatten().flatten();
        let own_bytes: u64 = files.filter_map(|file| Some(file.metadata().ok()?.len())).sum();
        free_bytes.saturating_add(own_bytes) / if has_wal { 4 } else { 2 }
    }

    fn path(&self) -> PathBuf {
        self.cluster.data_dir.join(FILE_NAME)
    }

    fn flushes_saved(&self) -> u64 {
        self.state.lock().flushes_saved
    }

    /// Whether the checkpoint on disk, and one that is being written, may have keys that FLUSHALL has deleted.
    fn lacks_flush(&self) -> bool {
        let state = self.state.lock();
        flushes() > if state.stats.since_ms.is_some() { state.flushes_begun } else { state.flushes_saved }
    }

    /// Starts a checkpoint whenever a save point is reached, until the task is dropped.
    pub async fn run(self: Arc<Self>) {
        let retention = &self.cluster.replicas().retention;
        // Only a single node loads another cluster's checkpoint again, so it is replaced as soon as it is loaded.
        let (is_adopted, load) = (Adoption::of(&self.cluster.data_dir).is_pending(), StartupLoad::new(true));
        loop {
            let is_awaited = tokio::select! {
                () = clock::next_timer_tick(PERIOD) => false,
                () = self.until_awaited() => true,
                () = retention.until_requested() => false,
                () = until_flushed() => {
                    tokio::time::sleep(FLUSH_DELAY).await;
                    false
                }
            };
            self.update_write_stop();
            let (points, stats, now) = (self.save_points(), self.stats(), clock::unix_ms());
            // If the wall clock has stepped back, no save point waits for it to catch up.
            let seconds = |since_ms: UnixMs| now.abs_diff(since_ms) / 1000;
            let may_try = !stats.has_failed || seconds(self.state.lock().tried_ms) >= PAUSE_SECONDS;
            let is_flushed = !points.is_empty() && self.lacks_flush();
            // While writes are stopped, no further change brings a save point closer.
            let is_due = points.is_due(seconds(stats.last_ms), stats.changes.max(self.has_unsaved_entries().into()))
                || self.stops_writes()
                || is_adopted && stats.count == 0 && self.is_on() && !load.is_under_way(&self.cluster);
            let request = retention.request();
            if !may_try || !(is_flushed || is_due || request.is_some() || self.wal_needs_checkpoint(&stats, is_awaited))
            {
                self.follow_up().await;
                continue;
            }
            let is_urgent = is_awaited || request == Some(CheckpointUrgency::Fast);
            let is_resting = !is_urgent && seconds(self.state.lock().superseded_ms) < PAUSE_SECONDS;
            if is_awaited || is_flushed {
                self.abort_throttled().await;
            } else if stats.since_ms.is_some() || is_resting || !self.saves_alone(is_urgent).await {
                continue;
            }
            let _ = self.begin(if is_urgent { CheckpointUrgency::Fast } else { CheckpointUrgency::Gentle }, None);
        }
    }

    /// Writes the checkpoints that a client's FLUSHALL waits for. The write-ahead log has the command already, if there
    /// is one. After a failure, each node tries again by itself ([`Checkpointer::run`]).
    pub async fn persist_flush(self: Arc<Self>, everywhere: bool) {
        if self.save_points().is_empty() || self.cluster.replicas().wal().is_some() {
            return;
        }
        let here = async {
            if flushes() > self.flushes_saved() { self.save_now(CheckpointUrgency::Fast).await } else { Ok(()) }
        };
        let elsewhere = async { if everywhere { self.checkpoint_peers(true).await } else { Ok(()) } };
        let saved = tokio::time::timeout(FLUSH_TIMEOUT, futures::future::join(here, elsewhere)).await;
        if let Err(error) = saved.map_or_else(|_| Err("timed out".to_owned()), |(here, elsewhere)| here.and(elsewhere))
        {
            tracing::warn!(error, "FLUSHALL is not in all checkpoints yet: a crash of all nodes could bring keys back");
        }
    }

    /// Warns of stale data files. A node without persistence still loads them, as Redis does, which brings old values
    /// back at each start.
    pub fn warn_of_stale_files(&self) {
        let directory = PathBuf::from(self.settings.get(setting!("data-dir")));
        let log = segments(&directory).unwrap_or_default().into_iter().map(|segment| segment.path);
        let files = [directory.join(FILE_NAME)].into_iter().filter(|file| file.exists()).chain(log);
        let files: Vec<String> = files.map(|file| file.display().to_string()).collect();
        let checkpoints_at_stop =
            self.settings.get(setting!("shutdown-on-sigterm")).split(' ').any(|word| word == "save");
        if !self.is_on() && !checkpoints_at_stop && !files.is_empty() {
            let files = files.join(" ");
            tracing::warn!(
                files,
                "persistence is off, but old data is loaded after each stop of all nodes: delete these files"
            );
        }
    }

    /// Applies `appendfsync` and `stop-writes-on-bgsave-error`, and notifies the replicas whether a checkpoint is
    /// written at shutdown.
    pub fn apply_settings(&self) {
        self.update_write_stop();
        self.cluster.replicas().set_checkpoints_at_stop(self.is_on());
        if let Some(log) = self.cluster.replicas().wal() {
            log.set_mode(SyncMode::parse(&self.settings.get(setting!("appendfsync"))));
        }
    }

    /// Resolves when a local replica needs a checkpoint before it may vote.
    async fn until_awaited(&self) {
        match self.cluster.replicas().wal() {
            Some(log) => log.until_checkpoint_requested().await,
            None => std::future::pending().await,
        }
    }

    /// Whether the write-ahead log needs a checkpoint, because it has gaps or has grown too long.
    fn wal_needs_checkpoint(&self, stats: &PersistenceStats, is_awaited: bool) -> bool {
        let Some(log) = self.cluster.replicas().wal() else { return false };
        // A node that has the only WAL of the cluster refuses writes while its disk is full.
        self.cluster.budget().set_logs_alone(self.cluster.is_alone());
        let percent = self.settings.number(setting!("auto-aof-rewrite-percentage"));
        let least = self.settings.number(setting!("auto-aof-rewrite-min-size"));
        let saved_bytes = std::fs::metadata(self.path()).map_or(0, |file| file.len());
        let is_long = percent > 0 && log.bytes() > least.max(saved_bytes.saturating_mul(percent) / 100);
        // While snapshots keep arriving from other nodes, pause so that checkpoints do not run back to back.
        let rested_ms = clock::unix_ms().abs_diff(stats.last_ms);
        is_long || log.has_gaps() && (is_awaited || rested_ms >= stats.last_seconds.unwrap_or(0) * 4000)
    }

    fn save_points(&self) -> SavePoints {
        SavePoints::parse(&self.settings.get(setting!("save"))).unwrap_or_default()
    }

    /// Serves SAVE or BGSAVE, also on all other nodes if `everywhere`. Returns false if the checkpoint was only queued.
    pub async fn serve(self: Arc<Self>, request: CheckpointRequest, everywhere: bool) -> Result<bool, String> {
        if request == CheckpointRequest::Background {
            let nodes = if everywhere { self.nodes() } else { vec![self.cluster.no()] };
            self.cluster.member.disks.request_checkpoints(nodes.into_iter()).await;
            return Ok(false);
        }
        let wait = request == CheckpointRequest::Wait;
        if everywhere && let Some(result) = self.serve_coordinated(request).await {
            return result;
        }
        self.abort_throttled().await;
        let begun = match request {
            CheckpointRequest::Queue => self.queue(),
            _ => self.begin(CheckpointUrgency::Fast, None).map(Some),
        }?;
        let here = async {
            match begun {
                Some(done) if wait => until_written(done).await.map(|()| true).map_err(|error| format!("ERR {error}")),
                begun => Ok(begun.is_some()),
            }
        };
        let elsewhere = async {
            match everywhere {
                true => self.checkpoint_peers(wait).await.map_err(|error| format!("ERR {error}")),
                false => Ok(()),
            }
        };
        let (here, elsewhere) = futures::join!(here, elsewhere);
        let begun = here?;
        elsewhere.map(|()| begun)
    }

    /// Asks all other nodes to write a checkpoint.
    async fn checkpoint_peers(&self, wait: bool) -> Result<(), String> {
        let asked = self.cluster.peers.connected().into_iter().map(|no| async move {
            let timeout = if wait { PEER_COMPLETE_TIMEOUT } else { PEER_START_TIMEOUT };
            self.result_of(no, self.cluster.ask(no, &ControlRequest::Save { wait }, timeout).await)
        });
        join_all(asked).await.into_iter().collect()
    }

    fn result_of(&self, no: NodeNo, reply: Option<ControlReply>) -> Result<(), String> {
        match reply {
            Some(ControlReply::Accepted) => Ok(()),
            Some(ControlReply::Later(reason) | ControlReply::Refused(reason)) => {
                Err(format!("{}: {reason}", self.cluster.member.label(no)))
            }
            _ => Err(format!("{} did not answer", self.cluster.member.label(no))),
        }
    }

    /// Writes a checkpoint for another node's client. Resolves when it is on disk if `wait` is set, otherwise when it
    /// has started or is queued.
    pub(crate) async fn serve_peer(self: &Arc<Self>, wait: bool) -> Result<(), String> {
        if wait {
            return self.save_now(CheckpointUrgency::Fast).await;
        }
        self.abort_throttled().await;
        self.queue().map(drop).map_err(Into::into)
    }
}
