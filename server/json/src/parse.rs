//! Turns any JSON text into canonical text. `serde_json` reads it, as it does in Redis, so errors have the same words.

use crate::text::{Run, Span};
use crate::{DEPTH_MAX, DOCUMENT_BYTES_MAX, Error, FloatType, Number, Value};
use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use std::fmt;

/// A valid value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Parsed {
    /// Canonical.
    pub text: Vec<u8>,
    /// The most arrays and objects inside each other, in the input.
    pub depth: usize,
}

impl Parsed {
    /// # Errors
    /// If the input is not JSON, or exceeds a limit.
    pub fn new(input: &[u8]) -> Result<Self, Error> {
        Self::with_floats(input, None)
    }

    /// Also rounds the arrays that have only numbers.
    ///
    /// # Errors
    /// Also if such a number is out of range.
    pub fn with_floats(input: &[u8], floats: Option<FloatType>) -> Result<Self, Error> {
        let out = Vec::with_capacity(input.len().min(DOCUMENT_BYTES_MAX));
        let mut writer = Writer { out, floats, depth: 0, depth_max: 0, keys: Vec::new(), limit: None };
        let mut reader = serde_json::Deserializer::from_slice(input);
        reader.disable_recursion_limit();
        match writer.deserialize(&mut reader).and_then(|()| reader.end()) {
            Ok(()) => Ok(Self { text: writer.out, depth: writer.depth_max }),
            Err(error) => Err(writer.limit.unwrap_or_else(|| Error::Syntax(error.to_string()))),
        }
    }

    pub fn value(&self) -> Value<'_> {
        Value::of_canonical(&self.text)
    }
}

/// Appends the canonical text of a string.
pub fn quote(string: &str, out: &mut Vec<u8>) {
    serde_json::to_writer(out, string).expect("a vector takes any bytes");
}

struct Writer {
    out: Vec<u8>,
    floats: Option<FloatType>,
    depth: usize,
    depth_max: usize,
    /// Where the keys of the open objects begin and end.
    keys: Vec<(u32, u32)>,
    /// The limit that has ended the parsing.
    limit: Option<Error>,
}

impl Writer {
    fn check<E: de::Error>(&mut self, is_within: bool, limit: Error) -> Result<(), E> {
        if is_within {
            return Ok(());
        }
        Err(E::custom(self.limit.insert(limit)))
    }

    /// Returns where the array or object begins.
    fn open<E: de::Error>(&mut self, bracket: u8) -> Result<usize, E> {
        self.depth += 1;
        self.depth_max = self.depth_max.max(self.depth);
        self.out.push(bracket);
        self.check(self.depth <= DEPTH_MAX, Error::TooDeep).map(|()| self.out.len() - 1)
    }

    fn close(&mut self, bracket: u8) {
        self.depth -= 1;
        self.out.pop_if(|last| *last == b',');
        self.out.push(bracket);
    }

    /// Rewrites the array that begins at `start`, if it has only numbers.
    fn narrow<E: de::Error>(&mut self, start: usize, floats: FloatType) -> Result<(), E> {
        if !Value::of_canonical(&self.out[start..]).elements(0).all(|element| element.as_number().is_some()) {
            return Ok(());
        }
        let array = self.out.split_off(start);
        self.open(b'[')?;
        for number in Value::of_canonical(&array).elements(0).filter_map(Value::as_number) {
            let out_of_range = || E::custom(format_args!("value out of range for {}", floats.name));
            Number::Float(floats.narrow(number.to_f64()).ok_or_else(out_of_range)?).write(&mut self.out);
            self.out.push(b',');
        }
        self.close(b']');
        Ok(())
    }

    /// Rewrites the object that begins at `start`: a repeated key keeps its first place, and gets its last value.
    #[cold]
    fn remove_duplicates(&mut self, start: usize) {
        let object = self.out.split_off(start);
        let run = Run::inside(&object);
        let mut spans: Vec<Span> = run.spans().collect();
        spans.sort_by_key(|span| span.key(run.text));
        let same_key = spans.chunk_by(|one, other| one.key(run.text) == other.key(run.text));
        let mut kept: Vec<_> = same_key.map(|all| (all[0].start, all[all.len() - 1])).collect();
        kept.sort_unstable_by_key(|(place, _)| *place);
        for (number, (_, span)) in kept.into_iter().enumerate() {
            self.out.push(if number == 0 { b'{' } else { b',' });
            self.out.extend_from_slice(&run.text[span.start..span.end]);
        }
        self.out.push(b'}');
    }
}

impl<'de> DeserializeSeed<'de> for &mut Writer {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, reader: D) -> Result<(), D::Error> {
        reader.deserialize_any(&mut *self)?;
        self.check(self.out.len() <= DOCUMENT_BYTES_MAX, Error::TooLarge)
    }
}

impl<'de> Visitor<'de> for &mut Writer {
    type Value = ();

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        self.out.extend_from_slice(b"null");
        Ok(())
    }

    fn visit_bool<E>(self, value: bool) -> Result<(), E> {
        self.out.extend_from_slice(if value { b"true" } else { b"false" });
        Ok(())
    }

    fn visit_i64<E>(self, number: i64) -> Result<(), E> {
        Number::Integer(number).write(&mut self.out);
        Ok(())
    }

    fn visit_u64<E>(self, number: u64) -> Result<(), E> {
        Number::Large(number).write(&mut self.out);
        Ok(())
    }

    fn visit_f64<E>(self, number: f64) -> Result<(), E> {
        Number::Float(number).write(&mut self.out);
        Ok(())
    }

    /// The input has this string without escapes, which is canonical.
    fn visit_borrowed_str<E: de::Error>(self, string: &'de str) -> Result<(), E> {
        self.check(string.len() <= DOCUMENT_BYTES_MAX, Error::TooLarge)?;
        self.out.push(b'"');
        self.out.extend_from_slice(string.as_bytes());
        self.out.push(b'"');
        Ok(())
    }

    fn visit_str<E>(self, string: &str) -> Result<(), E> {
        quote(string, &mut self.out);
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<(), A::Error> {
        let start = self.open(b'[')?;
        while elements.next_element_seed(&mut *self)?.is_some() {
            self.out.push(b',');
        }
        self.close(b']');
        self.floats.map_or(Ok(()), |floats| self.narrow(start, floats))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<(), A::Error> {
        let (start, outer_keys) = (self.open(b'{')?, self.keys.len());
        let mut key_start = self.out.len();
        while members.next_key_seed(&mut *self)?.is_some() {
            self.keys.push((key_start as u32, self.out.len() as u32));
            self.out.push(b':');
            members.next_value_seed(&mut *self)?;
            self.out.push(b',');
            key_start = self.out.len();
        }
        self.close(b'}');
        let text = |&(start, end): &(u32, u32)| (end - start, &self.out[start as usize..end as usize]);
        let keys = &mut self.keys[outer_keys..];
        keys.sort_unstable_by_key(text);
        if keys.windows(2).any(|pair| text(&pair[0]) == text(&pair[1])) {
            self.remove_duplicates(start);
        }
        self.keys.truncate(outer_keys);
        Ok(())
    }
}
