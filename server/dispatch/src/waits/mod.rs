//! Blocking commands (BLPOP and others): tries them at the leader of their partition, lets them wait there, and moves
//! them to the next leader when it changes.
//!
//! A wait that ends with a refusal has certainly done nothing, so it begins again at the next leader with the time that
//! is left. If the leader is lost, outcome recovery finds out whether the command was served
//! ([`Dispatcher::recover_outcome`]). Where it cannot, the answer is `-UNCERTAIN`: an element may have been taken.

pub mod across;
pub mod followers;

use crate::Dispatcher;
use crate::router::delivery::{Delivery, Failure, LeaderSearch, RoutedBatch};
use crate::router::local::EncodedBatch;
use crate::serve::unreadable;
use bytes::Bytes;
use followers::FollowerQuery;
use futures::FutureExt;
use larder_base::clock::UnixMs;
use larder_base::ids::{ClientId, NodeNo, PartitionId};
use larder_cluster::routing::routes::{Forward, ForwardKind};
use larder_engine::client::session::{Client, PortKind, Unblock};
use larder_engine::exec::encoded_batch;
use larder_engine::spec::blocking::{self, WaitFor};
use larder_replication::partition::{
    BlockedCommand, NodeProbe, OutcomeTracker, Partition, RecoveredOutcome, Refusal, Replies, Role, SubBatchOutcome,
    WaitStart,
};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::oneshot::error::RecvError;
use tokio::sync::{Notify, oneshot};

/// How often the request to end a wait at another node is repeated.
const UNWAIT_PERIOD: Duration = Duration::from_secs(1);
/// After a wait of at least this long, the retry deadline for finding the next leader starts again.
const WAITED_NS: u64 = 1_000_000_000;

/// The result of a wait, and what ended it early, if anything did.
pub type WaitResult = (Delivery, Option<Unblock>);

/// A blocking command, wherever it waits.
pub struct Wait {
    pub partition: Arc<Partition>,
    pub wanted: BlockedCommand,
    pub port: PortKind,
    /// In boot time.
    pub deadline_ns: Option<u64>,
    pub client: Arc<Client>,
}

impl Wait {
    /// A wait with the same client and deadline, for another command.
    pub fn part(&self, partition: &Arc<Partition>, wanted: BlockedCommand) -> Self {
        Self { partition: Arc::clone(partition), wanted, client: Arc::clone(&self.client), ..*self }
    }
}

impl Dispatcher {
    /// The wall clock and boot time.
    fn instant(&self) -> (UnixMs, u64) {
        let now = self.now();
        (now.wall(), now.boot_ns)
    }

    /// Boot time at which a wait that begins now is over; `None` if it has no end.
    pub fn deadline_ns(&self, wait: WaitFor) -> Option<u64> {
        match wait {
            WaitFor::Ms(ms) => Some(self.now().boot_ns.saturating_add(ms.saturating_mul(1_000_000))),
            WaitFor::Ever | WaitFor::Nothing => None,
        }
    }

