//! The search for a partition's leader: the one loop that sends refused requests again.
//!
//! A refused request was certainly not appended to a log, so it may be repeated until a deadline.

use super::Router;
use super::key_map::POLL_TIMEOUT;
use crate::batch::Failure;
use larder_base::ids::{NodeNo, PartitionId};
use larder_cluster::routing::routes::Routes;
use larder_keyspace::Extent;
use larder_replication::partition::{Partition, Refusal, Role};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

/// How long a command looks for a leader.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);

/// The shorter timeout right after another search has failed, so that an application does not hang on a leader that has
/// a majority but keeps refusing.
const TIMEOUT_AFTER_FAILED_SEARCH: Duration = Duration::from_millis(100);

/// How long a command waits for the locks of distributed transactions.
const LOCK_TIMEOUT_NS: u64 = 5_000_000_000;

/// First pause before a retry; it doubles each time.
const BACKOFF_MIN: Duration = Duration::from_millis(1);

/// Longest pause before a retry.
const BACKOFF_MAX: Duration = Duration::from_millis(50);

/// Minimum number of retries, about 100 ms: a node that was itself suspended needs that long to learn of the new
/// leader.
const RETRIES_MIN: u32 = 7;

/// A request for the leader of a partition.
pub(crate) trait LeaderRequest {
    type Reply;

    /// Sends it once, and waits for the outcome. A refusal continues the search, and an error ends it.
    async fn send(&mut self, search: &mut LeaderSearch) -> Result<ControlFlow<Self::Reply, Refusal>, Failure>;
}

/// The deadline and the backoff of a request that looks for a leader.
pub(crate) struct LeaderSearch {
    pub partition: Arc<Partition>,
    /// The node that the last refusal has named.
    pub hint: Option<NodeNo>,
    /// Whether to give up after the minimum number of retries, without recording a failed search for the partition.
    pub is_brief: bool,
    /// Whether the request only reads, so that a follower may serve it.
    pub is_read: bool,
    /// Whether the request needs the partition's keys, and so completes a pending change of mode.
    pub is_keyed: bool,
    /// In boot time.
    begun_ns: u64,
    deadline_ns: u64,
    retries: u32,
}

/// What follows a refusal.
#[derive(Debug, PartialEq, Eq)]
enum NextStep {
    Fail(Failure),
    /// Resend the request at once, to the given node if there is one.
    Resend(Option<NodeNo>),
    /// Resend the request after a pause.
    Pause(Option<NodeNo>),
}

/// What the next step depends on.
#[derive(Clone, Copy)]
struct Circumstances {
    may_wait_for_locks: bool,
    is_first_read: bool,
}

fn next_step(refusal: Refusal, given: Circumstances) -> NextStep {
    match refusal {
        // No pause is needed: the request has already waited in the lock queue.
        Refusal::Locked if given.may_wait_for_locks => NextStep::Resend(None),
        // A follower in this node's zone may have refused it.
        Refusal::NotLeader(leader @ Some(_)) if given.is_first_read => NextStep::Resend(leader),
        Refusal::NotLeader(leader) => NextStep::Pause(leader),
        _ => Failure::of(refusal).map_or(NextStep::Pause(None), NextStep::Fail),
    }
}

impl LeaderSearch {
    /// For a request that came at boot time `now_ns`.
    #[inline]
    pub fn new(partition: &Arc<Partition>, now_ns: u64) -> Self {
        let mut search = Self {
            partition: Arc::clone(partition),
            hint: None,
            is_brief: false,
            is_read: false,
            is_keyed: true,
            begun_ns: 0,
            deadline_ns: 0,
            retries: 0,
        };
        search.restart(now_ns);
        search
    }

    /// Gives the search its full time again, after a wait for something other than the leader.
    #[inline]
    pub fn restart(&mut self, now_ns: u64) {
        let has_failed = self.partition.availability.has_search_failed(now_ns);
        let timeout = if has_failed { TIMEOUT_AFTER_FAILED_SEARCH } else { SEARCH_TIMEOUT };
        (self.begun_ns, self.deadline_ns, self.retries) = (now_ns, now_ns + timeout.as_nanos() as u64, 0);
    }

    /// The other node to ask, given the role of the local replica.
    pub fn leader(&self, routes: &Routes, role: Role) -> Option<NodeNo> {
        self.hint.filter(|hint| *hint != routes.me()).or_else(|| routes.leader_elsewhere(&self.partition, role))
    }

