//! Probes: short questions to other nodes, on whose answers locks depend.
//!
//! A node that leaves a probe unanswered counts as silent until that request ends. Further probes of it fail at once,
//! or the transactions on a hot key would each wait for it in turn. A wrong suspicion only aborts attempts.

use crate::Dispatcher;
use bytes::Bytes;
use larder_base::ids::{NodeNo, PartitionId};
use larder_base::planted::{Bug, planted};
use larder_cluster::routing::routes::{Forward, ForwardKind};
use larder_replication::partition::SubBatchOutcome;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
/// For how long a step that a partition has executed counts as a sign of its majority.
const RESPONSIVE_NS: u64 = 100_000_000;

impl Dispatcher {
    /// Whether a partition has just had a majority, so that it needs no probe. If not, a PREPARE probes it before it
    /// gets a COMMIT: an unanswered COMMIT keeps the keys of all other partitions locked.
    pub fn is_responsive(&self, id: PartitionId, now_ns: u64) -> bool {
        let partition = self.partition(id);
        now_ns < self.coordinator.responsive[id.index()].load(Relaxed)
            || partition.leads() && partition.may_answer_alone(now_ns)
            || planted(Bug::CommitPartitionIsNotProbed)
    }

    /// Notes that a partition has executed a step that was sent at this boot time.
    pub fn note_responsive(&self, id: PartitionId, sent_ns: u64) {
        self.coordinator.responsive[id.index()].fetch_max(sent_ns + RESPONSIVE_NS, Relaxed);
    }

    /// The answer of a node, or `None` if it is silent.
    pub async fn probe(&self, node: NodeNo, partition: PartitionId, question: ForwardKind) -> Option<SubBatchOutcome> {
        if self.coordinator.silent.lock().contains(&node) {
            return None;
        }
        let mut asked = self.routes.forward(node, Forward::new(partition, question, Bytes::new(), 0));
        let answer = self.env.timeout(ANSWER_TIMEOUT, &mut asked).await;
        if answer.is_none() && self.coordinator.silent.lock().insert(node) {
            let this = self.this.clone();
            (self.env.spawn)(Box::pin(async move {
                drop(asked.await);
                this.upgrade().inspect(|this| _ = this.coordinator.silent.lock().remove(&node));
            }));
        }
        answer?.ok()
    }

    /// Whether a node answers a question with yes, and in time.
    pub async fn agrees(&self, node: NodeNo, partition: PartitionId, question: ForwardKind) -> bool {
        matches!(self.probe(node, partition, question).await, Some(SubBatchOutcome::Applied(_)))
    }
}
