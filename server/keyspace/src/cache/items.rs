//! Applies annotations and invalidations to the items of a region's selected database.

use super::{Annotation, Invalidation, Metadata, PendingInvalidations, Sweep, Target};
use crate::changes::{self, ChangeKind};
use crate::snapshot::reader::Change;
use crate::storage::arena::Ref;
use crate::storage::heap::Heap;
use crate::storage::items::Content;
use crate::storage::table::Found;
use crate::store::Region;
use crate::{Annotated, ExpiryOutcome};
use larder_base::clock::UnixMs;
use larder_base::planted::{Bug, planted};

/// With this many marks, invalidations sweep by themselves, so fast that at most half as many follow before the end.
const MARKS_MAX: usize = if cfg!(test) { 4 } else { 32 * 1024 };

impl Heap {
    #[inline]
    pub(crate) fn annotation(&self, at: Ref) -> Annotation<'_> {
        let (chunk, parts) = self.parts(at);
        Annotation(parts.annotation(chunk))
    }

    fn stored_metadata(&self, at: Ref) -> Metadata {
        let is_blessed = self.protection.is_blessed(|| self.hash_at(at));
        Metadata { deadline: self.deadline(at), bytes: self.annotation(at).0.into(), is_blessed }
    }

    /// The metadata that an item has in effect, under these invalidations.
    pub(crate) fn metadata_under(&self, pending: Option<&PendingInvalidations>, at: Ref) -> Metadata {
        let (stored, is_string) = (self.stored_metadata(at), !self.parts(at).1.is_collection());
        match pending {
            Some(pending) => pending.apply(self.key(at), stored, is_string, || self.hash_at(at)),
            None => stored,
        }
    }

    pub(crate) fn metadata(&self, at: Ref) -> Metadata {
        self.metadata_under(self.pending.as_deref(), at)
    }

    fn is_invalidated(&self, at: Ref) -> bool {
        let verdict = |pending: &PendingInvalidations| {
            pending.verdict(self.key(at), self.annotation(at), || self.is_flushable(at), || self.hash_at(at))
        };
        self.pending.as_deref().and_then(verdict).is_some()
    }

    /// Whether an item is a string that is not blessed.
    fn is_flushable(&self, at: Ref) -> bool {
        !self.parts(at).1.is_collection() && !self.protection.is_blessed(|| self.hash_at(at))
    }

    pub(super) fn is_covered(&self, at: Ref, target: &Target) -> bool {
        target.covers(self.key(at), self.annotation(at))
            && (!matches!(target, Target::Strings(_)) || self.is_flushable(at))
    }

    /// Whether an item has tags, and their feeds do not confirm it.
    pub(super) fn is_unconfirmed(&self, at: Ref, now: UnixMs) -> bool {
        self.feeds.as_ref().is_some_and(|feeds| feeds.hides(self.annotation(at), now))
    }

    /// Whether an item is absent at `now` for another reason than its stored deadline.
    #[inline(never)]
    pub(crate) fn is_hidden(&self, at: Ref, now: UnixMs) -> bool {
        now > 0 && (self.annotation(at).is_stale() || self.is_unconfirmed(at, now) || self.is_invalidated(at))
    }
}

impl Region {
    /// Must be called before a write looks its key up, since items move. Afterwards the item's stored metadata is the
    /// effective one, and no invalidation so far applies to the key.
    #[inline]
    pub(crate) fn before_write(&mut self, hash: u64, key: &[u8]) {
        self.items.relieve_backlog();
        if self.items.heap.pending.is_some() {
            self.settle_key(hash, key);
        }
    }

    #[inline(never)]
    fn settle_key(&mut self, hash: u64, key: &[u8]) {
        let metadata = self.items.find(hash, key).map(|found| self.write_effective(hash, key, found));
        self.exempt(hash, key, metadata.as_ref().map(Metadata::annotation).unwrap_or_default());
    }

    /// Records that the invalidations so far do not apply to a value with this annotation.
    pub(crate) fn exempt(&mut self, hash: u64, key: &[u8], annotation: Annotation<'_>) {
        if let Some(pending) = &mut self.items.heap.pending {
            pending.exempt(hash, key, annotation);
        }
    }

    /// Stores an item's effective metadata, and returns it. Clients see no change.
    fn write_effective(&mut self, hash: u64, key: &[u8], found: Found) -> Metadata {
        let metadata = self.items.heap.metadata(found.at);
        if metadata != self.items.heap.stored_metadata(found.at) {
            self.write_metadata(hash, key, found, &metadata);
        }
        metadata
    }

    fn write_metadata(&mut self, hash: u64, key: &[u8], found: Found, metadata: &Metadata) {
        self.save_pre_image(hash, found.at, Change::Any);
        let content = Annotated { value: Content::Kept, annotation: Some(metadata.annotation()) };
        self.items.write_annotated(found, key, content, metadata.deadline, None, |_| {});
    }

