//! Admission of commands by memory and disk space.

use larder_base::ids::DatabaseNo;
use larder_base::ids::PartitionId;
use larder_replication::partition::maintenance::{Admission, Maintenance};
use larder_replication::partition::{Partition, Quota, Role, WorkingMemory};

/// Where nothing can be evicted, index builds may exceed a memory limit by the limit divided by this. A node that was
/// full can thus rebuild its indexes after a restart.
const INDEX_EXCESS_DIVISOR: usize = 16;

/// What decides whether a write can be made as durable as configured.
#[derive(Debug, Clone, Copy, Default)]
pub struct Durability {
    /// Whether the disk lacks the space for a write-ahead log that is needed.
    pub is_disk_full: bool,
    /// The followers that `min-replicas-to-write` requires.
    pub followers: usize,
    /// Whether `stop-writes-on-bgsave-error` has stopped the writes of any partition.
    pub has_unsaved: bool,
}

/// Decides whether there is memory for a command.
pub trait MemoryGate: Send + Sync + 'static {
    /// Whether there is room for a write to `partition`, after evicting what may be evicted. The caller must not hold
    /// the partition's lock. True for a partition that is led elsewhere: its leader decides.
    fn admit(&self, partition: &Partition) -> bool;

    /// [`MemoryGate::admit`] for a long command, of [`LARGE_BYTES`](larder_engine::client::client_memory::LARGE_BYTES)
    /// or more: there must be room for these bytes, too.
    fn admit_long(&self, partition: &Partition, _bytes: usize) -> bool {
        self.admit(partition)
    }

    /// Whether a slice of a search index in this database may be built, after evicting what may be evicted. The caller
    /// must hold no partition's lock.
    fn admit_index(&self, _database: DatabaseNo) -> Admission {
        Admission::Admitted
    }

    /// Records the working memory of searches, and returns that of the node.
    fn count_searches(&self, _bytes: usize) -> WorkingMemory {
        WorkingMemory::default()
    }

    /// Notes that a search temporarily holds many rows, whose memory must not cause evictions.
    fn note_large_search(&self) {}

    /// Whether an index may take `bytes` more as data: because they are free on every replica's node, or because keys
    /// can be evicted and `may_displace` is set. Evicts nothing.
    fn may_index(&self, _database: DatabaseNo, _bytes: usize, _may_displace: bool, _now_ns: u64) -> bool {
        true
    }

    /// The bytes that eviction keeps free; `None` if no node is known to have a limit.
    fn reserve_bytes(&self) -> Option<usize> {
        None
    }

    /// This node's share of working memory; 0 without a limit.
    fn working_share_bytes(&self) -> usize {
        0
    }

    /// Sets whether keys are migrating, whose passing memory must not cause evictions.
    fn set_migrating(&self, _is_migrating: bool) {}

    /// What writes need apart from memory.
    fn durability(&self) -> Durability {
        Durability::default()
    }

    /// Whether `stop-writes-on-bgsave-error` has stopped the writes of this partition.
    fn is_unsaved(&self, _partition: PartitionId) -> bool {
        false
    }

    /// Whether this many bytes fit within the limit at all. If not, the command is refused and nothing is evicted for
    /// it.
    fn may_ever_hold(&self, _bytes: usize) -> bool {
        true
    }

    /// Whether there is room to queue a command for EXEC, after evicting what may be evicted. The queue takes memory of
    /// this node, wherever the partition is led.
    fn admit_queued(&self) -> bool {
        true
    }

    /// Whether there is known to be room for a write to any partition. Evicts nothing and takes no partition's lock, so
    /// the caller may hold one.
    fn has_memory(&self) -> bool {
        false
    }

    /// Whether any database has a limit of its own. Without one, the next three need not be called.
    fn limits_databases(&self) -> bool {
        false
    }

    /// Whether a database may take `bytes` more, after evicting what may be evicted from it. The caller must hold no
    /// partition's lock.
    fn may_grow(&self, _database: DatabaseNo, _bytes: usize) -> bool {
        true
    }

    /// [`MemoryGate::may_ever_hold`] for a single database's own limit.
    fn may_ever_hold_in(&self, _database: DatabaseNo, _bytes: usize) -> bool {
        true
    }

    /// [`MemoryGate::has_memory`] for a single database's own limit.
    fn has_memory_in(&self, _database: DatabaseNo) -> bool {
        true
    }
}

