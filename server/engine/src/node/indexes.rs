//! The search indexes as status, INFO and the metrics show them. Nothing here names a key or a prefix.

use serde::{Deserialize, Serialize};

/// The statistics of one node add up to those of the cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct IndexUsage {
    /// Only leaders count documents and failures, so that each is counted once.
    pub documents: u64,
    pub failures: u64,
    /// The memory on all replicas.
    pub bytes: u64,
    /// The keys that wait to be indexed, on all replicas.
    pub backlog: u64,
}

impl IndexUsage {
    #[must_use]
    pub fn plus(self, other: &Self) -> Self {
        Self {
            documents: self.documents.saturating_add(other.documents),
            failures: self.failures.saturating_add(other.failures),
            bytes: self.bytes.saturating_add(other.bytes),
            backlog: self.backlog.saturating_add(other.backlog),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexStatus {
    #[serde(skip)]
    pub id: u64,
    pub database: u16,
    /// Escaped, so that it is printable.
    pub name: String,
    #[serde(flatten)]
    pub usage: IndexUsage,
}
