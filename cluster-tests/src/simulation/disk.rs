//! What a node saves and logs. The files are real; when they are written is up to virtual time. A process that is killed loses what
//! waits to be written.

use super::network::{below, chance};
use super::runtime::{Sim, boot_ns, ms, sleep, spawn, world};
use larder::cluster::directory::DirectoryState;
use larder::cluster::keeping::Pace;
use larder::cluster::member::Member;
use larder::cluster::recovery;
use larder::journal::{Journal, SyncMode, segments};
use larder::partition::Unsaved;
use larder::saves::FILE_NAME;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tempfile::TempDir;

/// The data directory of a machine.
#[derive(Debug)]
pub struct Disk {
    directory: TempDir,
    is_full: AtomicBool,
}

/// What was in a data directory.
pub struct Backup(BTreeMap<PathBuf, Vec<u8>>);

/// What can happen to the files of a node that is off.
#[derive(Debug, Clone, Copy)]
pub enum Harm {
    /// The end of a file is gone.
    Torn(Victim),
    /// A byte of a file is another one.
    Damaged(Victim),
    Missing(Victim),
    /// All files are those of a backup.
    Older,
}

#[derive(Debug, Clone, Copy)]
pub enum Victim {
    Items,
    /// One of its files.
    Log,
}

impl Harm {
    pub fn draw() -> Self {
        let victim = if chance(500) { Victim::Items } else { Victim::Log };
        [Self::Torn(victim), Self::Damaged(victim), Self::Missing(victim), Self::Older][below(4) as usize]
    }
}

impl Disk {
    pub fn new() -> Self {
        // In memory, if there is such a place: each log is synced when it begins.
        let memory = Path::new("/dev/shm");
        let directory = if memory.is_dir() { tempfile::tempdir_in(memory) } else { tempfile::tempdir() };
        Self { directory: directory.expect("a directory"), is_full: AtomicBool::new(false) }
    }

    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    /// While it is full, nothing is logged or saved.
    pub fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Relaxed)
    }

    pub fn set_full(&self, is_full: bool) {
        self.is_full.store(is_full, Ordering::Relaxed);
    }

    /// The files that a node reads when it starts.
    pub fn backup(&self) -> Backup {
        let log = segments(self.path()).expect("the disk works").into_iter().map(|segment| segment.path);
        let paths = log.chain([self.path().join(FILE_NAME)]);
        Backup(paths.filter_map(|path| Some((path.clone(), fs::read(path).ok()?))).collect())
    }

    pub fn suffer(&self, harm: Harm, earlier: &Backup) {
        let Backup(mut files) = self.backup();
        files.keys().for_each(|path| fs::remove_file(path).expect("the disk works"));
        // Where a file is hit is drawn without its length: that depends on more than the seed.
        let (which, place) = (below(1000) as usize, below(1000) as usize);
        let chosen = |victim| {
            let is_meant = |path: &&PathBuf| path.ends_with(FILE_NAME) == matches!(victim, Victim::Items);
            let paths: Vec<&PathBuf> = files.keys().filter(is_meant).collect();
            paths.get(which % paths.len().max(1)).map(|path| (*path).clone())
        };
        match harm {
            Harm::Older => files.clone_from(&earlier.0),
            Harm::Missing(victim) => drop(chosen(victim).and_then(|path| files.remove(&path))),
            Harm::Torn(victim) => {
                if let Some(bytes) = chosen(victim).and_then(|path| files.get_mut(&path)) {
                    bytes.truncate(bytes.len() * place / 1000);
                }
            }
            Harm::Damaged(victim) => {
                if let Some(bytes) = chosen(victim).and_then(|path| files.get_mut(&path)) {
                    let at = bytes.len() * place / 1000;
                    bytes.get_mut(at).into_iter().for_each(|byte| *byte ^= 0x55);
                }
            }
        }
        files.iter().for_each(|(path, bytes)| fs::write(path, bytes).expect("the disk works"));
    }
}

/// Gives a node that starts what it had saved, and a log. Runs in the node's own process.
pub fn attach(member: &Arc<Member<Sim>>, state: &DirectoryState, disk: &Arc<Disk>, is_member: bool) {
    let directory = disk.path();
    let cluster = state.cluster.as_ref().expect("a registered node has a cluster");
    let open = |path: &Path| Journal::open_unattended(path, SyncMode::Never).map(Some);
    let found =
        recovery::find(directory, (&cluster.id, &cluster.settings), (false, is_member), world(), &Arc::default(), open);
    let (kept, journal) = found.expect("the disk works");
    let log = Arc::clone(journal.as_ref().expect("it was begun"));
    member.copies.set_kept(Arc::new(kept), journal);
    spawn(save(Arc::clone(member), Arc::clone(disk)));
    let disk = Arc::clone(disk);
    spawn(async move {
        loop {
            sleep(Duration::from_micros(below(10_000))).await;
            match disk.is_full() {
                true => log.fullness().store(true, Ordering::Relaxed),
                false => drop(log.write()),
            }
        }
    });
}

/// Saves the items now and then, as `app::saving` does.
async fn save(member: Arc<Member<Sim>>, disk: Arc<Disk>) {
    // A node with many items takes long to save them.
    let (mut next_ns, pause_ms_max) = (0, if chance(500) { 50 } else { 1000 });
    loop {
        sleep(ms(20 + below(pause_ms_max))).await;
        let has_gaps = member.copies.journal().is_some_and(|log| log.has_gaps());
        if disk.is_full() || !has_gaps && boot_ns() < next_ns {
            continue;
        }
        next_ns = boot_ns() + below(3_000_000_000);
        // Saving waits for copies that are busy, and nothing else goes on meanwhile.
        let is_busy = |unsaved| unsaved == Unsaved::Busy;
        let partitions = member.routes.partitions();
        if partitions.iter().any(|partition| partition.view_to_save(false).err().is_some_and(is_busy)) {
            continue;
        }
        let held = partitions.iter().filter(|partition| partition.view_to_save(false).is_ok());
        let layouts: BTreeSet<_> = held.map(|partition| partition.lock().keyspace.layout()).collect();
        if layouts.len() <= 1 {
            member.copies.save(disk.path(), &member.directory.state(), Pace::Fast).expect("the disk works");
        }
    }
}