impl dyn MemoryGate {
    /// [`MemoryGate::may_grow`] for each database that a transaction or a forwarded batch writes to.
    pub fn may_grow_all(&self, mut databases: impl Iterator<Item = DatabaseNo>) -> bool {
        !self.limits_databases() || databases.all(|database| self.may_grow(database, 0))
    }
}

/// A [`MemoryGate`] without a limit.
#[derive(Debug, Clone, Copy, Default)]
pub struct Unlimited;

impl MemoryGate for Unlimited {
    fn admit(&self, _partition: &Partition) -> bool {
        true
    }

    fn has_memory(&self) -> bool {
        true
    }
}

impl MemoryGate for Maintenance {
    fn admit(&self, partition: &Partition) -> bool {
        // While evictions are under way the write is admitted; it waits for them before it enters the log. Where
        // another node leads the partition, that node decides.
        Self::admit(self) != Admission::Refused || !matches!(partition.role(), Role::Solo | Role::Leader)
    }

    fn admit_long(&self, partition: &Partition, bytes: usize) -> bool {
        // In a Raft group, the proposer makes room for what enters the log.
        let is_solo = partition.role() == Role::Solo;
        if is_solo { Self::admit_long(self, bytes) != Admission::Refused } else { MemoryGate::admit(self, partition) }
    }

    fn admit_index(&self, database: DatabaseNo) -> Admission {
        let is_beyond = |admission, used: usize, limit: usize| {
            used > limit + if admission == Admission::Refused { limit / INDEX_EXCESS_DIVISOR } else { 0 }
        };
        let of_node = Self::admit(self);
        if of_node != Admission::Admitted && is_beyond(of_node, self.used_bytes(), self.limit_bytes()) {
            return of_node;
        }
        let own = self.admit_to(database, 0);
        let is_full = |(quota, used): (Quota, _)| quota.database == database && is_beyond(own, used, quota.limit_bytes);
        if own != Admission::Admitted && self.used_of_quotas().into_iter().any(is_full) {
            own
        } else {
            Admission::Admitted
        }
    }

    fn count_searches(&self, bytes: usize) -> WorkingMemory {
        self.budget().set_search_bytes(bytes);
        self.budget().working_memory()
    }

    fn note_large_search(&self) {
        self.budget().note_large_search();
    }

    fn may_index(&self, database: DatabaseNo, bytes: usize, may_displace: bool, now_ns: u64) -> bool {
        let fits_quota = |(quota, used): (Quota, usize)| {
            quota.database != database || quota.limit_bytes == 0 || used + bytes <= quota.limit_bytes
        };
        self.used_of_quotas().into_iter().all(fits_quota)
            && (may_displace && self.budget().may_be_freed() || self.budget().has_room_everywhere(bytes, now_ns))
    }

    fn reserve_bytes(&self) -> Option<usize> {
        self.budget().knows_limits().then(|| self.budget().reserve_bytes())
    }

    fn working_share_bytes(&self) -> usize {
        self.budget().working_memory().share
    }

    fn set_migrating(&self, is_migrating: bool) {
        self.budget().set_migrating(is_migrating);
    }

    fn durability(&self) -> Durability {
        let budget = self.budget();
        Durability {
            is_disk_full: budget.is_disk_full(),
            followers: budget.min_replicas.followers(),
            has_unsaved: budget.unsaved.has_any(),
        }
    }

    fn is_unsaved(&self, partition: PartitionId) -> bool {
        self.budget().unsaved.contains(partition)
    }

    fn may_ever_hold(&self, bytes: usize) -> bool {
        !Self::is_beyond_limit(self, bytes)
    }

    fn admit_queued(&self) -> bool {
        Self::admit_queued(self) != Admission::Refused
    }

    fn has_memory(&self) -> bool {
        Self::has_memory(self)
    }

    fn limits_databases(&self) -> bool {
        self.budget().limits_databases()
    }

    fn may_grow(&self, database: DatabaseNo, bytes: usize) -> bool {
        !Self::is_beyond_limit_of(self, database, bytes) && Self::admit_to(self, database, bytes) != Admission::Refused
    }

    fn may_ever_hold_in(&self, database: DatabaseNo, bytes: usize) -> bool {
        !Self::is_beyond_limit_of(self, database, bytes)
    }

    fn has_memory_in(&self, database: DatabaseNo) -> bool {
        Self::has_memory_in(self, database)
    }
}
