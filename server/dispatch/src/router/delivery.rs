//! Sends encoded batches to the replicas that can run them.
//!
//! A refused batch is sent again, whole and in order. A batch with writes that was or may have been appended is sent
//! again only if [outcome recovery](crate::outcomes) shows that it was lost. A read-only batch is always sent again.

use super::Router;
use super::retry::{LeaderRequest, LeaderSearch};
use crate::batch::{Delivery, EncodedBatch, Failure, RoutedBatch, Submission};
use crate::clock::ClockReading;
use crate::replies::busy;
use futures::future::join_all;
use larder_base::ids::NodeNo;
use larder_base::planted::{Bug, planted};
use larder_cluster::routing::routes::{Forward, ForwardKind};
use larder_replication::partition::{Refusal, Replies, Role, SubBatchOutcome};
use std::future::poll_fn;
use std::ops::ControlFlow;
use std::task::Poll;

impl Router {
    /// Runs an encoded batch here, or sends it to the leader. `hint` overrides this node's knowledge of the leader.
    pub fn send(&self, routed: &RoutedBatch, hint: Option<NodeNo>, now: ClockReading) -> Submission {
        match self.run_or_find(routed, hint, now) {
            Ok(sent) => sent,
            Err(leader) => self.forward_batch(routed, leader),
        }
    }

    /// Forwards an encoded batch to another node.
    fn forward_batch(&self, routed: &RoutedBatch, leader: NodeNo) -> Submission {
        let EncodedBatch { bytes, count, client, writes, .. } = &routed.batch;
        self.stats.forwarded_commands.add(u64::from(*count));
        let request = Forward::new(routed.partition.id(), ForwardKind::Run, bytes.clone(), *count);
        let reply_bytes_max = routed.batch.reply_bytes_max;
        let request = Forward { client: client.without_node(), only_reads: !writes, reply_bytes_max, ..request };
        let trace = self.outcomes.trace(routed);
        Submission::Forwarded(self.routes.send(leader, request.traced(trace.as_ref())), trace)
    }

    /// Runs an encoded batch here. The error is the node to forward it to.
    fn run_or_find(&self, routed: &RoutedBatch, hint: Option<NodeNo>, now: ClockReading) -> Result<Submission, NodeNo> {
        let partition = &routed.partition;
        let role = match (!partition.is_absent()).then(|| self.run_here(partition, &routed.batch, None, now)) {
            Some(Submission::Now(SubBatchOutcome::Refused(Refusal::NotLeader(leader)))) => Role::Follower(leader),
            Some(Submission::Now(SubBatchOutcome::Refused(Refusal::NoReplica))) | None => Role::Absent,
            Some(sent) => return Ok(sent),
        };
        let me = self.routes.me();
        let leader = hint.filter(|hint| *hint != me).or_else(|| self.routes.leader_elsewhere(partition, role));
        match leader {
            Some(leader) if role == Role::Absent && hint.is_none() => {
                Err(self.follower_in_zone(routed, leader, now).unwrap_or(leader))
            }
            Some(leader) => Err(leader),
            None => Ok(Submission::refused(Refusal::NotLeader(None))),
        }
    }

    /// Sends an encoded batch, and retries until there is a final result.
    pub async fn deliver(&self, routed: &RoutedBatch, now: ClockReading) -> Delivery {
        let sent = self.send(routed, None, now);
        self.await_delivery(routed, sent, now).await
    }

    /// [`Router::deliver`] for several batches concurrently.
    pub async fn deliver_all(&self, routed_batches: &[RoutedBatch], now: ClockReading) -> Vec<Delivery> {
        self.deliver_with(routed_batches, now, |routed, sent| self.await_delivery(routed, sent, now)).await
    }

    /// Sends batches concurrently. Nearly always each is applied at the first attempt. As soon as one is not, or is
    /// overdue, or has scripts that may be rolled back, `finish` takes over for all.
    pub(crate) async fn deliver_with<'a, F: Future<Output = Delivery>>(
        &self,
        routed_batches: &'a [RoutedBatch],
        now: ClockReading,
        finish: impl Fn(&'a RoutedBatch, Submission) -> F,
    ) -> Vec<Delivery> {
        let mut all: Vec<_> = routed_batches.iter().map(|routed| self.send(routed, None, now)).collect();
        let are_applied = poll_fn(|context| {
            let mut result = Poll::Ready(true);
            for (RoutedBatch { batch, .. }, sent) in routed_batches.iter().zip(&mut all) {
                match sent.poll_applied(batch.count, context) {
                    Poll::Ready(true) if !batch.scripts => {}
                    Poll::Ready(_) => return Poll::Ready(false),
                    Poll::Pending => result = Poll::Pending,
                }
            }
            result
        });
        if !are_applied.await {
            return Box::pin(join_all(routed_batches.iter().zip(all).map(|(routed, sent)| finish(routed, sent)))).await;
        }
        let delivery = |(routed, sent): (&RoutedBatch, _)| match sent {
            Submission::Now(SubBatchOutcome::Applied(replies)) => self.applied(routed, replies),
            _ => Delivery::Failed(Failure::Uncertain),
        };
        routed_batches.iter().zip(all).map(delivery).collect()
    }

