//! A *shard* is one index in one region. This keeps it in step with the items.
//!
//! Documents are indexed as if nothing had expired. Only a search applies the time, so clocks may differ or step back.

use super::documents::Documents;
use super::fields::{Column, FieldIndex};
use super::lists::{set_bit, swap_remove_bit};
use super::terms::Terms;
use crate::document::Document;
use crate::schema::{FieldKind, KeyType, Schema, Totals};
use crate::vector::{Probe, Scan};
use crate::{DocumentNo, FieldNo};
use larder_base::clock::UnixMs;
use larder_base::planted::{Bug, planted};
use larder_keyspace::HashedKey;
use larder_keyspace::collections::CollectionKind;
use larder_keyspace::derived::View;
use roaring::RoaringBitmap;
use std::sync::{Arc, Weak};

/// A time before every deadline, at which invalidations apply.
const BEFORE_EXPIRY: UnixMs = 1;
/// Beyond this many dirty keys, a write indexes one.
pub const DIRTY_MAX: u64 = if cfg!(test) { 8 } else { 256 };
/// The cost of looking a key up.
pub const LOOKUP_COST: u64 = 300;
/// How much of a key is kept for FT.INFO.
const FAILED_KEY_BYTES_MAX: usize = 256;

/// How much of its backlog a shard works off. Each includes the earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Depth {
    /// Writes and invalidations.
    Changes,
    /// The keys from before the shard was begun.
    Keys,
    /// The words from before a query first asked for any.
    Words,
}

/// Sets of documents.
#[derive(Default)]
struct Marks {
    /// Changed since they were indexed.
    dirty: RoaringBitmap,
    /// Found by the build.
    found: RoaringBitmap,
    /// Dirty or found, and never indexed.
    new: RoaringBitmap,
    /// Indexed without their words.
    unfilled: RoaringBitmap,
    /// Left out for a malformed value.
    failed: RoaringBitmap,
    /// Hashes whose fields have deadlines.
    timed: RoaringBitmap,
    /// Timed, with fields that a search has found expired.
    reduced: RoaringBitmap,
}

pub struct Shard {
    pub id: u64,
    pub schema: Arc<Schema>,
    pub documents: Documents,
    pub fields: Vec<FieldIndex>,
    marks: Marks,
    /// Where the search for existing keys continues.
    pub build_cursor: Option<u64>,
    has_words: bool,
    /// Dirty documents take turns from here, so that a hot one holds up no other.
    next_dirty: DocumentNo,
    /// At most two passes over the documents, from the last to the first, that remove invalidated ones: each with a
    /// prefix of their keys, and how many are left.
    sweeps: Vec<(Vec<u8>, DocumentNo)>,
    pub finished_sweeps: u64,
    last_failure: Option<(Vec<u8>, String)>,
    /// A moving average of what it costs to index a document.
    pub document_cost: u64,
    /// The size of the largest document. It decays as the documents are replaced.
    pub document_bytes: u64,
    /// What preparations have scanned for their searches.
    pub scans: Vec<(FieldNo, Weak<Scan>)>,
}

impl Shard {
    pub fn new(id: u64, schema: Arc<Schema>) -> Self {
        Self {
            id,
            fields: schema.fields.iter().map(FieldIndex::new).collect(),
            schema,
            documents: Documents::EMPTY,
            marks: Marks::default(),
            build_cursor: Some(0),
            has_words: false,
            next_dirty: 0,
            sweeps: Vec::new(),
            finished_sweeps: 0,
            last_failure: None,
            document_cost: 10_000,
            document_bytes: 0,
            scans: Vec::new(),
        }
    }

    pub fn kind(&self) -> CollectionKind {
        match self.schema.key_type {
            KeyType::Hash => CollectionKind::Hash,
            KeyType::Json => CollectionKind::Json,
        }
    }

    /// Includes the vectors that new documents are about to add.
    pub fn bytes(&self) -> usize {
        let new = self.marks.new.len() as usize;
        let fields = self.fields.iter().zip(&self.schema.fields).map(|(index, field)| match &field.kind {
            FieldKind::Vector(spec) => index.bytes() + new * spec.row_bytes(),
            _ => index.bytes(),
        });
        size_of::<Self>() + self.documents.bytes() + fields.sum::<usize>()
    }

