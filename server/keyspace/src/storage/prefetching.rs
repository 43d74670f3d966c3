//! Prefetches the memory of items that are about to be looked up. It works in steps, each of which reads what the
//! previous one prefetched. The client executor runs one step for all commands of a group before it runs the next.
//! Prefetching has no effect on the data.

use super::items::Items;
use super::overflow::{Body, OverflowValue};
use crate::{PrefetchQueue, prefetch_whole};

/// How much of a value that will be read whole is prefetched. The hardware follows a longer one by itself.
const VALUE_BYTES_MAX: usize = 2048;

/// What is prefetched for a key.
#[derive(Debug, Clone, Copy)]
pub enum PrefetchStep {
    /// The home bucket in the hash table.
    Bucket,
    /// The page table entry of the item's page, or the next bucket if the item may be there.
    Page,
    Item,
    /// The overflow record, if the value is not in the chunk.
    Overflow,
    /// The start of an overflow value.
    Value,
}

impl PrefetchStep {
    /// Runs the steps up to the item. `step` adds the memory of all keys to the queue.
    #[inline(always)]
    pub fn up_to_items(mut step: impl FnMut(Self, &mut PrefetchQueue)) {
        let mut queue = PrefetchQueue::default();
        // Not a loop, so that each call is compiled for its step.
        step(Self::Bucket, &mut queue);
        queue.issue();
        step(Self::Page, &mut queue);
        queue.issue();
        step(Self::Item, &mut queue);
        queue.issue();
    }
}

impl Items {
    #[inline(always)]
    pub(crate) fn prefetch(&self, step: PrefetchStep, hash: u64, queue: &mut PrefetchQueue) {
        let Items { table, heap, .. } = self;
        match step {
            PrefetchStep::Bucket => queue.push(table.home_bucket(hash)),
            PrefetchStep::Page => match table.likely_item(hash) {
                Ok(at) => heap.arena.prefetch_page(at),
                Err(next) => next.into_iter().for_each(|bucket| queue.push(bucket)),
            },
            PrefetchStep::Item => {
                if let Some(at) = table.likely_item(hash).map_or_else(|next| next?.first_candidate(hash), Some) {
                    queue.push(heap.arena.chunk(at));
                }
            }
            PrefetchStep::Overflow => self.each_overflow(hash, |overflow| queue.push(overflow)),
            PrefetchStep::Value => self.each_overflow(hash, |overflow| match &overflow.body {
                Body::Run(run) => queue.push(run.bytes(heap.arena.frames())),
                Body::Bytes(bytes) => queue.push(&bytes[..]),
                Body::Large(large) => queue.push(&**large),
            }),
        }
    }

    /// Prefetches the items with these hashes, whose values will be read whole.
    pub(crate) fn prefetch_values(&self, hashes: &[u64]) {
        use PrefetchStep::{Bucket, Item, Overflow, Page, Value};
        let mut queue = PrefetchQueue::default();
        for step in [Bucket, Page, Item, Overflow, Value] {
            hashes.iter().for_each(|hash| self.prefetch(step, *hash, &mut queue));
            queue.issue();
        }
        for hash in hashes {
            self.each_overflow(*hash, |overflow| {
                if let Body::Bytes(bytes) = &overflow.body {
                    prefetch_whole(&bytes[..bytes.len().min(VALUE_BYTES_MAX)]);
                }
            });
        }
    }

    pub(crate) fn prefetch_members<'a>(&self, hash: u64, members: impl Iterator<Item = &'a [u8]> + Clone) {
        self.each_overflow(hash, |overflow| {
            if let Body::Large(large) = &overflow.body {
                large.prefetch_all(members.clone());
            }
        });
    }

    /// Visits the overflow value of the item that most likely has this hash.
    fn each_overflow(&self, hash: u64, visit: impl FnMut(&OverflowValue)) {
        self.table.likely_item(hash).ok().and_then(|at| self.heap.overflow(at)).into_iter().for_each(visit);
    }
}

#[cfg(test)]
mod tests {
    use super::{PrefetchQueue, PrefetchStep};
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
            keyspace.prefetch_items(std::iter::repeat_n((0, hash), 100));
            let mut queue = PrefetchQueue::default();
            keyspace.prefetch(PrefetchStep::Overflow, (0, hash), &mut queue);
            keyspace.prefetch(PrefetchStep::Value, (0, hash), &mut queue);
            queue.issue();
            keyspace.prefetch_members(0, hash, [&b"element"[..], b"", b"absent"].into_iter());
            assert_eq!(keyspace.peek(key, 0).is_some(), key != b"absent");
        }
        assert_eq!((keyspace.len(), keyspace.memory_bytes()), (8, bytes));
    }
}
