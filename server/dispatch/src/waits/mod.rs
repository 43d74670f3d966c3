//! Blocking commands (BLPOP and others): tries them at the leader of their partition, lets them wait there, and moves
//! them to the next leader when it changes.
//!
//! A wait that ends with a refusal has certainly done nothing, so it begins again at the next leader with the time that
//! is left. If the leader is lost, outcome recovery finds out whether the command was served
//! ([`Outcomes::recover`]). Where it cannot, the answer is `-UNCERTAIN`: an element may have been taken.

pub(crate) mod across;
pub mod followers;
pub(crate) mod remote;

use crate::batch::{Delivery, EncodedBatch, Failure, RoutedBatch};
use crate::coordinator::Coordinator;
use crate::router::Router;
use crate::router::retry::{LeaderRequest, LeaderSearch};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use larder_base::clock::UnixMs;
use larder_base::ids::{ClientId, NodeNo, PartitionId};
use larder_cluster::routing::routes::{Forward, ForwardKind, Routes};
use larder_engine::client::{Client, PortKind, Unblock};
use larder_engine::exec::encoded_batch::{self, BatchCommand, BatchReader};
use larder_engine::spec::blocking;
use larder_engine::spec::key_positions::key_positions;
use larder_replication::partition::{
    BlockedCommand, OutcomeTracker, Partition, Refusal, Replies, Role, SubBatchOutcome, WaitStart,
};
use remote::RemoteWaits;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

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

/// Runs the blocking commands of this node's connections and of others.
pub struct Waits {
    router: Arc<Router>,
    coordinator: Arc<Coordinator>,
    remote: RemoteWaits,
    /// Number of the next wait at another node.
    next_session: AtomicU64,
}

struct WaitRequest<'a> {
    waits: &'a Waits,
    wait: &'a mut Wait,
}

impl LeaderRequest for WaitRequest<'_> {
    type Reply = WaitResult;

    async fn send(&mut self, search: &mut LeaderSearch) -> Result<ControlFlow<WaitResult, Refusal>, Failure> {
        let (waits, router, wait) = (self.waits, &self.waits.router, &mut *self.wait);
        loop {
            if router.is_outdated(&wait.partition, encoded_batch::scope(wait.wanted.batch())) {
                let (partition, batch) = destination(router, wait.wanted.batch()).ok_or(Failure::KeysSpread)?;
                (search.partition, wait.partition) = (Arc::clone(&partition), partition);
                wait.wanted.set_batch(batch);
            }
            let begun_ns = router.now().boot_ns;
            let (outcome, why) = waits.wait_once(wait, search).await?;
            let refusal = match outcome {
                SubBatchOutcome::Applied(replies) if replies.len() == 1 => {
                    return Ok(ControlFlow::Break((Delivery::Applied(replies), why)));
                }
                // Reads have no effect, so they are repeated if the link or the leader was lost.
                SubBatchOutcome::Uncertain if !wait.wanted.writes() => Refusal::Unreachable,
                SubBatchOutcome::Refused(refusal) => refusal,
                _ => return Err(Failure::Uncertain),
            };
            let is_locked = refusal == Refusal::Locked;
            let why = why.or_else(|| is_locked.then(|| wait.client.until_unblocked().now_or_never()).flatten());
            if why.is_some() {
                return Ok(ControlFlow::Break((Delivery::Applied(wait.wanted.nothing()), why)));
            }
            if refusal == Refusal::Misrouted && router.has_migrated(wait.partition.id(), wait.wanted.batch()).await {
                return Err(Failure::KeysSpread);
            }
            let now_ns = router.now().boot_ns;
            if !is_locked && now_ns.saturating_sub(begun_ns) >= WAITED_NS {
                search.restart(now_ns);
            }
            // Time spent waiting for a lock counts as blocking, so retry until just after the command's timeout.
            if !is_locked || wait.deadline_ns.is_some_and(|ns| now_ns >= ns.saturating_add(WAITED_NS)) {
                return Ok(ControlFlow::Continue(refusal));
            }
        }
    }
}

