//! Speculative execution: the leader runs scripts before their entry enters the log.
//!
//! ```text
//! leader:    EVAL --run--> state, replies, effects --propose--> committed --> replies are sent
//! followers:                                  log entry with the effects --> applied as usual
//! ```
//! The log receives the write commands that the scripts called, so only one replica ever runs Lua (decision 0028).
//! Until the entry is committed, its effects must stay invisible: reads go through the log, behind it, and a snapshot
//! names the uncommitted entry whose effects it contains ([`SpeculativeEntry`]).
//!
//! Nothing can come between the run and its entry: all earlier entries are applied, no other entry is in flight, and
//! leadership transfers are blocked (`raft::handover`). The entry is lost only if another replica is elected. This
//! replica has then diverged, and resyncs from another one (`raft::resync`).

use super::applier::EntryApplier;
use super::cutoff::Cutoff;
use super::entry::{Applied, Entry, LeaderId, LogId, Mutations, Payload, StoredMembership};
use super::guarded::{Partition, PartitionGuard};
use super::role::Role;
use super::state::{Outbox, PartitionState};
use super::tracked_requests;
use bytes::Bytes;
use larder_base::clock::UnixMs;
use larder_base::planted::{Bug, planted};
use larder_engine::exec::cost::{Cost, OFFLOAD_COST};
use larder_engine::exec::encoded_batch::BatchError;
use larder_engine::exec::events::KeyEvent;
use std::sync::Arc;
use tokio::sync::oneshot;

/// Identifies an uncommitted entry whose effects a replica already holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SpeculativeEntry {
    pub leader_id: LeaderId,
    /// The seed of the entry, which identifies it: it has no log id yet.
    pub seed: u64,
}

/// The results of a speculatively executed entry that is not committed yet.
#[derive(Debug)]
pub struct SpeculativeResults {
    entry: SpeculativeEntry,
    /// Empty on a replica that has the changes from a snapshot.
    applied: Applied,
    /// To be published when it is committed.
    outbox: Outbox,
    /// Whether its changes were recorded for notifications and invalidations.
    has_events: bool,
    /// Dropped when the entry is committed or lost.
    waiting: Vec<oneshot::Sender<()>>,
    /// Whether a follower has the entry, too, but it cannot commit before a checkpoint.
    is_held: bool,
}

impl SpeculativeResults {
    /// Effects that no log entry accounts for. The next entry triggers a resync.
    pub const UNKNOWN: Self = {
        let leader_id = LeaderId { term: 0, node_id: 0 };
        Self {
            entry: SpeculativeEntry { leader_id, seed: 0 },
            applied: Applied(Vec::new()),
            outbox: Outbox::EMPTY,
            has_events: true,
            waiting: Vec::new(),
            is_held: false,
        }
    };
}

/// How the next entry to apply relates to the replica's speculative effects.
pub(crate) enum Reconciliation {
    /// The effects are this entry's, or a snapshot already contained it. Holds its replies, if they are known.
    Done(Applied),
    /// There are no such effects, or they belong to a later entry: this one is applied as usual.
    Other,
    /// Another leader has replaced the speculatively executed entry by this one.
    Diverged,
}

impl PartitionState {
    /// Reconciles the next entry to apply with the replica's speculative effects.
    pub(crate) fn reconcile_speculation(&mut self, entry: &Entry) -> Reconciliation {
        if self.contains(entry.log_id) {
            self.before_resync.take_if(|_| self.applied == Some(entry.log_id));
            self.tracked_requests.lose_track();
            return Reconciliation::Done(Applied::default());
        }
        self.tracked_requests.pass(entry);
        let Some(uncommitted) = &self.uncommitted else { return Reconciliation::Other };
        if uncommitted.entry.panic_mark().is_some() {
            return Reconciliation::Other;
        }
        let is_own = entry.log_id.leader_id == uncommitted.entry.leader_id;
        match &entry.payload {
            Payload::Normal(mutations) if is_own && mutations.seed == uncommitted.entry.seed => {
                self.applied = Some(entry.log_id);
                self.tracked_requests.keep_given(&mutations.batches);
                let Some(SpeculativeResults { applied, outbox, has_events, .. }) = self.uncommitted.take() else {
                    return Reconciliation::Other;
                };
                self.append_outbox(outbox);
                if self.emits_events() && !has_events {
                    // Tracking has begun meanwhile, and a follower may have served the old values.
                    self.events.push(KeyEvent::cleared());
                }
                Reconciliation::Done(applied)
            }
            Payload::Blank | Payload::Membership(_) if is_own => Reconciliation::Other,
            // There is no other replica to resync from.
            _ if self.is_sole_replica() || planted(Bug::LostScriptStays) => {
                self.uncommitted = None;
                self.tracked_requests.recent.clear();
                Reconciliation::Other
            }
            _ => Reconciliation::Diverged,
        }
    }

