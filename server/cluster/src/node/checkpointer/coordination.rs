//! Coordinated checkpoints: all nodes save their replicas as of one transaction barrier, so that a crash of all of them
//! tears no distributed transaction (decision 0029).
//!
//! ```text
//! the node with SAVE or a save point --Probe--> each node: is it ready, and has it run transactions?
//!                    sets the barrier --Open---> opens its cut
//!                           lifts it --Write--> writes the checkpoint
//! ```
//! If that fails, a node saves its replicas one by one: a checkpoint that may be torn is better than none. A
//! [follow-up](super::follow_up) then tries again.

use super::{Checkpointer, Coverage, IN_PROGRESS, PEER_COMPLETE_TIMEOUT, PEER_START_TIMEOUT};
use crate::disks::CheckpointUrgency;
use crate::replicas::cut::{Cut, OPEN_TIMEOUT};
use crate::rpc::control::{CheckpointStep, ControlReply, ControlRequest};
use futures::FutureExt;
use futures::future::join_all;
use larder_base::clock;
use larder_base::ids::NodeNo;
use larder_engine::internal::transaction::has_applied_writes;
use larder_engine::node::CheckpointRequest;
use larder_keyspace::transactions::TransactionId;
use std::sync::Arc;
use std::time::Duration;

/// Nodes reach a save point together. Each lets those with lower numbers go first, by this much each.
const STAGGER: Duration = Duration::from_millis(200);
/// For how long a save point is postponed while it cannot be coordinated, and how often. Waiting for another node's
/// checkpoint is what keeps the nodes in phase.
const POSTPONEMENT_MS: u64 = 5_000;
const POSTPONEMENTS_MAX: u32 = 6;
const POSTPONEMENTS_WHILE_SAVING_MAX: u32 = 120;
/// The pause of a node that has failed to write its cut. Each of its attempts makes all nodes write.
const RETRY_MS: u64 = 60_000;
/// A client's request polls other nodes that are still saving.
const SAVING_POLL_PERIOD: Duration = Duration::from_millis(100);
const SAVING_POLLS_MAX: u32 = 600;
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// A cut is closed if no request to write it follows.
const CUT_TIMEOUT: Duration = Duration::from_secs(5);

/// A cut that waits for [`CheckpointStep::Write`].
pub(crate) struct PendingCut {
    barrier: TransactionId,
    pub cut: Cut,
    pub coverage: Coverage,
}

impl super::State {
    fn is_saving(&self) -> bool {
        self.stats.since_ms.is_some() || self.cut.is_some()
    }
}

/// The result of preparing a coordinated checkpoint.
pub(super) enum Coordination {
    /// The nodes have their cuts at this barrier.
    Prepared(TransactionId),
    /// No distributed transaction can be torn, or a write-ahead log protects them.
    Needless,
    /// A node is writing a checkpoint.
    Saving,
    /// A snapshot reader is busy, a replica is behind, or the barrier could not be set.
    Failed,
}

impl Checkpointer {
    /// Tries to coordinate the checkpoint of a save point. Returns whether this node has to write it on its own.
    pub(crate) async fn saves_alone(self: &Arc<Self>, is_urgent: bool) -> bool {
        if !self.may_tear() {
            return true;
        }
        let (tried_ms, (postponements, postponed_ms), has_failed) = {
            let state = self.state.lock();
            (state.tried_ms, state.postponed, state.stats.has_failed && state.held_at_cut.is_some())
        };
        let (is_served, now_ms) = (|| self.state.lock().tried_ms != tried_ms, clock::unix_ms());
        if now_ms.abs_diff(postponed_ms) < POSTPONEMENT_MS || has_failed && now_ms.abs_diff(tried_ms) < RETRY_MS {
            return false;
        }
        self.let_earlier_nodes_go_first().await;
        if is_served() {
            return false;
        }
        let postponements_max = match self.coordinate(is_urgent).await {
            Coordination::Prepared(barrier) => {
                // Each node reports its own failure.
                let _ = self.write_cuts(barrier, is_urgent, false).await;
                return false;
            }
            _ if is_served() => return false,
            Coordination::Needless => return true,
            Coordination::Saving => POSTPONEMENTS_WHILE_SAVING_MAX,
            Coordination::Failed => POSTPONEMENTS_MAX,
        };
        self.state.lock().postponed = (postponements + 1, clock::unix_ms());
        postponements >= postponements_max
    }