impl Waits {
    pub(crate) fn new(router: &Arc<Router>, coordinator: &Arc<Coordinator>) -> Self {
        Self {
            router: Arc::clone(router),
            coordinator: Arc::clone(coordinator),
            remote: RemoteWaits::default(),
            next_session: 0.into(),
        }
    }

    /// The wall clock and boot time.
    fn instant(&self) -> (UnixMs, u64) {
        let now = self.router.now();
        (now.wall(), now.boot_ns)
    }

    /// Makes the first attempt at the local replica, unless a busy script holds that.
    async fn begin_wait(&self, partition: &Arc<Partition>, wanted: &mut BlockedCommand) -> WaitStart {
        tokio::select! {
            biased;
            begun = partition.wait_in_turn(wanted, || self.instant()) => begun,
            () = self.router.until_busy(partition) => WaitStart::Done(Replies::busy(1)),
        }
    }

    /// Tries a command at the leader of its partition, lets it wait there, and moves on to the next leader when that
    /// changes.
    pub(crate) async fn run_waiting(&self, wait: &mut Wait) -> WaitResult {
        let now = self.router.now();
        wait.wanted.came_at(now.wall());
        let search = LeaderSearch::new(&wait.partition, now.boot_ns);
        let result = search.run(&self.router, WaitRequest { waits: self, wait }).await;
        result.unwrap_or_else(|failure| (Delivery::Failed(failure), None))
    }

    /// Waits here, or at the node that is thought to lead.
    async fn wait_once(
        &self,
        wait: &mut Wait,
        search: &LeaderSearch,
    ) -> Result<(SubBatchOutcome, Option<Unblock>), Failure> {
        if wait.partition.availability.is_down() {
            return Ok((SubBatchOutcome::Refused(Refusal::Unreachable), None));
        }
        Ok(match self.begin_wait(&wait.partition, &mut wait.wanted).await {
            WaitStart::Later => (SubBatchOutcome::Refused(Refusal::Unreachable), None),
            WaitStart::Done(replies) => (SubBatchOutcome::Applied(replies), None),
            WaitStart::Waits(ticket) => {
                let over = self.router.env.until(wait.deadline_ns);
                ticket.outcome(over, wait.client.until_unblocked()).await
            }
            WaitStart::Refused(why @ (Refusal::Locked | Refusal::Misrouted | Refusal::DiskFull)) => {
                (SubBatchOutcome::Refused(why), None)
            }
            WaitStart::Refused(refusal) => {
                let role = match refusal {
                    Refusal::NotLeader(leader) => Role::Follower(leader),
                    _ => Role::Absent,
                };
                match search.leader(&self.router.routes, role) {
                    Some(leader) => {
                        self.resolve_arguments(wait).await?;
                        self.wait_there(leader, wait).await
                    }
                    None => (SubBatchOutcome::Refused(Refusal::NotLeader(None)), None),
                }
            }
        })
    }

    /// Some arguments stand for the state at the moment when the command came, as `$` does in XREAD. Asks the leader
    /// for their values, once, so that they stay the same at later leaders.
    pub(crate) async fn resolve_arguments(&self, wait: &mut Wait) -> Result<(), Failure> {
        let Some(query) = wait.wanted.question() else { return Ok(()) };
        let Ok(batch) = EncodedBatch::inspect(query, wait.partition.seed()) else { return Ok(()) };
        let routed = RoutedBatch { partition: Arc::clone(&wait.partition), batch, port: PortKind::Client, whole: true };
        match self.coordinator.deliver(&routed, self.router.now()).await {
            Delivery::Applied(replies) => wait.wanted.answered(replies.get(0), self.router.now().wall()),
            Delivery::Failed(Failure::KeysMoved) => return Err(Failure::KeysSpread),
            Delivery::Failed(failure) => return Err(failure),
            Delivery::Dirty => {}
        }
        Ok(())
    }

