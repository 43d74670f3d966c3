//! Outcome recovery without a local replica: the origin node asks the partition's current leader.
//!
//! ```text
//! this node --request 7--> leader (killed)
//! this node --outcome of 7?--> next leader: fences 7, commits an entry, looks 7 up in its recent outcomes
//! this node --outcome of 7?--> followers, if the leader's record is too young, as after a restart or a snapshot
//! ```

use super::{Outcomes, fencing};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::select_ok;
use larder_base::ids::NodeNo;
use larder_base::planted::{Bug, planted};
use larder_cluster::routing::routes::{Forward, ForwardKind, OutcomeQuery};
use larder_engine::internal::request_id::RequestId;
use larder_replication::partition::{
    Fence, OutcomeTracker, Partition, RecordedOutcome, RecoveredOutcome, Refusal, Replies, SubBatchOutcome,
};
use std::time::Duration;

/// Pause before the leader is asked again.
const PAUSE: Duration = Duration::from_millis(20);
/// A node that has no replica learns of a new leader late, and must then ask it. So it waits this much longer.
const EXTRA_WAIT_NS: u64 = 1_000_000_000;
/// How long followers get to apply the fence. They learn of its commit with the next heartbeat.
const FOLLOWERS_TIMEOUT: Duration = Duration::from_secs(1);

impl Outcomes {
    /// Asks the leader for the final outcome of a request that all replicas record, sent at boot time `sent_ns`. Gives
    /// up a little after `until_ns`.
    pub(crate) async fn query_outcome(&self, trace: &OutcomeTracker, sent_ns: u64, until_ns: u64) -> RecoveredOutcome {
        let until_ns = until_ns.max((self.env.boot_ns)()) + EXTRA_WAIT_NS;
        while let Some(left_ns) = until_ns.checked_sub((self.env.boot_ns)()) {
            let answer = self.env.timeout(Duration::from_nanos(left_ns), self.send_outcome_query(trace)).await;
            match answer.flatten().map(|recorded| self.conclude(recorded, sent_ns)) {
                Some(Some(outcome)) => return outcome,
                Some(None) if planted(Bug::OnlyLeaderKnowsOutcomes) => break,
                Some(None) => return self.query_replicas(trace, sent_ns).await.unwrap_or(RecoveredOutcome::Unknown),
                None => self.pause_recovery(PAUSE).await,
            }
        }
        RecoveredOutcome::Unknown
    }

    /// The outcome of a fenced request, if a record that has just arrived proves it.
    fn conclude(&self, recorded: RecordedOutcome, sent_ns: u64) -> Option<RecoveredOutcome> {
        match recorded {
            RecordedOutcome::Applied(replies) => Some(RecoveredOutcome::Applied(replies)),
            RecordedOutcome::AbsentFor(ns) => {
                spans(ns, (self.env.boot_ns)().saturating_sub(sent_ns)).then_some(RecoveredOutcome::Lost)
            }
        }
    }

    /// Asks all replicas about a request that the leader has fenced. The first proof counts.
    async fn query_replicas(&self, trace: &OutcomeTracker, sent_ns: u64) -> Option<RecoveredOutcome> {
        let (topology, partition) = (self.routes.topology(), trace.partition().id());
        let me = topology.me;
        let ask = |node: NodeNo| async move {
            loop {
                let request = Forward::new(partition, ForwardKind::FencedOutcome(trace.request_id), Bytes::new(), 0);
                let answer = match node == me {
                    true => serve_fenced(trace.partition(), trace.request_id).await,
                    false => self.routes.forward(node, request).await,
                };
                if let SubBatchOutcome::Applied(replies) = answer {
                    return decode(replies).and_then(|recorded| self.conclude(recorded, sent_ns)).ok_or(());
                }
                self.pause_recovery(PAUSE).await;
            }
        };
        let answers: Vec<_> =
            topology.owners.get(partition.index())?.replicas.iter().map(|node| ask(*node).boxed()).collect();
        if answers.is_empty() {
            return None;
        }
        self.env.timeout(FOLLOWERS_TIMEOUT, select_ok(answers)).await?.ok().map(|(outcome, _)| outcome)
    }

