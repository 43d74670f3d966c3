//! Outcome recovery: tracks the sub-batches that this node has forwarded to remote leaders.
//!
//! A forwarded sub-batch starts with a request id (`larder_engine::internal::request_id`), for which this node's
//! replica of the partition watches. If the response is lost with the leader, the replica either has the replies or,
//! once it has applied an entry of a later leader, knows that the sub-batch was lost. None of this is replicated state.
//!
//! A node that cannot rely on a replica of its own shares the request id. Every replica then records the outcome
//! ([`RecentOutcomes`]), and the node asks the leader.

use super::entry::{Applied, Entry};
use super::fences::Fence;
use super::guarded::Partition;
use super::recent_outcomes::{RecentOutcomes, RecordedOutcome, ReplySlices};
use super::role::Role;
use super::state::PartitionState;
use super::sub_batch::Replies;
use super::truncated::TruncatedEntry;
use bytes::{Bytes, BytesMut};
use larder_engine::exec::encoded_batch::{self, BatchReader};
use larder_engine::internal::request_id::{Answer, RequestId};
use rustc_hash::FxHashMap;
use smallvec::SmallVec;
use std::ops::Range;
use std::sync::Arc;

/// Longer replies are not put into the log.
const GIVEN_BYTES_MAX: usize = 16 * 1024;

/// The recovered outcome of a forwarded sub-batch.
#[derive(Debug, Clone)]
pub enum RecoveredOutcome {
    /// Applied, with these replies.
    Applied(Replies),
    /// Not applied yet, but it may still be.
    Open,
    /// Not applied, and it never will be.
    Lost,
    /// The outcome is unknown, or the replies are gone.
    Unknown,
}

/// When a request id is [shared](RequestId::is_shared).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sharing {
    /// If this node has no replica that could track the request.
    IfNeeded,
    /// In any case: the request may outlast this node's replica.
    Always,
}

/// The forwarded sub-batches that await a response.
pub(crate) struct TrackedRequests {
    sent: FxHashMap<RequestId, Option<RecoveredOutcome>>,
    /// Truncated entries that this replica proposed as leader.
    discarded: Vec<TruncatedEntry>,
    /// The outcomes of shared requests, from any node.
    pub recent: RecentOutcomes,
}

impl TrackedRequests {
    pub fn new(boot_ns: fn() -> u64) -> Self {
        Self { sent: FxHashMap::default(), discarded: Vec::new(), recent: RecentOutcomes::new(boot_ns) }
    }

    /// Whether this replica keeps the replies to a sub-batch.
    #[inline]
    pub fn awaits(&self, request_id: RequestId) -> bool {
        request_id.is_shared() || !self.sent.is_empty() && self.sent.contains_key(&request_id)
    }

    /// Keeps the replies to an applied sub-batch. A blocked command may be applied several times.
    pub fn keep(&mut self, request_id: RequestId, replies: Option<ReplySlices<'_>>) {
        if request_id.is_shared() {
            self.recent.record(request_id, replies);
        }
        if let Some(outcome) =
            self.sent.get_mut(&request_id).filter(|outcome| !matches!(outcome, Some(RecoveredOutcome::Unknown)))
        {
            *outcome = Some(replies.map(collected).map_or(RecoveredOutcome::Unknown, RecoveredOutcome::Applied));
        }
    }

    /// Keeps the replies that are stored in a committed entry whose effects this replica already holds.
    pub fn keep_given(&mut self, batches: &[Bytes]) {
        for batch in batches {
            let mut reader = BatchReader::new(batch);
            while let Ok(Some(command)) = reader.next_command() {
                if let Some((request_id, answer)) = RequestId::read(command.spec, command.args)
                    && self.awaits(request_id)
                {
                    self.keep(request_id, given(answer).as_ref().map(|given| (&given.bytes[..], &given.ends[..])));
                }
            }
        }
    }

