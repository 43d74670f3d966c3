//! Collections: hashes, lists, sets, sorted sets and streams; also JSON documents and Bloom filters.
//!
//! A small collection is one buffer, stored where a string would be (in the item's chunk, or outside if it is too long
//! for that), so it takes little more memory than its bytes. A large one is a structure of its own outside of the
//! chunk, with the complexity that Redis documents.
//!
//! ```text
//! small:  form (1 byte), number of entries (u16), listpack entries      or, for a set of integers, sorted integers
//!         (up to 2 KiB also if Redis would make a table for the length of an element)
//! large:  hash, set: Dense       sorted set: Dense and Tree       list: nodes of listpack entries
//!         (a hash also has the deadlines of its fields, where some have one)
//!         stream (never small): blocks of listpack entries, groups
//! ```
//! Whether a collection is small or large, and the order of its elements, depend only on its history. So replicas that
//! applied the same entries agree on both, and snapshots preserve both.

pub mod bloom;
mod compact;
pub mod decoding;
pub mod dense;
pub mod encoding;
pub mod hash;
pub(crate) mod inverse;
pub mod json;
pub mod limits;
pub mod list;
pub mod listpack;
mod node;
pub(crate) mod pre_image;
pub mod set;
mod small;
pub mod sorted_set;
pub mod stream;
#[cfg(test)]
mod tests;
mod tree;

use super::HashSeed;
use hash::{HashRef, LargeHash};
use inverse::Recorder;
use larder_base::clock::UnixMs;
use limits::Limits;
use list::{LargeList, ListRef};
use set::{LargeSet, SetRef};
use sorted_set::{LargeSortedSet, SortedSetRef};
use stream::{LargeStream, StreamRef};

pub(crate) use larder_base::allocation::allocated_bytes;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CollectionKind {
    Hash,
    List,
    Set,
    SortedSet,
    Stream,
    Json,
    Bloom,
}

impl CollectionKind {
    /// Whether [`CacheLru`](crate::EvictionPolicy::CacheLru) spares such a collection while it has no deadline.
    pub fn is_spared(self) -> bool {
        self != Self::Bloom
    }
}

/// The first byte of a small collection, and of the encoding of a large one.
pub(crate) mod form {
    pub(crate) const HASH: u8 = 1;
    pub(crate) const LIST: u8 = 2;
    pub(crate) const SET: u8 = 3;
    pub(crate) const INTEGERS: u8 = 4;
    pub(crate) const SORTED_SET: u8 = 5;
    /// A small hash with room for deadlines of its fields, or a large one in which some field has a deadline.
    pub(crate) const TIMED_HASH: u8 = 6;
    pub(crate) const STREAM: u8 = 7;
    pub(crate) const JSON: u8 = 8;
    pub(crate) const BLOOM: u8 = 9;
    /// Flag of small hashes, sets and sorted sets that Redis would store as a hash table, and that report that
    /// encoding. It is never cleared.
    pub(crate) const WIDE: u8 = 0x40;

    /// The form of a small collection without that flag.
    #[inline]
    pub(crate) fn of(bytes: &[u8]) -> u8 {
        bytes[0] & !WIDE
    }

    #[inline]
    pub(crate) fn is_wide(bytes: &[u8]) -> bool {
        bytes[0] & WIDE != 0
    }

    /// Flag of large collections.
    pub(crate) const LARGE: u8 = 0x10;
    /// Flag of large lists that Redis would still store as a single listpack, and report as such.
    pub(crate) const LISTPACK: u8 = 0x20;
}

/// A collection in its stored form.
pub(crate) enum StoredCollection {
    Compact(Vec<u8>),
    Large(Box<Large>),
}

pub(crate) enum Large {
    Hash(LargeHash),
    List(LargeList),
    Set(LargeSet),
    SortedSet(LargeSortedSet),
    Stream(Box<LargeStream>),
    Json(Box<larder_json::Document>),
    Bloom(Box<bloom::Bloom>),
}

/// A collection with more elements than this is dropped on another thread (Redis: `LAZYFREE_THRESHOLD`).
const LAZY_ELEMENTS_MIN: usize = 64;