    pub fn totals(&self, items: View<'_>) -> Totals {
        let terms = || self.fields.iter().filter_map(FieldIndex::terms);
        let failures = self.marks.failed.len();
        Totals {
            documents: u64::from(self.documents.len()) - failures,
            failures,
            terms: terms().map(Terms::count).sum(),
            records: terms().map(Terms::occurrences).sum(),
            bytes: self.bytes() as u64,
            vector_bytes: self.fields.iter().filter_map(FieldIndex::vectors).map(|it| it.bytes() as u64).sum(),
            backlog: if items.count() == 0 { 0 } else { self.backlog(items, Depth::Words) },
            last_failure: self.last_failure.clone().filter(|_| failures > 0),
        }
    }

    pub fn scan_for(&self, field: FieldNo, probe: &Probe) -> Option<Arc<Scan>> {
        let scans = self.scans.iter().rev().filter(|(other, _)| *other == field);
        scans.filter_map(|(_, scan)| scan.upgrade()).find(|scan| scan.is_for(probe))
    }

    /// Notes a change of a key under the prefixes.
    pub fn note_change(&mut self, items: View<'_>, key: HashedKey<'_>, kind: Option<CollectionKind>) {
        if kind != Some(self.kind()) {
            return self.documents.find(key).into_iter().for_each(|no| self.remove(no));
        }
        let no = self.documents.find(key).unwrap_or_else(|| self.add(key));
        self.marks.dirty.insert(no);
        // This key may be in the middle of a rollback.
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

    /// Begins to index the TEXT fields, if that is needed. The length of a document takes all of them.
    pub fn require(&mut self, depth: Depth) {
        if depth < Depth::Words || std::mem::replace(&mut self.has_words, true) {
            return;
        }
        for (index, field) in self.fields.iter_mut().zip(&self.schema.fields).filter(|(_, field)| field.is_indexed) {
            if let FieldKind::Text { stems, .. } = field.kind {
                index.column = Column::Terms(Box::new(Terms::new(stems)));
            }
        }
        self.marks.unfilled = self.documents.all();
    }

    pub fn is_building(&self, depth: Depth) -> bool {
        depth >= Depth::Keys && (self.build_cursor.is_some() || !self.marks.found.is_empty())
            || depth == Depth::Words && !self.marks.unfilled.is_empty()
    }

    pub fn is_built(&self, depth: Depth) -> bool {
        !self.is_building(depth) && (self.has_words || depth < Depth::Words)
    }

    /// The number of dirty documents, and of sweeps.
    pub fn changes(&self) -> (u64, u64) {
        (self.marks.dirty.len(), self.sweeps.len() as u64)
    }

    pub fn has_changes(&self) -> bool {
        self.changes() != (0, 0)
    }

    /// About how many documents' worth of work is left; 0 only if there is none.
    pub fn backlog(&self, items: View<'_>, depth: Depth) -> u64 {
        let unseen = self.build_cursor.map_or(0, |at| 1 + (((!at >> 32) * items.count() as u64) >> 32));
        let unswept: u64 = self.sweeps.iter().map(|(_, left)| 1 + u64::from(self.documents.len().min(*left))).sum();
        let unfilled = if depth == Depth::Words { self.marks.unfilled.len() } else { 0 };
        unseen + unswept + self.marks.dirty.len() + self.marks.found.len() + unfilled
    }

    /// Works off the backlog, until the budget is spent. A build goes first, since writers bound the dirty keys.
    pub fn catch_up(&mut self, items: View<'_>, depth: Depth, budget: &mut u64) {
        while *budget > 0 {
            let cost = match (self.is_building(depth), self.marks.found.min(), self.build_cursor) {
                (true, None, Some(from)) => self.build(items, from),
                (true, found, _) => found.or(self.marks.unfilled.min()).map_or(0, |no| self.index(items, no)),
                _ if !self.sweeps.is_empty() => self.sweep(items),
                _ => match self.take_turn() {
                    Some(no) => self.index(items, no),
                    None => return,
                },
            };
            *budget = budget.saturating_sub(cost);
        }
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

    /// Takes a key that a build has come across.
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
        let (last, Marks { dirty, found, new, unfilled, failed, timed, reduced }) =
            (self.documents.len(), &mut self.marks);
        [dirty, found, new, unfilled, failed, timed, reduced]
            .into_iter()
            .for_each(|set| swap_remove_bit(set, no, last));
        self.fields.iter_mut().for_each(|field| field.swap_remove(no, last));
    }

    /// Brings a document up to date, and returns what that has cost.
    fn index(&mut self, items: View<'_>, no: DocumentNo) -> u64 {
        let Marks { dirty, found, new, unfilled, reduced, failed, .. } = &mut self.marks;
        unfilled.remove(no);
        found.remove(no);
        let has_changed = dirty.remove(no) | new.remove(no) | reduced.remove(no) | failed.contains(no);
        let Some(cost) = self.read(items, no, BEFORE_EXPIRY, has_changed) else {
            self.remove(no);
            return self.document_cost;
        };
        self.document_cost = (7 * self.document_cost + cost) / 8;
        let decayed = self.document_bytes - self.document_bytes / u64::from(self.documents.len());
        self.document_bytes = decayed.max(items.item_bytes(self.documents.key(no)) as u64);
        cost
    }

    /// Indexes a document as it is at `now`: all of it, or only its terms. `None` if it is invisible.
    fn read(&mut self, items: View<'_>, no: DocumentNo, now: UnixMs, is_whole: bool) -> Option<u64> {
        let (item, field_deadline) = items.peek(self.documents.key(no), now)?;
        let mut buffer = Vec::new();
        let document = Document::of(item.read(&mut buffer).value, self.schema.key_type)?;
        self.documents.set_deadline(no, item.deadline.into_iter().chain(field_deadline).min().unwrap_or(UnixMs::MAX));
        set_bit(&mut self.marks.timed, no, field_deadline.is_some());
        self.marks.failed.remove(no);
        let mut cost = LOOKUP_COST + if item.is_measured_in_bytes() { 5 * item.length() as u64 } else { 0 };
        let fields = self.fields.iter_mut().zip(&self.schema.fields);
        for (index, field) in fields.filter(|(index, _)| is_whole || index.terms().is_some()) {
            match document.values(field).and_then(|values| index.set(no, field, &values, &self.schema.stop_words)) {
                Ok(more) => cost += more,
                Err(why) => {
                    let key = self.documents.key(no).key.iter().copied().take(FAILED_KEY_BYTES_MAX).collect();
                    self.last_failure = Some((key, format!("{}: {why}", field.name.escape_ascii())));
                    self.marks.failed.insert(no);
                }
            }
        }
        Some(cost + 2 * buffer.len() as u64)
    }

    /// The documents that have expired at `now`, or have a field that has.
    fn due(&mut self, now: UnixMs) -> RoaringBitmap {
        let due = self.documents.due(if planted(Bug::SearchIgnoresExpiry) { 0 } else { now });
        self.marks.reduced |= &due & &self.marks.timed;
        due
    }

    /// [`Shard::visible`] without the documents that it would index again.
    pub fn settled(&mut self, now: UnixMs) -> RoaringBitmap {
        self.documents.all() - self.due(now) - &self.marks.failed - &self.marks.new
    }

    /// How many documents [`Shard::visible`] is known to index again.
    pub fn unsettled(&self) -> u64 {
        self.marks.reduced.len()
    }

    /// The documents that a search at `now` sees. It indexes those again that lose or regain fields at that time.
    pub fn visible(&mut self, items: View<'_>, now: UnixMs) -> RoaringBitmap {
        let mut expired = self.due(now);
        for no in self.marks.reduced.clone() {
            set_bit(&mut expired, no, self.read(items, no, now, true).is_none());
        }
        self.documents.all() - expired - &self.marks.failed - &self.marks.new
    }
}
