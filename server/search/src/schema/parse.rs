//! The arguments of FT.CREATE. Definitions are stored as these arguments, so what is accepted once must stay accepted.

use super::{ALGORITHMS, ELEMENT_TYPES, Field, FieldKind, KEY_TYPES, KeyType, METRICS, Schema, Selector};
use crate::text::{self, StopWords, excerpt, keyword};
use crate::vector::{Algorithm, VectorSpec};
use crate::{Error, Result};
use larder_base::search_catalog::IndexRecord;
use larder_json::Path;
use std::sync::Arc;

const FIELDS_MAX: usize = 256;
const PREFIXES_MAX: usize = 1024;
const DIMENSIONS_MAX: usize = 32_768;
/// In the order of FT.INFO.
const HINTS: [&str; 5] = ["NOFREQS", "NOFIELDS", "NOOFFSETS", "NOHL", "MAXTEXTFIELDS"];
const TUNING_MAX: usize = u32::MAX as usize;

impl Schema {
    /// Parses the arguments that follow the index's name.
    ///
    /// # Errors
    /// If they are malformed, exceed a limit, or have an option that is not supported.
    pub fn parse(arguments: &[&[u8]]) -> Result<Self> {
        let mut arguments = Arguments(arguments);
        let mut schema = arguments.index_options()?;
        while !arguments.0.is_empty() {
            let field = arguments.field(schema.key_type)?;
            if schema.field_named(&field.name).is_some() {
                return Err(Error(format!("ERR Duplicate field in schema - {}", excerpt(&field.name))));
            }
            if schema.fields.len() == FIELDS_MAX {
                return Err(Error(format!("ERR Schema is limited to {FIELDS_MAX} fields")));
            }
            schema.fields.push(field);
        }
        if schema.fields.is_empty() { Err(bad("SCHEMA", "at least one field")) } else { Ok(schema) }
    }

    /// Checks the fields that FT.ALTER appends to a stored definition.
    ///
    /// # Errors
    /// As for [`Self::parse`].
    pub fn check_addition(record: &IndexRecord, fields: &[&[u8]]) -> Result<()> {
        let old = Self::of(record)?;
        let key_type = super::name_of(KEY_TYPES, old.key_type).as_bytes();
        let added = Self::parse(&[&[b"ON", key_type, b"SCHEMA"], fields].concat())?;
        let all =
            Self::parse(&record.arguments.iter().map(Vec::as_slice).chain(fields.iter().copied()).collect::<Vec<_>>())?;
        match all.fields.get(old.fields.len()) {
            Some(first) if first.selector.text == added.fields[0].selector.text => Ok(()),
            _ => Err(bad("SCHEMA ADD", "a field whose name is no option")),
        }
    }

    /// The schema of a stored definition, which is parsed only once.
    ///
    /// # Errors
    /// As for [`Self::parse`].
    pub fn of(record: &IndexRecord) -> Result<Arc<Self>> {
        let parse = || Self::parse(&record.arguments.iter().map(Vec::as_slice).collect::<Vec<_>>()).map(Arc::new);
        record.parsed(parse).clone()
    }
}

impl Selector {
    /// # Errors
    /// If the documents are JSON, and the text is no path.
    pub fn new(key_type: KeyType, text: &[u8]) -> Result<Self> {
        let path = (key_type == KeyType::Json).then(|| Path::parse(text)).transpose();
        let path = path.map_err(|error| Error(format!("ERR Invalid JSONPath '{}': {error}", excerpt(text))))?;
        Ok(Self { text: text.to_vec(), path: path.map(Arc::new) })
    }
}

fn bad(option: &str, expected: &str) -> Error {
    Error(format!("ERR Bad arguments for {option}: expected {expected}"))
}

fn unsupported(what: &str) -> Error {
    Error(format!("ERR {what} is not supported in FT.CREATE"))
}