    /// Marks all outcomes as unknown, because entries were skipped or the keyspace was replaced.
    pub fn lose_track(&mut self) {
        self.recent.clear();
        self.sent.values_mut().for_each(|outcome| *outcome = Some(RecoveredOutcome::Unknown));
        for discarded in self.discarded.drain(..) {
            discarded.waiting.give_up();
        }
    }

    /// Tracks the outcome of an entry that was truncated from this replica's log.
    pub fn discard(&mut self, entry: TruncatedEntry) {
        self.discarded.push(entry);
    }

    /// Resolves the truncated entries that `entry` decides. Call this before it is applied.
    #[inline]
    pub fn pass(&mut self, entry: &Entry) {
        if !self.discarded.is_empty() {
            self.discarded.retain(|discarded| !discarded.is_decided_by(entry));
        }
    }
}

/// The replies stored with a request id.
pub(crate) fn given(answer: Answer<'_>) -> Option<Replies> {
    let Answer::Given(ends, bytes) = answer else { return None };
    let ends = ends.as_chunks().0.iter().map(|end| u32::from_le_bytes(*end)).collect();
    Some(Replies { bytes: Bytes::copy_from_slice(bytes), ends, ..Replies::default() })
}

/// Replies that were collected while a sub-batch was applied.
fn collected((bytes, ends): ReplySlices<'_>) -> Replies {
    Replies { bytes: Bytes::copy_from_slice(bytes), ends: SmallVec::from(ends), ..Replies::default() }
}

/// Adds the request ids of each sub-batch to its effects, each with its replies.
pub(crate) fn sign(commands: &[Bytes], changes: Vec<Bytes>, applied: &Applied) -> Vec<Bytes> {
    let with_replies = changes.into_iter().zip(commands).zip(&applied.0);
    let signed = with_replies.map(|((changes, batch), result)| match result {
        Ok(replies) => sign_sub_batch(batch, changes, replies),
        Err(_) => changes,
    });
    signed.collect()
}

/// A request id at the start of `batch` precedes the effects. The others, in a round of blocked commands, follow them.
/// [`Effects`](larder_engine::exec::effects::Effects) counts their positions in the same way.
fn sign_sub_batch(batch: &[u8], changes: Bytes, replies: &Replies) -> Bytes {
    // Each request id, with the positions of its commands.
    let mut requests: SmallVec<(RequestId, Range<usize>), 1> = SmallVec::new();
    let (mut reader, mut count, mut leading) = (BatchReader::new(batch), 0, 0);
    while let Ok(Some(command)) = reader.next_command() {
        if let Some((request_id, _)) = RequestId::read(command.spec, command.args) {
            leading += usize::from(count == 0 && requests.is_empty());
            requests.push((request_id, count..count));
        } else {
            count += 1;
            requests.last_mut().into_iter().for_each(|(_, positions)| positions.end = count);
        }
    }
    if requests.is_empty() || changes.is_empty() && requests.len() == leading {
        return changes;
    }
    let scope = encoded_batch::scope(if changes.is_empty() { batch } else { &changes });
    let offset = |position: usize| position.checked_sub(1).map_or(0, |before| replies.ends[before]);
    let put = |out: &mut BytesMut, (request_id, positions): &(RequestId, Range<usize>)| {
        let start = offset(positions.start);
        let bytes = &replies.bytes[start as usize..offset(positions.end) as usize];
        if bytes.len() > GIVEN_BYTES_MAX {
            return request_id.encode(out, scope, Answer::Lost);
        }
        let ends: Vec<u8> =
            replies.ends[positions.clone()].iter().flat_map(|end| (end - start).to_le_bytes()).collect();
        request_id.encode(out, scope, Answer::Given(&ends, bytes));
    };
    let mut out = BytesMut::new();
    requests[..leading].iter().for_each(|request| put(&mut out, request));
    out.extend_from_slice(&changes);
    requests[leading..].iter().for_each(|request| put(&mut out, request));
    out.freeze()
}

/// A sub-batch in flight to a remote leader. This node's replica, if any, tracks its outcome until this is dropped.
pub struct OutcomeTracker {
    pub request_id: RequestId,
    /// The last term in which it may enter the log.
    pub term: u32,
    /// If the request id is shared, a boot time before it was sent.
    pub shared_at_ns: Option<u64>,
    /// Whether this node's replica tracks it.
    is_local: bool,
    partition: Arc<Partition>,
}

