//! A group's state machine, which applies log entries to the partition and hands out and installs snapshots.
//!
//! The result of an entry depends on the state and the entry alone. Each entry is applied under one hold of the
//! partition's lock, so a sub-batch is atomic, and a reader sees either all of an entry or nothing.

use super::resync::Resync;
use super::types::GroupTypes;
use crate::partition::entry::{Applied, Entry, LeaderId, LogId, Membership, Payload, SnapshotMeta, StoredMembership};
use crate::partition::merge::ordered_epoch;
use crate::partition::quarantine::{Respond, WithheldReplies};
use crate::partition::{Partition, SnapshotReader, SpeculativeEntry, export};
use crate::persistence_hooks::checkpoint_reader::ReaderPurpose;
use crate::persistence_hooks::recorder::Recorder;
use futures::{Stream, TryStreamExt};
use larder_base::clock::{self, Tick, UnixMs};
use larder_base::planted::{Bug, planted};
use larder_engine::exec::encoded_batch::BatchError;
use larder_keyspace::{Keyspace, reclaim};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{AsyncRuntime, OptionalSend, RaftSnapshotBuilder};
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

pub(super) type Snapshot = openraft::storage::Snapshot<LeaderId, Membership, SnapshotData>;

/// A snapshot: what openraft hands from the state machine to the network and back.
pub enum SnapshotData {
    /// Only marks that the log up to here may be compacted; made by `build_snapshot`, never sent.
    Marker,
    /// On the sender: the items as they were when the snapshot reader was opened.
    SnapshotReader(SnapshotReader),
    /// On the receiver: the items that arrived, the partition's clock when the snapshot was taken, and the entry after
    /// it whose changes are already among the items.
    Staged(Box<Keyspace>, UnixMs, Option<SpeculativeEntry>),
    /// The partition already has an open snapshot reader, or has discarded its items; try again later.
    Busy,
}

/// The state machine of one replica.
#[derive(Clone)]
pub struct Machine {
    partition: Arc<Partition>,
    /// The wall clock.
    tick: fn() -> Tick,
    /// Held by all clones: shows when openraft has dropped the last one.
    alive: Arc<()>,
    pub(super) resync: Arc<Resync>,
    recorder: Option<Recorder>,
}

impl Machine {
    /// The state machine that applies to `partition`.
    pub fn new(partition: Arc<Partition>, tick: fn() -> Tick, recorder: Option<Recorder>) -> Self {
        Self { partition, tick, alive: Arc::default(), resync: Arc::default(), recorder }
    }

    pub(super) fn partition(&self) -> &Arc<Partition> {
        &self.partition
    }

    /// Withholds the replies to an entry if the replica is quarantined.
    async fn respond_after_quarantine(&self, entry: Entry, applied: Applied, respond: Respond) {
        let mut state = self.partition.locked().await;
        // While the keys are elsewhere no reply depends on them, and only further entries can end the quarantine.
        let depends_on_keys = !applied.0.is_empty() && !state.keyspace.extent().is_elsewhere();
        match entry.payload {
            Payload::Normal(mutations) if state.panic_mark().is_some() && depends_on_keys => {
                state.quarantine.withheld.get_mut().push(WithheldReplies { mutations, applied, respond });
                // The entries that waited behind a resync are still applied, but no task ends the quarantine.
                if self.resync.is_closed() {
                    state.abandon_withheld_replies();
                }
            }
            _ => respond(applied),
        }
    }

    /// A handle that stops upgrading once all clones are dropped, after which nothing more is applied.
    pub(super) fn life(&self) -> Weak<()> {
        Arc::downgrade(&self.alive)
    }
}

impl<RT: AsyncRuntime> RaftSnapshotBuilder<GroupTypes<RT>> for Machine {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let state = self.partition.locked().await;
        // openraft demands that a snapshot has no entries that it has not handed over yet.
        let meta = state.before_resync.as_deref().cloned().unwrap_or_else(|| state.snapshot_meta());
        Ok(Snapshot { meta, snapshot: SnapshotData::Marker })
    }
}

impl<RT: AsyncRuntime> RaftStateMachine<GroupTypes<RT>> for Machine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let state = self.partition.locked().await;
        Ok((state.applied, (*state.membership).clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<GroupTypes<RT>>>> + Unpin + OptionalSend,
    {
        larder_base::activity::note_now();
        let applying = self.resync.applying.lock().await;
        while let Some((entry, responder)) = entries.try_next().await? {
            if applying.is_detached {
                continue;
            }
            if planted(Bug::DeadlineByOwnClock) {
                let mut state = self.partition.lock();
                state.clock = state.clock.max(clock::ms_of((self.tick)()));
            }
            // A replay holds back entries that may be uncommitted. A solo sibling has no such entries, and could not
            // repeat its part of a merge or split without this one.
            if let Some(recorder) = self.recorder.as_ref().filter(|_| ordered_epoch(&entry).is_some()) {
                recorder.commit(entry.log_id);
            }
            let applied = match self.partition.apply_in_order(&entry, responder.is_some()).await {
                Err(BatchError::OtherItems) => Box::pin(self.resync(&entry)).await,
                applied => applied,
            };
            let applied = applied.map_err(|error| {
                let (partition, index) = (self.partition.id().0, entry.log_id.index);
                tracing::error!(partition, index, %error, "entry cannot be applied");
                io::Error::new(io::ErrorKind::InvalidData, error)
            })?;
            self.partition.applied_index.store(entry.log_id.index, Ordering::Release);
            match responder {
                Some(responder) if self.partition.quarantine.is_raised.load(Ordering::Acquire) => {
                    self.respond_after_quarantine(entry, applied, Box::new(|applied| responder.send(applied))).await;
                }
                Some(responder) => responder.send(applied),
                None => {}
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotData) -> io::Result<()> {
        let SnapshotData::Staged(keyspace, clock, speculative) = snapshot else {
            return Err(io::Error::other("only a received snapshot can be installed"));
        };
        let applying = self.resync.applying.lock().await;
        let old = match applying.is_detached {
            true => *keyspace,
            false => self.partition.install(meta, *keyspace, clock, speculative).await,
        };
        reclaim::later(old);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let mut state = self.partition.locked().await;
        if state.applied.is_none() {
            // A replica that has applied nothing never leads, so no snapshot of it is needed.
            return Ok(None);
        }
        export::close(&mut state);
        let meta = state.snapshot_meta();
        // A script's uncommitted entry is no reason to wait: its commit may need the snapshot's receiver.
        if state.reader_index.is_some() || state.has_discarded_items() {
            self.partition.request_reader(ReaderPurpose::Sending);
            return Ok(Some(Snapshot { meta, snapshot: SnapshotData::Busy }));
        }
        let reader = SnapshotReader::open(&self.partition, &mut state);
        Ok(Some(Snapshot { meta, snapshot: SnapshotData::SnapshotReader(reader) }))
    }
}
