//! The query language. A parsed query is checked against its schema, and has its parameters filled in.

mod clauses;
mod input;
mod matching;
mod parser;
mod proximity;
mod restrictions;
#[cfg(test)]
mod tests;

pub use restrictions::Restriction;

use crate::FieldNo;
use crate::vector::Probe;
use larder_base::feature_level::FeatureLevel;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

const QUERY_BYTES_MAX: usize = 64 << 10;
/// Maximum number of patterns that a text scan filters by; beyond it, the scan keeps all words.
const SCANNED_PATTERNS_MAX: usize = 64;
/// A query with more clauses and patterns than this, or more broad patterns, [is long](Query::is_long).
const SHORT_LENGTH_MAX: usize = 2048;
const SHORT_BROAD_MAX: usize = 512;

/// TEXT fields, in ascending order. There may be none.
pub type Fields = Arc<[FieldNo]>;

/// The options of a command that change what its query means.
#[derive(Clone, Copy)]
pub struct QueryOptions<'a> {
    pub dialect: u8,
    pub parameters: &'a [(&'a [u8], &'a [u8])],
    pub is_verbatim: bool,
    pub is_in_order: bool,
    pub slop: Option<u32>,
    pub restrictions: &'a [Restriction<'a>],
    /// The same on all nodes that parse the command.
    pub level: FeatureLevel,
}

pub struct Query {
    pub filter: Filter,
    pub vectors: Vec<VectorClause>,
    /// The position of the KNN clause in `vectors`.
    pub nearest: Option<usize>,
    /// The words sought, with one entry for each TEXT field in the query.
    pub sought: Vec<Arc<Sought>>,
    /// The distinct [broad](Pattern::is_broad) patterns with their fields. Empty if the query is long.
    pub broad: BTreeSet<(FieldNo, Pattern)>,
    /// Whether it has so many clauses that its evaluation cannot be divided into short slices.
    pub is_long: bool,
}

/// The words that a query seeks in a TEXT field.
#[derive(Debug, PartialEq)]
pub struct Sought {
    pub field: FieldNo,
    /// `None` if there are more than `SCANNED_PATTERNS_MAX`.
    pub patterns: Option<Vec<Pattern>>,
}

/// A KNN or VECTOR_RANGE clause.
pub struct VectorClause {
    pub field: FieldNo,
    pub probe: Arc<Probe>,
    /// The name under which results have the distance.
    pub alias: Option<Vec<u8>>,
}

#[derive(Debug, Clone, PartialEq)]
pub enum Filter {
    All,
    And(Vec<Filter>),
    /// Without operands it matches nothing.
    Or(Vec<Filter>),
    Not(Box<Filter>),
    /// Matches everything; its operand only adds to the score.
    Optional(Box<Filter>),
    Weighted(f64, Box<Filter>),
    /// A word in any of these TEXT fields.
    Word {
        fields: Fields,
        pattern: Pattern,
    },
    /// Words near each other in one value of any of these TEXT fields.
    Phrase {
        fields: Fields,
        phrase: Phrase,
    },
    /// Any of these tags.
    Tag {
        field: FieldNo,
        patterns: Vec<Pattern>,
    },
    Numeric {
        field: FieldNo,
        range: (Bound<f64>, Bound<f64>),
    },
    Geo {
        field: FieldNo,
        longitude: f64,
        latitude: f64,
        meters: f64,
    },
    Missing(FieldNo),
    /// The position of its clause in [`Query::vectors`].
    VectorRange(usize),
}

#[derive(Debug, Clone, PartialEq)]
pub struct Phrase {
    /// For each position, its alternatives.
    pub words: Vec<Vec<Pattern>>,
    /// How many other words may be among them.
    pub slop: u32,
    pub is_in_order: bool,
}

/// Selects the terms that a query's word or tag matches. Its bytes are normalized like those of documents.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pattern {
    Exact(Vec<u8>),
    /// The word itself and, in a field without NOSTEM, all words with this stem.
    Stemmed {
        word: Vec<u8>,
        stem: Vec<u8>,
    },
    Prefix(Vec<u8>),
    Suffix(Vec<u8>),
    Infix(Vec<u8>),
    /// A word, and the maximum Levenshtein distance from it.
    Fuzzy(Vec<u8>, u8),
    Wildcard(Vec<Glob>),
}

/// A part of a wildcard pattern.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Glob {
    Byte(u8),
    /// `?`: one character.
    One,
    /// `*`: any number of them.
    Any,
}

impl Query {
    pub fn new(filter: Filter, vectors: Vec<VectorClause>, nearest: Option<usize>) -> Self {
        let (mut texts, mut broad, mut length) = (BTreeMap::<_, Option<Vec<_>>>::new(), BTreeSet::new(), 0);
        filter.each_clause(&mut |clause| {
            let (fields, words): (&[FieldNo], Vec<&Pattern>) = match clause {
                Filter::Word { fields, pattern } => (fields, vec![pattern]),
                Filter::Phrase { fields, phrase } => (fields, phrase.words.iter().flatten().collect()),
                Filter::Tag { field, patterns } => (std::slice::from_ref(field), patterns.iter().collect()),
                _ => (&[], Vec::new()),
            };
            length += 1 + fields.len() * words.len();
            for (&field, &pattern) in fields.iter().flat_map(|field| words.iter().map(move |word| (field, word))) {
                if pattern.is_broad() && broad.len() <= SHORT_BROAD_MAX {
                    broad.insert((field, pattern.clone()));
                }
                if !matches!(clause, Filter::Tag { .. }) {
                    let listed = texts.entry(field).or_insert(Some(Vec::new()));
                    listed.iter_mut().for_each(|listed| listed.push(pattern.clone()));
                    listed.take_if(|listed| listed.len() > SCANNED_PATTERNS_MAX);
                }
            }
        });
        let is_long = length > SHORT_LENGTH_MAX || broad.len() > SHORT_BROAD_MAX;
        let sought = texts.into_iter().map(|(field, patterns)| Arc::new(Sought { field, patterns })).collect();
        Self { filter, vectors, nearest, sought, broad: if is_long { BTreeSet::new() } else { broad }, is_long }
    }

    /// Whether the query has words that add to the score, and so needs BM25 statistics. Negated words do not count.
    pub fn has_words(&self) -> bool {
        self.filter.has_words()
    }
}

impl Filter {
    pub fn operands(&self) -> &[Self] {
        match self {
            Self::And(all) | Self::Or(all) => all,
            Self::Not(one) | Self::Optional(one) | Self::Weighted(_, one) => std::slice::from_ref(one),
            _ => &[],
        }
    }

    fn each_clause(&self, visit: &mut dyn FnMut(&Self)) {
        visit(self);
        self.operands().iter().for_each(|operand| operand.each_clause(visit));
    }

    fn has_words(&self) -> bool {
        match self {
            Self::Word { .. } | Self::Phrase { .. } => true,
            Self::Not(_) => false,
            _ => self.operands().iter().any(Self::has_words),
        }
    }
}