    /// `None` if no leader has answered.
    async fn send_outcome_query(&self, trace: &OutcomeTracker) -> Option<RecordedOutcome> {
        let partition = trace.partition();
        let (first, last) = self.abandon(trace);
        let query = OutcomeQuery { request_id: trace.request_id, term: trace.term, first, last };
        let outcome = match self.routes.leader_elsewhere(partition, partition.role()) {
            Some(leader) => {
                let request = Forward::new(partition.id(), ForwardKind::Outcome(query), Bytes::new(), 0);
                self.routes.forward(leader, request).await
            }
            // This node may have become the leader.
            None => serve(partition, self.routes.me(), query, self.routes.term(partition.id()).into()).await,
        };
        let SubBatchOutcome::Applied(replies) = outcome else { return None };
        decode(replies)
    }
}

/// Whether an interval that another node has measured began before one measured here, given that it ended earlier. As
/// for leader leases, the rates of clocks are assumed to be within 20 % of each other.
fn spans(their_ns: u64, own_ns: u64) -> bool {
    their_ns / 5 * 4 > own_ns
}

/// Answers a query of node `from`, if the local replica leads.
pub async fn serve(partition: &Partition, from: NodeNo, query: OutcomeQuery, term_max: u64) -> SubBatchOutcome {
    // The fence of an earlier term does not bind a later leader.
    if partition.read_or_summary(|state| state.term, |summary| summary.term) < u64::from(query.term) {
        return SubBatchOutcome::Refused(Refusal::NotLeader(None));
    }
    let fence = Fence { node: from, first: query.first, last: query.last };
    match fencing::serve(partition, fence, Some(query.request_id.fence_marker()), term_max).await {
        SubBatchOutcome::Applied(_) => {
            SubBatchOutcome::Applied(encode(partition.recorded_outcome(query.request_id).await))
        }
        failed => failed,
    }
}

/// Answers from the local replica, if it has applied the request's fence.
pub(crate) async fn serve_fenced(partition: &Partition, request_id: RequestId) -> SubBatchOutcome {
    match partition.fenced_outcome(request_id).await {
        Some(recorded) => SubBatchOutcome::Applied(encode(recorded)),
        None => SubBatchOutcome::Refused(Refusal::NoReplica),
    }
}

/// Encodes an outcome as the request's replies plus an empty one, or as the `AbsentFor` time, a little-endian `u64`.
fn encode(outcome: RecordedOutcome) -> Replies {
    match outcome {
        RecordedOutcome::Applied(mut replies) => {
            replies.ends.push(replies.ends.last().copied().unwrap_or(0));
            replies
        }
        RecordedOutcome::AbsentFor(ns) => Replies::one(Bytes::copy_from_slice(&ns.to_le_bytes())),
    }
}

fn decode(mut replies: Replies) -> Option<RecordedOutcome> {
    let last = replies.get(replies.len().checked_sub(1)?);
    if !last.is_empty() {
        return Some(RecordedOutcome::AbsentFor(u64::from_le_bytes(last.try_into().ok()?)));
    }
    replies.ends.pop();
    Some(RecordedOutcome::Applied(replies))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_round_trip() {
        // A script that was rolled back has an empty reply.
        let skipped =
            Replies { ends: smallvec::SmallVec::from([8, 8]), ..Replies::one(Bytes::from_static(b":12345\r\n")) };
        let applied = [Replies::default(), Replies::one(skipped.bytes.clone()), skipped].map(RecordedOutcome::Applied);
        for outcome in applied.into_iter().chain([0, u64::MAX].map(RecordedOutcome::AbsentFor)) {
            let expected = format!("Some({outcome:?})");
            assert_eq!(format!("{:?}", decode(encode(outcome))), expected);
        }
        assert!(decode(Replies::default()).is_none());
        assert!(decode(Replies::one(Bytes::from_static(b"+OK\r\n"))).is_none());
    }

    #[test]
    fn a_fast_clock_of_the_leader_does_not_make_a_request_lost() {
        assert!(!spans(0, 0));
        assert!(!spans(1250, 1000));
        assert!(spans(1300, 1000));
        assert!(spans(u64::MAX, 1000));
    }
}
