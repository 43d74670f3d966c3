//! The WAL's writer thread, and its queue.

use super::bounds::{Bound, BoundsFile};
use super::reserve::release;
use super::segment::{Record, head, path_of, segments};
use super::{Segment, WalError, WalSurvey};
use larder_base::disk::sync_directory;
use larder_base::ids::PartitionId;
use larder_base::planted::{Bug, planted};
use parking_lot::{Condvar, Mutex};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;
use tokio::sync::{Notify, oneshot};

/// Called when records are as durable as the [`SyncMode`] requires.
pub type Done = Box<dyn FnOnce() + Send>;

/// Pause before a full disk is tried again.
const FULL_PAUSE: Duration = Duration::from_millis(200);
const SYNC_PERIOD: Duration = Duration::from_secs(1);
/// The next sync is delayed briefly if at least this many callers waited for the last one, so that it serves as many. A
/// single client never waits.
const SIBLINGS_MIN: usize = 8;
const GATHERING: Duration = Duration::from_micros(20);
/// The most buffer capacity that is kept between batches.
const SPARE_BYTES_MAX: usize = 1 << 20;
/// Unsynced bytes after which the lower bound of the segment's length is raised.
const BOUND_STEP_BYTES: u64 = 32 * 1024;

/// When records are synced to disk, as set by `appendfsync`. In every mode they reach the operating system before they
/// are acknowledged, so a process crash loses nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncMode {
    /// Before they are acknowledged: a power cut loses nothing.
    Always,
    /// Each second.
    EverySecond,
    /// When the operating system decides to.
    Never,
}

impl SyncMode {
    /// Reads the value of `appendfsync`.
    pub fn parse(text: &str) -> Self {
        match text {
            "always" => Self::Always,
            "no" => Self::Never,
            _ => Self::EverySecond,
        }
    }
}

/// The last record of each partition in a segment: generation and index.
type Reach = BTreeMap<PartitionId, (u32, u64)>;

/// This node's write-ahead log.
pub struct Wal {
    pub(super) directory: PathBuf,
    bounds: BoundsFile,
    pub(super) queue: Mutex<Queue>,
    arrived: Condvar,
    /// The last segment number assigned. None is assigned twice: that would truncate a segment in use.
    last: AtomicU64,
    /// The segments of this run, with their last record of each partition.
    files: Mutex<BTreeMap<u64, Reach>>,
    /// The first segment of this run.
    first: u64,
    pub(super) tail: Mutex<Tail>,
    /// The preallocated space that is left.
    pub(super) headroom_bytes: AtomicU64,
    /// See [`Wal::note_refusal`].
    pub(super) refused_bytes: AtomicU64,
    /// Whether background threads write and sync the WAL.
    pub(super) has_threads: bool,
    bytes: AtomicU64,
    is_full: Arc<AtomicBool>,
    /// Whether a write has failed for lack of space, and waits for some.
    pub(super) is_stalled: AtomicBool,
    /// How many records were [buffered](Wal::note), and how many of these are written.
    pub(super) noted: AtomicU64,
    pub(super) written: AtomicU64,
    /// Number of segments being synced. A write to one may take as long as the sync.
    pub(super) syncing: AtomicUsize,
    /// For each partition with gaps: how many it has had, and how many of them checkpoints have closed.
    pub(super) gaps: Mutex<BTreeMap<PartitionId, (u64, u64)>>,
    pub(super) checkpoint_requested: Notify,
}

pub(super) struct Queue {
    pub(super) mode: SyncMode,
    pub(super) bytes: Vec<u8>,
    pub(super) reach: Vec<(PartitionId, u32, u64)>,
    done: Vec<Done>,
    /// Those who wait for these records although they have changed nothing. A stall ends their wait.
    pub(super) readers: Vec<oneshot::Sender<()>>,
    /// Pending segment rotations.
    turns: Vec<Rotation>,
    /// The number of the last buffered record.
    pub(super) noted: u64,
    /// Whether the writer thread must write the queue. Client threads may write records that were only buffered.
    pub(super) is_for_thread: bool,
}

/// A request to rotate to a new segment.
pub(super) struct Rotation {
    /// The new segment, if it was created in advance, and its sync mode.
    next: Option<(SyncMode, Tail)>,
    /// Receives the new segment's number, and the previous segment, which must be closed.
    begun: mpsc::Sender<(u64, Tail)>,
}

