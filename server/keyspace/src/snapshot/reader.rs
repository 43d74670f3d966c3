//! The snapshot reader: a point-in-time image of the items, read while the keyspace keeps changing.
//!
//! A cursor reads items in hash order. Before an item ahead of the cursor changes, its pre-image is written to the
//! backlog, once, and its key is recorded. The keys of new items are recorded, too. The cursor skips recorded keys. Its
//! position is a hash, which does not depend on the layout of the table, so it stays valid while the table grows and
//! shrinks.
//!
//! A long value is read in fragments, each of which fills the rest of a snapshot part. The reader remembers its
//! position in the value, which is valid until the value changes. A large collection that is edited in place gets a
//! [`PreImage`], which saves only the elements that change. Before any other change, the rest of the value is written
//! to the backlog, under the caller's lock. That is the only pause that grows with the size of a value.
//!
//! When the database is flushed, the reader keeps the old items and reads the rest from them. When databases are
//! swapped, a reader stays with its items, and writes them under the number that the database had when the reader was
//! opened.

use super::part;
use crate::ItemRef;
use crate::cache::{Metadata, PendingInvalidations};
use crate::collections::encoding::Position;
use crate::collections::pre_image::PreImage;
use crate::compression::{CompressedValue, Dictionary};
use crate::memory::prefetch::prefetch;
use crate::storage::arena::Ref;
use crate::storage::items::Items;
use crate::storage::table::Found;
use larder_base::clock::Tick;
use larder_base::ids::DatabaseNo;
use smallvec::SmallVec;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// The sizes of the units that the reader writes.
#[derive(Clone, Copy)]
pub(crate) struct WriteSizes {
    /// The approximate size of a block of the backlog. Blocks are read whole.
    block_bytes: usize,
    /// The minimum space that an item gets in a snapshot part, even a full one. A remainder up to this size is not
    /// split.
    fragment_bytes_min: usize,
}

impl WriteSizes {
    pub(crate) const SERVED: Self = Self { block_bytes: 16 * 1024, fragment_bytes_min: 32 * 1024 };
    /// Small enough that the values in tests are fragmented, too.
    const TESTED: Self = Self { block_bytes: 256, fragment_bytes_min: 100 };
}

impl Default for WriteSizes {
    fn default() -> Self {
        if cfg!(any(test, fuzzing)) { Self::TESTED } else { Self::SERVED }
    }
}

/// The estimated memory overhead of a recorded key.
const NOTE_BYTES: usize = 64;
/// The length of the first fragment of a collection that gets a [`PreImage`]. It carries the item's metadata.
const FIRST_FRAGMENT_BYTES: usize = 64;

/// What is about to happen to an item.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change {
    /// A large collection stays in the item, and reports its changes to its [`PreImage`].
    InPlace,
    Any,
}

#[derive(Default)]
pub(crate) struct DatabaseSnapshotReader {
    pub(crate) sizes: WriteSizes,
    /// The number that the database had when the snapshot reader was opened.
    database: DatabaseNo,
    /// Items with lower hashes were read; `None`: all items were.
    cursor: Option<u64>,
    /// The keys that the cursor skips, by hash: those in the backlog, and those added since the snapshot reader was
    /// opened.
    noted: BTreeMap<u64, SmallVec<Box<[u8]>, 1>>,
    noted_bytes: usize,
    backlog: VecDeque<Vec<u8>>,
    compressed_backlog: Vec<CompressedPreImage>,
    backlog_bytes: usize,
    backlog_capacity: usize,
    /// The largest pre-image that was written to the backlog since it was last empty.
    largest_bytes: usize,
    /// The pre-images of collections that were edited in place, by key. The cursor rests until they are read.
    edited: BTreeMap<Box<[u8]>, Box<PreImage>>,
    edited_bytes: usize,
    /// The partly read item. Its key is recorded, and the cursor is at its hash.
    begun: Option<PartlyReadItem>,
    /// The old items, if the database was flushed.
    old: Option<Items>,
    /// The pending invalidations when the reader was opened. Items are written as they were in effect then.
    pending: Option<Box<PendingInvalidations>>,
}

/// A pre-image that stays compressed until it is read. Otherwise, evicting its item would take memory.
struct CompressedPreImage {
    key: Box<[u8]>,
    dictionary: Arc<Dictionary>,
    stored: Box<[u8]>,
    is_hash: bool,
    metadata: Metadata,
    last_access: Tick,
    position: Position,
}

