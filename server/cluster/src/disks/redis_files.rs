//! The data files that Redis has left where a node starts: which of them a founding node loads, and the record that
//! keeps a later first start from loading them again.
//!
//! ```text
//! convert to a checkpoint -> write the record -> rename the checkpoint to items.saved -> confirm the record
//! ```
//! A crash before the rename starts over. After it, the next start finds the checkpoint and confirms the record.

use larder_base::disk::{directory_of, rename_durably, replace_file};
use larder_base::text::shown;
use larder_config::{Settings, setting};
use larder_persist::checkpoint::{CheckpointFile, FILE_NAME};
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::hash::Hasher;
use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};

/// The name of the record, in the directory of Redis's files.
const RECORD: &str = "loaded-by-larder.json";
/// Redis's default names, which are reported even if others are configured.
const DEFAULT_NAMES: [&str; 3] = ["dump.rdb", "appendonly.aof", "appendonlydir"];

/// Where Redis would have its files with the settings of this node.
#[derive(Clone)]
pub struct RedisFiles {
    data_dir: PathBuf,
    /// In the order in which they are searched.
    directories: Vec<PathBuf>,
    rdb: String,
    aof: String,
    aof_directory: String,
    is_append_only: bool,
}

#[derive(Serialize, Deserialize)]
struct Record {
    /// The digests of all of Redis's files in the directory, by name. None is loaded later.
    files: BTreeMap<String, u64>,
    /// The file that was loaded, and the data directory that got it.
    loaded: String,
    data_dir: String,
    /// The checksum of the checkpoint, until that is known to be in place.
    pending: Option<u64>,
}

/// A file that is about to be loaded.
pub struct PlannedLoad {
    /// What `larder import` would be given.
    pub path: PathBuf,
    directory: PathBuf,
    record: Record,
}

impl RedisFiles {
    /// `redis_directory` is searched after the data directory. From now on `dbfilename` names the checkpoint, so that a
    /// backup script written for Redis copies that, and not a dump that Redis has left.
    pub fn of(settings: &Settings, redis_directory: Option<&Path>) -> Self {
        let data_dir = PathBuf::from(settings.get(setting!("data-dir")));
        let directories = [Some(data_dir.as_path()), redis_directory].into_iter().flatten();
        let mut directories: Vec<PathBuf> = directories.filter_map(|path| path.canonicalize().ok()).collect();
        directories.dedup();
        let rdb = settings.get(setting!("dbfilename"));
        settings.record_actual(setting!("dbfilename"), FILE_NAME);
        Self {
            data_dir,
            directories,
            rdb,
            aof: settings.get(setting!("appendfilename")),
            aof_directory: settings.get(setting!("appenddirname")),
            is_append_only: settings.get(setting!("appendonly")) == "yes",
        }
    }

    fn names(&self) -> BTreeSet<&str> {
        let configured = [&self.rdb, &self.aof, &self.aof_directory].map(String::as_str);
        configured.into_iter().chain(DEFAULT_NAMES).filter(|name| !["", FILE_NAME].contains(name)).collect()
    }

    /// The files that are there now.
    pub fn present(&self) -> Vec<PathBuf> {
        let paths = self.directories.iter().flat_map(|path| self.names().into_iter().map(|name| path.join(name)));
        paths.filter(|path| has_content(path)).collect()
    }

    /// The file that a node loads before it founds a cluster, if any. Reads the files, so it must not run on a core.
    ///
    /// # Errors
    /// If the node would start without the only data that is there, or could not record the load.
    pub fn plan(&self) -> Result<Option<PlannedLoad>, String> {
        if self.data_dir.join(FILE_NAME).exists() {
            return self.directories.iter().try_for_each(|directory| self.confirm(directory)).map(|()| None);
        }
        self.directories.iter().find_map(|directory| self.plan_in(directory).transpose()).transpose()
    }