impl Queue {
    pub(super) fn take(&mut self, spare: Vec<u8>) -> Self {
        Self {
            mode: self.mode,
            bytes: std::mem::replace(&mut self.bytes, spare),
            reach: std::mem::take(&mut self.reach),
            done: std::mem::take(&mut self.done),
            readers: std::mem::take(&mut self.readers),
            turns: std::mem::take(&mut self.turns),
            noted: self.noted,
            is_for_thread: std::mem::take(&mut self.is_for_thread),
        }
    }
}

/// The active segment.
pub(super) struct Tail {
    number: u64,
    pub(super) file: Arc<File>,
    pub(super) length: u64,
    /// The length as last noted in the bounds.
    bound: u64,
    /// Whether its header promises that each record is synced.
    pub(super) is_synced: bool,
    /// The end of the preallocated space.
    pub(super) reserved_up_to: u64,
    /// A buffer for the next records.
    pub(super) spare: Vec<u8>,
    /// A batch whose inline write failed.
    pub(super) left: Option<Queue>,
}

impl Wal {
    /// Starts a new segment after the existing ones, and spawns the background threads.
    ///
    /// # Errors
    /// If the file cannot be made.
    #[cfg(any(test, feature = "testing"))]
    pub fn open(directory: &Path, mode: SyncMode) -> Result<Arc<Self>, WalError> {
        Self::open_after(&WalSurvey::take(directory, Some(0), None)?, mode, true)
    }

    /// Starts a new segment after those of the survey. Unless `has_threads`, no threads are spawned, and the caller
    /// must call [`Wal::write`].
    ///
    /// # Errors
    /// If the file cannot be made.
    pub fn open_after(survey: &WalSurvey, mode: SyncMode, has_threads: bool) -> Result<Arc<Self>, WalError> {
        let io = |source| WalError::Io { path: survey.directory.clone(), source };
        let wal = Arc::new(Self::begin(survey, mode, has_threads)?);
        if has_threads {
            let writer = Arc::clone(&wal);
            thread::Builder::new().name("changes".into()).spawn(move || writer.run()).map_err(io)?;
            let syncer = Arc::clone(&wal);
            thread::Builder::new().name("changes-sync".into()).spawn(move || syncer.sync_each_second()).map_err(io)?;
        }
        Ok(wal)
    }

    fn begin(survey: &WalSurvey, mode: SyncMode, has_threads: bool) -> Result<Self, WalError> {
        let (directory, first) = (&survey.directory, survey.next);
        let io = |source| WalError::Io { path: path_of(directory, first), source };
        let bounds = BoundsFile::open(directory, survey.close()?).map_err(io)?;
        let tail = create(directory, &bounds, first, mode).map_err(io)?;
        let (bytes, reach, done, readers, turns) = Default::default();
        let wal = Self {
            directory: directory.to_owned(),
            bounds,
            queue: Mutex::new(Queue { mode, bytes, reach, done, readers, turns, noted: 0, is_for_thread: false }),
            arrived: Condvar::new(),
            last: AtomicU64::new(first),
            files: Mutex::new(BTreeMap::from([(first, Reach::new())])),
            first,
            headroom_bytes: AtomicU64::new(0),
            refused_bytes: AtomicU64::new(0),
            tail: Mutex::new(tail),
            has_threads,
            bytes: AtomicU64::new(0),
            is_full: Arc::default(),
            is_stalled: AtomicBool::new(false),
            noted: AtomicU64::new(0),
            written: AtomicU64::new(0),
            syncing: AtomicUsize::new(0),
            gaps: Mutex::default(),
            checkpoint_requested: Notify::new(),
        };
        Ok(wal)
    }

    /// Appends records, and calls `done` when they are as durable as the sync mode requires.
    pub fn append<B: AsRef<[u8]>>(&self, records: impl IntoIterator<Item = Record<B>>, mut done: Option<Done>) {
        if planted(Bug::LogCountsTooEarly) {
            done.take().into_iter().for_each(|done| done());
        }
        let (mut bytes, mut reach) = (Vec::new(), Vec::new());
        for record in records {
            record.write(&mut bytes);
            reach.push((record.partition, record.generation, record.index));
        }
        let mut queue = self.queue.lock();
        if queue.bytes.is_empty() {
            queue.bytes = bytes;
        } else {
            queue.bytes.extend_from_slice(&bytes);
        }
        queue.reach.append(&mut reach);
        queue.done.extend(done);
        queue.is_for_thread = true;
        drop(queue);
        self.arrived.notify_one();
    }

    /// Appends a record that may be lost. It is written together with the next record that must not be.
    pub fn hint<B: AsRef<[u8]>>(&self, record: &Record<B>) {
        record.write(&mut self.queue.lock().bytes);
    }

