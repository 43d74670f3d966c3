//! A node's checkpoint and WAL. The files are real, but virtual time decides when they are written. A killed process
//! loses its pending writes.

use super::judge::{Event, Judge};
use super::network::{below, chance};
use super::node::Node;
use super::runtime::{Sim, boot_ns, current, env, ms, sleep, spawn};
use larder_base::ids::{NodeNo, PartitionId};
use larder_cluster::disks::CheckpointUrgency;
use larder_cluster::member::Member;
use larder_cluster::replicas::checkpoint::epoch_of_keys;
use larder_cluster::replicas::recovery::inspection::{Inspection, OpenParams};
use larder_metadata::MetadataState;
use larder_persist::checkpoint::{CheckpointFile, FILE_NAME};
use larder_persist::wal::{SyncMode, segments};
use larder_replication::partition::{Partition, Role};
use larder_replication::persistence_hooks::checkpoint_reader::CheckpointObstacle;
use parking_lot::Mutex;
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
    metadata: TempDir,
    pub persistence: Persistence,
    /// Whether the restart marker is lost whenever a process ends.
    loses_marker: bool,
    is_full: AtomicBool,
    /// Whether the WAL's preallocated space lasts while the disk is full.
    has_reserve: AtomicBool,
    /// The true time at which `is_full` last changed.
    space_changed_ns: Mutex<Option<u64>>,
    /// Whether each write of the WAL takes long.
    is_slow: AtomicBool,
    /// Whether periodic checkpoints do not finish.
    is_stalled: AtomicBool,
    /// Whether the node reaches no save point, and writes only the checkpoints that it is asked for.
    is_resting: AtomicBool,
    /// Whether a clean shutdown has written the checkpoint, and no node has used the disk since.
    is_clean: AtomicBool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Persistence {
    /// The default of a node.
    Checkpoints,
    /// Checkpoints and a write-ahead log, which survives a process crash.
    Log,
    /// Checkpoints and a synced WAL, which also survives a power cut.
    SyncedLog,
}

const MARKER_FILE: &str = "restart.json";
/// Position of the format version in a segment header.
const FORMAT_AT: usize = 7;
/// Position of the kernel's boot id in a segment header.
const BOOT_ID: std::ops::Range<usize> = 9..25;

/// The saved contents of a data directory.
pub struct Backup(BTreeMap<PathBuf, Vec<u8>>);

/// Damage to the files of a node that is off.
#[derive(Debug, Clone, Copy)]
pub enum DiskDamage {
    /// A file is truncated.
    Torn(Victim),
    /// One byte of a file is corrupted.
    Damaged(Victim),
    Missing(Victim),
    /// All files are replaced by a backup.
    Older,
}

#[derive(Debug, Clone, Copy)]
pub enum Victim {
    Items,
    /// One of the WAL's files.
    Log,
}

impl DiskDamage {
    pub fn draw() -> Self {
        let victim = if chance(500) { Victim::Items } else { Victim::Log };
        [Self::Torn(victim), Self::Damaged(victim), Self::Missing(victim), Self::Older][below(4) as usize]
    }
}

impl Disk {
    pub fn new(persistence: Persistence, loses_marker: bool) -> Self {
        // Prefer a tmpfs, because each WAL is synced when it is created.
        let memory = Path::new("/dev/shm");
        let metadata = if memory.is_dir() { tempfile::tempdir_in(memory) } else { tempfile::tempdir() };
        let metadata = metadata.expect("a directory");
        Self {
            metadata,
            persistence,
            loses_marker,
            is_full: false.into(),
            has_reserve: false.into(),
            space_changed_ns: Mutex::default(),
            is_slow: false.into(),
            is_stalled: false.into(),
            is_resting: false.into(),
            is_clean: false.into(),
        }
    }

    pub fn path(&self) -> &Path {
        self.metadata.path()
    }