    fn plan_in(&self, directory: &Path) -> Result<Option<PlannedLoad>, String> {
        let aof = [&self.aof_directory, &self.aof].into_iter().find(|name| has_content(&directory.join(name)));
        // An empty RDB file is a failed copy, and fails the start.
        let rdb = Some(&self.rdb).filter(|name| directory.join(name).is_file());
        let Some(name) = (if self.is_append_only { aof.or(rdb) } else { rdb.or(aof) }) else { return Ok(None) };
        let (path, files) = (directory.join(name), self.digests(directory)?);
        let is_done = |record: &Record| record.pending.is_none() && record.files.get(name) == files.get(name);
        if let Some(record) = Record::read(directory)?.filter(is_done) {
            let (file, earlier, note) = (shown(&path), record.summary(), shown(&directory.join(RECORD)));
            tracing::warn!(
                "{file} is not loaded again: {earlier}, where the data may have changed since. The next first start \
                 loads it if {note} is deleted"
            );
            return Ok(None);
        }
        if !self.is_append_only && rdb.is_none() {
            return Err(format!(
                "{} has data of Redis, which is loaded only with appendonly yes: set that, or move it away to start empty",
                shown(&path)
            ));
        }
        let record = Record { files, loaded: name.clone(), data_dir: shown(&self.data_dir), pending: Some(0) };
        // Fails now, and not after a long load, if the directory is read-only.
        record.write(directory)?;
        let manifest = path.join(format!("{}.manifest", self.aof));
        // Servers can share an `appendonlydir`, each with its own manifest.
        let path = if manifest.exists() { manifest } else { path };
        Ok(Some(PlannedLoad { path, directory: directory.to_owned(), record }))
    }

    fn digests(&self, directory: &Path) -> Result<BTreeMap<String, u64>, String> {
        let of_name = |name: &str| {
            let (path, mut hasher) = (directory.join(name), SipHasher13::new());
            digest(&path, &mut hasher).map_err(|error| format!("{}: {error}", shown(&path)))?;
            Ok((name.to_owned(), hasher.finish()))
        };
        let configured = [&self.rdb, &self.aof, &self.aof_directory].into_iter();
        configured.filter(|name| !name.is_empty() && directory.join(name).exists()).map(|name| of_name(name)).collect()
    }

    /// Makes `checkpoint`, which has the data of the planned file, the checkpoint of this node.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn install(&self, load: PlannedLoad, checkpoint: &Path) -> Result<(), String> {
        let checksum = checksum_of(checkpoint).ok_or_else(|| format!("{} cannot be read", shown(checkpoint)))?;
        Record { pending: Some(checksum), ..load.record }.write(&load.directory)?;
        let own = self.data_dir.join(FILE_NAME);
        rename_durably(checkpoint, &own).map_err(|error| format!("{}: {error}", shown(&own)))?;
        self.confirm(&load.directory)
    }

    /// Ends a pending record, if its checkpoint is in place.
    fn confirm(&self, directory: &Path) -> Result<(), String> {
        let own = checksum_of(&self.data_dir.join(FILE_NAME));
        match Record::read(directory).ok().flatten().filter(|record| own.is_some() && record.pending == own) {
            Some(record) => Record { pending: None, ..record }.write(directory),
            None => Ok(()),
        }
    }
}

impl Record {
    fn summary(&self) -> String {
        format!("a first start has loaded {} into {}", shown(Path::new(&self.loaded)), shown(Path::new(&self.data_dir)))
    }

    fn read(directory: &Path) -> Result<Option<Self>, String> {
        let path = directory.join(RECORD);
        match fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some).map_err(|error| {
                format!("{} cannot be read: {error}. Delete it to load Redis's files beside it again", shown(&path))
            }),
        }
    }

    fn write(&self, directory: &Path) -> Result<(), String> {
        let path = directory.join(RECORD);
        let json = serde_json::to_vec_pretty(self).map_err(io::Error::from);
        json.and_then(|json| replace_file(&path, &json)).map_err(|error| {
            format!(
                "{} cannot be written, which records that {} is loaded: {error}. Make the directory writable, or copy \
                 that file into the data directory",
                shown(&path),
                self.loaded
            )
        })
    }
}

