//! Whether the coordinators and the leaders that locks depend on are alive. Probes are short questions to their nodes.
//!
//! A node that leaves a probe unanswered counts as silent until that request ends. Further probes of it fail at once,
//! or the transactions on a hot key would each wait for it in turn. A wrong suspicion only aborts attempts.

use bytes::Bytes;
use larder_base::env::Env;
use larder_base::ids::{NodeNo, PartitionId};
use larder_base::planted::{Bug, planted};
use larder_cluster::routing::routes::{Forward, ForwardKind, Routes};
use larder_engine::internal::transaction::claims::Access;
use larder_keyspace::transactions::TransactionId;
use larder_replication::partition::check::is_quarantined;
use larder_replication::partition::{Partition, SubBatchOutcome};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
/// How long after executing a step a partition is presumed to still have a majority.
const RESPONSIVE_NS: u64 = 100_000_000;

/// How often a waiting request or a lock is checked.
pub(crate) const CHECK_PERIOD: Duration = Duration::from_millis(250);

pub(crate) struct Liveness {
    routes: Arc<Routes>,
    env: Env,
    incarnation: u64,
    last_number: AtomicU64,
    /// This node's active attempts by number, each with the boot time until which recovery must not resolve it.
    active: Mutex<BTreeMap<u64, u64>>,
    /// For each partition, the boot time until which it counts as [responsive](Self::is_responsive).
    responsive: Vec<AtomicU64>,
    /// The nodes with an overdue probe.
    silent: Arc<Mutex<BTreeSet<NodeNo>>>,
}

impl Liveness {
    pub fn new(env: Env, routes: Arc<Routes>, seed: u64) -> Self {
        Self {
            incarnation: env.unix_ms() << 20 | larder_base::random::mix(seed) >> 44,
            last_number: AtomicU64::new(0),
            active: Mutex::default(),
            responsive: routes.partitions().side_table(),
            silent: Arc::default(),
            routes,
            env,
        }
    }

    /// The id of a new attempt, which is active until [`Self::end_attempt`].
    pub(crate) fn begin_attempt(&self) -> TransactionId {
        let number = self.last_number.fetch_add(1, Relaxed) + 1;
        self.active.lock().insert(number, u64::MAX);
        TransactionId { node: self.routes.me(), incarnation: self.incarnation, number }
    }

    /// Lets an attempt count as active only until this boot time.
    pub(crate) fn limit_attempt(&self, id: TransactionId, until_ns: u64) {
        self.active.lock().insert(id.number, until_ns);
    }

    pub(crate) fn end_attempt(&self, id: TransactionId) {
        self.active.lock().remove(&id.number);
    }

    /// Whether this node is the coordinator of a transaction, and is still working on it.
    pub fn is_active(&self, id: TransactionId) -> bool {
        let until_ns = self.active.lock().get(&id.number).copied();
        id.incarnation == self.incarnation && until_ns.is_some_and(|until_ns| (self.env.boot_ns)() < until_ns)
    }

    /// Asks the coordinator of a transaction whether it is still working on it.
    pub(crate) async fn is_coordinated(&self, partition: PartitionId, id: TransactionId) -> bool {
        if id.node == self.routes.me() {
            self.is_active(id)
        } else {
            self.agrees(id.node, partition, ForwardKind::IsActive { id }).await
        }
    }

    /// Resolves once a sub-batch in the lock queue is a PREPARE whose coordinator is gone. Otherwise each of that
    /// node's transactions would get the lock in turn, and hold it until it is resolved.
    pub(crate) async fn until_abandoned(&self, partition: PartitionId, batch: &[u8]) {
        let Access::Acquires(id) = Access::of(batch) else { return std::future::pending().await };
        loop {
            (self.env.sleep)(CHECK_PERIOD).await;
            if !self.is_coordinated(partition, id).await {
                return;
            }
        }
    }

    /// Whether the local replica leads, with a majority if it needs one.
    pub(crate) fn has_lease(&self, partition: &Partition) -> bool {
        partition.leads() && partition.may_answer_alone((self.env.boot_ns)())
    }

    /// Whether the local replica [has its lease](Self::has_lease) and [takes steps](takes_steps).
    pub(crate) fn serves(&self, partition: &Partition) -> bool {
        self.has_lease(partition) && takes_steps(partition)
    }

    /// Resolves once a partition has twice in a row had no leader that [serves](Self::serves) it. A coordinator must
    /// not keep locks elsewhere while it waits for that one.
    pub(crate) async fn until_leaderless(&self, partition: &Partition) -> PartitionId {
        let mut failures = 0;
        while failures < 2 {
            (self.env.sleep)(CHECK_PERIOD).await;
            let is_led = self.serves(partition)
                || match self.routes.leader_elsewhere(partition, partition.role()) {
                    Some(leader) => self.agrees(leader, partition.id(), ForwardKind::HasLease).await,
                    None => false,
                };
            failures = if is_led { 0 } else { failures + 1 };
        }
        partition.id()
    }

    /// Whether a partition recently had a majority, and so needs no probe. Otherwise it gets a PREPARE before its
    /// COMMIT, since an unanswered COMMIT keeps the keys of all other partitions locked.
    pub fn is_responsive(&self, id: PartitionId, now_ns: u64) -> bool {
        let partition = self.routes.partitions().by_id(id);
        now_ns < self.responsive[id.index()].load(Relaxed)
            || partition.leads() && partition.may_answer_alone(now_ns) && takes_steps(partition)
            || planted(Bug::CommitPartitionIsNotProbed)
    }

    /// Notes that a partition has executed a step that was sent at this boot time.
    pub(crate) fn note_responsive(&self, id: PartitionId, sent_ns: u64) {
        self.responsive[id.index()].fetch_max(sent_ns + RESPONSIVE_NS, Relaxed);
    }

    /// The answer of a node, or `None` if it is silent.
    pub async fn probe(&self, node: NodeNo, partition: PartitionId, question: ForwardKind) -> Option<SubBatchOutcome> {
        if self.silent.lock().contains(&node) {
            return None;
        }
        let mut asked = self.routes.forward(node, Forward::new(partition, question, Bytes::new(), 0));
        let answer = self.env.timeout(ANSWER_TIMEOUT, &mut asked).await;
        if answer.is_none() && self.silent.lock().insert(node) {
            let silent = Arc::clone(&self.silent);
            (self.env.spawn)(Box::pin(async move {
                drop(asked.await);
                silent.lock().remove(&node);
            }));
        }
        answer
    }

    /// Whether a node answers a question with yes, and in time.
    pub(crate) async fn agrees(&self, node: NodeNo, partition: PartitionId, question: ForwardKind) -> bool {
        matches!(self.probe(node, partition, question).await, Some(SubBatchOutcome::Applied(_)))
    }
}

/// Whether a leader answers the steps of transactions. It does not during a quarantine, nor while its new generation
/// has too few voters.
fn takes_steps(partition: &Partition) -> bool {
    !is_quarantined(partition) && !partition.is_rebuilding()
}
