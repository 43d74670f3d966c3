//! WAIT: reports how many followers hold what a connection wrote.
//!
//! An acknowledged write is on a majority already, so WAIT only reports and adds no safety. The partition's leader
//! answers from what its followers have acknowledged. A reply does not say which log entry it came from, so the leader
//! counts the followers that hold all that its log held when it was asked: never less than what the connection wrote.
//!
//! WAITAOF asks the same about disks. Where each change is synced before it is acknowledged (`appendonly` with
//! `appendfsync always`), the answer is the same; otherwise it is zero.

use super::Waits;
use crate::batch::Failure;
use crate::fragment_replies::integer;
use crate::router::retry::{LeaderRequest, LeaderSearch};
use bytes::Bytes;
use futures::future::join_all;
use larder_base::ids::PartitionId;
use larder_cluster::routing::routes::{Forward, ForwardKind};
use larder_protocol::ReplyBuffer;
use larder_replication::partition::{Partition, Refusal, Replies, Role, SubBatchOutcome};
use std::ops::ControlFlow;
use std::time::Duration;

/// First and longest pause between checks of what followers have acknowledged.
const POLL_PAUSES: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(20));

/// A request to a partition's leader for the number of followers that hold its current log. It is answered once there
/// are `replicas` of them, or at the deadline.
#[derive(Debug, Clone, Copy)]
pub struct FollowerQuery {
    pub replicas: u32,
    /// In boot time.
    pub deadline_ns: Option<u64>,
}

impl FollowerQuery {
    /// The same request, to be answered at once.
    pub fn now(self) -> Self {
        Self { deadline_ns: Some(0), ..self }
    }
}

impl Waits {
    /// The number of followers that hold the connection's writes: the minimum over the `written` partitions.
    pub async fn count(&self, written: &[PartitionId], query: FollowerQuery) -> Result<i64, Failure> {
        let counts = written.iter().map(|id| {
            let mut search = LeaderSearch::new(self.router.home(self.router.partition(*id)), self.router.now().boot_ns);
            search.is_keyed = false;
            search.run(&self.router, CountRequest { waits: self, query })
        });
        let counts: Vec<i64> = join_all(counts).await.into_iter().collect::<Result<_, _>>()?;
        if let Some(least) = counts.into_iter().min() {
            return Ok(least);
        }
        // Nothing was written, so every follower counts.
        let all =
            self.router.routes.topology().owners.first().map_or(0, |owners| owners.replicas.len().saturating_sub(1));
        if all < query.replicas as usize {
            self.router.env.until(query.deadline_ns).await;
        }
        Ok(all as i64)
    }
}

impl Waits {
    /// Answers the question for a partition that this node leads.
    pub(crate) async fn count_here(&self, partition: &Partition, query: FollowerQuery) -> SubBatchOutcome {
        let mut pause = POLL_PAUSES.0;
        let mut target = None;
        loop {
            let Some((last, followers)) = partition.followers() else {
                return SubBatchOutcome::Refused(Refusal::NotLeader(None));
            };
            let target = *target.get_or_insert(last);
            let count = followers.into_iter().filter(|matched| *matched >= target).count();
            let over = query.deadline_ns.is_some_and(|deadline_ns| (self.router.env.boot_ns)() >= deadline_ns);
            if over || count >= query.replicas as usize {
                let mut out = ReplyBuffer::default();
                out.integer(count as i64);
                return SubBatchOutcome::Applied(Replies::one(out.take()));
            }
            let next_ns = (self.router.env.boot_ns)() + pause.as_nanos() as u64;
            self.router
                .env
                .until(Some(query.deadline_ns.map_or(next_ns, |deadline_ns| deadline_ns.min(next_ns))))
                .await;
            pause = (pause * 2).min(POLL_PAUSES.1);
        }
    }
}

struct CountRequest<'a> {
    waits: &'a Waits,
    query: FollowerQuery,
}

impl LeaderRequest for CountRequest<'_> {
    type Reply = i64;

    async fn send(&mut self, search: &mut LeaderSearch) -> Result<ControlFlow<i64, Refusal>, Failure> {
        let (waits, query, partition, role) = (self.waits, self.query, &search.partition, search.partition.role());
        let outcome = match (role, search.leader(&waits.router.routes, role)) {
            (Role::Solo | Role::Leader, _) => waits.count_here(partition, query).await,
            (_, Some(leader)) => {
                let (_there, outcome) = waits.begin_remote_wait(leader, query.deadline_ns, |session, timeout_ms| {
                    let kind = ForwardKind::ReplicaManager { session, replicas: query.replicas, timeout_ms };
                    Forward::new(partition.id(), kind, Bytes::new(), 0)
                });
                outcome.await
            }
            (_, None) => SubBatchOutcome::Refused(Refusal::NotLeader(None)),
        };
        Ok(match outcome {
            SubBatchOutcome::Applied(replies) => ControlFlow::Break(integer(&replies.bytes).ok_or(Failure::Uncertain)?),
            SubBatchOutcome::Refused(refusal @ Refusal::NotLeader(_)) => ControlFlow::Continue(refusal),
            // The question has no effect, so it is repeated.
            _ => ControlFlow::Continue(Refusal::Unreachable),
        })
    }
}
