//! The words of a shard's TEXT fields (decision 0064).
//!
//! A field has an index of all its words only while there is memory for it. Otherwise a query *scans* the documents,
//! which yields an index of just the words that it seeks. Either is a [`Text`], and is evaluated alike.

use super::documents::Documents;
use super::lists::{Lists, swap_remove_bit};
use super::terms::{Terms, WORD_COST};
use crate::document::{Document, Values};
use crate::query::Sought;
use crate::schema::{FieldKind, Schema};
use crate::{DocumentNo, FieldNo};
use larder_base::clock::UnixMs;
use larder_keyspace::reclaim;
use roaring::RoaringBitmap;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

/// How long an idle text scan is cached, for the next round or page of its search.
const SCAN_IDLE_MS: u64 = 5000;
const IDLE_SCANS_MAX: usize = 4;
/// Indexing one document costs as much as scanning this many documents.
const SCANS_PER_BUILD: u64 = 8;

/// The retention class of a [`Text`], from the first to be dropped to the last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Standing {
    /// A temporary index of only the words that one query seeks.
    Scan,
    /// The index of a field that no recent query has used. Kept only in otherwise free memory.
    Unused,
    /// The index of a field that a recent query has used. May take working memory.
    Used,
    /// An index that the catalog records. It counts as data, and all replicas build it.
    Permanent,
}

/// Identifies a [`Text`]. A search holds a clone while it uses that text.
pub type Pin = Arc<()>;

pub struct Text {
    pub field: FieldNo,
    pub terms: Terms,
    pub standing: Standing,
    /// For a scan: what its query seeks.
    only: Option<Arc<Sought>>,
    /// The documents whose terms are missing or outdated.
    pub unfilled: RoaringBitmap,
    pub pin: Pin,
    last_used: UnixMs,
}

impl Text {
    pub fn bytes(&self) -> usize {
        size_of::<Self>() + self.terms.bytes()
    }

    fn is_pinned(&self) -> bool {
        Arc::strong_count(&self.pin) > 1
    }

    pub fn is_among(&self, pins: &[Pin]) -> bool {
        pins.iter().any(|pin| Arc::ptr_eq(pin, &self.pin))
    }

    pub fn is_whole(&self) -> bool {
        self.standing != Standing::Scan
    }

    /// Whether a changed document is reindexed together with its other fields, rather than by the background task.
    pub fn is_eager(&self) -> bool {
        self.standing >= Standing::Used || self.is_pinned()
    }

    pub fn is_idle_scan(&self) -> bool {
        !self.is_whole() && !self.is_pinned()
    }

    pub fn has_expired(&self, now: UnixMs) -> bool {
        self.is_idle_scan() && now.abs_diff(self.last_used) > SCAN_IDLE_MS
    }
}

/// The number of words in all TEXT fields of each document, which scores need.
#[derive(Default)]
pub struct Lengths {
    counts: Lists<u32>,
    pub sum: u64,
    pub unfilled: RoaringBitmap,
}

impl Lengths {
    pub fn of(&self, no: DocumentNo) -> u64 {
        self.counts.get(no).first().map_or(0, |count| u64::from(*count))
    }

    fn set(&mut self, no: DocumentNo, count: usize) {
        self.sum = self.sum - self.of(no) + count as u64;
        self.counts.set(no, &[count as u32]);
    }
}

#[derive(Default)]
pub struct Words {
    pub texts: Vec<Text>,
    /// Created with the first index of a whole field, or by the first query that needs scores.
    pub lengths: Option<Lengths>,
    /// For each field whose index was evicted for lack of memory, its bytes per document at that time.
    needs: BTreeMap<FieldNo, usize>,
}

impl Words {
    /// The memory of the texts with these standings. The lengths count as [`Standing::Used`].
    pub fn bytes(&self, standings: &[Standing]) -> usize {
        let lengths = self.lengths.as_ref().filter(|_| standings.contains(&Standing::Used));
        let texts = self.texts.iter().filter(|text| standings.contains(&text.standing));
        texts.map(Text::bytes).sum::<usize>() + lengths.map_or(0, |lengths| lengths.counts.bytes())
    }

    pub fn whole(&self, field: FieldNo) -> Option<&Text> {
        self.texts.iter().find(|text| text.field == field && text.is_whole())
    }

    /// The documents still to be indexed: one set for each index of a whole field, and one for the lengths.
    pub fn unfilled(&self) -> impl Iterator<Item = &RoaringBitmap> {
        let texts = self.texts.iter().filter(|text| text.is_whole()).map(|text| &text.unfilled);
        texts.chain(self.lengths.iter().filter(|_| self.texts.iter().any(Text::is_whole)).map(|it| &it.unfilled))
    }

    /// The memory that must be free before a field is indexed. The margin keeps it from being dropped again at once.
    pub fn need(&self, field: FieldNo, documents: DocumentNo) -> usize {
        self.needs.get(&field).map_or(0, |bytes| bytes * documents as usize / 4 * 5)
    }

    /// Creates, drops or reclassifies the index of a whole TEXT field.
    pub fn set_standing(&mut self, field: FieldNo, standing: Option<Standing>, schema: &Schema, documents: &Documents) {
        match (self.texts.iter().position(|text| text.field == field && text.is_whole()), standing) {
            (Some(at), Some(standing)) => self.texts[at].standing = standing,
            (Some(at), None) => self.remove(at),
            (None, Some(standing)) => {
                self.begin(field, standing, None, schema, documents);
                self.begin_lengths(documents);
            }
            (None, None) => {}
        }
    }

