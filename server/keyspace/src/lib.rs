//! The items of one partition: hash table, LRU order, deadlines, memory accounting, eviction and snapshots.
//!
//! This module does not depend on the server. The caller passes in the time and tick, holds the lock, and decides which
//! items are evicted or expired. Nothing here runs on its own, so replicas that apply the same changes hold the same
//! items.
//!
//! ```text
//! hash of the key --table--> chunk: last access, deadline, key, value    --> overflow values: long strings,
//!                                                                            large collections
//!                            ^ recency, deadlines: orders of the pages that hold the chunks
//! ```
//! Each database has its own set of these structures (`databases`); commands work on the selected one. While partitions
//! are merged, one keyspace holds the regions of all partitions (`regions` is the public interface; `extent` moves
//! regions). `store` is one region. `storage` has its structures, `eviction` the policies, `snapshot` the images
//! for other nodes and for checkpoints, and `transactions` locks and undo. `tests` compares all that with a naive
//! model.

use collections::bloom::BloomRef;
use collections::hash::HashRef;
use collections::json::JsonRef;
use collections::list::ListRef;
use collections::set::SetRef;
use collections::sorted_set::SortedSetRef;
use collections::stream::StreamRef;
use eviction::recency::AccessTracking;
use larder_base::clock::{Tick, UnixMs};
use larder_base::ids::DatabaseNo;
use siphasher::sip::SipHasher13;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// The cluster's secret seed for the key hash. It is the same on every replica, and therefore so is SCAN's order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HashSeed(pub [u8; 16]);

impl HashSeed {
    /// The hash of `key`: SipHash-1-3, so that an attacker cannot construct colliding keys without the seed.
    #[inline]
    pub fn hash(&self, key: &[u8]) -> u64 {
        let seed = u128::from_le_bytes(self.0);
        SipHasher13::new_with_keys(seed as u64, (seed >> 64) as u64).hash(key)
    }
}

/// A value as a command sees it.
#[derive(Clone, Copy)]
pub enum ValueRef<'a> {
    String(&'a [u8]),
    Hash(HashRef<'a>),
    List(ListRef<'a>),
    Set(SetRef<'a>),
    SortedSet(SortedSetRef<'a>),
    Stream(StreamRef<'a>),
    Json(JsonRef<'a>),
    Bloom(BloomRef<'a>),
}

impl ValueRef<'_> {
    fn encoded(self) -> Vec<u8> {
        let mut bytes = Vec::new();
        collections::encoding::encode(self, &mut bytes);
        bytes
    }
}

impl PartialEq for ValueRef<'_> {
    fn eq(&self, other: &Self) -> bool {
        matches!(self, Self::String(_)) == matches!(other, Self::String(_)) && self.encoded() == other.encoded()
    }
}

impl Eq for ValueRef<'_> {}

impl std::fmt::Debug for ValueRef<'_> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let kind = match self {
            Self::String(_) => "String",
            Self::Hash(_) => "Hash",
            Self::List(_) => "List",
            Self::Set(_) => "Set",
            Self::SortedSet(_) => "SortedSet",
            Self::Stream(_) => "Stream",
            Self::Json(_) => "Json",
            Self::Bloom(_) => "Bloom",
        };
        write!(formatter, "{kind}({})", self.encoded().escape_ascii())
    }
}

/// An item returned by [`Keyspace::get`].
#[derive(Debug, Clone, Copy)]
pub struct ItemRef<'a> {
    pub value: ValueRef<'a>,
    pub deadline: Option<UnixMs>,
    /// The last access before this lookup.
    pub last_access: Tick,
    /// Whether [`Keyspace::lend_string`] has the value.
    pub is_lendable: bool,
}

/// What a write does to the item's deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Deadline {
    /// Leaves it as it is (KEEPTTL, APPEND, INCR). A new item has none.
    Keep,
    Clear,
    At(UnixMs),
}

/// Which items may be evicted, and in which order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum EvictionPolicy {
    /// No items: writes that need memory are refused.
    #[default]
    NoEviction,
    /// Any item, least recently used first, exactly.
    AllKeysLru,
    /// Like [`Self::AllKeysLru`], except for the items that look like the only copy of something: the keys of job
    /// queues, and [collections](collections::CollectionKind::is_spared) without a deadline.
    CacheLru,
    /// Items with a deadline, least recently used first, exactly.
    VolatileLru,
    /// Items with a deadline, the soonest deadline first.
    VolatileTtl,
    /// Any item, at random.
    AllKeysRandom,
    /// Items with a deadline, at random.
    VolatileRandom,
    /// Any item: the least frequently used of a sample.
    AllKeysLfu,
    /// Items with a deadline: the least frequently used of a sample.
    VolatileLfu,
    /// Any item: the one with the fewest uses per byte in a sample (GDSF, see `frequency`).
    AllKeysGdsf,
    /// Items with a deadline: the one with the fewest uses per byte in a sample (GDSF).
    VolatileGdsf,
    /// Any item, least recently modified first, exactly.
    AllKeysLrm,
    /// Items with a deadline, least recently modified first, exactly.
    VolatileLrm,
    /// Any item: the one with the fewest expected hits per byte in a sample (see `hit_density`).
    AllKeysAuto,
}

