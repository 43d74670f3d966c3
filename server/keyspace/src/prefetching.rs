//! Prefetches the memory of items that are about to be looked up. It works in steps, each of which reads what the
//! previous one prefetched. The client executor runs one step for all commands of a group before it runs the next.
//! Prefetching has no effect on the data.

use super::items::Items;
use super::memory::prefetch::{prefetch, prefetch_line};
use super::regions::Keyspace;
use super::store::Region;
use crate::overflow::{Body, OverflowValue};
use larder_protocol::Slot;

impl Keyspace {
    /// Step 1 for a key of this slot and hash: prefetches the hash table's bucket.
    #[inline]
    pub fn prefetch_bucket(&self, slot: Slot, hash: u64) {
        self.of_slot(|| slot).prefetch_bucket(hash);
    }

    /// Step 2: prefetches the page table entry of the item's page. Reads the bucket of [`Keyspace::prefetch_bucket`].
    #[inline]
    pub fn prefetch_page(&self, slot: Slot, hash: u64) {
        self.of_slot(|| slot).prefetch_page(hash);
    }

    /// Step 3: prefetches the item. Reads the entry of [`Keyspace::prefetch_page`].
    #[inline]
    pub fn prefetch_item(&self, slot: Slot, hash: u64) {
        self.of_slot(|| slot).prefetch_item(hash);
    }

    /// Step 4: prefetches the overflow record, if the value is not in the chunk. Reads the item of
    /// [`Keyspace::prefetch_item`].
    #[inline]
    pub fn prefetch_overflow(&self, slot: Slot, hash: u64) {
        self.of_slot(|| slot).prefetch_overflow(hash);
    }

    /// Step 5: prefetches the start of an overflow value. Reads the record of [`Keyspace::prefetch_overflow`].
    #[inline]
    pub fn prefetch_value(&self, slot: Slot, hash: u64) {
        self.of_slot(|| slot).prefetch_value(hash);
    }

    /// Step 6: prefetches the given members, or fields, of a large collection. Needs the value of
    /// [`Keyspace::prefetch_value`].
    pub fn prefetch_members<'a>(&self, slot: Slot, hash: u64, members: impl Iterator<Item = &'a [u8]> + Clone) {
        self.of_slot(|| slot).prefetch_members(hash, members);
    }
}

impl Region {
    /// Step 1: prefetches the hash table's bucket.
    #[inline]
    pub fn prefetch_bucket(&self, hash: u64) {
        self.items.table.prefetch(hash);
    }

    /// Step 2: prefetches the page table entry of the item's page. Reads the bucket of [`Region::prefetch_bucket`].
    #[inline]
    pub fn prefetch_page(&self, hash: u64) {
        let Items { table, heap, .. } = &self.items;
        table.visit_candidates(hash, |at| heap.arena.prefetch_page(at));
    }

    /// Step 3: prefetches the item. Reads the entry of [`Region::prefetch_page`].
    #[inline]
    pub fn prefetch_item(&self, hash: u64) {
        let Items { table, heap, .. } = &self.items;
        table.visit_candidates(hash, |at| prefetch(heap.arena.chunk(at)));
    }

    /// Step 4: prefetches the overflow record, if the value is not in the chunk. Reads the item of
    /// [`Region::prefetch_item`].
    #[inline]
    pub fn prefetch_overflow(&self, hash: u64) {
        self.items.each_overflow(hash, prefetch_line);
    }

    /// Step 5: prefetches the start of an overflow value. Reads the record of [`Region::prefetch_overflow`].
    #[inline]
    pub fn prefetch_value(&self, hash: u64) {
        let frames = self.items.heap.arena.frames();
        self.items.each_overflow(hash, |overflow| match &overflow.body {
            Body::Run(run) => prefetch(run.bytes(frames)),
            Body::Bytes(bytes) => prefetch(bytes),
            Body::Large(large) => prefetch_line(&**large),
        });
    }

    /// Step 6: prefetches the given members, or fields, of a large collection. Needs the value of
    /// [`Region::prefetch_value`].
    pub fn prefetch_members<'a>(&self, hash: u64, members: impl Iterator<Item = &'a [u8]> + Clone) {
        self.items.each_overflow(hash, |overflow| {
            if let Body::Large(large) = &overflow.body {
                large.prefetch_all(members.clone());
            }
        });
    }
}

impl Items {
    /// Visits the overflow values of the items that may have this hash.
    #[inline]
    fn each_overflow(&self, hash: u64, visit: impl Fn(&OverflowValue)) {
        self.table.visit_candidates(hash, |at| {
            if let Some(overflow) = self.heap.overflow(at) {
                visit(overflow);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use crate::collections::CollectionKind;
    use crate::collections::list::{End, ListMut};
    use crate::collections::set::SetMut;
    use crate::{Deadline, HashSeed, Keyspace};

    #[test]
    fn prefetching_changes_nothing() {
        let mut keyspace = Keyspace::new(HashSeed([7; 16]));
        let long_key = vec![b'k'; 3000];
        for (key, length) in [(&b"short"[..], 10), (b"long", 100_000), (b"empty", 0), (&long_key, 5)] {
            keyspace.set_string(key, &vec![b'v'; length], Deadline::Clear, None);
        }
        for (key, elements) in [(&b"set"[..], 1000), (b"small set", 2)] {
            let added = keyspace.edit_collection(key, 0, CollectionKind::Set, true, None, |edit| {
                for n in 0..elements {
                    SetMut(edit).add(format!("element {n}").as_bytes());
                }
            });
            assert!(added.is_ok());
        }
        for (key, elements) in [(&b"small"[..], 2), (b"large", 1000)] {
            let pushed = keyspace.edit_collection(key, 0, CollectionKind::List, true, None, |edit| {
                (0..elements).for_each(|_| ListMut(edit).push(End::Right, b"element"));
            });
            assert!(pushed.is_ok());
        }
        let bytes = keyspace.memory_bytes();
        for key in [&b"short"[..], b"long", b"empty", &long_key, b"small", b"large", b"set", b"small set", b"absent"] {
            let hash = keyspace.hash(key);
            keyspace.prefetch_bucket(0, hash);
            keyspace.prefetch_page(0, hash);
            keyspace.prefetch_item(0, hash);
            keyspace.prefetch_overflow(0, hash);
            keyspace.prefetch_value(0, hash);
            keyspace.prefetch_members(0, hash, [&b"element"[..], b"", b"absent"].into_iter());
            assert_eq!(keyspace.peek(key, 0).is_some(), key != b"absent");
        }
        assert_eq!((keyspace.len(), keyspace.memory_bytes()), (8, bytes));
    }
}
