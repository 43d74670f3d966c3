//! The undo log: what is needed to return a keyspace to a savepoint.
//!
//! The log has one record for each key that changed. A record holds the key's deadline at the savepoint, the inverses
//! of changes that were made in place, and at most one whole value. Once it has that value, it records nothing more. A
//! rollback puts the value back, applies the inverses from the last to the first, and restores the deadline.
//!
//! A flush or a swap of databases closes the log and begins a new one, which is rolled back first. A flush keeps the
//! former items, so both take O(1).
//!
//! A rollback need not tell the snapshot reader: it saved each of these keys before the first change.

use crate::cache::{Annotation, AnnotationBuf};
use crate::collections::inverse::{Inverses, Recorder};
use crate::collections::{Large, StoredCollection};
use crate::storage::arena::Ref;
use crate::storage::items::{Content, Items, SCRATCH_BYTES_MAX};
use crate::storage::table::Found;
use crate::store::Region;
use crate::{Annotated, HashSeed, ValueRef, WatchToken, reclaim};
use larder_base::clock::UnixMs;
use larder_base::ids::DatabaseNo;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::Ordering;

/// How many records keep their buffers for the next savepoint.
const SPARE_RECORDS_MAX: usize = 16;
/// A string up to this length is saved whole.
const SHORT_STRING_BYTES: usize = 256;

/// The undo log of a region.
#[derive(Default)]
pub(crate) struct UndoLog {
    /// The first `index.len()` are in use; the others are empty.
    records: Vec<Record>,
    /// Records by database and hash of the key. A key whose hash is taken uses the next free one.
    index: HashMap<(DatabaseNo, u64), usize>,
    /// The tokens of watched keys that changed.
    tokens: Vec<(DatabaseNo, Vec<u8>, Vec<WatchToken>)>,
    /// For each change of a blessing: the database, the hash of the key, and whether it was blessed before.
    blessings: Vec<(DatabaseNo, u64, bool)>,
    /// Stands for the keys whose values cannot be restored.
    pub(super) panic_mark: u64,
    /// The earlier logs of this savepoint, each with the change that has closed it.
    closed: Vec<(UndoLog, DatabaseChange)>,
}

/// A change of whole databases.
pub(crate) enum DatabaseChange {
    Swap(DatabaseNo, DatabaseNo),
    /// With the former items, unless the snapshot reader has taken them.
    Flush(DatabaseNo, Option<Box<Items>>),
}

/// How to restore one key.
#[derive(Default)]
struct Record {
    database: DatabaseNo,
    hash: u64,
    key: Vec<u8>,
    deadline: Option<UnixMs>,
    annotation: AnnotationBuf,
    /// The value to which `patches` or `inverses` apply.
    base: Base,
    /// The bytes of a [`Base::String`] or [`Base::Compact`].
    bytes: Vec<u8>,
    patches: Vec<Patch>,
    patch_bytes: usize,
    inverses: Inverses,
}

#[derive(Default)]
enum Base {
    /// The value that the keyspace holds.
    #[default]
    Current,
    Absent,
    String,
    Compact,
    Large(Box<Large>),
}

/// The inverse of a change within a string.
struct Patch {
    length: usize,
    at: usize,
    bytes: Box<[u8]>,
}

/// The key that is about to change: its database, its hash and itself.
type Target<'a> = (DatabaseNo, u64, &'a [u8]);

impl UndoLog {
    /// The record of a key, unless it has a whole value already. A new record gets this deadline.
    fn open(&mut self, target: Target<'_>, deadline: Option<UnixMs>) -> Option<&mut Record> {
        self.open_annotated(target, deadline, Annotation::default())
    }

    fn open_item(&mut self, target: Target<'_>, items: &Items, at: Ref) -> Option<&mut Record> {
        self.open_annotated(target, items.heap.deadline(at), items.heap.annotation(at))
    }

    fn open_annotated(
        &mut self,
        (database, hash, key): Target<'_>,
        deadline: Option<UnixMs>,
        annotation: Annotation<'_>,
    ) -> Option<&mut Record> {
        let (unused, mut probe) = (self.index.len(), hash);
        let number = loop {
            let number = *self.index.entry((database, probe)).or_insert(unused);
            if number == unused || self.records[number].key == key {
                break number;
            }
            probe = probe.wrapping_add(1);
        };
        if number == self.records.len() {
            self.records.push(Record::default());
        }
        let record = &mut self.records[number];
        if number == unused {
            (record.database, record.hash, record.deadline) = (database, hash, deadline);
            record.key.extend_from_slice(key);
            record.annotation = annotation.0.into();
        }
        matches!(record.base, Base::Current).then_some(record)
    }

