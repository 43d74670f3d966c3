//! Encodes and decodes the WAL records of replicas.

use super::solo_log::{EntryWriter, SoloEntry, SoloLog, seed_of_entry};
use crate::partition::entry::{Entry, LeaderId, LogId, Mutations, Payload, SnapshotMeta, StoredMembership};
use crate::raft::codec::{Decoded, Malformed, Reader, WriteMessage};
use crate::raft::entry_bytes;
use crate::raft::types::Vote;
use bytes::{BufMut, Bytes, BytesMut};
use larder_base::ids::{PartitionId, ReplicaId};
use larder_keyspace::KeyspaceShape;
use larder_keyspace::collections::limits::Limits;
use larder_persist::wal::{Done, Record, RecordKind, Wal};
use std::fmt;
use std::sync::Arc;
use tokio::sync::oneshot;

/// A replica's position: its generation, and the term, leader and index of its last entry.
pub type Progress = (u32, (u64, u64, u64));

/// The items that a generation begins with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// No items.
    Empty(KeyspaceShape),
    /// The items of this node's earlier replica at this position.
    Earlier(Progress),
    /// The same without the tagged ones, which may have missed invalidations.
    AfterLoss(Progress),
    /// Items from another source, which the WAL does not contain.
    Elsewhere,
}

/// A decoded WAL record.
pub enum Change {
    Entry(Entry),
    Truncate,
    /// The start of a generation. The id stands for all earlier history.
    Begin(LogId, Origin),
    /// A snapshot was installed. Holds the leader of its last entry.
    Gap(Option<LeaderId>),
    Start {
        replica: ReplicaId,
        vote: Option<Vote>,
        membership: StoredMembership,
        /// Whether the replica begins with the items and entries that the disk has at this point.
        continues: bool,
    },
    Vote(ReplicaId, Vote),
    Commit(LogId),
}

/// Writes one replica's Raft log and votes to the WAL.
#[derive(Clone)]
pub struct Recorder {
    wal: Arc<Wal>,
    partition: PartitionId,
    generation: u32,
    replica: ReplicaId,
}

impl fmt::Debug for Recorder {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "Recorder({}, {})", self.partition, self.generation)
    }
}

/// The id of the entry that stands for all that a generation begins with.
pub fn first_log_id(me: ReplicaId) -> LogId {
    LogId { leader_id: LeaderId { term: 1, node_id: me.pack() }, index: 1 }
}

pub fn progress(generation: u32, applied: Option<LogId>) -> Progress {
    (generation, applied.map_or((0, 0, 0), |id| (id.leader_id.term, id.leader_id.node_id, id.index)))
}

impl Origin {
    /// The items of this generation's replica after the entry `applied`.
    pub fn earlier(generation: u32, applied: Option<LogId>) -> Self {
        Self::Earlier(progress(generation, applied))
    }
}

impl Recorder {
    pub fn new(wal: Arc<Wal>, partition: PartitionId, generation: u32, replica: ReplicaId) -> Self {
        Self { wal, partition, generation, replica }
    }

    fn record(&self, kind: RecordKind, index: u64, body: Bytes) -> Record<Bytes> {
        Record { kind, partition: self.partition, generation: self.generation, index, body }
    }

    /// One entry of the log, for [`Recorder::append`].
    pub fn entry(&self, entry: &Entry) -> Record<Bytes> {
        let mut body = BytesMut::with_capacity(entry_bytes(entry));
        body.put_entry(entry);
        self.record(RecordKind::Entry, entry.log_id.index, body.freeze())
    }

    /// Writes entries, and calls `done` when they are as durable as the sync mode requires.
    pub fn append(&self, entries: Vec<Record<Bytes>>, done: Done) {
        self.wal.append(entries, Some(done));
    }

    /// Resolves when all records so far are as durable as the sync mode requires.
    pub(crate) async fn until_written(&self) {
        let (sender, written) = oneshot::channel();
        let done: Done = Box::new(|| {
            let _ = sender.send(());
        });
        self.wal.append([] as [Record<Bytes>; 0], Some(done));
        let _ = written.await;
    }

    pub fn start(&self, vote: Option<Vote>, membership: &StoredMembership, continues: bool) {
        let mut body = BytesMut::new();
        body.put_u64_le(self.replica.pack());
        body.put_optional_vote(vote.as_ref());
        body.put_snapshot_meta(&SnapshotMeta { last_log_id: None, last_membership: membership.clone() });
        body.put_u8(continues.into());
        self.wal.append([self.record(RecordKind::Start, 0, body.freeze())], None);
    }

    pub fn vote(&self, vote: &Vote) {
        let mut body = BytesMut::new();
        body.put_u64_le(self.replica.pack());
        body.put_vote(vote);
        self.wal.append([self.record(RecordKind::Vote, 0, body.freeze())], None);
    }

    pub fn commit(&self, committed: LogId) {
        let mut body = BytesMut::new();
        body.put_log_id(&committed);
        self.wal.hint(&self.record(RecordKind::Commit, 0, body.freeze()));
    }

    /// Records a log truncation after `index`.
    pub(crate) fn truncate(&self, index: u64) {
        self.wal.append([self.record(RecordKind::Truncate, index, Bytes::new())], None);
    }

