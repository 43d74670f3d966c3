//! Applies log entries to a partition, and installs snapshots.
//!
//! The result of an entry depends on the state and the entry alone. Each entry is applied under one hold of the
//! partition's lock, so a sub-batch is atomic, and a reader sees either all of an entry or nothing.

use super::applier::EntryApplier;
use super::entry::{Applied, Entry, Payload, SnapshotMeta};
use super::guarded::{Partition, PartitionGuard};
use super::merge;
use super::speculation::{Reconciliation, SpeculativeEntry};
use super::state::PartitionState;
use larder_base::clock::UnixMs;
use larder_base::planted::{Bug, planted};
use larder_engine::exec::cost::{Cost, OFFLOAD_COST};
use larder_engine::exec::encoded_batch::BatchError;
use larder_keyspace::Keyspace;
use std::sync::Arc;
use tokio::sync::oneshot;

/// Whether an entry satisfies its precondition, [`Mutations::expects`].
pub(super) fn is_next(state: &PartitionState, entry: &Entry) -> bool {
    match &entry.payload {
        Payload::Normal(mutations) => mutations.expects.is_none() || mutations.expects == state.applied,
        Payload::Blank | Payload::Membership(_) => true,
    }
}

/// The result of an entry, or the channel on which it will come.
enum ApplyStart {
    Done(Result<Applied, BatchError>),
    Offloaded(oneshot::Receiver<Result<Applied, BatchError>>),
}

impl Partition {
    /// Applies one entry, after the exchange of keys with sibling partitions if the entry orders a merge or a split.
    pub(crate) async fn apply_in_order(self: &Arc<Self>, entry: &Entry, reply: bool) -> Result<Applied, BatchError> {
        if let Some(map_epoch) = merge::ordered_epoch(entry) {
            let begun = self.locked().await.reconcile_speculation(entry);
            match begun {
                Reconciliation::Done(applied) => return Ok(applied),
                Reconciliation::Diverged => return Err(BatchError::OtherItems),
                Reconciliation::Other if !self.merge_or_split(entry, map_epoch).await => {
                    return Err(BatchError::OtherItems);
                }
                Reconciliation::Other => {}
            }
        }
        self.apply(entry, reply).await
    }

    /// Applies one entry; with `reply`, collects the replies to its sub-batches. Once the entry turns out to be
    /// expensive, the rest is offloaded to another thread, so that openraft keeps answering heartbeats and votes.
    async fn apply(self: &Arc<Self>, entry: &Entry, reply: bool) -> Result<Applied, BatchError> {
        match self.begin_apply(self.locked().await, entry, reply) {
            ApplyStart::Done(outcome) => outcome,
            // There is no result if the process is ending.
            ApplyStart::Offloaded(outcome) => outcome.await.unwrap_or(Err(BatchError::Malformed)),
        }
    }

    fn begin_apply(self: &Arc<Self>, mut state: PartitionGuard<'_>, entry: &Entry, reply: bool) -> ApplyStart {
        match state.reconcile_speculation(entry) {
            Reconciliation::Done(applied) => return ApplyStart::Done(Ok(applied)),
            Reconciliation::Diverged => return ApplyStart::Done(Err(BatchError::OtherItems)),
            Reconciliation::Other => {}
        }
        debug_assert!(!state.contains(entry.log_id), "an entry is applied twice");
        let mut applying = match EntryApplier::begin(&mut state, entry, reply) {
            Ok(applying) => applying,
            Err(applied) => return ApplyStart::Done(Ok(applied)),
        };
        match applying.run(&mut state, OFFLOAD_COST) {
            Ok(true) => return ApplyStart::Done(Ok(applying.end(&mut state))),
            Ok(false) => {}
            Err(error) => return ApplyStart::Done(Err(error)),
        }
        let work = self.begin_offload(state);
        let (done, applied) = oneshot::channel();
        self.offload(move || {
            let applied = work.run(|state| applying.run(state, Cost::MAX).map(|_| applying.end(state)));
            drop(work);
            let _ = done.send(applied);
        });
        ApplyStart::Offloaded(applied)
    }

    /// Applies one entry on the calling thread. The caller must have exclusive use of the replica.
    fn apply_at_once(&self, entry: &Entry, reply: bool) -> Result<Applied, BatchError> {
        let mut state = self.lock();
        match state.reconcile_speculation(entry) {
            Reconciliation::Done(applied) => return Ok(applied),
            Reconciliation::Diverged if !planted(Bug::DivergedSurvivorGoesOn) => return Err(BatchError::OtherItems),
            Reconciliation::Diverged => state.uncommitted = None,
            Reconciliation::Other => {}
        }
        debug_assert!(!state.contains(entry.log_id), "an entry is applied twice");
        match EntryApplier::begin(&mut state, entry, reply) {
            Ok(mut applying) => {
                applying.run(&mut state, Cost::MAX)?;
                Ok(applying.end(&mut state))
            }
            Err(applied) => Ok(applied),
        }
    }

    /// Applies further entries to a replica whose group has stopped. Returns false if there is a gap before one of
    /// them.
    pub fn apply_rest(self: &Arc<Self>, entries: &[Entry]) -> Result<bool, BatchError> {
        for entry in entries {
            let next = self.lock().applied.map_or(0, |id| id.index + 1);
            if entry.log_id.index != next {
                return Ok(false);
            }
            if let Some(map_epoch) = merge::ordered_epoch(entry) {
                // A merge or split entry never comes from a script.
                let has_diverged = self.lock().speculative_entry().is_some_and(|entry| entry.panic_mark().is_none());
                if has_diverged || !self.merge_or_split_now(Some(entry), map_epoch) {
                    return Ok(false);
                }
            }
            self.apply_at_once(entry, false)?;
        }
        Ok(true)
    }

