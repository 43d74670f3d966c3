//! Resync: a replica whose items are unusable keeps its vote and its log, and fetches a snapshot from another replica.
//!
//! ```text
//! state machine: an entry that its items do not fit -> wait ............... -> install -> continue after the entry
//! group:                                               ask another replica       ^
//! the other replica:                                   send a snapshot ----------+
//! ```
//! This happens when a script's entry was lost (`partition::speculation`), when a sibling partition no longer has the
//! keys of a merge or split (`partition::merge`), when stale items were discarded (`group::discard`), and to end a
//! quarantine (`group::quarantine`). If the replica stopped instead, its vote would be missing, and an acknowledged
//! write held only by it and one other replica would be lost with that other replica.
//!
//! The snapshot bypasses openraft, which ignores a snapshot of entries that it knows to be committed.

use super::machine::{Machine, Snapshot, SnapshotData};
use crate::partition::Partition;
use crate::partition::entry::{Applied, Entry};
use larder_base::planted::{Bug, planted};
use larder_engine::exec::encoded_batch::BatchError;
use larder_keyspace::reclaim;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Timeout after which another replica is asked.
const FIRST_PART_WAIT_NS: u64 = 500_000_000;
/// The timeout once a snapshot part has arrived: the next one may take longer.
const PAUSE_MAX_NS: u64 = 5_000_000_000;
/// After this many requests a resync has stalled: perhaps no replica has usable items.
const STALLED_REQUESTS: usize = 6;

/// The resync state, through which a state machine and its group communicate.
#[derive(Default)]
pub(crate) struct Resync {
    state: Mutex<State>,
    changed: Notify,
    /// Held while entries are applied or a snapshot is installed, and by a resync that no entry has triggered.
    pub(super) applying: tokio::sync::Mutex<Applying>,
}

#[derive(Default)]
pub(super) struct Applying {
    /// Whether the partition is no longer this replica's: see [`Group::detach`](super::Group::detach).
    pub is_detached: bool,
}

#[derive(Default)]
struct State {
    /// Index of the entry that the items have to contain.
    wanted: Option<u64>,
    /// The time of the last request, and the number of requests.
    asked_ns: u64,
    asked: usize,
    /// The number of requests when the last resync ended.
    asked_before: usize,
    arrived: Option<Snapshot>,
    /// Whether openraft is about to install a snapshot.
    replaced: bool,
    closed: bool,
}

/// The result of waiting for a resync.
enum Outcome {
    /// The snapshot has arrived.
    Filled(Snapshot),
    /// The entry is skipped: a snapshot from the leader is about to replace all items.
    Replaced,
    /// The replica has stopped.
    Stopped,
}

/// How a resync has ended.
pub(super) enum End {
    Installed,
    /// A snapshot from the leader is about to replace all items.
    Replaced,
    GivenUp,
}

impl Resync {
    /// Waits for items that contain the entry with this index, the last that openraft has handed over, and installs
    /// them. The caller holds [`Resync::applying`].
    pub(super) async fn run(&self, partition: &Partition, index: u64, give_up: impl Future<Output = ()>) -> End {
        let id = partition.id().0;
        tracing::warn!(partition = id, index, "resync started: this replica needs the items of another one");
        let outcome = tokio::select! {
            biased;
            outcome = self.wait(index) => outcome,
            () = give_up => Outcome::Stopped,
        };
        self.change(|state| (state.wanted, state.arrived, state.asked_before) = (None, None, state.asked));
        let (meta, keyspace, clock, speculative) = match outcome {
            Outcome::Filled(Snapshot { meta, snapshot: SnapshotData::Staged(keyspace, clock, speculative) }) => {
                (meta, keyspace, clock, speculative)
            }
            Outcome::Replaced => return End::Replaced,
            Outcome::Filled(_) | Outcome::Stopped => return End::GivenUp,
        };
        let (before, is_ahead) = {
            let mut state = partition.locked().await;
            let is_ahead = state.before_resync.is_some() || meta.last_log_id.is_some_and(|last| last.index > index);
            (state.before_resync.take().unwrap_or_else(|| Box::new(state.snapshot_meta())), is_ahead)
        };
        let old = partition.install(&meta, *keyspace, clock, speculative).await;
        reclaim::later(old);
        let mut state = partition.locked().await;
        state.before_resync = is_ahead.then_some(before);
        state.count_resync();
        drop(state);
        tracing::info!(partition = id, "resync finished: this replica has got its items");
        End::Installed
    }

