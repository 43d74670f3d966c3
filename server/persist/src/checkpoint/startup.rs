//! The checkpoint that a node found at startup, or has written since: the state that it can offer after a loss.

use super::replayed::ReplayedReplicas;
use super::{CheckpointError, CheckpointFile, FILE_NAME, Items, Loader, Loading, Metadata, Position, Section};
use larder_base::clock;
use larder_base::clock::{Tick, UnixMs};
use larder_base::ids::PartitionId;
use larder_keyspace::{Extent, Keyspace, KeyspaceShape};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, io};

/// The checkpoint of a node, as far as it can be read.
#[derive(Default)]
pub struct StartupCheckpoint {
    found: Mutex<CheckpointState>,
    unopened: Mutex<Option<LazyCheckpoint>>,
    is_unopened: AtomicBool,
    /// Replaces `unopened` once the replayed replicas in memory are used up.
    later: Mutex<Option<LazyCheckpoint>>,
    is_being_read: AtomicBool,
    /// Whether a damaged file was given a second name.
    is_preserved: AtomicBool,
    loader: Loader,
    /// Why the files cannot be read for now.
    failure: Mutex<Option<String>>,
    /// Partitions whose replicas have run since, so that the file lacks what they have acknowledged.
    outlived: Mutex<BTreeSet<PartitionId>>,
}

/// Replays the WAL onto the checkpoint, and opens the result.
pub type Open = Box<dyn Fn() -> Result<Option<CheckpointFile>, CheckpointError> + Send>;

/// Pause after a disk error before the file is opened again.
const RETRY_PAUSE_MS: u64 = 5000;

struct LazyCheckpoint {
    path: PathBuf,
    cluster: [u8; 20],
    open: Open,
    failed_ms: Option<UnixMs>,
}

#[derive(Default)]
enum CheckpointState {
    #[default]
    Nothing,
    /// Opened, but its checksums are not verified yet.
    Unread(Arc<CheckpointFile>),
    /// Verified, with the partitions whose frames are damaged.
    Read(Arc<CheckpointFile>, BTreeSet<PartitionId>),
}

impl CheckpointState {
    /// The replicas that are in memory.
    fn replicas(&self) -> Option<&ReplayedReplicas> {
        match self {
            Self::Read(file, _) => file.replayed(),
            Self::Nothing | Self::Unread(_) => None,
        }
    }
}

impl StartupCheckpoint {
    /// Takes the checkpoint of a single-node cluster, which must be fully intact. With `is_new` it may be a backup of
    /// another cluster, from which the new cluster is restored.
    pub fn of_single_node(
        file: Option<CheckpointFile>,
        cluster: [u8; 20],
        is_new: bool,
    ) -> Result<Self, CheckpointError> {
        let Some(mut file) = file else { return Ok(Self::default()) };
        if is_new {
            file.adopt();
        } else if file.cluster() != cluster && !file.is_adopted() {
            return Err(file.damage(&"it has the items of another cluster"));
        }
        file.sections().iter().try_for_each(|section| file.frames(section)?.try_for_each(|frame| frame.map(drop)))?;
        Ok(Self { found: Mutex::new(CheckpointState::Read(Arc::new(file), BTreeSet::new())), ..Self::default() })
    }

    /// Takes the replicas that WAL replay has rebuilt on a single node. Once partitions have started with all of them,
    /// `open` replays again if their saved state is needed.
    pub fn of_replayed(replicas: CheckpointFile, data_dir: &Path, open: Open) -> Self {
        let cluster = replicas.cluster();
        let later = LazyCheckpoint { path: data_dir.join(FILE_NAME), cluster, open, failed_ms: None };
        let found = CheckpointState::Read(Arc::new(replicas), BTreeSet::new());
        Self { found: Mutex::new(found), later: Mutex::new(Some(later)), ..Self::default() }
    }