    /// The uncommitted entry whose effects this replica holds, if any.
    pub fn speculative_entry(&self) -> Option<SpeculativeEntry> {
        self.uncommitted.as_ref().map(|uncommitted| uncommitted.entry)
    }

    /// Records that the speculative entry waits for a checkpoint, which must therefore not wait for it.
    pub(crate) fn hold_speculative_entry(&mut self) {
        let is_known = !self.has_lost_track();
        self.uncommitted.iter_mut().for_each(|uncommitted| uncommitted.is_held = is_known);
    }

    pub(crate) fn is_speculative_entry_held(&self) -> bool {
        self.uncommitted.as_ref().is_some_and(|uncommitted| uncommitted.is_held)
    }

    /// Records that the items come from a snapshot with the speculative effects of this entry.
    pub fn set_speculative_entry(&mut self, entry: Option<SpeculativeEntry>) {
        if entry.and_then(SpeculativeEntry::panic_mark).is_some() && self.panic_mark().is_none() {
            self.begin_quarantine();
        }
        self.committed_stats = None;
        self.uncommitted = entry.map(|entry| SpeculativeResults { entry, ..SpeculativeResults::UNKNOWN });
    }

    /// Marks the items as diverged from the log. The next entry triggers a resync.
    pub(crate) fn lose_track(&mut self) {
        self.committed_stats = None;
        self.uncommitted = Some(SpeculativeResults::UNKNOWN);
    }

    /// Whether the items have diverged from the log.
    pub(crate) fn has_lost_track(&self) -> bool {
        self.speculative_entry() == Some(SpeculativeResults::UNKNOWN.entry)
    }

    /// Whether the items already contain this entry, as they may after a resync.
    #[inline]
    pub(crate) fn contains(&self, id: LogId) -> bool {
        self.applied.is_some_and(|applied| applied.index >= id.index)
    }

    /// Whether there is no other replica to resync from.
    pub(crate) fn is_sole_replica(&self) -> bool {
        self.membership.membership().ids().count() <= 1 && !self.has_discarded_items()
    }

    pub(crate) fn pass_over(&mut self, entry: &Entry) {
        self.applied = Some(entry.log_id);
        self.tracked_requests.lose_track();
        if let Payload::Membership(membership) = &entry.payload {
            *self.membership = StoredMembership::new(Some(entry.log_id), membership.clone());
        }
    }

    /// Whether this replica leads as `leader_id` and has applied everything that was there before.
    fn may_speculate(&self, leader_id: LeaderId) -> bool {
        let leads = |id: LogId| id.leader_id == leader_id;
        self.role == Role::Leader && self.uncommitted.is_none() && self.applied.is_some_and(leads)
    }
}

/// The commands that are executed speculatively.
pub(crate) struct Speculation {
    pub mutations: Arc<Mutations>,
    /// Whether memory is full, so that scripts must not call commands that allocate.
    pub is_full: bool,
    pub cutoff: Arc<Cutoff>,
}

/// The result of speculative execution.
pub(crate) enum SpeculationOutcome {
    /// The commands had effects: these encoded batches must enter the log.
    Propose(Vec<Bytes>),
    /// The commands had no effects, and the lease held throughout.
    Answered(Applied),
    /// Nothing was executed: this replica has not yet applied all earlier committed entries.
    NotYet,
}

