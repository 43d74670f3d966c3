//! Per-database memory quotas (`maxmemory-databases`).
//!
//! A quota bounds the items of a database across all replicas on this node. Maintenance enforces it like the node's own
//! limit: each partition's leader evicts from it. A lowered quota takes effect gradually, too, through a [`Ceiling`].

use super::account::reserve_of;
use super::ceiling::{Ceiling, next_step};
use larder_base::ids::{DatabaseNo, PartitionId};
use larder_engine::exec::encoded_batch::BatchReader;
use larder_keyspace::{EvictionPolicy, Keyspace};
use larder_protocol::Flags;
use parking_lot::RwLock;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};

/// How long writes to a database above its quota wait for evictions. This is reached only if evictions free nothing.
const WAIT_NS: u64 = 1_000_000_000;

/// The configured limit and policy of a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Quota {
    pub database: DatabaseNo,
    /// 0: it has no limit of its own.
    pub limit_bytes: usize,
    pub policy: EvictionPolicy,
}

/// A quota and its current usage.
#[derive(Debug)]
pub(crate) struct DatabaseQuota {
    pub quota: Quota,
    ceiling: Ceiling,
    /// By partition, as of the last release of its lock.
    used_bytes: Box<[AtomicUsize]>,
    /// The partitions from this number on have never used anything.
    unused_from: AtomicUsize,
    /// Boot time since which more than the limit has been in use; 0 if it is not.
    above_since_ns: AtomicU64,
}

impl DatabaseQuota {
    fn new(quota: Quota, partitions: usize) -> Self {
        let ceiling = Ceiling::default();
        // Usage is not known yet. The next maintenance pass lowers the ceiling to just above it.
        ceiling.set(usize::MAX);
        let used_bytes = (0..partitions).map(|_| AtomicUsize::new(0)).collect();
        Self { quota, ceiling, used_bytes, unused_from: AtomicUsize::new(0), above_since_ns: AtomicU64::new(0) }
    }

    pub fn used_bytes(&self) -> usize {
        self.used_bytes[..self.unused_from.load(Relaxed)].iter().map(|bytes| bytes.load(Relaxed)).sum()
    }

    /// Bytes used in one partition.
    pub fn used_in(&self, partition: usize) -> usize {
        self.used_bytes.get(partition).map_or(0, |bytes| bytes.load(Relaxed))
    }

    fn allowed_bytes(&self) -> usize {
        match (self.quota.limit_bytes, self.quota.policy) {
            (0, _) => usize::MAX,
            (limit, EvictionPolicy::NoEviction) => limit,
            (limit, _) => self.ceiling.above(limit),
        }
    }

    /// Whether `bytes` more may be used.
    pub fn has(&self, bytes: usize) -> bool {
        self.used_bytes().saturating_add(bytes) <= self.allowed_bytes()
    }

    /// Negative if the database is above its limit.
    pub fn free_bytes(&self) -> isize {
        isize::try_from(self.allowed_bytes()).unwrap_or(isize::MAX).saturating_sub_unsigned(self.used_bytes())
    }

    /// Lowers the ceiling by one step, which makes the surplus evictable. Returns false once the limit itself applies.
    pub fn lower_ceiling(&self, is_alone: bool) -> bool {
        let reserve = reserve_of(self.quota.limit_bytes, is_alone);
        self.ceiling.lower(next_step(self.used_bytes(), reserve), self.quota.limit_bytes)
    }

    /// Makes the limit itself apply. Call this when nothing more can be evicted.
    pub fn drop_ceiling(&self) {
        self.ceiling.set(0);
    }

    /// Whether writes have to wait until evictions have caught up with those before them.
    fn is_overrun(&self, now_ns: u64) -> bool {
        if self.quota.policy == EvictionPolicy::NoEviction || self.has(0) {
            self.above_since_ns.store(0, Relaxed);
            return false;
        }
        let since_ns = match self.above_since_ns.compare_exchange(0, now_ns.max(1), Relaxed, Relaxed) {
            Ok(_) => now_ns,
            Err(since_ns) => since_ns,
        };
        now_ns.saturating_sub(since_ns) < WAIT_NS
    }
}

/// The database quotas of a node.
#[derive(Debug, Default)]
pub(crate) struct DatabaseQuotas {
    all: RwLock<Arc<[DatabaseQuota]>>,
    /// Whether any database has a limit. Saves taking the lock on every write.
    has_limits: AtomicBool,
}

impl DatabaseQuotas {
    /// Replaces all quotas. Returns false if they are unchanged.
    pub fn set(&self, quotas: &[Quota], partitions: usize) -> bool {
        let mut all = self.all.write();
        if all.iter().map(|one| one.quota).eq(quotas.iter().copied()) {
            return false;
        }
        *all = quotas.iter().map(|quota| DatabaseQuota::new(*quota, partitions)).collect();
        self.has_limits.store(quotas.iter().any(|quota| quota.limit_bytes != 0), Relaxed);
        true
    }

    #[inline]
    pub fn has_limits(&self) -> bool {
        self.has_limits.load(Relaxed)
    }

    pub fn all(&self) -> Arc<[DatabaseQuota]> {
        Arc::clone(&self.all.read())
    }

    /// Whether commands may need memory for a database from which items are being evicted, and so have to wait.
    pub fn hold_back(&self, commands: &[u8], now_ns: u64) -> bool {
        if !self.has_limits() {
            return false;
        }
        let all = self.all.read();
        let mut overrun = all.iter().filter(|one| one.is_overrun(now_ns)).peekable();
        if overrun.peek().is_none() {
            return false;
        }
        let overrun: Vec<DatabaseNo> = overrun.map(|one| one.quota.database).collect();
        growing_databases(commands).any(|database| overrun.contains(&database))
    }
}

/// Publishes a partition's usage of each quota.
pub(crate) fn publish(all: &[DatabaseQuota], partition: PartitionId, keyspace: &Keyspace) {
    for one in all {
        if let Some(bytes) = one.used_bytes.get(partition.index()) {
            bytes.store(keyspace.bytes_of(one.quota.database), Relaxed);
            if partition.index() >= one.unused_from.load(Relaxed) && keyspace.len_of(one.quota.database) > 0 {
                one.unused_from.fetch_max(partition.index() + 1, Relaxed);
            }
        }
    }
}

/// The databases for which encoded commands may need memory, one for each such command.
pub fn growing_databases(commands: &[u8]) -> impl Iterator<Item = DatabaseNo> {
    let mut reader = BatchReader::new(commands);
    let databases = std::iter::from_fn(move || {
        let command = reader.next_command().ok()??;
        let grows = command.spec.flags.contains(Flags::DENYOOM);
        Some(grows.then(|| command.spec.databases.grown(command.args, command.options.database)))
    });
    databases.flatten()
}
