//! Changing collections in place, and storing whole ones.

use crate::changes::{self, ChangeKind};
use crate::collections::hash::HashMut;
use crate::collections::inverse::Recorder;
use crate::collections::{CollectionKind, Edit, StoredCollection, compact_ref, decoding, large_ref};
use crate::containment::AbandonedEdit;
use crate::snapshot::reader::Change;
use crate::storage::arena::Ref;
use crate::storage::items::{Content, Items, SCRATCH_BYTES_MAX};
use crate::storage::overflow::Body;
use crate::storage::table::Found;
use crate::store::{Region, is_expired};
use crate::{Deadline, StoredItem, ValueRef};
use larder_base::clock::{Tick, UnixMs};
use larder_base::panics::injection::{self, Stage};
use larder_base::panics::{self, Origin};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

/// The key holds a value of another type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WrongKind;

/// What [`Region::remove_expired`] removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExpiryOutcome {
    /// Nothing had expired.
    Nothing,
    /// The whole item.
    Item,
    /// This many fields of a hash.
    Fields(usize),
}

/// A collection that is detached from the keyspace.
pub struct DetachedCollection(pub(super) StoredCollection);

/// A key with its hash in the keyspace.
#[derive(Clone, Copy)]
pub struct HashedKey<'a> {
    pub hash: u64,
    pub key: &'a [u8],
}

impl DetachedCollection {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn value(&self) -> ValueRef<'_> {
        match &self.0 {
            StoredCollection::Compact(bytes) => compact_ref(bytes),
            StoredCollection::Large(large) => large_ref(large),
        }
    }
}

