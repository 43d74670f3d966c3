//! The items of one database. Every change keeps chunk, hash table, recency order and deadline order consistent.
//!
//! An item is referred to by its chunk. It moves when its size changes, and when another chunk of the same size is
//! freed, so a reference is only valid until the next change.

use super::arena::{Arena, Mark, Ref};
use super::chunk::{self, ChunkShape, Parts, Window};
use super::deadlines::Deadlines;
use super::heap::Heap;
use super::item_deadlines::ItemDeadlines;
use super::order::{Ranked, Walk};
use super::overflow::{Body, OverflowValues};
use super::table::{Found, Table, TablePosition};
use crate::cache::{Annotation, AnnotationBuf};
use crate::collections::Large;
use crate::eviction::frequency::{self, LfuParameters};
use crate::eviction::hit_density::DensityPolicy;
use crate::eviction::recency::{AccessTracking, Recency};
use crate::{EvictionPolicy, HashSeed, Policies, derived};
use larder_base::clock::{Tick, UnixMs};
use larder_base::ids::DatabaseNo;
use larder_base::random::mix;

/// The longest buffer that is kept in [`Items::scratch`] for the next use.
pub(crate) const SCRATCH_BYTES_MAX: usize = 4096;

/// An item's reference, its chunk, and the parts of that.
type FoundChunk<'a> = (Ref, &'a [u8], Parts);

/// What a write does to the value.
pub(crate) enum Content<'a> {
    /// Stores this string.
    Value(&'a [u8]),
    /// Stores this small collection.
    Compact(&'a [u8]),
    /// Stores this large collection.
    Large(Box<Large>),
    /// Changes the length of the existing string: cuts it, or pads it with zeros.
    Resized(usize),
    /// Keeps the existing value, of whatever type.
    Kept,
}

/// What is to be stored in an item.
#[derive(Clone, Copy)]
pub struct Annotated<'a, T> {
    pub value: T,
    /// `None` keeps the annotation of an existing string; the default one removes it.
    pub annotation: Option<Annotation<'a>>,
}

impl Content<'_> {
    /// The shape of an item with this content, a key of this length, and so many bytes of a deadline and, for a
    /// string, an annotation. Not for [`Content::Kept`].
    #[inline]
    fn shape(&self, key: usize, deadline: usize, annotation: usize) -> ChunkShape {
        match self {
            Self::Value(value) => ChunkShape::annotated(key, value.len(), deadline, annotation),
            Self::Compact(bytes) => ChunkShape::new(key, bytes.len(), deadline).collection(true),
            Self::Resized(length) => ChunkShape::annotated(key, *length, deadline, annotation),
            Self::Large(_) | Self::Kept => ChunkShape::large(key, deadline),
        }
    }
}

/// The items of one database.
pub(crate) struct Items {
    pub(crate) heap: Heap,
    pub(crate) table: Table,
    pub(crate) recency: Recency,
    pub(crate) deadlines: ItemDeadlines,
    /// Used only while uses are counted for LFU.
    pub(crate) lfu: LfuParameters,
    /// Used only under `allkeys-auto`.
    pub(crate) density: Option<Box<DensityPolicy>>,
    /// Whether only changes count as uses.
    pub(crate) ignores_reads: bool,
    rng: u64,
    /// For each hash with field deadlines, the soonest of them.
    pub(crate) field_deadlines: Deadlines,
    /// Holds a short value while its item moves to a chunk of another size.
    pub(crate) scratch: Vec<u8>,
}

