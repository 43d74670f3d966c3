//! Replays the write-ahead log of a node on top of its checkpoint.
//!
//! If replicas are to resume as themselves, entries that are not known to be committed stay in their logs. Otherwise
//! all are applied, as if the replica had been elected: they may have been acknowledged.

use larder_base::clock::UnixMs;
use larder_base::env::Env;
use larder_base::ids::{PartitionId, ReplicaId};
use larder_base::planted::{Bug, planted};
use larder_engine::exec::encoded_batch::BatchError;
use larder_keyspace::{HashSeed, Keyspace};
use larder_persist::checkpoint::Section;
use larder_persist::wal::{Record, RecordKind};
use larder_replication::partition::entry::{Entry, LeaderId, LogId, StoredMembership};
use larder_replication::partition::{Partition, PartitionTable, Role, SpeculativeEntry};
use larder_replication::persistence_hooks::raft_state::RaftState;
use larder_replication::persistence_hooks::recorder::{Change, Origin, Progress, progress};
use larder_replication::raft::entry_bytes;
use larder_replication::raft::types::Vote;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// Bytes of applied entries that are retained for lagging replicas.
const APPLIED_BYTES_MAX: usize = 2 * 1024 * 1024;

/// A WAL replay in progress: one replica for each partition of the node, without Raft groups.
pub struct Replay {
    partitions: Arc<PartitionTable>,
    replicas: Vec<ReplicaReplay>,
    /// Whether entries that are not known to be committed stay unapplied.
    keeps_tails: bool,
    /// For each partition and generation, its truncations: the record number, and the last index that was kept.
    truncations: BTreeMap<(PartitionId, u32), Vec<(u64, u64)>>,
    /// Replicas whose next entry exchanges keys with others that are not ready.
    stopped: BTreeSet<PartitionId>,
    /// Number of the next record, in both passes.
    next: u64,
}

#[derive(Default)]
struct ReplicaReplay {
    /// Whether the checkpoint or the WAL has this replica.
    is_here: bool,
    generation: u32,
    /// Whether its replay cannot continue, because of a gap.
    is_broken: bool,
    /// Whether its checkpoint is that of a clean shutdown, so that the log adds nothing.
    is_final: bool,
    /// Whether all changes since its checkpoint were logged.
    is_logged: bool,
    /// The replica that wrote the latest records. `None` for a partition without a group, and in files of version 0.2.
    id: Option<ReplicaId>,
    /// Whether that replica began empty, so that the items are those of its predecessor.
    is_foreign: bool,
    vote: Option<Vote>,
    /// Index of the last entry that is known to be committed.
    committed: u64,
    /// Entries that wait until they are committed, or for the replicas that they exchange keys with.
    waiting: VecDeque<Entry>,
    /// The last entries that were applied, their size, and the entry before them.
    applied: VecDeque<Entry>,
    applied_bytes: usize,
    purged: Option<LogId>,
}

/// A replica after the replay.
pub struct ReplayedReplica {
    pub partition: Arc<Partition>,
    pub progress: Progress,
    /// Whether its WAL was replayed completely.
    pub is_complete: bool,
    pub is_final: bool,
    pub is_logged: bool,
    /// With this, the replica can resume as itself.
    pub raft: Option<RaftState>,
}

impl ReplicaReplay {
    /// Takes a vote of the replica `id`. Records may be older than the checkpoint.
    fn note_vote(&mut self, id: ReplicaId, vote: Option<Vote>) {
        if Some(id) > self.id {
            (self.id, self.vote, self.is_foreign) = (Some(id), None, true);
        }
        let rank = |vote: Option<Vote>| vote.map(|vote| (vote.leader_id, vote.committed));
        if Some(id) == self.id && rank(vote) > rank(self.vote) {
            self.vote = vote;
        }
    }

    fn keep_applied(&mut self, entry: Entry, before: Option<LogId>) {
        if self.applied.is_empty() {
            self.purged = before;
        }
        self.applied_bytes += entry_bytes(&entry);
        self.applied.push_back(entry);
        while self.applied_bytes > APPLIED_BYTES_MAX
            && let Some(oldest) = self.applied.pop_front()
        {
            self.applied_bytes -= entry_bytes(&oldest);
            self.purged = Some(oldest.log_id);
        }
    }

    fn can_resume(&self) -> bool {
        self.id.is_some() && !self.is_broken && !self.is_foreign
    }
}

