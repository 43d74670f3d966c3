//! The I/O thread of the metadata file.
//!
//! A full disk does not stop the metadata replica. The thread keeps the failed job and those behind it, and retries
//! until there is space. The senders wait meanwhile, so nothing is acknowledged that is not on disk, and jobs stay in
//! order. A job that fails at its very end may run twice; all jobs are idempotent.
//!
//! After an error redb refuses everything until the file is opened again.

use crate::DataDirError;
use larder_telemetry::WarningLimiter;
use parking_lot::Mutex;
use redb::backends::FileBackend;
use redb::{Database, StorageBackend};
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// Pause between two attempts.
const PAUSE: Duration = Duration::from_millis(500);
/// Bytes that are read and written at once when the file is rewritten.
const BLOCK_BYTES: usize = 4096;

/// Work for the thread.
pub(super) trait Job: Send {
    /// Does the work and passes the result on, unless it fails.
    fn attempt(&mut self, database: &Database) -> Result<(), redb::Error>;

    /// Reports that the work will not be done.
    fn fail(self: Box<Self>, error: io::Error);
}

/// Opens the file again.
pub(super) type Reopen = Box<dyn Fn() -> Result<Database, DataDirError> + Send>;

/// Why jobs are waiting; `None` if they are not.
pub(super) type Obstacle = Arc<Mutex<Option<String>>>;

pub(super) struct Worker {
    /// `None` after an error, until the file is open again.
    pub database: Option<Database>,
    pub reopen: Reopen,
    pub todo: Receiver<Box<dyn Job>>,
    pub obstacle: Obstacle,
    pub warning_limiter: WarningLimiter,
    /// Its target is dropped when the metadata group is shut down. From then on jobs do not wait for space.
    pub owner: Weak<()>,
}

impl Worker {
    /// Executes all jobs in order until every sender is dropped.
    pub fn run(mut self) {
        // Jobs that arrived while an earlier one waited for space.
        let mut waiting = VecDeque::new();
        while let Some(job) = waiting.pop_front().or_else(|| self.todo.recv().ok()) {
            self.execute(job, &mut waiting);
        }
    }

    fn execute(&mut self, mut job: Box<dyn Job>, waiting: &mut VecDeque<Box<dyn Job>>) {
        let (begun, mut failures, mut warned) = (Instant::now(), 0, false);
        while let Err(error) = self.attempt(&mut *job) {
            if !passes(&error) || self.owner.strong_count() == 0 {
                job.fail(error);
                break;
            }
            // Close the file before it is opened again. That alone may help, since redb gives back the space that it
            // does not need.
            self.database = None;
            failures += 1;
            if failures == 1 {
                continue;
            }
            *self.obstacle.lock() = Some(format!("the metadata file cannot be written until there is room: {error}"));
            if failures == 2
                && let Some(silent) = self.warning_limiter.may_repeat()
            {
                warned = true;
                tracing::warn!(%error, silent, "the metadata file cannot be written: retrying until there is space");
            }
            self.pause(waiting);
        }
        if failures > 1 {
            *self.obstacle.lock() = None;
        }
        if warned && self.owner.strong_count() > 0 {
            tracing::info!(seconds = begun.elapsed().as_secs(), "the metadata file is written again");
        }
    }

    fn attempt(&mut self, job: &mut dyn Job) -> io::Result<()> {
        let database = match self.database.take() {
            Some(database) => database,
            None => (self.reopen)().map_err(|error| match error {
                DataDirError::Full { source, .. } => source,
                error => io::Error::other(error),
            })?,
        };
        job.attempt(self.database.insert(database)).map_err(to_io)
    }

    /// Waits for the next attempt. It receives new jobs meanwhile, since only this shows that all senders are gone.
    fn pause(&self, waiting: &mut VecDeque<Box<dyn Job>>) {
        let end = Instant::now() + PAUSE;
        while self.owner.strong_count() > 0 {
            match self.todo.recv_timeout(end.saturating_duration_since(Instant::now()).min(PAUSE / 10)) {
                Ok(job) => waiting.push_back(job),
                Err(RecvTimeoutError::Timeout) if Instant::now() < end => {}
                Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => return,
            }
        }
    }
}

/// Whether an error is transient and clears once there is space. After any other error, earlier writes may be lost.
fn passes(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

pub(super) fn to_io(error: redb::Error) -> io::Error {
    match error {
        redb::Error::Io(error) => error,
        error => io::Error::other(error),
    }
}

/// Rewrites a whole file with its current contents.
pub(super) fn rewrite_file(path: &Path) -> io::Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    let storage = FileBackend::new(file.try_clone()?);
    rewrite_storage(&storage, |offset, length| is_hole(&file, offset, length))
}

/// Rewrites all that a storage holds. If the disk was full, the system may have dropped data that it had accepted, and
/// still return it to readers. Only what is written and synced once more is certainly on disk. Holes stay holes, since
/// space is short.
pub(super) fn rewrite_storage(storage: &impl StorageBackend, is_hole: impl Fn(u64, usize) -> bool) -> io::Result<()> {
    let length = storage.len()?;
    let mut block = [0; BLOCK_BYTES];
    for offset in (0..length).step_by(BLOCK_BYTES) {
        let block = &mut block[..BLOCK_BYTES.min((length - offset) as usize)];
        storage.read(offset, block)?;
        if block.iter().any(|byte| *byte != 0) || !is_hole(offset, block.len()) {
            storage.write(offset, block)?;
        }
    }
    Ok(storage.sync_data()?)
}

fn is_hole(file: &File, offset: u64, length: usize) -> bool {
    match rustix::fs::seek(file, rustix::fs::SeekFrom::Data(offset)) {
        Ok(data) => data >= offset + length as u64,
        // There is only a hole up to the end of the file.
        Err(error) => error == rustix::io::Errno::NXIO,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{FileExt, MetadataExt};

    #[test]
    fn rewriting_a_file_preserves_contents_and_holes() {
        let metadata = tempfile::tempdir().unwrap();
        let path = metadata.path().join("file");
        let file = File::create(&path).unwrap();
        file.write_all_at(&[7; 5000], 0).unwrap();
        file.write_all_at(&[0; 4096], 8192).unwrap();
        file.write_all_at(b"end", 1 << 20).unwrap();
        let (before, blocks) = (std::fs::read(&path).unwrap(), file.metadata().unwrap().blocks());
        rewrite_file(&path).unwrap();
        assert!(std::fs::read(&path).unwrap() == before);
        assert!(file.metadata().unwrap().blocks() <= blocks, "a hole was filled");
    }
}