    /// Rotates to a new segment and returns its number. All records appended before are in earlier segments. Blocks;
    /// `None` if the disk is full.
    pub fn rotate(&self) -> Option<u64> {
        // Create the segment on this thread, so that writes to the active one continue.
        let mode = self.mode();
        let next = self.create_next(mode).inspect_err(exit_unless_disk_full).ok()?;
        let (sender, begun) = mpsc::channel();
        {
            let mut queue = self.queue.lock();
            queue.turns.push(Rotation { next: Some((mode, next)), begun: sender });
            queue.is_for_thread = true;
        }
        if self.has_threads {
            self.arrived.notify_one();
        } else {
            self.write();
        }
        loop {
            match begun.recv_timeout(FULL_PAUSE) {
                Ok((number, before)) => {
                    // Not on the writer thread: writes to the new segment would have to wait.
                    self.close(&before);
                    return Some(number);
                }
                Err(mpsc::RecvTimeoutError::Timeout) if !self.is_full() => {}
                Err(_) => return None,
            }
        }
    }

    /// Notes that a checkpoint was begun with the segment `number`. Removes the segments of earlier starts, and then
    /// those before `number` up to the first one with changes that are not `saved`.
    pub fn forget(&self, number: u64, saved: impl Fn(PartitionId, u32, u64) -> bool) {
        let is_saved = |reach: &Reach| reach.iter().all(|(id, (generation, index))| saved(*id, *generation, *index));
        let kept = {
            let mut files = self.files.lock();
            let kept = files.range(..number).find(|(_, reach)| !is_saved(reach)).map_or(number, |(file, _)| *file);
            files.retain(|file, _| *file >= kept);
            kept
        };
        let unlisted = self.bounds.change(|bounds| {
            bounds.checkpoint = bounds.checkpoint.max(number);
            bounds.segments.retain(|file, _| *file >= kept);
        });
        match unlisted {
            Ok(()) => remove(segments(&self.directory).unwrap_or_default().into_iter().filter(|it| it.number < kept)),
            Err(error) => tracing::warn!(%error, "cannot remove obsolete segments of the write-ahead log"),
        }
        self.bytes.store(self.length_of_files(), Ordering::Relaxed);
    }

    fn length_of_files(&self) -> u64 {
        let lengths = segments(&self.directory).unwrap_or_default().into_iter();
        lengths.filter_map(|segment| fs::metadata(segment.path).ok()).map(|file| file.len()).sum()
    }

    /// Changes when records are synced.
    pub fn set_mode(&self, mode: SyncMode) {
        let mut queue = self.queue.lock();
        if std::mem::replace(&mut queue.mode, mode) != mode {
            // A segment's header records its sync mode.
            queue.turns.push(Rotation { next: None, begun: mpsc::channel().0 });
            queue.is_for_thread = true;
            drop(queue);
            self.arrived.notify_one();
        }
    }

    pub fn mode(&self) -> SyncMode {
        self.queue.lock().mode
    }

    /// The first segment of this run.
    pub fn first(&self) -> u64 {
        self.first
    }

