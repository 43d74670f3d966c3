//! Imports a server's data files: an RDB file, an AOF, or an `appendonlydir`. Each is treated as a sequence of files
//! that contain an RDB section, commands, or both in that order.

use super::aof::{AofError, AofReader};
use super::follower::StopReason;
use super::{LoadProgress, Target, manifest};
use crate::{ExitError, Outcome, failed};
use bytes::Bytes;
use larder_base::disk::directory_of;
use larder_persist::checkpoint::is_checkpoint;
use larder_rdb::file::{FileError, FileReader, Record};
use larder_rdb::file_writer::first_aux_field;
use std::fmt::Display;
use std::fs::File;
use std::io::{BufReader, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Records read before yielding to other tasks.
const READ_AT_ONCE: usize = 1024;
/// Maximum commands and bytes per batch.
const BATCH_COMMANDS: usize = 512;
const BATCH_BYTES: u64 = 4 << 20;
/// Length in hex digits of the diskless transfer's EOF mark, which `redis-cli --rdb -` leaves at the end of the file.
const MARK_BYTES: usize = 40;

/// Data files that were read to their end and found intact.
pub struct Files {
    parts: Vec<Part>,
    /// Total number of AOF commands in the files.
    pub commands: u64,
}

struct Part {
    name: String,
    file: File,
    /// End offsets of the RDB section and of the commands. What a running server appends later is not read.
    rdb_end: u64,
    end: u64,
}

fn explained(name: &str, error: impl Display) -> ExitError {
    failed(format!("{name}: {error}"))
}

fn unreadable(name: &str, error: impl Display) -> ExitError {
    failed(format!("{name}: {error}. Nothing was imported"))
}

impl Files {
    /// Opens a file, or those that a manifest lists, and checks them: nothing is taken from files that cannot be read
    /// to their end.
    ///
    /// # Errors
    /// If one is missing, truncated or damaged.
    pub async fn check(path: &Path, report_warning: fn(String)) -> Result<Self, ExitError> {
        let name = path.display().to_string();
        let listed = match path.is_dir() {
            true => Some(manifest::find(path).and_then(|manifest| manifest::files(&manifest))),
            false => manifest::is_manifest(path).then(|| manifest::files(path)),
        };
        let listed = listed.transpose().map_err(|error| unreadable(&name, error))?;
        let is_alone = listed.is_none();
        if is_alone && let Some(directory) = directory_that_lists(path) {
            report_warning(format!(
                "{name} is only a part of an AOF. `larder import {}` takes all of it",
                directory.display()
            ));
        }
        if is_alone && path.is_file() {
            if is_checkpoint(path) {
                return Err(explained(&name, "it is a checkpoint of Larder, which `larder restore` loads"));
            }
            if File::open(path).is_ok_and(|file| manifest_of(file).is_ok_and(|found| found.is_some())) {
                report_warning(format!(
                    "{name} is a backup of Larder. Only `larder restore` loads its users and settings, and its search indexes"
                ));
            }
        }
        // Open all files before checking any, since an AOF rewrite deletes them.
        let open = |path: &Path| {
            let name = path.display().to_string();
            let file = File::open(path).map_err(|error| match name.as_str() {
                "-" => explained("standard input", NO_PIPE),
                _ => explained(&name, error),
            })?;
            let end = file.metadata().map_err(|error| explained(&name, error))?.len();
            Ok::<_, ExitError>(Part { name, file, rdb_end: 0, end })
        };
        let paths = listed.unwrap_or_else(|| vec![path.to_owned()]);
        let mut parts = paths.iter().map(|path| open(path)).collect::<Result<Vec<_>, _>>()?;
        let mut commands = 0;
        for part in &mut parts {
            // An incremental AOF is empty until the first write; any other empty file is more likely a failed copy.
            let may_be_empty = !is_alone && !part.name.ends_with(".rdb");
            commands += part.check(may_be_empty).await?;
        }
        Ok(Self { parts, commands })
    }

    /// Stores the items and replays the commands. `on_progress` is called with the progress.
    ///
    /// # Errors
    /// If the cluster does not take them.
    pub async fn store(&self, target: &mut Target, on_progress: impl Fn(LoadProgress)) -> Outcome {
        let (mut before, total_bytes) = (0, self.parts.iter().map(|part| part.end).sum());
        for part in &self.parts {
            let on_progress =
                |bytes: u64, keys: u64| on_progress(LoadProgress { bytes: before + bytes, total_bytes, keys });
            if part.rdb_end > 0 {
                target.store_rdb(&part.name, &part.file, on_progress).await?;
            }
            if part.rdb_end < part.end {
                part.replay(target, on_progress).await?;
            }
            before += part.end;
        }
        Ok(())
    }
}

/// The `appendonlydir` to which a file belongs.
fn directory_that_lists(path: &Path) -> Option<&Path> {
    let directory = directory_of(path);
    let files = manifest::files(&manifest::find(directory).ok()?).ok()?;
    files.iter().any(|file| file.file_name() == path.file_name()).then_some(directory)
}

impl Part {
    /// Validates the whole file, and returns the number of its commands.
    async fn check(&mut self, may_be_empty: bool) -> Result<u64, ExitError> {
        rewind(&self.name, &self.file)?;
        let mut first = [0];
        let has_commands_only = match self.file.read_at(&mut first, 0).map_err(|error| explained(&self.name, error))? {
            0 => may_be_empty,
            _ => matches!(&first, b"*" | b"#"),
        };
        if !has_commands_only {
            self.rdb_end = check_rdb(&self.name, &self.file).await?;
            let mut mark = [0; MARK_BYTES];
            if self.end == self.rdb_end + MARK_BYTES as u64
                && self.file.read_exact_at(&mut mark, self.rdb_end).is_ok()
                && mark.iter().all(u8::is_ascii_hexdigit)
            {
                self.end = self.rdb_end;
            }
        }
        let count = || {
            let (mut reader, mut count) = (self.commands()?, 0);
            while reader.next()?.is_some() {
                count += 1;
            }
            Ok::<u64, AofError>(count)
        };
        count().map_err(|error| unreadable(&self.name, error))
    }

    fn commands(&self) -> Result<AofReader<BufReader<&File>>, AofError> {
        (&self.file).seek(SeekFrom::Start(self.rdb_end))?;
        Ok(AofReader::new(BufReader::with_capacity(1 << 20, &self.file), self.rdb_end, self.end))
    }

    async fn replay(&self, target: &mut Target, on_progress: impl Fn(u64, u64)) -> Outcome {
        // The commands of each file begin in database 0.
        target.select(0).await?;
        target.register_for_handoff().await;
        let mut reader = self.commands().map_err(|error| explained(&self.name, error))?;
        loop {
            let (mut batch, start) = (Vec::<Vec<Bytes>>::new(), reader.position);
            while batch.len() < BATCH_COMMANDS && reader.position - start < BATCH_BYTES {
                let Some(command) = reader.next().map_err(|error| explained(&self.name, error))? else { break };
                batch.push(command);
            }
            if batch.is_empty() {
                return Ok(());
            }
            match target.repeat(&batch).await {
                Ok(refused) => target.stats.refused += refused.len() as u64,
                Err(StopReason::Failed(failure)) => return Err(failure),
                Err(StopReason::Gap(reason)) => {
                    return Err(explained(&self.name, format!("{reason}. Delete what was imported, and begin again")));
                }
            }
            on_progress(reader.position, target.stats.stored);
        }
    }
}

const NO_PIPE: &str = "it is read twice, so it has to be a file and no pipe";

fn rewind(name: &str, mut file: &File) -> Outcome {
    file.rewind().map_err(|_| explained(name, NO_PIPE))
}

/// Reads the RDB part of a file, and returns its length.
async fn check_rdb(name: &str, file: &File) -> Result<u64, ExitError> {
    rewind(name, file)?;
    let mut reader = FileReader::new(file).map_err(|error| match error {
        FileError::Foreign => explained(name, "it is no RDB file and no AOF"),
        error => explained(name, error),
    })?;
    for (number, record) in reader.by_ref().enumerate() {
        record.map_err(|error| unreadable(name, error))?;
        if number % READ_AT_ONCE == 0 {
            // The replication stream may be arriving meanwhile.
            tokio::task::yield_now().await;
        }
    }
    Ok(reader.bytes_read())
}

impl Target {
    /// Checks an RDB file, which came from `name`, and stores what is in it. `on_progress` is called with the progress.
    pub async fn load(&mut self, name: &str, file: File, on_progress: impl Fn(LoadProgress)) -> Outcome {
        let total_bytes = check_rdb(name, &file).await?;
        self.store_rdb(name, &file, |bytes, keys| on_progress(LoadProgress { bytes, total_bytes, keys })).await
    }

    /// Stores the records of an RDB file. `on_progress` is called with the file position and the number of keys.
    async fn store_rdb(&mut self, name: &str, file: &File, on_progress: impl Fn(u64, u64)) -> Outcome {
        rewind(name, file)?;
        let mut reader = FileReader::new(file).map_err(|error| explained(name, error))?;
        while let Some(record) = reader.next() {
            match record {
                Ok(Record::Database(number)) => self.select(number).await?,
                Ok(Record::Library(code)) => self.add_library(&code).await?,
                Ok(Record::ModuleData(data)) => drop(self.stats.left_out.insert(data)),
                Ok(Record::Item(item)) => self.store(item).await?,
                Err(error) => {
                    // Store the records that preceded the corruption.
                    self.send().await?;
                    let stored = self.stats.stored;
                    return Err(failed(format!("{name}: {error}. Keys imported before that: {stored}")));
                }
            }
            if self.is_all_sent() {
                on_progress(reader.bytes_read(), self.stats.stored);
            }
        }
        self.stats.with_metadata += reader.keys_with_metadata();
        self.stream_database = reader.stream_database();
        self.send().await
    }
}

pub(crate) const MANIFEST_FIELD: &[u8] = b"larder-backup";

/// Maximum size of a backup's manifest. Its ACL rules and index definitions take at most 4 MiB each, and more as JSON.
pub(crate) const MANIFEST_BYTES_MAX: u64 = 32 << 20;
/// Upper bound on the bytes that precede the manifest in a file.
const HEADER_BYTES: u64 = 64;

/// The manifest in a file's first auxiliary field, if it is a backup.
pub(crate) fn manifest_of(file: impl Read) -> std::io::Result<Option<Vec<u8>>> {
    let mut head = Vec::new();
    file.take(HEADER_BYTES + MANIFEST_BYTES_MAX).read_to_end(&mut head)?;
    Ok(first_aux_field(&head, MANIFEST_FIELD))
}
