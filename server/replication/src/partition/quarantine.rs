//! Quarantine: the state of a replica that may differ from the others, because a command has panicked (decision 0049).
//!
//! The replica's *panic mark* is the difference between the panics that it has applied and those that the group has
//! accepted. While it is not 0, the replica serves no reads and withholds its replies, but keeps applying entries. The
//! quarantine ends in one of two ways, which `raft::group::quarantine` chooses:
//!
//! - A resync replaces the items by those of a replica that is not quarantined.
//! - The leader appends a *verdict*, an entry that subtracts the most common mark from that of every replica. Those
//!   that have it are released, and all others are quarantined.
//!
//! In a merge or split, the mark goes with the keys. No verdict counts for a partition whose keys are elsewhere or in
//! transit, since its replicas hand them over at different times.
//!
//! The mark is stored as a [`SpeculativeEntry`] of a leader that cannot exist. So it is part of snapshots and
//! checkpoints, and whatever must not see speculative effects does not see a quarantined replica's items either.

use super::entry::{Applied, Ineffective, LeaderId, LogId, Mutations};
use super::speculation::SpeculativeEntry;
use super::state::PartitionState;
use bytes::Bytes;
use larder_base::feature_level::FeatureLevel;
use larder_base::planted::{Bug, planted};
use larder_engine::exec::encoded_batch::BatchReader;
use larder_engine::exec::events::KeyEvent;
use larder_engine::internal::request_id::REQUEST_ID;
use larder_engine::internal::transaction::claims::{self, Claim};
use larder_engine::spec::table::FIRST_INTERNAL_ID;
use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::Notify;

const QUARANTINED: LeaderId = LeaderId { term: 0, node_id: 1 };
/// What a verdict [expects](Mutations::expects). No entry has this id.
const VERDICT: LogId = LogId { leader_id: QUARANTINED, index: 0 };

impl SpeculativeEntry {
    /// The panic mark, if this stands for a quarantine.
    pub fn panic_mark(self) -> Option<u64> {
        (self.leader_id == QUARANTINED).then_some(self.seed)
    }
}

impl Mutations {
    /// The verdict that accepts the state of the replicas with this mark.
    pub(crate) fn verdict(mark: u64, level: FeatureLevel) -> Self {
        Self { tick: 0, seed: mark, expects: Some(VERDICT), limits: None, level, batches: Vec::new() }
    }

    #[inline]
    pub(crate) fn is_verdict(&self) -> bool {
        self.expects == Some(VERDICT)
    }
}

/// Tells of a quarantine without the partition's lock.
#[derive(Default)]
pub(crate) struct QuarantineSignal {
    /// Set under the lock when a quarantine begins, and cleared under it some time after its end.
    pub is_raised: AtomicBool,
    pub changed: Notify,
}

/// Sends the replies to an entry.
pub(crate) type Respond = Box<dyn FnOnce(Applied) + Send>;

/// The replies to an entry that was applied in quarantine.
pub(crate) struct WithheldReplies {
    pub mutations: Arc<Mutations>,
    pub applied: Applied,
    pub respond: Respond,
}

/// What a replica keeps during a quarantine, apart from its mark.
#[derive(Default)]
pub(crate) struct Quarantine {
    pub signal: Arc<QuarantineSignal>,
    /// The boot time at which it began.
    since_ns: u64,
    /// The sub-batches in which commands have panicked, each with its share of the mark.
    pub panicked: Vec<(Bytes, u64)>,
    /// The mutex only lets readers share the state.
    pub withheld: parking_lot::Mutex<Vec<WithheldReplies>>,
}

impl PartitionState {
    /// The panic mark, if this replica is quarantined.
    pub fn panic_mark(&self) -> Option<u64> {
        self.speculative_entry()?.panic_mark()
    }

    /// For how long this replica has been quarantined, if it is.
    pub(crate) fn quarantined_ns(&self) -> Option<u64> {
        self.panic_mark().map(|_| (self.waiters.env.boot_ns)().saturating_sub(self.quarantine.since_ns))
    }

    /// Adds to the panic mark. It takes effect when the lock is released, or behind uncommitted speculative effects.
    pub fn add_panic_mark(&mut self, mark: u64) {
        self.keyspace.add_panic_mark(mark);
    }

    /// Adds the mark of a sibling partition whose keys this one has taken.
    pub(super) fn inherit_panic_mark(&mut self, mark: Option<u64>) {
        self.add_panic_mark(mark.filter(|_| !planted(Bug::MergeDropsPanicMark)).unwrap_or(0));
    }

