//! Opens snapshot readers for the thread that writes checkpoints.

use crate::partition::entry::LogId;
use crate::partition::{Partition, PartitionState, Role, SnapshotReader};
use larder_base::map_epoch::PartitionMapEpoch;
use larder_base::planted::{Bug, planted};
use larder_keyspace::transactions::TransactionId;
use larder_keyspace::{Extent, KeyspaceShape};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// How long a checkpoint waits for the end of a quarantine, before it stores the replica with its panic mark.
const QUARANTINE_WAIT_NS: u64 = 3_000_000_000;

/// Why a replica cannot be checkpointed now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckpointObstacle {
    /// This node has no replica, or the replica has no items.
    NotHere,
    /// A snapshot is being sent, a merge or split is in progress, or there are uncommitted effects. This is temporary.
    Busy,
}

/// The purpose of a snapshot reader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReaderPurpose {
    Saving,
    Sending,
}

/// A snapshot reader, and the last applied entry (`None` if the replica has no log).
pub type CheckpointReader = (Option<LogId>, SnapshotReader);

/// Opens the snapshot readers of all partitions at one instant, so that they have no command by half. Fails with
/// [`CheckpointObstacle::NotHere`] unless all are solo. With `is_strict`, a transaction that has committed and is not
/// applied everywhere is an obstacle, too: then the items are consistent even without the state of transactions.
pub fn open_solo_readers(all: &[Arc<Partition>], is_strict: bool) -> Result<Vec<CheckpointReader>, CheckpointObstacle> {
    if all.iter().any(|partition| partition.role() != Role::Solo) {
        return Err(CheckpointObstacle::NotHere);
    }
    // Partitions are locked in this order everywhere.
    let states: Option<Vec<_>> = all.iter().map(|partition| partition.enter()).collect();
    let mut states = states.ok_or(CheckpointObstacle::Busy)?;
    let is_decided = |id| states.iter().any(|state| state.keyspace.transactions().decision_of(id).is_some());
    let is_busy = |state: &PartitionState| {
        state.role != Role::Solo
            || state.reader_index.is_some()
            || state.has_uncommitted()
            || state.keyspace.extent().is_in_transit()
            || is_strict && state.keyspace.transactions().lock_ids().any(is_decided)
    };
    if states.iter().any(|state| is_busy(state)) {
        return Err(CheckpointObstacle::Busy);
    }
    let opened = all.iter().zip(&mut states).map(|(partition, state)| {
        (state.applied.filter(|_| state.logs_alone()), SnapshotReader::open(partition, state))
    });
    Ok(opened.collect())
}

impl Partition {
    /// Opens a snapshot reader. `is_last` marks the final checkpoint: the replica has stopped, and will not learn
    /// whether its last changes were committed.
    pub fn open_checkpoint_reader(self: &Arc<Self>, is_last: bool) -> Result<CheckpointReader, CheckpointObstacle> {
        self.open_reader_of(&mut self.lock(), is_last, None)
    }

    /// Opens a snapshot reader for a running replica, even if it is closed for the merge that follows `first`, the
    /// shape of the first partition.
    pub fn open_reader_before_merge(
        self: &Arc<Self>,
        first: KeyspaceShape,
    ) -> Result<CheckpointReader, CheckpointObstacle> {
        self.open_reader_of(&mut self.lock(), false, (first.extent == Extent::Own).then_some(first.map_epoch))
    }

    /// Opens a snapshot reader if the replica has applied the transaction barrier `id`, and not yet its end. Does not
    /// block.
    pub fn open_reader_at_barrier(self: &Arc<Self>, id: TransactionId) -> Result<CheckpointReader, CheckpointObstacle> {
        let mut state = self.enter().ok_or(CheckpointObstacle::Busy)?;
        if state.keyspace.transactions().lock_of(id).is_some() {
            return self.open_reader_of(&mut state, false, None);
        }
        let is_empty = state.role == Role::Absent || state.applied.is_none() || state.has_discarded_items();
        Err(if is_empty { CheckpointObstacle::NotHere } else { CheckpointObstacle::Busy })
    }

    /// Whether a snapshot transfer, a checkpoint or a backup has the snapshot reader.
    pub fn has_open_reader(&self) -> bool {
        self.read_or_summary(|state| state.reader_index, |summary| summary.reader_index).is_some()
    }

