//! A group's log, which is kept in memory.
//!
//! Its bytes are part of the node's memory budget. A checkpoint stores it with the vote ([`RaftState`]), and with
//! `appendonly` a [`Recorder`] writes each entry and vote to the write-ahead log before it counts. A replica that has
//! lost either comes back under a new Raft id (see [`ReplicaId`]).

use super::ring::Ring;
use super::types::{GroupTypes, Vote};
use crate::partition::entry::LeaderId;
use crate::partition::entry::{Entry, LogId, Payload, StoredMembership};
use crate::partition::memory::budget::OVERHEAD_BYTES;
use crate::persistence_hooks::raft_state::RaftState;
use crate::persistence_hooks::recorder::Recorder;
use larder_base::ids::ReplicaId;
use openraft::entry::RaftEntry;
use openraft::raft::AppendEntriesRequest;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{AsyncRuntime, OptionalSend, RaftLogReader};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Poll, Waker};
use std::time::Duration;

/// The most bytes of entries in one message to a follower, unless a single entry is longer.
const MESSAGE_BYTES: usize = 4 * 1024 * 1024;

/// How often a wait for the disk checks whether the replica is being stopped.
const CLOSE_POLL_PERIOD: Duration = Duration::from_millis(200);

/// The log of one replica. Clones refer to the same log.
#[derive(Clone, Debug, Default)]
pub struct MemoryLog {
    inner: Arc<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    state: Mutex<State>,
    /// Bytes of the entries. The partition reads this counter, too.
    bytes: Arc<AtomicUsize>,
    recorder: Option<Recorder>,
    is_closed: AtomicBool,
}

impl Drop for Inner {
    fn drop(&mut self) {
        let rest = self.state.get_mut().entries.iter().map(entry_bytes).sum();
        self.bytes.fetch_sub(rest, Ordering::Relaxed);
    }
}

#[derive(Debug, Default)]
struct State {
    vote: Option<Vote>,
    purged: Option<LogId>,
    /// Entries without a gap; the first has index `purged + 1`.
    entries: VecDeque<Entry>,
    committed: Option<LogId>,
    /// The commit id last recorded in the WAL.
    hinted: Option<LogId>,
    /// Memory of the entries' short encoded batches.
    ring: Ring,
    /// The tasks that wait for the next entry.
    waiting: Vec<Waker>,
    /// The number of entries whose append has not returned. openraft does not offer them for replication yet.
    appending: u64,
}

impl State {
    fn id_at(&self, index: u64) -> Option<LogId> {
        match index.checked_sub(self.first()) {
            Some(at) => self.entries.get(usize::try_from(at).ok()?).map(|entry| entry.log_id),
            None => self.purged.filter(|purged| purged.index == index),
        }
    }

    /// Index of the first entry that is or would be held.
    fn first(&self) -> u64 {
        self.purged.map_or(0, |id| id.index + 1)
    }
}

/// The size that an entry is counted with: its encoded batches and a flat amount for the rest.
pub fn entry_bytes(entry: &Entry) -> usize {
    OVERHEAD_BYTES + if let Payload::Normal(mutations) = &entry.payload { mutations.bytes() } else { 0 }
}

impl MemoryLog {
    /// An empty log that counts its bytes in `account`.
    pub fn new(account: Arc<AtomicUsize>, recorder: Option<Recorder>) -> Self {
        Self { inner: Arc::new(Inner { state: Mutex::default(), bytes: account, recorder, is_closed: false.into() }) }
    }

    /// A log that starts after `purged`, as if everything up to there had been applied and compacted.
    pub fn starting_after(purged: LogId, account: Arc<AtomicUsize>, recorder: Option<Recorder>) -> Self {
        let log = Self::new(account, recorder);
        log.inner.state.lock().purged = Some(purged);
        log
    }

    /// The log that a replica had before a restart.
    pub fn restored(stored: RaftState, account: Arc<AtomicUsize>, recorder: Option<Recorder>) -> Self {
        let log = Self::starting_after(stored.purged, account, recorder);
        log.inner.bytes.fetch_add(stored.entries.iter().map(entry_bytes).sum(), Ordering::Relaxed);
        let mut state = log.inner.state.lock();
        (state.vote, state.committed, state.entries) = (stored.vote, Some(stored.applied), stored.entries.into());
        drop(state);
        log
    }

