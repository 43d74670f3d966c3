//! Refuses writes that could not be made as durable as promised. Reads go on.
//!
//! This applies while a new generation has too few voters, and while too many disks are too full for the write-ahead
//! log. An entry appended then would hold up the heartbeats behind it, and with them the lease.

use crate::partition::min_replicas::Verdict;
use crate::partition::{Partition, Refusal};
use crate::raft::GroupHost;
use crate::raft::network::GroupRaft;
use larder_base::ids::{NodeNo, ReplicaId};
use larder_base::planted::{Bug, planted};
use larder_engine::exec::encoded_batch::BatchReader;
use larder_engine::internal::transaction::Intent;
use larder_engine::spec::table::FIRST_INTERNAL_ID;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{AsyncRuntime, Instant};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The other nodes whose last acknowledgement said that their disk is full.
#[derive(Default)]
pub struct FullDisks {
    nodes: Mutex<BTreeSet<NodeNo>>,
    has_any: AtomicBool,
}

impl FullDisks {
    #[inline]
    pub(crate) fn note(&self, node: NodeNo, is_full: bool) {
        if is_full || self.has_any.load(Ordering::Relaxed) {
            let mut nodes = self.nodes.lock();
            _ = if is_full { nodes.insert(node) } else { nodes.remove(&node) };
            self.has_any.store(!nodes.is_empty(), Ordering::Relaxed);
        }
    }

    pub(crate) fn nodes(&self) -> BTreeSet<NodeNo> {
        self.nodes.lock().clone()
    }
}

impl GroupHost {
    /// Whether this node's disk lacks the space for `bytes` of writes.
    pub(crate) fn lacks_disk_space(&self, bytes: usize) -> bool {
        self.wal.get().is_some_and(|wal| wal.is_full() || !wal.has_space_for(bytes))
    }

    /// Whether the voters with free disk space are short of a majority. `is_full` says whether this node's disk is
    /// full.
    pub(crate) fn lacks_disks<RT: AsyncRuntime>(&self, raft: &GroupRaft<RT>, is_full: bool) -> bool {
        if !is_full && !self.full_disks.has_any.load(Ordering::Relaxed) {
            return false;
        }
        let (full, metrics) = (self.full_disks.nodes(), raft.server_metrics());
        let metrics = metrics.borrow_watched();
        let has_room =
            |id: &&u64| if **id == metrics.id { !is_full } else { !full.contains(&ReplicaId::unpack(**id).node) };
        let configs = metrics.membership_config.membership().joint_config();
        configs.iter().any(|voters| voters.iter().filter(has_room).count() <= voters.len() / 2)
    }
}

/// The reason, if any, why `bytes` of writes must not enter the log now.
///
/// A merge or split (`is_order`) passes while the group is rebuilt: its new voters need a checkpoint, which their nodes
/// cannot write in most stages of one.
pub(crate) fn refusal<RT: AsyncRuntime>(
    host: &GroupHost,
    raft: &GroupRaft<RT>,
    partition: &Partition,
    bytes: usize,
    is_order: bool,
) -> Option<Refusal> {
    // This comes first, because a full disk still lets transactions end.
    if partition.is_rebuilding() && !is_order && !planted(Bug::SoleSurvivorAcknowledges) {
        return Some(Refusal::NotLeader(None));
    }
    let is_full = host.lacks_disk_space(bytes);
    if host.lacks_disks::<RT>(raft, is_full) || is_full && host.wal.get().is_some_and(|log| !log.is_full()) {
        return Some(Refusal::DiskFull);
    }
    // A leader whose own disk is full is about to hand over.
    is_full.then_some(Refusal::NotLeader(None))
}

/// The reason, if any, why `min-replicas-to-write` forbids clients to write now. This term was first checked `led` ago.
pub(crate) fn too_few_followers<RT: AsyncRuntime>(
    host: &GroupHost,
    raft: &GroupRaft<RT>,
    led: Duration,
) -> Option<Refusal> {
    let lags: Vec<Option<Duration>> = {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        let lag = |id| metrics.heartbeat.as_ref()?.get(&id).copied().flatten().map(|at| at.elapsed());
        metrics.membership_config.membership().voter_ids().filter(|id| *id != metrics.id).map(lag).collect()
    };
    match host.budget.min_replicas.verdict(&lags, led) {
        Verdict::Enough => None,
        Verdict::TooFew => Some(Refusal::TooFewReplicas),
        Verdict::Undecided => Some(Refusal::NotLeader(None)),
    }
}

/// Whether an encoded batch of commands may change anything. The node's own mutations count only `with_internal`.
pub fn writes(batch: &[u8], with_internal: bool) -> bool {
    let mut reader = BatchReader::new(batch);
    while let Ok(Some(command)) = reader.next_command() {
        let spec = command.spec;
        let is_clients =
            spec.id < FIRST_INTERNAL_ID || Intent::of(spec, command.args).is_some_and(|intent| intent.writes);
        if spec.needs_durability() && (with_internal || is_clients) {
            return true;
        }
    }
    false
}