impl Replay {
    pub fn new(env: Env, seed: HashSeed, partitions: u16, keeps_tails: bool) -> Self {
        let partition = |index| Arc::new(Partition::within(env, PartitionId(index), seed, Role::Follower(None)));
        let partitions = PartitionTable::new((0..partitions).map(partition).collect::<Vec<_>>());
        partitions.configure("role", |state| state.role = Role::Follower(None));
        let replicas = partitions.side_table();
        Self { partitions, replicas, keeps_tails, truncations: BTreeMap::new(), stopped: BTreeSet::new(), next: 0 }
    }

    pub fn partitions(&self) -> &PartitionTable {
        &self.partitions
    }

    /// Begins a partition with its section of the checkpoint. To be called after the first pass.
    pub fn begin(&mut self, section: &Section, raft: Option<RaftState>, keyspace: Keyspace, clock: UnixMs) {
        let (id, position) = (section.partition, section.position);
        let Some(replica) = self.replicas.get_mut(id.index()) else { return };
        (replica.is_here, replica.generation) = (true, position.generation);
        (replica.is_final, replica.is_logged) = (position.is_final && raft.is_some(), position.is_logged);
        let mut state = self.partitions.by_id(id).lock();
        state.begin_with_items(keyspace, clock);
        state.applied = log_id(position.applied);
        state.set_speculative_entry(speculative_entry(section));
        let Some(raft) = raft else { return };
        (replica.id, replica.vote, replica.committed) = (Some(raft.replica), raft.vote, raft.applied.index);
        *state.membership = raft.membership;
        // Entries that came after a truncation are in the log.
        let truncations = self.truncations.get(&(id, position.generation)).filter(|_| !replica.is_final);
        let last_kept = truncations.into_iter().flatten().map(|(_, after)| *after).min().unwrap_or(u64::MAX);
        let mut before = raft.purged;
        for entry in raft.entries {
            let before = std::mem::replace(&mut before, entry.log_id);
            match entry.log_id.index {
                index if index <= raft.applied.index => replica.keep_applied(entry, Some(before)),
                index if index <= last_kept => replica.waiting.push_back(entry),
                _ => break,
            }
        }
    }

    /// First pass: collects truncations, which invalidate earlier records.
    pub fn scan_record(&mut self, record: &Record<Vec<u8>>) {
        self.partitions.grow_to(record.partition.index() + 1);
        if record.kind == RecordKind::Truncate {
            let truncations = self.truncations.entry((record.partition, record.generation)).or_default();
            truncations.push((self.next, record.index));
        }
        self.next += 1;
    }

    /// Whether a record lies beyond this position of its replica.
    pub fn is_beyond(record: &Record<Vec<u8>>, (generation, (term, node_id, index)): Progress) -> bool {
        let own = LeaderId { term, node_id };
        let is_replaced = || matches!(Change::read(record.clone(), own), Ok(Change::Gap(by)) if by > Some(own));
        (record.generation, record.index) > (generation, index)
            || record.kind == RecordKind::Gap && record.generation == generation && is_replaced()
    }

    /// Begins the second pass.
    ///
    /// # Errors
    /// If an entry of the checkpoint does not decode.
    pub fn begin_again(&mut self) -> Result<(), BatchError> {
        self.next = 0;
        (0..self.partitions.len() as u16).try_for_each(|index| self.apply_pending(PartitionId(index)))
    }

