//! What a node counts about its replicas: keys, slots and memory.

use crate::client::PortKind;
use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use larder_base::ids::DatabaseNo;
use larder_keyspace::DatabaseStats;
use std::collections::BTreeMap;

/// Stats of the replicas on a node. The defaults describe a node without replicas.
pub trait NodeStats {
    /// Stats of all replicas on this node. Briefly takes each partition's lock.
    fn keyspace(&self) -> KeyspaceStats;

    /// The blessed keys in the scope of a client of this port.
    fn blessed_keys(&self, _: PortKind) -> u64 {
        self.keyspace().total().blessed
    }

    /// Items that clients of a port see: all items of the cluster, or those of the partitions that this node leads.
    fn keyspace_of(&self, _port: PortKind) -> BoxFuture<'static, KeyspaceStats> {
        ready(self.keyspace()).boxed()
    }

    /// Number of keys that blocked commands wait for in the partitions led here, and how many of them are also watched
    /// for their deletion (XREADGROUP).
    fn blocking_keys(&self) -> (usize, usize) {
        (0, 0)
    }

    /// Number of locks that distributed transactions hold in the partitions led here: one for each in each partition.
    fn transaction_locks(&self) -> usize {
        0
    }

    /// Sum of the applied log indexes of this node's replicas.
    fn log_position(&self) -> u64 {
        0
    }

    /// Number of expired items that are not removed yet, up to a limit.
    fn overdue_items(&self) -> usize {
        0
    }

    /// The number of keys with held TTLs: in all replicas of this node, or in its leaders only. A partition that is too
    /// busy to tell counts as one.
    fn held_ttls(&self, _at_leaders: bool) -> u64 {
        0
    }

    /// Memory stats. Briefly takes each partition's lock.
    fn memory(&self) -> MemoryStats;

    /// The sum over all search indexes on this node, at most a second old. Takes no partition's lock.
    fn index_usage(&self) -> super::indexes::IndexUsage {
        Default::default()
    }

    /// The databases with a limit or a policy of their own.
    fn database_memory(&self) -> Vec<DatabaseMemory> {
        Vec::new()
    }

    /// Counts the keys of `slot` in a database on this node and collects at most `limit` of them, or only counts them.
    /// In bounded slices, each under the partition's lock.
    fn slot_keys(&self, database: DatabaseNo, slot: u16, limit: Option<usize>) -> BoxFuture<'static, SlotKeys>;

    /// The size of each of these slots in a database on this node. Scans the partitions in bounded slices.
    fn slot_sizes(&self, _database: DatabaseNo, slots: Vec<u16>) -> BoxFuture<'static, Vec<(u16, SlotSize)>> {
        ready(slots.into_iter().map(|slot| (slot, SlotSize::default())).collect()).boxed()
    }
}

/// Keyspace stats for INFO.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyspaceStats {
    /// The databases that have items.
    pub databases: BTreeMap<DatabaseNo, DatabaseStats>,
    /// Bytes that the partitions hold.
    pub bytes: u64,
}

impl KeyspaceStats {
    /// All databases together.
    pub fn total(&self) -> DatabaseStats {
        self.databases.values().fold(DatabaseStats::default(), |mut total, stats| {
            total.add(stats);
            total
        })
    }
}

/// Memory stats, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MemoryStats {
    /// What counts against `maxmemory`: items and buffers.
    pub used: u64,
    /// The highest `used` so far, as far as it was sampled.
    pub peak: u64,
    /// The part of `used` that is items.
    pub dataset: u64,
    /// What was used at start, before any item.
    pub startup: u64,
    /// The Raft logs of the partitions.
    pub logs: u64,
    /// Buffers of client connections.
    pub clients: u64,
    /// Resident memory of the process, if the system reports it.
    pub resident: Option<u64>,
    /// Memory of the machine, if the system reports it.
    pub machine: Option<u64>,
    pub compression: larder_keyspace::compression::CompressionStats,
}

impl MemoryStats {
    /// Memory that is not data. As in Redis, this includes what the process used at its start.
    pub fn overhead(&self) -> u64 {
        self.used.saturating_sub(self.dataset).max(self.startup).min(self.used)
    }

    /// Used memory without the overhead. Less than `dataset` if items have taken pages that the process had from its
    /// start.
    pub fn net_dataset(&self) -> u64 {
        self.used - self.overhead()
    }

    /// Growth of the used memory since the start.
    pub fn net(&self) -> u64 {
        self.used.saturating_sub(self.startup)
    }
}

/// A database's memory quota and usage on this node (`maxmemory-databases`).
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct DatabaseMemory {
    pub database: u16,
    pub used: u64,
    /// 0: it has no limit of its own.
    pub max: u64,
    pub policy: String,
}

/// Keys of a slot on this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SlotKeys {
    pub count: u64,
    /// Some of the keys, if requested.
    pub keys: Vec<Vec<u8>>,
    /// Whether the result rests on changes that are not known to be committed, and must not be shown.
    pub is_uncommitted: bool,
}

/// The size of a slot.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SlotSize {
    pub keys: u64,
    /// The memory that these keys and their values take.
    pub bytes: u64,
}
