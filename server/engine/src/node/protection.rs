//! What a node reports about protected keys, and about evicted keys that look like parts of queues.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Stands for BLESS among the names of rules.
pub const BLESSED: &str = "blessed";
/// Stands for the eviction policy that spares keys.
pub const SPARED: &str = larder_config::CACHE_LRU;
/// An upgrade does not change to that policy if it would spare more than this share of a node's limit.
pub const SPARED_PERCENT_MAX: u64 = 50;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProtectedSize {
    pub keys: u64,
    pub bytes: u64,
}

impl std::ops::AddAssign for ProtectedSize {
    fn add_assign(&mut self, other: Self) {
        (self.keys, self.bytes) = (self.keys + other.keys, self.bytes + other.bytes);
    }
}

/// The protected keys of a partition, as of its leader's last size scan.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProtectedKeys {
    pub by_rule: BTreeMap<String, ProtectedSize>,
    pub bytes_by_database: BTreeMap<u16, u64>,
    /// Their memory without compression.
    pub plain_bytes: u64,
}

impl ProtectedKeys {
    pub fn add(&mut self, rule: &str, item: &larder_telemetry::ScannedItem<'_>) {
        let size = ProtectedSize { keys: 1, bytes: item.bytes.saturating_sub(item.saved_bytes) };
        match self.by_rule.get_mut(rule) {
            Some(sum) => *sum += size,
            None => _ = self.by_rule.insert(rule.to_owned(), size),
        }
        *self.bytes_by_database.entry(item.database).or_default() += size.bytes;
        self.plain_bytes += item.bytes;
    }

    pub fn bytes(&self) -> u64 {
        self.bytes_by_database.values().sum()
    }
}

/// The keys that look like parts of queues, and were evicted in the last hour.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EvictedQueues {
    pub keys: u64,
    /// The rule that would have protected the latest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rule: Option<String>,
}

/// It names keys, so it is shown only in part.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProtectionReport {
    /// By partition, for those that the node leads.
    pub protected: BTreeMap<u16, ProtectedKeys>,
    /// The number of blessed keys in the same.
    pub blessed: BTreeMap<u16, u64>,
    pub evicted_queues: EvictedQueues,
}

impl ProtectionReport {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}
