//! Item storage: chunks and overflow values. Sufficient for reading items.

use super::arena::{Arena, Ref};
use super::chunk::{self, ChunkShape, Parts, Window};
use super::overflow::{Body, OverflowValue, OverflowValues};
use super::table::Hashes;
use crate::cache::PendingInvalidations;
use crate::collections::{self, CollectionKind, Large};
use crate::compression::{CompressedValue, CompressionState};
use crate::eviction::protection::Protection;
use crate::eviction::recency::AccessRecords;
use crate::memory::prefetch::prefetch;
use crate::store::is_expired;
use crate::{HashSeed, StoredItem, StoredValue, ValueRef};
use bytes::Bytes;
use larder_base::clock::{Tick, UnixMs};
use siphasher::sip::SipHasher13;

/// The beginning of a chunk. It nearly always contains the whole key.
const CHUNK_HEAD_BYTES: usize = 64;

pub(crate) struct Heap {
    pub(crate) arena: Arena,
    pub(crate) overflows: OverflowValues,
    /// The deadlines that can be stored in four bytes.
    pub(crate) window: Window,
    /// The format of the access records in chunks.
    pub(crate) uses: AccessRecords,
    /// Present while values are compressed, or are to be.
    pub(crate) compression: Option<Box<CompressionState>>,
    /// The number of items with an annotation.
    pub(crate) annotated: usize,
    /// Invalidations that hide items, but are not written into them yet.
    pub(crate) pending: Option<Box<PendingInvalidations>>,
    /// The feeds that must confirm tagged items.
    pub(crate) feeds: Option<std::sync::Arc<crate::cache::DatabaseFeeds>>,
    pub(crate) protection: Protection,
    pub(crate) derived: Option<Box<crate::derived::Attachment>>,
    hasher: SipHasher13,
}

#[inline(always)]
fn key_in<'a>(overflows: &'a OverflowValues, chunk: &'a [u8], parts: Parts) -> &'a [u8] {
    if parts.has_overflow()
        && let Some(key) = &overflows.get(parts.overflow(chunk)).key
    {
        return key;
    }
    parts.key(chunk)
}

/// Whether [`CacheLru`](crate::EvictionPolicy::CacheLru) spares the item in a chunk.
#[inline]
fn is_spared_in(overflows: &OverflowValues, protection: &Protection, chunk: &[u8]) -> bool {
    let parts = Parts::of(chunk);
    // Only a large collection can be of a kind that is not spared.
    let is_of_spared_kind = || match parts.has_overflow().then(|| &overflows.get(parts.overflow(chunk)).body) {
        Some(Body::Large(large)) => large.kind().is_spared(),
        _ => true,
    };
    parts.is_collection() && !parts.has_deadline() && is_of_spared_kind()
        || protection.is_queue(key_in(overflows, chunk, parts))
}

impl Hashes for Heap {
    fn hash(&self, at: Ref) -> u64 {
        self.hash_at(at)
    }

    fn prefetch_memory(&self, at: Ref) {
        let chunk = self.arena.chunk(at);
        prefetch(chunk.get(..CHUNK_HEAD_BYTES).unwrap_or(chunk));
    }
}

impl Heap {
    pub(super) fn new(seed: HashSeed) -> Self {
        Self {
            arena: Arena::new(),
            overflows: OverflowValues::default(),
            window: Window::default(),
            uses: AccessRecords::new(),
            compression: None,
            annotated: 0,
            pending: None,
            feeds: None,
            protection: Protection::default(),
            derived: None,
            hasher: SipHasher13::new_with_key(&seed.0),
        }
    }

    pub(crate) fn hash(&self, key: &[u8]) -> u64 {
        self.hasher.hash(key)
    }

    pub(crate) fn hash_at(&self, at: Ref) -> u64 {
        self.hash(self.key(at))
    }

    #[inline(always)]
    pub(crate) fn parts(&self, at: Ref) -> (&[u8], Parts) {
        let chunk = self.arena.chunk(at);
        (chunk, Parts::of(chunk))
    }

