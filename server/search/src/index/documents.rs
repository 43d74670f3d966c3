//! The keys of an index's documents, with their numbers and deadlines.

use super::lists::{PAGE, Paged};
use crate::DocumentNo;
use hashbrown::HashTable;
use larder_base::clock::UnixMs;
use larder_base::random::mix;
use larder_keyspace::HashedKey;
use roaring::RoaringBitmap;

struct Entry {
    key: Box<[u8]>,
    hash: u64,
    deadline: UnixMs,
}

pub struct Documents {
    entries: Paged<Entry>,
    /// Document numbers by key hash. The hash is mixed again, because a build adds keys in hash order.
    numbers: HashTable<DocumentNo>,
    /// For each page of entries, a lower bound on their deadlines.
    first_deadlines: Vec<UnixMs>,
    key_bytes: usize,
}

impl Documents {
    pub const EMPTY: Self =
        Self { entries: Paged::EMPTY, numbers: HashTable::new(), first_deadlines: Vec::new(), key_bytes: 0 };

    pub fn len(&self) -> DocumentNo {
        self.entries.len()
    }

    pub fn all(&self) -> RoaringBitmap {
        let mut all = RoaringBitmap::new();
        all.insert_range(0..self.len());
        all
    }

    pub fn bytes(&self) -> usize {
        self.entries.bytes() + self.numbers.allocation_size() + size_of_val(&*self.first_deadlines) + self.key_bytes
    }

    #[inline]
    pub fn key(&self, no: DocumentNo) -> HashedKey<'_> {
        let Entry { key, hash, .. } = &self.entries[no];
        HashedKey { hash: *hash, key }
    }

    pub fn find(&self, key: HashedKey<'_>) -> Option<DocumentNo> {
        self.numbers.find(mix(key.hash), |no| *self.entries[*no].key == *key.key).copied()
    }

    pub fn add(&mut self, HashedKey { hash, key }: HashedKey<'_>) -> DocumentNo {
        let no = self.len();
        self.entries.push(Entry { key: key.into(), hash, deadline: UnixMs::MAX });
        self.numbers.insert_unique(mix(hash), no, |no| mix(self.entries[*no].hash));
        self.first_deadlines.resize(no as usize / PAGE + 1, UnixMs::MAX);
        self.key_bytes += key.len().next_multiple_of(16);
        no
    }

    pub fn swap_remove(&mut self, removed: DocumentNo) {
        let Entry { key, hash, .. } = &self.entries[removed];
        self.key_bytes -= key.len().next_multiple_of(16);
        self.numbers.find_entry(mix(*hash), |no| *no == removed).expect("it is listed").remove();
        let (moved, last) = (self.entries.pop().expect("there is one"), self.len());
        if removed != last {
            *self.numbers.find_mut(mix(moved.hash), |no| *no == last).expect("it is listed") = removed;
            self.set_deadline(removed, moved.deadline);
            self.entries[removed] = moved;
        }
        self.first_deadlines.truncate((last as usize).div_ceil(PAGE));
        if self.numbers.len() < self.numbers.capacity() / 8 {
            self.numbers.shrink_to(2 * last as usize, |no| mix(self.entries[*no].hash));
        }
    }

    pub fn set_deadline(&mut self, no: DocumentNo, deadline: UnixMs) {
        self.entries[no].deadline = deadline;
        let first = &mut self.first_deadlines[no as usize / PAGE];
        *first = deadline.min(*first);
    }

    /// The documents whose deadline has passed.
    pub fn due(&mut self, now: UnixMs) -> RoaringBitmap {
        let mut due = RoaringBitmap::new();
        for (start, first) in (0..).step_by(PAGE).zip(&mut self.first_deadlines).filter(|(_, first)| **first <= now) {
            let page = (start..self.entries.len()).take(PAGE);
            *first = page.clone().map(|no| self.entries[no].deadline).min().unwrap_or(UnixMs::MAX);
            due.extend(page.filter(|no| self.entries[*no].deadline <= now));
        }
        due
    }
}