    /// Second pass, over the same records: applies one to the replicas.
    ///
    /// # Errors
    /// If it does not decode.
    pub fn replay_record(&mut self, record: Record<Vec<u8>>) -> Result<(), BatchError> {
        let (id, generation, index, number) = (record.partition, record.generation, record.index, self.next);
        self.next += 1;
        let Some(replica) = self.replicas.get_mut(id.index()) else { return Ok(()) };
        if generation < replica.generation || replica.is_final || replica.is_broken && record.kind != RecordKind::Begin
        {
            return Ok(());
        }
        let applied = self.partitions.by_id(id).last_applied();
        let (term, node_id, last) =
            progress(generation, replica.waiting.back().map(|entry| entry.log_id).or(applied)).1;
        let leader_id = LeaderId { term, node_id };
        let is_current = replica.is_here && generation == replica.generation;
        match Change::read(record, leader_id).map_err(|_| BatchError::Malformed)? {
            Change::Begin(first, origin) if !is_current => self.begin_generation(id, generation, first, origin)?,
            Change::Start { replica: writer, vote, membership, continues } if is_current => {
                replica.note_vote(writer, vote);
                if continues && replica.id == Some(writer) {
                    (replica.is_foreign, replica.is_logged) = (false, true);
                    let mut state = self.partitions.by_id(id).lock();
                    if state.membership.log_id().is_none() {
                        *state.membership = membership;
                    }
                }
            }
            Change::Vote(writer, vote) if is_current => replica.note_vote(writer, Some(vote)),
            Change::Commit(committed) if is_current => {
                if replica.waiting.binary_search_by_key(&committed, |entry| entry.log_id).is_ok() {
                    replica.committed = replica.committed.max(committed.index);
                    self.apply_pending(id)?;
                }
            }
            // The node's earlier log may be just as long, and end with entries that a later leader has replaced.
            Change::Gap(by) => {
                replica.is_broken |= generation > replica.generation || index > last || by > Some(leader_id)
            }
            Change::Entry(entry) => {
                let is_void = |truncations: &Vec<(u64, u64)>| {
                    truncations.iter().any(|(later, after)| *later > number && *after < index)
                };
                // Left by an earlier start of the node, and replaced before the items were saved.
                let is_outdated = generation == replica.generation && entry.log_id.leader_id < leader_id;
                if is_outdated || self.truncations.get(&(id, generation)).is_some_and(is_void) {
                    return Ok(());
                }
                if !is_current || index > last + 1 {
                    replica.is_broken = true;
                } else if index == last + 1 {
                    replica.waiting.push_back(entry);
                    self.apply_pending(id)?;
                }
            }
            Change::Truncate | Change::Begin(..) | Change::Start { .. } | Change::Vote(..) | Change::Commit(_) => {}
        }
        Ok(())
    }

    fn begin_generation(
        &mut self,
        id: PartitionId,
        generation: u32,
        first: LogId,
        origin: Origin,
    ) -> Result<(), BatchError> {
        if let Origin::Earlier((_, (.., index))) | Origin::AfterLoss((_, (.., index))) = origin {
            // The survivor has applied its tail.
            self.replicas[id.index()].committed = index;
            self.apply_pending(id)?;
        }
        let (replica, mut state) = (&mut self.replicas[id.index()], self.partitions.by_id(id).lock());
        replica.is_broken = match origin {
            Origin::Empty(shape) => {
                drop(state.reset());
                state.begin_with(shape);
                false
            }
            Origin::Earlier(earlier) | Origin::AfterLoss(earlier) => {
                replica.is_broken || earlier != progress(replica.generation, state.applied)
            }
            Origin::Elsewhere => true,
        };
        if !replica.is_broken {
            if let Origin::AfterLoss(_) = origin {
                state.keyspace.drop_tagged();
            }
            *replica = ReplicaReplay { is_here: true, generation, is_logged: true, ..ReplicaReplay::default() };
            (state.applied, *state.membership) = (Some(first), StoredMembership::default());
            state.set_speculative_entry(None);
            drop(state);
            // As the node did. A replay has no offloaded work.
            _ = self.partitions.by_id(id).drop_taken_now();
        }
        Ok(())
    }

    /// Applies a replica's pending entries, and then those of replicas that waited for it in a merge or split.
    fn apply_pending(&mut self, id: PartitionId) -> Result<(), BatchError> {
        let mut has_moved = self.apply(id)?;
        while has_moved && !self.stopped.is_empty() {
            has_moved = false;
            for other in self.stopped.clone() {
                has_moved |= self.apply(other)?;
            }
        }
        Ok(())
    }