    /// Records that the replica has installed a snapshot that ends at this entry.
    pub(crate) fn gap(&self, last: Option<LogId>) {
        self.wal.note_gap(self.partition);
        let mut body = BytesMut::new();
        last.iter().for_each(|last| body.put_log_id(last));
        self.wal.append([self.record(RecordKind::Gap, last.map_or(0, |id| id.index), body.freeze())], None);
    }

    /// Records that this node's replica starts a generation as its only member.
    pub fn begin(&self, origin: Origin) {
        if origin == Origin::Elsewhere {
            self.wal.note_gap(self.partition);
        }
        let mut body = BytesMut::new();
        body.put_u64_le(self.replica.pack());
        match origin {
            Origin::Empty(shape) => {
                body.put_u8(0);
                body.put_shape(shape);
            }
            Origin::Earlier((generation, (term, leader, index)))
            | Origin::AfterLoss((generation, (term, leader, index))) => {
                body.put_u8(if matches!(origin, Origin::Earlier(_)) { 1 } else { 3 });
                body.put_u32_le(generation);
                [term, leader, index].into_iter().for_each(|number| body.put_u64_le(number));
            }
            Origin::Elsewhere => body.put_u8(2),
        }
        self.wal.append([self.record(RecordKind::Begin, 1, body.freeze())], None);
    }
}

/// Writes the entries of a partition that is in no group.
struct SoloWriter {
    recorder: Recorder,
    /// A buffer that is reused for each entry.
    body: BytesMut,
}

/// The most buffer capacity that is kept between entries.
const KEPT_BYTES_MAX: usize = 16 * 1024;

impl Recorder {
    /// The log of a partition that begins here and is in no group.
    pub fn begin_solo(self, origin: Origin) -> (LogId, Box<SoloLog>) {
        self.begin(origin);
        let first = first_log_id(self.replica);
        (first, SoloLog::new(Box::new(SoloWriter { recorder: self, body: BytesMut::new() }), first))
    }
}

impl EntryWriter for SoloWriter {
    fn write(&mut self, entry: &SoloEntry<'_>) {
        let kind = match entry.expects {
            Some(_) => {
                // As `put_entry` does it.
                self.body.put_log_id(&entry.log_id);
                let limits = Some(entry.limits).filter(|limits| **limits != Limits::DEFAULT);
                self.body.put_commands_head(limits, entry.level, entry.tick, entry.seed, entry.expects.as_ref());
                self.body.put_u32_le(1);
                self.body.put_bytes_value(entry.batch);
                RecordKind::Entry
            }
            None => {
                self.body.put_u8(entry.level.0);
                self.body.put_limits(entry.limits);
                self.body.put_u64_le(entry.tick);
                self.body.put_slice(entry.batch);
                RecordKind::Solo
            }
        };
        let Recorder { wal, partition, generation, .. } = &self.recorder;
        let index = entry.log_id.index;
        wal.note(&Record { kind, partition: *partition, generation: *generation, index, body: &self.body });
        self.body.clear();
        if self.body.capacity() > KEPT_BYTES_MAX {
            self.body = BytesMut::new();
        }
    }

    fn generation(&self) -> u32 {
        self.recorder.generation
    }

    fn is_disk_full(&self) -> bool {
        self.recorder.wal.is_full()
    }

    fn has_space_for(&self, bytes: usize) -> bool {
        self.recorder.wal.has_space_for(bytes)
    }
}

impl Change {
    /// `leader_id` is that of the replica's last entry: a partition without a group is always led by the same replica.
    pub fn read(record: Record<Vec<u8>>, leader_id: LeaderId) -> Decoded<Self> {
        let mut body = Reader(record.body.into());
        let change = match record.kind {
            RecordKind::Entry => Self::Entry(body.entry()?),
            RecordKind::Solo => {
                let (level, limits, tick) = (body.level()?, body.limits()?, body.u64()?);
                let limits = (limits != Limits::DEFAULT).then(|| Box::new(limits));
                let (seed, batches) = (seed_of_entry(tick, record.index), vec![std::mem::take(&mut body.0)]);
                let mutations = Mutations { tick, seed, expects: None, limits, level, batches };
                let log_id = LogId { leader_id, index: record.index };
                Self::Entry(Entry { log_id, payload: Payload::Normal(Arc::new(mutations)) })
            }
            RecordKind::Truncate => Self::Truncate,
            RecordKind::Gap if body.0.is_empty() => Self::Gap(None),
            RecordKind::Gap => Self::Gap(Some(body.log_id()?.leader_id)),
            RecordKind::Start => Self::Start {
                replica: ReplicaId::unpack(body.u64()?),
                vote: body.optional_vote()?,
                membership: body.snapshot_meta()?.last_membership,
                continues: body.u8()? != 0,
            },
            RecordKind::Vote => Self::Vote(ReplicaId::unpack(body.u64()?), body.vote()?),
            RecordKind::Commit => Self::Commit(body.log_id()?),
            RecordKind::Begin => {
                let first = first_log_id(ReplicaId::unpack(body.u64()?));
                let origin = match body.u8()? {
                    0 => Origin::Empty(body.shape()?),
                    1 => Origin::Earlier((body.u32()?, (body.u64()?, body.u64()?, body.u64()?))),
                    2 => Origin::Elsewhere,
                    3 => Origin::AfterLoss((body.u32()?, (body.u64()?, body.u64()?, body.u64()?))),
                    _ => return Err(Malformed),
                };
                Self::Begin(first, origin)
            }
        };
        body.end()?;
        Ok(change)
    }
}
