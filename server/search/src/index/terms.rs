//! The inverted index of a TAG or TEXT field. It lists each document's terms in their order, so that neither a removal
//! nor a phrase needs the document.

use super::lists::Lists;
use super::meter::LOOKUP_COST;
use crate::query::Pattern;
use crate::schema::{Field, FieldKind};
use crate::text::StopWords;
use crate::{DocumentNo, text};
use hashbrown::HashTable;
use larder_base::random::mix;
use roaring::RoaringBitmap;
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

/// Estimates of what the libraries allocate: for a term beside its text, for a bitmap, and for a member of one.
const TERM_BYTES: usize = 56;
const BITMAP_BYTES: usize = 128;
const POSTING_BYTES: usize = 3;
/// Maximum length of an inline posting list; a longer one becomes a bitmap.
const FEW_MAX: usize = 16;

/// The cost of indexing an occurrence of a term, and of finding a word in a text.
const OCCURRENCE_COST: u64 = 500;
pub const WORD_COST: u64 = 50;

pub type TermNo = u32;

/// In the list of a document, `GAP + n` stands for `n` words that a scan has left out.
const GAP: TermNo = 1 << 31;
/// In the list of a document, this separates the values of a TEXT field.
const BOUNDARY: TermNo = TermNo::MAX - 1;

enum Postings {
    Few(SmallVec<DocumentNo, 2>),
    Many(Box<RoaringBitmap>),
}

impl Postings {
    fn len(&self) -> usize {
        match self {
            Self::Few(few) => few.len(),
            Self::Many(many) => many.len() as usize,
        }
    }

    fn bytes(&self) -> usize {
        match self {
            Self::Few(few) => usize::from(few.spilled()) * few.capacity() * size_of::<DocumentNo>(),
            Self::Many(many) => BITMAP_BYTES + many.len() as usize * POSTING_BYTES,
        }
    }

    fn insert(&mut self, no: DocumentNo) {
        match self {
            Self::Few(few) if few.len() < FEW_MAX => few.push(no),
            Self::Few(few) => *self = Self::Many(Box::new(few.iter().chain([&no]).collect())),
            Self::Many(many) => _ = many.insert(no),
        }
    }

    fn remove(&mut self, no: DocumentNo) {
        match self {
            Self::Few(few) => few.retain(|other| *other != no),
            Self::Many(many) => {
                many.remove(no);
                if many.len() < FEW_MAX as u64 / 2 {
                    *self = Self::Few(many.iter().collect());
                }
            }
        }
    }
}

struct Term {
    no: TermNo,
    text: Arc<[u8]>,
    postings: Postings,
}

fn hash(no: TermNo) -> u64 {
    mix(no.into())
}

#[derive(Default)]
pub struct Terms {
    stems: bool,
    dictionary: BTreeMap<Arc<[u8]>, TermNo>,
    /// The terms that differ from their stems.
    by_stem: BTreeSet<(Box<[u8]>, TermNo)>,
    terms: HashTable<Term>,
    /// The last term number assigned. Numbers are reused only after wrapping around, so a search may cache them.
    last_no: TermNo,
    of_documents: Lists<TermNo>,
    occurrences: u64,
    term_bytes: usize,
}

impl Terms {
    pub fn new(stems: bool) -> Self {
        Self { stems, ..Self::default() }
    }

    pub fn bytes(&self) -> usize {
        size_of::<Self>() + self.term_bytes + self.terms.allocation_size() + self.of_documents.bytes()
    }

    pub fn count(&self) -> u64 {
        self.terms.len() as u64
    }

    pub fn occurrences(&self) -> u64 {
        self.occurrences
    }

    /// The cost of reading the list of an average document.
    pub fn list_cost(&self, documents: DocumentNo) -> u64 {
        100 + 3 * self.occurrences / u64::from(documents.max(1))
    }

    /// The terms of a document in order, with a `GAP` or `BOUNDARY` marker between terms that are not adjacent.
    #[inline]
    pub fn list(&self, no: DocumentNo) -> &[TermNo] {
        self.of_documents.get(no)
    }