    /// The total length of all segments.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Whether the disk has space only for the writes in flight.
    pub fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Relaxed)
    }

    /// The flag behind [`Wal::is_full`], for frequent checks.
    pub fn full_flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.is_full)
    }

    fn run(&self) {
        let mut waited = 0;
        loop {
            let mode = {
                let mut queue = self.queue.lock();
                while !queue.is_for_thread {
                    self.arrived.wait(&mut queue);
                }
                queue.mode
            };
            if mode == SyncMode::Always && waited >= SIBLINGS_MIN {
                // Group commit: records that arrive now use the same sync.
                thread::sleep(GATHERING);
            }
            waited = self.write();
        }
    }

    /// Writes the queued records. Returns the number of callers that waited for them.
    pub fn write(&self) -> usize {
        let mut tail = self.tail.lock();
        if let Some(mut left) = tail.left.take() {
            self.write_batch(&mut tail, &mut left);
        }
        let mut batch = self.queue.lock().take(std::mem::take(&mut tail.spare));
        let waited = batch.done.len() + batch.readers.len();
        self.write_batch(&mut tail, &mut batch);
        for turn in batch.turns {
            self.begin_next(&mut tail, batch.mode, turn);
        }
        self.preallocate(&mut tail);
        waited
    }

    fn write_batch(&self, tail: &mut Tail, batch: &mut Queue) {
        if !batch.bytes.is_empty() {
            // Write at a fixed offset, so that a retry overwrites a partial write.
            self.attempt(&mut batch.readers, || tail.file.write_all_at(&batch.bytes, tail.length));
            // If the mode has changed, this is still a file of the mode before.
            if batch.mode == SyncMode::Always || tail.is_synced {
                if let Err(error) = tail.file.sync_data() {
                    // The page cache would show the next start records that the disk lacks. None of them was
                    // acknowledged.
                    self.end_after_failed_sync(&error, tail.is_synced && tail.file.set_len(tail.length).is_ok());
                }
                tail.bound = tail.length + batch.bytes.len() as u64;
                self.bounds.raise(tail.number, Bound { synced_bytes: tail.bound, ..Bound::default() });
            }
        }
        self.wrote(tail, batch);
        batch.done.drain(..).for_each(|done| done());
        wake(&mut batch.readers);
    }

    /// Rotates to a new segment.
    fn begin_next(&self, tail: &mut Tail, mode: SyncMode, turn: Rotation) {
        if mode == SyncMode::Always {
            // Acknowledged records must not follow unsynced ones, which a power cut could lose.
            self.close(tail);
        }
        let mut next = turn.next.filter(|(its, next)| *its == mode && next.number > tail.number).map(|(_, next)| next);
        if next.is_none() {
            self.attempt(&mut Vec::new(), || self.create_next(mode).map(|created| next = Some(created)));
        }
        let Some(next) = next else { return };
        debug_assert!(next.number > tail.number, "later records go to an earlier segment");
        let before = std::mem::replace(tail, next);
        release(&before.file);
        self.files.lock().entry(tail.number).or_default();
        if let Err(mpsc::SendError((_, before))) = turn.begun.send((tail.number, before)) {
            // The thread that asked for the file does not wait for it.
            self.close(&before);
        }
    }

    fn create_next(&self, mode: SyncMode) -> io::Result<Tail> {
        create(&self.directory, &self.bounds, self.last.fetch_add(1, Ordering::Relaxed) + 1, mode)
    }

    /// Syncs the log when the node ends, so that it is complete after a reboot, too. No record may be acknowledged
    /// afterwards.
    pub fn finish(&self) {
        // The writer thread holds the lock while it waits for disk space.
        self.tail.try_lock_for(SYNC_PERIOD).inspect(|tail| self.close(tail));
    }

    /// Syncs a segment that gets no more records.
    fn close(&self, tail: &Tail) {
        self.sync(&tail.file, tail.number, Bound { synced_bytes: tail.length, written_bytes: 0, is_closed: true });
    }

    /// Syncs a segment, and then its new bound. Meanwhile, no thread that serves clients writes to one.
    fn sync(&self, file: &File, number: u64, bound: Bound) {
        self.syncing.fetch_add(1, Ordering::Relaxed);
        if let Err(error) = file.sync_data() {
            self.end_after_failed_sync(&error, false);
        }
        self.bounds.raise(number, bound);
        // If this fails, the earlier bound holds.
        let _ = self.bounds.sync();
        self.syncing.fetch_sub(1, Ordering::Relaxed);
    }

    /// Ends the process. After a failed sync the kernel has marked the pages clean, so the next one would succeed
    /// without writing them. Unless the log `is_complete` nevertheless, the next start learns that it is not.
    fn end_after_failed_sync(&self, error: &io::Error, is_complete: bool) -> ! {
        if !is_complete {
            let _ = self.bounds.change(|bounds| bounds.incomplete_below = u64::MAX);
        }
        end_process(error)
    }

    /// Updates lengths, bounds and counters after a batch was written.
    pub(super) fn wrote(&self, tail: &mut Tail, batch: &mut Queue) {
        if !batch.bytes.is_empty() {
            tail.length += batch.bytes.len() as u64;
            debug_assert!(!tail.is_synced || tail.bound == tail.length, "a record is acknowledged before its sync");
            self.bytes.fetch_add(batch.bytes.len() as u64, Ordering::Relaxed);
            if tail.length - tail.bound >= if self.has_threads { BOUND_STEP_BYTES } else { 1 } {
                tail.bound = tail.length;
                self.bounds.raise(tail.number, Bound { written_bytes: tail.length, ..Bound::default() });
            }
            let mut files = self.files.lock();
            let reach = files.entry(tail.number).or_default();
            for (partition, generation, index) in batch.reach.drain(..) {
                let last = reach.entry(partition).or_default();
                *last = (generation, index).max(*last);
            }
        }
        debug_assert!(self.written.load(Ordering::Relaxed) <= batch.noted, "records are written out of order");
        self.written.store(batch.noted, Ordering::Release);
        self.preallocate(tail);
        if batch.bytes.capacity() <= SPARE_BYTES_MAX {
            batch.bytes.clear();
            tail.spare = std::mem::take(&mut batch.bytes);
        }
    }

    /// Retries `work` while the disk is full. The `readers` do not wait for that.
    fn attempt(&self, readers: &mut Vec<oneshot::Sender<()>>, mut work: impl FnMut() -> io::Result<()>) {
        while let Err(error) = work() {
            exit_unless_disk_full(&error);
            self.note_full(&error);
            self.set_stalled(true);
            wake(readers);
            thread::sleep(FULL_PAUSE);
        }
        self.set_stalled(false);
    }

    /// Records whether writing waits for disk space. Meanwhile, reads go on without the records that are not written.
    pub fn set_stalled(&self, is_stalled: bool) {
        self.is_stalled.store(is_stalled, Ordering::Relaxed);
        if is_stalled {
            let mut readers = std::mem::take(&mut self.queue.lock().readers);
            wake(&mut readers);
        }
    }

    pub(super) fn note_full(&self, error: &io::Error) {
        if !self.is_full.swap(true, Ordering::Relaxed) {
            tracing::error!(%error, "the disk has no room for the write-ahead log: writes are refused until space is freed");
        }
    }

    pub(super) fn note_space_available(&self) {
        if self.is_full.swap(false, Ordering::Relaxed) {
            tracing::info!("there is room for the write-ahead log again");
        }
    }

    fn sync_each_second(&self) {
        let mut noted = (0, 0);
        loop {
            thread::sleep(SYNC_PERIOD);
            // Flush buffered records that no client waits for. On a full disk, this also checks for free space.
            if self.is_full() || self.has_buffered() {
                self.append([] as [Record<&[u8]>; 0], None);
            }
            // The writer thread holds the lock while it waits for disk space.
            let Some(tail) = self.tail.try_lock_for(SYNC_PERIOD) else { continue };
            let (number, length, file) = (tail.number, tail.length, Arc::clone(&tail.file));
            drop(tail);
            if std::mem::replace(&mut noted, (number, length)) != (number, length) {
                match self.mode() {
                    SyncMode::Always => drop(self.bounds.sync()),
                    SyncMode::EverySecond => {
                        self.sync(&file, number, Bound { synced_bytes: length, ..Bound::default() })
                    }
                    SyncMode::Never => self.bounds.raise(number, Bound { written_bytes: length, ..Bound::default() }),
                }
            }
        }
    }
}

