//! A *shard* is one index in one region. This module keeps it in sync with the items.
//!
//! Documents are indexed as if nothing had expired. Only searches apply expiry, so clocks may differ or step back.

use super::documents::Documents;
use super::fields::FieldIndex;
use super::lists::{set_bit, swap_remove_bit};
use super::memo::{Memo, Owner};
use super::meter::{LOOKUP_COST, Meter};
use super::snapshot::{Indexed, Snapshot};
use super::terms::Terms;
use super::words::{Standing, Text, Words};
use crate::DocumentNo;
use crate::document::Document;
use crate::schema::{FieldKind, KeyType, Schema, Totals};
use larder_base::clock::UnixMs;
use larder_base::limits::true_expiry_ms;
use larder_base::planted::{Bug, planted};
use larder_base::search_memory::SearchCharge;
use larder_keyspace::HashedKey;
use larder_keyspace::collections::CollectionKind;
use larder_keyspace::derived::View;
use roaring::RoaringBitmap;
use std::sync::Arc;

/// A time before every deadline: a read at this time ignores expiry, but still applies invalidations.
const BEFORE_EXPIRY: UnixMs = 1;
/// Maximum number of dirty keys; beyond it, each write indexes one synchronously.
pub const DIRTY_MAX: u64 = if cfg!(test) { 8 } else { 256 };
/// Maximum length of the failed key that is kept for FT.INFO.
const FAILED_KEY_BYTES_MAX: usize = 256;

/// How much of its backlog a shard processes. Each level includes the earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Depth {
    /// Writes and invalidations.
    Changes,
    /// The initial build: keys that existed before the shard was created.
    Keys,
    /// The words of the TEXT fields that have an index.
    Words,
}

/// The indexing state of documents, as one set for each flag.
#[derive(Default)]
struct Marks {
    /// Changed since they were indexed.
    dirty: RoaringBitmap,
    /// Found by the build.
    found: RoaringBitmap,
    /// Dirty or found, and never indexed.
    new: RoaringBitmap,
    /// Left out for a malformed value.
    failed: RoaringBitmap,
    /// Hashes whose fields have deadlines.
    timed: RoaringBitmap,
    /// The `timed` hashes in which a search has found expired fields.
    reduced: RoaringBitmap,
}

pub struct Shard {
    pub id: u64,
    pub schema: Arc<Schema>,
    pub documents: Documents,
    pub fields: Vec<FieldIndex>,
    pub words: Words,
    marks: Marks,
    /// Where the initial scan for existing keys continues; `None` once it is complete.
    pub build_cursor: Option<u64>,
    /// Round-robin position among the dirty documents, so that a hot document cannot starve the others.
    next_dirty: DocumentNo,
    /// At most two pending sweeps, which remove invalidated documents, from the last to the first. Each has a key
    /// prefix, and the number of documents left to check.
    sweeps: Vec<(Vec<u8>, DocumentNo)>,
    pub finished_sweeps: u64,
    last_failure: Option<(Vec<u8>, String)>,
    /// A moving average of what it costs to index a document.
    pub document_cost: u64,
    pub memos: Vec<Memo>,
    pub snapshots: Vec<Snapshot>,
    pub charge: SearchCharge,
}

impl Shard {
    pub fn new(id: u64, schema: Arc<Schema>, charge: SearchCharge) -> Self {
        Self {
            id,
            fields: schema.fields.iter().map(FieldIndex::new).collect(),
            schema,
            documents: Documents::EMPTY,
            marks: Marks::default(),
            build_cursor: Some(0),
            words: Words::default(),
            next_dirty: 0,
            sweeps: Vec::new(),
            finished_sweeps: 0,
            last_failure: None,
            document_cost: 10_000,
            memos: Vec::new(),
            snapshots: Vec::new(),
            charge,
        }
    }

    pub fn kind(&self) -> CollectionKind {
        match self.schema.key_type {
            KeyType::Hash => CollectionKind::Hash,
            KeyType::Json => CollectionKind::Json,
        }
    }

    /// The bytes that count as data rather than working memory, including the vectors of documents not indexed yet.
    pub fn bytes(&self) -> usize {
        let new = self.marks.new.len() as usize;
        let fields = self.fields.iter().zip(&self.schema.fields).map(|(index, field)| match &field.kind {
            FieldKind::Vector(spec) => index.bytes() + new * spec.row_bytes(),
            _ => index.bytes(),
        });
        size_of::<Self>() + self.documents.bytes() + fields.sum::<usize>() + self.words.bytes(&[Standing::Permanent])
    }