impl Region {
    /// Calls `edit` to change the collection at `key`, and removes it if it is empty afterwards. An item that has
    /// expired at `now` is removed first. If there is no item, `edit` gets an empty collection if `create` is set;
    /// otherwise the result is `None`.
    ///
    /// # Errors
    /// If the key holds a value of another type.
    pub fn edit_collection<R>(
        &mut self,
        key: &[u8],
        now: UnixMs,
        kind: CollectionKind,
        create: bool,
        touch: Option<Tick>,
        edit: impl FnOnce(&mut Edit<'_>) -> R,
    ) -> Result<Option<R>, WrongKind> {
        self.edit_collection_hashed(HashedKey { hash: self.hash(key), key }, now, kind, create, touch, edit)
    }

    /// [`Region::edit_collection`] for callers that know the key's hash already.
    ///
    /// # Errors
    /// If the key holds a value of another type.
    pub fn edit_collection_hashed<R>(
        &mut self,
        HashedKey { hash, key }: HashedKey<'_>,
        now: UnixMs,
        kind: CollectionKind,
        create: bool,
        touch: Option<Tick>,
        edit: impl FnOnce(&mut Edit<'_>) -> R,
    ) -> Result<Option<R>, WrongKind> {
        self.before_write(hash, key);
        let mut found = self.items.find(hash, key);
        if let Some(Found { at, .. }) = found
            && self.items.heap.is_expired(at, now)
        {
            self.expire(key, now);
            found = None;
        }
        let seed = self.seed();
        let Some(Found { place, at }) = found else {
            return Ok(create.then(|| self.create_collection(HashedKey { hash, key }, now, kind, touch, edit)));
        };
        if self.items.heap.kind(at) != Some(kind) {
            return Err(WrongKind);
        }
        self.save_pre_image(hash, at, Change::InPlace);
        let mut readers = self.take_readers(hash, key);
        let at = self.items.make_editable(Found { place, at });
        let deadline = self.items.heap.deadline(at);
        let mut stored = self.items.take(at);
        let was_large = matches!(stored, StoredCollection::Large(_));
        let target = (self.database, hash, key);
        let recorder = self.undo.as_mut().map_or(Recorder::NONE, |log| log.before_edit(target, &stored, deadline));
        let recorder = recorder.with(readers.as_deref_mut());
        let mut edited = Edit { recorder, ..Edit::new(&mut stored, seed, &self.limits, now) };
        edited.limit_inverses();
        let result = catch_unwind(AssertUnwindSafe(|| (edit(&mut edited), injection::reach(Stage::Edit))));
        let is_changed = edited.changed;
        if let Some(readers) = &mut readers {
            self.put_readers(key, readers, (result.is_err() || stored.all_fields_expired(now)).then_some(&stored));
        }
        let result = match result {
            Ok((result, ())) => result,
            Err(panic) => {
                self.abandon_edit(AbandonedEdit { key, hash, found: Found { place, at }, kind, stored, is_changed });
                resume_unwind(panic)
            }
        };
        let touch = touch.filter(|_| is_changed || !self.items.ignores_reads);
        if is_changed {
            changes::note(self.database, key, ChangeKind::Changed);
            self.signal(hash, key);
        } else if kind == CollectionKind::Stream {
            // Watchers do not learn of changes to consumer groups.
            self.log_change(hash, key);
        }
        let touch = touch.map(|tick| self.use_at(Some(tick)));
        if stored.all_fields_expired(now) {
            self.remove_item(hash, Found { place, at });
            if let StoredCollection::Large(large) = stored {
                match &mut self.undo {
                    Some(log) => log.keep_emptied(target, large),
                    None => large.drop_lazily(),
                }
            }
        } else {
            self.store_edited(Found { place, at }, key, stored, was_large, deadline, touch);
        }
        Ok(Some(result))
    }

    /// Returns an edited collection to its item.
    #[inline]
    fn store_edited(
        &mut self,
        found: Found,
        key: &[u8],
        stored: StoredCollection,
        was_large: bool,
        deadline: Option<UnixMs>,
        touch: Option<Tick>,
    ) {
        if was_large && matches!(stored, StoredCollection::Large(_)) {
            // The collection remains an overflow value, so the chunk does not change.
            self.items.give_back(found.at, stored);
            self.items.end_edit(found.at, touch);
        } else if self.items.heap.overflow(found.at).is_some() {
            self.items.give_back(found.at, stored);
            self.items.write(found, key, Content::Kept, deadline, touch, |_| {});
        } else {
            self.items.write_back(found, key, stored, deadline, touch);
        }
    }

    #[inline]
    fn create_collection<R>(
        &mut self,
        HashedKey { hash, key }: HashedKey<'_>,
        now: UnixMs,
        kind: CollectionKind,
        touch: Option<Tick>,
        edit: impl FnOnce(&mut Edit<'_>) -> R,
    ) -> R {
        let mut stored = StoredCollection::empty(kind);
        let result = edit(&mut Edit::new(&mut stored, self.seed(), &self.limits, now));
        if !stored.all_fields_expired(now) {
            changes::note(self.database, key, ChangeKind::Added);
            self.signal(hash, key);
            self.insert_collection(hash, key, stored, None, touch);
        }
        result
    }

    /// Looks `key` up without side effects, so that several items can be borrowed at once. An item that has expired at
    /// `now` is not found.
    #[inline]
    pub fn peek_hashed(&self, hash: u64, key: &[u8], now: UnixMs) -> Option<StoredItem<'_>> {
        let Found { at, .. } = self.items.find(hash, key)?;
        (!self.items.heap.is_expired(at, now)).then(|| self.items.heap.item_at(at, now))
    }

    /// Removes the item at `key` if it has expired at `now`. If only fields of a hash have expired, removes up to
    /// [`Region::EXPIRED_FIELDS_MAX`] of them.
    pub fn remove_expired(&mut self, key: &[u8], now: UnixMs) -> ExpiryOutcome {
        let hash = self.hash(key);
        self.leases.remove_if_lapsed((self.database, hash), now);
        if self.items.heap.pending.is_some() {
            self.before_write(hash, key);
        }
        let Some(Found { place, at }) = self.items.find(hash, key) else { return ExpiryOutcome::Nothing };
        if let Some(outcome) = self.keep_stale(hash, key, Found { place, at }, now) {
            return outcome;
        }
        if self.items.heap.is_expired(at, now) {
            let was_counted = self.items.heap.annotation(at).is_stale();
            self.expire(key, now);
            return if was_counted { ExpiryOutcome::Nothing } else { ExpiryOutcome::Item };
        }
        if !is_expired(self.items.heap.field_deadline(at), now) {
            return ExpiryOutcome::Nothing;
        }
        let dropped = self.edit_collection(key, now, CollectionKind::Hash, false, None, |edit| {
            HashMut(edit).drop_expired(Self::EXPIRED_FIELDS_MAX)
        });
        ExpiryOutcome::Fields(dropped.ok().flatten().unwrap_or(0))
    }

    /// The maximum number of fields that [`Region::remove_expired`] removes from a large hash in one call. A small hash
    /// loses all expired fields.
    pub const EXPIRED_FIELDS_MAX: usize = 256;

    /// Creates a detached collection and calls `edit` to fill it.
    pub fn build(&self, kind: CollectionKind, edit: impl FnOnce(&mut Edit<'_>)) -> DetachedCollection {
        let mut stored = StoredCollection::empty(kind);
        edit(&mut Edit::new(&mut stored, self.seed(), &self.limits, 0));
        DetachedCollection(stored)
    }

    /// Stores a collection, replacing any existing item. An empty collection only removes the item. `deadline` and
    /// `touch` are as in [`Region::store_string`].
    pub fn store_collection(&mut self, key: &[u8], built: DetachedCollection, deadline: Deadline, touch: Option<Tick>) {
        if built.is_empty() {
            self.remove(key);
            return;
        }
        let hash = self.hash(key);
        self.before_write(hash, key);
        self.signal(hash, key);
        let Some(Found { place, at }) = self.items.find(hash, key) else {
            changes::note(self.database, key, ChangeKind::Added);
            let deadline = if let Deadline::At(at) = deadline { Some(at) } else { None };
            self.insert_collection(hash, key, built.0, deadline, touch);
            return;
        };
        changes::note(self.database, key, ChangeKind::Changed);
        let touch = touch.map(|tick| self.use_at(Some(tick)));
        self.save_pre_image(hash, at, Change::Any);
        let deadline = match deadline {
            Deadline::Keep => self.items.heap.deadline(at),
            Deadline::Clear => None,
            Deadline::At(at) => Some(at),
        };
        if let Some(log) = &mut self.undo {
            log.before_discard((self.database, hash, key), &mut self.items, at);
        }
        let bytes;
        let content = match built.0 {
            StoredCollection::Compact(compact) => {
                bytes = compact;
                Content::Compact(&bytes)
            }
            StoredCollection::Large(large) => Content::Large(large),
        };
        self.items.write(Found { place, at }, key, content, deadline, touch, |_| {});
    }

    /// Removes the collection at `key` and returns it with its deadline; `None` if there is no item, or a string.
    pub fn take_collection(&mut self, key: &[u8]) -> Option<(DetachedCollection, Option<UnixMs>)> {
        let hash = self.hash(key);
        self.before_write(hash, key);
        let Found { place, at } = self.items.find(hash, key)?;
        self.items.heap.kind(at)?;
        changes::note(self.database, key, ChangeKind::Removed);
        self.signal(hash, key);
        self.save_pre_image(hash, at, Change::Any);
        let at = self.items.make_editable(Found { place, at });
        let deadline = self.items.heap.deadline(at);
        let (mut stored, seed) = (self.items.take(at), self.seed());
        if let Some(log) = &mut self.undo {
            log.keep_copy((self.database, hash, key), &mut stored, deadline, seed);
        }
        self.remove_item(hash, Found { place, at });
        Some((DetachedCollection(stored), deadline))
    }

    /// A copy of the collection at `key`, with its deadline; `None` if there is no item, or a string. O(n).
    pub fn clone_collection(&self, key: &[u8]) -> Option<(DetachedCollection, Option<UnixMs>)> {
        let Found { at, .. } = self.items.find(self.hash(key), key)?;
        self.items.heap.kind(at)?;
        let item = self.items.heap.item(at);
        let stored =
            decoding::decode(&item.read(&mut Vec::new()).value.encoded(), self.seed()).expect("it was encoded here");
        Some((DetachedCollection(stored), item.deadline))
    }

    fn insert_collection(
        &mut self,
        hash: u64,
        key: &[u8],
        stored: StoredCollection,
        deadline: Option<UnixMs>,
        touch: Option<Tick>,
    ) {
        let tick = self.use_at(touch);
        if let Some(snapshot_reader) = &mut self.snapshot_reader {
            snapshot_reader.added(hash, key);
        }
        if let Some(log) = &mut self.undo {
            log.before_insert((self.database, hash, key));
        }
        self.note_added(key);
        match stored {
            StoredCollection::Compact(bytes) => self.items.insert(hash, key, Content::Compact(&bytes), deadline, tick),
            StoredCollection::Large(large) => self.items.insert(hash, key, Content::Large(large), deadline, tick),
        }
    }

    /// Restores the item if its collection is known to be as it was, and removes it otherwise.
    #[cold]
    pub(super) fn abandon_edit(&mut self, edit: AbandonedEdit<'_>) {
        let AbandonedEdit { key, hash, found: Found { place, at }, kind, stored, is_changed } = edit;
        if self.items.heap.overflow(at).is_none() {
            // The handler had a copy.
            return self.items.end_edit(at, None);
        }
        // Consumer groups and documents may change before the edit says so.
        let reports_changes = !matches!(kind, CollectionKind::Stream | CollectionKind::Json);
        if reports_changes && !is_changed && panics::unwinding_origin() == Some(Origin::Handler) {
            self.items.give_back(at, stored);
            return self.items.end_edit(at, None);
        }
        changes::note(self.database, key, ChangeKind::Removed);
        self.signal(hash, key);
        self.remove_item(hash, Found { place, at });
        if let Some(log) = &mut self.undo {
            log.note_lost((self.database, hash, key));
        }
    }
}

impl Items {
    /// Takes the collection out of an item for editing: moves an overflow value, and copies an inline one. The overflow
    /// value is empty until the collection is put back.
    pub(super) fn take(&mut self, at: Ref) -> StoredCollection {
        self.unindex_fields(at);
        let (chunk, parts) = self.heap.parts(at);
        if parts.has_overflow() {
            let name = parts.overflow(chunk);
            return match self.heap.overflows.change(name, |body| std::mem::replace(body, Body::Bytes(Vec::new()))) {
                Body::Large(large) => StoredCollection::Large(large),
                body => StoredCollection::Compact(body.into_bytes(self.heap.arena.frames_mut())),
            };
        }
        let mut bytes = std::mem::take(&mut self.scratch);
        bytes.clear();
        bytes.extend_from_slice(parts.value(chunk));
        StoredCollection::Compact(bytes)
    }

    /// Stores an edited collection that was compact, and so is part of its chunk, before the edit.
    #[inline]
    fn write_back(
        &mut self,
        found: Found,
        key: &[u8],
        stored: StoredCollection,
        deadline: Option<UnixMs>,
        touch: Option<Tick>,
    ) {
        match stored {
            StoredCollection::Compact(bytes) => {
                self.write(found, key, Content::Compact(&bytes), deadline, touch, |_| {});
                if bytes.capacity() <= SCRATCH_BYTES_MAX {
                    self.scratch = bytes;
                }
            }
            StoredCollection::Large(large) => {
                self.write(found, key, Content::Large(large), deadline, touch, |_| {});
            }
        }
    }

    /// Puts a collection or string back into the item's overflow value.
    pub(super) fn give_back(&mut self, at: Ref, stored: StoredCollection) {
        let (chunk, parts) = self.heap.parts(at);
        let name = parts.overflow(chunk);
        let new = match stored {
            StoredCollection::Compact(mut bytes) => {
                if bytes.capacity() / 2 > bytes.len() {
                    bytes.shrink_to_fit();
                }
                Body::Bytes(bytes)
            }
            StoredCollection::Large(large) => Body::Large(large),
        };
        let old = self.heap.overflows.change(name, |body| std::mem::replace(body, new));
        old.free(self.heap.arena.frames_mut());
    }
}

#[cfg(any(test, feature = "testing"))]
impl ValueRef<'_> {
    pub(super) fn check(&self) {
        use super::collections::{list::ListRef, set::SetRef, sorted_set::SortedSetRef};
        match self {
            ValueRef::String(_) => {}
            ValueRef::Hash(hash) if hash.check() => {}
            ValueRef::List(ListRef::Large(list)) => list.check(),
            ValueRef::Set(SetRef::Large(set)) => set.check(),
            ValueRef::SortedSet(SortedSetRef::Large(set)) => set.check(),
            ValueRef::Stream(stream) => stream.check(),
            ValueRef::Json(_) | ValueRef::Bloom(_) => {
                assert!(decoding::decode(&self.encoded(), Default::default()).is_some());
            }
            _ => assert!(decoding::is_valid(&self.encoded())),
        }
    }
}
