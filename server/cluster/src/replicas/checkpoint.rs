//! Writes the checkpoint of this node's replicas.

use super::cut::Cut;
use super::manager::ReplicaManager;
use crate::disks::{CheckpointUrgency, own_checkpoint};
use bytes::BytesMut;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{PartitionId, ReplicaId};
use larder_base::map_epoch::PartitionMapEpoch;
use larder_base::planted::{Bug, planted};
use larder_keyspace::{Extent, KeyspaceShape};
use larder_metadata::MetadataState;
use larder_persist::checkpoint::{
    Adoption, CheckpointError, CheckpointFile, CheckpointWriter, FILE_NAME, Metadata, Position, RaftPart, Section,
    StartupCheckpoint,
};
use larder_persist::restart_marker::Marker;
use larder_persist::wal::{Wal, remove, segments};
use larder_replication::partition::{Partition, Role, SnapshotReader, export};
use larder_replication::persistence_hooks::checkpoint_reader::{
    CheckpointObstacle, CheckpointReader, ReaderPurpose, open_solo_readers,
};
use larder_replication::persistence_hooks::raft_state::RaftState;
use larder_replication::persistence_hooks::recorder::progress;
use openraft::AsyncRuntime;
use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Bytes read from a replica per hold of its lock.
const PART_BYTES: usize = 64 * 1024;
/// Maximum size of the old versions retained for items that change during a checkpoint. Beyond it, the checkpoint
/// fails.
const BACKLOG_BYTES_MAX: usize = 1 << 30;
/// While the retained versions of a partition exceed this, the checkpoint is not throttled. Nor is it while the readers
/// of all hold this fraction of `maxmemory`.
const BACKLOG_BYTES_GENTLE: usize = 8 << 20;
const LIMIT_DIVISOR_GENTLE: usize = 128;
/// Ratio of pause to work in a background checkpoint, unless the replica is needed for a snapshot transfer. Time spent
/// waiting for the disk is added to the pause.
const RESTS: u32 = 12;
/// Longest pause. A step that took very long was waiting for the lock, not working.
const REST_MAX: Duration = Duration::from_millis(100);
/// Interval at which a busy replica is polled, and how long to wait for it.
const POLL_PERIOD: Duration = Duration::from_millis(10);
const BUSY_MAX: Duration = Duration::from_secs(600);
const BUSY_AT_END_MAX: Duration = Duration::from_secs(2);
/// How long a background checkpoint waits for a throttled snapshot transfer before it asks the transfer to speed up.
const GENTLE_WAIT: Duration = Duration::from_secs(60);
/// Maximum number of attempts if the mode changes during the checkpoint, or its readers are revoked.
const ATTEMPTS: usize = 10;
/// Later attempts read one partition at a time, which retains fewer old versions.
const ATTEMPTS_TOGETHER: usize = 3;
/// How long a single node waits for an instant at which no transaction is half applied.
const STRICT_WAIT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy)]
pub struct WrittenCheckpoint {
    pub bytes: u64,
    /// Whether all its replicas are those of one [`Cut`].
    pub is_coordinated: bool,
}

/// A replica whose snapshot reader is open.
pub(crate) struct OpenReplica {
    pub id: PartitionId,
    pub position: Position,
    raft: Option<RaftState>,
    reader: SnapshotReader,
}

/// The epoch by which a replica has its keys. A closed one still has those from before the merge.
pub fn epoch_of_keys(shape: KeyspaceShape) -> PartitionMapEpoch {
    if shape.extent == Extent::Closed { shape.map_epoch.before() } else { shape.map_epoch }
}

/// Whether a backup has the partition's snapshot reader, and keeps it. Only a background checkpoint waits for that.
fn waits_for_backup(partition: &Partition, urgency: CheckpointUrgency) -> bool {
    let mut state = partition.lock();
    if urgency != CheckpointUrgency::Gentle {
        export::close(&mut state);
    }
    export::is_open(&state)
}