    /// Prepares to open a cluster member's checkpoint lazily: `open` replays the WAL and opens the result.
    pub fn find(data_dir: &Path, cluster: [u8; 20], open: Open) -> Self {
        let unopened = Some(LazyCheckpoint { path: data_dir.join(FILE_NAME), cluster, open, failed_ms: None });
        Self { is_unopened: AtomicBool::new(true), unopened: Mutex::new(unopened), ..Self::default() }
    }

    pub fn with_loader(self, loader: Loader) -> Self {
        Self { loader, ..self }
    }

    /// Opens the checkpoint, unless it is open. A damaged file is renamed and logged: other nodes have the same items.
    /// Takes long after an unclean shutdown.
    ///
    /// # Errors
    /// If the disk fails or is full. It may hold the newest data in the cluster, so a later call retries.
    fn open(&self) -> Result<(), CheckpointError> {
        if !self.is_unopened.load(Ordering::Acquire) {
            return Ok(());
        }
        // A concurrent caller waits here.
        let mut place = self.unopened.lock();
        let Some(unopened) = &mut *place else { return Ok(()) };
        let (path, now) = (&unopened.path, clock::unix_ms());
        if unopened.failed_ms.is_some_and(|failed| now.abs_diff(failed) < RETRY_PAUSE_MS) {
            let source = io::Error::other("the disk has failed a moment ago");
            return Err(CheckpointError::Io { path: path.clone(), source });
        }
        let found = match (unopened.open)() {
            Ok(None) => CheckpointState::Nothing,
            Ok(Some(file)) if file.cluster() == unopened.cluster => CheckpointState::Unread(Arc::new(file)),
            Ok(Some(_)) => {
                let aside = put_aside(path);
                tracing::warn!(aside, "the checkpoint belongs to another cluster: it is not loaded");
                CheckpointState::Nothing
            }
            Err(error) if error.is_transient() => {
                tracing::error!(%error, "the checkpoint cannot be read: partitions that need it wait");
                unopened.failed_ms = Some(clock::unix_ms());
                *self.failure.lock() = Some(error.to_string());
                return Err(error);
            }
            Err(error) => {
                let aside = put_aside(path);
                tracing::error!(%error, aside, "the checkpoint cannot be loaded");
                CheckpointState::Nothing
            }
        };
        self.set_opened(&mut place, found);
        Ok(())
    }

    /// Stores the result of opening the checkpoint.
    fn set_opened(&self, unopened: &mut Option<LazyCheckpoint>, found: CheckpointState) {
        *unopened = None;
        *self.later.lock() = None;
        *self.failure.lock() = None;
        *self.found.lock() = found;
        self.is_unopened.store(false, Ordering::Release);
    }

    fn file(&self) -> Result<Option<Arc<CheckpointFile>>, CheckpointError> {
        self.open()?;
        Ok(match &*self.found.lock() {
            CheckpointState::Nothing => None,
            CheckpointState::Unread(file) | CheckpointState::Read(file, _) => Some(Arc::clone(file)),
        })
    }

    /// The partitions that can be loaded here, with their positions. `None` while that is being determined: the first
    /// call starts verifying the whole file through `work`, since a damaged one must not be chosen.
    pub fn positions(self: &Arc<Self>, work: fn(Box<dyn FnOnce() + Send>)) -> Option<Vec<(PartitionId, Position)>> {
        if !self.is_unopened.load(Ordering::Acquire) {
            match &*self.found.lock() {
                CheckpointState::Nothing => return Some(Vec::new()),
                CheckpointState::Read(file, damaged) => {
                    let first = file.section(PartitionId(0));
                    let intact = |section: &&Section| match section.extent() {
                        // Its keys are in the first section, unless that one precedes the merge or follows a split.
                        Some(Extent::Nothing) => {
                            let is_unmerged = |first: &Section| first.extent() != Some(Extent::All);
                            !damaged.contains(&PartitionId(0)) && !first.is_some_and(is_unmerged)
                        }
                        _ => !damaged.contains(&section.partition),
                    };
                    let offered = |section: &Section| {
                        let is_all = section.raft.is_none_or(|raft| raft.is_all_usable);
                        let position = self.position_now(section, is_all);
                        let applied = section.raft.map_or(position.applied, |raft| raft.usable);
                        let has_gap = position.has_gap || !is_all || self.outlived.lock().contains(&section.partition);
                        (section.partition, Position { applied, has_gap, ..position })
                    };
                    return Some(file.sections().iter().filter(intact).map(offered).collect());
                }
                CheckpointState::Unread(_) => {}
            }
        }
        if !self.is_being_read.swap(true, Ordering::Relaxed) {
            let checkpoint = Arc::clone(self);
            work(Box::new(move || checkpoint.read()));
        }
        None
    }