    /// The terms of a document, as often as they occur.
    pub fn of_document(&self, no: DocumentNo) -> impl Iterator<Item = TermNo> {
        self.of_documents.get(no).iter().copied().filter(|entry| *entry < GAP)
    }

    /// For each value of a document, its terms with their positions.
    pub fn positions(&self, no: DocumentNo) -> impl Iterator<Item = impl Iterator<Item = (usize, TermNo)>> {
        self.of_documents.get(no).split(|entry| *entry == BOUNDARY).map(|entries| {
            let mut position = 0;
            entries.iter().filter_map(move |&entry| {
                position += entry.checked_sub(GAP).unwrap_or(1) as usize;
                (entry < GAP).then_some((position, entry))
            })
        })
    }

    pub fn text(&self, no: TermNo) -> &[u8] {
        &self.terms.find(hash(no), |term| term.no == no).expect("it is in use").text
    }

    fn postings(&self, no: TermNo) -> Option<&Postings> {
        self.terms.find(hash(no), |term| term.no == no).map(|term| &term.postings)
    }

    /// The stem of a term, if it differs from the term, and the memory that both take.
    fn stem_and_bytes(&self, term: &[u8]) -> (Option<Box<[u8]>>, usize) {
        let stem = self.stems.then(|| text::stem(term)).filter(|stem| **stem != *term);
        let bytes = TERM_BYTES + term.len() + stem.as_ref().map_or(0, |stem| TERM_BYTES + stem.len());
        (stem.map(Box::from), bytes)
    }

    /// The number of a term, which the caller must pass to [`Terms::set`].
    fn intern(&mut self, term: &[u8]) -> TermNo {
        if let Some(no) = self.dictionary.get(term) {
            return *no;
        }
        self.last_no = (self.last_no + 1) % GAP;
        while self.postings(self.last_no).is_some() {
            self.last_no = (self.last_no + 1) % GAP;
        }
        let (no, text, (stem, bytes)) = (self.last_no, Arc::from(term), self.stem_and_bytes(term));
        self.term_bytes += bytes;
        self.by_stem.extend(stem.map(|stem| (stem, no)));
        self.dictionary.insert(Arc::clone(&text), no);
        let term = Term { no, text, postings: Postings::Few(SmallVec::new()) };
        self.terms.insert_unique(hash(no), term, |term| hash(term.no));
        no
    }

    /// Changes the postings of a term, and removes the term if none is left.
    fn edit(&mut self, no: TermNo, edit: &dyn Fn(&mut Postings)) {
        let Ok(mut entry) = self.terms.find_entry(hash(no), |term| term.no == no) else { unreachable!("it is in use") };
        let postings = &mut entry.get_mut().postings;
        self.term_bytes -= postings.bytes();
        edit(postings);
        if postings.len() > 0 {
            return self.term_bytes += postings.bytes();
        }
        let text = entry.remove().0.text;
        let (stem, bytes) = self.stem_and_bytes(&text);
        self.term_bytes -= bytes;
        stem.map(|stem| self.by_stem.remove(&(stem, no)));
        self.dictionary.remove(&text);
        if self.terms.len() < self.terms.capacity() / 8 {
            self.terms.shrink_to(2 * self.terms.len(), |term| hash(term.no));
        }
    }

    /// Edits the postings of the terms that one sorted list has, and the other lacks.
    fn edit_difference(&mut self, terms: &[TermNo], except: &[TermNo], edit: &dyn Fn(&mut Postings)) {
        let distinct = terms.chunk_by(TermNo::eq).map(|run| run[0]);
        distinct.filter(|no| except.binary_search(no).is_err()).for_each(|no| self.edit(no, edit));
    }