    async fn wait(&self, index: u64) -> Outcome {
        loop {
            {
                let mut state = self.state.lock();
                state.wanted = Some(index);
                let outcome = match state.arrived.take() {
                    _ if state.closed => Some(Outcome::Stopped),
                    Some(given) => Some(Outcome::Filled(given)),
                    None => state.replaced.then_some(Outcome::Replaced),
                };
                if let Some(outcome) = outcome {
                    state.wanted = None;
                    return outcome;
                }
            }
            self.changed.notified().await;
        }
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.state.lock());
        self.changed.notify_one();
    }

    /// Ends the wait: the replica stops.
    pub fn close(&self) {
        self.change(|state| state.closed = true);
    }

    pub fn is_closed(&self) -> bool {
        self.state.lock().closed
    }

    /// Sets whether openraft is about to install a snapshot. That one takes precedence, so the resync ends.
    pub fn set_replaced(&self, replaced: bool) {
        self.change(|state| state.replaced = replaced);
    }

    pub fn is_replaced(&self) -> bool {
        self.state.lock().replaced
    }

    pub fn is_waiting(&self) -> bool {
        self.state.lock().wanted.is_some()
    }

    pub fn has_stalled(&self) -> bool {
        let state = self.state.lock();
        state.asked - state.asked_before > STALLED_REQUESTS
    }

    /// If it is time to ask another replica: the index that its snapshot must contain, and the number of earlier
    /// requests in this resync. `last_part_ns` is the boot time of the last part of an incoming snapshot.
    pub fn ask(&self, now_ns: u64, last_part_ns: Option<u64>) -> Option<(u64, usize)> {
        let mut state = self.state.lock();
        let index = state.wanted?;
        let is_arriving = last_part_ns.is_some_and(|last_ns| now_ns < last_ns + PAUSE_MAX_NS);
        if state.asked > 0 && (is_arriving || now_ns < state.asked_ns + FIRST_PART_WAIT_NS) {
            return None;
        }
        (state.asked_ns, state.asked) = (now_ns, state.asked + 1);
        Some((index, state.asked - 1 - state.asked_before))
    }

    /// Accepts a resync's snapshot, if it is still needed.
    pub fn take(&self, given: Snapshot) {
        let last = given.meta.last_log_id.map_or(0, |id| id.index);
        let mut left = Some(given);
        self.change(|state| {
            if state.wanted.is_some_and(|index| last >= index || planted(Bug::OldItemsAreTaken)) {
                std::mem::swap(&mut state.arrived, &mut left);
            }
        });
        reclaim::later(left);
    }
}

impl Machine {
    /// Waits for items that contain `entry`, which does not fit the present ones. Its replies are unknown.
    pub(super) async fn resync(&self, entry: &Entry) -> Result<Applied, BatchError> {
        let (partition, index) = (self.partition(), entry.log_id.index);
        {
            let mut state = partition.locked().await;
            if state.is_sole_replica() {
                return Err(BatchError::OtherItems);
            }
            state.lose_track();
        }
        match self.resync.run(partition, index, std::future::pending()).await {
            End::Installed => {}
            End::Replaced => {
                let mut state = partition.locked().await;
                state.lose_track();
                state.pass_over(entry);
            }
            End::GivenUp => return Err(BatchError::OtherItems),
        }
        Ok(Applied::default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::entry::{LeaderId, LogId, SnapshotMeta};
    use futures::FutureExt;
    use larder_keyspace::{HashSeed, Keyspace};

    fn items(index: u64) -> Snapshot {
        let leader_id = LeaderId { term: 1, node_id: 1 };
        let meta = SnapshotMeta { last_log_id: Some(LogId { leader_id, index }), ..SnapshotMeta::default() };
        Snapshot { meta, snapshot: SnapshotData::Staged(Box::new(Keyspace::new(HashSeed([1; 16]))), 0, None) }
    }

    #[test]
    fn only_items_that_contain_the_entry_end_the_wait() {
        let resync = Resync::default();
        assert_eq!(resync.ask(0, None), None);
        resync.take(items(9));
        let mut wait = Box::pin(resync.wait(7));
        assert!((&mut wait).now_or_never().is_none(), "no resync was pending when they came");
        resync.take(items(6));
        assert!((&mut wait).now_or_never().is_none());
        resync.take(items(7));
        assert!(matches!((&mut wait).now_or_never(), Some(Outcome::Filled(_))));
        assert_eq!(resync.ask(0, None), None);
    }

    #[test]
    fn the_others_are_asked_in_turn_while_nothing_comes() {
        let resync = Resync::default();
        let mut wait = Box::pin(resync.wait(7));
        assert!((&mut wait).now_or_never().is_none());
        assert_eq!(resync.ask(5, None), Some((7, 0)));
        assert_eq!(resync.ask(FIRST_PART_WAIT_NS, None), None);
        assert_eq!(resync.ask(5 + FIRST_PART_WAIT_NS, None), Some((7, 1)));
        assert_eq!(resync.ask(5 * FIRST_PART_WAIT_NS, Some(FIRST_PART_WAIT_NS)), None, "something has come");
        assert_eq!(resync.ask(FIRST_PART_WAIT_NS + PAUSE_MAX_NS, Some(FIRST_PART_WAIT_NS)), Some((7, 2)));
    }

    #[test]
    fn a_snapshot_or_a_stop_ends_the_resync() {
        let resync = Resync::default();
        resync.set_replaced(true);
        assert!(matches!(resync.wait(7).now_or_never(), Some(Outcome::Replaced)));
        resync.set_replaced(false);
        let mut wait = Box::pin(resync.wait(7));
        assert!((&mut wait).now_or_never().is_none());
        resync.close();
        assert!(matches!((&mut wait).now_or_never(), Some(Outcome::Stopped)));
    }
}
