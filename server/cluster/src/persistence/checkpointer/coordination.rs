//! Coordinated checkpoints: all nodes save their replicas as of one transaction barrier, so that a crash of all of them
//! tears no distributed transaction (decision 0029).
//!
//! ```text
//! the node with SAVE or a save point --Probe--> each node: is it ready, and has it run transactions?
//!                    sets the barrier --Open---> opens its cut
//!                           lifts it --Write--> writes the checkpoint
//! ```
//! If that fails, a node saves its replicas one by one: a checkpoint that may be torn is better than none.

use super::{Checkpointer, Coverage, IN_PROGRESS, PEER_COMPLETE_TIMEOUT, PEER_START_TIMEOUT};
use crate::persistence::checkpoint::CheckpointUrgency;
use crate::persistence::cut::{Cut, OPEN_TIMEOUT};
use crate::rpc::control::{CheckpointStep, ControlReply, ControlRequest};
use futures::FutureExt;
use futures::future::join_all;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::NodeNo;
use larder_keyspace::transactions::TransactionId;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// A cut is closed if no request to write it follows.
const CUT_TIMEOUT: Duration = Duration::from_secs(5);

/// A cut that waits for [`CheckpointStep::Write`].
pub(super) struct PendingCut {
    pub barrier: TransactionId,
    pub cut: Cut,
    pub coverage: Coverage,
}

/// The result of preparing a coordinated checkpoint.
pub(super) enum Coordination {
    /// The nodes have their cuts at this barrier.
    Prepared(TransactionId),
    /// No distributed transaction can be torn, or a write-ahead log protects them.
    Needless,
    /// A node is busy, or the barrier could not be set.
    Failed,
}

impl Checkpointer {
    /// Has all nodes that respond open their cuts. If it `is_urgent`, throttled checkpoints give way.
    pub(super) async fn coordinate(self: &Arc<Self>, is_urgent: bool) -> Coordination {
        let cluster = &self.cluster;
        let Some(server) = cluster.forward.get().filter(|_| self.may_tear()) else { return Coordination::Needless };
        let (mut nodes, mut is_needed, mut is_ready) = (Vec::new(), false, true);
        for (no, reply) in self.ask_all(self.nodes(), CheckpointStep::Probe { is_urgent }, PROBE_TIMEOUT).await {
            if let Some(ControlReply::CheckpointState { is_busy, has_transacted }) = reply {
                (is_needed, is_ready) = (is_needed || has_transacted, is_ready && !is_busy);
                nodes.push(no);
            }
        }
        if !is_needed || !is_ready {
            return if is_needed { Coordination::Failed } else { Coordination::Needless };
        }
        let (this, (done, opened)) = (Arc::clone(self), tokio::sync::oneshot::channel());
        let open = move |barrier: TransactionId| {
            let step = CheckpointStep::Open { barrier: barrier.to_bytes() };
            async move { drop(done.send(this.ask_all(nodes, step, OPEN_TIMEOUT).await)) }.boxed()
        };
        match (server.with_barrier(Box::new(open)).await, opened.await) {
            (Some(barrier), Ok(replies)) if replies.iter().all(|(_, it)| *it == Some(ControlReply::Accepted)) => {
                Coordination::Prepared(barrier)
            }
            _ => Coordination::Failed,
        }
    }

    /// Whether checkpoints that the nodes write on their own could have parts of transactions.
    pub(super) fn may_tear(&self) -> bool {
        let cluster = &self.cluster;
        !cluster.is_alone()
            && !cluster.routes().is_merged()
            && cluster.replicas().wal().is_none()
            && cluster.state().level >= FeatureLevel::DISTRIBUTED_TRANSACTIONS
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

    fn nodes(&self) -> Vec<NodeNo> {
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
            CheckpointStep::Write { barrier, is_urgent, wait } => self.write(&barrier, is_urgent, wait).await,
        };
        result.map_or_else(ControlReply::Later, |()| ControlReply::Accepted)
    }

    async fn probe(&self, is_urgent: bool) -> ControlReply {
        if is_urgent {
            self.abort_throttled().await;
            self.state.lock().cut = None;
        }
        let is_saving = self.state.lock().stats.since_ms.is_some();
        ControlReply::CheckpointState {
            is_busy: is_saving || self.cluster.routes().partitions().iter().any(|it| it.has_open_reader()),
            has_transacted: self.node_stats.transactions_committed.load(Ordering::Relaxed) > 0,
        }
    }

    async fn open(self: &Arc<Self>, barrier: &[u8]) -> Option<()> {
        // Another node may have coordinated a checkpoint since the probe.
        let is_free = |state: &super::State| state.stats.since_ms.is_none() && state.cut.is_none();
        let barrier = TransactionId::from_bytes(barrier).filter(|_| is_free(&self.state.lock()))?;
        let coverage = self.coverage();
        let cut = self.cluster.replicas().open_cut(barrier).await?;
        let mut state = Some(self.state.lock()).filter(|state| is_free(state))?;
        state.cut = Some(PendingCut { barrier, cut, coverage });
        let this = Arc::clone(self);
        tokio::spawn(async move {
            tokio::time::sleep(CUT_TIMEOUT).await;
            this.state.lock().cut.take_if(|pending| pending.barrier == barrier);
        });
        Some(())
    }

    async fn write(self: &Arc<Self>, barrier: &[u8], is_urgent: bool, wait: bool) -> Result<(), String> {
        let barrier = TransactionId::from_bytes(barrier);
        let cut = self.state.lock().cut.take_if(|pending| Some(pending.barrier) == barrier);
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
