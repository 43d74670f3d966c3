//! The kinds of commands that clients send.

use serde::{Deserialize, Serialize};

/// Estimated numbers of commands on keys.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Traffic {
    pub client_port: u64,
    pub cluster_port: u64,
    pub writes: u64,
    /// Those that are distributed transactions if their slots are in several partitions.
    pub cross_slot: u64,
    /// Distributed transactions.
    pub distributed: u64,
    /// Commands such as SCAN that cluster-aware clients send to one node after the other.
    pub node_by_node: u64,
}

impl Traffic {
    pub fn commands(&self) -> u64 {
        self.client_port + self.cluster_port
    }
}

impl std::iter::Sum for Traffic {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |sum, one| Self {
            client_port: sum.client_port + one.client_port,
            cluster_port: sum.cluster_port + one.cluster_port,
            writes: sum.writes + one.writes,
            cross_slot: sum.cross_slot + one.cross_slot,
            distributed: sum.distributed + one.distributed,
            node_by_node: sum.node_by_node + one.node_by_node,
        })
    }
}