impl<RT: AsyncRuntime> ReplicaManager<RT> {
    /// Sets the state found in `data_dir` at startup, and the write-ahead log for new changes.
    pub fn set_persistence(&self, data_dir: &Path, stored: Arc<StartupCheckpoint>, wal: Option<Arc<Wal>>) {
        if let Some(cluster) = self.routes.metadata().and_then(|metadata| metadata.state().cluster.clone()) {
            self.retention.open(data_dir, &cluster);
        }
        let _ = self.startup_checkpoint.set(stored);
        if let Some(wal) = wal {
            self.routes.set_wal(&wal);
            let _ = self.host.wal.set(wal);
        }
    }

    /// This node's write-ahead log, if it has one.
    pub fn wal(&self) -> Option<&Arc<Wal>> {
        self.host.wal.get()
    }

    pub fn startup_checkpoint(&self) -> Option<&Arc<StartupCheckpoint>> {
        self.startup_checkpoint.get()
    }

    /// The log position of each partition that this node can load from disk; `None` if not known yet.
    pub(crate) fn disk_positions(&self) -> Option<Vec<(PartitionId, Position)>> {
        self.startup_checkpoint.get().map_or(Some(Vec::new()), |stored| stored.positions(self.host.env.work))
    }

    /// Sets whether nodes write a checkpoint at shutdown.
    pub fn set_checkpoints_at_stop(&self, checkpoints: bool) {
        self.retention.set_saves(checkpoints);
    }

    /// Sets whether a background checkpoint must abort with [`CheckpointError::Superseded`].
    pub fn set_aborts_checkpoint(&self, gives_way: bool) {
        self.aborts_checkpoint.store(gives_way, Ordering::Relaxed);
    }

    fn check_not_aborted(&self, urgency: CheckpointUrgency) -> Result<(), CheckpointError> {
        if urgency == CheckpointUrgency::Gentle && self.aborts_checkpoint.load(Ordering::Relaxed) {
            Err(CheckpointError::Superseded)
        } else {
            Ok(())
        }
    }

    /// Writes a checkpoint of all replicas into `data_dir`. Those of `cut` are open already.
    /// Blocks, so it must not run on a core.
    pub fn save(
        &self,
        data_dir: &Path,
        state: &MetadataState,
        urgency: CheckpointUrgency,
        cut: Option<Cut>,
    ) -> Result<WrittenCheckpoint, CheckpointError> {
        self.retention.while_saving(|| self.write_checkpoint(data_dir, state, urgency, cut))
    }

    fn write_checkpoint(
        &self,
        data_dir: &Path,
        state: &MetadataState,
        urgency: CheckpointUrgency,
        mut cut: Option<Cut>,
    ) -> Result<WrittenCheckpoint, CheckpointError> {
        let path = data_dir.join(FILE_NAME);
        let cluster = state.cluster.as_ref().map(|cluster| cluster.id).unwrap_or_default();
        let previous = own_checkpoint(data_dir, cluster)?.filter(|_| state.level >= FeatureLevel::SAVED_KEYS);
        for attempt in 0..ATTEMPTS {
            let mut writer = CheckpointWriter::create(&path, cluster)?;
            let changes = self.host.wal.get().map(|wal| WalPrefix::begin(wal, self.cells().len())).transpose();
            let changes = changes.map_err(|source| CheckpointError::Io { path: path.clone(), source })?;
            writer.set_log_from(changes.as_ref().map_or(0, |changes| changes.next));
            writer.set_metadata(saved_metadata(state));
            if urgency == CheckpointUrgency::Gentle {
                writer.be_gentle();
            }
            let cut_replicas = cut.as_ref().map(|cut| cut.replicas.len());
            let opened = match cut.take() {
                Some(cut) => cut.replicas,
                // Nothing changes during the last checkpoint.
                None if urgency == CheckpointUrgency::Last || attempt >= ATTEMPTS_TOGETHER => Vec::new(),
                None => self.open_together(urgency)?,
            };
            if !self.save_all(&mut writer, state, previous.as_ref(), urgency, opened.into())? {
                std::thread::sleep(POLL_PERIOD * 10);
                continue;
            }
            if let Some(file) = previous.as_ref().filter(|_| !planted(Bug::MovedKeysAreDropped)) {
                writer.retain(file, self.initial_count(), |section| self.retention.is_released(file, section))?;
            }
            let reach = |section: &Section| {
                let last = section.raft.map_or(section.position.applied, |raft| raft.usable);
                (section.partition, (section.position.generation, last.2))
            };
            let saved = writer.sections().iter().map(reach).collect();
            let held = writer.sections().iter().filter(|it| self.partition(it.partition).role() != Role::Absent);
            let (mut bytes, is_coordinated) = (0, cut_replicas == Some(held.count()));
            let finish = || {
                bytes = writer.finish()?;
                CheckpointFile::open(&path)
            };
            match self.startup_checkpoint.get() {
                Some(stored) => stored.replace(finish)?,
                None => drop(finish()?),
            }
            Adoption::of(data_dir).end();
            match changes {
                Some(changes) => changes.forget(&saved, |id| self.partition(id).last_applied().is_none()),
                // Remove the WAL of an earlier start. If it cannot be listed, the next checkpoint removes it.
                None => remove(segments(data_dir).unwrap_or_default().into_iter()),
            }
            if urgency == CheckpointUrgency::Last {
                let checkpoint = CheckpointFile::open(&path)?.map(|file| file.checksum());
                let marker = Marker::read(data_dir)?.unwrap_or_default();
                Marker { checkpoint, is_clean_shutdown: true, ..marker }.write(data_dir)?;
            }
            return Ok(WrittenCheckpoint { bytes, is_coordinated });
        }
        let source = std::io::Error::other(
            "during every attempt, keys changed faster than the disk took them, or were merged or split",
        );
        Err(CheckpointError::Io { path, source })
    }