    /// Whether the disk is full, so that checkpoints fail, and WAL writes beyond the preallocated space.
    pub fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Relaxed)
    }

    pub fn set_full(&self, is_full: bool) {
        self.is_full.store(is_full, Ordering::Relaxed);
        self.has_reserve.store(is_full && chance(500), Ordering::Relaxed);
        *self.space_changed_ns.lock() = Some(current().now_ns());
    }

    /// Whether leaders may refuse writes because of this disk. They learn of free space with the next heartbeats.
    pub fn counts_as_full(&self) -> bool {
        const NOTICED_NS: u64 = 500_000_000;
        self.is_full() || self.space_changed_ns.lock().is_some_and(|at_ns| current().now_ns() < at_ns + NOTICED_NS)
    }

    pub fn set_slow(&self, is_slow: bool) {
        self.is_slow.store(is_slow, Ordering::Relaxed);
    }

    pub fn stall_checkpoints(&self, is_stalled: bool) {
        self.is_stalled.store(is_stalled, Ordering::Relaxed);
    }

    pub fn end_save_points(&self) {
        self.is_resting.store(true, Ordering::Relaxed);
    }

    /// Writes a checkpoint of a node that [`can_save`].
    pub fn save(&self, member: &Member<Sim>) {
        member
            .replicas
            .save(self.path(), &member.metadata.state(), CheckpointUrgency::Fast, None)
            .expect("the disk works");
    }

    /// The files that a node reads when it starts.
    pub fn backup(&self) -> Backup {
        let log = segments(self.path()).expect("the disk works").into_iter().map(|segment| segment.path);
        let paths = log.chain([self.path().join(FILE_NAME)]);
        Backup(paths.filter_map(|path| Some((path.clone(), fs::read(path).ok()?))).collect())
    }

    /// All files.
    pub fn image(&self) -> Backup {
        let paths = fs::read_dir(self.path()).expect("the disk works").map(|entry| entry.expect("it works").path());
        Backup(paths.filter_map(|path| Some((path.clone(), fs::read(path).ok()?))).collect())
    }

    /// Another disk with the same files.
    pub fn copy(&self) -> Self {
        let copy = Self::new(self.persistence, self.loses_marker);
        for (path, bytes) in self.image().0 {
            fs::write(copy.path().join(path.file_name().expect("it is a file")), bytes).expect("the disk works");
        }
        copy.is_clean.store(self.is_clean.load(Ordering::Relaxed), Ordering::Relaxed);
        copy
    }

    pub fn restore(&self, image: &Backup) {
        self.image().0.keys().for_each(|path| fs::remove_file(path).expect("the disk works"));
        image.0.iter().for_each(|(path, bytes)| fs::write(path, bytes).expect("the disk works"));
    }

    /// The machine reboots after its node has ended. Returns whether that costs the replicas their state.
    pub fn lose_power(&self) -> bool {
        let is_unsynced = self.persistence == Persistence::Log && !self.is_clean.load(Ordering::Relaxed);
        let (log, lost_permille) = (segments(self.path()).expect("the disk works"), below(500) as usize);
        for segment in &log {
            let mut bytes = fs::read(&segment.path).expect("the disk works");
            bytes.get_mut(BOOT_ID).into_iter().for_each(|id| id.fill(0xab));
            if is_unsynced && Some(segment) == log.last() {
                bytes.truncate(bytes.len() - bytes.len().saturating_sub(BOOT_ID.end) * lost_permille / 1000);
            }
            fs::write(&segment.path, bytes).expect("the disk works");
        }
        is_unsynced
    }

    /// Stops the node's replicas and writes its last checkpoint, as `app::ending` does. Runs in the node's own process.
    pub async fn shut_down(&self, member: &Member<Sim>) {
        member.stop_replicas().await;
        member.messages.stop().await;
        // A snapshot may still be on its way.
        let partitions = member.routes.partitions();
        while partitions
            .iter()
            .any(|partition| partition.open_checkpoint_reader(true).err() == Some(CheckpointObstacle::Busy))
        {
            sleep(ms(10)).await;
        }
        if !self.is_full() {
            member
                .replicas
                .save(self.path(), &member.metadata.state(), CheckpointUrgency::Last, None)
                .expect("the disk works");
            self.is_clean.store(true, Ordering::Relaxed);
        }
    }

    /// Reports to the judge which replica states are on this disk now that its process has ended. There is no `node` if
    /// it was still starting.
    pub fn note_end(&self, no: NodeNo, node: Option<&Node>, judge: &Judge) {
        if self.loses_marker {
            let _ = fs::remove_file(self.path().join(MARKER_FILE));
            return judge.on_event(&Event::StateLost(no));
        }
        let Some(Member { replicas, routes, metadata, .. }) = node.map(|node| &*node.member) else { return };
        let is_clean = self.is_clean.load(Ordering::Relaxed);
        if self.persistence == Persistence::Checkpoints && !is_clean {
            return judge.on_event(&Event::StateLost(no));
        }
        let mut ended = Vec::new();
        for partition in routes.partitions().iter() {
            let (id, group) = (partition.id(), replicas.group(partition.id()));
            let state = partition.lock();
            let is_solo = state.role == Role::Solo || state.is_stopped_solo;
            let generation = match &group {
                Some(group) => group.generation(),
                None if is_solo => metadata.state().partitions[id.index()].generation,
                None => continue,
            };
            // A replica's log is truncated before a snapshot is installed, and one that awaits a resync has items that
            // match no log.
            let is_between = group
                .zip(state.applied())
                .is_some_and(|(group, last)| group.capture(last, Default::default(), false).is_none());
            let is_diverged = state.speculative_entry().is_some_and(|speculative| speculative.leader_id.term == 0);
            let is_unsaved = replicas.wal().is_some_and(|log| log.has_gap(id));
            // The record that begins a generation may still be pending. Every write comes after it in the WAL.
            let is_unwritten = replicas.wal().is_some()
                && state.applied().is_some_and(|last| last.index == 1)
                && !self.has_partition(id);
            let has_items = (is_solo || state.applied().is_some()) && !is_unwritten;
            ended.push((
                (id, generation, replicas.replica(id)),
                has_items && !is_between && !is_diverged && !is_unsaved,
            ));
        }
        judge.on_event(&Event::Ended(&ended));
    }

    /// Whether the checkpoint or the WAL has anything of a partition.
    fn has_partition(&self, id: PartitionId) -> bool {
        let checkpoint = CheckpointFile::open(&self.path().join(FILE_NAME)).ok().flatten();
        let log = segments(self.path()).expect("the disk works");
        let mut records = log.iter().flat_map(|segment| segment.records().expect("the disk works"));
        checkpoint.is_some_and(|file| file.section(id).is_some())
            || records.any(|record| record.expect("the disk works").partition == id)
    }

    pub fn suffer(&self, harm: DiskDamage, earlier: &Backup) {
        let Backup(mut files) = self.backup();
        files.keys().for_each(|path| fs::remove_file(path).expect("the disk works"));
        // The position of the damage is drawn independently of the file's length, which depends on more than the seed.
        let (which, place) = (below(1000) as usize, below(1000) as usize);
        let chosen = |victim| {
            let is_meant = |path: &&PathBuf| path.ends_with(FILE_NAME) == matches!(victim, Victim::Items);
            let paths: Vec<&PathBuf> = files.keys().filter(is_meant).collect();
            paths.get(which % paths.len().max(1)).map(|path| (*path).clone())
        };
        match harm {
            DiskDamage::Older => files.clone_from(&earlier.0),
            DiskDamage::Missing(victim) => drop(chosen(victim).and_then(|path| files.remove(&path))),
            DiskDamage::Torn(victim) => {
                if let Some(bytes) = chosen(victim).and_then(|path| files.get_mut(&path)) {
                    bytes.truncate(bytes.len() * place / 1000);
                }
            }
            DiskDamage::Damaged(victim) => {
                if let Some(bytes) = chosen(victim).and_then(|path| files.get_mut(&path)) {
                    let at = bytes.len() * place / 1000;
                    // A node takes such a file for that of a later version, and does not start without an operator.
                    let at = if at == FORMAT_AT { at - 1 } else { at };
                    bytes.get_mut(at).into_iter().for_each(|byte| *byte ^= 0x55);
                }
            }
        }
        files.iter().for_each(|(path, bytes)| fs::write(path, bytes).expect("the disk works"));
    }
}

