//! Lets the connections of other nodes wait here.

use super::Waits;
use super::followers::FollowerQuery;
use crate::batch::{EncodedBatch, RemoteSession};
use crate::replies::unreadable;
use bytes::Bytes;
use larder_base::ids::{NodeNo, PartitionId};
use larder_cluster::routing::routes::{Forward, ForwardKind};
use larder_engine::spec::blocking::WaitFor;
use larder_replication::partition::{BlockedCommand, NodeProbe, Partition, Refusal, SubBatchOutcome, WaitStart};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::Notify;

/// Waits of other nodes' connections at this node, with the signal that ends each.
#[derive(Default)]
pub(crate) struct RemoteWaits {
    open: Mutex<HashMap<RemoteSession, Arc<Notify>>>,
}

/// An entry of [`RemoteWaits`], which is removed when this is dropped.
struct RemoteWait<'a> {
    all: &'a RemoteWaits,
    who: RemoteSession,
    end: Arc<Notify>,
}

impl RemoteWaits {
    fn open(&self, who: RemoteSession) -> RemoteWait<'_> {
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

impl Waits {
    /// Tries a blocking command for another node's connection, and lets it wait here. The wait is registered before
    /// anything is awaited, so that a request to end it, which comes later, finds it.
    pub(crate) async fn serve_wait(
        &self,
        partition: &Arc<Partition>,
        who: RemoteSession,
        batch: &EncodedBatch,
        timeout_ms: Option<u64>,
    ) -> SubBatchOutcome {
        let deadline_ns = timeout_ms.and_then(|ms| self.router.deadline_ns(WaitFor::Ms(ms)));
        if batch.denyoom && !self.router.has_memory_for(partition, batch) {
            return SubBatchOutcome::Refused(Refusal::OutOfMemory);
        }
        let Ok(Some(mut wanted)) = BlockedCommand::read(batch.bytes.clone()) else {
            return unreadable(batch.count, "a command that does not wait is to wait");
        };
        wanted.came_from(who.node, self.asking(who.node, partition.id()));
        let open = self.remote.open(who);
        match self.begin_wait(partition, &mut wanted).await {
            WaitStart::Later => SubBatchOutcome::Refused(Refusal::Unreachable),
            WaitStart::Done(replies) => SubBatchOutcome::Applied(replies),
            WaitStart::Refused(refusal) => SubBatchOutcome::Refused(refusal),
            WaitStart::Waits(ticket) => ticket.outcome(self.router.env.until(deadline_ns), open.end.notified()).await.0,
        }
    }

    /// A liveness probe for a node. Every version answers a request to end a wait, even an unknown wait.
    fn asking(&self, node: NodeNo, partition: PartitionId) -> NodeProbe {
        let routes = Arc::clone(&self.router.routes);
        Arc::new(move || {
            let request = Forward::new(partition, ForwardKind::Unwait { session: u64::MAX }, Bytes::new(), 0);
            let answer = routes.forward(node, request);
            let is_none = |outcome: &_| {
                matches!(outcome, SubBatchOutcome::Uncertain | SubBatchOutcome::Refused(Refusal::Unreachable))
            };
            Box::pin(async move { !is_none(&answer.await) })
        })
    }

    /// Answers WAIT for a connection of another node.
    pub(crate) async fn serve_replicas(
        &self,
        partition: &Partition,
        who: RemoteSession,
        replicas: u32,
        timeout_ms: Option<u64>,
    ) -> SubBatchOutcome {
        let query =
            FollowerQuery { replicas, deadline_ns: timeout_ms.and_then(|ms| self.router.deadline_ns(WaitFor::Ms(ms))) };
        let open = self.remote.open(who);
        tokio::select! {
            biased;
            outcome = self.count_here(partition, query) => outcome,
            () = open.end.notified() => self.count_here(partition, FollowerQuery { replicas: 0, ..query }).await,
        }
    }

    /// Ends a wait of another node's connection.
    pub(crate) fn end_remote_wait(&self, who: RemoteSession) {
        if let Some(end) = self.remote.open.lock().get(&who) {
            end.notify_one();
        }
    }

    /// Ends all waits of connections of `node`, since the link to it is lost and replies cannot reach it. If a command
    /// is just being served, that node does not know its outcome.
    pub fn drop_waits_of(&self, node: NodeNo) {
        for (_, end) in self.remote.open.lock().iter().filter(|(who, _)| who.node == node) {
            end.notify_one();
        }
    }
}
