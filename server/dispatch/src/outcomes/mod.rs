//! Outcome recovery: determines whether a write took effect after its reply was lost with the leader (decision 0033).
//!
//! The local replica knows the outcome as soon as another leader has committed an entry ([`OutcomeTracker`]), or the
//! current leader has fenced the write ([`fencing`](crate::outcomes::fencing)). So the write is acknowledged or sent
//! again, and the client sees neither an error nor a duplicate effect. A node without a replica asks the leader instead
//! ([`outcome_query`](crate::outcomes::query)).

pub(crate) mod fencing;
pub(crate) mod query;

use crate::batch::RoutedBatch;
use fencing::Fencing;
use larder_base::env::Env;
use larder_base::ids::ClientId;
use larder_base::planted::{Bug, planted};
use larder_cluster::routing::routes::Routes;
use larder_engine::internal::request_id::RequestId;
use larder_replication::partition::{
    OutcomeTracker, Partition, RecoveredOutcome, Refusal, Replies, Sharing, SubBatchOutcome,
};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// How long outcome recovery waits for the leader, or for a new one.
const WAIT_NS: u64 = 3_000_000_000;
/// Interval at which the local replica is polled.
const POLL_PAUSE: Duration = Duration::from_millis(2);
/// Minimum average interval between polls, over all requests that this node is recovering.
const POLL_SPACING: Duration = Duration::from_micros(50);

/// The requests that this node has forwarded, and whose outcomes it can recover.
pub(crate) struct Outcomes {
    routes: Arc<Routes>,
    env: Env,
    next_request_id: AtomicU64,
    /// The reference count is the number of recoveries in progress, plus one.
    recoveries: Arc<()>,
    fencing: Fencing,
}

impl Outcomes {
    pub fn new(env: Env, routes: Arc<Routes>) -> Self {
        // Greater than any request id that this node used before its restart, unless its clock was set back.
        let first = env.unix_ms() << 20;
        let fencing = Fencing::new(first, routes.partitions().capacity());
        Self { routes, env, next_request_id: first.into(), recoveries: Arc::default(), fencing }
    }

    /// Assigns a request id to a batch that is about to be forwarded, if this node can recover its outcome.
    pub fn trace(&self, routed: &RoutedBatch) -> Option<OutcomeTracker> {
        let batch = &routed.batch;
        (batch.writes && batch.ordered_epoch.is_none())
            .then(|| self.trace_for(&routed.partition, batch.client))
            .flatten()
    }

    /// Like `trace`, for a sub-batch of the connection `client`.
    pub(crate) fn trace_for(&self, partition: &Arc<Partition>, client: ClientId) -> Option<OutcomeTracker> {
        self.track(partition, client, Sharing::IfNeeded)
    }

    /// Like `trace_for`, for a blocking command. Rebalancing may remove the local replica while it waits.
    pub(crate) fn trace_wait(&self, partition: &Arc<Partition>, client: ClientId) -> Option<OutcomeTracker> {
        self.track(partition, client, Sharing::Always)
    }

    fn track(&self, partition: &Arc<Partition>, client: ClientId, sharing: Sharing) -> Option<OutcomeTracker> {
        if client == ClientId::NONE {
            return None;
        }
        let request_id = RequestId { client, number: self.next_request_id.fetch_add(1, Ordering::Relaxed) };
        let term = self.routes.term(partition.id());
        // A solo partition has term 0, and records no outcomes.
        match term > 0 && !planted(Bug::OutcomesNeedReplica) {
            true => Some(partition.track_or_share(request_id, term, sharing, self.env.boot_ns)),
            false => partition.track_outcome(request_id, term),
        }
    }

    /// Recovers the outcome of a sub-batch whose reply was lost: one that never ran counts as refused. Replies for
    /// which `counts` is false are not final while the leader stays the same.
    pub async fn recover(&self, trace: Option<OutcomeTracker>, counts: impl Fn(&Replies) -> bool) -> SubBatchOutcome {
        match self.find(trace, counts).await {
            RecoveredOutcome::Applied(replies) => SubBatchOutcome::Applied(replies),
            RecoveredOutcome::Lost => SubBatchOutcome::Refused(Refusal::Unreachable),
            RecoveredOutcome::Open | RecoveredOutcome::Unknown => SubBatchOutcome::Uncertain,
        }
    }

    async fn find(&self, trace: Option<OutcomeTracker>, counts: impl Fn(&Replies) -> bool) -> RecoveredOutcome {
        let Some(trace) = trace else { return RecoveredOutcome::Unknown };
        if planted(Bug::OutcomeIsGuessed) {
            return RecoveredOutcome::Lost;
        }
        let (until_ns, _recovering) = ((self.env.boot_ns)() + WAIT_NS, Arc::clone(&self.recoveries));
        let local = match trace.is_local() {
            true => self.recover_locally(&trace, &counts, until_ns).await,
            false => RecoveredOutcome::Unknown,
        };
        let (RecoveredOutcome::Unknown, Some(sent_ns)) = (&local, trace.shared_at_ns) else { return local };
        match Box::pin(self.query_outcome(&trace, sent_ns, until_ns)).await {
            RecoveredOutcome::Applied(replies) if !counts(&replies) => RecoveredOutcome::Lost,
            outcome => outcome,
        }
    }

    /// Polls the local replica until it knows the outcome, or until boot time `until_ns`.
    async fn recover_locally(
        &self,
        trace: &OutcomeTracker,
        counts: impl Fn(&Replies) -> bool,
        until_ns: u64,
    ) -> RecoveredOutcome {
        loop {
            match trace.recovered_outcome(self.fence(trace.partition(), trace)).await {
                (true, RecoveredOutcome::Applied(replies)) if !counts(&replies) => return RecoveredOutcome::Lost,
                (false, RecoveredOutcome::Applied(replies)) if !counts(&replies) => {}
                (_, RecoveredOutcome::Open) => {}
                (_, outcome) => return outcome,
            }
            if (self.env.boot_ns)() >= until_ns {
                return RecoveredOutcome::Unknown;
            }
            self.pause_recovery(POLL_PAUSE).await;
        }
    }

    /// Sleeps for at least `pause`. Thousands of blocked clients lose their leader at once, and their polls would take
    /// the CPU time that the election needs.
    pub(crate) async fn pause_recovery(&self, pause: Duration) {
        (self.env.sleep)(pause.max(POLL_SPACING * Arc::strong_count(&self.recoveries) as u32)).await;
    }
}