impl CompressedPreImage {
    fn bytes(&self) -> usize {
        size_of::<Self>() + self.key.len() + self.stored.len()
    }

    fn write(mut self, out: &mut bytes::BytesMut) {
        let mut buffer = Vec::new();
        let value = CompressedValue { dictionary: &self.dictionary, stored: &self.stored, is_hash: self.is_hash };
        let item = ItemRef {
            value: value.read(&mut buffer),
            deadline: self.metadata.deadline,
            last_access: self.last_access,
            is_lendable: false,
        };
        while part::write_item(out, &self.key, (item, &self.metadata), &mut self.position, value.plain_bytes()) {}
    }
}

/// A partly read item.
struct PartlyReadItem {
    hash: u64,
    key: Box<[u8]>,
    position: Position,
}

impl PartlyReadItem {
    fn is(&self, hash: u64, key: &[u8]) -> bool {
        self.hash == hash && *self.key == *key
    }
}

impl DatabaseSnapshotReader {
    pub(super) fn new(database: DatabaseNo, pending: Option<Box<PendingInvalidations>>) -> Self {
        Self { database, pending, cursor: Some(0), ..Self::default() }
    }

    pub(crate) fn has_more(&self) -> bool {
        self.cursor.is_some() || !self.backlog.is_empty() || !self.compressed_backlog.is_empty()
    }

    /// The size of the pre-images that have not been read yet.
    pub(crate) fn backlog_bytes(&self) -> usize {
        self.backlog_bytes + self.edited_bytes
    }

    pub(crate) fn largest_bytes(&self) -> usize {
        let edited = self.edited.values().map(|image| image.copied_bytes());
        edited.fold(self.largest_bytes.min(self.backlog_capacity), usize::max)
    }

    pub(crate) fn bytes(&self) -> usize {
        let begun = self.begun.as_ref().map_or(0, |begun| begun.key.len());
        let pending = self.pending.as_ref().map_or(0, |pending| pending.bytes());
        self.backlog_capacity
            + self.edited_bytes
            + self.noted_bytes
            + begun
            + pending
            + self.old.as_ref().map_or(0, Items::bytes)
    }

    /// Whether the snapshot reader must save an item with this hash before it changes.
    fn is_ahead(&self, hash: u64) -> bool {
        self.old.is_none() && self.cursor.is_some_and(|cursor| hash >= cursor)
    }

    fn is_noted(&self, hash: u64, key: &[u8]) -> bool {
        self.noted.get(&hash).is_some_and(|keys| keys.iter().any(|other| **other == *key))
    }

    fn note(&mut self, hash: u64, key: &[u8]) {
        self.noted.entry(hash).or_default().push(key.into());
        self.noted_bytes += key.len() + NOTE_BYTES;
    }

    /// Saves the item's pre-image if necessary. Must be called before an item is changed or removed.
    pub(crate) fn before_change(&mut self, hash: u64, items: &Items, at: Ref, change: Change) {
        if !self.is_ahead(hash) {
            return;
        }
        let key = items.heap.key(at);
        if change == Change::Any
            && let Some(mut image) = self.take_pre_image(key)
        {
            let mut buffer = Vec::new();
            let value = items.heap.item(at).read(&mut buffer).value;
            return self.write_to_backlog(|block, room| {
                let (fragment, more) = image.read(Some(value), room);
                part::write_continuation(block, key, &fragment, more);
                more
            });
        }
        let mut position = match self.begun.take_if(|begun| begun.is(hash, key)) {
            Some(begun) => begun.position,
            None if self.is_noted(hash, key) => return,
            None => {
                self.note(hash, key);
                Position::default()
            }
        };
        let (item, mut buffer) = (items.heap.item(at), Vec::new());
        let metadata = items.heap.metadata_under(self.pending.as_deref(), at);
        if let Some(CompressedValue { dictionary, stored, is_hash }) = items.heap.compressed(at) {
            let image = CompressedPreImage {
                key: key.into(),
                dictionary: Arc::clone(dictionary),
                stored: stored.into(),
                is_hash,
                metadata,
                last_access: item.last_access,
                position,
            };
            self.backlog_bytes += image.bytes();
            self.backlog_capacity += image.bytes();
            return self.compressed_backlog.push(image);
        }
        let item = item.read(&mut buffer);
        if change == Change::Any || !PreImage::suits(item.value) {
            return self
                .write_to_backlog(|block, room| part::write_item(block, key, (item, &metadata), &mut position, room));
        }
        let mut more = false;
        self.write_to_backlog(|block, _| {
            more = part::write_item(block, key, (item, &metadata), &mut position, FIRST_FRAGMENT_BYTES);
            false
        });
        if more {
            self.put_pre_image(key, Box::new(PreImage::new(item.value, position)));
        }
    }

