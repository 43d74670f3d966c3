//! Node stats: the memory use, CPU load and replica sizes that nodes exchange. They let any node estimate the cost and
//! progress of rebalancing, and give scaling advice.

use larder_base::ids::{NodeNo, PartitionId};
use larder_engine::node::load::LoadReport;
use larder_engine::node::{Load, NodeReport, RecoveryPoint};
use larder_metadata::MetadataState;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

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
    /// During an upgrade, the share of its limit that the next default policy would spare.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spared_percent: Option<u64>,
    /// Bytes received so far of each incoming snapshot.
    pub arriving: BTreeMap<u16, u64>,
    /// Rate of incoming snapshots in bytes per second; 0 if the node has not received a large one recently.
    pub speed: u64,
    /// When each partition in the node's checkpoint was saved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub saved_ms: Option<BTreeMap<u16, u64>>,
    #[serde(default)]
    #[serde(rename = "news")]
    pub report: NodeReport,
    #[serde(default, skip_serializing_if = "LoadReport::is_idle")]
    pub load_report: LoadReport,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link_security: Option<LinkSecurity>,
}

/// What a node reports of its links.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkSecurity {
    /// Whether it has a certificate and no `tls-cluster`.
    pub follows_record: bool,
    /// Whether it dials over TLS, and has such a link to every other member.
    pub is_encrypted: bool,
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
