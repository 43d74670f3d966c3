//! A *snapshot* keeps the matches of a search as of one instant, while they are read in slices or by a cursor.
//! It copies nothing at first. The row of a document is saved only when that is about to change.

use super::documents::Documents;
use super::fields::{Column, FieldIndex};
use super::lists::swap_remove_bit;
use super::memo::{Figures, SCORE};
use super::meter::Meter;
use crate::document::Document;
use crate::schema::Schema;
use crate::{DocumentNo, FieldNo, Result};
use larder_base::clock::UnixMs;
use larder_keyspace::derived::View;
use roaring::RoaringBitmap;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

/// The memory of a saved row, beside its key and values.
const SAVED_ROW_BYTES: usize = 96;

/// The parts of a shard from which rows are read.
#[derive(Clone, Copy)]
pub struct Indexed<'a> {
    pub schema: &'a Schema,
    pub documents: &'a Documents,
    pub fields: &'a [FieldIndex],
    pub items: View<'a>,
}

/// The documents of one region that have matched a query, and have not changed since.
pub struct Matches<'a> {
    indexed: Indexed<'a>,
    now: UnixMs,
    figures: &'a Figures,
}

impl Matches<'_> {
    pub fn key(&self, no: DocumentNo) -> &[u8] {
        self.indexed.documents.key(no).key
    }

    /// The first value of a NUMERIC field.
    pub fn number(&self, field: FieldNo, no: DocumentNo) -> Option<f64> {
        let Column::Numbers(numbers) = &self.indexed.fields[field].column else { return None };
        numbers.get(no).first().map(|[number]| *number)
    }

    pub fn tags(&self, field: FieldNo, no: DocumentNo) -> impl Iterator<Item = &[u8]> {
        let terms = self.indexed.fields[field].terms().into_iter();
        terms.flat_map(move |terms| terms.of_document(no).map(|term| terms.text(term)))
    }

    pub fn score(&self, no: DocumentNo) -> f64 {
        self.figures.get(no, SCORE).unwrap_or(1.0) * self.indexed.schema.score
    }

    pub fn distance(&self, clause: usize, no: DocumentNo) -> Option<f64> {
        self.figures.get(no, clause)
    }

    pub fn document<'b>(&'b self, no: DocumentNo, buffer: &'b mut Vec<u8>) -> Option<Document<'b>> {
        let item = self.indexed.items.stored(self.indexed.documents.key(no), self.now)?;
        Document::of(item.read(buffer).value, self.indexed.schema.key_type)
    }
}

