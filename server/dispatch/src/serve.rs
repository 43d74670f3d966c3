//! Serves requests that other nodes forward for their connections, since this node leads the partition.

use crate::Dispatcher;
use crate::batch::{EncodedBatch, RemoteSession, Submission};
use crate::clock::ClockReading;
use crate::outcomes::{fencing, query as outcome_query};
use crate::replies::unreadable;
use bytes::Bytes;
use futures::future::BoxFuture;
use larder_base::ids::{ClientId, NodeNo};
use larder_cluster::routing::forwarding::{self, Outcome};
use larder_cluster::routing::routes::{Forward, ForwardKind};
use larder_engine::exec::cost;
use larder_engine::services::transactional::has_message;
use larder_keyspace::PrefetchStep;
use larder_peer::{Answers, Body, ReplyTo, Request};
use larder_replication::partition::{Fence, Partition, Refusal, Replies, Role, SubBatchOutcome};
use std::sync::Arc;

/// Maximum keys of a sub-batch that are prefetched with those of other sub-batches. A larger one prefetches its own.
pub(crate) const PREFETCHED_KEYS_MAX: usize = 8;

/// A request that passed [`Dispatcher::accept`].
struct AcceptedRequest {
    partition: Arc<Partition>,
    kind: ForwardKind,
    batch: EncodedBatch,
}

const NO_REPLICA: SubBatchOutcome = SubBatchOutcome::Refused(Refusal::NoReplica);

impl Dispatcher {
    /// Answers requests of node `from` that have arrived together. Prefetches the memory for all their reads, and
    /// answers at once the requests that need not wait. Call it after the requests were read: it reads the clock for
    /// leader and read leases.
    pub fn serve_group(
        self: &Arc<Self>,
        from: NodeNo,
        requests: &mut dyn Iterator<Item = Request>,
        answers: &mut Answers,
    ) {
        let (now, mut runs) = (self.now(), Vec::with_capacity(requests.size_hint().0));
        larder_base::activity::note(now.boot_ns);
        for Request { to, body } in requests {
            match forwarding::decode_request(body) {
                Ok(request) if request.kind == ForwardKind::Run => match self.accept(request, from) {
                    Ok(accepted) => runs.push((to, accepted)),
                    Err(outcome) => answers.now(to, &Outcome(&outcome)),
                },
                request => answers.later(to, self.serve_decoded(from, request.ok())),
            }
        }
        let reads = || runs.iter().map(|(_, run)| run).filter(|run| !run.batch.writes);
        if reads().map(|run| run.batch.keys.len()).sum::<usize>() > 1 {
            PrefetchStep::up_to_items(|step, queue| {
                for AcceptedRequest { partition, batch, .. } in reads() {
                    let keys = batch.keys.iter().flatten().take(PREFETCHED_KEYS_MAX);
                    partition.prefetch(|keyspace| keys.for_each(|key| keyspace.prefetch(step, *key, queue)));
                }
            });
        }
        for (to, run) in runs {
            self.answer_run(from, to, run, now, answers);
        }
    }

    /// Answers a sub-batch. A plain read that can run at once is answered without allocating a future.
    fn answer_run(
        self: &Arc<Self>,
        from: NodeNo,
        to: ReplyTo,
        run: AcceptedRequest,
        now: ClockReading,
        answers: &mut Answers,
    ) {
        let AcceptedRequest { partition, batch, .. } = &run;
        let is_plain = !(batch.writes
            || batch.denyoom
            || batch.scripts
            || batch.needs_sync(partition, now)
            || batch.is_search_step());
        let begun = match is_plain.then(|| self.router.run_here(partition, batch, None, now)) {
            None | Some(Submission::Busy | Submission::Now(SubBatchOutcome::Refused(Refusal::Locked))) => None,
            Some(Submission::Now(outcome)) if self.routes.settle_log(false).is_none() => {
                return answers.now(to, &Outcome(&outcome));
            }
            begun => begun.map(Box::new),
        };
        let this = Arc::clone(self);
        let reply = async move {
            let writes = run.batch.writes;
            let outcome = match begun {
                Some(begun) => Box::pin(begun.traced_outcome(&this.routes)).await.0,
                None => this.serve_accepted(&run, from, now).await,
            };
            this.routes.until_logged(writes && !matches!(outcome, SubBatchOutcome::Refused(_))).await;
            this.encode(outcome).await
        };
        answers.later(to, Box::pin(reply));
    }