    /// Applies a replica's pending entries as far as possible. Returns whether any was applied.
    fn apply(&mut self, id: PartitionId) -> Result<bool, BatchError> {
        let (partition, replica) = (self.partitions.by_id(id), &mut self.replicas[id.index()]);
        let keeps_tail = self.keeps_tails && replica.id.is_some();
        let limit = if keeps_tail && !planted(Bug::TailIsApplied) { replica.committed } else { u64::MAX };
        let before = replica.waiting.len();
        self.stopped.remove(&id);
        while let Some(entry) = replica.waiting.pop_front_if(|entry| entry.log_id.index <= limit) {
            let last = partition.last_applied();
            match partition.apply_rest(std::slice::from_ref(&entry)) {
                Ok(true) if keeps_tail => replica.keep_applied(entry, last),
                Ok(true) => {}
                // If the items have the effects of a lost script, the replica will resync.
                Ok(false) | Err(BatchError::OtherItems) => {
                    replica.waiting.push_front(entry);
                    self.stopped.insert(id);
                    break;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(replica.waiting.len() < before)
    }

    /// Whether any replica has a gap: it depends on items that are in neither the WAL nor the checkpoint.
    pub fn has_gap(&self) -> bool {
        self.replicas.iter().any(|replica| replica.is_broken)
    }

    /// Whether all replicas are fully replayed, and at the same partition map epoch.
    pub fn is_settled(&self) -> bool {
        let here = || self.partitions.iter().zip(&self.replicas).filter(|(_, replica)| replica.is_here);
        let initial = here().filter(|(partition, _)| partition.id().index() < self.partitions.initial().len());
        let map_epochs: BTreeSet<_> = initial.map(|(partition, _)| partition.lock().keyspace.map_epoch()).collect();
        map_epochs.len() == 1
            && here().all(|(partition, replica)| {
                let state = partition.lock();
                let is_waiting =
                    replica.is_broken || !replica.waiting.is_empty() || state.speculative_entry().is_some();
                !is_waiting && !state.keyspace.extent().is_in_transit()
            })
    }

    /// Ends the second pass, and returns the replicas that were found. `is_alone`: no other node has the same items.
    ///
    /// # Errors
    /// If an entry does not decode.
    pub fn end(mut self, is_alone: bool) -> Result<Vec<ReplayedReplica>, BatchError> {
        for id in (0..self.partitions.len() as u16).map(PartitionId) {
            if !self.replicas[id.index()].can_resume() {
                self.replicas[id.index()].id = None;
                self.apply_pending(id)?;
            }
        }
        // In a cluster only the first partition counts. That another one is closed does not mean that the rest have
        // all their entries here, and a disk with merged keys is taken to have them.
        let deciding = self.partitions.iter().filter(|partition| is_alone || partition.id() == PartitionId(0));
        let map_epoch = deciding.map(|partition| partition.lock().keyspace.map_epoch()).max();
        // The log may end in the middle of a merge or split, which is completed here unless the groups will. The first
        // partition goes last in a merge and first in a split, so the partitions are visited in both orders.
        for partition in self.partitions.initial().iter().rev().chain(self.partitions.initial()) {
            if let Some(map_epoch) = map_epoch.filter(|_| !self.keeps_tails)
                && partition.lock().keyspace.map_epoch() < map_epoch
            {
                partition.merge_or_split_now(None, map_epoch);
            }
        }
        let ended = |(partition, replica): (&Arc<Partition>, ReplicaReplay)| {
            let state = partition.lock();
            let (applied, membership) = (state.applied, (*state.membership).clone());
            drop(state);
            let ReplicaReplay { generation, is_broken, is_final, is_logged, vote, .. } = replica;
            let is_applied = replica.waiting.is_empty();
            let raft = replica.id.zip(applied).filter(|_| self.keeps_tails).map(|(id, applied)| {
                let purged = replica.purged.filter(|_| !replica.applied.is_empty()).unwrap_or(applied);
                let entries = replica.applied.into_iter().chain(replica.waiting).collect();
                RaftState { replica: id, vote, applied, membership, purged, entries }
            });
            let (progress, is_complete) = (progress(generation, applied), !is_broken && (is_applied || raft.is_some()));
            ReplayedReplica { partition: Arc::clone(partition), progress, is_complete, is_final, is_logged, raft }
        };
        Ok(self.partitions.iter().zip(self.replicas).filter(|(_, replica)| replica.is_here).map(ended).collect())
    }
}

/// The id of an entry as files and reports give it.
pub fn log_id((term, node_id, index): (u64, u64, u64)) -> Option<LogId> {
    (index > 0).then_some(LogId { leader_id: LeaderId { term, node_id }, index })
}

/// The entry whose speculative effects the items of a section have.
pub fn speculative_entry(section: &Section) -> Option<SpeculativeEntry> {
    section.speculative.map(|(term, node_id, seed)| SpeculativeEntry { leader_id: LeaderId { term, node_id }, seed })
}

#[cfg(test)]
#[path = "replay_tests.rs"]
mod tests;