impl Items {
    pub(crate) fn new(seed: HashSeed) -> Self {
        Self {
            heap: Heap::new(seed),
            table: Table::new(),
            recency: Recency::new(),
            deadlines: ItemDeadlines::new(),
            lfu: LfuParameters::default(),
            density: None,
            ignores_reads: false,
            rng: 0,
            field_deadlines: Deadlines::default(),
            scratch: Vec::new(),
        }
    }

    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        self.heap.arena.bytes()
            + self.heap.overflows.bytes()
            + self.table.bytes()
            + self.deadlines.bytes()
            + self.field_deadlines.bytes()
            + self.recency.bytes()
            + self.scratch.capacity()
            + self.optional_bytes()
    }

    #[inline]
    pub(crate) fn find(&self, hash: u64, key: &[u8]) -> Option<Found> {
        self.find_chunk(hash, key).map(|(place, (at, ..))| Found { place, at })
    }

    /// [`Items::find`], which also returns the item's chunk.
    #[inline(always)]
    pub(crate) fn find_chunk(&self, hash: u64, key: &[u8]) -> Option<(TablePosition, FoundChunk<'_>)> {
        self.table.find_map(
            hash,
            #[inline(always)]
            |at| {
                let (chunk, parts) = self.heap.parts(at);
                (self.heap.key_in(chunk, parts) == key).then_some((at, chunk, parts))
            },
        )
    }

    /// Finds an item whose key has this hash.
    pub(crate) fn find_by_hash(&self, hash: u64) -> Option<Found> {
        self.table.find(hash, |at| self.heap.hash_at(at) == hash)
    }

    /// The memory of keys and values.
    pub(crate) fn content_bytes(&self) -> usize {
        self.heap.arena.page_bytes() + self.heap.overflows.bytes()
    }

    pub(crate) fn saved_bytes(&self) -> usize {
        self.heap.compression.as_ref().map_or(0, |state| state.saved_bytes())
    }

    #[inline]
    pub(super) fn optional_bytes(&self) -> usize {
        self.heap.compression.as_ref().map_or(0, |state| state.bytes())
            + self.density.as_ref().map_or(0, |policy| policy.bytes())
            + self.heap.pending.as_ref().map_or(0, |pending| pending.bytes())
            + self.heap.protection.bytes()
            + self.heap.derived.as_ref().map_or(0, |derived| derived.bytes)
    }

    /// Adds an item whose key must not exist yet, as the most recent one.
    pub(crate) fn insert(&mut self, hash: u64, key: &[u8], content: Content<'_>, deadline: Option<UnixMs>, tick: Tick) {
        self.insert_annotated(hash, key, content, Annotation::default(), deadline, tick);
    }

    /// [`Items::insert`] with an annotation, which only a string may have.
    pub(crate) fn insert_annotated(
        &mut self,
        hash: u64,
        key: &[u8],
        content: Content<'_>,
        Annotation(annotation): Annotation<'_>,
        deadline: Option<UnixMs>,
        tick: Tick,
    ) {
        self.move_window(deadline);
        let shape = content.shape(key.len(), self.heap.window.bytes_of(deadline), annotation.len());
        let at = self.create(&shape, key, content, deadline);
        self.heap.write_annotation(at, annotation);
        let count = match self.heap.uses.tracking() {
            AccessTracking::Density => self.learn_from_insert(hash, tick),
            tracking => frequency::new_count(tracking),
        };
        self.heap.write_use(at, tick, count);
        self.deadlines.change(None, deadline);
        self.note(at, deadline);
        if shape.is_collection() {
            self.index_fields(at);
        }
        let heap = &self.heap;
        self.table.insert(hash, at, heap);
        if shape.is_collection() {
            derived::note_write(self, at, key);
        }
        if self.compresses() {
            self.enqueue(at);
        }
    }

    /// Updates the orders when an item has moved to `at`, or its deadline has changed to this one.
    #[inline]
    fn note(&mut self, at: Ref, deadline: Option<UnixMs>) {
        self.recency.note(&mut self.heap, at);
        if let Some(deadline) = deadline {
            self.deadlines.note(&mut self.heap.arena, at, deadline);
        }
    }

    /// Advances the window of four-byte deadlines to include `deadline`, if possible. It never advances past the
    /// earliest stored deadline, because deadlines written under an earlier window must decode to the same value.
    #[inline]
    fn move_window(&mut self, deadline: Option<UnixMs>) {
        /// How far the window begins before the first deadline, to leave room for sooner ones.
        const BEFORE_MS: u64 = 1 << 30;
        let Some(deadline) = deadline.filter(|_| self.heap.window.bytes_of(deadline) != 4) else { return };
        let start = match self.soonest() {
            None => deadline.saturating_sub(BEFORE_MS),
            Some(soonest) => soonest.min(deadline).max(self.heap.window.start),
        };
        self.heap.window = Window { start };
    }

    /// Adds the soonest deadline of an item's fields to the index, if there is one.
    #[inline]
    fn index_fields(&mut self, at: Ref) {
        if let Some(deadline) = self.heap.field_deadline(at) {
            self.field_deadlines.insert(deadline, at);
        }
    }

    /// Removes the item's earliest field deadline from the index, before its content changes. Idempotent.
    #[inline]
    pub(crate) fn unindex_fields(&mut self, at: Ref) {
        if self.field_deadlines.len() > 0
            && let Some(deadline) = self.heap.field_deadline(at)
        {
            self.field_deadlines.remove_if_there(deadline, at);
        }
    }

    /// Allocates and fills a chunk for new content.
    fn create(&mut self, shape: &ChunkShape, key: &[u8], content: Content<'_>, deadline: Option<UnixMs>) -> Ref {
        match content {
            Content::Value(value) if shape.overflow => {
                let body = Body::string(self.heap.arena.frames_mut(), value);
                self.heap.create(shape, key, deadline, || body)
            }
            Content::Value(value) | Content::Compact(value) => {
                let at = self.heap.create(shape, key, deadline, || Body::Bytes(value.to_vec()));
                if !shape.overflow {
                    self.heap.value_mut(at).copy_from_slice(value);
                }
                at
            }
            Content::Large(large) => self.heap.create(shape, key, deadline, || Body::Large(large)),
            Content::Resized(_) | Content::Kept => unreachable!("this content requires an existing item"),
        }
    }

    /// Records a use at `tick`.
    #[inline(always)]
    pub(crate) fn touch(&mut self, at: Ref, tick: Tick) {
        let tracking = self.heap.uses.tracking();
        if tracking.counts() {
            return self.count_use(at, tick);
        }
        self.heap.write_use(at, tick, 0);
        if tracking == AccessTracking::Order && tick < self.heap.arena.mark(Mark::Use, at) {
            self.recency.note(&mut self.heap, at);
        }
    }

    fn count_use(&mut self, at: Ref, tick: Tick) {
        let rng = self.next_random();
        let chunk = self.heap.arena.chunk(at);
        let idle = tick.saturating_sub(self.heap.uses.last_access(chunk));
        let uses = &self.heap.uses;
        let (tracking, before) = (uses.tracking(), uses.count(chunk));
        if tracking == AccessTracking::Density {
            self.learn_from_hit(before, idle, tick);
        }
        let count = frequency::used(tracking, before, idle, self.lfu, rng);
        self.heap.write_use(at, tick, count);
    }

    /// Changes the time of the last use without counting a use.
    pub(crate) fn set_last_access(&mut self, at: Ref, tick: Tick) {
        let count = self.heap.uses.count(self.heap.arena.chunk(at));
        self.heap.write_use(at, tick, count);
        self.recency.note(&mut self.heap, at);
    }

    /// A random number. It may differ between replicas, because it only affects the choice of eviction victims, which
    /// only the leader makes.
    pub(crate) fn next_random(&mut self) -> u64 {
        self.rng = self.rng.wrapping_add(1);
        mix(self.rng)
    }

    /// A random number below `end`, which is not 0.
    pub(crate) fn random_below(&mut self, end: usize) -> usize {
        ((u128::from(self.next_random()) * end as u128) >> 64) as usize
    }

    /// Selects the access tracking: the LRU order (of all items, or only of those with a deadline), counts, or neither.
    /// A change visits every item.
    pub(crate) fn keep(&mut self, policies: &Policies, database: DatabaseNo) {
        let policy = policies.of(database);
        let (protection, spares) = (&mut self.heap.protection, policy == EvictionPolicy::CacheLru);
        let has_stopped_sparing = std::mem::replace(&mut protection.spares, spares) && !spares;
        let before = std::mem::replace(&mut protection.rules, policies.protection.clone());
        let has_fewer_patterns = before.is_some_and(|old| {
            !policies.protection.as_ref().is_some_and(|new| new.patterns.is_superset(&old.patterns))
        });
        protection.queues.clone_from(&policies.queues);
        if has_stopped_sparing || has_fewer_patterns {
            self.recency.revisit_all(&self.heap.uses);
        }
        self.ignores_reads = policy.ignores_reads();
        self.density.take_if(|_| policy.tracking() != AccessTracking::Density);
        self.recency.keep(&mut self.heap, policy);
    }

    pub(crate) fn set_blessed(&mut self, hash: u64, at: Ref, is_blessed: bool) {
        self.heap.protection.set_blessed(hash, is_blessed);
        self.recency.note(&mut self.heap, at);
    }

    /// Changes value and deadline of an item, and records a use if `touch` is given. `edit` may change the bytes of a
    /// resized string. The annotation stays, unless the value is replaced.
    #[inline]
    pub(crate) fn write(
        &mut self,
        found: Found,
        key: &[u8],
        content: Content<'_>,
        deadline: Option<UnixMs>,
        touch: Option<Tick>,
        edit: impl FnOnce(&mut [u8]),
    ) {
        let annotation = (!matches!(content, Content::Kept | Content::Resized(_))).then(Annotation::default);
        self.write_annotated(found, key, Annotated { value: content, annotation }, deadline, touch, edit);
    }

    /// [`Items::write`] with the new annotation, or `None` to keep it. Only a string may have one.
    pub(crate) fn write_annotated(
        &mut self,
        Found { place, at }: Found,
        key: &[u8],
        Annotated { value: content, annotation }: Annotated<'_, Content<'_>>,
        deadline: Option<UnixMs>,
        touch: Option<Tick>,
        edit: impl FnOnce(&mut [u8]),
    ) {
        let (at, is_fresh) = if self.heap.compression.is_some() {
            self.before_write(Found { place, at }, &content, touch)
        } else {
            (at, false)
        };
        self.move_window(deadline);
        let is_resized = matches!(content, Content::Resized(_));
        let kept = || (self.heap.annotated > 0).then(|| self.heap.annotation(at));
        let annotation_bytes = annotation.or_else(kept).map_or(0, |it| it.0.len());
        let shape = match content {
            Content::Kept => self.heap.shape_wanted(at, deadline, annotation_bytes),
            _ => content.shape(key.len(), self.heap.window.bytes_of(deadline), annotation_bytes),
        };
        self.unindex_fields(at);
        let (chunk, parts) = self.heap.parts(at);
        let old_shape = parts.shape(chunk, self.heap.key_is_in_overflow(chunk, parts));
        let old_deadline = parts.deadline(chunk, self.heap.window);
        let room = chunk.len();
        self.deadlines.change(old_deadline, deadline);
        let at = if shape.same_but_value(&old_shape) && Arena::rounded(shape.bytes()) == room {
            self.write_in_place(at, parts, &shape, content, deadline);
            at
        } else {
            self.write_to_new_chunk(Found { place, at }, key, &shape, content, deadline)
        };
        self.heap.write_annotation(at, annotation.unwrap_or_default().0);
        if is_resized {
            edit(self.heap.value_mut(at));
        } else if shape.is_collection() {
            self.index_fields(at);
        }
        if let Some(tick) = touch {
            self.touch(at, tick);
        }
        if old_deadline != deadline {
            self.note(at, deadline);
        } else if parts.is_collection() && touch.is_none() {
            // A value that is not spared may have replaced the collection.
            self.recency.note(&mut self.heap, at);
        }
        if self.heap.derived.is_some() && (shape.is_collection() || parts.is_collection()) {
            derived::note_write(self, at, key);
        }
        if is_fresh {
            self.enqueue(at);
        }
    }

    /// Ends a change of a large collection that was put back: indexes its field deadlines, and records the use.
    pub(crate) fn end_edit(&mut self, at: Ref, touch: Option<Tick>) {
        self.index_fields(at);
        derived::note(self, at, false);
        if let Some(tick) = touch {
            self.touch(at, tick);
        }
    }

    #[inline]
    fn write_in_place(
        &mut self,
        at: Ref,
        parts: Parts,
        shape: &ChunkShape,
        content: Content<'_>,
        deadline: Option<UnixMs>,
    ) {
        let chunk = self.heap.arena.chunk_mut(at);
        parts.write_deadline(chunk, deadline);
        if matches!(content, Content::Kept) {
            return;
        }
        if shape.overflow {
            chunk::write_fetched(chunk, false);
            let name = parts.overflow(chunk);
            return self.write_overflow(name, shape, content);
        }
        let old_length = parts.value(chunk).len();
        chunk::write_flags(chunk, shape);
        let value = parts.new_value_mut(chunk, shape);
        match content {
            Content::Value(new) | Content::Compact(new) => value.copy_from_slice(new),
            Content::Resized(length) if length > old_length => value[old_length..].fill(0),
            Content::Resized(_) | Content::Kept | Content::Large(_) => {}
        }
    }

    #[inline(never)]
    fn write_overflow(&mut self, name: u32, shape: &ChunkShape, content: Content<'_>) {
        let (overflows, frames) = (&mut self.heap.overflows, self.heap.arena.frames_mut());
        let new = match content {
            Content::Large(large) => Body::Large(large),
            Content::Kept => return,
            Content::Resized(length) => {
                overflows.change(name, |body| {
                    if let Body::Run(_) = body {
                        let run = std::mem::replace(body, Body::Bytes(Vec::new()));
                        *body = Body::Bytes(run.into_bytes(frames));
                    }
                    if let Body::Bytes(old) = body {
                        OverflowValues::resize(old, length);
                    }
                });
                return;
            }
            Content::Value(value) | Content::Compact(value) => {
                let reused = overflows.change(name, |body| match body {
                    Body::Run(old) => old.rewrite(frames, value),
                    Body::Bytes(old) if value.len() <= old.capacity() && old.capacity() / 2 <= value.len() => {
                        old.clear();
                        old.extend_from_slice(value);
                        true
                    }
                    _ => false,
                });
                if reused {
                    return;
                }
                if shape.is_collection() { Body::Bytes(value.to_vec()) } else { Body::string(frames, value) }
            }
        };
        overflows.change(name, |body| std::mem::replace(body, new)).free(frames);
    }

    /// Moves an item to a new chunk of another shape, and returns its new reference.
    pub(crate) fn write_to_new_chunk(
        &mut self,
        Found { place, at }: Found,
        key: &[u8],
        shape: &ChunkShape,
        content: Content<'_>,
        deadline: Option<UnixMs>,
    ) -> Ref {
        let old_overflow = self.heap.take_overflow(at);
        let resized = match content {
            Content::Resized(length) => Some(length),
            Content::Kept => None,
            content => {
                let new = self.create(shape, key, content, deadline);
                if let Some(old) = old_overflow {
                    old.body.free(self.heap.arena.frames_mut());
                }
                return self.take_place(Found { place, at }, new, deadline);
            }
        };
        let new = match old_overflow.map(|overflow| overflow.body) {
            Some(body @ Body::Large(_)) => self.heap.create(shape, key, deadline, || body),
            Some(body @ Body::Run(_)) if shape.overflow && resized.is_none() => {
                self.heap.create(shape, key, deadline, || body)
            }
            body => {
                let mut value = match body {
                    Some(body) => body.into_bytes(self.heap.arena.frames_mut()),
                    None => {
                        let mut value = std::mem::take(&mut self.scratch);
                        let (chunk, parts) = self.heap.parts(at);
                        value.clear();
                        value.extend_from_slice(parts.value(chunk));
                        value
                    }
                };
                let length = resized.unwrap_or(value.len());
                if shape.overflow {
                    OverflowValues::resize(&mut value, length);
                    self.heap.create(shape, key, deadline, || Body::Bytes(value))
                } else {
                    value.resize(length, 0);
                    let new = self.heap.create(shape, key, deadline, || Body::Bytes(Vec::new()));
                    self.heap.value_mut(new).copy_from_slice(&value);
                    if value.capacity() <= SCRATCH_BYTES_MAX {
                        self.scratch = value;
                    }
                    new
                }
            }
        };
        self.heap.set_fetched(new, resized.is_none() && self.heap.parts(at).1.is_fetched());
        self.take_place(Found { place, at }, new, deadline)
    }

    /// Replaces the chunk `at` by the chunk `new` and frees it; returns where the item is afterwards.
    fn take_place(&mut self, Found { place, at }: Found, new: Ref, deadline: Option<UnixMs>) -> Ref {
        let used = chunk::use_of(self.heap.arena.chunk(at));
        chunk::write_use(self.heap.arena.chunk_mut(new), used);
        if self.heap.annotated > 0 && self.heap.annotation(at).0.len() == self.heap.annotation(new).0.len() {
            self.heap.write_annotation(new, &AnnotationBuf::from(self.heap.annotation(at).0));
        }
        self.note(new, deadline);
        self.table.replace(place, new);
        // Freeing a chunk may move the chunk that was just filled.
        if self.free_chunk(at) == Some(new) { at } else { new }
    }

    /// Frees a chunk to which nothing refers any more, and updates all references to the chunk that is moved into its
    /// place. Returns that one's old reference.
    fn free_chunk(&mut self, at: Ref) -> Option<Ref> {
        if self.heap.annotated > 0 {
            self.heap.annotated -= usize::from(self.heap.parts(at).1.is_annotated());
        }
        let moved = self.heap.arena.free(at)?;
        let (chunk, parts) = self.heap.parts(at);
        let deadline = parts.deadline(chunk, self.heap.window);
        let overflow = parts.has_overflow().then(|| parts.overflow(chunk));
        if let Some(name) = overflow {
            self.heap.overflows.set_owner(name, at);
        }
        let Found { place, .. } =
            self.table.find(self.heap.hash_at(at), |other| other == moved).expect("items are in the table");
        self.table.replace(place, at);
        self.note(at, deadline);
        // An item that is being written is not in the index.
        if self.field_deadlines.len() > 0
            && let Some(deadline) = self.heap.field_deadline(at)
            && self.field_deadlines.remove_if_there(deadline, moved)
        {
            self.field_deadlines.insert(deadline, at);
        }
        Some(moved)
    }

    pub(crate) fn soonest(&mut self) -> Option<UnixMs> {
        let first = self.deadlines.first(&mut self.heap.arena, self.heap.window)?;
        self.heap.deadline(first)
    }

    /// The next victim of a policy with an order. A walk ends with [`Recency::end`].
    pub(crate) fn next(&mut self, walk: &mut Walk) -> Option<Ranked> {
        self.recency.next(walk, &mut self.heap)
    }

    /// Visits the items that have expired at `now`, soonest first, until `visit` returns false or none is left.
    pub(crate) fn walk_expired(&mut self, now: UnixMs, mut visit: impl FnMut(&Heap, Ranked) -> bool) {
        let mut walk = Walk::default();
        loop {
            let Heap { arena, window, .. } = &mut self.heap;
            let Some(item) = self.deadlines.next(&mut walk, now, arena, *window) else { break };
            if !visit(&self.heap, item) {
                break;
            }
        }
        self.deadlines.end(walk);
    }

    /// Ends a walk whose visited items are about to be removed, except for `item`.
    pub(crate) fn put_back(&mut self, item: Ranked) {
        self.recency.end(Walk::of(item));
    }

    /// Visits the victims in their order until `visit` returns false or none is left.
    pub(crate) fn walk(&mut self, mut visit: impl FnMut(&Heap, Ranked) -> bool) {
        let mut walk = Walk::default();
        while let Some(item) = self.next(&mut walk)
            && visit(&self.heap, item)
        {}
        self.recency.end(walk);
    }

    pub(crate) fn remove(&mut self, hash: u64, Found { place, at }: Found) {
        derived::note(self, at, true);
        self.unindex_fields(at);
        self.release_dictionary(at);
        if self.density.is_some() {
            self.remember_uses(hash, at);
        }
        self.deadlines.change(self.heap.deadline(at), None);
        let heap = &self.heap;
        self.table.remove(hash, place, heap);
        if let Some(overflow) = self.heap.take_overflow(at) {
            overflow.body.free(self.heap.arena.frames_mut());
        }
        self.free_chunk(at);
        self.recency.tidy(&self.heap.arena);
        self.deadlines.tidy(&self.heap.arena);
    }

    /// Appends the items of a range of hashes that begins at `from`, in the order of hashes (and of keys, if those are
    /// equal). This order is the same on every replica that holds the same items. Returns where the range ends; that
    /// depends on the layout of the table.
    pub(crate) fn collect(&self, from: u64, out: &mut Vec<(u64, Ref)>) -> Option<u64> {
        let begin = out.len();
        let end = self.table.collect(from, &self.heap, out);
        out[begin..].sort_unstable_by(|(hash, at), (other_hash, other)| {
            hash.cmp(other_hash).then_with(|| self.heap.key(*at).cmp(self.heap.key(*other)))
        });
        end
    }
}
