//! The values that a hash or a JSON document has for the fields of a schema.

use crate::schema::{Field, FieldKind, KeyType};
use crate::text::{self, StopWords};
use crate::vector::VectorSpec;
use larder_json::{Kind, Value};
use larder_keyspace::ValueRef;
use larder_keyspace::collections::hash::HashRef;
use larder_keyspace::collections::listpack::Element;
use smallvec::SmallVec;
use std::borrow::Cow;

const BAD_NUMBER: &str = "Invalid numeric value";
const BAD_POINT: &str = "Invalid geo string: expected longitude,latitude";
const BAD_VECTOR: &str = "Invalid vector: it does not have the field's type and dimensions";
const BAD_TYPE: &str = "Invalid JSON type for the field";

#[derive(Clone, Copy)]
pub enum Document<'a> {
    Hash(HashRef<'a>),
    Json(Value<'a>),
}

/// The values of one field. No list is empty.
#[derive(Debug, Clone, PartialEq)]
pub enum Values<'a> {
    Missing,
    /// TAG or TEXT values, as they are stored.
    Texts(SmallVec<Cow<'a, [u8]>, 1>),
    /// Never NaN. A GEO field has a longitude and a latitude for each point.
    Numbers(SmallVec<f64, 2>),
    /// Blobs of the right length, whose elements need not be finite.
    Vectors(SmallVec<Cow<'a, [u8]>, 1>),
}

impl<'a> Document<'a> {
    /// `None` if the value has another type.
    pub fn of(value: ValueRef<'a>, key_type: KeyType) -> Option<Self> {
        match (value, key_type) {
            (ValueRef::Hash(hash), KeyType::Hash) => Some(Self::Hash(hash)),
            (ValueRef::Json(root), KeyType::Json) => Some(Self::Json(root)),
            _ => None,
        }
    }

    /// Extra cost of extracting a value, in estimated nanoseconds. It grows with the size of a JSON document.
    pub fn cost(self) -> u64 {
        if let Self::Json(root) = self { 1000 + root.text_bytes() as u64 } else { 0 }
    }

    /// # Errors
    /// If a value does not suit the field. Such a document is left out of the index.
    pub fn values(self, field: &Field) -> Result<Values<'a>, &'static str> {
        match self {
            Self::Hash(hash) => hash.get(&field.selector.text).map_or(Ok(Values::Missing), |it| of_hash(it, field)),
            Self::Json(root) => of_json(root, field),
        }
    }
}

fn of_hash<'a>(element: Element<'a>, field: &Field) -> Result<Values<'a>, &'static str> {
    let bytes = match (element, &field.kind) {
        (Element::Bytes(bytes), _) => Cow::Borrowed(bytes),
        (Element::Integer(number), FieldKind::Numeric) => return Ok(Values::Numbers(SmallVec::from([number as f64]))),
        (Element::Integer(_), _) => Cow::Owned(element.to_vec()),
    };
    Ok(match &field.kind {
        FieldKind::Tag { .. } | FieldKind::Text { .. } => Values::Texts(SmallVec::from([bytes])),
        FieldKind::Vector(spec) if bytes.len() == spec.blob_bytes() => Values::Vectors(SmallVec::from([bytes])),
        FieldKind::Vector(_) => return Err(BAD_VECTOR),
        // A hash has no null, so object mappers store the empty string instead.
        FieldKind::Numeric | FieldKind::Geo if bytes.is_empty() => Values::Missing,
        FieldKind::Numeric => Values::Numbers(SmallVec::from([text::number(&bytes).ok_or(BAD_NUMBER)?])),
        FieldKind::Geo => Values::Numbers(point(&bytes).ok_or(BAD_POINT)?.into()),
    })
}

fn of_json<'a>(root: Value<'a>, field: &Field) -> Result<Values<'a>, &'static str> {
    let Some(path) = &field.selector.path else { return Ok(Values::Missing) };
    let is_vector = matches!(field.kind, FieldKind::Vector(_));
    let (mut strings, mut numbers) = (SmallVec::new(), SmallVec::new());
    let mut add = |value: Value<'a>| {
        match (&field.kind, value.kind()) {
            (_, Kind::Null) => {}
            (FieldKind::Tag { .. }, Kind::Boolean) => strings.push(value.text()),
            (FieldKind::Tag { .. } | FieldKind::Text { .. }, _) => strings.push(string(value)?),
            (FieldKind::Numeric, _) => numbers.push(value.as_text().and_then(text::number).ok_or(BAD_NUMBER)?),
            (FieldKind::Geo, _) => numbers.extend(point(&string(value)?).ok_or(BAD_POINT)?),
            (FieldKind::Vector(spec), Kind::Array) => strings.push(blob(value, spec).ok_or(BAD_VECTOR)?.into()),
            (FieldKind::Vector(_), _) => return Err(BAD_TYPE),
        }
        Ok(())
    };
    // A path can select a value many times over, as `$[0,0][0,0]` does. Distinct values fit in the document.
    let mut bytes_left = 2 * root.text_bytes();
    for found in path.select(root).map_err(|_| "The field's path is too complex for the document")? {
        bytes_left = bytes_left.checked_sub(found.value.text_bytes()).ok_or("The field's path repeats values")?;
        if found.value.kind() == Kind::Array && !is_vector {
            found.value.elements(0).try_for_each(&mut add)?;
        } else {
            add(found.value)?;
        }
    }
    Ok(match (strings.is_empty(), numbers.is_empty()) {
        (true, true) => Values::Missing,
        (true, false) => Values::Numbers(numbers),
        (false, _) if is_vector => Values::Vectors(strings),
        (false, _) => Values::Texts(strings),
    })
}