    /// The state to checkpoint with items that end at the entry `applied`; with `has_applied`, it includes the entries
    /// up to that one. `None` if later entries were purged: a snapshot is about to replace the items.
    pub(super) fn capture(
        &self,
        replica: ReplicaId,
        applied: LogId,
        membership: StoredMembership,
        has_applied: bool,
    ) -> Option<RaftState> {
        let state = self.inner.state.lock();
        let applied_count = usize::try_from((applied.index + 1).checked_sub(state.first())?).ok()?;
        let (purged, from) = match state.purged {
            // The items came from another replica, and are ahead of this log.
            _ if state.id_at(applied.index) != Some(applied) => (applied, state.entries.len()),
            Some(purged) if has_applied => (purged, 0),
            _ => (applied, applied_count),
        };
        let entries = state.entries.range(from..).cloned().collect();
        Some(RaftState { replica, vote: state.vote, applied, membership, purged, entries })
    }

    /// Whether a leader that this replica would follow has replaced an entry that is committed here.
    pub(super) fn is_contradicted_by<RT: AsyncRuntime>(&self, request: &AppendEntriesRequest<GroupTypes<RT>>) -> bool {
        let state = self.inner.state.lock();
        let Some(committed) = state.committed else { return false };
        let ids = request.prev_log_id.into_iter().chain(request.entries.iter().map(|entry| entry.log_id));
        ids.take_while(|id| id.index <= committed.index).any(|id| id > committed)
            && state.vote.is_none_or(|vote| vote.leader_id <= request.vote.leader_id)
    }

    /// Records the vote and the membership with which the replica starts. Unless it `continues` the state on disk, it
    /// starts empty.
    pub(super) fn record_start(&self, membership: &StoredMembership, continues: bool) {
        if let Some(recorder) = &self.inner.recorder {
            recorder.start(self.inner.state.lock().vote, membership, continues);
        }
    }

    pub(super) fn recorder(&self) -> Option<&Recorder> {
        self.inner.recorder.as_ref()
    }

    /// Records the commit id in the WAL, so that a replay holds few entries back.
    pub(super) fn record_commit(&self) {
        let Some(recorder) = &self.inner.recorder else { return };
        let mut state = self.inner.state.lock();
        if let Some(committed) = state.committed.filter(|id| state.hinted != Some(*id)) {
            state.hinted = Some(committed);
            recorder.commit(committed);
        }
    }

    /// Ends any wait for the disk: the replica stops.
    pub(super) fn close(&self) {
        self.inner.is_closed.store(true, Ordering::Relaxed);
    }

    /// Resolves when the write-ahead log has all records so far.
    pub(super) async fn until_written<RT: AsyncRuntime>(&self) -> io::Result<()> {
        let Some(recorder) = &self.inner.recorder else { return Ok(()) };
        let mut written = std::pin::pin!(recorder.until_written());
        while RT::timeout(CLOSE_POLL_PERIOD, &mut written).await.is_err() {
            if self.inner.is_closed.load(Ordering::Relaxed) {
                return Err(io::Error::other("the replica has stopped while it waited for the disk"));
            }
        }
        Ok(())
    }

    pub fn bytes(&self) -> usize {
        self.inner.bytes.load(Ordering::Relaxed)
    }

    /// Records in the WAL that the replica has installed a snapshot that ends at this entry.
    pub(super) fn skip_to(&self, last: Option<LogId>) {
        if let Some(recorder) = &self.inner.recorder {
            recorder.gap(last);
        }
    }

    /// The id of the entry with this index, and whether `is_sought` holds for any later one. `None` unless all later
    /// ones are here.
    pub(super) fn search_from(&self, index: u64, is_sought: impl Fn(&Entry) -> bool) -> Option<(LogId, bool)> {
        let state = self.inner.state.lock();
        let id = state.id_at(index)?;
        Some((id, state.entries.range((index + 1 - state.first()) as usize..).any(is_sought)))
    }

    /// Index of the last entry to purge so that at most `bytes` of the log stay, but at most `index_max`.
    pub(super) fn surplus(&self, bytes: usize, index_max: u64) -> u64 {
        let state = self.inner.state.lock();
        let mut surplus = self.bytes().saturating_sub(bytes);
        let goes = |entry: &&Entry| {
            let goes = surplus > 0 && entry.log_id.index <= index_max;
            surplus = surplus.saturating_sub(entry_bytes(entry));
            goes
        };
        (state.first() + state.entries.iter().take_while(goes).count() as u64).saturating_sub(1)
    }