    pub(super) async fn let_earlier_nodes_go_first(&self) {
        let earlier = self.nodes().into_iter().filter(|no| *no < self.cluster.no()).count();
        tokio::time::sleep(STAGGER * earlier as u32).await;
    }

    /// Serves SAVE or BGSAVE as [`Checkpointer::serve`] does. `None` if the nodes have to save on their own.
    pub(crate) async fn serve_coordinated(
        self: &Arc<Self>,
        request: CheckpointRequest,
    ) -> Option<Result<bool, String>> {
        let wait = request == CheckpointRequest::Wait;
        // A client that has seen this node's checkpoint end cannot know of the others, so they cause no error.
        let is_saving_here = || self.state.lock().stats.since_ms.is_some();
        for _ in 0..SAVING_POLLS_MAX {
            return match self.coordinate(true).await {
                Coordination::Prepared(barrier) => {
                    Some(self.write_cuts(barrier, true, wait).await.map(|()| true).map_err(|why| format!("ERR {why}")))
                }
                Coordination::Saving if request == CheckpointRequest::Queue || !wait && !is_saving_here() => {
                    self.schedule();
                    Some(Ok(false))
                }
                Coordination::Saving if !is_saving_here() => {
                    tokio::time::sleep(SAVING_POLL_PERIOD).await;
                    continue;
                }
                Coordination::Saving => Some(Err(IN_PROGRESS.into())),
                Coordination::Needless | Coordination::Failed => None,
            };
        }
        None
    }

    /// Repeats a BGSAVE SCHEDULE in a moment, and so until the running checkpoints have ended.
    fn schedule(self: &Arc<Self>) {
        if !std::mem::replace(&mut self.state.lock().is_scheduled, true) {
            let this = Arc::clone(self);
            tokio::spawn(async move {
                tokio::time::sleep(SAVING_POLL_PERIOD).await;
                this.state.lock().is_scheduled = false;
                // Each node reports its own failure.
                let _ = this.serve(CheckpointRequest::Queue, true).await;
            });
        }
    }

    /// Has all nodes that respond open their cuts. If it `is_urgent`, throttled checkpoints give way.
    pub(super) async fn coordinate(self: &Arc<Self>, is_urgent: bool) -> Coordination {
        let nodes = match self.ready_nodes(is_urgent).await {
            Ok(nodes) => nodes,
            Err(obstacle) => return obstacle,
        };
        match self.open_cuts(nodes).await {
            Some(barrier) => Coordination::Prepared(barrier),
            // Another node may have been first.
            None => self.ready_nodes(false).await.err().unwrap_or(Coordination::Failed),
        }
    }

    /// The nodes that respond, if cuts are needed and all can open theirs.
    async fn ready_nodes(self: &Arc<Self>, is_urgent: bool) -> Result<Vec<NodeNo>, Coordination> {
        let asked = if self.may_tear() { self.nodes() } else { Vec::new() };
        let (mut nodes, mut is_needed, mut obstacle) = (Vec::new(), false, None);
        for (no, reply) in self.ask_all(asked, CheckpointStep::Probe { is_urgent }, PROBE_TIMEOUT).await {
            if let Some(ControlReply::CheckpointState { is_saving, is_busy, has_transacted }) = reply {
                is_needed |= has_transacted;
                obstacle =
                    is_saving.then_some(Coordination::Saving).or(obstacle).or(is_busy.then_some(Coordination::Failed));
                nodes.push(no);
            }
        }
        if is_needed { obstacle.map_or(Ok(nodes), Err) } else { Err(Coordination::Needless) }
    }

    /// Returns the barrier at which all of `nodes` have opened their cuts.
    async fn open_cuts(self: &Arc<Self>, nodes: Vec<NodeNo>) -> Option<TransactionId> {
        let (this, asked, (done, opened)) = (Arc::clone(self), nodes.clone(), tokio::sync::oneshot::channel());
        let open = move |barrier: TransactionId| {
            let step = CheckpointStep::Open { barrier: barrier.to_bytes() };
            async move { drop(done.send((barrier, this.ask_all(asked, step, OPEN_TIMEOUT).await))) }.boxed()
        };
        let has_held = self.cluster.forward.get()?.with_barrier(Box::new(open)).await;
        let (barrier, replies) = opened.await.ok()?;
        if has_held && replies.iter().all(|(_, reply)| *reply == Some(ControlReply::Accepted)) {
            return Some(barrier);
        }
        self.ask_all(nodes, CheckpointStep::Close { barrier: barrier.to_bytes() }, PROBE_TIMEOUT).await;
        None
    }

