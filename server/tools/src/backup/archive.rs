//! A file that `larder restore` loads: a backup or a node's checkpoint.

use super::checkpoint;
use super::manifest::Manifest;
use crate::endpoint::markers::is_mirror_key;
use crate::indexes::{Fidelity, Index};
use crate::parts::last_field_expiry;
use crate::{ExitError, failed};
use bytes::Bytes;
use larder_base::ids::PartitionId;
use larder_base::text::Text;
use larder_persist::checkpoint::{CheckpointFile, is_checkpoint};
use larder_rdb::file::{FileItem, FileReader, FileValue, Record};
use std::env::temp_dir;
use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, Seek};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::{Path, PathBuf};

/// One key with its value as DUMP encodes it.
pub(super) struct ArchivedKey {
    pub database: u64,
    pub name: Vec<u8>,
    pub expiry_ms: Option<u64>,
    pub payload: Bytes,
    /// memcached's flags.
    pub flags: u32,
    pub is_blessed: bool,
    /// The key's partition, if the file is a checkpoint.
    pub partition: Option<PartitionId>,
}

impl ArchivedKey {
    /// When the key vanishes. A hash also expires with its last field.
    pub fn gone_ms(&self) -> Option<u64> {
        self.expiry_ms.into_iter().chain(last_field_expiry(&self.payload)).min()
    }

    pub fn has_expired(&self, now_ms: u64) -> bool {
        self.gone_ms().is_some_and(|at_ms| at_ms <= now_ms)
    }
}

pub(super) enum ArchiveRecord {
    ArchivedKey(ArchivedKey),
    Library(Vec<u8>),
}

pub(super) type ArchiveRecords<'a> = Box<dyn Iterator<Item = Result<ArchiveRecord, String>> + 'a>;

enum ArchiveFile {
    Backup(File),
    Checkpoint(Box<CheckpointFile>),
}

/// A file that was read to its end and found intact. It stays open, so a newer file of the same name is not mixed in.
pub struct Archive {
    path: PathBuf,
    content: ArchiveFile,
    pub manifest: Manifest,
    /// The code of the function libraries.
    pub libraries: Vec<Vec<u8>>,
    pub keys: u64,
    /// Number of databases that a cluster needs to restore the file.
    pub(super) databases: u64,
    /// The partitions in the file, if it is a checkpoint that lacks some of its cluster's.
    pub only_partitions: Option<Vec<u16>>,
}

impl Archive {
    /// Opens a file and verifies all of it. `progress` is called with the number of keys so far.
    pub fn verify(path: &Path, progress: impl Fn(u64)) -> Result<Self, ExitError> {
        let (content, manifest) = open(path).map_err(|reason| unreadable(path, reason))?;
        let (mut libraries, mut keys, mut databases) = (Vec::new(), 0, 0);
        let mut coverage = checkpoint::Coverage::default();
        for entry in content.entries() {
            match entry.map_err(|reason| unreadable(path, reason))? {
                ArchiveRecord::Library(code) => libraries.push(code),
                ArchiveRecord::ArchivedKey(key) => {
                    keys += 1;
                    databases = key.database.saturating_add(1).max(databases);
                    coverage.add(&key);
                    if keys % 16_384 == 0 {
                        progress(keys);
                    }
                }
            }
        }
        let only_partitions = match &content {
            ArchiveFile::Backup(_) => None,
            ArchiveFile::Checkpoint(file) => {
                libraries.extend(file.metadata().libraries.texts.iter().map(|(_, code)| code.0.clone()));
                coverage.only_partitions(file)
            }
        };
        let path = path.to_owned();
        Ok(Self { path, content, manifest, libraries, keys, databases, only_partitions })
    }

    /// Reads the keys from the beginning.
    pub(super) fn read_keys(&self) -> impl Iterator<Item = Result<ArchivedKey, ExitError>> {
        self.content.entries().filter_map(|entry| match entry {
            Ok(ArchiveRecord::ArchivedKey(key)) => Some(Ok(key)),
            Ok(ArchiveRecord::Library(_)) => None,
            Err(reason) => Some(Err(unreadable(&self.path, reason))),
        })
    }
}

fn unreadable(path: &Path, reason: impl Display) -> ExitError {
    // Checkpoint errors already include the path.
    let path = if path == Path::new("-") { "standard input".to_owned() } else { path.display().to_string() };
    let reason = reason.to_string();
    let text = if reason.starts_with(&path) { reason } else { format!("{path}: {reason}") };
    failed(text.replace(char::is_control, "?"))
}