    /// Updates the working memory that is charged to this shard.
    pub fn recharge(&mut self) {
        let readers = self.words.bytes(&[Standing::Scan]) + self.snapshots.iter().map(Snapshot::bytes).sum::<usize>();
        self.charge.set(self.words.bytes(&[Standing::Unused, Standing::Used]), readers);
    }

    pub fn totals(&self, items: View<'_>) -> Totals {
        let texts = || self.words.texts.iter().filter(|text| text.is_whole()).map(|text| &text.terms);
        let terms = || self.fields.iter().filter_map(FieldIndex::terms).chain(texts());
        let failures = self.marks.failed.len();
        Totals {
            documents: u64::from(self.documents.len()) - failures,
            failures,
            terms: terms().map(Terms::count).sum(),
            records: terms().map(Terms::occurrences).sum(),
            bytes: (self.bytes() + self.words.bytes(&[Standing::Unused, Standing::Used])) as u64,
            vector_bytes: self.fields.iter().filter_map(FieldIndex::vectors).map(|it| it.bytes() as u64).sum(),
            backlog: if items.count() == 0 { 0 } else { self.backlog(items) },
            last_failure: self.last_failure.clone().filter(|_| failures > 0),
        }
    }

    /// The cost of reading a vector from its document.
    pub fn original_cost(&self) -> u64 {
        self.document_cost / if self.schema.key_type == KeyType::Hash { 3 } else { 1 }
    }

    /// Forgets the searches and cursors that have ended.
    pub fn drop_abandoned(&mut self, now: Option<UnixMs>) {
        self.memos.retain(|memo| !memo.is_abandoned());
        self.snapshots.retain(|snapshot| !snapshot.is_abandoned(now));
    }

    /// Takes the memo of a search, or a new one. It must be put back before a document changes.
    pub fn take_memo(&mut self, owner: &Owner) -> Memo {
        self.drop_abandoned(None);
        let at = self.memos.iter().position(|memo| memo.is_of(owner));
        at.map_or_else(|| Memo::new(owner), |at| self.memos.swap_remove(at))
    }

    /// Saves a document's row in the snapshots that need it, before the document or its index entries change.
    pub fn preserve(&mut self, items: View<'_>, no: DocumentNo) {
        let indexed = Indexed { schema: &self.schema, documents: &self.documents, fields: &self.fields, items };
        self.snapshots.retain_mut(|it| !it.is_abandoned(None) && (!it.needs(no) || it.save(indexed, no)));
    }

    /// Records a write to a key that matches the index's prefixes.
    pub fn note_change(&mut self, items: View<'_>, key: HashedKey<'_>, kind: Option<CollectionKind>) {
        self.drop_abandoned(None);
        if kind != Some(self.kind()) {
            return self.documents.find(key).into_iter().for_each(|no| self.remove(no));
        }
        let no = self.documents.find(key).unwrap_or_else(|| self.add(key));
        self.marks.dirty.insert(no);
        // Index another key, since this one may be in the middle of a rollback.
        if self.marks.dirty.len() > DIRTY_MAX
            && let Some(other) = (0..2).find_map(|_| self.take_turn().filter(|other| *other != no))
        {
            self.index(items, other);
        }
    }

    pub fn note_invalidation(&mut self, prefix: &[u8]) {
        if !self.schema.prefixes.iter().any(|own| own.starts_with(prefix) || prefix.starts_with(own)) {
            return;
        }
        match self.sweeps.get_mut(1) {
            Some((next, _)) => next.truncate(next.iter().zip(prefix).take_while(|(one, other)| one == other).count()),
            None => self.sweeps.push((prefix.to_vec(), DocumentNo::MAX)),
        }
    }

    pub fn is_building(&self, depth: Depth) -> bool {
        depth >= Depth::Keys && (self.build_cursor.is_some() || !self.marks.found.is_empty())
            || depth == Depth::Words && self.words.unfilled().any(|set| !set.is_empty())
    }

    /// The number of dirty documents, and of sweeps.
    pub fn changes(&self) -> (u64, u64) {
        (self.marks.dirty.len(), self.sweeps.len() as u64)
    }

    pub fn has_changes(&self) -> bool {
        self.changes() != (0, 0)
    }