    /// Sends a request until it has a reply, a final refusal, or no time left.
    pub async fn run<R: LeaderRequest>(mut self, router: &Router, mut request: R) -> Result<R::Reply, Failure> {
        loop {
            match request.send(&mut self).await? {
                ControlFlow::Break(reply) => return Ok(reply),
                // Boxed, so that the future of a first attempt stays small.
                ControlFlow::Continue(refusal) => Box::pin(self.prepare_retry(router, refusal)).await?,
            }
        }
    }

    async fn prepare_retry(&mut self, router: &Router, refusal: Refusal) -> Result<(), Failure> {
        let now_ns = router.now().boot_ns;
        let given = Circumstances {
            may_wait_for_locks: !self.is_brief && now_ns < self.begun_ns + LOCK_TIMEOUT_NS,
            is_first_read: self.is_read && self.retries == 0,
        };
        let step = next_step(refusal, given);
        self.hint = match step {
            NextStep::Fail(failure) => return Err(failure),
            NextStep::Resend(hint) | NextStep::Pause(hint) => hint,
        };
        if self.is_keyed && !self.partition.availability.is_down() && self.partition.extent().is_in_transit() {
            router.complete_merge_or_split().await;
        }
        if self.is_keyed && refusal == Refusal::NotLeader(None) && router.may_have_missed_split() {
            router.env.timeout(POLL_TIMEOUT, router.refresh_key_map(PartitionId(0))).await;
        }
        if let NextStep::Pause(hint) = step {
            if self.is_read && hint.is_none() {
                self.partition.read_hints.avoid_followers(now_ns);
            }
            self.pause(router).await?;
        }
        self.retries += u32::from(refusal != Refusal::Locked);
        Ok(())
    }

    /// Waits before a retry, longer each time. Fails if the deadline has passed, or the partition is down. Even then
    /// there is one short pause, so that no caller's loop spins.
    async fn pause(&self, router: &Router) -> Result<(), Failure> {
        let (now_ns, availability) = (router.now().boot_ns, &self.partition.availability);
        // A merge that has closed this partition waits for the locks that the step's transaction holds in others.
        let holds_up_merge =
            self.is_brief && !self.is_read && !self.is_keyed && self.partition.extent() == Extent::Closed;
        if (availability.is_down() || holds_up_merge) && self.retries > 0 {
            return Err(Failure::Down);
        }
        if self.retries < RETRIES_MIN || !self.is_brief && now_ns < self.deadline_ns {
            (router.env.sleep)((BACKOFF_MIN * (1 << self.retries.min(RETRIES_MIN))).min(BACKOFF_MAX)).await;
            return Ok(());
        }
        if !self.is_brief {
            availability.note_search_failed(now_ns);
        }
        Err(Failure::Down)
    }
}

#[cfg(test)]
mod tests {
    use super::NextStep::{Fail, Pause, Resend};
    use super::*;

    #[test]
    fn every_refusal_has_its_next_step() {
        let (other, plain) = (NodeNo(2), Circumstances { may_wait_for_locks: true, is_first_read: false });
        let read = Circumstances { is_first_read: true, ..plain };
        let rows = [
            (Refusal::NotLeader(Some(other)), plain, Pause(Some(other))),
            (Refusal::NotLeader(Some(other)), read, Resend(Some(other))),
            (Refusal::NotLeader(None), read, Pause(None)),
            (Refusal::Locked, plain, Resend(None)),
            (Refusal::Locked, Circumstances { may_wait_for_locks: false, ..plain }, Fail(Failure::Locked)),
            (Refusal::NoReplica, plain, Pause(None)),
            (Refusal::Unreachable, plain, Pause(None)),
            (Refusal::Misrouted, plain, Pause(None)),
            (Refusal::OutOfMemory, plain, Fail(Failure::OutOfMemory)),
            (Refusal::DiskFull, plain, Fail(Failure::DiskFull)),
            (Refusal::TooFewReplicas, plain, Fail(Failure::TooFewReplicas)),
        ];
        for (row, (refusal, given, expected)) in rows.into_iter().enumerate() {
            assert_eq!(next_step(refusal, given), expected, "row {row}");
        }
    }
}