/// Recovers a starting node from its disk and attaches a WAL. Runs in the node's own process.
pub fn attach(member: &Arc<Member<Sim>>, state: &MetadataState, disk: &Arc<Disk>, inspection: Inspection) {
    let log = match disk.persistence {
        Persistence::Checkpoints => None,
        Persistence::Log => Some((SyncMode::Never, false)),
        Persistence::SyncedLog => Some((SyncMode::Always, false)),
    };
    let opening = OpenParams {
        state,
        me: member.me,
        is_alone: false,
        log,
        env: env(),
        progress: Arc::default(),
        compressor: Arc::clone(&member.budget.compressor),
        limit_bytes: 0,
    };
    let (stored, wal) = inspection.open(opening).expect("the disk works");
    disk.is_clean.store(false, Ordering::Relaxed);
    member.replicas.set_persistence(disk.path(), Arc::new(stored), wal.clone());
    member.replicas.set_checkpoints_at_stop(true);
    spawn(save(Arc::clone(member), Arc::clone(disk)));
    let Some(log) = wal else { return };
    let disk = Arc::clone(disk);
    spawn(async move {
        loop {
            let longest_us = if disk.is_slow.load(Ordering::Relaxed) { 200_000 } else { 10_000 };
            sleep(Duration::from_micros(below(longest_us))).await;
            // The writes that solo partitions have admitted always fit. Otherwise reads would show what a crash loses,
            // as the guarantees state for file systems that cannot preallocate.
            let has_admitted = !log.is_full() && log.has_buffered();
            let is_stalled = disk.is_full() && !disk.has_reserve.load(Ordering::Relaxed) && !has_admitted;
            log.set_stalled(is_stalled);
            if !is_stalled {
                log.write();
            }
            if disk.is_full() {
                log.full_flag().store(true, Ordering::Relaxed);
            }
        }
    });
}

