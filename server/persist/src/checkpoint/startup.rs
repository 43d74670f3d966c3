//! The checkpoint that a node found at startup, held until no partition can need it any more.

use super::replayed::ReplayedReplicas;
use super::{CheckpointError, CheckpointFile, CheckpointLoadProgress, FILE_NAME, Loading, Metadata, Position, Section};
use larder_base::clock;
use larder_base::clock::{Tick, UnixMs};
use larder_base::ids::PartitionId;
use larder_keyspace::compression::Compressor;
use larder_keyspace::{Extent, HashSeed, Keyspace, KeyspaceShape, SnapshotLoader};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, io};

/// The checkpoint from before this run of the node, as far as it can be read.
#[derive(Default)]
pub struct StartupCheckpoint {
    found: Mutex<CheckpointState>,
    unopened: Mutex<Option<LazyCheckpoint>>,
    is_unopened: AtomicBool,
    /// See [`StartupCheckpoint::may_have_items`].
    has_files: bool,
    /// Replaces `unopened` once the replayed replicas in memory are used up.
    later: Mutex<Option<LazyCheckpoint>>,
    is_being_read: AtomicBool,
    /// Whether a damaged file was given a second name.
    is_preserved: AtomicBool,
    progress: CheckpointLoadProgress,
    /// Set if the items must be compressed while they are loaded.
    compressor: Option<Arc<Compressor>>,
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
    pub fn find(data_dir: &Path, cluster: [u8; 20], has_files: bool, open: Open) -> Self {
        let unopened = Some(LazyCheckpoint { path: data_dir.join(FILE_NAME), cluster, open, failed_ms: None });
        Self { is_unopened: AtomicBool::new(true), unopened: Mutex::new(unopened), has_files, ..Self::default() }
    }

    pub fn with_compressor(self, compressor: Option<Arc<Compressor>>) -> Self {
        Self { compressor, ..self }
    }