    #[inline]
    fn applied(&self, routed: &RoutedBatch, replies: Replies) -> Delivery {
        // Other commands look for the leader with the full timeout again.
        routed.partition.availability.note_leader_found();
        replies.lookups.count_into(&self.stats);
        Delivery::Applied(replies)
    }

    /// Waits for the outcome of an encoded batch that was sent, and sends it again while it is refused. Fails with
    /// [`Failure::KeysMoved`] if its keys are no longer in its partition.
    pub(crate) async fn await_delivery(&self, routed: &RoutedBatch, sent: Submission, now: ClockReading) -> Delivery {
        let mut search = LeaderSearch::new(&routed.partition, now.boot_ns);
        (search.is_brief, search.is_read, search.is_keyed) =
            (routed.batch.is_brief, !routed.batch.writes, routed.batch.keyed);
        search.run(self, BatchRequest { router: self, routed, sent: Some(sent) }).await.unwrap_or_else(Delivery::Failed)
    }
}

struct BatchRequest<'a> {
    router: &'a Router,
    routed: &'a RoutedBatch,
    /// The first submission, until its outcome is known.
    sent: Option<Submission>,
}

impl LeaderRequest for BatchRequest<'_> {
    type Reply = Delivery;

    async fn send(&mut self, search: &mut LeaderSearch) -> Result<ControlFlow<Delivery, Refusal>, Failure> {
        let (router, routed @ RoutedBatch { partition, batch, .. }) = (self.router, self.routed);
        let mut sent = match self.sent.take() {
            Some(sent) => sent,
            None if planted(Bug::ReroutedOvertakes) && batch.count > 1 => {
                return Ok(ControlFlow::Break(router.deliver_one_by_one(routed, true).await));
            }
            // Read the clock again: the reading from before the wait is too old to check a leader or read lease.
            None => router.send(routed, search.hint, router.now()),
        };
        while let Submission::Busy = sent {
            let Ok(_turn) = Box::pin(router.turn(partition)).await else {
                return Ok(ControlFlow::Break(Delivery::Applied(busy(batch.count))));
            };
            let now = router.now();
            search.restart(now.boot_ns);
            sent = router.send(routed, None, now);
        }
        let (mut outcome, trace) = sent.traced_outcome(&router.routes).await;
        if matches!(outcome, SubBatchOutcome::Refused(Refusal::Locked)) && partition.leads() {
            outcome = router.run_behind_locks(partition, batch, None).await;
        }
        if matches!(outcome, SubBatchOutcome::Uncertain) && batch.writes && !planted(Bug::UncertainIsSentAgain) {
            outcome = Box::pin(router.outcomes.recover(trace, |_| true)).await;
            if matches!(outcome, SubBatchOutcome::Uncertain) {
                return Err(Failure::Uncertain);
            }
        }
        debug_assert!(
            !(batch.writes && matches!(outcome, SubBatchOutcome::Uncertain)) || planted(Bug::UncertainIsSentAgain),
            "a write with an unknown outcome is sent again"
        );
        let refusal = match outcome {
            SubBatchOutcome::Applied(replies) if replies.len() == batch.count as usize => {
                return Ok(ControlFlow::Break(router.applied(routed, replies)));
            }
            // With fewer replies than commands, the batch was executed but its results are lost.
            SubBatchOutcome::Applied(_) => return Err(Failure::Uncertain),
            SubBatchOutcome::Dirty => return Ok(ControlFlow::Break(Delivery::Dirty)),
            // Reads have no effect, so they are repeated if the link or the leader was lost.
            SubBatchOutcome::Uncertain => Refusal::Unreachable,
            SubBatchOutcome::Refused(refusal) => refusal,
        };
        let has_moved = router.is_outdated(partition, batch.scope())
            || refusal == Refusal::Misrouted && Box::pin(router.has_migrated(partition.id(), &batch.bytes)).await;
        if has_moved { Err(Failure::KeysMoved) } else { Ok(ControlFlow::Continue(refusal)) }
    }
}
