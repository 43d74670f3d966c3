//! Snapshot readers: point-in-time reads of a replica's items, for snapshots and checkpoints, while commands continue.

use super::entry::{SnapshotMeta, StoredMembership};
use super::export;
use super::guarded::Partition;
use super::speculation::SpeculativeEntry;
use super::state::PartitionState;
use crate::persistence_hooks::checkpoint_reader::ReaderPurpose;
use bytes::BytesMut;
use larder_base::clock::UnixMs;
use larder_base::planted::{Bug, planted};
use larder_keyspace::{KeyspaceShape, reclaim};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How often a replica checks that its items are all committed before it refuses a resync, and the pause between
/// checks.
const RESYNC_CHECKS_MAX: u32 = 200;
const RESYNC_POLL_PERIOD: Duration = Duration::from_millis(1);

/// An open snapshot reader of a partition's keyspace. Closed when dropped.
pub struct SnapshotReader {
    partition: Arc<Partition>,
    /// [`PartitionState::readers_closed`] while this reader is open.
    number: u64,
    /// The partition's clock when the snapshot reader was opened. The receiver needs it, since deadlines are judged by
    /// it in later entries.
    clock: UnixMs,
    shape: KeyspaceShape,
    speculative: Option<SpeculativeEntry>,
    membership: Box<StoredMembership>,
    /// See [`SnapshotReader::backlog_bytes`].
    backlog_bytes: usize,
    /// For [`Bug::SnapshotOfAnotherInstant`].
    opened: bool,
}

/// Opens a snapshot reader for another replica's resync. `None` if the items do not contain the entry with this
/// index, if a reader is already open, or if a follower's speculative effects stay uncommitted for too long.
pub(crate) async fn open_resync_reader(
    partition: &Arc<Partition>,
    index: u64,
) -> Option<(SnapshotMeta, SnapshotReader)> {
    for check in 1..=RESYNC_CHECKS_MAX {
        {
            let mut state = partition.locked().await;
            let is_behind = state.applied.is_none_or(|id| id.index < index) && !planted(Bug::OldItemsAreTaken);
            if !is_behind {
                export::close(&mut state);
                partition.request_reader(ReaderPurpose::Sending);
            }
            if state.reader_index.is_some() || is_behind {
                return None;
            }
            // The commit of a leader's script may need the receiver, whose log is full until it has items.
            let cannot_wait = check == RESYNC_CHECKS_MAX
                && state.role == super::Role::Leader
                && !state.has_lost_track()
                && state.panic_mark().is_none();
            if !state.has_uncommitted() || cannot_wait {
                return Some((state.snapshot_meta(), SnapshotReader::open(partition, &mut state)));
            }
        }
        partition.sleep(RESYNC_POLL_PERIOD).await;
    }
    None
}

/// Closes the open snapshot reader or export. Its owner learns of that when it reads next.
pub(super) fn close(state: &mut PartitionState) {
    (state.reader_index, state.export) = (None, None);
    state.readers_closed += 1;
    reclaim::later(state.keyspace.close_snapshot());
}

/// Whether the open snapshot reader is that of a transfer to another replica, which alone retains the log.
pub(super) fn is_for_replica(state: &PartitionState) -> bool {
    state.reader_index.is_some_and(|index| index != u64::MAX)
}

impl SnapshotReader {
    /// Opens a reader. The partition must not have another one open.
    pub(crate) fn open(partition: &Arc<Partition>, state: &mut PartitionState) -> Self {
        if !planted(Bug::SnapshotOfAnotherInstant) {
            state.keyspace.open_snapshot();
        }
        partition.reader_requested.iter().for_each(|wanted| wanted.store(false, Ordering::Relaxed));
        state.reader_index = Some(state.applied.map_or(0, |id| id.index));
        let (clock, shape, speculative) = (state.clock, state.keyspace.shape(), state.speculative_entry());
        let membership = Box::clone(&state.membership);
        Self {
            partition: Arc::clone(partition),
            number: state.readers_closed,
            clock,
            shape,
            speculative,
            membership,
            backlog_bytes: 0,
            opened: false,
        }
    }

    /// Lets the log be compacted past the snapshot: no other replica will continue from it.
    pub fn release_log(&self) {
        self.unless_revoked(|state| state.reader_index = Some(u64::MAX));
    }

    fn unless_revoked(&self, change: fn(&mut PartitionState)) {
        let number = self.number;
        self.partition.run_or_defer(move |state| {
            if state.readers_closed == number {
                change(state);
            }
        });
    }

    /// The partition's clock when the snapshot reader was opened.
    pub fn clock(&self) -> UnixMs {
        self.clock
    }

    /// The shape that the receiver's empty keyspace must have.
    pub fn shape(&self) -> KeyspaceShape {
        self.shape
    }

    /// The membership as of the snapshot's last entry.
    pub fn membership(&self) -> &StoredMembership {
        &self.membership
    }

    /// An entry that the snapshot does not count as applied, although its changes are there.
    pub fn speculative(&self) -> Option<SpeculativeEntry> {
        self.speculative
    }

    /// Appends about `bytes` of encoded items to `out` and says whether more follow. `None` if the transfer has to
    /// start again: the backlog of pre-images has passed `backlog_max` bytes, the reader was revoked, or the keys have
    /// moved to another partition.
    pub async fn read(&mut self, bytes: usize, backlog_max: usize, out: &mut BytesMut) -> Option<bool> {
        let mut state = self.partition.locked().await;
        if planted(Bug::SnapshotOfAnotherInstant) && !std::mem::replace(&mut self.opened, true) {
            state.keyspace.open_snapshot();
        }
        let more = self.read_from(&mut state, bytes, backlog_max, out);
        self.backlog_bytes = state.keyspace.snapshot_backlog_bytes();
        more
    }

    /// Bytes of items that have changed since and still wait to be read, as of the last [`SnapshotReader::read`].
    pub fn backlog_bytes(&self) -> usize {
        self.backlog_bytes
    }

    /// [`SnapshotReader::read`] for a thread that serves no connections: blocks on the lock.
    pub fn read_at_once(&mut self, bytes: usize, backlog_max: usize, out: &mut BytesMut) -> Option<bool> {
        self.read_from(&mut self.partition.lock(), bytes, backlog_max, out)
    }

    fn read_from(
        &self,
        state: &mut PartitionState,
        bytes: usize,
        backlog_max: usize,
        out: &mut BytesMut,
    ) -> Option<bool> {
        let backlog_bytes =
            state.keyspace.snapshot_backlog_bytes().saturating_sub(state.keyspace.largest_pre_image_bytes());
        if state.readers_closed != self.number || !state.keyspace.has_open_snapshot() || backlog_bytes > backlog_max {
            return None;
        }
        Some(state.keyspace.read_snapshot_part(bytes, out))
    }
}

impl Drop for SnapshotReader {
    fn drop(&mut self) {
        self.unless_revoked(close);
    }
}
