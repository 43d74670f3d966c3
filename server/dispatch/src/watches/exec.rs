//! EXEC under a watch in one partition: at the node that watches the keys, or else through the local replica.

use super::Watches;
use crate::batch::{Delivery, Failure, RoutedBatch};
use crate::clock::ClockReading;
use crate::router::retry::{LeaderRequest, LeaderSearch};
use crate::watched_keys::{Watch, WatchLocation, WatchedKeys};
use larder_base::ids::NodeNo;
use larder_cluster::routing::routes::{Forward, ForwardKind};
use larder_replication::partition::{Partition, Refusal, Role, SubBatchOutcome};
use std::ops::ControlFlow;
use std::sync::Arc;

/// Attempts to run EXEC through the node that watches the keys, before the local replica takes over.
const TRIES_THERE_MAX: u32 = 8;

/// How often EXEC joins the lock queue, where it waits at least a second.
const LOCK_WAITS_MAX: u32 = 4;

impl Watches {
    /// Runs a transaction unless a watched key has changed. Fails with [`Failure::KeysMoved`] if its keys are no longer
    /// all in its partition. `now` is from after the transaction's arrival.
    pub(crate) async fn exec(&self, routed: &RoutedBatch, watch: &Watch, now: ClockReading) -> Delivery {
        let (there, here) = match &watch.location {
            WatchLocation::Local(watched) => (None, Some(watched)),
            WatchLocation::Remote(node, along) => (Some(*node), along.as_ref()),
            WatchLocation::Lost => (None, None),
        };
        let request = ExecRequest { watches: self, routed, watch, there, here, tries: 0, now };
        let search = LeaderSearch::new(&routed.partition, now.boot_ns);
        search.run(&self.router, request).await.unwrap_or_else(Delivery::Failed)
    }
}

struct ExecRequest<'a> {
    watches: &'a Watches,
    routed: &'a RoutedBatch,
    watch: &'a Watch,
    /// The other node that watches the keys, while that is worth asking.
    there: Option<NodeNo>,
    here: Option<&'a WatchedKeys>,
    tries: u32,
    now: ClockReading,
}

impl ExecRequest<'_> {
    /// Whether the other node has transferred its leadership, and so may be about to stop. After a change of mode,
    /// though, it knows more than this node.
    fn is_handed_over(&self, partition: &Partition) -> bool {
        let (role, routes) = (partition.role(), &self.watches.router.routes);
        partition.id() == self.watch.partition
            && (matches!(role, Role::Solo | Role::Leader) || routes.leader_elsewhere(partition, role) != self.there)
    }

    async fn submit(&mut self, partition: &Arc<Partition>) -> SubBatchOutcome {
        let (router, batch, session) = (&self.watches.router, &self.routed.batch, self.watch.session);
        let Some(node) = self.there else {
            let Some(watched) = self.here else { return SubBatchOutcome::Dirty };
            // Leader and read leases are checked against the clock as read at the batch's start, or after the pause.
            let now = if self.tries == 1 { self.now } else { router.now() };
            return match router.run_in_turn(partition, batch, Some(watched), now).await {
                SubBatchOutcome::Refused(Refusal::NotLeader(_)) => {
                    self.watches.exec_at_leader(partition, batch, watched, session).await
                }
                outcome => outcome,
            };
        };
        let trace = batch.writes.then(|| router.outcomes.trace_for(partition, batch.client)).flatten();
        let request = Forward::new(partition.id(), ForwardKind::Exec { session }, batch.bytes.clone(), batch.count);
        match router.routes.forward(node, request.traced(trace.as_ref())).await {
            SubBatchOutcome::Uncertain => match router.outcomes.recover(trace, |_| true).await {
                SubBatchOutcome::Applied(replies) if replies.len() != batch.count as usize => {
                    SubBatchOutcome::Uncertain
                }
                outcome => outcome,
            },
            outcome => outcome,
        }
    }
}

impl LeaderRequest for ExecRequest<'_> {
    type Reply = Delivery;

    async fn send(&mut self, search: &mut LeaderSearch) -> Result<ControlFlow<Delivery, Refusal>, Failure> {
        let router = &self.watches.router;
        let partition = router.home(&self.routed.partition);
        if self.here.is_some() && (self.is_handed_over(partition) || self.tries > TRIES_THERE_MAX) {
            self.there = None;
        }
        if let Some(node) = self.there
            && self.watches.is_deposed_and_silent(node, partition.id()).await
        {
            (self.there, self.now) = (None, router.now());
        }
        self.tries += 1;
        match self.submit(partition).await {
            SubBatchOutcome::Applied(replies) => {
                replies.lookups.count_into(&router.stats);
                return Ok(ControlFlow::Break(Delivery::Applied(replies)));
            }
            SubBatchOutcome::Uncertain => return Err(Failure::Uncertain),
            SubBatchOutcome::Refused(Refusal::Unreachable) if self.there.is_some() && self.here.is_some() => {
                self.there = None
            }
            SubBatchOutcome::Refused(Refusal::NotLeader(_))
                if !router.is_outdated(partition, self.routed.batch.scope()) => {}
            SubBatchOutcome::Refused(Refusal::NotLeader(_) | Refusal::Misrouted) => return Err(Failure::KeysMoved),
            SubBatchOutcome::Refused(Refusal::Locked) if self.tries <= LOCK_WAITS_MAX => {}
            SubBatchOutcome::Refused(refusal) if let Some(failure) = Failure::of(refusal) => return Err(failure),
            // It is no longer known whether the keys have changed.
            SubBatchOutcome::Dirty | SubBatchOutcome::Refused(_) => return Ok(ControlFlow::Break(Delivery::Dirty)),
        }
        search.partition = Arc::clone(partition);
        if self.tries == 1 {
            search.restart(router.now().boot_ns);
        }
        // The watch decides where the transaction goes, so hints do not apply.
        Ok(ControlFlow::Continue(Refusal::NotLeader(None)))
    }
}