    /// Notes that a replica of the partition has changed since the file was written.
    pub fn outlive(&self, partition: PartitionId) {
        self.outlived.lock().insert(partition);
    }

    /// The position of a section. It is the last state of its replica only if `is_all`, and that has not run since.
    fn position_now(&self, section: &Section, is_all: bool) -> Position {
        let (position, is_last) = (section.position, is_all && !self.outlived.lock().contains(&section.partition));
        Position { is_final: position.is_final && is_last, is_logged: position.is_logged && is_last, ..position }
    }

    /// Whether the cluster has begun with this checkpoint as its backup.
    pub fn is_adopted(&self) -> bool {
        self.adopted_metadata().is_some()
    }

    /// The functions and users of the backup that the cluster has begun with.
    pub fn adopted_metadata(&self) -> Option<Metadata> {
        match &*self.found.lock() {
            CheckpointState::Read(file, _) if file.is_adopted() => Some(file.metadata().clone()),
            _ => None,
        }
    }

    /// Compares the checksums of the file.
    fn read(&self) {
        if self.open().is_err() {
            // The next call starts again.
            self.is_being_read.store(false, Ordering::Relaxed);
            return;
        }
        let unread = match &*self.found.lock() {
            CheckpointState::Unread(file) => Arc::clone(file),
            CheckpointState::Nothing | CheckpointState::Read(..) => return,
        };
        let damaged = unread.damaged();
        *self.found.lock() = CheckpointState::Read(unread, damaged);
    }

    /// See [`Loader::load`].
    pub fn load(
        &self,
        partition: PartitionId,
        shape: KeyspaceShape,
        tick: Tick,
    ) -> Result<Option<Items>, CheckpointError> {
        let Some(file) = self.file()? else { return Ok(None) };
        match self.loader.load(&file, partition, shape, tick) {
            // Another partition has already taken the replica that this one needs. Replaying the files yields it again.
            Err(_) if file.is_in_memory() => {
                self.release_replicas(|_| true);
                self.file()?.map_or(Ok(None), |file| self.loader.load(&file, partition, shape, tick))
            }
            loaded => loaded,
        }
    }

    /// Takes back the items loaded for a partition that has started from another source.
    pub fn give_back(&self, partition: PartitionId, keyspace: Keyspace) {
        if let Some(replicas) = self.found.lock().replicas() {
            replicas.give_back(partition, keyspace);
        }
    }

    /// Records that the partition has started with the items loaded for it.
    pub fn end(&self, partition: PartitionId) {
        self.release_replicas(|replicas| replicas.end(partition));
    }

    /// Switches from the replicas in memory to the files, if there are such replicas and `is_over` returns true.
    fn release_replicas(&self, is_over: impl FnOnce(&ReplayedReplicas) -> bool) {
        // A thread that reads a file holds the other lock for long.
        if self.found.lock().replicas().is_none() {
            return;
        }
        let mut unopened = self.unopened.lock();
        let mut found = self.found.lock();
        if found.replicas().is_some_and(is_over) {
            (*unopened, *found) = (self.later.lock().take(), CheckpointState::Nothing);
            self.is_being_read.store(false, Ordering::Relaxed);
            self.is_unopened.store(unopened.is_some(), Ordering::Release);
        }
    }