    /// By how much the entries after `index` exceed `bytes`. Counts from the nearer end of the log.
    pub(super) fn excess_after(&self, index: u64, bytes: usize) -> usize {
        let state = self.inner.state.lock();
        let before = (index.saturating_add(1).saturating_sub(state.first()) as usize).min(state.entries.len());
        let after = match before < state.entries.len() / 2 {
            true => self.bytes() - state.entries.range(..before).map(entry_bytes).sum::<usize>(),
            false => state.entries.range(before..).map(entry_bytes).sum(),
        };
        after.saturating_sub(bytes)
    }

    /// Log ids of the last purged entry and of the last entry.
    pub(crate) fn ends(&self) -> (Option<LogId>, Option<LogId>) {
        let state = self.inner.state.lock();
        (state.purged, state.entries.back().map(|entry| entry.log_id).or(state.purged))
    }

    /// Whether there are entries after `index`. If not, `waker` is woken by the next one.
    pub(super) fn has_entries_after(&self, index: u64, waker: &Waker) -> bool {
        let mut state = self.inner.state.lock();
        let has_entries = state.first() + state.entries.len() as u64 > index + 1 + state.appending;
        if !has_entries && !state.waiting.iter().any(|known| known.will_wake(waker)) {
            state.waiting.push(waker.clone());
        }
        has_entries
    }

    /// The leader of the last entry before those of `leader`.
    pub(super) fn leader_before(&self, leader: LeaderId) -> Option<LeaderId> {
        let state = self.inner.state.lock();
        let ids = state.entries.iter().rev().map(|entry| entry.log_id).chain(state.purged);
        ids.map(|id| id.leader_id).find(|other| *other < leader)
    }

    /// The entries after `index`.
    pub(super) fn after(&self, index: Option<u64>) -> Vec<Entry> {
        self.range(index.map_or(0, |index| index + 1)..)
    }

    fn range(&self, range: impl RangeBounds<u64>) -> Vec<Entry> {
        let state = self.inner.state.lock();
        let first = state.first();
        let end = first + state.entries.len() as u64;
        let start = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index + 1,
            Bound::Unbounded => 0,
        };
        let stop = match range.end_bound() {
            Bound::Included(index) => index + 1,
            Bound::Excluded(index) => *index,
            Bound::Unbounded => u64::MAX,
        };
        let (start, stop) = (start.max(first), stop.min(end));
        if start >= stop {
            return Vec::new();
        }
        state.entries.range((start - first) as usize..(stop - first) as usize).cloned().collect()
    }
}

/// Lets the tasks run that are ready now. Unlike tokio's `yield_now`, it does not poll the sockets.
fn yield_once() -> impl Future<Output = ()> {
    let mut has_yielded = false;
    std::future::poll_fn(move |context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
}

impl<RT: AsyncRuntime> RaftLogReader<GroupTypes<RT>> for MemoryLog {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        Ok(self.range(range))
    }

    /// As many entries as fit into one message, at least one.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let mut entries = self.range(start..end);
        let mut bytes = 0;
        let fit = entries.iter().take_while(|entry| {
            bytes += entry_bytes(entry);
            bytes <= MESSAGE_BYTES
        });
        let fit = fit.count().max(1);
        entries.truncate(fit);
        Ok(entries)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.inner.state.lock().vote)
    }
}