    /// Writes all partitions. Returns false if the mode changed meanwhile, so that a key could be missing or
    /// duplicated.
    fn save_all(
        &self,
        writer: &mut CheckpointWriter,
        state: &MetadataState,
        previous: Option<&CheckpointFile>,
        urgency: CheckpointUrgency,
        mut together: VecDeque<OpenReplica>,
    ) -> Result<bool, CheckpointError> {
        let mut shapes = Vec::<(PartitionId, KeyspaceShape)>::new();
        for id in (0..self.cells().len() as u16).map(PartitionId) {
            let opened = match together.pop_front_if(|opened| opened.id == id) {
                None => self.open_one(id, urgency)?,
                opened => opened,
            };
            let earlier = previous.and_then(|file| Some((file, file.section(id)?)));
            // A new replica may not have caught up with its predecessor yet. One that can resume needs its own section.
            let is_behind = |opened: &OpenReplica| {
                let Position { is_final, is_logged, has_gap, .. } = opened.position;
                !(is_final || is_logged || has_gap)
                    && earlier.is_some_and(|(_, section)| section.position.progress() > opened.position.progress())
            };
            let outcome = match opened.filter(|opened| !is_behind(opened)) {
                Some(opened) => self.save_one(writer, opened, &together, urgency)?,
                None => {
                    let is_retained = earlier.is_some_and(|(file, section)| !self.retention.is_released(file, section));
                    self.carry_over_section(writer, state, id, is_retained && !planted(Bug::MovedKeysAreDropped))?;
                    continue;
                }
            };
            match outcome {
                Some(_) if id.0 >= self.initial_count() => {}
                // Replicas that stopped in the middle of a merge or split resume from that point.
                Some(shape)
                    if urgency == CheckpointUrgency::Last
                        || shapes.iter().all(|(_, it)| epoch_of_keys(*it) == epoch_of_keys(shape)) =>
                {
                    shapes.push((id, shape));
                }
                _ => return Ok(false),
            }
        }
        let has_changed =
            |(id, shape): &(PartitionId, KeyspaceShape)| self.partition(*id).lock().keyspace.shape() != *shape;
        Ok(urgency != CheckpointUrgency::Last || !shapes.iter().any(has_changed))
    }