    /// Must be called before an item is added.
    #[inline(never)]
    pub(crate) fn before_insert(&mut self, target: Target<'_>) {
        if let Some(record) = self.open(target, None) {
            record.base = Base::Absent;
        }
    }

    /// Must be called before an item is overwritten or removed. May take the value out of the item.
    #[inline(never)]
    pub(crate) fn before_discard(&mut self, target: Target<'_>, items: &mut Items, at: Ref) {
        let Some(record) = self.open_item(target, items, at) else { return };
        let (chunk, parts) = items.heap.parts(at);
        record.base = if parts.is_collection() { Base::Compact } else { Base::String };
        if let Some(value) = items.heap.compressed(at) {
            return value.decompress(&mut record.bytes);
        }
        if !parts.has_overflow() {
            return record.bytes.extend_from_slice(parts.value(chunk));
        }
        match items.take(at) {
            StoredCollection::Compact(bytes) => record.bytes = bytes,
            StoredCollection::Large(large) => record.base = Base::Large(large),
        }
    }

    /// Must be called before only the deadline or the annotation of an item changes.
    pub(crate) fn before_deadline(&mut self, target: Target<'_>, items: &Items, at: Ref) {
        self.open_item(target, items, at);
    }

    /// Must be called before a string gets this length, and the bytes in `range` change.
    pub(crate) fn before_patch(
        &mut self,
        target: Target<'_>,
        items: &Items,
        at: Ref,
        length: usize,
        range: Range<usize>,
    ) {
        let item = items.heap.item(at);
        let (Some(record), Some(ValueRef::String(old))) = (self.open_item(target, items, at), item.plain()) else {
            return;
        };
        let range = range.start.min(old.len())..range.end.min(old.len());
        record.patch_bytes += size_of::<Patch>() + range.len();
        if length < old.len() || record.patch_bytes + SHORT_STRING_BYTES > old.len() {
            record.base = Base::String;
            record.bytes.extend_from_slice(old);
        } else {
            record.patches.push(Patch { length: old.len(), at: range.start, bytes: old[range].into() });
        }
    }

    /// Must be called before a collection that was taken out of its item is edited.
    pub(crate) fn before_edit(
        &mut self,
        target: Target<'_>,
        stored: &StoredCollection,
        deadline: Option<UnixMs>,
    ) -> Recorder<'_> {
        let Some(record) = self.open(target, deadline) else { return Recorder::NONE };
        match stored {
            StoredCollection::Compact(bytes) => {
                record.base = Base::Compact;
                record.bytes.extend_from_slice(bytes);
                Recorder::NONE
            }
            StoredCollection::Large(_) => Recorder::of(&mut record.inverses),
        }
    }

    /// Takes a large collection whose item was removed after an edit.
    pub(crate) fn keep_emptied(&mut self, target: Target<'_>, large: Box<Large>) {
        match self.open(target, None) {
            Some(record) => record.base = Base::Large(large),
            None => large.drop_lazily(),
        }
    }

    /// Notes that a collection was removed in the middle of an edit, so that its inverses are useless.
    pub(crate) fn note_lost(&mut self, target: Target<'_>) {
        if let Some(record) = self.open(target, None) {
            record.base = Base::Absent;
            record.inverses.clear();
            self.panic_mark = self.panic_mark.wrapping_add((target.1 ^ u64::from(target.0.0) << 1) | 1);
        }
    }

    /// Must be called before a collection that was taken out of its item is handed to a command.
    pub(crate) fn keep_copy(
        &mut self,
        target: Target<'_>,
        stored: &mut StoredCollection,
        deadline: Option<UnixMs>,
        seed: HashSeed,
    ) {
        let Some(record) = self.open(target, deadline) else { return };
        match stored {
            StoredCollection::Compact(bytes) => {
                record.base = Base::Compact;
                record.bytes.extend_from_slice(bytes);
            }
            StoredCollection::Large(large) => record.base = Base::Large(large.replace_by_copy(seed)),
        }
    }

    /// Must be called when whole databases change.
    pub(crate) fn close(&mut self, change: DatabaseChange) {
        let (records, index) = (std::mem::take(&mut self.records), std::mem::take(&mut self.index));
        let blessings = std::mem::take(&mut self.blessings);
        self.closed.push((Self { records, index, blessings, ..Self::default() }, change));
    }

    fn clear(&mut self) {
        if !self.closed.is_empty() {
            reclaim::later(std::mem::take(&mut self.closed));
        }
        let used = self.index.len();
        self.records[..used].iter_mut().for_each(Record::clear);
        self.index.clear();
        if used > SPARE_RECORDS_MAX {
            self.records.truncate(SPARE_RECORDS_MAX);
            self.records.shrink_to_fit();
            self.index.shrink_to(SPARE_RECORDS_MAX);
        }
        (self.tokens, self.blessings, self.panic_mark) = (Vec::new(), Vec::new(), 0);
    }
}

