//! What a cluster does and what has happened in it, as LARDER STATUS, LARDER EVENTS and the dashboard show it.

use super::indexes::IndexStatus;
use larder_base::clock::UnixMs;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The workload of a node or of the cluster. `None` is a figure that is not known.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Workload {
    /// A node counts the keys of the partitions that it leads, so that each key is counted once.
    pub keys: Option<u64>,
    /// The keys of all replicas on a node. Missing from the totals, and before version 0.5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held_keys: Option<u64>,
    /// Memory in use, which includes all replicas.
    pub used_bytes: Option<u64>,
    /// Over the last three seconds.
    pub commands_per_second: Option<u64>,
    /// The share of the last minute's lookups that found a key.
    pub hit_ratio: Option<f64>,
    /// The 99th percentile of the last minute's execution times, in microseconds.
    pub p99_us: Option<f64>,
    pub clients: Option<u64>,
}

/// The workload of a cluster, as far as its nodes report it.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ClusterWorkload {
    pub totals: Workload,
    /// The reachable nodes, by number.
    pub nodes: BTreeMap<u32, Workload>,
    pub indexes: Vec<IndexStatus>,
}

/// An entry of the event log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// The same at every node.
    pub id: String,
    pub time_ms: UnixMs,
    /// One word, such as `failover`. It is text so that the kinds of later versions are passed on.
    pub kind: String,
    /// `info` or `warning`.
    pub severity: String,
    /// The number of the node that it is about, if any.
    pub node: Option<u32>,
    pub message: String,
}

/// The event log at one moment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Events {
    pub now_ms: UnixMs,
    /// Oldest first.
    pub events: Vec<Event>,
}
