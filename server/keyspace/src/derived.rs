//! Data that is derived from the collections of a database, as search indexes are.
//!
//! It is local to a replica, counts as memory of its items, and goes where they go: a flush or a snapshot drops it. The
//! hooks are below the undo log, so a rollback is one more change. While it is in use it is detached, so that a panic
//! drops it rather than leave it inconsistent.

use crate::collections::CollectionKind;
use crate::storage::arena::Ref;
use crate::storage::items::Items;
use crate::{HashedKey, Keyspace, StoredItem};
use larder_base::clock::UnixMs;
use larder_base::ids::DatabaseNo;
use std::any::Any;

pub trait Derived: Any + Send + Sync {
    /// A key was written, and holds a collection of this kind. With `None` it holds none any more, and `items` may
    /// only be used for hashing.
    fn note_change(&mut self, items: View<'_>, key: &[u8], kind: Option<CollectionKind>);

    /// Whether [`Derived::before_change`] must be called.
    fn has_readers(&self) -> bool;

    /// A key's collection is about to be changed or removed. A rollback does not call this, so a reader that begins
    /// under a savepoint must end under it.
    fn before_change(&mut self, items: View<'_>, key: HashedKey<'_>);

    /// The keys with this prefix have become invisible.
    fn note_invalidation(&mut self, prefix: &[u8]);

    fn bytes(&self) -> usize;

    /// About how much the removal of a key frees.
    fn bytes_of(&self, key: &[u8], kind: CollectionKind) -> usize;
}

pub(crate) struct Attachment {
    pub data: Box<dyn Derived>,
    pub bytes: usize,
    has_readers: bool,
    filter: PrefixFilter,
}

/// Rules out most keys that have none of some prefixes, which spares their writes the call.
struct PrefixFilter {
    /// For each byte, a bit for each position at which a prefix has it.
    positions: [u32; 256],
    /// How many positions are compared: at most those of the shortest prefix.
    length: usize,
}

impl PrefixFilter {
    const EMPTY: Self = Self { positions: [0; 256], length: u32::BITS as usize };

    fn add(&mut self, prefix: &[u8]) {
        self.length = self.length.min(prefix.len());
        (0..self.length).for_each(|at| self.positions[usize::from(prefix[at])] |= 1 << at);
    }

    /// Begins at the end, since an application's keys often share their first bytes.
    #[inline(always)]
    fn may_match(&self, key: &[u8]) -> bool {
        let is_known = |(at, byte): (usize, &u8)| self.positions[usize::from(*byte)] & (1 << at) != 0;
        key.get(..self.length).is_some_and(|head| head.iter().enumerate().rev().all(is_known))
    }
}

/// The items of one database in one region.
#[derive(Clone, Copy)]
pub struct View<'a>(&'a Items);