    /// Opens all replicas of a single node at one instant. Returns none on other nodes: followers lag by different
    /// amounts, so only a [`Cut`] makes their states fit together.
    fn open_together(&self, urgency: CheckpointUrgency) -> Result<Vec<OpenReplica>, CheckpointError> {
        let (all, mut begun_at) = (self.routes.partitions(), Instant::now());
        while begun_at.elapsed() < BUSY_MAX {
            self.check_not_aborted(urgency)?;
            let begun: Vec<_> = self.cells().iter().map(|slot| *slot.begun.lock()).collect();
            match open_solo_readers(all, begun_at.elapsed() < STRICT_WAIT) {
                Ok(readers) => {
                    let each = all.iter().zip(begun).zip(readers);
                    let opened = each.map(|((it, begun), reader)| self.describe(it.id(), begun, reader, urgency));
                    return Ok(self.name_cut(opened.flatten().collect(), self.host.env.unix_ms()));
                }
                Err(CheckpointObstacle::Busy) => {
                    if all.iter().filter(|partition| waits_for_backup(partition, urgency)).count() > 0 {
                        begun_at = Instant::now();
                    }
                    std::thread::sleep(POLL_PERIOD);
                }
                Err(CheckpointObstacle::NotHere) => break,
            }
        }
        Ok(Vec::new())
    }

    /// Opens the snapshot reader of a replica. A checkpoint that closes a gap in the WAL does not wait for a merge: the
    /// merge may wait for a lock, the lock for a partition that is rebuilt, and its new voters for this checkpoint.
    pub fn open_reader(&self, id: PartitionId, is_last: bool) -> Result<CheckpointReader, CheckpointObstacle> {
        if is_last || !self.wal().is_some_and(|wal| wal.has_gaps()) {
            return self.partition(id).open_checkpoint_reader(is_last);
        }
        let first = self.partition(PartitionId(0)).lock().keyspace.shape();
        self.partition(id).open_reader_before_merge(first)
    }

    /// Opens a replica. `None` if it is not in memory.
    fn open_one(&self, id: PartitionId, urgency: CheckpointUrgency) -> Result<Option<OpenReplica>, CheckpointError> {
        let mut begun_at = Instant::now();
        let busy_max = if urgency == CheckpointUrgency::Last { BUSY_AT_END_MAX } else { BUSY_MAX };
        loop {
            self.check_not_aborted(urgency)?;
            if waits_for_backup(self.partition(id), urgency) {
                begun_at = Instant::now();
            }
            let begun = *self.slots[id.index()].begun.lock();
            let reader = self.open_reader(id, urgency == CheckpointUrgency::Last);
            match reader.and_then(|reader| self.describe(id, begun, reader, urgency).ok_or(CheckpointObstacle::Busy)) {
                Ok(opened) => return Ok(Some(opened)),
                Err(why)
                    if (why == CheckpointObstacle::Busy || self.is_beginning(id)) && begun_at.elapsed() < busy_max =>
                {
                    if urgency != CheckpointUrgency::Gentle || begun_at.elapsed() > GENTLE_WAIT {
                        self.partition(id).request_reader(ReaderPurpose::Saving);
                    }
                    std::thread::sleep(POLL_PERIOD);
                }
                Err(CheckpointObstacle::Busy) => {
                    // This checkpoint lacks the replica, and so must not close its gap.
                    self.wal().filter(|wal| wal.has_gap(id)).inspect(|wal| wal.note_gap(id));
                    return Ok(None);
                }
                Err(CheckpointObstacle::NotHere) => return Ok(None),
            }
        }
    }

