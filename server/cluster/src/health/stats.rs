//! Node stats: the memory use, CPU load and replica sizes that nodes exchange. They let any node estimate the cost and
//! progress of rebalancing, and give scaling advice.

use crate::member::Member;
use crate::node::ClusterNode;
use crate::rpc::control::{ControlReply, ControlRequest};
use futures::future::join_all;
use larder_base::clock;
use larder_base::ids::{NodeNo, PartitionId};
use larder_engine::node::load::LoadReport;
use larder_engine::node::{Load, NodeReport, RecoveryPoint};
use larder_metadata::MetadataState;
use larder_replication::partition::Role;
use openraft::AsyncRuntime;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Interval at which nodes poll each other's stats.
const PERIOD: Duration = Duration::from_secs(2);
const TIMEOUT: Duration = Duration::from_secs(1);
/// Window of the moving average of CPU load, in periods.
const LOAD_PERIODS: u64 = 15;

/// The stats of one node. Sizes are bytes in memory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerStats {
    pub used_bytes: u64,
    /// The memory budget: the node's limit, or the machine's memory if it has none. 0 if unknown.
    #[serde(rename = "room_bytes")]
    pub budget_bytes: u64,
    /// Whether the node evicts to free memory.
    pub evicts: bool,
    /// Idle time of the next item to be evicted. `None` if the node is not near its limit, or does not evict by LRU.
    pub unused_seconds: Option<u64>,
    /// CPU utilization.
    pub busy_percent: u64,
    /// Size of each partition that the node holds.
    pub held: BTreeMap<u16, u64>,
    /// The part of `held` that cannot be evicted, such as keys without a TTL under a `volatile` policy. Only a node
    /// that evicts reports it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub unevictable: BTreeMap<u16, u64>,
    /// Bytes received so far of each incoming snapshot.
    pub arriving: BTreeMap<u16, u64>,
    /// Rate of incoming snapshots in bytes per second; 0 if the node has not received a large one recently.
    pub speed: u64,
    /// When each partition in the node's checkpoint was saved. Version 0.3 does not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub saved_ms: Option<BTreeMap<u16, u64>>,
    #[serde(default)]
    #[serde(rename = "news")]
    pub report: NodeReport,
    #[serde(default, skip_serializing_if = "LoadReport::is_idle")]
    pub load_report: LoadReport,
}

impl PeerStats {
    /// The subset that is shown to operators.
    pub fn load(&self) -> Load {
        let Self { used_bytes, budget_bytes, busy_percent, .. } = *self;
        Load { used_bytes, budget_bytes, busy_percent, report: self.report.clone() }
    }
}

/// The stats of all nodes that answer.
pub type AllStats = BTreeMap<NodeNo, PeerStats>;

impl<RT: AsyncRuntime> Member<RT> {
    /// The stats of this node.
    pub(crate) fn stats(&self) -> PeerStats {
        let mut stats = PeerStats {
            used_bytes: self.budget.used_bytes() as u64,
            budget_bytes: match self.budget.limit_bytes() as u64 {
                0 => self.machine_bytes,
                limit => limit,
            },
            evicts: self.budget.limit_bytes() > 0 && self.budget.may_be_freed(),
            busy_percent: self.busy_average.load(Ordering::Relaxed) / 100,
            saved_ms: Some(self.replicas.retention.saved_ms()),
            report: self.report.lock().clone(),
            load_report: self.load.lock().clone(),
            ..PeerStats::default()
        };
        for partition in self.routes.partitions().iter().filter(|one| !one.is_absent() && one.role() != Role::Absent) {
            stats.held.insert(partition.id().0, partition.memory_bytes() as u64);
            let unevictable = stats.evicts.then(|| partition.unevictable_bytes()).flatten().filter(|bytes| *bytes > 0);
            stats.unevictable.extend(unevictable.map(|bytes| (partition.id().0, bytes as u64)));
        }
        for group in self.replicas.groups() {
            let (bytes, speed) = group.arrivals();
            stats.arriving.extend(bytes.map(|bytes| (group.partition().id().0, bytes)));
            stats.speed = stats.speed.max(speed);
        }
        let is_full = stats.used_bytes > stats.budget_bytes / 10 * 9;
        if stats.evicts && is_full {
            let now = (self.env.tick)();
            let unused = self.routes.partitions().iter().filter_map(|partition| partition.unused(now));
            stats.unused_seconds = unused.max().map(|time| time.as_secs());
        }
        stats
    }