    /// Whether checkpoints that the nodes write on their own could have parts of transactions.
    pub(super) fn may_tear(&self) -> bool {
        let cluster = &self.cluster;
        !cluster.is_alone() && !cluster.routes().is_single_partition() && cluster.replicas().wal().is_none()
    }

    /// Has all nodes write their cuts. With `wait`, resolves when these are on disk.
    pub(super) async fn write_cuts(
        self: &Arc<Self>,
        barrier: TransactionId,
        is_urgent: bool,
        wait: bool,
    ) -> Result<(), String> {
        let step = CheckpointStep::Write { barrier: barrier.to_bytes(), is_urgent, wait };
        let replies = self.ask_all(self.nodes(), step, if wait { PEER_COMPLETE_TIMEOUT } else { PEER_START_TIMEOUT });
        replies.await.into_iter().try_for_each(|(no, reply)| self.result_of(no, reply))
    }

    pub(super) fn nodes(&self) -> Vec<NodeNo> {
        self.cluster.peers.connected().into_iter().chain([self.cluster.no()]).collect()
    }

    async fn ask_all(
        self: &Arc<Self>,
        nodes: Vec<NodeNo>,
        step: CheckpointStep,
        timeout: Duration,
    ) -> Vec<(NodeNo, Option<ControlReply>)> {
        let ask = |no| async move {
            match no == self.cluster.no() {
                true => (no, Some(self.serve_step(step).await)),
                false => (no, self.cluster.ask(no, &ControlRequest::Checkpoint(step), timeout).await),
            }
        };
        join_all(nodes.into_iter().map(ask)).await
    }

    /// Executes a step for the node that coordinates.
    pub(crate) async fn serve_step(self: &Arc<Self>, step: CheckpointStep) -> ControlReply {
        let result = match step {
            CheckpointStep::Probe { .. } if !self.may_tear() => Err("this node makes no cuts".to_owned()),
            CheckpointStep::Probe { is_urgent } => return self.probe(is_urgent).await,
            CheckpointStep::Open { barrier } => self.open(&barrier).await.ok_or("a replica is behind or busy".into()),
            CheckpointStep::Close { barrier } => {
                drop(self.take_cut(&barrier));
                Ok(())
            }
            CheckpointStep::Write { barrier, is_urgent, wait } => self.write(&barrier, is_urgent, wait).await,
        };
        result.map_or_else(ControlReply::Later, |()| ControlReply::Accepted)
    }

    async fn probe(&self, is_urgent: bool) -> ControlReply {
        if is_urgent {
            self.abort_throttled().await;
        }
        let is_saving = self.state.lock().is_saving();
        ControlReply::CheckpointState {
            is_saving,
            is_busy: self.cluster.routes().partitions().iter().any(|it| it.has_open_reader()),
            has_transacted: has_applied_writes()
                || self.node_stats.transactions_committed.get() > 0
                || self.node_stats.migrated_keys.get() > 0,
        }
    }

    async fn open(self: &Arc<Self>, barrier: &[u8]) -> Option<()> {
        // Another node may have coordinated a checkpoint since the probe.
        let barrier = TransactionId::from_bytes(barrier).filter(|_| !self.state.lock().is_saving())?;
        let coverage = self.coverage();
        let cut = self.cluster.replicas().open_cut(barrier).await?;
        let mut state = Some(self.state.lock()).filter(|state| !state.is_saving())?;
        state.cut = Some(PendingCut { barrier, cut, coverage });
        let this = Arc::clone(self);
        tokio::spawn(async move {
            tokio::time::sleep(CUT_TIMEOUT).await;
            drop(this.take_cut(&barrier.to_bytes()));
        });
        Some(())
    }

    fn take_cut(&self, barrier: &[u8]) -> Option<PendingCut> {
        self.state.lock().cut.take_if(|pending| pending.barrier.to_bytes() == barrier)
    }

    async fn write(self: &Arc<Self>, barrier: &[u8], is_urgent: bool, wait: bool) -> Result<(), String> {
        let cut = self.take_cut(barrier);
        if !is_urgent {
            if cut.is_some() && !self.save_points().is_empty() {
                self.begin(CheckpointUrgency::Gentle, cut)?;
            }
            return Ok(());
        }
        match self.begin(CheckpointUrgency::Fast, cut) {
            Ok(done) if wait => super::until_written(done).await,
            Err(IN_PROGRESS) => self.serve_peer(wait).await,
            begun => begun.map(drop).map_err(Into::into),
        }
    }
}