    /// Whether this member of a cluster has found any files when it started.
    pub fn may_have_items(&self) -> bool {
        self.has_files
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
        if unopened.failed_ms.is_some_and(|failed| now.saturating_sub(failed) < RETRY_PAUSE_MS) {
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
                    let intact = |section: &&Section| !damaged.contains(&file.source(section.partition));
                    let offered = |section: &Section| {
                        let is_all = section.raft.is_none_or(|raft| raft.is_all_usable);
                        let position = self.position_now(section, is_all);
                        let applied = section.raft.map_or(position.applied, |raft| raft.usable);
                        (section.partition, Position { applied, ..position })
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

    /// Loads a section in the shape in which it was saved, and reports the progress.
    pub fn load_section(
        &self,
        file: &CheckpointFile,
        section: &Section,
        seed: HashSeed,
        tick: Tick,
    ) -> Result<Keyspace, CheckpointError> {
        let progress = self.progress.begin(section.bytes);
        file.load(section, seed, tick, self.compressor.as_deref(), |bytes| progress.add(bytes))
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

    /// Loads the items that a partition of this shape begins with. `None` if none were saved.
    pub fn load(
        &self,
        partition: PartitionId,
        partitions: u16,
        shape: KeyspaceShape,
        seed: HashSeed,
        tick: Tick,
    ) -> Result<Option<(Keyspace, UnixMs)>, CheckpointError> {
        let Some(file) = self.file()? else { return Ok(None) };
        let wanted = (partition, partitions, shape);
        match self.load_from(&file, wanted, seed, tick) {
            // Another partition has already taken the replica that this one needs. Replaying the files yields it again.
            Err(_) if file.is_in_memory() => {
                self.release_replicas(|_| true);
                self.file()?.map_or(Ok(None), |file| self.load_from(&file, wanted, seed, tick))
            }
            loaded => loaded,
        }
    }

    fn load_from(
        &self,
        file: &CheckpointFile,
        (partition, partitions, shape): (PartitionId, u16, KeyspaceShape),
        seed: HashSeed,
        tick: Tick,
    ) -> Result<Option<(Keyspace, UnixMs)>, CheckpointError> {
        let sections = file.sections_for(partition, partitions, shape);
        if sections.is_empty() {
            return Ok(None);
        }
        if let (Some(replicas), [section]) = (file.replayed(), &sections[..])
            && section.partition == partition
            && section.shape() == Some(shape)
        {
            let keyspace =
                replicas.lend(partition).ok_or_else(|| file.damage(&"a partition has begun with its items"))?;
            return Ok(Some((keyspace, section.clock)));
        }
        let progress = self.progress.begin(sections.iter().map(|section| section.bytes).sum());
        let empty = Keyspace::of_shape(seed, shape);
        // The file may have the keys of all partitions together, or of others than there are now, and this one needs
        // its own.
        let is_merged = sections[0].extent() == Some(Extent::All);
        let is_part = shape.extent == Extent::Own && (is_merged || file.is_adopted());
        let mut arriving = match () {
            () if is_part => SnapshotLoader::only(empty, partition, partitions),
            () if sections.len() > 1 || file.is_adopted() => SnapshotLoader::of_items(empty),
            () => SnapshotLoader::into(empty),
        };
        for section in &sections {
            for frame in file.frames(section)? {
                let frame = frame?;
                arriving.load(&frame, tick).map_err(|error| file.damage(&error))?;
                self.compressor.iter().for_each(|compressor| arriving.compress(compressor, frame.len(), tick));
                progress.add(frame.len() as u64);
            }
        }
        let keyspace = arriving.finish().map_err(|error| file.damage(&error))?;
        let clock = sections.iter().map(|section| section.clock).max().unwrap_or_default();
        Ok(Some((keyspace, clock)))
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
        self.progress.now()
    }

    /// The position of the items that could be loaded for a partition.
    ///
    /// # Errors
    /// If that is not known yet.
    pub fn position(&self, partition: PartitionId) -> Result<Option<Position>, CheckpointError> {
        let Some(file) = self.file()? else { return Ok(None) };
        let section = file.section(partition).or(file.sections().first().filter(|_| file.is_adopted()));
        Ok(section.map(|section| section.position))
    }

    /// The position of a partition's saved items, if they were saved in exactly this shape.
    pub fn position_as(&self, partition: PartitionId, shape: KeyspaceShape) -> Option<Position> {
        let file = self.file().ok()??;
        if file.is_adopted() {
            // Where keys were never merged, a later start finds the same items in it.
            return (shape == KeyspaceShape::FIRST).then(Position::default);
        }
        let section = file.section(partition).filter(|section| section.shape() == Some(shape))?;
        Some(section.position)
    }

    /// Hard-links an unreadable checkpoint under a second name, since the next checkpoint will replace it.
    pub fn preserve_damaged(&self) {
        if let Ok(Some(file)) = self.file()
            && !self.is_preserved.swap(true, Ordering::Relaxed)
        {
            file.preserve_damaged();
        }
    }

    /// The saved items of a partition, to be copied into a newer file because the node has nothing newer.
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
    /// Loads a section in the shape in which it was saved. Calls `loaded` with the size of each part.
    pub fn load(
        &self,
        section: &Section,
        seed: HashSeed,
        tick: Tick,
        compressor: Option<&Compressor>,
        loaded: impl Fn(u64),
    ) -> Result<Keyspace, CheckpointError> {
        let shape = section.shape().ok_or_else(|| self.damage(&"a shape is unknown"))?;
        let mut arriving = SnapshotLoader::into(Keyspace::of_shape(seed, shape));
        for frame in self.frames(section)? {
            let frame = frame?;
            arriving.load(&frame, tick).map_err(|error| self.damage(&error))?;
            compressor.into_iter().for_each(|compressor| arriving.compress(compressor, frame.len(), tick));
            loaded(frame.len() as u64);
        }
        arriving.finish().map_err(|error| self.damage(&error))
    }

    /// The partition in whose section the items of `partition` are.
    fn source(&self, partition: PartitionId) -> PartitionId {
        let is_merged = |section: &Section| section.extent() == Some(Extent::All);
        self.sections().iter().find(|section| is_merged(section)).map_or(partition, |section| section.partition)
    }

    /// The sections that have the items of a partition of this shape.
    fn sections_for(&self, partition: PartitionId, partitions: u16, shape: KeyspaceShape) -> Vec<Section> {
        if partition.0 >= partitions {
            // An added partition takes no part in merges, and the initial ones load all keys of a backup.
            return self.section(partition).filter(|_| !self.is_adopted()).into_iter().cloned().collect();
        }
        let source = self.source(partition);
        let is_merged = self.section(source).is_some_and(|section| section.extent() == Some(Extent::All));
        let is_of_others = self.sections().len() != usize::from(partitions);
        let needed = |section: &&Section| match shape.extent {
            Extent::All if !is_merged => true,
            Extent::Own if !is_merged && is_of_others && self.is_adopted() => true,
            Extent::All | Extent::Own => section.partition == source,
            Extent::Nothing | Extent::Closed | Extent::Returned => false,
        };
        self.sections().iter().filter(needed).cloned().collect()
    }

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

    fn damage(&self, reason: &impl ToString) -> CheckpointError {
        CheckpointError::Damaged { path: self.path().to_owned(), reason: reason.to_string() }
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
