//! What a search has found out about a shard in earlier holds of the lock. A change of a document erases what is known
//! of it, so the last hold has only those documents left, and still gives the result of one instant.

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
    /// The texts that it uses, one for each TEXT field of the query.
    pub pins: Vec<Pin>,
    /// Since when its scan has lacked memory.
    pub short_since: Option<UnixMs>,
    /// One for each of the query's broad patterns, in their order.
    pub expansions: Vec<Expansion>,
    /// The scans of vector clauses, by their positions.
    pub scans: Vec<(usize, Scan)>,
    pub judged: RoaringBitmap,
    /// The judged documents that match the filter.
    pub matched: RoaringBitmap,
    pub figures: Figures,
    /// Where the pass over the documents that are not judged continues, and how many it tries at a time.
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

/// The terms and documents that a [broad](Pattern::is_broad) pattern stands for in a field.
pub struct Expansion {
    pub field: FieldNo,
    pub pattern: Pattern,
    /// The term at which the walk through the dictionary continues; `None` at its end.
    next: Option<Vec<u8>>,
    pub terms: RoaringBitmap,
    pub documents: RoaringBitmap,
    /// The documents that have changed since the walk began. Only they can have terms that it has missed.
    stale: RoaringBitmap,
}

impl Expansion {
    pub fn new(field: FieldNo, pattern: Pattern) -> Self {
        let (terms, documents, stale) = Default::default();
        Self { field, pattern, next: Some(Vec::new()), terms, documents, stale }
    }

    /// Goes on through the dictionary. Returns whether it has reached the end.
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

    /// Tests the stale documents among these, as far as the meter affords it.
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
