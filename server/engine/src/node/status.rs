//! The state of the cluster as LARDER STATUS and the dashboard show it.

use super::load::{HotSpot, LoadReports};
use super::mirrors::MirrorStatus;
use super::replication::ReplicationSource;
use super::stats::DatabaseMemory;
use larder_base::feature_level::FeatureLevel;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// What LARDER STATUS shows beside the topology.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterStatus {
    /// Why this node is not ready; `None` where it is.
    pub unready: Option<String>,
    /// A problem that needs an operator's attention although the node is ready.
    pub trouble: Option<String>,
    /// Replicas that are being moved.
    pub moves: Vec<Move>,
    pub moving: Option<RebalanceProgress>,
    /// Repair state of the replicas of each unreachable node, by node number.
    pub repairs: BTreeMap<u32, Repair>,
    /// Scaling advice; `None` while nodes are unreachable or replicas are being moved.
    pub scaling: Option<Scaling>,
    /// The feature level of the cluster, once this node knows it.
    pub level: Option<FeatureLevel>,
    /// Whether the cluster is in single-partition mode.
    pub merged: bool,
    /// Whether automatic merging is disabled until an operator enables it.
    pub stay_spread: bool,
    /// Whether the cluster has outgrown single-partition mode, and is about to leave it by itself.
    pub spreads_soon: bool,
    /// Whether all partitions are being co-located on the same nodes, for single-partition mode.
    pub colocating: bool,

    /// The number of affinity groups in each partition that has any.
    pub groups: BTreeMap<u16, usize>,
    /// How many percent of a migration of keys are done, if one is planned.
    pub migration_percent: Option<u8>,
    /// The databases with a limit or a policy of their own.
    pub databases: Vec<DatabaseMemory>,
    /// The latest load report of each responsive node, by node number.
    pub loads: BTreeMap<u32, Load>,
    /// The memory of each partition, as far as it is known.
    pub partition_bytes: Vec<u64>,
    pub load_reports: LoadReports,
    pub hot_spots: Vec<HotSpot>,
    pub mirrors: Vec<MirrorStatus>,
    /// Partitions that have no majority, and the nodes of their replicas.
    pub stalled: BTreeMap<u16, Vec<u32>>,
    /// The nodes that are judged slow, and those that are cordoned, by number.
    pub slow: BTreeMap<u32, SlowNode>,
    pub cordoned: Vec<u32>,
    /// The nodes that have restarted, and lack some of their replicas. They may not have reported their load yet.
    pub recovering: Vec<u32>,
    /// The setting `replicas`; 0 if it is not known.
    pub replicas: u8,
    pub settings: SettingsStatus,
    /// Possible losses of writes that no operator has acknowledged.
    pub losses: u64,
    /// Whether these may have left parts of distributed transactions.
    pub may_have_partial_transactions: bool,
    /// `None` with a write-ahead log, and while a node does not report its checkpoint.
    pub recovery_point: Option<RecoveryPoint>,
    pub untouched: Option<Untouched>,
}

/// How a node began that knows of no change by a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Untouched {
    /// It founded the cluster from Redis's files.
    Loaded,
    /// It had no data.
    Empty,
}

/// The verdict on a node that keeps answering later than the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlowNode {
    pub cause: SlowCause,
    /// How late its answers were.
    pub delay_ms: u64,
    /// The Unix time of the verdict.
    pub since_ms: u64,
    /// Whether it answers in time again, but not yet for long enough.
    #[serde(rename = "recovering")]
    pub is_recovering: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SlowCause {
    Cpu,
    Network,
    Disk,
}

impl SlowCause {
    pub const ALL: [(Self, &str); 3] = [(Self::Cpu, "cpu"), (Self::Network, "network"), (Self::Disk, "disk")];
}

impl std::fmt::Display for SlowNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (cause, remedy) = match self.cause {
            SlowCause::Cpu => ("it waits for a CPU", "check its CPU limit, and what else runs on its machine"),
            SlowCause::Network => ("its network is slow or loses packets", "check its link"),
            SlowCause::Disk => ("its write-ahead log waits for the disk", "check that disk"),
        };
        match self.is_recovering {
            true => write!(f, "it was slow ({cause}), and gets its leaderships and read leases back if it stays well"),
            false => write!(
                f,
                "it is slow, since {cause}: its answers are {} ms late, so others lead and serve its reads; {remedy}",
                self.delay_ms
            ),
        }
    }
}