    fn begin(
        &mut self,
        field: FieldNo,
        standing: Standing,
        only: Option<Arc<Sought>>,
        schema: &Schema,
        documents: &Documents,
    ) {
        let terms = Terms::new(matches!(schema.fields[field].kind, FieldKind::Text { stems: true, .. }));
        self.texts.push(Text {
            field,
            terms,
            standing,
            only,
            unfilled: documents.all(),
            pin: Pin::default(),
            last_used: 0,
        });
    }

    pub fn begin_lengths(&mut self, documents: &Documents) {
        self.lengths.get_or_insert_with(|| Lengths { unfilled: documents.all(), ..Lengths::default() });
    }

    pub fn remove(&mut self, at: usize) {
        reclaim::later(self.texts.remove(at));
        if self.texts.is_empty() {
            self.lengths = None;
        }
    }

    /// Drops a text for lack of memory.
    pub fn shed(&mut self, at: usize, documents: DocumentNo) {
        let text = &self.texts[at];
        if text.is_whole() {
            let filled = u64::from(documents) - text.unfilled.len();
            self.needs.insert(text.field, text.bytes().checked_div(filled as usize).unwrap_or(0));
        }
        self.remove(at);
    }

    /// Picks the index or scan in which a search looks up its words. `None` if it should wait for another search's scan
    /// of the field: concurrent scans would slow down each other, and the field's build.
    pub fn choose(
        &mut self,
        sought: &Arc<Sought>,
        may_wait: bool,
        now: UnixMs,
        schema: &Schema,
        documents: &Documents,
    ) -> Option<Pin> {
        let whole = self.whole(sought.field);
        if let Some(text) = whole.filter(|it| it.unfilled.len() <= 1 + u64::from(documents.len()) / SCANS_PER_BUILD) {
            return Some(Pin::clone(&text.pin));
        }
        let is_being_built = whole.is_some();
        if !self.texts.iter().any(|text| text.only.as_ref() == Some(sought)) {
            let is_scanning = |text: &Text| {
                text.field == sought.field
                    && !text.is_whole()
                    && text.is_pinned()
                    && (is_being_built || !text.unfilled.is_empty())
            };
            if may_wait && self.texts.iter().any(is_scanning) {
                return None;
            }
            let idle = Vec::from_iter((0..self.texts.len()).filter(|at| self.texts[*at].is_idle_scan()));
            self.begin(sought.field, Standing::Scan, Some(Arc::clone(sought)), schema, documents);
            if idle.len() >= IDLE_SCANS_MAX {
                self.remove(idle[0]);
            }
        }
        let scan = self.texts.iter_mut().find(|text| text.only.as_ref() == Some(sought))?;
        scan.last_used = now;
        Some(Pin::clone(&scan.pin))
    }

    pub fn note_change(&mut self, no: DocumentNo) {
        self.texts.iter_mut().for_each(|text| _ = text.unfilled.insert(no));
        self.lengths.iter_mut().for_each(|lengths| _ = lengths.unfilled.insert(no));
    }

    /// Adds a document to the selected texts that lack it, and to the lengths. Returns what that has cost.
    pub fn fill(
        &mut self,
        no: DocumentNo,
        document: Option<Document<'_>>,
        schema: &Schema,
        is_selected: &dyn Fn(&Text) -> bool,
        with_length: bool,
    ) -> u64 {
        let values = |field: FieldNo| match document.map(|it| it.values(&schema.fields[field])) {
            Some(Ok(Values::Texts(all))) => all,
            _ => Default::default(),
        };
        let mut cost = 0;
        for text in self.texts.iter_mut().filter(|text| is_selected(text)) {
            if text.unfilled.remove(no) {
                let only = text.only.as_ref().and_then(|sought| sought.patterns.as_deref());
                cost += text.terms.index(no, &schema.fields[text.field], &values(text.field), &schema.stop_words, only);
            }
        }
        if with_length && self.lengths.as_mut().is_some_and(|lengths| lengths.unfilled.remove(no)) {
            let mut length = 0;
            for field in schema.text_fields() {
                length += match self.whole(field).filter(|text| !text.unfilled.contains(no)) {
                    Some(text) => text.terms.of_document(no).count(),
                    None => {
                        let words = count_words(&values(field), field, schema);
                        cost += words as u64 * WORD_COST;
                        words
                    }
                };
            }
            self.lengths.iter_mut().for_each(|lengths| lengths.set(no, length));
        }
        cost
    }

    pub fn swap_remove(&mut self, removed: DocumentNo, last: DocumentNo) {
        for text in &mut self.texts {
            text.terms.swap_remove(removed, last);
            swap_remove_bit(&mut text.unfilled, removed, last);
        }
        if let Some(lengths) = &mut self.lengths {
            lengths.sum -= lengths.of(removed);
            lengths.counts.swap_remove(removed, last);
            swap_remove_bit(&mut lengths.unfilled, removed, last);
        }
    }
}

fn count_words(values: &[Cow<'_, [u8]>], field: FieldNo, schema: &Schema) -> usize {
    let mut count = 0;
    values.iter().for_each(|value| schema.fields[field].terms(value, &schema.stop_words, &mut |_| count += 1));
    count
}