/// The arguments that have not been read yet.
struct Arguments<'a>(&'a [&'a [u8]]);

impl<'a> Arguments<'a> {
    fn value(&mut self, option: &str) -> Result<&'a [u8]> {
        self.0.split_off_first().copied().ok_or_else(|| bad(option, "another argument"))
    }

    fn take_keyword(&mut self) -> Option<String> {
        self.0.split_off_first().map(|it| keyword(it))
    }

    fn count(&mut self, option: &str, min: usize, max: usize) -> Result<usize> {
        let count = text::count(self.value(option)?).filter(|count| (min..=max).contains(count));
        count.ok_or_else(|| bad(option, &format!("an integer from {min} to {max}")))
    }

    fn number(&mut self, option: &str, max: f64) -> Result<f64> {
        let number = text::number(self.value(option)?).filter(|number| (0.0..=max).contains(number));
        number.ok_or_else(|| bad(option, &format!("a number from 0 to {max}")))
    }

    fn list(&mut self, option: &str) -> Result<&'a [&'a [u8]]> {
        let list = text::count(self.value(option)?).and_then(|count| self.0.split_off(..count));
        list.ok_or_else(|| bad(option, "a count, and that many arguments"))
    }

    fn list_before_schema(&mut self, option: &str) -> Result<&'a [&'a [u8]]> {
        let list = self.list(option)?;
        let has_schema = |arguments: &[&[u8]]| arguments.iter().any(|it| it.eq_ignore_ascii_case(b"SCHEMA"));
        if has_schema(list) && !has_schema(self.0) {
            return Err(bad(option, &format!("a count lower than {}, which includes SCHEMA", list.len())));
        }
        Ok(list)
    }

    fn choice<T: Copy>(&mut self, option: &str, choices: &[(&str, T)]) -> Result<T> {
        let name = keyword(self.value(option)?);
        let choice = choices.iter().find(|it| it.0 == name);
        choice.map(|it| it.1).ok_or_else(|| unsupported(&format!("{option} {name}")))
    }

    fn index_options(&mut self) -> Result<Schema> {
        let (mut key_type, mut stop_words, mut score) = (KeyType::Hash, StopWords::default(), 1.0);
        let (mut prefixes, mut hints) = (Vec::new(), Vec::new());
        while let Some(option) = self.take_keyword() {
            match option.as_str() {
                "SCHEMA" => break,
                "ON" => key_type = self.choice(&option, KEY_TYPES)?,
                "PREFIX" => prefixes.extend(self.list_before_schema(&option)?.iter().map(|prefix| prefix.to_vec())),
                "STOPWORDS" => stop_words = StopWords::new(self.list_before_schema(&option)?),
                "SCORE" => score = self.number(&option, 1.0)?,
                "LANGUAGE" => self.choice(&option, &[("ENGLISH", ())])?,
                hint if HINTS.contains(&hint) => hints.push(option),
                _ => return Err(unsupported(&option)),
            }
        }
        if prefixes.len() > PREFIXES_MAX {
            return Err(bad("PREFIX", &format!("at most {PREFIXES_MAX} prefixes")));
        }
        if prefixes.is_empty() {
            prefixes.push(Vec::new());
        }
        let is_given = |hint: &str| hints.iter().any(|given| given == hint);
        // Highlighting needs offsets.
        let hints =
            HINTS.into_iter().filter(|hint| is_given(hint) || *hint == "NOHL" && is_given("NOOFFSETS")).collect();
        Ok(Schema { key_type, prefixes, stop_words, score, hints, fields: Vec::new() })
    }

    fn field(&mut self, key_type: KeyType) -> Result<Field> {
        let identifier = self.value("SCHEMA")?;
        let (name, kind) = match self.take_keyword() {
            Some(word) if word == "AS" => (self.value("AS")?, self.take_keyword()),
            kind => (identifier, kind),
        };
        let kind = match kind.as_deref().unwrap_or_default() {
            "TAG" => {
                FieldKind::Tag { separator: (key_type == KeyType::Hash).then_some(b','), is_case_sensitive: false }
            }
            "TEXT" => FieldKind::Text { weight: 1.0, stems: true },
            "NUMERIC" => FieldKind::Numeric,
            "GEO" => FieldKind::Geo,
            "VECTOR" => FieldKind::Vector(self.vector()?),
            "GEOSHAPE" => return Err(unsupported("GEOSHAPE")),
            other => return Err(Error(format!("ERR Invalid field type for field `{}`: '{other}'", excerpt(name)))),
        };
        let mut field = Field {
            name: name.to_vec(),
            selector: Selector::new(key_type, identifier)?,
            kind,
            is_sortable: false,
            is_unnormalized: false,
            is_indexed: true,
            indexes_missing: false,
            indexes_empty: false,
            has_suffix_trie: false,
        };
        self.field_options(&mut field)?;
        Ok(field)
    }

    /// Reads up to the first argument that is no option for this kind of field. That begins the next field.
    fn field_options(&mut self, field: &mut Field) -> Result<()> {
        loop {
            let unread = self.0;
            let option = self.take_keyword().unwrap_or_default();
            match (option.as_str(), &mut field.kind) {
                ("SORTABLE", _) => field.is_sortable = true,
                ("UNF", _) => field.is_unnormalized = true,
                ("NOINDEX", _) => field.is_indexed = false,
                ("INDEXMISSING", _) => field.indexes_missing = true,
                ("INDEXEMPTY", FieldKind::Tag { .. } | FieldKind::Text { .. }) => field.indexes_empty = true,
                ("WITHSUFFIXTRIE", FieldKind::Tag { .. } | FieldKind::Text { .. }) => field.has_suffix_trie = true,
                ("CASESENSITIVE", FieldKind::Tag { is_case_sensitive, .. }) => *is_case_sensitive = true,
                ("SEPARATOR", FieldKind::Tag { separator, .. }) => match self.value(&option)? {
                    // FT.INFO reports no separator as the empty string, and clients recreate indexes from that.
                    value @ ([] | [_]) => *separator = value.first().copied(),
                    _ => return Err(bad(&option, "a single character")),
                },
                ("NOSTEM", FieldKind::Text { stems, .. }) => *stems = false,
                ("WEIGHT", FieldKind::Text { weight, .. }) => *weight = self.number(&option, super::WEIGHT_MAX)?,
                ("PHONETIC", FieldKind::Text { .. }) => return Err(unsupported(&option)),
                _ => {
                    self.0 = unread;
                    return Ok(());
                }
            }
        }
    }

    fn vector(&mut self) -> Result<VectorSpec> {
        let algorithm = self.choice("VECTOR", ALGORITHMS)?;
        let is_hnsw = algorithm == Algorithm::Hnsw;
        let mut list = Self(self.list("VECTOR")?);
        let count = list.0.len();
        let miscounted = |expected| bad("VECTOR", &format!("{expected} within the count of {count} arguments"));
        if !count.is_multiple_of(2) {
            return Err(miscounted("pairs of a name and a value"));
        }
        let (mut element, mut metric, mut dimensions, mut ef_runtime) = (None, None, None, 10);
        let mut tuning = if is_hnsw { vec![("M", 16.0), ("ef_construction", 200.0)] } else { Vec::new() };
        let mut tune = |name, value| match tuning.iter_mut().find(|it| it.0 == name) {
            Some(entry) => entry.1 = value,
            None => tuning.push((name, value)),
        };
        while let Some(option) = list.take_keyword() {
            match option.as_str() {
                "TYPE" => element = Some(list.choice(&option, ELEMENT_TYPES)?),
                "DISTANCE_METRIC" => metric = Some(list.choice(&option, METRICS)?),
                "DIM" => dimensions = Some(list.count(&option, 1, DIMENSIONS_MAX)?),
                "INITIAL_CAP" => tune("initial_cap", list.count(&option, 0, TUNING_MAX)? as f64),
                "BLOCK_SIZE" => tune("block_size", list.count(&option, 0, TUNING_MAX)? as f64),
                "M" if is_hnsw => tune("M", list.count(&option, 1, TUNING_MAX)? as f64),
                "EF_CONSTRUCTION" if is_hnsw => tune("ef_construction", list.count(&option, 1, TUNING_MAX)? as f64),
                "EF_RUNTIME" if is_hnsw => ef_runtime = list.count(&option, 1, TUNING_MAX)?,
                "EPSILON" if is_hnsw => tune("epsilon", list.number(&option, TUNING_MAX as f64)?),
                _ => return Err(unsupported(&format!("{option} for {}", super::name_of(ALGORITHMS, algorithm)))),
            }
        }
        let (Some(element), Some(metric), Some(dimensions)) = (element, metric, dimensions) else {
            return Err(miscounted("TYPE, DIM and DISTANCE_METRIC"));
        };
        Ok(VectorSpec { algorithm, element, metric, dimensions, ef_runtime, tuning })
    }
}