/// Says which load has superseded this file, unless the file has changed since.
pub(super) fn superseding_load(path: &Path) -> Option<String> {
    let (directory, name) = (directory_of(path), path.file_name()?.to_str()?);
    let record = Record::read(directory).ok()??;
    let modified = |path: &Path| fs::metadata(path).and_then(|found| found.modified()).ok();
    let is_loaded = record.pending.is_none() && record.files.contains_key(name);
    (is_loaded && modified(path) <= modified(&directory.join(RECORD))).then(|| record.summary())
}

/// The checksum of a checkpoint that can be opened.
pub fn checksum_of(checkpoint: &Path) -> Option<u64> {
    Some(CheckpointFile::open(checkpoint).ok()??.checksum())
}

pub(super) fn has_content(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|found| match found.is_dir() {
        true => fs::read_dir(path).map_or(true, |mut entries| entries.next().is_some()),
        false => found.len() > 0,
    })
}

/// Hashes the contents of a file, or of the files in a directory. Their times would not survive a copy.
fn digest(path: &Path, hasher: &mut SipHasher13) -> io::Result<()> {
    let files: BTreeSet<PathBuf> = match path.is_dir() {
        true => fs::read_dir(path)?.map(|entry| Ok(entry?.path())).collect::<io::Result<_>>()?,
        false => [path.to_owned()].into(),
    };
    for file in files.iter().filter(|file| file.is_file()) {
        let mut reader = BufReader::with_capacity(1 << 20, File::open(file)?);
        while let bytes @ [_, ..] = reader.fill_buf()? {
            hasher.write(bytes);
            let length = bytes.len();
            reader.consume(length);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use larder_persist::checkpoint::CheckpointWriter;

    fn files_in(directory: &Path, appendonly: &str) -> RedisFiles {
        let flags = [("data-dir", directory.to_str().unwrap()), ("appendonly", appendonly)];
        RedisFiles::of(&Settings::load(None, &flags.map(|(name, text)| (name.into(), text.into()))).unwrap(), None)
    }

    fn planned(files: &RedisFiles) -> Result<Option<String>, String> {
        Ok(files.plan()?.map(|load| load.record.loaded))
    }

    #[test]
    fn the_setting_appendonly_chooses_the_file_and_none_is_passed_over() {
        for (present, appendonly, expected) in [
            (&["dump.rdb", "appendonly.aof"][..], "yes", Some("appendonly.aof")),
            (&["dump.rdb", "appendonly.aof"], "no", Some("dump.rdb")),
            (&["dump.rdb"], "yes", Some("dump.rdb")),
            (&["dump.rdb", "items.saved"], "no", None),
            (&["other.rdb"], "no", None),
        ] {
            let directory = tempfile::tempdir().unwrap();
            present.iter().for_each(|name| fs::write(directory.path().join(name), "data").unwrap());
            assert_eq!(planned(&files_in(directory.path(), appendonly)).unwrap().as_deref(), expected, "{present:?}");
        }
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("appendonly.aof"), "data").unwrap();
        assert!(planned(&files_in(directory.path(), "no")).unwrap_err().contains("only with appendonly yes"));
    }

    #[test]
    fn a_file_counts_as_loaded_once_its_checkpoint_was_in_place() {
        let directory = tempfile::tempdir().unwrap();
        let [dump, converted, own] = ["dump.rdb", "converted", FILE_NAME].map(|name| directory.path().join(name));
        fs::write(&dump, "data").unwrap();
        let files = files_in(directory.path(), "no");
        CheckpointWriter::create(&converted, [1; 20]).unwrap().finish().unwrap();
        let load = files.plan().unwrap().unwrap();
        let pending = Record { pending: checksum_of(&converted), ..load.record };
        pending.write(directory.path()).unwrap();
        assert!(planned(&files).unwrap().is_some(), "a crash before the rename starts over");

        pending.write(directory.path()).unwrap();
        fs::rename(&converted, &own).unwrap();
        assert_eq!(planned(&files), Ok(None));
        fs::remove_file(&own).unwrap();
        assert_eq!(planned(&files), Ok(None), "the start after a crash has confirmed the record");

        fs::write(&dump, "newer").unwrap();
        assert!(planned(&files).unwrap().is_some());
    }
}