impl std::fmt::Debug for OutcomeTracker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Trace").field("receipt", &self.request_id).field("term", &self.term).finish_non_exhaustive()
    }
}

impl Drop for OutcomeTracker {
    fn drop(&mut self) {
        let request_id = self.request_id;
        if self.is_local {
            self.partition.run_or_defer(move |state| drop(state.tracked_requests.sent.remove(&request_id)));
        }
    }
}

/// Whether this replica can learn the outcome of a sub-batch that is appended in `term` at the latest.
fn can_track(state: &PartitionState, term: u32) -> bool {
    let follows = matches!(state.role, Role::Follower(_));
    // Terms restart in a new generation. Entries of the old one would wrongly show the sub-batch as lost.
    follows && state.applied().is_none_or(|id| id.leader_id.term <= u64::from(term))
}

impl Partition {
    /// Starts tracking a sub-batch that is about to be forwarded, and that may be appended in `term` at the latest.
    /// `None` if this replica cannot learn its outcome.
    pub fn track_outcome(self: &Arc<Self>, request_id: RequestId, term: u32) -> Option<OutcomeTracker> {
        self.enter().filter(|state| can_track(state, term))?.tracked_requests.sent.insert(request_id, None);
        Some(OutcomeTracker { request_id, term, shared_at_ns: None, is_local: true, partition: Arc::clone(self) })
    }

    /// Like [`Partition::track_outcome`], but the request id is shared as `sharing` says.
    pub fn track_or_share(
        self: &Arc<Self>,
        request_id: RequestId,
        term: u32,
        sharing: Sharing,
        boot_ns: fn() -> u64,
    ) -> OutcomeTracker {
        // A replica that has applied nothing waits for a snapshot, and would lose track then.
        let local = self.enter().filter(|state| can_track(state, term) && state.applied.is_some());
        let is_local = local.is_some();
        let is_shared = sharing == Sharing::Always || !is_local;
        let request_id = if is_shared { request_id.shared() } else { request_id };
        if let Some(mut state) = local {
            state.tracked_requests.sent.insert(request_id, None);
        }
        OutcomeTracker {
            request_id,
            term,
            shared_at_ns: is_shared.then(boot_ns),
            is_local,
            partition: Arc::clone(self),
        }
    }

    /// What this replica has recorded about a shared request.
    pub async fn recorded_outcome(&self, request_id: RequestId) -> RecordedOutcome {
        self.locked().await.tracked_requests.recent.find(request_id)
    }

    /// The same, if that is final: the replica has applied the request's [fence](RequestId::fence_marker).
    pub async fn fenced_outcome(&self, request_id: RequestId) -> Option<RecordedOutcome> {
        let state = self.locked().await;
        let recent = &state.tracked_requests.recent;
        matches!(recent.find(request_id.fence_marker()), RecordedOutcome::Applied(_)).then(|| recent.find(request_id))
    }

    /// Keeps the fenced sub-batches out of the log, unless the proposer has already taken them. Fenced blocked commands
    /// get no more attempts.
    pub async fn put_fence(&self, fence: Fence) {
        if self.fences.put(fence) {
            let mut guard = self.locked().await;
            let state = &mut *guard;
            state.waiters.shut_out(|request_id| fence.covers(request_id), &mut state.keyspace);
        }
    }
}

impl OutcomeTracker {
    /// The partition that the sub-batch is for.
    pub fn partition(&self) -> &Partition {
        &self.partition
    }

    /// Whether this node's replica tracks the sub-batch.
    pub fn is_local(&self) -> bool {
        self.is_local
    }