    /// Ends the quarantine of a replica whose keys have left it, and returns their mark.
    pub(super) fn give_up_panic_mark(&mut self) -> Option<u64> {
        let mark = self.panic_mark()?;
        self.abandon_withheld_replies();
        self.add_panic_mark(mark.wrapping_neg());
        Some(mark)
    }

    /// Applies an entry if it is a verdict.
    pub(super) fn apply_verdict(&mut self, mutations: &Mutations) {
        if mutations.is_verdict() && !self.keyspace.extent().is_elsewhere() {
            self.add_panic_mark(mutations.seed.wrapping_neg());
        }
    }

    /// Takes over the keyspace's mark, which begins or ends a quarantine.
    #[cold]
    pub(super) fn update_quarantine(&mut self) {
        let before = self.panic_mark();
        if self.offload_in_progress || self.has_uncommitted() && before.is_none() {
            return;
        }
        let mark = before.unwrap_or(0).wrapping_add(self.keyspace.take_panic_mark());
        if mark != 0 && !self.is_sole_replica() && !planted(Bug::PanicIsNotQuarantined) {
            return self.set_speculative_entry(Some(SpeculativeEntry { leader_id: QUARANTINED, seed: mark }));
        }
        self.uncommitted = None;
        self.quarantine.panicked.clear();
        self.quarantine.withheld.get_mut().drain(..).for_each(|withheld| (withheld.respond)(withheld.applied));
        self.quarantine.signal.changed.notify_waiters();
    }

    /// Announces a quarantine that begins now.
    pub(super) fn begin_quarantine(&mut self) {
        self.quarantine.since_ns = (self.waiters.env.boot_ns)();
        self.quarantine.signal.is_raised.store(true, Ordering::Release);
        self.quarantine.signal.changed.notify_waiters();
    }

    /// Gives up the state from which the withheld replies come. Those that no panic can have affected are sent, and the
    /// outcome of the other sub-batches is unknown.
    pub(crate) fn abandon_withheld_replies(&mut self) {
        // The mark may have other causes, such as panics from before this replica led.
        let explained = self.quarantine.panicked.iter().fold(0, |sum: u64, (_, share)| sum.wrapping_add(*share));
        let mut suspect = SuspectKeys { keys: HashSet::new(), are_all: self.panic_mark() != Some(explained) };
        self.quarantine.panicked.drain(..).for_each(|(batch, _)| suspect.add(&batch));
        if !self.quarantine.withheld.get_mut().is_empty() && self.emits_events() {
            // Changes that this leader has not made have invalidated no client-side cache.
            self.events.push(KeyEvent::cleared());
        }
        for WithheldReplies { mutations, mut applied, respond } in self.quarantine.withheld.get_mut().drain(..) {
            for (result, batch) in applied.0.iter_mut().zip(&mutations.batches) {
                if suspect.are_used_by(batch) && !planted(Bug::QuarantinedRepliesAreSent) {
                    suspect.add(batch);
                    *result = Err(Ineffective::Unknown);
                }
            }
            respond(applied);
        }
    }
}

/// The keys whose values may differ from those on other replicas.
struct SuspectKeys {
    keys: HashSet<Vec<u8>>,
    are_all: bool,
}

impl SuspectKeys {
    fn add(&mut self, batch: &[u8]) {
        self.are_all |= any_key(batch, &mut |key| {
            self.keys.insert(key.to_vec());
            false
        });
    }

    fn are_used_by(&self, batch: &[u8]) -> bool {
        self.are_all || any_key(batch, &mut |key| self.keys.contains(key))
    }
}