    /// Tries a command at the leader of its partition, lets it wait there, and moves on to the next leader when that
    /// changes.
    pub async fn run_waiting(self: &Arc<Self>, wait: &mut Wait) -> WaitResult {
        let mut search = LeaderSearch::new(wait.port, self, &wait.partition);
        let mut hint = None;

        wait.wanted.came_at(self.now().wall());
        loop {
            if self.is_outdated(&wait.partition, encoded_batch::scope(wait.wanted.batch())) {
                let Some((partition, batch)) = self.destination(wait.wanted.batch()) else {
                    return (Delivery::Failed(Failure::KeysSpread), None);
                };
                wait.partition = partition;
                wait.wanted.set_batch(batch);
            }
            let now = self.now();
            let (outcome, why) = match self.wait_once(wait, hint).await {
                Ok(ended) => ended,
                Err(failure) => return (Delivery::Failed(failure), None),
            };
            let refusal = match outcome {
                SubBatchOutcome::Applied(replies) if replies.len() == 1 => return (Delivery::Applied(replies), why),
                // Reads have no effect, so they are repeated if the link or the leader was lost.
                SubBatchOutcome::Uncertain if !wait.wanted.writes() => Refusal::Unreachable,
                SubBatchOutcome::Applied(_) | SubBatchOutcome::Dirty | SubBatchOutcome::Uncertain => {
                    return (Delivery::Failed(Failure::Uncertain), why);
                }
                SubBatchOutcome::Refused(refusal) => refusal,
            };
            let is_locked = refusal == Refusal::Locked;
            let why = why.or_else(|| is_locked.then(|| wait.client.until_unblocked().now_or_never()).flatten());
            if why.is_some() {
                return (Delivery::Applied(wait.wanted.nothing()), why);
            }
            if refusal == Refusal::Misrouted && self.has_migrated(wait.partition.id(), wait.wanted.batch()).await {
                wait.port = PortKind::Client;
                return (Delivery::Failed(Failure::KeysSpread), None);
            }
            // Waiting for a lock is waiting, too.
            if is_locked && wait.deadline_ns.is_none_or(|ns| self.now().boot_ns < ns.saturating_add(WAITED_NS)) {
                continue;
            }
            hint = match search.hint_after(self, refusal, wait.port) {
                Ok(hint) => hint,
                Err(failure) => return (Delivery::Failed(failure), None),
            };
            if self.now().boot_ns.saturating_sub(now.boot_ns) >= WAITED_NS {
                search = LeaderSearch::new(wait.port, self, &wait.partition);
            }
            if wait.partition.extent().is_in_transit() {
                self.complete_merge_or_split().await;
            }
            if !search.pause(self).await {
                return (Delivery::Failed(Failure::Down), None);
            }
        }
    }

    /// Waits here, or at the node that is thought to lead.
    async fn wait_once(
        self: &Arc<Self>,
        wait: &mut Wait,
        hint: Option<NodeNo>,
    ) -> Result<(SubBatchOutcome, Option<Unblock>), Failure> {
        let me = self.routes.topology().me;
        Ok(match wait.partition.wait_in_turn(&mut wait.wanted, || self.instant()).await {
            WaitStart::Later => (SubBatchOutcome::Refused(Refusal::Unreachable), None),
            WaitStart::Done(replies) => (SubBatchOutcome::Applied(replies), None),
            WaitStart::Waits(ticket) => {
                let over = self.env.until(wait.deadline_ns);
                ticket.outcome(over, wait.client.until_unblocked()).await
            }
            WaitStart::Refused(why @ (Refusal::Locked | Refusal::Misrouted)) => (SubBatchOutcome::Refused(why), None),
            WaitStart::Refused(refusal) => {
                let role = match refusal {
                    Refusal::NotLeader(leader) => Role::Follower(leader),
                    _ => Role::Absent,
                };
                let leader = hint.filter(|hint| *hint != me);
                match (leader.or_else(|| self.leader_elsewhere(&wait.partition, role)), wait.port) {
                    (Some(leader), PortKind::Client) => {
                        self.resolve_arguments(wait).await?;
                        self.wait_there(leader, wait).await
                    }
                    (leader, _) => (SubBatchOutcome::Refused(Refusal::NotLeader(leader)), None),
                }
            }
        })
    }

    /// Some arguments stand for the state at the moment when the command came, as `$` does in XREAD. Asks the leader
    /// for their values, once, so that they stay the same at later leaders.
    pub async fn resolve_arguments(&self, wait: &mut Wait) -> Result<(), Failure> {
        let Some(query) = wait.wanted.question() else { return Ok(()) };
        let Ok(batch) = EncodedBatch::inspect(query, wait.partition.seed()) else { return Ok(()) };
        let routed = RoutedBatch { partition: Arc::clone(&wait.partition), batch, port: wait.port, whole: true };
        match self.deliver(&routed, self.now()).await {
            Delivery::Applied(replies) => wait.wanted.answered(replies.get(0), self.now().wall()),
            Delivery::Failed(Failure::KeysMoved) => return Err(Failure::KeysSpread),
            Delivery::Failed(failure) => return Err(failure),
            Delivery::Dirty => {}
        }
        Ok(())
    }