    /// Replaces the terms of a document: all of them, or `only` those of some patterns. Returns what that has cost.
    pub fn index(
        &mut self,
        no: DocumentNo,
        field: &Field,
        values: &[impl AsRef<[u8]>],
        stop_words: &StopWords,
        only: Option<&[Pattern]>,
    ) -> u64 {
        let (mut list, mut words) = (SmallVec::<TermNo, 8>::new(), 0);
        for value in values {
            // The gap or boundary marker to insert before the next term. A bare `GAP` means none.
            let mut between = if matches!(field.kind, FieldKind::Text { .. }) { BOUNDARY } else { GAP };
            field.terms(value.as_ref(), stop_words, &mut |term| {
                words += 1;
                if only.is_none_or(|patterns| patterns.iter().any(|pattern| pattern.matches(term, self.stems))) {
                    list.extend((between != GAP && !list.is_empty()).then_some(between));
                    list.push(self.intern(term));
                    between = GAP;
                } else if between != BOUNDARY {
                    between += 1;
                }
            });
        }
        self.set(no, &list);
        let word_cost = WORD_COST + only.into_iter().flatten().map(Pattern::cost).sum::<u64>();
        words * word_cost + list.len() as u64 * OCCURRENCE_COST
    }

    fn set(&mut self, no: DocumentNo, list: &[TermNo]) {
        let (old, new) = (sorted(self.of_documents.get(no)), sorted(list));
        self.edit_difference(&new, &old, &|postings| postings.insert(no));
        self.edit_difference(&old, &new, &|postings| postings.remove(no));
        self.occurrences = self.occurrences + new.len() as u64 - old.len() as u64;
        self.of_documents.set(no, list);
    }

    pub fn swap_remove(&mut self, removed: DocumentNo, last: DocumentNo) {
        self.set(removed, &[]);
        self.edit_difference(&sorted(self.of_documents.get(last)), &[], &|postings| {
            postings.remove(last);
            postings.insert(removed);
        });
        self.of_documents.swap_remove(removed, last);
    }

    /// Visits the terms that match a pattern, some perhaps twice. Returns the cost.
    pub fn expand(&self, pattern: &Pattern, visit: &mut dyn FnMut(TermNo)) -> u64 {
        let exactly = |term: &[u8]| self.dictionary.get(term).copied();
        let mut tested = 0;
        match pattern {
            Pattern::Stemmed { word, stem } if self.stems => {
                let forms = self.by_stem.range((stem[..].into(), 0)..(stem[..].into(), TermNo::MAX)).map(|(_, no)| *no);
                forms.chain(exactly(word)).chain(exactly(stem).filter(|_| pattern.matches(stem, true))).for_each(visit);
            }
            Pattern::Exact(word) | Pattern::Stemmed { word, .. } => exactly(word).into_iter().for_each(visit),
            _ => {
                let candidates = self.candidates(pattern, &[]).inspect(|_| tested += 1);
                candidates.filter(|(term, _)| pattern.matches(term, false)).for_each(|(_, no)| visit(no));
            }
        }
        LOOKUP_COST + tested * (WORD_COST + pattern.cost())
    }

    /// The terms that a [broad](Pattern::is_broad) pattern must be tested against, in their order and from `first` on.
    pub fn candidates<'a>(
        &'a self,
        pattern: &'a Pattern,
        first: &[u8],
    ) -> impl Iterator<Item = (&'a [u8], TermNo)> + use<'a> {
        let prefix: &[u8] = if let Pattern::Prefix(prefix) = pattern { prefix } else { &[] };
        let later = self.dictionary.range::<[u8], _>((Bound::Included(first.max(prefix)), Bound::Unbounded));
        later.map(|(term, no)| (&**term, *no)).take_while(move |(term, _)| term.starts_with(prefix))
    }

    /// Adds the documents that have a term. Returns what that has cost.
    pub fn collect(&self, term: TermNo, documents: &mut RoaringBitmap) -> u64 {
        let postings = self.postings(term);
        match postings {
            Some(Postings::Few(few)) => documents.extend(few),
            Some(Postings::Many(many)) => *documents |= &**many,
            None => {}
        }
        LOOKUP_COST + postings.map_or(0, Postings::len).min(4096) as u64
    }
}

/// The terms in the list of a document.
fn sorted(list: &[TermNo]) -> SmallVec<TermNo, 8> {
    let mut terms = SmallVec::<TermNo, 8>::from(list);
    terms.retain(|entry| *entry < GAP);
    terms.sort_unstable();
    terms
}