impl Large {
    /// The size of its allocations, including its own.
    pub(crate) fn bytes(&self) -> usize {
        let own = allocated_bytes(size_of::<Self>());
        own + match self {
            Self::Hash(hash) => hash.bytes(),
            Self::List(list) => list.bytes(),
            Self::Set(set) => set.bytes(),
            Self::SortedSet(set) => set.bytes(),
            Self::Stream(stream) => stream.bytes(),
            Self::Json(document) => document.memory_bytes(),
            Self::Bloom(filter) => filter.bytes(),
        }
    }

    /// Whether the item must be removed. A stream remains even without entries.
    pub(crate) fn is_empty(&self) -> bool {
        !matches!(self, Self::Stream(_)) && self.len() == 0
    }

    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Stream(stream) => stream.len(),
            // What dropping costs: about one allocation for each KiB.
            Self::Json(_) | Self::Bloom(_) => self.bytes().div_ceil(1024),
            Self::Hash(hash) => hash.len(),
            Self::List(list) => list.len(),
            Self::Set(set) => set.len(),
            Self::SortedSet(set) => set.len(),
        }
    }

    pub(crate) fn kind(&self) -> CollectionKind {
        match self {
            Self::Hash(_) => CollectionKind::Hash,
            Self::List(_) => CollectionKind::List,
            Self::Set(_) => CollectionKind::Set,
            Self::SortedSet(_) => CollectionKind::SortedSet,
            Self::Stream(_) => CollectionKind::Stream,
            Self::Json(_) => CollectionKind::Json,
            Self::Bloom(_) => CollectionKind::Bloom,
        }
    }

    /// Prefetches what lookups of these members, or fields, will read.
    pub(crate) fn prefetch_all<'a>(&self, names: impl Iterator<Item = &'a [u8]>) {
        match self {
            Self::Hash(hash) => hash.prefetch_all(names),
            Self::Set(set) => set.prefetch_all(names),
            Self::SortedSet(set) => set.prefetch_all(names),
            Self::List(_) | Self::Stream(_) | Self::Json(_) | Self::Bloom(_) => {}
        }
    }

    /// Moves one part to [new blocks](crate::compaction), and returns its bytes. `None` after the last part.
    pub(crate) fn relocate(&mut self, part: usize) -> Option<usize> {
        match self {
            Self::Hash(hash) => hash.relocate(part),
            Self::List(list) => list.relocate(part),
            Self::Set(set) => set.relocate(part),
            Self::SortedSet(set) => set.relocate(part),
            Self::Stream(stream) => stream.relocate(part),
            Self::Json(document) => (part == 0).then(|| document.relocate()),
            Self::Bloom(_) => None,
        }
    }

    /// Drops the collection; on another thread if that takes long.
    pub(crate) fn drop_lazily(self: Box<Self>) {
        let elements = if let Self::Stream(stream) = &*self { stream.weight() } else { self.len() };
        if elements > LAZY_ELEMENTS_MIN {
            super::reclaim::values_later(self, 1);
        }
    }
}

impl StoredCollection {
    /// An empty small collection.
    pub(crate) fn empty(kind: CollectionKind) -> Self {
        Self::Compact(compact::new(match kind {
            CollectionKind::Hash => form::HASH,
            CollectionKind::List => form::LIST,
            CollectionKind::Set => form::INTEGERS,
            CollectionKind::SortedSet => form::SORTED_SET,
            // These are placeholders until the first change, and are never stored.
            CollectionKind::Stream => form::STREAM,
            CollectionKind::Json => form::JSON,
            CollectionKind::Bloom => form::BLOOM,
        }))
    }

    pub(crate) fn is_empty(&self) -> bool {
        match self {
            Self::Compact(bytes) => compact::count(bytes) == 0,
            Self::Large(large) => large.is_empty(),
        }
    }

    /// Whether the collection is empty at `now`. A hash whose fields have all expired counts as empty.
    pub(crate) fn all_fields_expired(&self, now: UnixMs) -> bool {
        match self {
            Self::Compact(bytes) if form::of(bytes) == form::TIMED_HASH => {
                HashRef::compact(bytes).at_instant(now).is_empty()
            }
            Self::Large(large) => match &**large {
                Large::Hash(hash) => HashRef::large(hash).at_instant(now).is_empty(),
                _ => large.is_empty(),
            },
            Self::Compact(_) => self.is_empty(),
        }
    }
}

