//! A *memo* caches a search's partial results for one shard while the lock is released. A write to a document
//! invalidates its entries. The final evaluation, under the lock, thus covers only changed documents, and still gives a
//! point-in-time result.

use super::meter::Meter;
use super::terms::{TermNo, Terms, WORD_COST};
use super::words::Pin;
use crate::query::Pattern;
use crate::vector::Scan;
use crate::{DocumentNo, FieldNo};
use larder_base::clock::UnixMs;
use roaring::RoaringBitmap;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

/// Identifies a search. Shards refer to it weakly, so an abandoned search leaves nothing behind.
pub type Owner = Arc<()>;

/// The distances and scores of documents: by document, and by the position of a vector clause or [`SCORE`].
#[derive(Default)]
pub struct Figures(BTreeMap<(DocumentNo, usize), f64>);

pub const SCORE: usize = usize::MAX;

impl Figures {
    pub fn get(&self, no: DocumentNo, clause: usize) -> Option<f64> {
        self.0.get(&(no, clause)).copied()
    }

    pub fn extend(&mut self, figures: Vec<((DocumentNo, usize), f64)>) {
        self.0.extend(figures);
    }

    fn take(&mut self, no: DocumentNo) -> impl Iterator<Item = ((DocumentNo, usize), f64)> {
        self.0.extract_if((no, 0)..=(no, SCORE), |_, _| true)
    }

    pub fn swap_remove(&mut self, removed: DocumentNo, last: DocumentNo) {
        self.take(removed).for_each(drop);
        let moved = self.take(last).map(|((_, clause), figure)| ((removed, clause), figure)).collect();
        self.extend(moved);
    }
}

pub struct Memo {
    owner: Weak<()>,
    /// Pins on the text indexes that the search uses, one for each TEXT field of the query.
    pub pins: Vec<Pin>,
    /// When the search's text scan began to wait for memory.
    pub short_since: Option<UnixMs>,
    /// One for each of the query's broad patterns, in their order.
    pub expansions: Vec<Expansion>,
    /// The scans of vector clauses, by their positions.
    pub scans: Vec<(usize, Scan)>,
    pub judged: RoaringBitmap,
    /// The judged documents that match the filter.
    pub matched: RoaringBitmap,
    pub figures: Figures,
    /// The next document of the evaluation pass, and the current chunk size.
    pub next: DocumentNo,
    pub chunk: u32,
}

impl Memo {
    pub fn new(owner: &Owner) -> Self {
        let (pins, expansions, scans, judged, matched, figures) = Default::default();
        Self {
            owner: Arc::downgrade(owner),
            pins,
            short_since: None,
            expansions,
            scans,
            judged,
            matched,
            figures,
            next: 0,
            chunk: u32::MAX,
        }
    }

    pub fn is_of(&self, owner: &Owner) -> bool {
        self.owner.as_ptr() == Arc::as_ptr(owner)
    }

    pub fn is_abandoned(&self) -> bool {
        self.owner.strong_count() == 0
    }

    pub fn forget(&mut self, no: DocumentNo) {
        self.judged.remove(no);
        self.matched.remove(no);
        self.figures.take(no).for_each(drop);
        self.expansions.iter_mut().for_each(|expansion| _ = expansion.stale.insert(no));
    }

    pub fn expansion(&self, field: FieldNo, pattern: &Pattern) -> Option<&Expansion> {
        let at = self.expansions.binary_search_by_key(&(field, pattern), |it| (it.field, &it.pattern));
        self.expansions.get(at.ok()?)
    }

    pub fn scan(&self, clause: usize) -> Option<&Scan> {
        self.scans.iter().find(|(other, _)| *other == clause).map(|(_, scan)| scan)
    }
}

/// The terms of a field that match a [broad](Pattern::is_broad) pattern, and the documents that contain them.
pub struct Expansion {
    pub field: FieldNo,
    pub pattern: Pattern,
    /// The term at which the walk through the dictionary continues; `None` at its end.
    next: Option<Vec<u8>>,
    pub terms: RoaringBitmap,
    pub documents: RoaringBitmap,
    /// The documents changed since the dictionary walk began. Only these can contain terms that the walk has missed.
    stale: RoaringBitmap,
}

impl Expansion {
    pub fn new(field: FieldNo, pattern: Pattern) -> Self {
        let (terms, documents, stale) = Default::default();
        Self { field, pattern, next: Some(Vec::new()), terms, documents, stale }
    }

    /// Continues the dictionary walk. Returns whether it is complete.
    pub fn walk(&mut self, terms: &Terms, meter: &Meter) -> bool {
        let Some(first) = self.next.take() else { return true };
        for (term, no) in terms.candidates(&self.pattern, &first) {
            if meter.is_spent() {
                self.next = Some(term.to_vec());
                return false;
            }
            meter.spend(WORD_COST + self.pattern.cost());
            if self.pattern.matches(term, false) {
                self.terms.insert(no);
                meter.spend(terms.collect(no, &mut self.documents));
            }
        }
        true
    }

    /// Matches the stale documents in `among` against the pattern again, as far as the meter allows.
    pub fn refresh(&mut self, terms: &Terms, among: &RoaringBitmap, meter: &Meter) {
        for no in &self.stale & among {
            if !meter.afford(terms.of_document(no).count() as u64 * (WORD_COST + self.pattern.cost())) {
                return;
            }
            self.stale.remove(no);
            self.documents.remove(no);
            let is_sought = |term: &TermNo| self.pattern.matches(terms.text(*term), false);
            for term in terms.of_document(no).filter(is_sought) {
                self.terms.insert(term);
                self.documents.insert(no);
            }
        }
    }
}