    /// Adds the position and the Raft state to a reader that was just opened. `None` if the replica is no longer the
    /// one that had `begun` before.
    pub(crate) fn describe(
        &self,
        id: PartitionId,
        begun: Option<(u32, ReplicaId)>,
        (applied, reader): CheckpointReader,
        urgency: CheckpointUrgency,
    ) -> Option<OpenReplica> {
        let (generation, replica) = begun.filter(|_| *self.slots[id.index()].begun.lock() == begun)?;
        self.startup_checkpoint().inspect(|stored| stored.outlive(id));
        let is_final = urgency == CheckpointUrgency::Last;
        let group = self.group(id).filter(|group| (group.generation(), group.replica()) == (generation, replica));
        let captured =
            group.zip(applied).map(|(group, last)| group.capture(last, reader.membership().clone(), is_final));
        // Otherwise a snapshot is about to replace the items, and another checkpoint has to follow.
        let is_complete = captured.as_ref().is_none_or(Option::is_some);
        self.wal().filter(|_| !is_complete).inspect(|wal| wal.note_gap(id));
        let mut raft = captured.flatten();
        if let Some(raft) = raft.as_mut().filter(|_| is_final && planted(Bug::TailIsNotStored)) {
            raft.entries.retain(|entry| entry.log_id <= raft.applied);
        }
        let position = Position {
            map_epoch: reader.shape().map_epoch,
            generation,
            applied: progress(generation, applied).1,
            saved_ms: self.host.env.unix_ms(),
            is_final: is_final && is_complete,
            is_logged: self.wal().is_some() && is_complete,
            has_gap: !is_complete,
            ..Position::default()
        };
        reader.release_log();
        Some(OpenReplica { id, position, raft, reader })
    }

    /// Writes a replica, while the readers of the `waiting` ones are open, too. Returns its shape; `None` if keys were
    /// merged or split meanwhile.
    fn save_one(
        &self,
        writer: &mut CheckpointWriter,
        OpenReplica { id, position, raft, mut reader }: OpenReplica,
        waiting: &VecDeque<OpenReplica>,
        urgency: CheckpointUrgency,
    ) -> Result<Option<KeyspaceShape>, CheckpointError> {
        let open = || waiting.iter().map(|it| it.id).chain([id]).map(|id| self.partition(id));
        let replica = SectionHeader { id, position, raft: raft.as_ref() };
        let is_whole = write_replica(writer, replica, &mut reader, |work, waited| {
            let (limit, mut held_bytes) = (self.host.budget.limit_bytes(), 0);
            let is_small = |partition: &Arc<Partition>| {
                let state = partition.lock();
                held_bytes += state.keyspace.snapshot_reader_bytes();
                state.keyspace.snapshot_backlog_bytes() < BACKLOG_BYTES_GENTLE
                    && (limit == 0 || held_bytes < limit / LIMIT_DIVISOR_GENTLE)
            };
            let is_gentle = urgency == CheckpointUrgency::Gentle;
            let is_requested = open().any(|partition| partition.is_reader_requested(ReaderPurpose::Sending));
            // Never twice in a row, so that a node that resyncs again and again cannot prevent all checkpoints.
            if is_gentle && is_requested && !self.retention.was_superseded() {
                return Err(CheckpointError::Superseded);
            }
            if is_gentle && open().all(is_small) {
                std::thread::sleep((work * if is_requested { 1 } else { RESTS } + waited).min(REST_MAX));
            }
            self.check_not_aborted(urgency)
        })?;
        Ok(is_whole.then(|| reader.shape()))
    }

    /// Whether a partition is about to start with items that exist nowhere else.
    fn is_beginning(&self, id: PartitionId) -> bool {
        self.startup_checkpoint.get().is_some_and(|stored| stored.is_lent(id))
    }

    /// Carries over the previous checkpoint's section of a partition that has no data in memory, if it `is_retained`,
    /// or if it is assigned to this node: it may not be loaded yet.
    fn carry_over_section(
        &self,
        writer: &mut CheckpointWriter,
        state: &MetadataState,
        id: PartitionId,
        is_retained: bool,
    ) -> Result<(), CheckpointError> {
        let me = self.me.node;
        if self.partition(id).last_applied().is_some() {
            self.startup_checkpoint().inspect(|stored| stored.outlive(id));
        }
        let should_be_here = |record: &larder_metadata::PartitionRecord| {
            record.voters.is_empty()
                || record.target.contains(&me)
                || record.replicas().any(|replica| replica.node == me)
        };
        // Reading the stored state may require replaying a long WAL.
        let stored =
            self.startup_checkpoint.get().filter(|_| is_retained || state.partition(id).is_some_and(should_be_here));
        let earlier = stored.map(|stored| stored.section(id)).transpose()?.flatten();
        match earlier.map(|(file, section)| writer.copy(&file, &section)) {
            Some(Err(CheckpointError::Damaged { .. })) => drop(writer.take_back()),
            copied => copied.transpose().map(drop)?,
        }
        Ok(())
    }
}