    /// Estimated number of documents left to process; 0 only if there is no work.
    pub fn backlog(&self, items: View<'_>) -> u64 {
        let unseen = self.build_cursor.map_or(0, |at| 1 + (((!at >> 32) * items.count() as u64) >> 32));
        let unswept: u64 = self.sweeps.iter().map(|(_, left)| 1 + u64::from(self.documents.len().min(*left))).sum();
        let unfilled = self.words.unfilled().map(RoaringBitmap::len).max().unwrap_or(0);
        unseen + unswept + self.marks.dirty.len() + self.marks.found.len() + unfilled
    }

    /// Processes the backlog until the meter is spent. Dirty keys go last, since writers bound their number.
    pub fn catch_up(&mut self, items: View<'_>, depth: Depth, meter: &Meter) {
        while !meter.is_spent() {
            let cost = match (depth >= Depth::Keys, self.marks.found.min(), self.build_cursor) {
                (true, Some(no), _) => self.index(items, no),
                (true, None, Some(from)) => self.build(items, from),
                _ if !self.sweeps.is_empty() => self.sweep(items),
                _ if self.is_building(depth) => {
                    let first = self.words.unfilled().filter_map(RoaringBitmap::min).min();
                    first.map_or(0, |no| self.fill(items, no, &Text::is_whole, true))
                }
                _ => match self.take_turn() {
                    Some(no) => self.index(items, no),
                    None => return,
                },
            };
            meter.spend(cost);
        }
    }

    /// Lists the keys that existed before the shard was created, without indexing them. Returns whether it is done.
    pub fn list_keys(&mut self, items: View<'_>, meter: &Meter) -> bool {
        while let Some(from) = self.build_cursor.filter(|_| !meter.is_spent()) {
            meter.spend(self.build(items, from));
        }
        self.build_cursor.is_none()
    }

    /// [`Words::fill`] for a document as it is stored.
    pub fn fill(
        &mut self,
        items: View<'_>,
        no: DocumentNo,
        is_selected: &dyn Fn(&Text) -> bool,
        with_length: bool,
    ) -> u64 {
        let (item, mut buffer) = (items.stored(self.documents.key(no), BEFORE_EXPIRY), Vec::new());
        let document = item.and_then(|item| Document::of(item.read(&mut buffer).value, self.schema.key_type));
        let cost =
            document.map_or(0, Document::cost) + self.words.fill(no, document, &self.schema, is_selected, with_length);
        LOOKUP_COST + cost + 2 * buffer.len() as u64
    }

    fn take_turn(&mut self) -> Option<DocumentNo> {
        let no = self.marks.dirty.range(self.next_dirty..).next().or(self.marks.dirty.min())?;
        self.next_dirty = no + 1;
        Some(no)
    }

    fn build(&mut self, items: View<'_>, from: u64) -> u64 {
        let mut cost = LOOKUP_COST;
        self.build_cursor = items.scan(from, &mut |key, kind| {
            cost += LOOKUP_COST / 2;
            self.discover(key, kind);
        });
        cost
    }

    /// Queues a key from the initial scan for indexing, if it belongs to this index.
    pub fn discover(&mut self, key: HashedKey<'_>, kind: Option<CollectionKind>) {
        if kind == Some(self.kind()) && self.schema.covers(key.key) && self.documents.find(key).is_none() {
            let no = self.add(key);
            self.marks.found.insert(no);
        }
    }

    fn sweep(&mut self, items: View<'_>) -> u64 {
        let (prefix, left) = &mut self.sweeps[0];
        let Some(no) = self.documents.len().min(*left).checked_sub(1) else {
            self.sweeps.remove(0);
            self.finished_sweeps += 1;
            return 0;
        };
        *left = no;
        let key = self.documents.key(no);
        match key.key.starts_with(prefix).then(|| items.peek(key, BEFORE_EXPIRY)) {
            None => LOOKUP_COST / 8,
            Some(Some(_)) => LOOKUP_COST,
            Some(None) => {
                self.preserve(items, no);
                self.remove(no);
                self.document_cost
            }
        }
    }

    fn add(&mut self, key: HashedKey<'_>) -> DocumentNo {
        let no = self.documents.add(key);
        self.marks.new.insert(no);
        no
    }

