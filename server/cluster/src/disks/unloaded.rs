//! Finds data on a node's disk or in its memory that is not served. The node leaves it untouched, and reports it in the
//! log and in `larder status`, with the command that loads it.

use super::redis_files::{RedisFiles, has_content, superseding_load};
use larder_base::clock;
use larder_base::text::shown;
use larder_base::topology::HostPort;
use larder_config::{Settings, setting};
use larder_persist::checkpoint::{FILE_NAME, is_checkpoint};
use larder_persist::wal::segments;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// How often the files are looked for again: recovery may set some aside, and operators remove them.
const PERIOD: Duration = Duration::from_secs(5);
/// Maximum number of files reported, since all nodes exchange the list.
const NAMED_MAX: usize = 20;
/// Followed by the client port, the name of the data directory if none is configured.
pub const DEFAULT_DIRECTORY: &str = "larder-data-";

pub struct UnloadedData {
    data_dir: PathBuf,
    redis_files: RedisFiles,
    /// The default data directories that have been unused since this start began a new one, which the operator may not
    /// have chosen: another port, or the `dir` of a `redis.conf`, leads away from the data.
    neighbours: Mutex<BTreeSet<PathBuf>>,
    /// The node's client address, for the commands.
    address: String,
    found: Mutex<Findings>,
}

#[derive(Default)]
struct Findings {
    files: Vec<String>,
    databases: Option<String>,
}

impl UnloadedData {
    /// Notes the neighbouring data directories. Nothing is reported before the first [scan](Self::scan), since the
    /// start may yet load Redis's files.
    pub fn new(settings: &Settings, redis_files: RedisFiles, is_first_start: bool, address: &HostPort) -> Arc<Self> {
        let data_dir = PathBuf::from(settings.get(setting!("data-dir")));
        let may_be_unintended = is_first_start && (!settings.has_data_dir() || settings.has_redis_defaults());
        let parent = std::env::current_dir().ok().filter(|_| may_be_unintended);
        let unloaded = Self {
            redis_files,
            data_dir,
            neighbours: Mutex::new(parent.map(|parent| list(&parent)).unwrap_or_default()),
            address: address.to_string(),
            found: Mutex::default(),
        };
        unloaded.other_default_directories();
        Arc::new(unloaded)
    }

    /// One sentence for each finding.
    pub fn warnings(&self) -> Vec<String> {
        let found = self.found.lock();
        found.files.iter().chain(&found.databases).cloned().collect()
    }

    /// Scans again and again, until the task is dropped.
    pub async fn watch(self: Arc<Self>) {
        loop {
            clock::next_timer_tick(PERIOD).await;
            let unloaded = Arc::clone(&self);
            let _ = tokio::task::spawn_blocking(move || unloaded.scan()).await;
        }
    }

    /// Looks for files, and logs those that are new.
    pub fn scan(&self) {
        let redis = self.redis_files.present().into_iter().map(|path| self.describe(&path));
        let is_set_aside = |path: &PathBuf| name_of(path).contains(".unread") && has_content(path);
        let set_aside = list(&self.data_dir).into_iter().filter(is_set_aside).map(|path| self.describe(&path));
        let mut files: Vec<String> = redis.chain(self.other_default_directories()).chain(set_aside).collect();
        if files.len() > NAMED_MAX {
            let more = files.drain(NAMED_MAX..).count();
            files.push(format!("{more} more files in or beside {} are not loaded", shown(&self.data_dir)));
        }
        let before = std::mem::replace(&mut self.found.lock().files, files.clone());
        files.iter().filter(|text| !before.contains(text)).for_each(|text| tracing::warn!("{text}"));
    }

    /// Records the highest database that has keys here although `databases` ends before it.
    pub fn set_hidden_database(&self, highest: Option<u16>, databases: u16) {
        let text = highest.map(|highest| {
            format!(
                "keys in databases up to {highest} are kept but cannot be selected, since databases is {databases}: restart \
                 the node with `--databases {}`",
                u32::from(highest) + 1
            )
        });
        let mut found = self.found.lock();
        if let Some(text) = text.as_ref().filter(|_| found.databases != text) {
            tracing::warn!("{text}");
        }
        found.databases = text;
    }

    fn describe(&self, path: &Path) -> String {
        let (file, address) = (shown(path), &self.address);
        if let Some(load) = superseding_load(path) {
            return format!(
                "{file} is not updated any more: {load}. A backup script that copies it saves old data, so use \
                 `larder backup`. Move it away to end this warning"
            );
        }
        let name = name_of(path);
        let advice = if is_checkpoint(path) {
            format!("`larder restore {file} --node {address}` loads this checkpoint")
        } else if !name.contains(".unread") {
            format!("`larder import {file} --node {address}` loads it")
        } else if name.starts_with(FILE_NAME) {
            "it is a checkpoint with a damaged header, which no command loads".to_owned()
        } else {
            "it was set aside from the write-ahead log, and no command loads it".to_owned()
        };
        format!("{file} is not loaded: {advice}. Move it away to end this warning")
    }

    /// The default data directories that have data, and have had no running node since this one started.
    fn other_default_directories(&self) -> Vec<String> {
        let is_other = |path: &PathBuf| {
            let has_port =
                name_of(path).strip_prefix(DEFAULT_DIRECTORY).is_some_and(|port| port.parse::<u16>().is_ok());
            let is_own = self.data_dir.canonicalize().is_ok_and(|own| own == *path);
            has_port && !is_own && has_data(path) && !is_locked(&path.join("lock"))
        };
        let describe = |path: &PathBuf| {
            let other = shown(path);
            format!(
                "{other}, the data directory of an earlier start, is not loaded: this node has begun a new one. \
                 `larder serve --data-dir {other}` starts with its data"
            )
        };
        let mut neighbours = self.neighbours.lock();
        neighbours.retain(is_other);
        neighbours.iter().map(describe).collect()
    }
}

/// Whether a data directory has a checkpoint or a write-ahead log.
pub fn has_data(data_dir: &Path) -> bool {
    data_dir.join(FILE_NAME).exists() || segments(data_dir).is_ok_and(|log| !log.is_empty())
}

fn name_of(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// The entries of a directory, sorted.
fn list(directory: &Path) -> BTreeSet<PathBuf> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

/// Whether a process has locked the file. Trying the lock instead could make a node fail that is just starting there.
fn is_locked(path: &Path) -> bool {
    let (Ok(file), Ok(locks)) = (fs::metadata(path), fs::read_to_string("/proc/locks")) else { return false };
    let inode = format!(":{} ", file.ino());
    locks.lines().any(|line| line.contains("FLOCK") && line.contains(&inode))
}
