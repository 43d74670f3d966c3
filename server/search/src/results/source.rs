//! Where the values of a row come from.

use super::row::{Budget, Value};
use crate::document::{Document, Values};
use crate::index::Matches;
use crate::schema::{Schema, Selector};
use crate::{DocumentNo, Error, FieldNo, Result, text};
use larder_base::varint::{self, put_bytes, put_number};
use larder_json::Kind;
use larder_keyspace::collections::listpack::Text;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    Key,
    Score,
    /// The distance from the vector clause at this position in the query.
    Distance(usize),
    /// The first value of a NUMERIC field, from the index.
    IndexedNumber(FieldNo),
    /// The first value of a NUMERIC field with NOINDEX, from the document.
    StoredNumber(FieldNo),
    /// The list of a document's tags in a field, from the index.
    Tags(FieldNo),
    /// A value from the document, with the position of its selector in the plan.
    Stored(usize, Purpose),
    /// All names and values of the document in one buffer, each prefixed with its length.
    Everything,
    /// A name that selects nothing, or a column that a stage fills.
    Nothing,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Numbers keep all their digits.
    Reply,
    Operand,
    /// Text is in lower case.
    SortKey,
}

impl Source {
    pub fn needs_document(self) -> bool {
        matches!(self, Self::StoredNumber(_) | Self::Stored(..) | Self::Everything)
    }
}

/// A matching document.
pub(super) struct Origin<'a, 'b> {
    pub schema: &'a Schema,
    pub selectors: &'a [Selector],
    /// The match in the index. `None` when a cursor fetches the document by key.
    pub found: Option<(&'a Matches<'b>, DocumentNo)>,
    /// Set if a source needs it.
    pub document: Option<Document<'a>>,
}

impl Origin<'_, '_> {
    /// Reads a value. Text is charged to the budget before it is copied.
    pub fn read(&self, source: Source, budget: &mut Budget) -> Result<Value> {
        let number = match (source, self.found, self.document) {
            (Source::Key, Some((matches, no)), _) => return copy(matches.key(no), budget),
            (Source::Score, Some((matches, no)), _) => Some(matches.score(no)),
            (Source::Distance(clause), Some((matches, no)), _) => matches.distance(clause, no),
            (Source::IndexedNumber(field), Some((matches, no)), _) => matches.number(field, no),
            (Source::Tags(field), Some((matches, no)), _) => {
                return matches.tags(field, no).map(|tag| copy(tag, budget)).collect::<Result<_>>().map(Value::List);
            }
            (Source::StoredNumber(field), _, Some(document)) => match document.values(&self.schema.fields[field]) {
                Ok(Values::Numbers(numbers)) => numbers.first().copied(),
                _ => None,
            },
            (Source::Stored(selector, purpose), _, Some(document)) => {
                return stored(document, &self.selectors[selector], purpose, budget);
            }
            (Source::Everything, _, Some(document)) => return everything(document, budget),
            _ => None,
        };
        Ok(number.map_or(Value::Missing, Value::of_number))
    }
}

fn copy(text: &[u8], budget: &mut Budget) -> Result<Value> {
    budget.take(text.len())?;
    Ok(Value::Text(text.to_vec()))
}

fn stored(document: Document<'_>, selector: &Selector, purpose: Purpose, budget: &mut Budget) -> Result<Value> {
    match (document, &selector.path) {
        (Document::Hash(hash), _) => {
            let Some(element) = hash.get(&selector.text) else { return Ok(Value::Missing) };
            let value = copy(element.bytes(&mut Text::default()), budget)?;
            Ok(if purpose == Purpose::SortKey { Value::Text(text::fold(value.text()).into_owned()) } else { value })
        }
        (Document::Json(root), Some(path)) => {
            let found = path.select(root).map_err(|error| Error(format!("ERR {error}")))?;
            found.first().map_or(Ok(Value::Missing), |first| of_json(first.value, purpose, budget))
        }
        (Document::Json(_), None) => Ok(Value::Missing),
    }
}

fn of_json(value: larder_json::Value<'_>, purpose: Purpose, budget: &mut Budget) -> Result<Value> {
    if value.kind() == Kind::Null {
        return Ok(Value::Null);
    } else if let Some(is_true) = value.as_boolean() {
        return Ok(Value::of_truth(is_true));
    } else if let Some(number) = value.as_number() {
        if purpose != Purpose::Reply {
            return Ok(Value::of_number(number.to_f64()));
        }
        let text = value.text();
        return copy(text.strip_suffix(b".0").unwrap_or(&text), budget);
    }
    budget.take(value.text_bytes())?;
    let text = value.as_string().map_or_else(|| value.text().into_owned(), |text| text.into_owned().into_bytes());
    budget.release(value.text_bytes().saturating_sub(text.len()));
    Ok(Value::Text(text))
}

fn everything(document: Document<'_>, budget: &mut Budget) -> Result<Value> {
    let mut digits = Text::default();
    let bytes = match document {
        Document::Json(root) => 2 + varint::BYTES_MAX + root.text_bytes(),
        Document::Hash(hash) => {
            hash.pairs().flat_map(<[_; 2]>::from).map(|element| 5 + element.bytes(&mut digits).len()).sum()
        }
    };
    budget.take(bytes)?;
    let mut pairs = Vec::with_capacity(bytes);
    match document {
        Document::Json(root) => {
            put_bytes(&mut pairs, b"$");
            put_number(&mut pairs, root.text_bytes() as u64);
            root.write(&mut pairs);
        }
        Document::Hash(hash) => {
            for (name, value) in hash.pairs() {
                put_bytes(&mut pairs, name.bytes(&mut digits));
                put_bytes(&mut pairs, value.bytes(&mut digits));
            }
        }
    }
    budget.release(bytes.saturating_sub(pairs.len()));
    Ok(Value::Text(pairs))
}