/// The outcome, or the channel on which it will come.
enum SpeculationStart {
    Done(Result<SpeculationOutcome, BatchError>),
    Offloaded(oneshot::Receiver<Result<SpeculationOutcome, BatchError>>),
}

/// The effects of each sub-batch, the replies, and the entry's seed with the partition's previous clock.
type ExecutionResults = (Vec<Bytes>, Applied, (u64, UnixMs));

impl Partition {
    /// Waits until the speculative effects that the replica has now are committed or discarded.
    pub async fn until_speculation_ends(&self) {
        let (sender, ended) = oneshot::channel();
        match &mut self.locked().await.uncommitted {
            Some(SpeculativeResults { waiting, .. }) => {
                if waiting.len() == waiting.capacity() {
                    waiting.retain(|sender| !sender.is_closed());
                }
                waiting.push(sender);
            }
            None => return,
        }
        let _ = ended.await;
    }

    /// Executes commands speculatively. After an error their effects are unknown, so the next entry triggers a resync.
    /// `boot_ns` reads the lease clock.
    pub(crate) async fn execute_speculatively(
        self: &Arc<Self>,
        leader_id: LeaderId,
        speculation: Speculation,
        boot_ns: fn() -> u64,
    ) -> Result<SpeculationOutcome, BatchError> {
        match self.begin_speculation(self.locked().await, leader_id, speculation, boot_ns) {
            SpeculationStart::Done(first) => first,
            // There is no result if the process is ending.
            SpeculationStart::Offloaded(first) => first.await.unwrap_or(Err(BatchError::Malformed)),
        }
    }

    fn begin_speculation(
        self: &Arc<Self>,
        mut state: PartitionGuard<'_>,
        leader_id: LeaderId,
        Speculation { mutations, is_full, cutoff }: Speculation,
        boot_ns: fn() -> u64,
    ) -> SpeculationStart {
        if !state.may_speculate(leader_id) {
            return SpeculationStart::Done(Ok(SpeculationOutcome::NotYet));
        }
        // If nothing enters the log, the clock must not advance: other replicas would expire items at different times.
        let (seed, clock) = (mutations.seed, state.clock);
        let stats = state.keyspace.stats(clock.max(mutations.clock()));
        // Stays in force if execution is interrupted; `finish_speculation` replaces it.
        state.lose_track();
        state.committed_stats = Some(stats);
        let before = state.take_outbox();
        let mut applying = EntryApplier::begin_speculation(&mut state, mutations, is_full);
        // The proposer may have refused sub-batches already, while another script held the lock.
        applying.cutoff = Some(cutoff);
        let end = move |mut applying: EntryApplier, state: &mut PartitionState| {
            let (changes, commands) = (applying.take_changes(), applying.commands_of());
            let applied = applying.end(state);
            (tracked_requests::sign(&commands.batches, changes, &applied), applied, (seed, clock))
        };
        debug_assert!(state.has_uncommitted(), "reads outside the log can see speculative effects");
        let ran = applying.run(&mut state, OFFLOAD_COST);
        // Keyspace notifications and messages are published only once the entry is committed.
        let outbox = state.take_outbox();
        state.append_outbox(before);
        match ran {
            Ok(true) => {
                let done = end(applying, &mut state);
                return SpeculationStart::Done(Ok(self.finish_speculation(
                    &mut state,
                    leader_id,
                    (done, outbox),
                    boot_ns(),
                )));
            }
            Ok(false) => {}
            Err(error) => return SpeculationStart::Done(Err(error)),
        }
        let work = self.begin_offload(state);
        let (done, first) = oneshot::channel();
        let partition = Arc::clone(self);
        self.offload(move || {
            let result = work.run(|state| {
                state.append_outbox(outbox);
                let ran = applying.run(state, Cost::MAX);
                let outbox = state.take_outbox();
                ran?;
                let done = end(applying, state);
                Ok(partition.finish_speculation(state, leader_id, (done, outbox), boot_ns()))
            });
            drop(work);
            let _ = done.send(result);
        });
        SpeculationStart::Offloaded(first)
    }