    /// Waits at another node.
    async fn wait_there(self: &Arc<Self>, leader: NodeNo, wait: &Wait) -> (SubBatchOutcome, Option<Unblock>) {
        let kind = |session, timeout_ms| ForwardKind::Wait { session, timeout_ms };
        let batch = (wait.wanted.batch().clone(), 1);
        self.node.stats().forwarded_commands.fetch_add(1, Ordering::Relaxed);
        // Rounded up, so that the answer does not come early.
        let left_ns = wait.deadline_ns.map(|deadline_ns| deadline_ns.saturating_sub(self.now().boot_ns));
        let timeout_ms = left_ns.map(|left_ns| left_ns.div_ceil(1_000_000));
        let client = ClientId::new(self.routes.topology().me, wait.client.id);
        let trace = wait.wanted.writes().then(|| self.trace_wait(&wait.partition, client)).flatten();
        let request = (wait.partition.id(), batch, trace.as_ref());
        let (mut there, mut outcome) = self.begin_remote_wait(leader, request, timeout_ms, kind);
        let why = tokio::select! {
            biased;
            outcome = &mut outcome => {
                there.ended = true;
                return (self.find_outcome(outcome, trace).await, None);
            }
            why = wait.client.until_unblocked() => why,
        };
        loop {
            there.end();
            tokio::select! {
                biased;
                outcome = &mut outcome => {
                    there.ended = true;
                    return (self.find_outcome(outcome, trace).await, Some(why));
                }
                () = (self.env.sleep)(UNWAIT_PERIOD) => {}
            }
        }
    }
}

impl Dispatcher {
    /// Resolves the outcome of a remote wait. If it was lost, finds out whether the command was served.
    async fn find_outcome(
        &self,
        outcome: Result<SubBatchOutcome, RecvError>,
        trace: Option<OutcomeTracker>,
    ) -> SubBatchOutcome {
        match outcome {
            Ok(SubBatchOutcome::Uncertain) | Err(_) => {}
            Ok(outcome) => return outcome,
        }
        let is_served = |replies: &Replies| replies.len() == 1 && !blocking::is_null(replies.get(0));
        match self.recover_outcome(trace, is_served).await {
            RecoveredOutcome::Applied(replies) => SubBatchOutcome::Applied(replies),
            RecoveredOutcome::Lost => SubBatchOutcome::Refused(Refusal::Unreachable),
            RecoveredOutcome::Open | RecoveredOutcome::Unknown => SubBatchOutcome::Uncertain,
        }
    }

    /// Sends a request that may take long to another node. Dropping the returned [`RemoteWaitHandle`] before the
    /// outcome has arrived ends it there.
    pub fn begin_remote_wait(
        self: &Arc<Self>,
        leader: NodeNo,
        (partition, (batch, count), trace): (PartitionId, (Bytes, u32), Option<&OutcomeTracker>),
        timeout_ms: Option<u64>,
        kind: impl FnOnce(u64, Option<u64>) -> ForwardKind,
    ) -> (RemoteWaitHandle, oneshot::Receiver<SubBatchOutcome>) {
        let session = self.waits.fetch_add(1, Ordering::Relaxed);
        let mut request = Forward::new(partition, kind(session, timeout_ms), batch, count);
        if let Some(trace) = trace {
            request = Forward { request_id: Some(trace.request_id), term_max: trace.term, ..request };
        }
        let outcome = self.routes.forward(leader, request);
        (RemoteWaitHandle { dispatcher: Arc::clone(self), leader, partition, session, ended: false }, outcome)
    }
}

/// A wait at another node. Dropping this before the outcome has arrived ends the wait.
pub struct RemoteWaitHandle {
    dispatcher: Arc<Dispatcher>,
    leader: NodeNo,
    partition: PartitionId,
    session: u64,
    ended: bool,
}

impl RemoteWaitHandle {
    fn end(&self) {
        let kind = ForwardKind::Unwait { session: self.session };
        let request = Forward::new(self.partition, kind, Bytes::new(), 0);
        drop(self.dispatcher.routes.forward(self.leader, request));
    }
}

impl Drop for RemoteWaitHandle {
    fn drop(&mut self) {
        if !self.ended {
            self.end();
        }
    }
}

/// Waits of other nodes' connections at this node, with the signal that ends each.
#[derive(Default)]
pub struct RemoteWaits {
    open: Mutex<HashMap<(NodeNo, u64), Arc<Notify>>>,
}