    /// Takes the pre-image of a collection for the time of an edit.
    pub(crate) fn take_pre_image(&mut self, key: &[u8]) -> Option<Box<PreImage>> {
        let image = if self.old.is_none() { self.edited.remove(key) } else { None }?;
        self.edited_bytes -= key.len() + image.bytes();
        Some(image)
    }

    pub(crate) fn put_pre_image(&mut self, key: &[u8], image: Box<PreImage>) {
        self.edited_bytes += key.len() + image.bytes();
        self.edited.insert(key.into(), image);
    }

    /// Calls `write` with a block and the room for a fragment, until it returns false.
    fn write_to_backlog(&mut self, mut write: impl FnMut(&mut Vec<u8>, usize) -> bool) {
        if self.backlog.is_empty() {
            self.largest_bytes = 0;
        }
        let (block_bytes, capacity_before, mut more) = (self.sizes.block_bytes, self.backlog_capacity, true);
        while more {
            if self.backlog.back().is_none_or(|block| block.len() >= block_bytes) {
                self.backlog.push_back(Vec::with_capacity(block_bytes));
                self.backlog_capacity += block_bytes;
            }
            let block = self.backlog.back_mut().expect("the backlog has a block");
            let (before, capacity) = (block.len(), block.capacity());
            more = write(block, block_bytes);
            if block.len() >= block_bytes {
                block.shrink_to_fit();
            }
            self.backlog_bytes += block.len() - before;
            self.backlog_capacity += block.capacity() - capacity;
        }
        self.largest_bytes = self.largest_bytes.max(self.backlog_capacity - capacity_before);
    }

    /// Must be called before an item is added.
    pub(crate) fn added(&mut self, hash: u64, key: &[u8]) {
        if self.is_ahead(hash) && !self.is_noted(hash, key) {
            self.note(hash, key);
        }
    }

    /// Offers the reader the items of a flushed database. Returns them if the reader does not need them.
    pub(crate) fn keep(&mut self, items: Items) -> Option<Items> {
        if self.cursor.is_some() && self.old.is_none() {
            self.old = Some(items);
            None
        } else {
            Some(items)
        }
    }

    /// Undoes a [`Self::keep`] that has taken the items. Nothing may have been read since.
    pub(crate) fn give_back(&mut self) -> Option<Items> {
        self.old.take()
    }

    /// Appends a snapshot part of about `bytes`; returns false once everything was read.
    pub(super) fn read(&mut self, items: &Items, bytes: usize, out: &mut bytes::BytesMut) -> bool {
        part::write_header(out, self.database);
        let end = out.len().saturating_add(bytes);
        let mut range = Vec::new();
        while self.has_more() {
            if let Some(block) = self.backlog.pop_front() {
                self.backlog_bytes -= block.len();
                self.backlog_capacity -= block.capacity();
                out.extend_from_slice(&block);
            } else if let Some(image) = self.compressed_backlog.pop() {
                self.backlog_bytes -= image.bytes();
                self.backlog_capacity -= image.bytes();
                image.write(out);
            } else if let Some((key, image)) = self.edited.pop_first() {
                self.read_pre_image(items, &key, image, end, out);
            } else if let Some(begun) = self.begun.take() {
                self.read_next_fragment(items, begun, end, out);
            } else if let Some(from) = self.cursor {
                self.read_range(items, from, end, &mut range, out);
            }
            if out.len() >= end {
                break;
            }
        }
        self.has_more()
    }

    /// The number of bytes of an item that may be appended to the current snapshot part.
    fn room(&self, end: usize, out: &bytes::BytesMut) -> usize {
        end.saturating_sub(out.len()).max(self.sizes.fragment_bytes_min)
    }