impl Record {
    fn clear(&mut self) {
        if let Base::Large(large) = std::mem::take(&mut self.base) {
            large.drop_lazily();
        }
        for buffer in [&mut self.key, &mut self.bytes] {
            buffer.clear();
            if buffer.capacity() > SCRATCH_BYTES_MAX {
                *buffer = Vec::new();
            }
        }
        (self.patches, self.patch_bytes) = (Vec::new(), 0);
        self.inverses.clear();
    }
}

impl Region {
    /// Must be called when a key is written.
    #[inline]
    pub(crate) fn signal(&mut self, hash: u64, key: &[u8]) {
        self.void_lease(hash, key);
        self.signal_change(hash, key);
    }

    /// Must be called when a key changes, also by expiry. Under a savepoint, its tokens are set only by the release.
    #[inline]
    pub(crate) fn signal_change(&mut self, hash: u64, key: &[u8]) {
        if let Some(times) = &mut self.change_times
            && !self.is_dry_run
        {
            times.note(hash);
        }
        if self.watches.has_keys() && !self.is_dry_run {
            self.signal_watched(key);
        }
        self.log_change(hash, key);
    }

    /// Tells mirrors that a key may have changed.
    #[inline]
    pub(crate) fn log_change(&mut self, hash: u64, key: &[u8]) {
        if let Some(log) = &mut self.change_log
            && !self.is_dry_run
        {
            log.add_key(self.database, hash, key);
        }
    }

    #[inline(never)]
    fn signal_watched(&mut self, key: &[u8]) {
        let tokens = self.watches.signal(key);
        match &mut self.undo {
            Some(log) if !tokens.is_empty() => log.tokens.push((self.database, key.into(), tokens)),
            _ => tokens.iter().for_each(|token| token.store(true, Ordering::Release)),
        }
    }

    /// Sets or clears the blessing of an item whose pre-image is saved.
    #[inline]
    pub(crate) fn change_blessing(&mut self, hash: u64, at: Ref, is_blessed: bool) {
        if self.items.heap.protection.is_blessed(|| hash) != is_blessed {
            self.undo.iter_mut().for_each(|log| log.blessings.push((self.database, hash, !is_blessed)));
            self.items.set_blessed(hash, at, is_blessed);
        }
    }

    /// Must be called when an item is added.
    #[inline]
    pub(crate) fn note_added(&mut self, key: &[u8]) {
        if !self.key_histories.is_empty() && !self.is_dry_run {
            self.key_histories.note(self.database, key, None);
        }
    }

    /// Must be called before an item is removed.
    #[inline]
    pub(crate) fn note_removed(&mut self, at: Ref) {
        if !self.key_histories.is_empty() && !self.is_dry_run {
            let heap = &self.items.heap;
            self.key_histories.note(self.database, heap.key(at), Some(heap.deadline(at).unwrap_or(0)));
        }
    }

    /// Removes an item with its blessing.
    pub(crate) fn remove_item(&mut self, hash: u64, found: Found) {
        self.change_blessing(hash, found.at, false);
        self.note_removed(found.at);
        self.items.remove(hash, found);
    }

    pub(super) fn release(&mut self) {
        let Some(mut log) = self.undo.take() else { return };
        self.leases.release();
        log.tokens.iter().flat_map(|(.., tokens)| tokens).for_each(|token| token.store(true, Ordering::Release));
        log.clear();
        self.spare_undo = Some(log);
    }

