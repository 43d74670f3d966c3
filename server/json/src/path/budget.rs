//! The work that a path may cause: enough for each of its parts to visit the whole document.
//!
//! Steps depend on neither time nor pages, so all replicas give up alike. A change in how they are counted needs a new
//! [`Dialect`].

use super::filter::{Filter, Operator, Term};
use super::patterns::{COMPILED_AS_BYTES, STEPS_PER_BYTE_MAX};
use super::{Segment, Selector};
use crate::{Dialect, Error};

/// The steps that any path may take, and those for each byte of the document.
const STEPS_MIN: usize = 1 << 18;
const STEPS_PER_BYTE: usize = 32;

/// How much a path asks of each byte of a document.
#[derive(Debug, Clone, Copy, Default)]
pub struct Weight {
    /// Its keys, indexes, other selectors, operators and operands.
    pub parts: usize,
    /// Its tests with `=~`.
    pub searches: usize,
}

impl Weight {
    pub(super) fn of(segments: &[Segment]) -> Self {
        let mut weight = Self::default();
        weight.add_segments(segments);
        weight
    }

    fn add_segments(&mut self, segments: &[Segment]) {
        for segment in segments {
            self.parts += 1 + usize::from(segment.descends);
            match &segment.selector {
                Selector::Keys(keys) => self.parts += keys.len() - 1,
                Selector::Indexes(indexes) => self.parts += indexes.len() - 1,
                Selector::Filter(filter) => self.add_filter(filter),
                Selector::Slice { .. } | Selector::All => {}
            }
        }
    }

    fn add_filter(&mut self, filter: &Filter) {
        self.parts += 1;
        match filter {
            Filter::Any(filters) | Filter::All(filters) | Filter::OneOf { tests: filters, .. } => {
                filters.iter().for_each(|filter| self.add_filter(filter))
            }
            Filter::Not(filter) => self.add_filter(filter),
            Filter::Exists(term) => self.add_term(term),
            Filter::Compare(left, operator, right) => {
                self.searches += usize::from(*operator == Operator::Matches);
                self.add_term(left);
                self.add_term(right);
            }
        }
    }

    fn add_term(&mut self, term: &Term) {
        self.parts += 1;
        match term {
            Term::Literal(text) => self.parts += text.len() / 64,
            Term::Current(segments) | Term::Root(segments) => self.add_segments(segments),
        }
    }
}

pub(super) struct Budget {
    steps: usize,
    /// Further steps, for regular expressions only.
    search_steps: usize,
}

impl Budget {
    pub fn new(segments: &[Segment], dialect: Dialect, document_bytes: usize) -> Self {
        let weight = if dialect.budgets_by_path() { Weight::of(segments) } else { Weight::default() };
        Self {
            // A part takes about one step for a value, and a value with its comma has at least two bytes.
            steps: STEPS_MIN + (STEPS_PER_BYTE + weight.parts) * document_bytes,
            search_steps: weight.searches * STEPS_PER_BYTE_MAX * (COMPILED_AS_BYTES + document_bytes),
        }
    }

    pub fn spend(&mut self, steps: usize) -> Result<(), Error> {
        self.steps = self.steps.checked_sub(steps).ok_or(Error::TooComplex)?;
        Ok(())
    }

    pub fn spend_on_search(&mut self, steps: usize) -> Result<(), Error> {
        let covered = steps.min(self.search_steps);
        self.search_steps -= covered;
        self.spend(steps - covered)
    }
}
