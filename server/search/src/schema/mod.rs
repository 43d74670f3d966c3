//! The definition of an index, as FT.CREATE gives it.

mod info;
mod parse;
#[cfg(test)]
pub(crate) mod tests;

pub use info::{CursorCounts, Totals, write_info};

use crate::text::StopWords;
use crate::vector::{Algorithm, ElementType, Metric, VectorSpec};
use larder_json::Path;

/// The greatest weight of a field, or of a clause in a query.
pub(crate) const WEIGHT_MAX: f64 = 1e9;

const KEY_TYPES: &[(&str, KeyType)] = &[("HASH", KeyType::Hash), ("JSON", KeyType::Json)];
const ALGORITHMS: &[(&str, Algorithm)] = &[("FLAT", Algorithm::Flat), ("HNSW", Algorithm::Hnsw)];
const METRICS: &[(&str, Metric)] = &[("COSINE", Metric::Cosine), ("L2", Metric::L2), ("IP", Metric::InnerProduct)];
const ELEMENT_TYPES: &[(&str, ElementType)] = &[
    ("FLOAT32", ElementType::Float32),
    ("FLOAT64", ElementType::Float64),
    ("FLOAT16", ElementType::Float16),
    ("BFLOAT16", ElementType::BFloat16),
    ("INT8", ElementType::Int8),
    ("UINT8", ElementType::UInt8),
];

fn name_of<T: PartialEq>(names: &[(&'static str, T)], value: T) -> &'static str {
    names.iter().find(|it| it.1 == value).expect("every variant has a name").0
}

pub struct Schema {
    pub key_type: KeyType,
    /// At least one; the empty prefix covers all keys.
    pub prefixes: Vec<Vec<u8>>,
    pub stop_words: StopWords,
    /// The factor of every document's score.
    pub score: f64,
    /// Options such as NOHL, with which Redis saves memory. They are only reported.
    pub hints: Vec<&'static str>,
    pub fields: Vec<Field>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyType {
    Hash,
    Json,
}

/// Where a value is in a document: a hash field, or a JSONPath.
#[derive(Clone)]
pub struct Selector {
    pub text: Vec<u8>,
    /// Set in an index of JSON documents.
    pub path: Option<std::sync::Arc<Path>>,
}

pub struct Field {
    /// Its name in queries.
    pub name: Vec<u8>,
    pub selector: Selector,
    pub kind: FieldKind,
    pub is_sortable: bool,
    /// UNF.
    pub is_unnormalized: bool,
    /// False for NOINDEX.
    pub is_indexed: bool,
    pub indexes_missing: bool,
    pub indexes_empty: bool,
    /// WITHSUFFIXTRIE. It has no effect, but FT.INFO reports it.
    pub has_suffix_trie: bool,
}

#[derive(Debug, Clone, PartialEq)]
pub enum FieldKind {
    Tag { separator: Option<u8>, is_case_sensitive: bool },
    Text { weight: f64, stems: bool },
    Numeric,
    Geo,
    Vector(VectorSpec),
}

impl FieldKind {
    pub fn name(&self) -> &'static str {
        match self {
            Self::Tag { .. } => "TAG",
            Self::Text { .. } => "TEXT",
            Self::Numeric => "NUMERIC",
            Self::Geo => "GEO",
            Self::Vector(_) => "VECTOR",
        }
    }
}

impl Schema {
    #[inline]
    pub fn covers(&self, key: &[u8]) -> bool {
        // The first byte rules out most keys without a call.
        self.prefixes.iter().any(|it| it.is_empty() || it.first() == key.first() && key.starts_with(it))
    }

    /// The TEXT fields that can be searched.
    pub fn text_fields(&self) -> impl Iterator<Item = crate::FieldNo> {
        let fields = self.fields.iter().enumerate();
        fields.filter(|(_, field)| field.is_indexed && matches!(field.kind, FieldKind::Text { .. })).map(|(no, _)| no)
    }

    pub fn field_named(&self, name: &[u8]) -> Option<crate::FieldNo> {
        self.fields.iter().position(|field| field.name == name)
    }
}