/// The soonest deadline of a field of a small collection. `bytes` is empty while the collection is taken out to be
/// changed.
pub(crate) fn first_field_deadline(bytes: &[u8]) -> Option<UnixMs> {
    let is_timed = !bytes.is_empty() && form::of(bytes) == form::TIMED_HASH;
    if is_timed { HashRef::compact(bytes).first_deadline() } else { None }
}

#[inline]
pub(crate) fn kind_of(bytes: &[u8]) -> CollectionKind {
    match form::of(bytes) {
        form::HASH | form::TIMED_HASH => CollectionKind::Hash,
        form::LIST => CollectionKind::List,
        form::SORTED_SET => CollectionKind::SortedSet,
        form::STREAM => CollectionKind::Stream,
        form::JSON => CollectionKind::Json,
        _ => CollectionKind::Set,
    }
}

pub(crate) fn compact_ref(bytes: &[u8]) -> super::ValueRef<'_> {
    use super::ValueRef;
    match kind_of(bytes) {
        CollectionKind::Hash => ValueRef::Hash(HashRef::compact(bytes)),
        CollectionKind::List => ValueRef::List(ListRef::Compact(bytes)),
        CollectionKind::Set => ValueRef::Set(SetRef::Compact(bytes)),
        CollectionKind::SortedSet => ValueRef::SortedSet(SortedSetRef::Compact(bytes)),
        CollectionKind::Json => ValueRef::Json(json::compact_ref(bytes)),
        CollectionKind::Stream | CollectionKind::Bloom => unreachable!("they are never small"),
    }
}

/// The length of a small collection's form and count.
pub(crate) const COMPACT_HEAD_BYTES: usize = compact::HEAD;

#[inline]
pub(crate) fn string_or_compact(bytes: &[u8], is_collection: bool) -> super::ValueRef<'_> {
    if is_collection { compact_ref(bytes) } else { super::ValueRef::String(bytes) }
}

pub(crate) fn large_ref(large: &Large) -> super::ValueRef<'_> {
    use super::ValueRef;
    match large {
        Large::Hash(hash) => ValueRef::Hash(HashRef::large(hash)),
        Large::List(list) => ValueRef::List(ListRef::Large(list)),
        Large::Set(set) => ValueRef::Set(SetRef::Large(set)),
        Large::SortedSet(set) => ValueRef::SortedSet(SortedSetRef::Large(set)),
        Large::Stream(stream) => ValueRef::Stream(StreamRef(stream)),
        Large::Json(document) => ValueRef::Json(document.root()),
        Large::Bloom(filter) => ValueRef::Bloom(filter),
    }
}

/// A collection that a command is changing.
pub struct Edit<'a> {
    pub(crate) stored: &'a mut StoredCollection,
    pub(crate) seed: HashSeed,
    /// The sizes up to which the collection stays small.
    pub(crate) limits: &'a Limits,
    /// Hash fields with a deadline up to this instant count as absent.
    pub(crate) now: UnixMs,
    pub(crate) changed: bool,
    /// Learns of the changes. It is only on for a collection that was large before the edit.
    pub(crate) recorder: Recorder<'a>,
}

impl<'a> Edit<'a> {
    pub(crate) fn new(stored: &'a mut StoredCollection, seed: HashSeed, limits: &'a Limits, now: UnixMs) -> Self {
        Self { stored, seed, limits, now, changed: false, recorder: Recorder::NONE }
    }

    /// The size of a small collection; 0 for a large one.
    fn small_bytes(&self) -> usize {
        match &*self.stored {
            StoredCollection::Compact(bytes) => bytes.len(),
            StoredCollection::Large(_) => 0,
        }
    }

    /// Whether the collection stays small after `more` bytes are added. `exceeds_value_limit` says that a new element
    /// is too long for a listpack in Redis.
    fn stays_small(&self, more: usize, exceeds_value_limit: bool) -> bool {
        match &*self.stored {
            StoredCollection::Compact(bytes) => {
                self.limits.may_be_small(bytes.len() + more, exceeds_value_limit || form::is_wide(bytes))
            }
            StoredCollection::Large(_) => false,
        }
    }

    /// Sets the `WIDE` flag: Redis would now convert the collection to a hash table.
    fn widen(&mut self) {
        if let StoredCollection::Compact(bytes) = &mut *self.stored {
            bytes[0] |= form::WIDE;
        }
    }
}