    /// Sets the status that other nodes show for this one.
    pub fn set_report(&self, report: NodeReport) {
        *self.report.lock() = report;
    }

    /// The latest stats of all nodes that answer.
    pub(crate) fn all_stats(&self) -> AllStats {
        let mut all = self.others.lock().clone();
        all.insert(self.me.node, self.stats());
        all
    }
}

/// Polls the stats of the other nodes for the life of this node.
pub(crate) async fn run(node: Arc<ClusterNode>) {
    let cores = larder_base::cpus::count() as u64;
    let mut before = (clock::boot_ns(), cpu_ns());
    loop {
        clock::next_timer_tick(PERIOD).await;
        let now = (clock::boot_ns(), cpu_ns());
        let busy = 100 * now.1.saturating_sub(before.1) / (now.0.saturating_sub(before.0) * cores).max(1);
        before = now;
        // Stored in hundredths of a percent, so that small changes are not rounded away.
        let average = &node.member.busy_average;
        let old = average.load(Ordering::Relaxed);
        let new = (old * (LOAD_PERIODS - 1) + 100 * busy) / LOAD_PERIODS;
        average.store(new, Ordering::Relaxed);
        node.poll_stats().await;
    }
}

impl ClusterNode {
    /// Fetches the stats of the other nodes.
    pub async fn poll_stats(&self) {
        let state = self.metadata.state();
        let others = ask(self, &state).await;
        *self.member.others.lock() = others;
    }
}

async fn ask(node: &ClusterNode, state: &MetadataState) -> AllStats {
    let others = state.nodes.keys().filter(|no| **no != node.no() && node.peers.is_connected(**no));
    let asked = others.map(|no| async move {
        match node.ask(*no, &ControlRequest::PeerStats, TIMEOUT).await {
            Some(ControlReply::PeerStats(stats)) => Some((*no, *stats)),
            _ => None,
        }
    });
    join_all(asked).await.into_iter().flatten().collect()
}

/// CPU time consumed by this process.
pub(crate) fn cpu_ns() -> u64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// The size of a partition: the largest that any node reports.
pub fn partition_bytes(all: &AllStats, partition: PartitionId) -> u64 {
    all.values().filter_map(|stats| stats.held.get(&partition.0).copied()).max().unwrap_or(0)
}

/// The part of a partition's size that cannot be evicted.
pub fn unevictable_bytes(all: &AllStats, partition: PartitionId) -> u64 {
    all.values().filter_map(|stats| stats.unevictable.get(&partition.0).copied()).max().unwrap_or(0)
}

/// What a crash of all nodes without a write-ahead log would return to. `None` if that depends on a member that does
/// not report. A partition that is in no checkpoint is new: its keys are in the sections of those that they came from.
pub fn recovery_point(state: &MetadataState, all: &AllStats, now_ms: u64) -> Option<RecoveryPoint> {
    let members = || state.nodes.values().filter(|node| !node.state.is_gone());
    if state.tolerates_loss() && members().count() > 1 {
        return Some(RecoveryPoint { age_seconds: None });
    }
    let (mut latest, mut is_known) = (BTreeMap::new(), true);
    for node in members() {
        let saved = all.get(&node.no).and_then(|stats| stats.saved_ms.as_ref());
        is_known &= saved.is_some();
        for (partition, saved_ms) in saved.into_iter().flatten() {
            let known: &mut u64 = latest.entry(*partition).or_default();
            *known = (*known).max(*saved_ms);
        }
    }
    let age_seconds = latest.values().min().map(|saved_ms| now_ms.saturating_sub(*saved_ms) / 1000);
    (is_known || latest.len() >= state.partitions.len()).then_some(RecoveryPoint { age_seconds })
}