    /// Invalidates one item.
    pub(super) fn invalidate_key(&mut self, key: &[u8], stale_from: Option<UnixMs>) {
        let hash = self.hash(key);
        self.before_write(hash, key);
        match self.items.find(hash, key) {
            Some(found) if stale_from.is_some() && !self.items.heap.parts(found.at).1.is_collection() => {
                let metadata = self.items.heap.stored_metadata(found.at);
                if let Some(log) = &mut self.undo {
                    log.before_deadline((self.database, hash, key), &self.items, found.at);
                }
                changes::note(self.database, key, ChangeKind::Changed);
                self.signal(hash, key);
                self.write_metadata(hash, key, found, &metadata.invalidated(stale_from));
            }
            _ => _ = self.remove(key),
        }
    }

    /// Hides the items of a tag or prefix, without visiting them.
    pub(super) fn invalidate(&mut self, Invalidation { target, keeps_stale, .. }: &Invalidation, now: UnixMs) {
        debug_assert!(self.undo.is_none(), "an invalidation cannot be undone");
        let (heap, items) = (&mut self.items.heap, self.items.table.len());
        let candidates = if target.is_broad() { items } else { heap.annotated };
        if candidates == 0 {
            return;
        }
        let pending = heap.pending.get_or_insert_default();
        let before = pending.marks();
        pending.add(target, keeps_stale.then_some(now));
        let added = pending.marks().saturating_sub(before);
        self.change_times.iter_mut().for_each(|times| times.note_all());
        // Mirrors and search indexes have no tagged items.
        if let Target::Prefix(prefix) = target {
            self.change_log.iter_mut().for_each(|log| log.add_prefix(self.database, prefix));
            heap.derived.iter_mut().for_each(|derived| derived.data.note_invalidation(prefix));
        } else if let Target::Strings(_) = target {
            self.change_log.iter_mut().for_each(|log| log.add_prefix(self.database, b""));
        }
        let all = &self.items;
        self.watches.signal_all(|key| {
            all.find(all.heap.hash(key), key).is_some_and(|Found { at, .. }| all.heap.is_covered(at, target))
        });
        if before >= MARKS_MAX {
            self.sweep(added * (2 * items / MARKS_MAX + 1));
        }
    }

    /// Writes the pending invalidations into about `count` items.
    pub(super) fn sweep(&mut self, count: usize) -> Sweep {
        let (mut done, mut range) = (Sweep::default(), Vec::new());
        while done.visited < count
            && let Some(pending) = &mut self.items.heap.pending
        {
            let from = pending.cursor();
            range.clear();
            let next = self.items.collect(from, &mut range);
            let heap = &self.items.heap;
            let found = range.iter().filter(|(_, at)| heap.is_invalidated(*at) && !planted(Bug::SweepMissesItems));
            let found: Vec<(u64, Vec<u8>)> = found.map(|(hash, at)| (*hash, heap.key(*at).to_vec())).collect();
            (done.visited, done.found) = (done.visited + range.len().max(1), done.found + found.len());
            for (hash, key) in found {
                self.items.find(hash, &key).map(|found| self.write_effective(hash, &key, found));
            }
            self.items.heap.pending.take_if(|pending| !pending.advance(next));
        }
        done
    }

    /// The first part of [`Region::remove_expired`]: keeps an item for its stale period. `None` if it has none left.
    pub(crate) fn keep_stale(&mut self, hash: u64, key: &[u8], found: Found, now: UnixMs) -> Option<ExpiryOutcome> {
        let metadata = self.items.heap.stored_metadata(found.at);
        if metadata.bytes.is_empty() || metadata.end() <= now {
            return None;
        }
        if metadata.is_fresh(now) || metadata.annotation().is_stale() {
            return Some(ExpiryOutcome::Nothing);
        }
        changes::note(self.database, key, ChangeKind::Expired);
        self.signal_change(hash, key);
        self.save_pre_image(hash, found.at, Change::Any);
        self.change_blessing(hash, found.at, false);
        self.write_metadata(hash, key, found, &metadata.into_stale());
        Some(ExpiryOutcome::Item)
    }

    /// Voids the tokens of a key, and wakes the commands that wait for its lease.
    #[inline]
    pub(crate) fn void_lease(&mut self, hash: u64, key: &[u8]) {
        if !self.leases.is_empty() && !planted(Bug::WriteKeepsLease) && self.leases.void((self.database, hash)) {
            self.watches.touch_awaited(key);
        }
    }

    /// Voids all tokens of the selected database.
    pub(crate) fn void_leases(&mut self) {
        let selected = self.database;
        self.leases
            .void_where(|database, _| database == selected)
            .iter()
            .for_each(|key| self.watches.touch_awaited(key));
    }

    /// Must be called when the feeds have changed, or items have come to another database.
    pub(crate) fn attach_feeds(&mut self) {
        self.each_database(|region| region.items.heap.feeds = region.feeds.of(region.database).cloned());
    }
}
