//! Fencing: asks the leader to refuse requests that were in flight on a lost link.
//!
//! ```text
//! this node   --request 7--> (link lost)   --fence up to 7-->    leader: refuses 7 unless it is in the log
//! own replica <--entries ... entry 90--    <--"up to entry 90"--
//! ```
//! Once the local replica has applied that entry, it knows whether the sub-batch took effect. Clients that lose their
//! replies at the same time need only one fence request per partition.

use super::Outcomes;
use crate::leader_position::LeaderPosition;
use bytes::{Bytes, BytesMut};
use larder_base::ids::ClientId;
use larder_cluster::routing::routes::{Forward, ForwardKind};
use larder_engine::internal::request_id::{Answer, RequestId};
use larder_keyspace::Scope;
use larder_replication::partition::{Fence, OutcomeTracker, Partition, Refusal, Role, SubBatch, SubBatchOutcome};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// Pause before the leader is asked again.
const PAUSE: Duration = Duration::from_millis(10);

/// The fences that this node has requested from leaders.
pub(crate) struct Fencing {
    /// The first request id of this process.
    first: u64,
    /// One for each partition.
    questions: Vec<Arc<Mutex<FenceRequest>>>,
}

#[derive(Default)]
struct FenceRequest {
    /// The highest request id whose reply was lost.
    last_lost: u64,
    is_under_way: bool,
    answer: Option<ConfirmedFence>,
}

/// A confirmed fence: requests with ids up to `last` are in the log before this entry, or never will be.
#[derive(Debug, Clone, Copy)]
struct ConfirmedFence {
    last: u64,
    term: u64,
    index: u64,
}

impl Fencing {
    pub fn new(first: u64, partitions: usize) -> Self {
        Self { first, questions: (0..partitions).map(|_| Arc::default()).collect() }
    }
}

impl Outcomes {
    /// The first and last number of a fence that covers the traced sub-batch, and all that were lost before.
    pub(crate) fn abandon(&self, trace: &OutcomeTracker) -> (u64, u64) {
        let mut question = self.fencing.questions[trace.partition().id().index()].lock();
        question.last_lost = question.last_lost.max(trace.request_id.sequence());
        (self.fencing.first, question.last_lost)
    }

    /// The term and index of a log entry after which the traced sub-batch can no longer appear. If there is none yet,
    /// requests a fence from the leader, if one is known.
    pub fn fence(&self, partition: &Partition, trace: &OutcomeTracker) -> Option<(u64, u64)> {
        let shared = &self.fencing.questions[partition.id().index()];
        let mut question = shared.lock();
        // The fence of an earlier term does not bind a later leader.
        let covers = |fenced: &ConfirmedFence| {
            fenced.last >= trace.request_id.sequence() && fenced.term >= u64::from(trace.term)
        };
        if let Some(fenced) = question.answer.filter(covers) {
            return Some((fenced.term, fenced.index));
        }
        question.last_lost = question.last_lost.max(trace.request_id.sequence());
        if question.is_under_way {
            return None;
        }
        let leader = self.routes.leader_elsewhere(partition, partition.role())?;
        question.is_under_way = true;
        let last = question.last_lost;
        let kind = ForwardKind::Fence { first: self.fencing.first, last };
        let answer = self.routes.forward(leader, Forward::new(partition.id(), kind, Bytes::new(), 0));
        let (shared, sleep) = (Arc::clone(shared), self.env.sleep);
        (self.env.spawn)(Box::pin(async move {
            let progress = match answer.await {
                SubBatchOutcome::Applied(replies) => LeaderPosition::read(&replies),
                _ => None,
            };
            if let Some(LeaderPosition::At { term, index }) = progress {
                shared.lock().answer = Some(ConfirmedFence { last, term, index });
            } else {
                sleep(PAUSE).await;
            }
            shared.lock().is_under_way = false;
        }));
        None
    }
}

/// Installs a fence if the local replica leads, and reports the log position that it takes effect at. `marker` is
/// logged there.
pub async fn serve(partition: &Partition, fence: Fence, marker: Option<RequestId>, term_max: u64) -> SubBatchOutcome {
    let standing = partition.read_or_summary(|state| (state.role, state.term), |summary| (summary.role, summary.term));
    if standing.0 != Role::Leader {
        return SubBatchOutcome::Refused(Refusal::NotLeader(None));
    }
    partition.put_fence(fence).await;
    // Sub-batches that the proposer took earlier precede this empty one in the log. Later ones meet the fence.
    let mut encoded = BytesMut::new();
    // Speculative execution leaves out a leading request id that has no effects, so the marker comes second.
    for request_id in [RequestId::UNTRACKED].into_iter().chain(marker) {
        request_id.encode(&mut encoded, Scope::Nothing, Answer::Follows);
    }
    let (done, outcome) = oneshot::channel();
    let encoded = encoded.freeze();
    partition.propose(SubBatch {
        encoded,
        count: 0,
        grows: false,
        scripts: false,
        watch: None,
        client: ClientId::NONE,
        reply_bytes_max: None,
        term_max,
        done,
    });
    let outcome = outcome.await.unwrap_or(SubBatchOutcome::Uncertain);
    let SubBatchOutcome::Applied(_) = outcome else { return outcome };
    let state = partition.locked().await;
    match (state.role, state.term) == standing {
        true => SubBatchOutcome::Applied(LeaderPosition::applied(&state).reply()),
        // Another leader may have accepted some of the fenced requests meanwhile.
        false => SubBatchOutcome::Refused(Refusal::NotLeader(None)),
    }
}