    /// Waits at another node.
    async fn wait_there(&self, leader: NodeNo, wait: &Wait) -> (SubBatchOutcome, Option<Unblock>) {
        self.router.node.stats().forwarded_commands.add(1);
        let client = ClientId::new(self.router.routes.me(), wait.client.id);
        let trace = wait.wanted.writes().then(|| self.router.outcomes.trace_wait(&wait.partition, client)).flatten();
        let (mut there, mut outcome) = self.begin_remote_wait(leader, wait.deadline_ns, |session, timeout_ms| {
            let kind = ForwardKind::Wait { session, timeout_ms };
            Forward::new(wait.partition.id(), kind, wait.wanted.batch().clone(), 1).traced(trace.as_ref())
        });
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
                () = (self.router.env.sleep)(UNWAIT_PERIOD) => {}
            }
        }
    }
}

impl Waits {
    /// Resolves the outcome of a remote wait. If it was lost, finds out whether the command was served.
    async fn find_outcome(&self, outcome: SubBatchOutcome, trace: Option<OutcomeTracker>) -> SubBatchOutcome {
        if !matches!(outcome, SubBatchOutcome::Uncertain) {
            return outcome;
        }
        let is_served = |replies: &Replies| replies.len() == 1 && !blocking::is_null(replies.get(0));
        self.router.outcomes.recover(trace, is_served).await
    }

    /// Sends a request that may take long to another node. Dropping the returned [`RemoteWaitHandle`] before the
    /// outcome has arrived ends it there. `request` gets the number of the wait and its timeout.
    pub(crate) fn begin_remote_wait(
        &self,
        leader: NodeNo,
        deadline_ns: Option<u64>,
        request: impl FnOnce(u64, Option<u64>) -> Forward,
    ) -> (RemoteWaitHandle, BoxFuture<'static, SubBatchOutcome>) {
        let session = self.next_session.fetch_add(1, Ordering::Relaxed);
        // Rounded up, so that the answer does not come early.
        let timeout_ms = deadline_ns.map(|ns| ns.saturating_sub(self.router.now().boot_ns).div_ceil(1_000_000));
        let request = request(session, timeout_ms);
        let partition = request.partition;
        let outcome = self.router.routes.forward(leader, request);
        (
            RemoteWaitHandle { routes: Arc::clone(&self.router.routes), leader, partition, session, ended: false },
            outcome,
        )
    }
}

/// A wait at another node. Dropping this before the outcome has arrived ends the wait.
pub(crate) struct RemoteWaitHandle {
    routes: Arc<Routes>,
    leader: NodeNo,
    partition: PartitionId,
    session: u64,
    ended: bool,
}

impl RemoteWaitHandle {
    fn end(&self) {
        let kind = ForwardKind::Unwait { session: self.session };
        let request = Forward::new(self.partition, kind, Bytes::new(), 0);
        drop(self.routes.send(self.leader, request));
    }
}

impl Drop for RemoteWaitHandle {
    fn drop(&mut self) {
        if !self.ended {
            self.end();
        }
    }
}

/// The partition that a blocking command belongs to now, with the command as it has to be sent there. `None` if its
/// keys are in several partitions.
fn destination(router: &Router, batch: &[u8]) -> Option<(Arc<Partition>, Bytes)> {
    let (map, mut reader) = (router.routes.key_map(), BatchReader::new(batch));
    let BatchCommand { spec, args, .. } = reader.next_command().ok()??;
    let mut ids = key_positions(spec.keys, args).filter_map(|at| args.get(at)).map(|key| map.partition_of(key));
    let first = if map.is_single { PartitionId(0) } else { ids.next().filter(|first| ids.all(|id| id == *first))? };
    Some((Arc::clone(router.partition(first)), encoded_batch::with_scope(batch, map.scope()).ok()?))
}