/// An entry of [`RemoteWaits`], which is removed when this is dropped.
struct RemoteWait<'a> {
    all: &'a RemoteWaits,
    who: (NodeNo, u64),
    end: Arc<Notify>,
}

impl RemoteWaits {
    fn open(&self, who: (NodeNo, u64)) -> RemoteWait<'_> {
        let end = Arc::new(Notify::new());
        self.open.lock().insert(who, Arc::clone(&end));
        RemoteWait { all: self, who, end }
    }
}

impl Drop for RemoteWait<'_> {
    fn drop(&mut self) {
        self.all.open.lock().remove(&self.who);
    }
}

impl Dispatcher {
    /// Tries a blocking command for another node's connection, and lets it wait here. The wait is registered before
    /// anything is awaited, so that a request to end it, which comes later, finds it.
    pub async fn serve_wait(
        self: &Arc<Self>,
        partition: &Arc<Partition>,
        who: (NodeNo, u64),
        batch: &EncodedBatch,
        timeout_ms: Option<u64>,
    ) -> SubBatchOutcome {
        let deadline_ns = timeout_ms.and_then(|ms| self.deadline_ns(WaitFor::Ms(ms)));
        if batch.denyoom && !self.has_memory_for(partition, batch) {
            return SubBatchOutcome::Refused(Refusal::OutOfMemory);
        }
        let Ok(Some(mut wanted)) = BlockedCommand::read(batch.bytes.clone()) else {
            return unreadable(batch.count, "a command that does not wait is to wait");
        };
        wanted.came_from(who.0, self.asking(who.0, partition.id()));
        let open = self.remote_waits.open(who);
        match partition.wait_in_turn(&mut wanted, || self.instant()).await {
            WaitStart::Later => SubBatchOutcome::Refused(Refusal::Unreachable),
            WaitStart::Done(replies) => SubBatchOutcome::Applied(replies),
            WaitStart::Refused(refusal) => SubBatchOutcome::Refused(refusal),
            WaitStart::Waits(ticket) => ticket.outcome(self.env.until(deadline_ns), open.end.notified()).await.0,
        }
    }

    /// A liveness probe for a node. Every version answers a request to end a wait, even an unknown wait.
    fn asking(self: &Arc<Self>, node: NodeNo, partition: PartitionId) -> NodeProbe {
        let routes = Arc::clone(&self.routes);
        Arc::new(move || {
            let request = Forward::new(partition, ForwardKind::Unwait { session: u64::MAX }, Bytes::new(), 0);
            let answer = routes.forward(node, request);
            let is_none = |outcome: &_| {
                matches!(outcome, SubBatchOutcome::Uncertain | SubBatchOutcome::Refused(Refusal::Unreachable))
            };
            Box::pin(async move { answer.await.is_ok_and(|outcome| !is_none(&outcome)) })
        })
    }

    /// Answers WAIT for a connection of another node.
    pub async fn serve_replicas(
        &self,
        partition: &Partition,
        who: (NodeNo, u64),
        replicas: u32,
        timeout_ms: Option<u64>,
    ) -> SubBatchOutcome {
        let query =
            FollowerQuery { replicas, deadline_ns: timeout_ms.and_then(|ms| self.deadline_ns(WaitFor::Ms(ms))) };
        let open = self.remote_waits.open(who);
        tokio::select! {
            biased;
            outcome = self.count_here(partition, query) => outcome,
            () = open.end.notified() => self.count_here(partition, FollowerQuery { replicas: 0, ..query }).await,
        }
    }

    /// Ends a wait of another node's connection.
    pub fn end_remote_wait(&self, who: (NodeNo, u64)) {
        if let Some(end) = self.remote_waits.open.lock().get(&who) {
            end.notify_one();
        }
    }

    /// Ends all waits of connections of `node`, since the link to it is lost and replies cannot reach it. If a command
    /// is just being served, that node does not know its outcome.
    pub fn drop_waits_of(&self, node: NodeNo) {
        for (_, end) in self.remote_waits.open.lock().iter().filter(|(who, _)| who.0 == node) {
            end.notify_one();
        }
    }
}