    pub(super) fn rollback(&mut self) {
        let Some(mut log) = self.undo.take() else { return };
        self.value_cursors.rollback();
        let selected = self.database;
        self.restore_keys(&mut log);
        while let Some((mut earlier, change)) = log.closed.pop() {
            self.restore_databases(change);
            self.restore_keys(&mut earlier);
            earlier.clear();
        }
        self.leases.rollback();
        match &mut self.change_log {
            // A collection whose edit has panicked stays absent.
            Some(changes) if log.panic_mark != 0 => changes.lose_track(),
            Some(changes) => changes.rollback(),
            None => {}
        }
        for (database, key, tokens) in &log.tokens {
            self.select(*database);
            tokens.iter().for_each(|token| self.watches.add(key, token));
        }
        self.select(selected);
        log.clear();
        self.spare_undo = Some(log);
    }

    fn restore_databases(&mut self, change: DatabaseChange) {
        match change {
            DatabaseChange::Swap(one, other) => self.swap_databases(one, other),
            DatabaseChange::Flush(database, items) => {
                self.select(database);
                let items = items.map(|items| *items).or_else(|| self.snapshot_reader.as_mut()?.give_back());
                reclaim::later(std::mem::replace(&mut self.items, items.expect("the snapshot reader has them")));
            }
        }
    }

    fn restore_keys(&mut self, log: &mut UndoLog) {
        for record in &mut log.records[..log.index.len()] {
            self.select(record.database);
            self.items.relieve_backlog();
            self.restore_base(record);
            self.restore_in_place(record);
        }
        for &(database, hash, was_blessed) in log.blessings.iter().rev() {
            self.select(database);
            match self.items.find_by_hash(hash) {
                Some(Found { at, .. }) => self.items.set_blessed(hash, at, was_blessed),
                None => self.items.heap.protection.set_blessed(hash, false),
            }
        }
    }

    fn restore_base(&mut self, record: &mut Record) {
        let Record { hash, ref key, deadline, .. } = *record;
        let found = self.items.find(hash, key);
        let base = record.inverses.take_copy().map(Base::Large);
        let base = match (base, std::mem::take(&mut record.base)) {
            (Some(copy), Base::Large(later)) => {
                later.drop_lazily();
                copy
            }
            (copy, base) => copy.unwrap_or(base),
        };
        let content = match base {
            Base::Current => return,
            Base::Absent => {
                found.iter().for_each(|found| self.note_removed(found.at));
                return found.into_iter().for_each(|found| self.items.remove(hash, found));
            }
            Base::String => Content::Value(&record.bytes),
            Base::Compact => Content::Compact(&record.bytes),
            Base::Large(large) => Content::Large(large),
        };
        match found {
            Some(found) => self.items.write(found, key, content, deadline, None, |_| {}),
            None => {
                let tick = self.use_at(None);
                self.items.insert(hash, key, content, deadline, tick);
                self.note_added(key);
            }
        }
    }

    fn restore_in_place(&mut self, record: &mut Record) {
        let Record { hash, ref key, deadline, .. } = *record;
        for Patch { length, at, bytes } in record.patches.drain(..).rev() {
            let found = self.items.find(hash, key).expect("the string was restored");
            let patch = |value: &mut [u8]| value[at..at + bytes.len()].copy_from_slice(&bytes);
            self.items.write(found, key, Content::Resized(length), deadline, None, patch);
        }
        let Some(Found { place, at }) = self.items.find(hash, key) else { return };
        if !record.inverses.is_empty() {
            let mut stored = self.items.take(at);
            let StoredCollection::Large(large) = &mut stored else { unreachable!("only large ones have inverses") };
            let mut readers = self.take_readers(hash, key);
            record.inverses.apply(large, readers.as_deref_mut());
            readers.into_iter().for_each(|mut readers| self.put_readers(key, &mut readers, None));
            self.items.give_back(at, stored);
            self.items.end_edit(at, None);
        }
        let annotation = Annotation(&record.annotation);
        if self.items.heap.deadline(at) != deadline || self.items.heap.annotation(at) != annotation {
            self.items.write_annotated(
                Found { place, at },
                key,
                Annotated { value: Content::Kept, annotation: Some(annotation) },
                deadline,
                None,
                |_| {},
            );
        }
    }
}