impl<RT: AsyncRuntime> RaftLogStorage<GroupTypes<RT>> for MemoryLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<GroupTypes<RT>>> {
        let state = self.inner.state.lock();
        let last_log_id = state.entries.back().map(|entry| entry.log_id).or(state.purged);
        Ok(LogState { last_purged_log_id: state.purged, last_log_id })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.inner.state.lock().vote = Some(*vote);
        if let Some(recorder) = &self.inner.recorder {
            recorder.vote(vote);
        }
        // Once this returns, openraft assumes that all earlier writes are durable, too.
        Box::pin(self.until_written::<RT>()).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.inner.state.lock().committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.inner.state.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<GroupTypes<RT>>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let recorder = self.inner.recorder.as_ref();
        let mut records = Vec::new();
        {
            let mut state = self.inner.state.lock();
            for mut entry in entries {
                records.extend(recorder.map(|recorder| recorder.entry(&entry)));
                let next = state.first() + state.entries.len() as u64;
                assert_eq!(entry.index(), next, "log entries are appended without a gap");
                self.inner.bytes.fetch_add(entry_bytes(&entry), Ordering::Relaxed);
                if let Payload::Normal(mutations) = &mut entry.payload
                    && let Some(mutations) = Arc::get_mut(mutations)
                {
                    mutations.batches.iter_mut().for_each(|batch| state.ring.keep(batch));
                }
                state.entries.push_back(entry);
                state.appending += 1;
            }
        }
        match recorder {
            Some(recorder) => recorder.append(records, Box::new(|| callback.io_completed(Ok(())))),
            None => {
                callback.io_completed(Ok(()));
                // Another task passes that on to the group's loop, which so takes it in this iteration.
                yield_once().await;
            }
        }
        let mut state = self.inner.state.lock();
        state.appending = 0;
        state.waiting.drain(..).for_each(Waker::wake);
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let mut state = self.inner.state.lock();
        let keep = last.map_or(0, |id| id.index + 1).saturating_sub(state.first()) as usize;
        let keep = keep.min(state.entries.len());
        let cut: usize = state.entries.drain(keep..).map(|entry| entry_bytes(&entry)).sum();
        self.inner.bytes.fetch_sub(cut, Ordering::Relaxed);
        drop(state);
        if let Some(recorder) = &self.inner.recorder {
            recorder.truncate(last.map_or(0, |id| id.index));
        }
        Ok(())
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        let cut: Vec<Entry> = {
            let mut state = self.inner.state.lock();
            if state.purged.is_some_and(|purged| purged.index >= upto.index) {
                return Ok(());
            }
            let count = (upto.index + 1).saturating_sub(state.first()) as usize;
            let count = count.min(state.entries.len());
            let cut = state.entries.drain(..count).collect();
            state.purged = Some(upto);
            cut
        };
        // Dropped after the lock was released.
        let bytes = cut.iter().map(entry_bytes).sum();
        drop(cut);
        let before = self.inner.bytes.fetch_sub(bytes, Ordering::Relaxed);
        self.inner.state.lock().ring.shrink(before);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::entry::{LeaderId, Mutations};
    use crate::raft::AlignedTickRuntime;
    use bytes::Bytes;
    use larder_base::feature_level::FeatureLevel;

    fn entry(index: u64, bytes: usize) -> Entry {
        let leader_id = LeaderId { term: 1, node_id: 1 };
        let batches = vec![Bytes::from(vec![0; bytes])];
        let payload = Payload::Normal(
            Mutations { tick: 0, seed: 0, expects: None, limits: None, level: FeatureLevel::FIRST, batches }.into(),
        );
        Entry { log_id: LogId { leader_id, index }, payload }
    }

    #[test]
    fn compaction_purges_only_the_oldest_surplus() {
        let log = MemoryLog::default();
        for index in 0..10 {
            let entry = entry(index, 1000);
            log.inner.bytes.fetch_add(entry_bytes(&entry), Ordering::Relaxed);
            log.inner.state.lock().entries.push_back(entry);
        }
        let one = log.bytes() / 10;
        for (kept, expected) in [(10 * one, 0), (10 * one - 1, 0), (9 * one - 1, 1), (one, 8), (0, 9)] {
            assert_eq!(log.surplus(kept, u64::MAX), expected, "keep {kept}");
        }
    }

    #[tokio::test]
    async fn one_message_holds_what_fits_and_at_least_one_entry() {
        let mut log = MemoryLog::default();
        for (index, megabytes) in [1, 1, 1, 1, 9, 1].into_iter().enumerate() {
            log.inner.state.lock().entries.push_back(entry(index as u64, megabytes << 20));
        }
        for (from, expected) in [(0, 3), (3, 1), (4, 1), (5, 1)] {
            let read =
                RaftLogReader::<GroupTypes<AlignedTickRuntime>>::limited_get_log_entries(&mut log, from, 6).await;
            assert_eq!(read.unwrap().len(), expected, "from {from}");
        }
    }
}