    /// Installs a received snapshot and returns the keyspace that it replaces.
    pub async fn install(
        &self,
        meta: &SnapshotMeta,
        mut keyspace: Keyspace,
        clock: UnixMs,
        speculative: Option<SpeculativeEntry>,
    ) -> Keyspace {
        let shape = keyspace.shape();
        self.abandon_stranded_watches(shape).await;
        let old = {
            let mut state = self.locked().await;
            keyspace.inherit_settings(&state.keyspace);
            state.applied = meta.last_log_id;
            *state.membership = meta.last_membership.clone();
            (state.before_resync, state.discarded_for) = (None, None);
            if !planted(Bug::SnapshotWithoutClock) {
                state.clock = clock;
            }
            state.abandon_withheld_replies();
            state.set_speculative_entry(speculative);
            state.keyspace.abandon_watches();
            state.tracked_requests.lose_track();
            let old = std::mem::replace(&mut state.keyspace, keyspace);
            state.register_awaited_keys();
            old
        };
        // Keys may have been watched meanwhile.
        self.abandon_stranded_watches(shape).await;
        self.drop_taken().await;
        old
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::Role;
    use crate::partition::entry::{LeaderId, LogId, Mutations, Payload};
    use crate::partition::testing::{encode, partition};
    use larder_base::feature_level::FeatureLevel;
    use larder_keyspace::ValueRef;
    use larder_telemetry::Stats;

    fn id(term: u64, index: u64) -> LogId {
        LogId { leader_id: LeaderId { term, node_id: term }, index }
    }

    fn entry(log_id: LogId, expects: Option<LogId>, command: &[&str]) -> Entry {
        let mutations = Mutations {
            tick: 10_000,
            seed: 0,
            expects,
            limits: None,
            level: FeatureLevel::FIRST,
            batches: vec![encode(command)],
        };
        Entry { log_id, payload: Payload::Normal(Arc::new(mutations)) }
    }

    /// Whether an entry was executed, judging by the reply to its sub-batch.
    fn applies(partition: &Partition, entry: &Entry) -> bool {
        partition.apply_at_once(entry, true).unwrap().0[0].is_ok()
    }

    fn get(partition: &Partition) -> Vec<u8> {
        let mut state = partition.lock();
        let clock = state.clock;
        match state.keyspace.get(b"k", clock, None).unwrap().value {
            ValueRef::String(value) => value.to_vec(),
            other => panic!("{other:?}"),
        }
    }

    /// A merge passes this clock to the first partition, which applies its entries by it.
    #[test]
    fn a_closed_partition_keeps_its_clock_also_at_a_leader_that_speculates() {
        let (partition, entry) = (partition(Role::Leader), entry(id(1, 1), None, &["set", "k", "v"]));
        let Payload::Normal(mutations) = entry.payload else { unreachable!() };
        let mut state = partition.lock();
        state.keyspace.close(larder_base::map_epoch::PartitionMapEpoch(1));
        let mutations = Arc::new(Mutations { tick: 50_000_000, batches: Vec::new(), limits: None, ..*mutations });
        EntryApplier::begin_speculation(&mut state, mutations, false).end(&mut state);
        assert_eq!(state.clock, 0);
    }

    /// EXEC records the entry that was last applied when the watched keys were checked. If any other entry comes in
    /// between, from any leader, EXEC replies nil on every replica.
    #[test]
    fn exec_under_watch_takes_effect_only_right_behind_the_entry_that_it_names() {
        let partition = partition(Role::Follower(None));
        assert!(applies(&partition, &entry(id(1, 1), None, &["set", "k", "a"])));
        assert!(applies(&partition, &entry(id(1, 2), Some(id(1, 1)), &["set", "k", "b"])));
        assert_eq!(get(&partition), b"b");
        // Another write.
        assert!(applies(&partition, &entry(id(1, 3), None, &["set", "other", "x"])));
        assert!(!applies(&partition, &entry(id(1, 4), Some(id(1, 2)), &["set", "k", "c"])));
        // Another leader, whose first entry is blank.
        let blank = Entry { log_id: id(2, 5), payload: Payload::Blank };
        partition.apply_at_once(&blank, false).unwrap();
        assert!(!applies(&partition, &entry(id(2, 6), Some(id(1, 4)), &["set", "k", "d"])));
        // The entry at that index is not the one that is named.
        assert!(!applies(&partition, &entry(id(3, 7), Some(id(1, 6)), &["set", "k", "e"])));
        assert_eq!(get(&partition), b"b");
        assert!(applies(&partition, &entry(id(3, 8), Some(id(3, 7)), &["set", "k", "f"])));
        assert_eq!(get(&partition), b"f");
    }

    /// A read in a log entry is counted by the node of its client, a change by every replica.
    #[test]
    fn lookups_go_with_the_replies_and_changes_count_everywhere() {
        for role in [Role::Leader, Role::Follower(None)] {
            let (partition, stats, reply) = (partition(role), Arc::new(Stats::new(0)), role == Role::Leader);
            partition.count_into(&stats);
            partition.apply_at_once(&entry(id(1, 1), None, &["set", "k", "a"]), reply).unwrap();
            let read = partition.apply_at_once(&entry(id(1, 2), None, &["get", "k"]), reply).unwrap();
            assert_eq!(read.0.iter().flatten().map(|replies| replies.lookups.hits).sum::<u32>(), u32::from(reply));
            assert_eq!((stats.keyspace_hits.get(), stats.changes.get()), (0, 1));
        }
    }
}
