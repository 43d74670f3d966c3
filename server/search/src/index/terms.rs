//! The inverted index of a TAG or TEXT field. It lists each document's terms, so that a removal needs no old value.

use super::lists::Lists;
use crate::query::Pattern;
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
/// A term of more documents than this has a bitmap.
const FEW_MAX: usize = 16;

pub type TermNo = u32;

enum Postings {
    Few(SmallVec<[DocumentNo; 2]>),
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
    last_no: TermNo,
    /// Sorted, and as often as they occur.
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

    pub fn stems(&self) -> bool {
        self.stems
    }

    pub fn of_document(&self, no: DocumentNo) -> &[TermNo] {
        self.of_documents.get(no)
    }

    fn postings(&self, no: TermNo) -> Option<&Postings> {
        self.terms.find(hash(no), |term| term.no == no).map(|term| &term.postings)
    }

    /// The stem of a term if that differs, and the memory of both.
    fn stem_and_bytes(&self, term: &[u8]) -> (Option<Box<[u8]>>, usize) {
        let stem = self.stems.then(|| text::stem(term)).filter(|stem| **stem != *term);
        let bytes = TERM_BYTES + term.len() + stem.as_ref().map_or(0, |stem| TERM_BYTES + stem.len());
        (stem.map(Box::from), bytes)
    }

    /// The number of a term, which the caller must pass to [`Terms::set`].
    pub fn intern(&mut self, term: &[u8]) -> TermNo {
        if let Some(no) = self.dictionary.get(term) {
            return *no;
        }
        while self.postings(self.last_no).is_some() {
            self.last_no = (self.last_no + 1) % TermNo::MAX;
        }
        let (no, text, (stem, bytes)) = (self.last_no, Arc::from(term), self.stem_and_bytes(term));
        self.term_bytes += bytes;
        self.by_stem.extend(stem.map(|stem| (stem, no)));
        self.dictionary.insert(Arc::clone(&text), no);
        let term = Term { no, text, postings: Postings::Few(SmallVec::new()) };
        self.terms.insert_unique(hash(no), term, |term| hash(term.no));
        no
    }

    /// Changes the postings of a term, and drops it with its last one.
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

    pub fn set(&mut self, no: DocumentNo, new: &mut [TermNo]) {
        new.sort_unstable();
        let old = SmallVec::<[TermNo; 8]>::from(self.of_document(no));
        self.edit_difference(new, &old, &|postings| postings.insert(no));
        self.edit_difference(&old, new, &|postings| postings.remove(no));
        self.occurrences = self.occurrences + new.len() as u64 - old.len() as u64;
        self.of_documents.set(no, new);
    }

    pub fn swap_remove(&mut self, removed: DocumentNo, last: DocumentNo) {
        self.set(removed, &mut []);
        let moved = SmallVec::<[TermNo; 8]>::from(self.of_document(last));
        self.edit_difference(&moved, &[], &|postings| {
            postings.remove(last);
            postings.insert(removed);
        });
        self.of_documents.swap_remove(removed, last);
    }

    /// Visits the terms that a pattern stands for, some perhaps twice, until `visit` returns false.
    pub fn expand(&self, pattern: &Pattern, visit: &mut dyn FnMut(TermNo) -> bool) -> bool {
        let exactly = |term: &[u8]| self.dictionary.get(term).copied();
        match pattern {
            Pattern::Stemmed { word, stem } if self.stems => {
                let forms = self.by_stem.range((stem[..].into(), 0)..(stem[..].into(), TermNo::MAX)).map(|(_, no)| *no);
                forms.chain(exactly(word)).chain(exactly(stem).filter(|_| pattern.matches(stem, true))).all(visit)
            }
            Pattern::Exact(word) | Pattern::Stemmed { word, .. } => exactly(word).is_none_or(visit),
            Pattern::Prefix(prefix) => {
                let later = self.dictionary.range::<[u8], _>((Bound::Included(&prefix[..]), Bound::Unbounded));
                later.take_while(|(term, _)| term.starts_with(prefix)).all(|(_, no)| visit(*no))
            }
            _ => self.terms.iter().filter(|term| pattern.matches(&term.text, false)).all(|term| visit(term.no)),
        }
    }

    /// How many documents have a term.
    pub fn frequency(&self, term: TermNo) -> u64 {
        self.postings(term).map_or(0, Postings::len) as u64
    }

    /// Adds the documents that have a term.
    pub fn collect(&self, term: TermNo, documents: &mut RoaringBitmap) {
        match self.postings(term) {
            Some(Postings::Few(few)) => documents.extend(few),
            Some(Postings::Many(many)) => *documents |= &**many,
            None => {}
        }
    }
}