/// The contents of a checkpoint section other than its items.
pub(crate) struct SectionHeader<'a> {
    pub id: PartitionId,
    pub position: Position,
    pub raft: Option<&'a RaftState>,
}

/// Reads the Raft state of a section, if it has one.
pub(crate) fn raft_state(file: &CheckpointFile, section: &Section) -> Result<Option<RaftState>, CheckpointError> {
    let decoded = file.raft_bytes(section)?.map(|bytes| RaftState::decode(bytes.into())).transpose();
    decoded.map_err(|_| CheckpointError::Damaged {
        path: file.path().to_owned(),
        reason: "a Raft log does not decode".into(),
    })
}

/// Writes a replica as a checkpoint section, reading its items from `reader`. `pause` is called after each part
/// with the time spent working and waiting for the disk. Returns false if the mode changed meanwhile.
pub(crate) fn write_replica(
    writer: &mut CheckpointWriter,
    SectionHeader { id, position, raft }: SectionHeader<'_>,
    reader: &mut SnapshotReader,
    pause: impl Fn(Duration, Duration) -> Result<(), CheckpointError>,
) -> Result<bool, CheckpointError> {
    let is_quarantined = reader.speculative().is_some_and(|entry| entry.panic_mark().is_some());
    let mut section = Section::new(id, Position { is_quarantined, ..position }, reader.clock(), reader.shape());
    section.speculative = reader
        .speculative()
        .map(|speculative| (speculative.leader_id.term, speculative.leader_id.node_id, speculative.seed));
    writer.begin(section);
    let mut part = BytesMut::with_capacity(PART_BYTES + 4096);
    loop {
        part.clear();
        let step = Instant::now();
        let Some(more) = reader.read_at_once(PART_BYTES, BACKLOG_BYTES_MAX, &mut part) else { return Ok(false) };
        writer.frame(&part)?;
        if !more {
            break;
        }
        let waited = writer.take_waited();
        pause(step.elapsed().saturating_sub(waited), waited)?;
    }
    if let Some(raft) = raft {
        let last = raft.applicable(reader.speculative()).last().map_or(raft.applied, |entry| entry.log_id);
        let (usable, is_all_usable) = (progress(position.generation, Some(last)).1, last == raft.last());
        writer.raft(RaftPart { replica: raft.replica, usable, is_all_usable, bytes: 0 }, raft.encode())?;
    }
    Ok(true)
}

/// The write-ahead log up to the start of a checkpoint.
struct WalPrefix<'a> {
    wal: &'a Wal,
    /// The first segment with later changes.
    next: u64,
    /// The number of WAL gaps of each partition: times that its items were replaced from another source.
    gaps: Vec<u64>,
}

impl<'a> WalPrefix<'a> {
    fn begin(wal: &'a Wal, partitions: usize) -> std::io::Result<Self> {
        let gaps = (0..partitions as u16).map(|id| wal.gaps_of(PartitionId(id))).collect();
        Ok(Self { wal, next: wal.rotate().ok_or(std::io::ErrorKind::StorageFull)?, gaps })
    }

    /// Truncates the WAL that the checkpoint covers. Records of partitions for which this node has no data are dropped,
    /// too.
    fn forget(self, saved: &BTreeMap<PartitionId, (u32, u64)>, has_nothing: impl Fn(PartitionId) -> bool) {
        for (id, gaps) in (0..).map(PartitionId).zip(self.gaps) {
            self.wal.close_gaps(id, gaps);
        }
        self.wal.forget(self.next, |id, generation, index| match saved.get(&id) {
            Some(reach) => (generation, index) <= *reach,
            None => has_nothing(id),
        });
    }
}

/// What a cluster that is founded from the checkpoint takes over.
fn saved_metadata(state: &MetadataState) -> Metadata {
    Metadata {
        libraries: state.libraries.clone(),
        users: state.users.without_password(),
        search_catalog: state.search_catalog.clone(),
    }
}