/// The state that a crash of all nodes would return to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryPoint {
    /// The age of the partition whose latest checkpoint is the oldest. `None` if no checkpoint would be loaded.
    pub age_seconds: Option<u64>,
}

/// A node's resource usage and status report.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Load {
    pub used_bytes: u64,
    /// Its memory limit or, without one, the memory of its machine. 0 if unknown.
    #[serde(rename = "room_bytes")]
    pub budget_bytes: u64,
    /// Its CPU utilization over the last 30 seconds.
    pub busy_percent: u64,
    #[serde(flatten)]
    pub report: NodeReport,
}

/// Status details that a node shares with its peers, for display to operators.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// The external server that the cluster replicates from through this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub follows: Option<ReplicationSource>,
    /// A problem with its disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trouble: Option<String>,
    /// Why its last checkpoint has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoint_failure: Option<String>,
    /// Whether that failure counts for `stop-writes-on-bgsave-error`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stops_writes: bool,
    /// Data on its disk that is not loaded, each with instructions for loading it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unloaded: Vec<String>,
    /// The highest database beyond its setting `databases` that has keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hidden_database: Option<u16>,
    /// Whether one of its Sentinel clients needs `sentinel-replica-role slave`, which is not set.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_replica_role: bool,
    /// What its cluster and Sentinel clients need, now or once the upgrade is finished.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub client_notes: Vec<String>,
    /// What is wrong with the TLS of its links, although it has a certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_warning: Option<String>,
    /// The commands that `rename-command` hides there, by their original names. `None` from version 0.5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renamed: Option<Vec<String>>,
    /// Its setting `maxmemory`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub maxmemory: Option<u64>,
    /// The forecast for the keys that it leads.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hit_forecast: Option<super::HitForecast>,
    #[serde(default, skip_serializing_if = "super::protection::ProtectionReport::is_empty")]
    pub protection: super::protection::ProtectionReport,
}

/// The repair state of an unreachable node's replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "kebab-case")]
pub enum Repair {
    /// They wait for the node: `repair-after` is 0, or an upgrade is under way.
    Never,
    /// The same, since there are too few other nodes.
    TooFewNodes,
    /// The same, since the others would be out of memory and refuse writes.
    #[serde(rename = "no-room")]
    NoMemory,
    /// They are rebuilt on other nodes after this time.
    Due { in_seconds: u64 },
    /// They are being rebuilt, or have been.
    Begun,
}

/// Advice on whether to add or remove nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scaling {
    pub nodes: usize,
    /// The recommended number of nodes.
    pub wanted: usize,
    /// The id of the node to remove, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remove: Option<String>,
    pub reason: String,
}

/// A replica that is being moved.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    pub partition: u16,
    /// The source node, if any.
    pub from: Option<u32>,
    /// The target node, if any.
    pub to: Option<u32>,
    /// Its size in memory, and the bytes transferred.
    #[serde(default)]
    pub bytes: u64,
    #[serde(default)]
    pub arrived: u64,
}

/// Overall progress of rebalancing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebalanceProgress {
    /// Replicas that remain to be moved.
    #[serde(rename = "copies")]
    pub replicas: usize,
    pub bytes_left: u64,
    /// Estimated time left; `None` while a replica waits for an unreachable node.
    pub seconds_left: Option<u64>,
}

/// The cluster-wide settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingsStatus {
    /// The values that were given, by name.
    pub values: BTreeMap<String, String>,
    /// By setting and node number, the values in files and flags that differ from those. For a setting without a value,
    /// the one that each node uses; null is the default.
    pub disagreements: BTreeMap<String, BTreeMap<u32, Option<String>>>,
    /// By node number, how the passwords and users in its files differ from the cluster's.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub file_warnings: BTreeMap<u32, Vec<String>>,
    /// The settings whose value is an earlier default, which the finish of an upgrade has stored.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept_defaults: Vec<String>,
    /// Until the upgrade is finished, the highest share of a node's limit that the next default policy would spare.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spared_percent: Option<u64>,
    /// While old and new credentials are both valid, the nodes that have yet to restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials_rollout: Option<Vec<u32>>,
}
