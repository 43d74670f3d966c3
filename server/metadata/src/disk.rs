//! The metadata file: a redb database that only one thread accesses (`disk_thread`).
//!
//! A commit waits for the disk, so it never happens on a core that runs tasks. Jobs run in the order in which they were
//! sent, which is the order in which Raft needs its vote and its log on disk.

use super::disk_thread::{Job, Obstacle, Reopen, Worker, rewrite_file};
use crate::DataDirError;
use larder_base::panics;
use larder_telemetry::WarningLimiter;
use redb::{Database, DatabaseError, Durability, ReadableDatabase, ReadableTable, StorageError, TableDefinition};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use tokio::sync::oneshot;

/// Log entries by index.
pub(super) const LOG: TableDefinition<u64, &[u8]> = TableDefinition::new("log");
/// Single values by name.
pub(super) const VALUES: TableDefinition<&str, &[u8]> = TableDefinition::new("values");
/// Version of the tables' contents.
const FORMAT: u8 = 1;
const FILE_NAME: &str = "directory.redb";
/// The metadata is small, so few pages need to be cached.
const CACHE_BYTES: usize = 4 << 20;

/// A handle on the thread. The file is closed once all handles are dropped.
#[derive(Clone)]
pub(super) struct Disk {
    jobs: mpsc::Sender<Box<dyn Job>>,
    /// Set once this handle and its clones must not touch the file any more.
    revoked: Arc<AtomicBool>,
    obstacle: Obstacle,
    /// Shared by the first handle and its clones. As long as one of them exists, jobs wait for space when the disk is
    /// full.
    _owner: Option<Arc<()>>,
}

/// A job, and the callback that gets its result.
struct Task<J, D> {
    job: J,
    done: Option<D>,
    revoked: Arc<AtomicBool>,
}

impl<T, J, D> Job for Task<J, D>
where
    J: Fn(&Database) -> Result<T, redb::Error> + Send,
    D: FnOnce(io::Result<T>) + Send,
{
    fn attempt(&mut self, database: &Database) -> Result<(), redb::Error> {
        // Pending jobs of a stopped member must not write to its successor's file.
        if self.revoked.load(Ordering::Acquire) {
            return Ok(());
        }
        let result = (self.job)(database)?;
        if let Some(done) = self.done.take() {
            done(Ok(result));
        }
        Ok(())
    }

    fn fail(mut self: Box<Self>, error: io::Error) {
        if let Some(done) = self.done.take().filter(|_| !self.revoked.load(Ordering::Acquire)) {
            done(Err(error));
        }
    }
}

/// Revokes handles, so that they can no longer use the file.
#[derive(Clone)]
pub(super) struct Fence(Arc<AtomicBool>);

impl Fence {
    /// Discards all jobs of these handles from now on.
    pub(super) fn revoke(&self) {
        self.0.store(true, Ordering::Release);
    }
}

/// Resolves when the file is closed.
pub(super) struct CloseSignal(oneshot::Receiver<()>);

impl CloseSignal {
    pub(super) async fn wait(self) {
        self.0.await.ok();
    }
}

impl Disk {
    /// Opens or creates the file in the data directory.
    pub(super) fn open(data_dir: &Path) -> Result<(Self, CloseSignal), DataDirError> {
        let path = path(data_dir);
        let database = open_database(&path, |builder| builder.create(&path))?;
        let reopen = move || {
            rewrite_file(&path).map_err(|error| DataDirError::from_io(&path, error))?;
            open_database(&path, |builder| builder.create(&path))
        };
        Self::on(database, Box::new(reopen)).map_err(|error| DataDirError::from_io(data_dir, error))
    }

    /// The same on a redb backend instead of a file.
    #[cfg(test)]
    pub(super) fn open_backend(
        backend: impl redb::StorageBackend + Clone,
    ) -> Result<(Self, CloseSignal), DataDirError> {
        let path = Path::new(FILE_NAME);
        let database = open_database(path, |builder| builder.create_with_backend(backend.clone()))?;
        let reopen = move || {
            super::disk_thread::rewrite_storage(&backend, |_, _| false)
                .map_err(|error| DataDirError::from_io(path, error))?;
            open_database(path, |builder| builder.create_with_backend(backend.clone()))
        };
        Self::on(database, Box::new(reopen)).map_err(|error| DataDirError::from_io(path, error))
    }

    fn on(database: Database, reopen: Reopen) -> io::Result<(Self, CloseSignal)> {
        let (jobs, todo) = mpsc::channel();
        let (closing, closed) = oneshot::channel();
        let (obstacle, owner) = (Obstacle::default(), Arc::new(()));
        let worker = Worker {
            database: Some(database),
            reopen,
            todo,
            obstacle: Arc::clone(&obstacle),
            warning_limiter: WarningLimiter::new(),
            owner: Arc::downgrade(&owner),
        };
        let work = move || {
            worker.run();
            closing.send(()).ok();
        };
        std::thread::Builder::new().name("directory-disk".to_owned()).spawn(work)?;
        Ok((Self { jobs, revoked: Arc::default(), obstacle, _owner: Some(owner) }, CloseSignal(closed)))
    }

