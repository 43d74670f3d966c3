//! WAIT: reports how many followers hold what a connection wrote.
//!
//! An acknowledged write is on a majority already, so WAIT only reports and adds no safety. The partition's leader
//! answers from what its followers have acknowledged. A reply does not say which log entry it came from, so the leader
//! counts the followers that hold all that its log held when it was asked: never less than what the connection wrote.
//!
//! WAITAOF asks the same about disks. Where each change is synced before it is acknowledged (`appendonly` with
//! `appendfsync always`), the answer is the same; otherwise it is zero.

use crate::Dispatcher;
use crate::router::delivery::{Failure, LeaderSearch};
use bytes::Bytes;
use futures::future::join_all;
use larder_base::ids::{NodeNo, PartitionId};
use larder_cluster::routing::routes::ForwardKind;
use larder_engine::client::session::PortKind;
use larder_engine::exec::number::parse_i64;
use larder_protocol::ReplyBuffer;
use larder_replication::partition::{Partition, Refusal, Replies, Role, SubBatchOutcome};
use std::sync::Arc;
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

impl Dispatcher {
    /// The number of followers that hold the connection's writes: the minimum over the `written` partitions.
    pub async fn count(self: &Arc<Self>, written: &[PartitionId], query: FollowerQuery) -> Result<i64, Failure> {
        let counts = written.iter().map(|id| self.ask_leader(self.home(self.partition(*id)), query));
        let counts: Vec<i64> = join_all(counts).await.into_iter().collect::<Result<_, _>>()?;
        if let Some(least) = counts.into_iter().min() {
            return Ok(least);
        }
        // Nothing was written, so every follower counts.
        let all = self.routes.topology().owners.first().map_or(0, |owners| owners.replicas.len().saturating_sub(1));
        if all < query.replicas as usize {
            self.env.until(query.deadline_ns).await;
        }
        Ok(all as i64)
    }

    async fn ask_leader(self: &Arc<Self>, partition: &Arc<Partition>, query: FollowerQuery) -> Result<i64, Failure> {
        let mut search = LeaderSearch::new(PortKind::Client, self, partition);
        let mut hint = None;
        let me = self.routes.topology().me;
        loop {
            let role = partition.role();
            let leader = hint.filter(|hint| *hint != me).or_else(|| self.leader_elsewhere(partition, role));
            let outcome = match (role, leader) {
                (Role::Solo | Role::Leader, _) => self.count_here(partition, query).await,
                (_, Some(leader)) => self.count_there(leader, partition.id(), query).await,
                (_, None) => SubBatchOutcome::Refused(Refusal::NotLeader(None)),
            };
            hint = match outcome {
                SubBatchOutcome::Applied(replies) => {
                    let digits = replies.bytes.strip_prefix(b":").and_then(|rest| rest.strip_suffix(b"\r\n"));
                    return digits.and_then(parse_i64).ok_or(Failure::Uncertain);
                }
                SubBatchOutcome::Refused(Refusal::NotLeader(leader)) => leader,
                // The question has no effect, so it is repeated.
                SubBatchOutcome::Refused(_) | SubBatchOutcome::Uncertain | SubBatchOutcome::Dirty => None,
            };
            if !search.pause(self).await {
                return Err(Failure::Down);
            }
        }
    }

    async fn count_there(
        self: &Arc<Self>,
        leader: NodeNo,
        partition: PartitionId,
        query: FollowerQuery,
    ) -> SubBatchOutcome {
        let kind = |session, timeout_ms| ForwardKind::ReplicaManager { session, replicas: query.replicas, timeout_ms };
        // Rounded up, so that the answer does not come early.
        let left_ns = query.deadline_ns.map(|deadline_ns| deadline_ns.saturating_sub((self.env.boot_ns)()));
        let timeout_ms = left_ns.map(|left_ns| left_ns.div_ceil(1_000_000));
        let (_there, outcome) = self.begin_remote_wait(leader, (partition, (Bytes::new(), 0), None), timeout_ms, kind);
        outcome.await.unwrap_or(SubBatchOutcome::Uncertain)
    }
}

impl Dispatcher {
    /// Answers the question for a partition that this node leads.
    pub async fn count_here(&self, partition: &Partition, query: FollowerQuery) -> SubBatchOutcome {
        let mut pause = POLL_PAUSES.0;
        let mut target = None;
        loop {
            let Some((last, followers)) = partition.followers() else {
                return SubBatchOutcome::Refused(Refusal::NotLeader(None));
            };
            let target = *target.get_or_insert(last);
            let count = followers.into_iter().filter(|matched| *matched >= target).count();
            let over = query.deadline_ns.is_some_and(|deadline_ns| (self.env.boot_ns)() >= deadline_ns);
            if over || count >= query.replicas as usize {
                let mut out = ReplyBuffer::default();
                out.integer(count as i64);
                return SubBatchOutcome::Applied(Replies::one(out.take()));
            }
            let next_ns = (self.env.boot_ns)() + pause.as_nanos() as u64;
            self.env.until(Some(query.deadline_ns.map_or(next_ns, |deadline_ns| deadline_ns.min(next_ns)))).await;
            pause = (pause * 2).min(POLL_PAUSES.1);
        }
    }
}