    /// Whether the outcome is final, and the outcome as this node's replica knows it now. `fence`, if known, is the
    /// term and index of the last entry that may contain the sub-batch.
    pub async fn recovered_outcome(&self, fence: Option<(u64, u64)>) -> (bool, RecoveredOutcome) {
        let state = self.partition.locked().await;
        let is_settled = state.applied().is_some_and(|id| {
            // Terms never decrease along a log.
            id.leader_id.term > u64::from(self.term)
                // It went to the previous leader just as this node took over, which has no other to ask for a fence.
                || state.role == Role::Leader && id.leader_id.term == state.term && state.term == u64::from(self.term)
                || fence.is_some_and(|(term, index)| state.term == term && id.index >= index)
        });
        let outcome = match state.tracked_requests.sent.get(&self.request_id) {
            Some(Some(outcome)) => outcome.clone(),
            Some(None) if is_settled => RecoveredOutcome::Lost,
            Some(None) if state.role != Role::Absent => RecoveredOutcome::Open,
            _ => RecoveredOutcome::Unknown,
        };
        (is_settled, outcome)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::applier::EntryApplier;
    use crate::partition::entry::{Entry, LeaderId, LogId, Mutations, Payload};
    use crate::partition::testing::{encode, partition};
    use futures::FutureExt;
    use larder_base::feature_level::FeatureLevel;
    use larder_base::ids::ClientId;
    use larder_engine::exec::cost::Cost;
    use larder_keyspace::Scope;
    use proptest::prelude::*;

    const COMMANDS: &[&[&str]] = &[
        &["set", "s", "1"],
        &["incr", "s"],
        &["rpush", "l", "c", "a", "b"],
        &["spop", "set"],
        &["sadd", "set", "1", "2", "3", "x", "y"],
        &["get", "s"],
        &["incr", "l"],
        &["lrange", "l", "0", "-1"],
    ];
    /// The position of the command that only some replicas execute.
    const SLOW: usize = 7;

    fn request_id(number: u64) -> RequestId {
        RequestId { client: ClientId(1 << 40 | 5), number }
    }

    fn sub_batch(request_id: RequestId, commands: &[usize]) -> Bytes {
        let mut out = BytesMut::new();
        request_id.encode(&mut out, Scope::Own, Answer::Follows);
        commands.iter().for_each(|at| out.extend_from_slice(&encode(COMMANDS[*at])));
        out.freeze()
    }

    fn entry(index: u64, term: u64, batches: Vec<Bytes>) -> Entry {
        let mutations =
            Mutations { tick: 10_000, seed: 9, expects: None, limits: None, level: FeatureLevel::NEWEST, batches };
        let log_id = LogId { leader_id: LeaderId { term, node_id: 1 }, index };
        Entry { log_id, payload: Payload::Normal(Arc::new(mutations)) }
    }

    fn follower() -> Arc<Partition> {
        let partition = partition(Role::Follower(None));
        partition.lock().level = FeatureLevel::NEWEST;
        partition
    }

    fn apply(partition: &Partition, entry: &Entry, reply: bool) -> Applied {
        let mut state = partition.lock();
        let Ok(mut applying) = EntryApplier::begin(&mut state, entry, reply) else { panic!("it has commands") };
        assert_eq!(applying.run(&mut state, Cost::MAX), Ok(true));
        applying.end(&mut state)
    }

    #[test]
    fn a_new_leader_knows_that_what_it_sent_to_the_old_one_is_lost() {
        let own = follower();
        let trace = own.track_outcome(request_id(1), 2).expect("it follows");
        let outcome = || trace.recovered_outcome(None).now_or_never().expect("it is not locked");
        apply(&own, &entry(1, 1, vec![sub_batch(request_id(7), &[0])]), false);
        own.lock().role = Role::Leader;
        own.lock().term = 2;
        assert!(matches!(outcome(), (false, RecoveredOutcome::Open)), "the old leader's entries may still come");
        apply(&own, &entry(2, 2, vec![sub_batch(request_id(8), &[0])]), false);
        assert!(matches!(outcome(), (true, RecoveredOutcome::Lost)));
    }

    proptest! {
        /// The origin node finds the same replies at its own replica as the leader sends. One encoded batch may hold
        /// several sub-batches, as a round of blocked commands does.
        #[test]
        fn the_own_replica_knows_what_the_leader_answers(
            sub_batches in prop::collection::vec((prop::collection::vec(0..COMMANDS.len(), 1..5), any::<bool>()), 1..8),
            in_one_batch in any::<bool>(),
        ) {
            let (leader, own) = (partition(Role::Leader), follower());
            let traces: Vec<Option<OutcomeTracker>> =
                sub_batches.iter().zip(1..).map(|((_, ours), number)| own.track_outcome(request_id(number), 1).filter(|_| *ours)).collect();
            let mut batches: Vec<Bytes> = sub_batches.iter().zip(1..).map(|((of, _), number)| sub_batch(request_id(number), of)).collect();
            if in_one_batch {
                batches = vec![batches.concat().into()];
            }
            let entry = entry(1, 1, batches);
            let answers = apply(&leader, &entry, true);
            prop_assert!(apply(&own, &entry, false).0.is_empty());
            let mut answers = answers.0.iter().flatten().flat_map(|replies| (0..replies.len()).map(|at| replies.get(at)));
            for ((commands, _), trace) in sub_batches.iter().zip(&traces) {
                let expected: Vec<&[u8]> = answers.by_ref().take(commands.len()).collect();
                let Some(trace) = trace else { continue };
                match trace.recovered_outcome(None).now_or_never().expect("it is not locked").1 {
                    RecoveredOutcome::Applied(replies) => {
                        prop_assert_eq!((0..replies.len()).map(|at| replies.get(at)).collect::<Vec<_>>(), expected);
                    }
                    outcome => prop_assert!(matches!(outcome, RecoveredOutcome::Unknown) && commands.contains(&SLOW), "{:?}", outcome),
                }
            }
            prop_assert!(answers.next().is_none(), "a request id has no reply");
            prop_assert_eq!(leader.lock().keyspace.digest(), own.lock().keyspace.digest());
            drop(traces);
            prop_assert!(own.lock().tracked_requests.sent.is_empty());
        }
    }

    #[tokio::test]
    async fn a_sub_batch_is_lost_once_another_leader_has_committed_something() {
        let own = follower();
        let (early, late) =
            (own.track_outcome(request_id(1), 1).unwrap(), own.track_outcome(request_id(2), 2).unwrap());
        assert!(matches!(early.recovered_outcome(None).await, (false, RecoveredOutcome::Open)));
        apply(&own, &entry(1, 1, vec![sub_batch(request_id(3), &[0])]), false);
        assert!(matches!(early.recovered_outcome(None).await, (false, RecoveredOutcome::Open)), "it may still come");
        apply(&own, &entry(2, 2, vec![sub_batch(request_id(3), &[0])]), false);
        assert!(matches!(early.recovered_outcome(None).await, (true, RecoveredOutcome::Lost)));
        assert!(
            matches!(late.recovered_outcome(None).await, (false, RecoveredOutcome::Open)),
            "it was sent to the present leader"
        );
        own.lock().term = 2;
        assert!(
            matches!(late.recovered_outcome(Some((2, 3))).await, (false, RecoveredOutcome::Open)),
            "it may be in the third entry"
        );
        assert!(
            matches!(late.recovered_outcome(Some((3, 2))).await, (false, RecoveredOutcome::Open)),
            "this copy has heard nothing of that leader"
        );
        assert!(
            matches!(late.recovered_outcome(Some((2, 2))).await, (true, RecoveredOutcome::Lost)),
            "the leader takes it no more"
        );
        assert!(own.track_outcome(request_id(4), 1).is_none(), "this replica would take it for lost at once");
        own.lock().tracked_requests.lose_track();
        assert!(
            matches!(late.recovered_outcome(None).await, (false, RecoveredOutcome::Unknown)),
            "the items came from elsewhere"
        );
    }

    #[tokio::test]
    async fn every_replica_records_the_outcome_of_a_shared_request() {
        let (origin, leader, other) = (partition(Role::Absent), partition(Role::Leader), follower());
        let tracker = origin.track_or_share(request_id(1), 1, Sharing::IfNeeded, || 7);
        assert_eq!((tracker.request_id.is_shared(), tracker.shared_at_ns, tracker.is_local()), (true, Some(7), false));
        let entry = entry(1, 1, vec![sub_batch(tracker.request_id, &[0, 1, 5]), sub_batch(request_id(2), &[1])]);
        for (replica, reply) in [(&leader, true), (&other, false)] {
            apply(replica, &entry, reply);
            let RecordedOutcome::Applied(replies) = replica.recorded_outcome(tracker.request_id).await else {
                panic!("it was applied");
            };
            assert_eq!((&replies.bytes[..], &replies.ends[..]), (&b"+OK\r\n:2\r\n$1\r\n2\r\n"[..], &[5, 9, 16][..]));
            drop(replica.lock().reset());
            assert!(matches!(replica.recorded_outcome(tracker.request_id).await, RecordedOutcome::AbsentFor(_)));
        }
    }

    #[tokio::test]
    async fn a_follower_answers_only_behind_the_fence() {
        let (replica, [applied, lost]) = (follower(), [1, 2].map(|number| request_id(number).shared()));
        apply(&replica, &entry(1, 1, vec![sub_batch(applied, &[0])]), false);
        assert!(replica.fenced_outcome(applied).await.is_none());
        apply(&replica, &entry(2, 2, vec![sub_batch(applied.fence_marker(), &[])]), false);
        assert!(matches!(replica.fenced_outcome(applied).await, Some(RecordedOutcome::Applied(it)) if it.len() == 1));
        assert!(replica.fenced_outcome(lost).await.is_none(), "it may still come");
        apply(&replica, &entry(3, 2, vec![sub_batch(lost.fence_marker(), &[])]), false);
        assert!(matches!(replica.fenced_outcome(lost).await, Some(RecordedOutcome::AbsentFor(_))));
    }

    #[test]
    fn a_follower_shares_only_what_it_may_fail_to_track() {
        let own = follower();
        let track = |sharing| {
            let tracker = own.track_or_share(request_id(1), 1, sharing, || 0);
            (tracker.is_local(), tracker.request_id.is_shared())
        };
        assert_eq!(track(Sharing::IfNeeded), (false, true), "it waits for a snapshot");
        apply(&own, &entry(1, 1, Vec::new()), false);
        assert_eq!([Sharing::IfNeeded, Sharing::Always].map(track), [(true, false), (true, true)]);
    }

    /// A script's replies are in the log, beside its effects.
    #[test]
    fn the_replies_of_scripts_are_in_their_request_ids() {
        let commands = [
            sub_batch(request_id(1), &[0]),
            sub_batch(request_id(2), &[0]),
            encode(COMMANDS[0]),
            sub_batch(request_id(4), &[0]),
        ];
        let reply = |length: usize| {
            let bytes = Bytes::from(vec![b'x'; length]);
            Ok(Replies { ends: [length as u32].into_iter().collect(), bytes, ..Replies::default() })
        };
        let applied = Applied(vec![reply(9), reply(GIVEN_BYTES_MAX + 1), reply(9), reply(9)]);
        let changes = vec![encode(COMMANDS[0]), encode(COMMANDS[0]), encode(COMMANDS[0]), Bytes::new()];
        let signed = sign(&commands, changes, &applied);
        assert_eq!((&signed[2], &signed[3]), (&encode(COMMANDS[0]), &Bytes::new()));
        let own = follower();
        let traces = [1, 2].map(|number| own.track_outcome(request_id(number), 1).unwrap());
        apply(&own, &entry(1, 1, signed), false);
        let outcomes =
            traces.each_ref().map(|trace| trace.recovered_outcome(None).now_or_never().expect("it is not locked").1);
        assert!(
            matches!(&outcomes[0], RecoveredOutcome::Applied(replies) if replies.get(0) == b"xxxxxxxxx"),
            "{outcomes:?}"
        );
        assert!(matches!(outcomes[1], RecoveredOutcome::Unknown), "{outcomes:?}");
    }
}