/// Writes checkpoints periodically, as `checkpointer` does.
async fn save(member: Arc<Member<Sim>>, disk: Arc<Disk>) {
    // A node with many items takes long to save them.
    let (mut next_ns, pause_ms_max) = (0, if chance(500) { 50 } else { 1000 });
    loop {
        sleep(ms(20 + below(pause_ms_max))).await;
        let has_gaps = member.replicas.wal().is_some_and(|log| log.has_gaps());
        let is_blocked = disk.is_full() || disk.is_stalled.load(Ordering::Relaxed);
        let is_due = !disk.is_resting.load(Ordering::Relaxed) && boot_ns() >= next_ns;
        if is_blocked || !(has_gaps || is_due || member.replicas.retention.request().is_some()) {
            continue;
        }
        next_ns = boot_ns() + below(3_000_000_000);
        if can_save(&member) {
            disk.save(&member);
        }
    }
}

/// Whether a checkpoint would not have to wait for a replica. Nothing else could run meanwhile.
pub fn can_save(member: &Member<Sim>) -> bool {
    let partitions = member.routes.partitions();
    let obstacle = |partition: &Arc<Partition>| member.replicas.open_reader(partition.id(), false).err();
    let is_busy = |it: &Arc<Partition>| it.is_loading() || obstacle(it) == Some(CheckpointObstacle::Busy);
    let held = partitions.initial().iter().filter(|partition| obstacle(partition).is_none());
    let map_epochs: BTreeSet<_> = held.map(|partition| epoch_of_keys(partition.lock().keyspace.shape())).collect();
    !member.replicas.is_stopped() && !partitions.iter().any(is_busy) && map_epochs.len() <= 1
}