    /// Reads the next fragment of a collection that was edited in place.
    fn read_pre_image(
        &mut self,
        live: &Items,
        key: &[u8],
        mut image: Box<PreImage>,
        end: usize,
        out: &mut bytes::BytesMut,
    ) {
        self.edited_bytes -= key.len() + image.bytes();
        let (items, mut buffer) = (self.old.as_ref().unwrap_or(live), Vec::new());
        let item = items.find(items.heap.hash(key), key).map(|found| items.heap.item(found.at));
        let (fragment, more) = image.read(item.map(|item| item.read(&mut buffer).value), self.room(end, out));
        part::write_continuation(out, key, &fragment, more);
        if more {
            self.put_pre_image(key, image);
        }
    }

    /// Reads the next fragment of an item.
    fn read_next_fragment(&mut self, live: &Items, mut begun: PartlyReadItem, end: usize, out: &mut bytes::BytesMut) {
        let items = self.old.as_ref().unwrap_or(live);
        // The item still exists: before it is removed, the rest of it is written to the backlog, and `begun` is
        // cleared.
        let Some(Found { at, .. }) = items.find(begun.hash, &begun.key) else { return };
        let mut buffer = Vec::new();
        let item = (items.heap.item(at).read(&mut buffer), &items.heap.metadata_under(self.pending.as_deref(), at));
        if part::write_item(out, &begun.key, item, &mut begun.position, self.room(end, out)) {
            self.begun = Some(begun);
        }
    }

    fn read_range(
        &mut self,
        live: &Items,
        from: u64,
        end: usize,
        range: &mut Vec<(u64, Ref)>,
        out: &mut bytes::BytesMut,
    ) {
        let items = self.old.as_ref().unwrap_or(live);
        range.clear();
        let mut cursor = items.collect(from, range);
        range.iter().for_each(|(_, at)| prefetch(items.heap.arena.chunk(*at)));
        let (mut last, mut buffer) = (None, Vec::new());
        let mut begun = None;
        for (number, &(hash, at)) in range.iter().enumerate() {
            // Items with the same hash are read together, since the cursor cannot stand between them.
            if out.len() >= end && last.is_some_and(|last| last != hash) {
                cursor = Some(hash);
                break;
            }
            last = Some(hash);
            let key = items.heap.key(at);
            if self.is_noted(hash, key) {
                continue;
            }
            let mut position = Position::default();
            let item = (items.heap.item(at).read(&mut buffer), &items.heap.metadata_under(self.pending.as_deref(), at));
            if part::write_item(out, key, item, &mut position, self.room(end, out)) {
                cursor = Some(hash);
                begun = Some((number, PartlyReadItem { hash, key: key.into(), position }));
                break;
            }
        }
        if let Some((number, begun)) = begun {
            // The cursor stays at this hash, so the items with this hash that were already read must be recorded.
            let same_hash = range[..=number].iter().rev().take_while(|(hash, _)| *hash == begun.hash);
            let keys: SmallVec<Box<[u8]>, 1> = same_hash.map(|(_, at)| items.heap.key(*at).into()).collect();
            for key in &keys {
                if !self.is_noted(begun.hash, key) {
                    self.note(begun.hash, key);
                }
            }
            self.begun = Some(begun);
        }
        self.cursor = cursor;
        // Keys that the cursor has passed no longer need to be recorded.
        while let Some(entry) = self.noted.first_entry()
            && cursor.is_none_or(|cursor| *entry.key() < cursor)
        {
            let keys = entry.remove();
            self.noted_bytes -= keys.iter().map(|key| key.len() + NOTE_BYTES).sum::<usize>();
        }
    }
}

#[cfg(any(test, feature = "testing"))]
impl DatabaseSnapshotReader {
    /// Recomputes the memory accounting.
    pub(crate) fn check(&mut self) -> usize {
        let compressed: usize = self.compressed_backlog.iter().map(CompressedPreImage::bytes).sum();
        assert_eq!(self.backlog.iter().map(Vec::len).sum::<usize>() + compressed, self.backlog_bytes);
        let backlog: usize = self.backlog.iter().map(Vec::capacity).sum();
        let noted: usize = self.noted.values().flatten().map(|key| key.len() + NOTE_BYTES).sum();
        let begun = self.begun.as_ref().map_or(0, |begun| begun.key.len());
        let pending = self.pending.as_ref().map_or(0, |pending| pending.bytes());
        let edited: usize = self.edited.iter().map(|(key, image)| key.len() + image.bytes()).sum();
        compressed + backlog + edited + noted + begun + pending + self.old.as_mut().map_or(0, Items::check)
    }
}