    fn finish_speculation(
        &self,
        state: &mut PartitionState,
        leader_id: LeaderId,
        ((changes, applied, (seed, clock_before)), outbox): (ExecutionResults, Outbox),
        now_ns: u64,
    ) -> SpeculationOutcome {
        if changes.iter().all(Bytes::is_empty) && self.lease_holds(now_ns) {
            (state.clock, state.uncommitted) = (clock_before, None);
            state.append_outbox(outbox);
            return SpeculationOutcome::Answered(applied);
        }
        state.uncommitted = Some(SpeculativeResults {
            entry: SpeculativeEntry { leader_id, seed },
            applied,
            outbox,
            has_events: state.emits_events(),
            waiting: Vec::new(),
            is_held: false,
        });
        SpeculationOutcome::Propose(changes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::entry::{Membership, StoredMembership};
    use crate::partition::testing::encode;
    use crate::partition::{RecordedOutcome, RecoveredOutcome, Replies};
    use larder_base::feature_level::FeatureLevel;
    use larder_base::ids::{ClientId, PartitionId};
    use larder_engine::internal::request_id::{Answer, RequestId};
    use larder_engine::scripts::Scripts;
    use larder_keyspace::{HashSeed, Scope};
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    const STATEMENTS: &[&str] = &[
        "redis.call('set', 's', math.random(1000))",
        "redis.call('append', 's', tostring({}))",
        "for k in pairs({a = 1, b = 2, [{}] = 3}) do redis.call('rpush', 'l', type(k)) end",
        "redis.call('sadd', 'set', 1, 2, 3, 'x', 'y', redis.call('time')[1])",
        "redis.call('spop', 'set')",
        "redis.call('spop', 'set', 2)",
        "redis.call('sadd', 'other', unpack(redis.call('srandmember', 'set', 3)))",
        "redis.call('set', 'key', tostring(redis.call('randomkey')))",
        "redis.call('xadd', 'x', '*', 'f', redis.call('dbsize'))",
        "redis.call('expire', 'l', math.random(100))",
        "redis.call('rename', 'l', 'm')",
        "redis.call('sort', 'set', 'alpha', 'store', 'sorted')",
        "redis.call('select', math.random(0, 3))",
        "redis.call('lpush', 's', 'of another type')",
        "redis.pcall('incr', 'l')",
        "redis.call('zadd', 'z', math.random(), 'm' .. math.random(50))",
        "redis.call('hset', 'h', 'f' .. #redis.call('keys', '*'), cjson.encode({1, {a = true}}))",
        "error('in the middle')",
        "redis.call('flushdb')",
    ];

    fn partition() -> Arc<Partition> {
        let partition = Arc::new(Partition::new(PartitionId(0), HashSeed([1; 16]), Role::Leader));
        partition.set_scripts(&Arc::new(Scripts::default()));
        let members = Membership::new(vec![BTreeSet::from([1, 2])], []);
        *partition.lock().membership = StoredMembership::new(None, members);
        partition
    }

    fn mutations(seed: u64, batches: Vec<Bytes>) -> Arc<Mutations> {
        let tick = 10_000 + seed * 1000;
        Arc::new(Mutations { tick, seed, expects: None, limits: None, level: FeatureLevel::NEWEST, batches })
    }

    fn entry(index: u64, term: u64, mutations: Arc<Mutations>) -> Entry {
        let leader_id = LeaderId { term, node_id: 1 };
        Entry { log_id: LogId { leader_id, index }, payload: Payload::Normal(mutations) }
    }

    /// Executes commands speculatively, and returns the entry with their effects.
    fn first(leader: &Arc<Partition>, index: u64, batches: Vec<Bytes>) -> Entry {
        let mut state = leader.lock();
        let commands = mutations(index, batches);
        let mut applying = EntryApplier::begin_speculation(&mut state, commands, false);
        assert_eq!(applying.run(&mut state, Cost::MAX), Ok(true));
        let (changes, commands) = (applying.take_changes(), applying.commands_of());
        let applied = applying.end(&mut state);
        let changes = tracked_requests::sign(&commands.batches, changes, &applied);
        let leader_id = LeaderId { term: 1, node_id: 1 };
        state.uncommitted = Some(SpeculativeResults {
            entry: SpeculativeEntry { leader_id, seed: index },
            applied,
            ..SpeculativeResults::UNKNOWN
        });
        entry(index, 1, mutations(index, changes))
    }

    proptest! {
        /// However random a script is, the replicas that apply its effects hold the same items as the one that ran it.
        #[test]
        fn replicas_hold_what_the_script_has_left(
            entries in prop::collection::vec(prop::collection::vec(prop::collection::vec(0..STATEMENTS.len(), 1..6), 1..4), 1..12),
        ) {
            let (leader, follower) = (partition(), partition());
            for (at, sub_batches) in entries.iter().enumerate() {
                let sub_batch = |statements: &Vec<usize>| {
                    let lines: Vec<&str> = statements.iter().map(|at| STATEMENTS[*at]).collect();
                    let eval = encode(&["eval", &lines.join("\n"), "0"]);
                    let other = encode(&["append", "s", "beside it"]);
                    // Some come from another node, and some change nothing unless their script does.
                    let mut batch = bytes::BytesMut::new();
                    if statements.len() % 2 == 1 {
                        RequestId { client: ClientId(1), number: at as u64 }.encode(&mut batch, Scope::Own, Answer::Follows);
                    }
                    if statements.len() > 2 {
                        batch.extend_from_slice(&other);
                    }
                    batch.extend_from_slice(&eval);
                    larder_engine::exec::encoded_batch::with_scope(&batch, Scope::Own).unwrap()
                };
                let entry = first(&leader, at as u64, sub_batches.iter().map(sub_batch).collect());
                prop_assert!(follower.apply_rest(std::slice::from_ref(&entry)).unwrap());
                let mut state = leader.lock();
                prop_assert!(matches!(state.reconcile_speculation(&entry), Reconciliation::Done(applied) if applied.0.len() == sub_batches.len()));
                let (ours, theirs) = (state.keyspace.digest(), follower.lock().keyspace.digest());
                prop_assert_eq!(ours, theirs, "{:?}", sub_batches);
            }
        }
    }

    /// A round of blocked commands is executed speculatively if it shares an entry with a script.
    #[tokio::test]
    async fn each_request_of_a_speculative_round_has_its_own_outcome() {
        for starts_with_id in [false, true] {
            let (leader, follower) = (partition(), partition());
            let mut state = follower.lock();
            (state.role, state.level) = (Role::Follower(None), FeatureLevel::NEWEST);
            drop(state);
            let trackers =
                [1, 2].map(|number| follower.track_outcome(RequestId { client: ClientId(number), number }, 1).unwrap());
            let mut round = bytes::BytesMut::new();
            if !starts_with_id {
                round.extend_from_slice(&encode(&["rpop", "l"]));
            }
            for tracker in &trackers {
                tracker.request_id.encode(&mut round, Scope::Own, Answer::Follows);
                round.extend_from_slice(&encode(&["lpop", "l"]));
            }
            // SPOP shows whether both replicas count the positions alike.
            let random = "for i = 1, 99 do redis.call('sadd', 's', i) end redis.call('spop', 's', 50)";
            let script = encode(&["eval", random, "1", "s"]);
            let batches = vec![encode(&["rpush", "l", "a", "b", "c"]), round.freeze(), script];
            assert!(follower.apply_rest(&[first(&leader, 0, batches)]).unwrap());
            for (tracker, element) in trackers.iter().zip([b"$1\r\na\r\n", b"$1\r\nb\r\n"]) {
                let outcome = tracker.recovered_outcome(None).await.1;
                let is_own = |replies: &Replies| replies.len() == 1 && replies.get(0) == element;
                assert!(matches!(&outcome, RecoveredOutcome::Applied(replies) if is_own(replies)), "{outcome:?}");
            }
            let digest = leader.lock().keyspace.digest();
            assert_eq!(digest, follower.lock().keyspace.digest());
        }
    }

    /// The leader never applies the entry of a script, but is asked for its outcome if only the link was lost.
    #[tokio::test]
    async fn the_leader_records_the_outcome_of_a_script_at_the_commit() {
        let (leader, request_id) = (partition(), RequestId { client: ClientId(1), number: 1 }.shared());
        let mut batch = bytes::BytesMut::new();
        request_id.encode(&mut batch, Scope::Own, Answer::Follows);
        batch.extend_from_slice(&encode(&["eval", "return redis.call('incr', KEYS[1])", "1", "k"]));
        let own = first(&leader, 1, vec![batch.freeze()]);
        assert!(matches!(leader.recorded_outcome(request_id).await, RecordedOutcome::AbsentFor(_)));
        leader.lock().reconcile_speculation(&own);
        let outcome = leader.recorded_outcome(request_id).await;
        assert!(matches!(&outcome, RecordedOutcome::Applied(replies) if replies.get(0) == b":1\r\n"), "{outcome:?}");
    }

    #[test]
    fn a_replica_notices_that_its_entry_was_lost() {
        let leader = partition();
        let set = encode(&["eval", "return redis.call('set', 'k', 1)", "0"]);
        let own = first(&leader, 1, vec![set]);
        let mut state = leader.lock();
        assert!(state.has_uncommitted());
        // Membership changes in between do no harm.
        let blank = Entry { payload: Payload::Blank, ..own.clone() };
        assert!(matches!(state.reconcile_speculation(&blank), Reconciliation::Other) && state.has_uncommitted());
        let other = entry(1, 2, mutations(7, Vec::new()));
        assert!(matches!(state.reconcile_speculation(&other), Reconciliation::Diverged) && state.has_uncommitted());
    }

    #[test]
    fn a_sole_replica_keeps_the_effects_of_a_lost_entry() {
        let leader = partition();
        first(&leader, 1, vec![encode(&["eval", "return redis.call('set', 'k', 1)", "0"])]);
        let mut state = leader.lock();
        *state.membership = StoredMembership::default();
        let other = entry(1, 2, mutations(7, Vec::new()));
        assert!(matches!(state.reconcile_speculation(&other), Reconciliation::Other) && !state.has_uncommitted());
    }

    #[tokio::test]
    async fn after_an_error_the_replica_knows_that_its_items_are_wrong() {
        let leader = partition();
        let leader_id = LeaderId { term: 1, node_id: 1 };
        leader.lock().applied = Some(LogId { leader_id, index: 1 });
        let set = encode(&["set", "k", "v"]);
        let torn = set.slice(..set.len() - 1);
        let commands = mutations(2, vec![set, torn]);
        let speculation = Speculation { mutations: commands, is_full: false, cutoff: Arc::default() };
        assert!(leader.execute_speculatively(leader_id, speculation, || 0).await.is_err());
        let mut state = leader.lock();
        assert!(state.has_uncommitted());
        assert!(matches!(
            state.reconcile_speculation(&entry(2, 1, mutations(2, Vec::new()))),
            Reconciliation::Diverged
        ));
    }

    #[test]
    fn a_snapshot_may_hold_what_is_not_committed() {
        let (leader, receiver) = (partition(), partition());
        let own = first(&leader, 1, vec![encode(&["eval", "return redis.call('incr', KEYS[1])", "1", "k"])]);
        let speculative = leader.lock().speculative_entry();
        let mut state = receiver.lock();
        state.set_speculative_entry(speculative);
        assert!(state.has_uncommitted());
        // The entry is not applied a second time.
        assert!(matches!(state.reconcile_speculation(&own), Reconciliation::Done(_)) && !state.has_uncommitted());
        assert_eq!(state.applied, Some(own.log_id));
        state.set_speculative_entry(speculative);
        let other = entry(2, 2, mutations(7, Vec::new()));
        assert!(matches!(state.reconcile_speculation(&other), Reconciliation::Diverged));
    }
}