    #[inline]
    pub(crate) fn overflow(&self, at: Ref) -> Option<&OverflowValue> {
        let (chunk, parts) = self.parts(at);
        parts.has_overflow().then(|| self.overflows.get(parts.overflow(chunk)))
    }

    #[inline(always)]
    pub(crate) fn key(&self, at: Ref) -> &[u8] {
        let (chunk, parts) = self.parts(at);
        self.key_in(chunk, parts)
    }

    #[inline(always)]
    pub(super) fn key_in<'a>(&'a self, chunk: &'a [u8], parts: Parts) -> &'a [u8] {
        key_in(&self.overflows, chunk, parts)
    }

    #[inline]
    pub(crate) fn is_protected(&self, at: Ref) -> bool {
        !self.protection.is_empty()
            && (self.protection.spares && self.is_spared(at)
                || self.protection.covers(self.key(at), || self.hash_at(at)))
    }

    /// Whether [`CacheLru`](crate::EvictionPolicy::CacheLru) would spare an item, whatever the policy is.
    pub(crate) fn is_spared(&self, at: Ref) -> bool {
        is_spared_in(&self.overflows, &self.protection, self.arena.chunk(at))
    }

    /// What an order needs at once: the arena, the access records, and [`Heap::is_protected`] for a chunk.
    pub(crate) fn for_order(&mut self) -> (&mut Arena, &AccessRecords, impl Fn(&[u8]) -> bool) {
        let (protection, overflows, hasher) = (&self.protection, &self.overflows, &self.hasher);
        let has_rules = protection.has_rules();
        (&mut self.arena, &self.uses, move |chunk: &[u8]| {
            protection.spares && is_spared_in(overflows, protection, chunk)
                || has_rules && {
                    let key = key_in(overflows, chunk, Parts::of(chunk));
                    protection.covers(key, || hasher.hash(key))
                }
        })
    }

    /// The kind of the collection in an item; `None` for a string.
    #[inline]
    pub(crate) fn kind(&self, at: Ref) -> Option<CollectionKind> {
        let (chunk, parts) = self.parts(at);
        parts.is_collection().then(|| self.value_bytes(chunk, parts).map_or_else(Large::kind, collections::kind_of))
    }

    #[inline]
    pub(crate) fn deadline(&self, at: Ref) -> Option<UnixMs> {
        let (chunk, parts) = self.parts(at);
        parts.deadline(chunk, self.window)
    }

    /// The soonest deadline of an item's fields, if it is a hash with a deadline on some field.
    #[inline]
    pub(crate) fn field_deadline(&self, at: Ref) -> Option<UnixMs> {
        let (chunk, parts) = self.parts(at);
        if parts.is_collection() { self.collection_field_deadline(chunk, parts) } else { None }
    }

    #[inline(never)]
    fn collection_field_deadline(&self, chunk: &[u8], parts: Parts) -> Option<UnixMs> {
        if !parts.has_overflow() {
            return collections::first_field_deadline(parts.value(chunk));
        }
        match &self.overflows.get(parts.overflow(chunk)).body {
            Body::Run(_) => None,
            Body::Bytes(bytes) => collections::first_field_deadline(bytes),
            Body::Large(large) => match &**large {
                Large::Hash(hash) => hash.first_deadline(),
                _ => None,
            },
        }
    }

    /// Whether an item no longer exists at `now`: its own deadline has passed, or those of all its fields, or it is
    /// [hidden](Heap::is_hidden).
    #[inline(always)]
    pub(crate) fn is_expired(&self, at: Ref, now: UnixMs) -> bool {
        let (chunk, parts) = self.parts(at);
        is_expired(parts.deadline(chunk, self.window), now)
            || (parts.is_collection() && self.all_fields_expired(chunk, parts, now))
            || (self.may_hide(parts) && self.is_hidden(at, now))
    }

    #[inline(always)]
    pub(crate) fn may_hide(&self, parts: Parts) -> bool {
        parts.is_annotated() || self.pending.is_some()
    }