/// The criterion by which a policy orders its victims.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EvictionOrder {
    /// The last access, exactly.
    Recency,
    /// The deadline, exactly.
    Deadline,
    Random,
    /// How often an item was used (LFU).
    Frequency,
    /// How often an item was used, relative to its size (GDSF).
    SizeAndFrequency,
    /// The hits per byte that items of the same age and use count have had.
    HitDensity,
}

impl EvictionPolicy {
    /// `None` if nothing is evicted.
    pub fn order(self) -> Option<EvictionOrder> {
        match self {
            Self::NoEviction => None,
            Self::AllKeysAuto => Some(EvictionOrder::HitDensity),
            Self::AllKeysLru | Self::CacheLru | Self::VolatileLru | Self::AllKeysLrm | Self::VolatileLrm => {
                Some(EvictionOrder::Recency)
            }
            Self::VolatileTtl => Some(EvictionOrder::Deadline),
            Self::AllKeysRandom | Self::VolatileRandom => Some(EvictionOrder::Random),
            Self::AllKeysLfu | Self::VolatileLfu => Some(EvictionOrder::Frequency),
            Self::AllKeysGdsf | Self::VolatileGdsf => Some(EvictionOrder::SizeAndFrequency),
        }
    }

    /// The access tracking that this policy needs.
    fn tracking(self) -> AccessTracking {
        match self.order() {
            Some(EvictionOrder::Recency) => AccessTracking::Order,
            Some(EvictionOrder::Frequency) => AccessTracking::Counter,
            Some(EvictionOrder::SizeAndFrequency) => AccessTracking::Hits,
            Some(EvictionOrder::HitDensity) => AccessTracking::Density,
            _ => AccessTracking::Nothing,
        }
    }

    /// Whether only changes count as uses.
    pub fn ignores_reads(self) -> bool {
        matches!(self, Self::AllKeysLrm | Self::VolatileLrm)
    }

    /// Whether only items with a deadline are evicted.
    pub fn is_volatile(self) -> bool {
        matches!(
            self,
            Self::VolatileLrm
                | Self::VolatileLru
                | Self::VolatileTtl
                | Self::VolatileRandom
                | Self::VolatileLfu
                | Self::VolatileGdsf
        )
    }
}

/// The next item to be evicted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Victim<'a> {
    pub database: DatabaseNo,
    pub key: &'a [u8],
    /// Victims of several partitions are compared by this (LRU policies).
    pub last_access: Tick,
    pub deadline: Option<UnixMs>,
    /// The memory that evicting it frees on this node.
    pub bytes: usize,
    /// `None` for a string.
    pub kind: Option<collections::CollectionKind>,
}

/// Set once a watched key has changed.
pub type WatchToken = Arc<AtomicBool>;

pub mod cache;
pub mod change_log;
pub mod changes;
pub mod clock_step;
pub mod collections;
pub mod compaction;
pub mod compression;
pub mod consolidation;
pub mod containment;
mod databases;
pub mod derived;
mod edits;
mod eviction;
mod extent;
pub mod held;
pub mod key_history;
pub mod key_map;
mod lookup;
mod memory;
pub mod miss_ratio;
mod other_databases;
pub mod reclaim;
mod regions;
mod scanning;
mod snapshot;
mod storage;
mod store;
#[cfg(test)]
mod tests;
pub mod transactions;
pub mod value_cursors;
mod watch;
pub use databases::DatabaseStats;
pub use edits::HashedKey;
pub use edits::{DetachedCollection, ExpiryOutcome, WrongKind};
pub use eviction::access_log::{Access, AccessKind, AccessReport, Horizon};
pub use eviction::deferred_reads::{LeaderView, Sweeper};
pub use eviction::frequency::LfuParameters;
pub use eviction::policies::{EvictionGroup, Policies};
pub use eviction::protection::{ProtectionRules, may_have_blessings};
pub use extent::{Extent, KeyspaceShape, Scope};
pub use lookup::{PendingRead, SharedLookups};
pub use memory::{
    Allocator, PrefetchQueue, ThreadCache, configure_allocator, limit_freed_memory, prefetch_whole,
    release_freed_memory, release_program_pages,
};
pub use miss_ratio::Lookups;
pub use regions::Keyspace;
pub use snapshot::digest_scan::DigestScan;
pub use snapshot::loader::{MalformedPart, SnapshotLoader};
pub use snapshot::part::{SnapshotHead, filter_items};
pub use storage::items::Annotated;
pub use storage::prefetching::PrefetchStep;
pub use storage::stored_item::{StoredItem, StoredValue};
pub use transactions::change_times::Age;