/// Whether `visit` returns true for a key of the sub-batch, or that may use keys which it does not name. The effects of
/// a speculative execution do not name what was read, and may be empty.
fn any_key(batch: &[u8], visit: &mut dyn FnMut(&[u8]) -> bool) -> bool {
    let mut reader = BatchReader::new(batch);
    while let Ok(Some(command)) = reader.next_command() {
        let mut meets = |claim: Claim<'_>| !matches!(claim, Claim::Key(key) if !visit(key));
        if command.spec.id != REQUEST_ID.id
            && (command.spec.id >= FIRST_INTERNAL_ID || claims::any(command.spec, command.args, &mut meets))
        {
            return true;
        }
    }
    batch.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::entry::{Entry, Membership, Payload, StoredMembership};
    use crate::partition::testing::{encode, partition};
    use crate::partition::{Partition, PartitionTable, Replies, Role};
    use bytes::BytesMut;
    use larder_base::ids::PartitionId;
    use larder_engine::exec::encoded_batch::{CommandOptions, encode_words};
    use larder_engine::internal::merge::MERGE_OR_SPLIT;
    use larder_keyspace::HashSeed;
    use std::collections::BTreeSet;

    fn follower(id: u16) -> Arc<Partition> {
        let replica = Arc::new(Partition::new(PartitionId(id), HashSeed([1; 16]), Role::Follower(None)));
        let members = Membership::new(vec![BTreeSet::from([1, 2, 3])], []);
        *replica.lock().membership = StoredMembership::new(None, members);
        replica
    }

    fn apply(replica: &Arc<Partition>, mutations: Mutations) {
        let index = replica.last_applied().map_or(0, |id| id.index + 1);
        let log_id = LogId { leader_id: LeaderId { term: 1, node_id: 1 }, index };
        assert!(replica.apply_rest(&[Entry { log_id, payload: Payload::Normal(Arc::new(mutations)) }]).unwrap());
    }

    fn apply_verdict(replica: &Arc<Partition>, mark: u64) {
        apply(replica, Mutations::verdict(mark, FeatureLevel::NEWEST));
    }

    fn apply_epoch(replica: &Arc<Partition>, epoch: &str) {
        let mut batch = BytesMut::new();
        encode_words(&mut batch, &MERGE_OR_SPLIT, CommandOptions::default(), [epoch.as_bytes()]);
        let (expects, batches) = (replica.last_applied(), vec![batch.freeze()]);
        apply(replica, Mutations { expects, batches, ..Mutations::verdict(0, FeatureLevel::NEWEST) });
    }

    #[test]
    fn the_mark_goes_with_the_keys_of_a_merge_or_split() {
        let (first, second) = (follower(0), follower(1));
        let table = PartitionTable::new([Arc::clone(&first), Arc::clone(&second)]);
        table.iter().for_each(|replica| apply_verdict(replica, 0));
        let marks = || [&first, &second].map(|replica| replica.lock().panic_mark());
        second.lock().add_panic_mark(5);
        apply_epoch(&second, "1");
        apply_verdict(&second, 5);
        assert_eq!(marks(), [None, Some(5)], "another replica may have handed its keys over already");
        apply_epoch(&first, "1");
        assert_eq!(marks(), [Some(5), None]);
        // As from a snapshot of keys that the split replaces.
        second.lock().add_panic_mark(7);
        apply_epoch(&first, "2");
        apply_epoch(&second, "2");
        assert_eq!(marks(), [Some(5), Some(5)]);
        apply_verdict(&second, 5);
        assert_eq!(marks(), [Some(5), None]);
    }

    #[test]
    fn a_verdict_releases_the_replicas_with_its_mark_and_quarantines_the_others() {
        for own in [0, 5, 7] {
            let replica = follower(0);
            replica.lock().add_panic_mark(own);
            assert_eq!(replica.lock().has_uncommitted(), own != 0);
            apply_verdict(&replica, 5);
            let mark = replica.lock().panic_mark();
            assert_eq!(mark.is_some(), own != 5, "{own}");
            // A later leader may accept that state in turn.
            apply_verdict(&replica, mark.unwrap_or(0));
            assert!(!replica.lock().has_uncommitted());
        }
    }

    #[test]
    fn a_sole_replica_is_never_quarantined() {
        let replica = partition(Role::Solo);
        replica.lock().add_panic_mark(5);
        assert!(!replica.lock().has_uncommitted());
    }

    #[test]
    fn only_replies_that_may_depend_on_a_panic_become_unknown() {
        let commands: [&[&str]; 5] =
            [&["getdel", "a"], &["incr", "b"], &["rename", "a", "c"], &["get", "c"], &["dbsize"]];
        let batches: Vec<Bytes> = commands.into_iter().map(encode).collect();
        let (replica, (sender, sent)) = (follower(0), std::sync::mpsc::channel());
        replica.lock().add_panic_mark(5);
        let mut state = replica.lock();
        state.quarantine.panicked.push((batches[0].clone(), 5));
        state.quarantine.withheld.get_mut().push(WithheldReplies {
            applied: Applied(vec![Ok(Replies::default()); batches.len()]),
            mutations: Arc::new(Mutations { batches, ..Mutations::verdict(0, FeatureLevel::NEWEST) }),
            respond: Box::new(move |applied| sender.send(applied).unwrap()),
        });
        state.abandon_withheld_replies();
        let are_known: Vec<bool> = sent.recv().unwrap().0.iter().map(Result::is_ok).collect();
        assert_eq!(are_known, [false, true, false, false, false]);
    }
}
