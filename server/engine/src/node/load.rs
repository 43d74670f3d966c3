//! The load of partitions, as their leaders report it.

use larder_base::ids::{NodeNo, PartitionId};
use larder_protocol::Slot;
use larder_telemetry::{KeyName, Traffic};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The reports of all nodes that answer.
pub type LoadReports = BTreeMap<NodeNo, LoadReport>;

/// A node's last measurement. That of an idle node is the default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LoadReport {
    /// The utilization of the cores that it may use.
    pub cpu_percent: u64,
    /// The commands of its own clients since the measurement before.
    pub traffic: Traffic,
    /// Whether a command of the last day needed keys of several slots.
    pub has_cross_slot_commands: bool,
    /// The partitions that it leads, without idle ones.
    pub partitions: BTreeMap<u16, PartitionLoad>,
}

impl LoadReport {
    pub fn is_idle(&self) -> bool {
        *self == Self::default()
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PartitionLoad {
    /// The load in relation to what one partition can serve.
    pub percent: u64,
    /// Whether the limit is the node's CPU, rather than the partition's lock.
    pub is_cpu_bound: bool,
    pub saturated_seconds: u64,
    /// Where the time goes, if it is saturated.
    pub cause: Option<Cause>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// Many slots. Those from this one on take about half of the time.
    Slots(Slot),
    /// Several affinity groups. These take about half of the time.
    Groups(Vec<String>),
    Key(KeyName),
    /// The keys that share a slot with this one.
    Slot(KeyName),
    Group(String),
    /// A command that declares no key.
    Command(String),
    /// Distributed transactions, expiry or eviction.
    Internal,
}

/// Why a partition whose load is divisible does not split.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Obstacle {
    /// By `split-after 0`.
    Disabled,
    KeysStayMerged,
    /// Many commands in single-partition mode would become distributed transactions.
    CrossSlotCommands,
    /// The leader's CPU is taken by its own clients, whose commands it would have to forward.
    Connections,
    NoSpareCpu,
    TooManySplits,
    /// A split is overdue: the cluster is not steady, or the last attempt was undone.
    Postponed,
}

/// A saturated partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HotSpot {
    pub partition: PartitionId,
    pub leader: NodeNo,
    pub seconds: u64,
    pub cause: Cause,
    pub obstacle: Option<Obstacle>,
}