    fn remove(&mut self, no: DocumentNo) {
        self.documents.swap_remove(no);
        let (last, Marks { dirty, found, new, failed, timed, reduced }) = (self.documents.len(), &mut self.marks);
        [dirty, found, new, failed, timed, reduced].into_iter().for_each(|set| swap_remove_bit(set, no, last));
        self.fields.iter_mut().for_each(|field| field.swap_remove(no, last));
        self.words.swap_remove(no, last);
        for memo in &mut self.memos {
            memo.forget(no);
            memo.forget(last);
        }
        debug_assert!(planted(Bug::SearchReadsLaterRows) || !self.snapshots.iter().any(|it| it.needs(no)));
        self.snapshots.retain(|snapshot| !snapshot.needs(no));
        self.snapshots.iter_mut().for_each(|snapshot| snapshot.swap_remove(no, last));
    }

    /// Brings a document up to date, and returns what that has cost. A build leaves the words for later.
    fn index(&mut self, items: View<'_>, no: DocumentNo) -> u64 {
        let Marks { dirty, found, new, reduced, .. } = &mut self.marks;
        let with_words = !found.remove(no);
        [dirty, new, reduced].into_iter().for_each(|set| _ = set.remove(no));
        let Some(cost) = self.read(items, no, BEFORE_EXPIRY, with_words) else {
            self.preserve(items, no);
            self.remove(no);
            return self.document_cost;
        };
        self.document_cost = (7 * self.document_cost + cost) / 8;
        cost
    }

    /// Indexes a document as it is at `now`. `None` if it is invisible.
    fn read(&mut self, items: View<'_>, no: DocumentNo, now: UnixMs, with_words: bool) -> Option<u64> {
        // A field may have expired, so the index entries can change without a write to the item.
        if self.marks.timed.contains(no) {
            self.preserve(items, no);
        }
        self.memos.iter_mut().for_each(|memo| memo.forget(no));
        let (item, field_deadline) = items.peek(self.documents.key(no), now)?;
        let mut buffer = Vec::new();
        let document = Document::of(item.read(&mut buffer).value, self.schema.key_type)?;
        let deadlines = item.deadline.into_iter().chain(field_deadline).map(|at| true_expiry_ms(at).unwrap_or(at));
        self.documents.set_deadline(no, deadlines.min().unwrap_or(UnixMs::MAX));
        set_bit(&mut self.marks.timed, no, field_deadline.is_some());
        self.marks.failed.remove(no);
        let mut cost = LOOKUP_COST + if item.is_measured_in_bytes() { 5 * item.length() as u64 } else { 0 };
        for (index, field) in self.fields.iter_mut().zip(&self.schema.fields) {
            match document.values(field).and_then(|values| index.set(no, field, &values, &self.schema.stop_words)) {
                Ok(more) => cost += more,
                Err(why) => {
                    let key = self.documents.key(no).key.iter().copied().take(FAILED_KEY_BYTES_MAX).collect();
                    self.last_failure = Some((key, format!("{}: {why}", field.name.escape_ascii())));
                    self.marks.failed.insert(no);
                }
            }
        }
        self.words.note_change(no);
        if with_words && (now != BEFORE_EXPIRY || self.words.texts.iter().any(Text::is_eager)) {
            cost += self.words.fill(no, Some(document), &self.schema, &Text::is_eager, true);
        }
        Some(cost + 2 * buffer.len() as u64)
    }

    /// The documents that have expired at `now`, or have a field that has.
    fn due(&mut self, now: UnixMs) -> RoaringBitmap {
        let due = self.documents.due(if planted(Bug::SearchIgnoresExpiry) { 0 } else { now });
        self.marks.reduced |= &due & &self.marks.timed;
        due
    }

    /// [`Shard::visible`], minus the documents that it would have to reindex.
    pub fn settled(&mut self, now: UnixMs) -> RoaringBitmap {
        self.documents.all() - self.due(now) - &self.marks.failed - &self.marks.new
    }

    /// The number of documents that [`Shard::visible`] is known to reindex.
    pub fn unsettled(&self) -> u64 {
        self.marks.reduced.len()
    }

    /// The documents that a search at `now` sees. Reindexes the hashes whose set of expired fields may have changed.
    pub fn visible(&mut self, items: View<'_>, now: UnixMs) -> RoaringBitmap {
        let mut expired = self.due(now);
        for no in self.marks.reduced.clone() {
            set_bit(&mut expired, no, self.read(items, no, now, true).is_none());
        }
        self.documents.all() - expired - &self.marks.failed - &self.marks.new
    }

    /// [`Shard::visible`], plus the documents that were never indexed and may turn out to be malformed.
    pub fn counted(&mut self, items: View<'_>, now: UnixMs) -> RoaringBitmap {
        self.visible(items, now) | &self.marks.new
    }
}