    /// Whether an item is a hash all of whose fields have expired at `now`.
    #[inline(never)]
    fn all_fields_expired(&self, chunk: &[u8], parts: Parts, now: UnixMs) -> bool {
        is_expired(self.collection_field_deadline(chunk, parts), now)
            && matches!(self.overflow_or_collection(chunk, parts), ValueRef::Hash(hash) if hash.at_instant(now).is_empty())
    }

    /// The item without the hash fields that have expired at `now`.
    #[inline(always)]
    pub(crate) fn item_at(&self, at: Ref, now: UnixMs) -> StoredItem<'_> {
        let item = self.item(at);
        let item = StoredItem { deadline: item.deadline.map(crate::held::seen), ..item };
        match item.plain() {
            Some(ValueRef::Hash(hash)) => {
                StoredItem { value: StoredValue::Plain(ValueRef::Hash(hash.at_instant(now))), ..item }
            }
            _ => item,
        }
    }

    /// Records when an item was used last, and how often, if uses are counted.
    #[inline]
    pub(crate) fn write_use(&mut self, at: Ref, tick: Tick, count: u16) {
        self.uses.write(self.arena.chunk_mut(at), tick, count);
    }

    #[inline(always)]
    pub(crate) fn last_access(&self, at: Ref) -> Tick {
        self.uses.last_access(self.arena.chunk(at))
    }

    #[inline(always)]
    pub(crate) fn item(&self, at: Ref) -> StoredItem<'_> {
        let (chunk, parts) = self.parts(at);
        let value = if parts.is_plain() {
            StoredValue::Plain(ValueRef::String(parts.value(chunk)))
        } else if let Some(value) = self.compressed(at) {
            StoredValue::Compressed(value)
        } else {
            StoredValue::Plain(self.overflow_or_collection(chunk, parts))
        };
        StoredItem { value, deadline: parts.deadline(chunk, self.window), last_access: self.uses.last_access(chunk) }
    }

    /// Reads a value on the slow path: an overflow value or a collection.
    #[inline(never)]
    fn overflow_or_collection<'a>(&'a self, chunk: &'a [u8], parts: Parts) -> ValueRef<'a> {
        match self.value_bytes(chunk, parts) {
            Ok(bytes) => collections::string_or_compact(bytes, parts.is_collection()),
            Err(large) => collections::large_ref(large),
        }
    }

    /// The stored bytes of a string or small collection, or else the large collection.
    #[inline]
    pub(crate) fn value_bytes<'a>(&'a self, chunk: &'a [u8], parts: Parts) -> Result<&'a [u8], &'a Large> {
        if !parts.has_overflow() {
            return Ok(parts.value(chunk));
        }
        match &self.overflows.get(parts.overflow(chunk)).body {
            Body::Run(run) => Ok(run.bytes(self.arena.frames())),
            Body::Bytes(bytes) => Ok(bytes),
            Body::Large(large) => Err(large),
        }
    }

    /// Whether an item is an uncompressed string in frames.
    pub(crate) fn is_lendable(&self, at: Ref) -> bool {
        !self.parts(at).1.is_compressed() && self.overflow(at).is_some_and(|it| matches!(it.body, Body::Run(_)))
    }

    /// The value of a [lendable](Heap::is_lendable) item, without a copy.
    pub(crate) fn lend(&mut self, at: Ref) -> Option<Bytes> {
        let (chunk, parts) = self.parts(at);
        let name = self.is_lendable(at).then(|| parts.overflow(chunk))?;
        let Body::Run(run) = &self.overflows.get(name).body else { return None };
        Some(run.lend(self.arena.frames_mut()))
    }

    /// An item's value, if it is compressed.
    #[inline]
    pub(crate) fn compressed(&self, at: Ref) -> Option<CompressedValue<'_>> {
        let (state, (chunk, parts)) = (self.compression.as_ref()?, self.parts(at));
        if !parts.is_compressed() {
            return None;
        }
        Some(state.value(self.value_bytes(chunk, parts).ok()?, parts.is_collection()))
    }

    #[inline]
    pub(super) fn value_mut(&mut self, at: Ref) -> &mut [u8] {
        let parts = Parts::of(self.arena.chunk(at));
        if parts.has_overflow() {
            let name = parts.overflow(self.arena.chunk(at));
            self.overflows.value_mut(name)
        } else {
            parts.value_mut(self.arena.chunk_mut(at))
        }
    }

    /// Whether the key of this chunk's item is stored in its overflow value.
    #[inline]
    pub(super) fn key_is_in_overflow(&self, chunk: &[u8], parts: Parts) -> bool {
        parts.has_overflow() && self.overflows.get(parts.overflow(chunk)).key.is_some()
    }

    /// The shape that an item needs for its present value, this deadline, and `annotation` bytes of an annotation.
    pub(super) fn shape_wanted(&self, at: Ref, deadline: Option<UnixMs>, annotation: usize) -> ChunkShape {
        let (key, (chunk, parts)) = (self.key(at).len(), self.parts(at));
        let deadline = self.window.bytes_of(deadline);
        let value = match self.overflow(at).map(|overflow| &overflow.body) {
            Some(Body::Large(_)) => return ChunkShape::large(key, deadline),
            Some(Body::Run(run)) => run.len(),
            Some(Body::Bytes(bytes)) => bytes.len(),
            None => parts.value(chunk).len(),
        };
        ChunkShape::annotated(key, value, deadline, annotation)
            .collection(parts.is_collection())
            .compressed(parts.is_compressed())
    }

    /// The size of an item's chunk and overflow value.
    pub(crate) fn item_bytes(&self, at: Ref) -> usize {
        let overflow = self.overflow(at).map_or(0, |overflow| size_of::<OverflowValue>() + overflow.bytes());
        self.arena.chunk(at).len() + overflow
    }

    /// What [`Heap::item_bytes`] would be without compression.
    pub(crate) fn plain_item_bytes(&self, at: Ref) -> usize {
        let Some(value) = self.compressed(at) else { return self.item_bytes(at) };
        let (key, length) = (self.key(at).len(), value.plain_bytes());
        let (deadline, annotation) = (self.window.bytes_of(self.deadline(at)), self.annotation(at).0.len());
        let shape = ChunkShape::annotated(key, length, deadline, annotation).collection(value.is_hash);
        let overflow =
            if shape.overflow { size_of::<OverflowValue>() + Body::bytes_for(length, value.is_hash) } else { 0 };
        Arena::rounded(shape.bytes())
            + overflow
            + if shape.key_overflows { collections::allocated_bytes(key) } else { 0 }
    }

    /// Allocates a chunk and writes everything to it but the use, the annotation and the value.
    pub(super) fn create(
        &mut self,
        shape: &ChunkShape,
        key: &[u8],
        deadline: Option<UnixMs>,
        body: impl FnOnce() -> Body,
    ) -> Ref {
        let at = self.arena.allocate(shape.bytes());
        self.annotated += usize::from(shape.annotation > 0);
        let overflow = if shape.overflow {
            let key = shape.key_overflows.then(|| key.into());
            self.overflows.insert(OverflowValue { owner: at, key, body: body() })
        } else {
            0
        };
        let chunk = self.arena.chunk_mut(at);
        chunk::write(chunk, shape, key, overflow);
        Parts::of(chunk).write_deadline(chunk, deadline);
        at
    }

    #[inline]
    pub(super) fn write_annotation(&mut self, at: Ref, annotation: &[u8]) {
        if !annotation.is_empty() {
            let chunk = self.arena.chunk_mut(at);
            Parts::of(chunk).write_annotation(chunk, annotation);
        }
    }

    pub(crate) fn set_fetched(&mut self, at: Ref, is_fetched: bool) {
        chunk::write_fetched(self.arena.chunk_mut(at), is_fetched);
    }

    /// Removes an item's overflow value, before its chunk is freed.
    pub(super) fn take_overflow(&mut self, at: Ref) -> Option<OverflowValue> {
        let (chunk, parts) = self.parts(at);
        if !parts.has_overflow() {
            return None;
        }
        let name = parts.overflow(chunk);
        let (overflow, moved) = self.overflows.remove(name);
        if let Some(owner) = moved {
            let chunk = self.arena.chunk_mut(owner);
            Parts::of(chunk).write_overflow(chunk, name);
        }
        Some(overflow)
    }
}
