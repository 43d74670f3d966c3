//! openraft's type configuration for the groups of partitions, and the responder that answers an entry's sub-batches.
//! Keeps openraft's changing traits away from the rest of Larder. What a log entry holds is in `partition::entry`.
//!
//! Generic over openraft's `AsyncRuntime`, so that the same groups run on tokio and in the seeded simulation.

use super::runtime::AlignedTickRuntime;
use crate::partition::entry::{Applied, Entry, LeaderId, Membership, Mutations, Payload};
use crate::partition::sub_batch::{ReplySlots, outcome};
use crate::partition::truncated::TruncatedEntry;
use crate::partition::{Partition, Refusal, Replies, SubBatchOutcome};
use bytes::Bytes;
use larder_base::ids::{NodeNo, ReplicaId};
use larder_base::planted::{Bug, planted};
use openraft::errors::{ClientWriteError, ForwardToLeader};
use openraft::impls::{BoxedErrorSource, InlineBatch};
use openraft::raft::ClientWriteResult;
use openraft::raft::responder::Responder;
use openraft::{AsyncRuntime, OptionalSend, RaftTypeConfig};
use std::any::Any;
use std::cmp::Ordering;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering as AtomicOrdering};
use std::time::Duration;

/// The type configuration of a partition's group.
pub struct GroupTypes<RT = AlignedTickRuntime>(PhantomData<fn() -> RT>);

// Written by hand: derives would demand the same traits of `RT`.
impl<RT> fmt::Debug for GroupTypes<RT> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("GroupTypes")
    }
}
impl<RT> Clone for GroupTypes<RT> {
    fn clone(&self) -> Self {
        *self
    }
}
impl<RT> Copy for GroupTypes<RT> {}
impl<RT> Default for GroupTypes<RT> {
    fn default() -> Self {
        Self(PhantomData)
    }
}
impl<RT> PartialEq for GroupTypes<RT> {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}
impl<RT> Eq for GroupTypes<RT> {}
impl<RT> PartialOrd for GroupTypes<RT> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
impl<RT> Ord for GroupTypes<RT> {
    fn cmp(&self, _: &Self) -> Ordering {
        Ordering::Equal
    }
}

pub type Vote = openraft::impls::Vote<LeaderId>;
impl<RT: AsyncRuntime> RaftTypeConfig for GroupTypes<RT> {
    type D = Arc<Mutations>;
    type R = Applied;
    type NodeId = u64;
    type Node = ();
    type Term = u64;
    type LeaderId = LeaderId;
    type Vote = Vote;
    type Membership = Membership;
    type MembershipEdit = openraft::ChangeMembers<u64, ()>;
    type Payload = Payload;
    type Entry = Entry;
    type AsyncRuntime = RT;
    type Responder<T>
        = SubBatchResponder
    where
        T: OptionalSend + 'static;
    type Batch<T>
        = InlineBatch<T>
    where
        T: OptionalSend + 'static;
    type ErrorSource = BoxedErrorSource;
}

/// Holds the reply slots of an entry's sub-batches while it is in flight.
pub struct SubBatchResponder {
    waiting: Arc<ReplySlots>,
    /// Called once when the entry is finished, whatever its outcome.
    finished: Option<Box<dyn FnOnce() + Send>>,
    /// For a speculatively executed entry: this replica's id, and a flag that is set if the entry is refused while no
    /// other replica leads.
    refused: Option<(u64, Arc<AtomicBool>)>,
    /// The partition, and the entry's seed and term, to recover its outcome if it is truncated.
    entry: Option<(Arc<Partition>, u64, u64)>,
}

/// How long the sub-batches of a truncated entry wait for their outcome.
const TRUNCATED_WAIT: Duration = Duration::from_secs(3);

impl SubBatchResponder {
    /// A responder for these sub-batches, in the order of the entry's encoded batches.
    pub fn new(waiting: ReplySlots, finished: Box<dyn FnOnce() + Send>) -> Self {
        Self { waiting: Arc::new(waiting), finished: Some(finished), refused: None, entry: None }
    }

    /// Marks the entry as speculatively executed by the replica `own`. If it is refused although no other replica
    /// leads, `refused` is set: it must be proposed again.
    pub fn of_speculated(mut self, own: u64, refused: &Arc<AtomicBool>) -> Self {
        self.refused = Some((own, Arc::clone(refused)));
        self
    }

    /// Enables outcome recovery for an entry that is appended in `term` or not at all.
    pub fn of_entry(mut self, partition: &Arc<Partition>, seed: u64, term: u64) -> Self {
        self.entry = Some((Arc::clone(partition), seed, term));
        self
    }

    /// The reply slots, so that the sub-batches can be answered early if the leader loses its quorum.
    pub fn waiting(&self) -> &Arc<ReplySlots> {
        &self.waiting
    }
}

impl Drop for SubBatchResponder {
    fn drop(&mut self) {
        // Dropped without a result: the group has stopped. The entry may be on other replicas.
        self.waiting.give_up();
        if let Some(finished) = self.finished.take() {
            finished();
        }
    }
}

impl<RT: AsyncRuntime, T: OptionalSend + 'static> Responder<GroupTypes<RT>, T> for SubBatchResponder {
    fn on_complete(mut self, result: T) {
        let result: &dyn Any = &result;
        match result.downcast_ref::<ClientWriteResult<GroupTypes<RT>>>() {
            // There are no replies if this replica got its items from one that had applied the entry.
            Some(Ok(response)) if response.data.0.is_empty() => self.waiting.give_up(),
            Some(Ok(response)) => {
                let mut replies = response.data.0.iter();
                for done in self.waiting.take() {
                    let _ = done.send(replies.next().map_or(SubBatchOutcome::Uncertain, outcome));
                }
            }
            Some(Err(ClientWriteError::ForwardToLeader(forward)))
                if let Some((own, refused)) = &self.refused
                    && forward.leader_id.is_none_or(|leader| leader == *own) =>
            {
                refused.store(true, AtomicOrdering::Release);
                self.waiting.give_up();
            }
            // openraft refuses before it appends, so nothing happened.
            Some(Err(ClientWriteError::ForwardToLeader(forward))) => {
                let leader = leader_of(forward);
                self.waiting.answer_all(|| SubBatchOutcome::Refused(Refusal::NotLeader(leader)));
            }
            _ if planted(Bug::LostIsAnsweredOk) => self.waiting.answer_all(|| {
                let bytes = Bytes::from_static(b"+OK\r\n");
                SubBatchOutcome::Applied(Replies::one(bytes))
            }),
            Some(Err(ClientWriteError::LogEntryDiscarded(_)))
                if let Some((partition, seed, term)) = self.entry.take() =>
            {
                let waiting = std::mem::take(&mut self.waiting);
                let discarded = TruncatedEntry { seed, term, waiting: Arc::clone(&waiting) };
                partition.run_or_defer(move |state| state.tracked_requests.discard(discarded));
                drop(RT::spawn(async move {
                    RT::sleep(TRUNCATED_WAIT).await;
                    waiting.give_up();
                }));
            }
            // Appended and then truncated or purged: another leader may have committed it.
            _ => self.waiting.give_up(),
        }
    }
}

/// The leader's node, if the refusal names one.
pub fn leader_of<RT: AsyncRuntime>(forward: &ForwardToLeader<GroupTypes<RT>>) -> Option<NodeNo> {
    forward.leader_id.map(|id| ReplicaId::unpack(id).node)
}