    /// Runs `job` on the thread, after all earlier jobs. It may run twice if the disk was full.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        job: impl Fn(&Database) -> Result<T, redb::Error> + Send + 'static,
    ) -> io::Result<T> {
        let (done, result) = oneshot::channel();
        self.send(job, move |outcome| {
            done.send(outcome).ok();
        })?;
        result.await.map_err(|_| gone())?
    }

    /// Sends `job` to the thread without waiting for it. `done` gets the result, on that thread.
    pub(super) fn send<T: 'static>(
        &self,
        job: impl Fn(&Database) -> Result<T, redb::Error> + Send + 'static,
        done: impl FnOnce(io::Result<T>) + Send + 'static,
    ) -> io::Result<()> {
        let task = Task { job, done: Some(done), revoked: Arc::clone(&self.revoked) };
        self.jobs.send(Box::new(task)).map_err(|_| gone())
    }

    /// Why jobs are waiting at present, if they are.
    pub(super) fn obstacle(&self) -> Option<String> {
        self.obstacle.lock().clone()
    }

    /// Shares the reason with a caller that must not keep the file open.
    pub(super) fn obstacle_handle(&self) -> Obstacle {
        Arc::clone(&self.obstacle)
    }

    /// Creates a handle that is not revoked with this one, and that does not make jobs wait for space.
    pub(super) fn fork(&self) -> Self {
        Self { jobs: self.jobs.clone(), revoked: Arc::default(), obstacle: Arc::clone(&self.obstacle), _owner: None }
    }

    /// The fence that revokes this handle and its clones.
    pub(super) fn fence(&self) -> Fence {
        Fence(Arc::clone(&self.revoked))
    }

    /// Sets a value. It is on disk when this returns.
    pub(super) async fn set(&self, name: &'static str, value: Vec<u8>) -> io::Result<()> {
        self.run(move |database| {
            write(database, |transaction| {
                transaction.open_table(VALUES)?.insert(name, value.as_slice())?;
                Ok(())
            })
        })
        .await
    }

    pub(super) async fn get(&self, name: &'static str) -> io::Result<Option<Vec<u8>>> {
        self.run(move |database| read_value(database, name)).await
    }
}

/// Deletes the file, which must be closed.
pub(super) fn remove(data_dir: &Path) -> Result<(), DataDirError> {
    match std::fs::remove_file(path(data_dir)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(DataDirError::from_io(data_dir, error)),
        _ => Ok(()),
    }
}

/// Runs `change` in one transaction that is on disk when this returns.
pub(super) fn write<T>(
    database: &Database,
    change: impl FnOnce(&redb::WriteTransaction) -> Result<T, redb::Error>,
) -> Result<T, redb::Error> {
    let mut transaction = database.begin_write()?;
    transaction.set_durability(Durability::Immediate)?;
    let result = change(&transaction)?;
    transaction.commit()?;
    Ok(result)
}

pub(super) fn read_value(database: &Database, name: &str) -> Result<Option<Vec<u8>>, redb::Error> {
    let table = database.begin_read()?.open_table(VALUES)?;
    Ok(table.get(name)?.map(|value| value.value().to_vec()))
}

fn gone() -> io::Error {
    io::Error::other("the metadata file is closed")
}

/// The path of the file in a data directory.
pub(super) fn path(data_dir: &Path) -> PathBuf {
    data_dir.join(FILE_NAME)
}

/// Opens the file and reads all of it, so that corruption is detected before anything is served. redb may panic on
/// corrupt data; that is reported as damage, too.
fn open_database(
    path: &Path,
    create: impl FnOnce(&redb::Builder) -> Result<Database, DatabaseError>,
) -> Result<Database, DataDirError> {
    // The inner call keeps a node's hook from ending the process; the outer one catches where there is no such hook.
    let opened = catch_unwind(AssertUnwindSafe(|| panics::catch(|| open_and_check(path, create))));
    opened.and_then(|caught| caught.map_err(|_| Box::new(()) as _)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref::<&str>().copied());
        Err(DataDirError::Damaged { path: path.to_owned(), reason: text.unwrap_or("it cannot be read").to_owned() })
    })
}

fn open_and_check(
    path: &Path,
    create: impl FnOnce(&redb::Builder) -> Result<Database, DatabaseError>,
) -> Result<Database, DataDirError> {
    let at = || path.to_owned();
    let mut builder = Database::builder();
    builder.set_cache_size(CACHE_BYTES);
    let by_kind = |error| match error {
        DatabaseError::DatabaseAlreadyOpen | DatabaseError::LockProtocolMismatch => DataDirError::InUse { path: at() },
        DatabaseError::UpgradeRequired(version) => {
            DataDirError::OtherVersion { path: at(), found: format!("redb file format {version}") }
        }
        DatabaseError::Storage(StorageError::Io(error)) => DataDirError::from_io(path, error),
        error => DataDirError::Damaged { path: at(), reason: error.to_string() },
    };
    let mut database = create(&builder).map_err(by_kind)?;
    // redb would repair the file to an older state, possibly without the last vote, which Raft must not continue from.
    if !database.check_integrity().map_err(by_kind)? {
        return Err(DataDirError::Damaged { path: at(), reason: "a checksum does not match".to_owned() });
    }
    prepare(&database).map_err(|error| match error {
        redb::Error::Io(error) => DataDirError::from_io(path, error),
        error => DataDirError::Damaged { path: at(), reason: error.to_string() },
    })?;
    let found = read_value(&database, "format")
        .map_err(|error| DataDirError::Damaged { path: at(), reason: error.to_string() })?;
    if found.as_deref() != Some(&[FORMAT]) {
        return Err(DataDirError::OtherVersion { path: at(), found: format!("metadata format {found:?}") });
    }
    Ok(database)
}

/// Creates the tables, so that readers find them, and writes the format of a new file. It commits in any case, so that
/// a full or read-only disk shows here, before anything is served.
fn prepare(database: &Database) -> Result<(), redb::Error> {
    write(database, |transaction| {
        transaction.open_table(LOG)?;
        let mut values = transaction.open_table(VALUES)?;
        let is_new = values.get("format")?.is_none();
        if is_new {
            values.insert("format", [FORMAT].as_slice())?;
        }
        Ok(())
    })
}