    /// [`Dispatcher::serve_forward`] from bytes to bytes.
    pub fn serve_encoded(self: &Arc<Self>, from: NodeNo, request: Bytes) -> BoxFuture<'static, Bytes> {
        self.serve_decoded(from, forwarding::decode_request(request).ok())
    }

    fn serve_decoded(self: &Arc<Self>, from: NodeNo, request: Option<Forward>) -> BoxFuture<'static, Bytes> {
        let this = Arc::clone(self);
        Box::pin(async move {
            let Some(request) = request else { return Outcome(&NO_REPLICA).to_bytes() };
            this.encode(this.serve_forward(request, from).await).await
        })
    }

    /// Encodes an outcome; a long one on another thread, since copying it would stall the core.
    async fn encode(&self, outcome: SubBatchOutcome) -> Bytes {
        if Outcome(&outcome).size_hint() <= cost::REPLY_BYTES_MAX {
            return Outcome(&outcome).to_bytes();
        }
        // An empty reply counts as an unknown outcome.
        Box::pin(self.env.off_core(move || Outcome(&outcome).to_bytes())).await.unwrap_or_default()
    }

    /// Executes a request of node `from` on the local replica of a partition. Refuses if the replica does not lead, so
    /// that the sender looks for the leader elsewhere.
    ///
    /// Call it right after the request was read: leader and read leases are checked against the clock as read here.
    pub async fn serve_forward(&self, request: Forward, from: NodeNo) -> SubBatchOutcome {
        if let Some(outcome) = self.serve_question(&request, from) {
            return outcome.await;
        }
        let now = self.now();
        let outcome = match self.accept(request, from) {
            Ok(accepted) => self.serve_accepted(&accepted, from, now).await,
            Err(outcome) => return outcome,
        };
        self.routes.until_logged(!matches!(outcome, SubBatchOutcome::Refused(_))).await;
        outcome
    }

    /// Answers the requests that do not depend on who leads.
    fn serve_question(&self, request: &Forward, from: NodeNo) -> Option<BoxFuture<'_, SubBatchOutcome>> {
        match request.kind {
            ForwardKind::IsActive { id } => {
                let outcome = if self.router.liveness.is_active(id) {
                    SubBatchOutcome::Applied(Replies::default())
                } else {
                    NO_REPLICA
                };
                Some(Box::pin(std::future::ready(outcome)))
            }
            ForwardKind::Snapshot { id, step } => {
                Some(Box::pin(self.snapshots.serve_snapshot(request.partition, id, step)))
            }
            ForwardKind::FencedOutcome(request_id) => {
                let partition = self.routes.partitions().get(request.partition.index())?;
                Some(Box::pin(outcome_query::serve_fenced(partition, request_id)))
            }
            ForwardKind::HasLease => {
                let partition = self.routes.partitions().get(request.partition.index());
                let serves = partition.is_some_and(|partition| self.router.liveness.serves(partition));
                let outcome = if serves { SubBatchOutcome::Applied(Replies::default()) } else { NO_REPLICA };
                Some(Box::pin(std::future::ready(outcome)))
            }
            ForwardKind::CheckWatch { session, id } => {
                Some(Box::pin(self.watches.serve_check(RemoteSession { node: from, number: session }, id)))
            }
            _ => None,
        }
    }

    /// Checks and decodes a request. The error is the outcome of a request that must not run.
    fn accept(&self, request: Forward, from: NodeNo) -> Result<AcceptedRequest, SubBatchOutcome> {
        let Forward { partition, kind, batch, count, client, term_max, reply_bytes_max, .. } = request;
        let Some(partition) = self.routes.partitions().get(partition.index()).cloned() else {
            return Err(SubBatchOutcome::Refused(Refusal::NoReplica));
        };
        let (role, term) =
            partition.read_or_summary(|state| (state.role, state.term), |summary| (summary.role, summary.term));
        if role == Role::Leader && term > u64::from(term_max) {
            return Err(SubBatchOutcome::Refused(Refusal::NotLeader(None)));
        }
        match EncodedBatch::inspect(batch, partition.seed()) {
            Ok(batch) if batch.count == count => {
                let client = if client == ClientId::NONE { client } else { client.with_default_node(from) };
                Ok(AcceptedRequest {
                    partition,
                    kind,
                    batch: EncodedBatch { client, term_max: u64::from(term_max), reply_bytes_max, ..batch },
                })
            }
            Ok(_) => Err(unreadable(count, "the number of commands is not the one announced")),
            Err(error) => Err(unreadable(count, &error.to_string())),
        }
    }

    async fn serve_accepted(
        &self,
        &AcceptedRequest { ref partition, kind, ref batch }: &AcceptedRequest,
        from: NodeNo,
        now: ClockReading,
    ) -> SubBatchOutcome {
        if matches!(kind, ForwardKind::Run | ForwardKind::Exec { .. })
            && self.node.clients().pause.refuses_forwarded()
            && self.router.is_held_by_pause(batch)
        {
            // The sender has missed the pause, or has already seen its end. It will retry.
            return SubBatchOutcome::Refused(Refusal::NotLeader(None));
        }
        if !batch.writes && batch.needs_sync(partition, now) {
            Box::pin(partition.sync_with_leader()).await;
        }
        let outcome = match kind {
            ForwardKind::Run if batch.is_search_step() => Box::pin(self.searches.serve(partition, batch)).await,
            ForwardKind::Run => self.router.admit_and_run(partition, batch, None, now).await,
            // Boxed, so that the future of the common request stays small.
            _ => Box::pin(self.serve_other(partition, kind, batch, from, now)).await,
        };
        if batch.scripts || batch.writes && batch.keys.contains(&None) && has_message(&batch.bytes) {
            // The client's next PUBLISH leaves from its own node, and could overtake the messages published for it
            // here.
            Box::pin(self.node.clients().other_nodes.committed_messages().arrived()).await;
        }
        outcome
    }

    /// Serves the requests about watches, waits and lost replies.
    async fn serve_other(
        &self,
        partition: &Arc<Partition>,
        kind: ForwardKind,
        batch: &EncodedBatch,
        from: NodeNo,
        now: ClockReading,
    ) -> SubBatchOutcome {
        let who = |number| RemoteSession { node: from, number };
        match kind {
            ForwardKind::Watch { session } => self.watches.serve_watch(partition, who(session), false, batch).await,
            ForwardKind::WatchMore { session } => self.watches.serve_watch(partition, who(session), true, batch).await,
            ForwardKind::Unwatch { session } => {
                self.watches.drop_remote_watch(who(session));
                SubBatchOutcome::Applied(Replies::default())
            }
            ForwardKind::Wait { session, timeout_ms } => {
                self.waits.serve_wait(partition, who(session), batch, timeout_ms).await
            }
            ForwardKind::ReplicaManager { session, replicas, timeout_ms } => {
                self.waits.serve_replicas(partition, who(session), replicas, timeout_ms).await
            }
            ForwardKind::Unwait { session } => {
                self.waits.end_remote_wait(who(session));
                SubBatchOutcome::Applied(Replies::default())
            }
            ForwardKind::Run
            | ForwardKind::HasLease
            | ForwardKind::FencedOutcome(_)
            | ForwardKind::IsActive { .. }
            | ForwardKind::CheckWatch { .. }
            | ForwardKind::Snapshot { .. } => SubBatchOutcome::Refused(Refusal::NoReplica),
            ForwardKind::Exec { session } => self.watches.serve_exec(partition, who(session), batch, now).await,
            ForwardKind::Outcome(query) => outcome_query::serve(partition, from, query, batch.term_max).await,
            ForwardKind::Fence { first, last } => {
                fencing::serve(partition, Fence { node: from, first, last }, None, batch.term_max).await
            }
        }
    }
}
