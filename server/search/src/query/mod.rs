//! The query language. A parsed query is checked against its schema, and has its parameters filled in.

mod clauses;
mod input;
mod matching;
mod parser;
mod proximity;
#[cfg(test)]
mod tests;

use crate::FieldNo;
use crate::vector::Probe;
use std::ops::Bound;
use std::sync::Arc;

const QUERY_BYTES_MAX: usize = 64 << 10;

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
}

pub struct Query {
    pub filter: Filter,
    pub vectors: Vec<VectorClause>,
    /// The position of the KNN clause in `vectors`.
    pub nearest: Option<usize>,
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

/// The terms that a word or tag stands for. Its bytes are normalized as those of documents are.
#[derive(Debug, Clone, PartialEq)]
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
    /// With the greatest Levenshtein distance.
    Fuzzy(Vec<u8>, u8),
}

impl Query {
    /// Whether words add to its scores, which then need statistics. Negated words do not.
    pub fn has_words(&self) -> bool {
        has_words(&self.filter)
    }
}

fn has_words(filter: &Filter) -> bool {
    match filter {
        Filter::Word { .. } | Filter::Phrase { .. } => true,
        Filter::And(operands) | Filter::Or(operands) => operands.iter().any(has_words),
        Filter::Optional(operand) | Filter::Weighted(_, operand) => has_words(operand),
        _ => false,
    }
}