impl<'a> View<'a> {
    pub fn hashed<'k>(self, key: &'k [u8]) -> HashedKey<'k> {
        HashedKey { hash: self.0.heap.hash(key), key }
    }

    pub fn count(self) -> usize {
        self.0.table.len()
    }

    /// An item that is visible at `now`, and the first deadline of its fields, including those that have passed.
    pub fn peek(self, key: HashedKey<'_>, now: UnixMs) -> Option<(StoredItem<'a>, Option<UnixMs>)> {
        let (heap, at) = (&self.0.heap, self.0.find(key.hash, key.key)?.at);
        (!heap.is_expired(at, now)).then(|| (heap.item_at(at, now), heap.field_deadline(at)))
    }

    /// An item with the fields that it has at `now`, even if it has expired or was invalidated.
    pub fn stored(self, key: HashedKey<'_>, now: UnixMs) -> Option<StoredItem<'a>> {
        Some(self.0.heap.item_at(self.0.find(key.hash, key.key)?.at, now))
    }

    /// The memory of an item, as if it were not compressed.
    pub fn item_bytes(self, key: HashedKey<'_>) -> usize {
        self.0.find(key.hash, key.key).map_or(0, |found| self.0.heap.plain_item_bytes(found.at))
    }

    /// Prefetches the items with these hashes, and their values.
    pub fn prefetch(self, hashes: &[u64]) {
        self.0.prefetch_values(hashes);
    }

    /// Visits a few items from the hash `from` on. Returns where to continue.
    pub fn scan(self, from: u64, visit: &mut dyn FnMut(HashedKey<'_>, Option<CollectionKind>)) -> Option<u64> {
        let (heap, mut range) = (&self.0.heap, Vec::new());
        let next = self.0.collect(from, &mut range);
        range.into_iter().for_each(|(hash, at)| visit(HashedKey { hash, key: heap.key(at) }, heap.kind(at)));
        next
    }
}

/// The place of a database's derived data.
pub struct Slot(Option<Box<Attachment>>);

impl Slot {
    pub fn get<T: Derived>(&mut self) -> Option<&mut T> {
        (&mut *self.0.as_mut()?.data as &mut dyn Any).downcast_mut()
    }

    /// Attaches data unless there is some, and has it told of the keys with these prefixes, too.
    pub fn attach<T: Derived + Default>(&mut self, prefixes: &[Vec<u8>]) -> &mut T {
        let new = || {
            Box::new(Attachment {
                data: Box::<T>::default(),
                bytes: 0,
                has_readers: false,
                filter: PrefixFilter::EMPTY,
            })
        };
        let filter = &mut self.0.get_or_insert_with(new).filter;
        prefixes.iter().for_each(|prefix| filter.add(prefix));
        self.get().expect("there is one type of derived data")
    }

    pub fn clear(&mut self) {
        self.0 = None;
    }
}

fn detached<R>(items: &mut Items, work: impl FnOnce(&mut Slot, View<'_>) -> R) -> R {
    let mut slot = Slot(items.heap.derived.take());
    let result = work(&mut slot, View(items));
    if let Some(attachment) = &mut slot.0 {
        attachment.bytes = size_of::<Attachment>() + attachment.data.bytes();
        attachment.has_readers = attachment.data.has_readers();
    }
    items.heap.derived = slot.0;
    result
}

/// Works on the derived data of a database in a region. May return `None` if it has no items there.
pub fn update<R>(
    keyspace: &mut Keyspace,
    region: u16,
    database: DatabaseNo,
    work: impl FnOnce(&mut Slot, View<'_>) -> R,
) -> Option<R> {
    keyspace.region_mut(region.into()).with_items(database, |items| detached(items, work))
}

/// The databases of a region, with their items and derived data.
pub fn databases<T: Derived>(
    keyspace: &Keyspace,
    region: u16,
) -> impl Iterator<Item = (DatabaseNo, View<'_>, Option<&T>)> {
    keyspace.region(region.into()).all_items().map(|(database, items)| {
        (database, View(items), items.heap.derived.as_ref().and_then(|it| (&*it.data as &dyn Any).downcast_ref()))
    })
}

/// Must be called before an item changes.
#[inline(always)]
pub(crate) fn before_change(items: &mut Items, hash: u64, at: Ref) {
    if has_readers(items) {
        warn_readers(items, hash, at);
    }
}

#[inline(always)]
pub(crate) fn has_readers(items: &Items) -> bool {
    items.heap.derived.as_ref().is_some_and(|attachment| attachment.has_readers)
}

#[cold]
fn warn_readers(items: &mut Items, hash: u64, at: Ref) {
    if items.heap.parts(at).1.is_collection() {
        detached(items, |slot, view| {
            slot.0.iter_mut().for_each(|it| it.data.before_change(view, HashedKey { hash, key: view.0.heap.key(at) }));
        });
    }
}

/// Must be called after an item was written that is or was a collection, and before one is removed.
#[inline(always)]
pub(crate) fn note(items: &mut Items, at: Ref, is_removed: bool) {
    if let Some(attachment) = &items.heap.derived
        && attachment.filter.may_match(items.heap.key(at))
    {
        notify(items, at, is_removed);
    }
}

/// [`note`] of a write, for a caller that has the key at hand.
#[inline(always)]
pub(crate) fn note_write(items: &mut Items, at: Ref, key: &[u8]) {
    debug_assert_eq!(items.heap.key(at), key);
    if items.heap.derived.as_ref().is_some_and(|attachment| attachment.filter.may_match(key)) {
        notify(items, at, false);
    }
}

#[inline(never)]
fn notify(items: &mut Items, at: Ref, is_removed: bool) {
    if is_removed && !items.heap.parts(at).1.is_collection() {
        return;
    }
    detached(items, |slot, view| {
        // The value of an item may have been taken before its removal.
        let kind = if is_removed { None } else { view.0.heap.kind(at) };
        slot.0.iter_mut().for_each(|it| it.data.note_change(view, view.0.heap.key(at), kind));
    });
}

#[cfg(test)]
mod tests {
    use super::PrefixFilter;

    #[test]
    fn a_filter_passes_the_keys_of_all_its_prefixes() {
        let (long, mut filter) = ("x".repeat(40), PrefixFilter::EMPTY);
        let prefixes = [&long, "app:cache:", "app:doc:", "app:memories:", ""];
        for (position, prefix) in prefixes.iter().enumerate() {
            assert!(["app:user:1", "app", ""].iter().all(|key| !filter.may_match(key.as_bytes())));
            filter.add(prefix.as_bytes());
            for earlier in &prefixes[..=position] {
                assert!(filter.may_match(earlier.as_bytes()) && filter.may_match(format!("{earlier}1").as_bytes()));
            }
        }
    }
}