pub trait RowSaver: Send + Sync {
    /// Encodes all that the search may still need of a document. `None` if the row exceeds the memory limit.
    fn save(&self, matches: &Matches<'_>, no: DocumentNo) -> Option<Vec<u8>>;
}

/// Where a match is read.
#[derive(Clone, Copy)]
pub enum Place<'a> {
    Current(&'a Matches<'a>, DocumentNo),
    /// What the [`RowSaver`] has returned.
    Saved(&'a [u8]),
}

/// Reads a match, and returns whether the snapshot must keep it.
type Visitor<'a> = &'a mut dyn FnMut(Place<'_>) -> Result<bool>;

pub enum Holder {
    Search(Weak<()>),
    Cursor { id: u64, expires: UnixMs },
}

pub struct Snapshot {
    pub holder: Holder,
    pub now: UnixMs,
    saver: Arc<dyn RowSaver>,
    figures: Figures,
    /// The unchanged matches that were not read yet, and those that were read and are kept.
    unread: RoaringBitmap,
    kept: RoaringBitmap,
    /// The keys and saved rows of changed matches, likewise divided into unread and kept.
    saved_unread: Vec<(Vec<u8>, Vec<u8>)>,
    saved_kept: BTreeMap<Vec<u8>, Vec<u8>>,
    saved_bytes: usize,
}

fn saved_bytes(key: &[u8], row: &[u8]) -> usize {
    SAVED_ROW_BYTES + key.len() + row.len()
}

impl Snapshot {
    pub fn new(
        holder: Holder,
        now: UnixMs,
        saver: Arc<dyn RowSaver>,
        matches: RoaringBitmap,
        figures: Figures,
    ) -> Self {
        let (kept, saved_unread, saved_kept) = Default::default();
        Self { holder, now, saver, figures, unread: matches, kept, saved_unread, saved_kept, saved_bytes: 0 }
    }

    pub fn bytes(&self) -> usize {
        self.saved_bytes
    }

    /// Whether the snapshot has no reader left. If `now` is `None`, cursors do not expire.
    pub fn is_abandoned(&self, now: Option<UnixMs>) -> bool {
        match self.holder {
            Holder::Search(ref owner) => owner.strong_count() == 0,
            Holder::Cursor { expires, .. } => {
                self.kept.is_empty() && self.saved_kept.is_empty() || now.is_some_and(|now| now >= expires)
            }
        }
    }

    pub fn needs(&self, no: DocumentNo) -> bool {
        self.unread.contains(no) || self.kept.contains(no)
    }

    /// Saves the row of a document that the snapshot [needs](Self::needs). On `false`, the snapshot must be dropped.
    pub fn save(&mut self, indexed: Indexed<'_>, no: DocumentNo) -> bool {
        let matches = Matches { indexed, now: self.now, figures: &self.figures };
        let Some(row) = self.saver.save(&matches, no) else { return false };
        let key = matches.key(no).to_vec();
        self.saved_bytes += saved_bytes(&key, &row);
        if self.kept.remove(no) {
            self.saved_kept.insert(key, row);
        } else {
            self.unread.remove(no);
            self.saved_unread.push((key, row));
        }
        true
    }

    pub fn swap_remove(&mut self, removed: DocumentNo, last: DocumentNo) {
        swap_remove_bit(&mut self.unread, removed, last);
        swap_remove_bit(&mut self.kept, removed, last);
        self.figures.swap_remove(removed, last);
    }

    /// Lets go of a match that was kept. Returns its row if that was saved.
    pub fn release(&mut self, key: &[u8], no: Option<DocumentNo>) -> Option<Vec<u8>> {
        no.into_iter().for_each(|no| _ = self.kept.remove(no));
        self.saved_kept.remove(key).inspect(|row| self.saved_bytes -= saved_bytes(key, row))
    }
}

/// A snapshot, with the lock of its partition held.
pub struct OpenSnapshot<'a> {
    pub(super) indexed: Indexed<'a>,
    pub(super) snapshot: &'a mut Snapshot,
}

impl OpenSnapshot<'_> {
    /// Visits unread matches: all saved rows, then live documents until the meter is spent. Returns whether it is done.
    pub fn read_on(&mut self, meter: &Meter, visit: Visitor<'_>) -> Result<bool> {
        let Snapshot { now, figures, unread, kept, saved_unread, saved_kept, .. } = self.snapshot;
        let mut freed = 0;
        for (key, row) in std::mem::take(saved_unread) {
            if visit(Place::Saved(&row))? {
                saved_kept.insert(key, row);
            } else {
                freed += saved_bytes(&key, &row);
            }
        }
        let (matches, mut last) = (Matches { indexed: self.indexed, now: *now, figures }, None);
        for no in unread.iter().take_while(|_| !meter.is_spent()) {
            if visit(Place::Current(&matches, no))? {
                kept.insert(no);
            }
            last = Some(no);
        }
        last.into_iter().for_each(|last| _ = unread.remove_range(..=last));
        self.snapshot.saved_bytes -= freed;
        Ok(self.snapshot.unread.is_empty())
    }

    /// Visits a match that was kept. Returns false if there is none with this key.
    pub fn read_again(&mut self, key: &[u8], visit: Visitor<'_>) -> Result<bool> {
        let (indexed, snapshot) = (self.indexed, &mut *self.snapshot);
        let no = indexed.documents.find(indexed.items.hashed(key)).filter(|no| snapshot.kept.contains(*no));
        let is_kept = match (no, snapshot.saved_kept.get(key)) {
            (Some(no), _) => {
                visit(Place::Current(&Matches { indexed, now: snapshot.now, figures: &snapshot.figures }, no))?
            }
            (None, Some(row)) => visit(Place::Saved(row))?,
            (None, None) => return Ok(false),
        };
        if !is_kept {
            snapshot.release(key, no);
        }
        Ok(true)
    }

    /// Hands the kept matches over to a cursor. Drops the scores and distances, since a cursor reads only documents.
    pub fn pass_to_cursor(&mut self, id: u64, expires: UnixMs) {
        self.snapshot.holder = Holder::Cursor { id, expires };
        self.snapshot.figures = Figures::default();
    }
}