fn string(value: Value<'_>) -> Result<Cow<'_, [u8]>, &'static str> {
    Ok(match value.as_string().ok_or(BAD_TYPE)? {
        Cow::Borrowed(text) => text.as_bytes().into(),
        Cow::Owned(text) => text.into_bytes().into(),
    })
}

fn blob(array: Value<'_>, spec: &VectorSpec) -> Option<Vec<u8>> {
    let mut numbers = Vec::with_capacity(spec.dimensions);
    for element in array.elements(0).take(spec.dimensions + 1) {
        numbers.push(text::number(element.as_text()?)?);
    }
    spec.blob_of(&mut numbers.into_iter())
}

fn point(text: &[u8]) -> Option<[f64; 2]> {
    let text = text.trim_ascii();
    let at = memchr::memchr(b',', text).or_else(|| memchr::memchr(b' ', text))?;
    let (longitude, latitude) = (text::number(text[..at].trim_ascii())?, text::number(text[at + 1..].trim_ascii())?);
    is_on_earth(longitude, latitude).then_some([longitude, latitude])
}

pub(crate) fn is_on_earth(longitude: f64, latitude: f64) -> bool {
    longitude.abs() <= 180.0 && latitude.abs() <= 90.0
}

impl Field {
    /// Visits the normalized tags or words of a value, with repetitions. Only INDEXEMPTY gives an empty term.
    pub fn terms(&self, value: &[u8], stop_words: &StopWords, visit: &mut dyn FnMut(&[u8])) {
        match self.kind {
            FieldKind::Tag { separator, is_case_sensitive } => {
                for tag in value.split(|&byte| Some(byte) == separator).map(<[u8]>::trim_ascii) {
                    if self.indexes_empty || !tag.is_empty() {
                        visit(&if is_case_sensitive { tag.into() } else { text::fold(tag) });
                    }
                }
            }
            FieldKind::Text { .. } if value.is_empty() && self.indexes_empty => visit(value),
            FieldKind::Text { .. } => text::words(value, stop_words).for_each(|word| visit(&word)),
            FieldKind::Numeric | FieldKind::Geo | FieldKind::Vector(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::tests::parse;

    const VECTOR: &str = "VECTOR FLAT 6 TYPE UINT8 DIM 2 DISTANCE_METRIC L2";

    fn shown(values: Result<Values<'_>, &str>, field: &Field) -> String {
        match values {
            Err(_) => "malformed".into(),
            Ok(Values::Missing) => "missing".into(),
            Ok(Values::Numbers(numbers)) => format!("{numbers:?}"),
            Ok(Values::Vectors(blobs)) => format!("{blobs:?}"),
            Ok(Values::Texts(texts)) => {
                let mut terms = String::new();
                for text in texts {
                    field.terms(&text, &StopWords::default(), &mut |it| terms += &format!("<{}>", it.escape_ascii()));
                }
                terms
            }
        }
    }

    #[test]
    fn values_of_hashes() {
        for (kind, value, expected) in [
            ("TAG", r" New York ,,a\.b", r"<new york><a\\.b>"),
            ("TAG SEPARATOR | CASESENSITIVE INDEXEMPTY", "A,b|", "<A,b><>"),
            ("TAG", "12", "<12>"),
            ("TEXT", "", ""),
            ("TEXT INDEXEMPTY", "", "<>"),
            ("NUMERIC", "12", "[12.0]"),
            ("NUMERIC", "-1e3", "[-1000.0]"),
            ("NUMERIC", "", "missing"),
            ("NUMERIC", "nan", "malformed"),
            ("GEO", "-122.4, 37.7", "[-122.4, 37.7]"),
            ("GEO", "37.7,-122.4", "malformed"),
            (VECTOR, "12", "[[49, 50]]"),
            (VECTOR, "abc", "malformed"),
        ] {
            let field = &parse(&format!("SCHEMA f {kind}")).unwrap().fields[0];
            let element = value.parse().map_or(Element::Bytes(value.as_bytes()), Element::Integer);
            assert_eq!(shown(of_hash(element, field), field), expected, "{kind} {value}");
        }
    }

    #[test]
    fn values_of_json_documents() {
        for (path, kind, json, expected) in [
            ("$", "TAG", r#"["A,b",null,true]"#, "<a,b><true>"),
            ("$[*]", "TAG SEPARATOR ,", r#"["a,b","c"]"#, "<a><b><c>"),
            ("$", "TAG", "1", "malformed"),
            ("$", "TAG", "[]", "missing"),
            ("$.p", "TEXT", r#"{"p":"a\\.b"}"#, "<a.b>"),
            ("$", "TEXT", "true", "malformed"),
            ("$[0,0,0]", "TEXT", r#"["repeated"]"#, "malformed"),
            ("$.p", "NUMERIC", r#"{"p":null}"#, "missing"),
            ("$", "NUMERIC", "[1,2.5]", "[1.0, 2.5]"),
            ("$", "NUMERIC", r#""1""#, "malformed"),
            ("$", "GEO", r#"["1,2","3 4"]"#, "[1.0, 2.0, 3.0, 4.0]"),
            ("$[*]", VECTOR, "[[1,2],null,[3,4]]", "[[1, 2], [3, 4]]"),
            ("$", VECTOR, "[[1,2],[3,4]]", "malformed"),
            ("$", VECTOR, "[1,2,3]", "malformed"),
            ("$", VECTOR, "[1]", "malformed"),
        ] {
            let field = &parse(&format!("ON JSON SCHEMA {path} {kind}")).unwrap().fields[0];
            let values = Document::Json(Value::of_canonical(json.as_bytes())).values(field);
            assert_eq!(shown(values, field), expected, "{path} {kind} {json}");
        }
    }
}