fn wake(readers: &mut Vec<oneshot::Sender<()>>) {
    readers.drain(..).for_each(|reader| _ = reader.send(()));
}

/// Returns if a write failed because the disk is full. Any other failure ends the process: the state of the disk is
/// unknown.
pub(super) fn exit_unless_disk_full(error: &io::Error) {
    if !is_full(error) {
        end_process(error);
    }
}

fn end_process(error: &io::Error) -> ! {
    tracing::error!(%error, "the write-ahead log cannot be written: stopping");
    #[expect(
        clippy::disallowed_methods,
        reason = "a clean shutdown would save and hand over as if nothing had happened"
    )]
    std::process::exit(1);
}

pub(super) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

/// Removes WAL segments.
pub fn remove(files: impl Iterator<Item = Segment>) {
    for segment in files {
        if let Err(error) = fs::remove_file(&segment.path) {
            tracing::warn!(%error, file = %segment.path.display(), "cannot remove an obsolete segment of the write-ahead log");
        }
    }
}

fn create(directory: &Path, bounds: &BoundsFile, number: u64, mode: SyncMode) -> io::Result<Tail> {
    let path = path_of(directory, number);
    let (file, head) = (File::create(&path)?, head(mode == SyncMode::Always));
    let begun = file.write_all_at(&head, 0).and_then(|()| file.sync_all()).and_then(|()| sync_directory(directory));
    // A segment without a header would count as damaged.
    begun.inspect_err(|_| drop(fs::remove_file(&path)))?;
    let length = head.len() as u64;
    bounds.change(|bounds| _ = bounds.segments.insert(number, Bound { synced_bytes: length, ..Bound::default() }))?;
    Ok(Tail {
        number,
        file: Arc::new(file),
        length,
        bound: length,
        is_synced: mode == SyncMode::Always,
        reserved_up_to: 0,
        spare: Vec::new(),
        left: None,
    })
}

#[cfg(test)]
#[path = "writer_tests.rs"]
mod tests;