/// Copies a pipe or standard input to a temporary file without a name. A restore reads its file several times, and
/// changes nothing before it has verified all of it.
fn spool(path: &Path) -> io::Result<File> {
    let mut copy = tempfile::tempfile()?;
    match path == Path::new("-") {
        true => io::copy(&mut io::stdin().lock(), &mut copy)?,
        false => io::copy(&mut File::open(path)?, &mut copy)?,
    };
    copy.rewind().map(|()| copy)
}

fn open(path: &Path) -> Result<(ArchiveFile, Manifest), String> {
    let is_pipe = fs::metadata(path).is_ok_and(|found| found.file_type().is_fifo());
    if path == Path::new("-") || is_pipe {
        let copy = spool(path).map_err(|error| format!("it cannot be copied to {}: {error}", temp_dir().display()))?;
        let name = format!("/dev/fd/{}", copy.as_raw_fd());
        return open(Path::new(&name)).map_err(|reason| reason.replace(&name, "it"));
    }
    let metadata = fs::metadata(path).map_err(|error| error.to_string())?;
    if !metadata.is_file() {
        return Err("it is not a regular file".to_owned());
    }
    if metadata.len() == 0 {
        return Err("it is empty".to_owned());
    }
    if is_checkpoint(path) {
        let file = CheckpointFile::open(path).map_err(|error| error.to_string())?.ok_or("it does not exist")?;
        let mut manifest = Manifest::default();
        manifest.users =
            file.metadata().users.all.iter().map(|(name, user)| (name.clone(), user.rules.clone())).collect();
        let catalog = &file.metadata().search_catalog;
        manifest.indexes.extend(catalog.iter().map(|record| Index {
            database: record.database.0,
            name: Text(record.name.clone()),
            arguments: record.arguments.iter().cloned().map(Text).collect(),
            aliases: Some(catalog.aliases_of(record.id).map(|alias| Text(alias.to_vec())).collect()),
            fidelity: Fidelity::Verbatim,
        }));
        return Ok((ArchiveFile::Checkpoint(Box::new(file)), manifest));
    }
    let file = File::open(path).map_err(|error| error.to_string())?;
    let mut magic = [0; 2];
    if file.read_exact_at(&mut magic, 0).is_ok() && magic == [0x1f, 0x8b] {
        return Err("it is compressed with gzip: pass it through `gzip -dc`".to_owned());
    }
    let manifest = Manifest::read(&file)?
        .ok_or("it is neither a backup nor a checkpoint of Larder. `larder import` loads the files of Redis")?;
    // An RDB file may have zeros instead of a checksum. A backup never has.
    let mut checksum = [0; 8];
    file.read_exact_at(&mut checksum, metadata.len().saturating_sub(8)).map_err(|error| error.to_string())?;
    if checksum == [0; 8] {
        return Err("it is damaged: its checksum is missing".to_owned());
    }
    Ok((ArchiveFile::Backup(file), manifest))
}

impl ArchiveFile {
    fn entries(&self) -> ArchiveRecords<'_> {
        let all = match self {
            Self::Backup(file) => backup_entries(file).unwrap_or_else(|reason| Box::new(std::iter::once(Err(reason)))),
            Self::Checkpoint(file) => checkpoint::entries(file),
        };
        // A standby's checkpoint has the keys of its mirror, and so does its backup by version 0.4.
        Box::new(all.filter(|entry| !matches!(entry, Ok(ArchiveRecord::ArchivedKey(key)) if is_mirror_key(&key.name))))
    }
}

fn backup_entries(mut file: &File) -> Result<ArchiveRecords<'_>, String> {
    file.rewind().map_err(|error| error.to_string())?;
    let mut database = 0;
    let mut length = Some(file.metadata().map_err(|error| error.to_string())?.len());
    let mut reader = FileReader::new(file).map_err(|error| error.to_string())?;
    let records = std::iter::from_fn(move || match reader.next() {
        Some(record) => Some(record.map_err(|error| error.to_string())),
        None => (length.take()? > reader.bytes_read()).then(|| Err("it has more data after its end".to_owned())),
    });
    Ok(Box::new(records.filter_map(move |record| match record {
        Ok(Record::Database(number)) => {
            database = number;
            None
        }
        Ok(Record::Library(code)) => Some(Ok(ArchiveRecord::Library(code))),
        Ok(Record::Item(FileItem {
            key, deadline_ms, flags, is_blessed, value: FileValue::Payload(payload), ..
        })) => Some(Ok(ArchiveRecord::ArchivedKey(ArchivedKey {
            database,
            name: key,
            expiry_ms: deadline_ms,
            payload: payload.into(),
            flags,
            is_blessed,
            partition: None,
        }))),
        Ok(_) => Some(Err("it is damaged: it has a record that no backup has".to_owned())),
        Err(error) => Some(Err(error)),
    })))
}