    fn open_reader_of(
        self: &Arc<Self>,
        state: &mut PartitionState,
        is_last: bool,
        unmerged: Option<PartitionMapEpoch>,
    ) -> Result<CheckpointReader, CheckpointObstacle> {
        let is_here = match state.role {
            Role::Absent => state.is_stopped_solo,
            Role::Solo => true,
            Role::Leader | Role::Follower(_) => state.applied.is_some(),
        };
        if !is_here || state.has_discarded_items() && !planted(Bug::DiscardedReplicaIsSaved) {
            return Err(CheckpointObstacle::NotHere);
        }
        let KeyspaceShape { extent, map_epoch, .. } = state.keyspace.shape();
        let awaits_merge = extent == Extent::Closed && unmerged == Some(map_epoch.before());
        if extent.is_in_transit() && !is_last && !awaits_merge || state.reader_index.is_some() {
            return Err(CheckpointObstacle::Busy);
        }
        match state.speculative_entry() {
            _ if planted(Bug::DiscardedReplicaIsSaved) && state.has_discarded_items() => {}
            None => {}
            // The items have diverged from the log.
            Some(_) if is_last && state.has_lost_track() && !state.is_sole_replica() => {
                return Err(CheckpointObstacle::NotHere);
            }
            Some(_) if is_last => {}
            // Its commit waits for this checkpoint.
            Some(_) if state.is_speculative_entry_held() => {}
            // It may wait for a dead replica to be replaced, and that needs checkpoints.
            Some(_) if state.quarantined_ns().is_some_and(|ns| ns > QUARANTINE_WAIT_NS) => {}
            Some(_) => return Err(CheckpointObstacle::Busy),
        }
        let logs = !matches!(state.role, Role::Solo | Role::Absent) || state.logs_alone();
        let applied = state.applied.filter(|_| logs);
        Ok((applied, SnapshotReader::open(self, state)))
    }

    /// Records that a task waits for the open snapshot reader, since there is only one at a time. Opening the next one
    /// clears this.
    pub fn request_reader(&self, purpose: ReaderPurpose) {
        self.reader_requested[purpose as usize].store(true, Ordering::Relaxed);
    }

    /// Whether a task waits for the open snapshot reader. Its holder should then finish as fast as it can.
    pub fn is_reader_requested(&self, purpose: ReaderPurpose) -> bool {
        self.reader_requested[purpose as usize].load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::testing::partition;
    use bytes::BytesMut;
    use larder_base::ids::{NodeNo, PartitionId};
    use larder_keyspace::collections::limits::Limits;
    use larder_keyspace::transactions::Conditions;
    use larder_keyspace::{Deadline, HashSeed};

    #[test]
    fn a_replica_is_saved_as_it_was_when_the_view_was_opened() {
        let solo = partition(Role::Solo);
        solo.lock().keyspace.set_string(b"k", b"old", Deadline::Clear, None);
        let (applied, mut reader) = solo.open_checkpoint_reader(false).unwrap();
        assert_eq!(applied, None);
        assert_eq!(
            solo.open_checkpoint_reader(false).err(),
            Some(CheckpointObstacle::Busy),
            "one snapshot reader at a time"
        );
        solo.request_reader(ReaderPurpose::Saving);
        assert!(solo.is_reader_requested(ReaderPurpose::Saving) && !solo.is_reader_requested(ReaderPurpose::Sending));
        solo.lock().keyspace.set_string(b"k", b"new", Deadline::Clear, None);
        let mut part = BytesMut::new();
        assert_eq!(reader.read_at_once(1000, usize::MAX, &mut part), Some(false));
        assert!(part.ends_with(b"kold"));
        drop(reader);
        assert!(solo.open_checkpoint_reader(true).is_ok() && !solo.is_reader_requested(ReaderPurpose::Saving));
    }

    #[test]
    fn solo_readers_open_together_and_avoid_half_applied_transactions() {
        let all = [partition(Role::Solo), partition(Role::Solo)];
        let id = TransactionId { node: NodeNo(1), incarnation: 1, number: 1 };
        let conditions = Conditions { now: 0, limits: Limits::DEFAULT };
        all[1].lock().keyspace.transactions_mut().begin(id, PartitionId(0), conditions);
        assert_eq!(open_solo_readers(&all, true).map(|readers| readers.len()), Ok(2));
        all[0].lock().keyspace.transactions_mut().commit(id, Vec::new());
        assert_eq!(open_solo_readers(&all, true).err(), Some(CheckpointObstacle::Busy));
        assert!(open_solo_readers(&all, false).is_ok());

        let _other = all[1].open_checkpoint_reader(false).unwrap();
        assert_eq!(open_solo_readers(&all, false).err(), Some(CheckpointObstacle::Busy));
        assert!(!all[0].lock().keyspace.has_open_snapshot());
    }

    #[test]
    fn an_absent_replica_is_not_checkpointed() {
        for role in [Role::Absent, Role::Follower(None)] {
            assert_eq!(partition(role).open_checkpoint_reader(true).err(), Some(CheckpointObstacle::NotHere));
        }
    }

    #[test]
    fn a_closed_replica_is_read_only_beside_a_first_partition_that_has_yet_to_merge() {
        let new = |id| Arc::new(Partition::new(PartitionId(id), HashSeed([1; 16]), Role::Solo));
        let table = crate::partition::PartitionTable::new([0, 1].map(new));
        assert!(table[1].merge_or_split_now(None, PartitionMapEpoch(3)));
        let is_read =
            |epoch| table[1].open_reader_before_merge(KeyspaceShape::of(PartitionMapEpoch(epoch), true, 2)).is_ok();
        assert_eq!([0, 1, 2, 3, 4].map(is_read), [false, false, true, false, false]);
        assert_eq!(table[1].open_checkpoint_reader(false).err(), Some(CheckpointObstacle::Busy));
    }
}