    /// Whether a partition is about to start with its replayed replica, which exists only in memory.
    pub fn is_lent(&self, partition: PartitionId) -> bool {
        self.found.lock().replicas().is_some_and(|replicas| replicas.is_lent(partition))
    }

    /// Why the last attempt to open the checkpoint failed, if it did.
    pub fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    /// The progress of loading, if any is running.
    pub fn loading(&self) -> Option<Loading> {
        self.loader.progress.now()
    }

    /// Hard-links an unreadable checkpoint under a second name, since the next checkpoint will replace it.
    pub fn preserve_damaged(&self) {
        if let Ok(Some(file)) = self.file()
            && !self.is_preserved.swap(true, Ordering::Relaxed)
        {
            file.preserve_damaged();
        }
    }

    /// The section of a partition, and its file.
    ///
    /// # Errors
    /// If it is not known whether there are any.
    pub fn section(&self, partition: PartitionId) -> Result<Option<(Arc<CheckpointFile>, Section)>, CheckpointError> {
        let Some(file) = self.file()? else { return Ok(None) };
        let now = |section: &Section| {
            let mut section = section.clone();
            section.position = self.position_now(&section, true);
            section
        };
        let section = file.section(partition).map(now);
        Ok(section.map(|section| (file, section)))
    }

    /// Lets `finish` replace this checkpoint with a newer one, and from now on uses the file that it returns, if any.
    /// Waits for a WAL replay in progress, whose result would otherwise overwrite the newer file.
    ///
    /// # Errors
    /// If `finish` fails. Then nothing has changed.
    pub fn replace(
        &self,
        finish: impl FnOnce() -> Result<Option<CheckpointFile>, CheckpointError>,
    ) -> Result<(), CheckpointError> {
        let mut unopened = self.unopened.lock();
        let found =
            finish()?.map_or(CheckpointState::Nothing, |file| CheckpointState::Read(Arc::new(file), BTreeSet::new()));
        self.set_opened(&mut unopened, found);
        Ok(())
    }
}

impl CheckpointFile {
    /// Verifies all checksums. Returns the partitions that cannot be read; their file is kept under a second name.
    fn damaged(&self) -> BTreeSet<PartitionId> {
        let read = |section: &Section| {
            self.frames(section)?.try_for_each(|frame| frame.map(drop))?;
            self.raft_bytes(section)
        };
        let mut damaged = BTreeSet::new();
        for section in self.sections() {
            if let Err(error) = read(section) {
                tracing::error!(partition = section.partition.0, %error, "saved items cannot be loaded");
                damaged.insert(section.partition);
            }
        }
        if !damaged.is_empty() {
            self.preserve_damaged();
        }
        damaged
    }

    fn preserve_damaged(&self) {
        let beside = aside(self.path());
        match fs::hard_link(self.path(), &beside) {
            Ok(()) => tracing::warn!(copy = %beside.display(), "the damaged file is kept under another name"),
            Err(error) => tracing::warn!(%error, "the damaged file will be replaced by the next checkpoint"),
        }
    }
}

/// Another name for a file that is to be kept.
fn aside(path: &Path) -> PathBuf {
    let names = (clock::unix_ms()..).map(|number| path.with_added_extension(format!("unread-{number}")));
    names.into_iter().find(|name| !name.exists()).unwrap_or_else(|| path.to_owned())
}

/// Renames a checkpoint that is not loaded, so that the next one does not replace it. Returns the new name, or the
/// error.
pub fn put_aside(path: &Path) -> String {
    let aside = aside(path);
    match fs::rename(path, &aside) {
        Ok(()) => aside.display().to_string(),
        Err(error) => error.to_string(),
    }
}

#[cfg(test)]
#[path = "startup_tests.rs"]
mod tests;
