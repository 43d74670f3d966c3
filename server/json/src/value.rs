//! A view of a value, whether it is text or has pages.

use crate::branch::{Branch, Page};
use crate::location::Step;
use crate::text::{Run, is_container};
use crate::{Location, Number};
use std::borrow::Cow;
use std::ops::ControlFlow;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Null,
    Boolean,
    Integer,
    Float,
    String,
    Array,
    Object,
}

impl Kind {
    /// The name in JSON.TYPE.
    pub fn name(self) -> &'static str {
        match self {
            Self::Null => "null",
            Self::Boolean => "boolean",
            Self::Integer => "integer",
            Self::Float => "number",
            Self::String => "string",
            Self::Array => "array",
            Self::Object => "object",
        }
    }
}

/// A document, or a value in one.
#[derive(Clone, Copy)]
pub struct Value<'a>(pub(crate) Form<'a>);

#[derive(Clone, Copy)]
pub(crate) enum Form<'a> {
    Text(&'a [u8]),
    Branch(&'a Branch),
}

impl<'a> Value<'a> {
    /// The value of a text that must be canonical.
    #[inline]
    pub fn of_canonical(text: &'a [u8]) -> Self {
        Self(Form::Text(text))
    }

    pub fn kind(self) -> Kind {
        match self.0 {
            Form::Branch(branch) if branch.is_object => Kind::Object,
            Form::Branch(_) => Kind::Array,
            Form::Text(text) => match text[0] {
                b'n' => Kind::Null,
                b't' | b'f' => Kind::Boolean,
                b'"' => Kind::String,
                b'[' => Kind::Array,
                b'{' => Kind::Object,
                _ if text.iter().any(|byte| matches!(byte, b'.' | b'e')) => Kind::Float,
                _ => Kind::Integer,
            },
        }
    }

    /// Its canonical text, unless it has pages. Only arrays and objects ever have.
    #[inline]
    pub fn as_text(self) -> Option<&'a [u8]> {
        match self.0 {
            Form::Text(text) => Some(text),
            Form::Branch(_) => None,
        }
    }

    pub fn as_boolean(self) -> Option<bool> {
        (self.kind() == Kind::Boolean).then(|| self.as_text() == Some(b"true"))
    }

    pub fn as_number(self) -> Option<Number> {
        Number::of_canonical(self.as_text().filter(|text| matches!(text[0], b'-' | b'0'..=b'9'))?)
    }

    /// The characters of a string.
    pub fn as_string(self) -> Option<Cow<'a, str>> {
        let text = self.as_text().filter(|text| text[0] == b'"')?;
        match memchr::memchr(b'\\', text) {
            None => std::str::from_utf8(&text[1..text.len() - 1]).ok().map(Cow::Borrowed),
            Some(_) => serde_json::from_slice(text).ok().map(Cow::Owned),
        }
    }

    /// The number of members; 0 if it is no array or object.
    pub fn count(self) -> usize {
        match self.0 {
            Form::Branch(branch) => branch.count,
            Form::Text(text) if is_container(text) => Run::inside(text).spans().count(),
            Form::Text(_) => 0,
        }
    }

    /// The length of its canonical text.
    pub fn text_bytes(self) -> usize {
        match self.0 {
            Form::Text(text) => text.len(),
            Form::Branch(branch) => branch.text_bytes(),
        }
    }

    /// The memory that it takes in its document.
    pub fn memory_bytes(self) -> usize {
        match self.0 {
            Form::Text(text) => text.len(),
            Form::Branch(branch) => branch.memory_bytes(),
        }
    }

    /// Passes its canonical text to `take`, piece by piece.
    pub fn pieces(self, take: &mut impl FnMut(&[u8]) -> ControlFlow<()>) -> ControlFlow<()> {
        match self.0 {
            Form::Text(text) => take(text),
            Form::Branch(branch) => branch.pieces(take),
        }
    }

    /// Appends its canonical text.
    pub fn write(self, out: &mut Vec<u8>) {
        out.reserve(self.text_bytes());
        let _ = self.pieces(&mut |piece| {
            out.extend_from_slice(piece);
            ControlFlow::Continue(())
        });
    }

    /// Its canonical text.
    pub fn text(self) -> Cow<'a, [u8]> {
        self.as_text().map_or_else(
            || {
                let mut text = Vec::new();
                self.write(&mut text);
                Cow::Owned(text)
            },
            Cow::Borrowed,
        )
    }

    /// The elements of an array, from this index on.
    pub fn elements(self, from: usize) -> impl Iterator<Item = Self> {
        self.members_from(Step::Index(from)).map(|(_, value)| value)
    }

    /// The keys of an object, each a string, and their values.
    pub fn entries(self) -> impl Iterator<Item = (Self, Self)> {
        self.members().take_while(|(key, _)| !key.is_empty()).map(|(key, value)| (Self::of_canonical(key), value))
    }

    pub(crate) fn members(self) -> Members<'a> {
        match self.0 {
            Form::Text(text) if is_container(text) => Members::new(Run::inside(text), 0, &[]),
            Form::Text(_) => Members::NONE,
            Form::Branch(branch) => Members::new(Run { text: &[], is_object: branch.is_object }, 0, &branch.pages),
        }
    }

    /// The member at `step` and the later ones; none if there is no such member.
    pub(crate) fn members_from(self, step: Step<'_>) -> Members<'a> {
        let found = match (self.0, step, self.kind()) {
            (Form::Text(text), Step::Key(_), Kind::Object) | (Form::Text(text), Step::Index(_), Kind::Array) => {
                let run = Run::inside(text);
                run.find(step).map(|start| Members::new(run, start, &[]))
            }
            (Form::Branch(branch), Step::Key(_), Kind::Object)
            | (Form::Branch(branch), Step::Index(_), Kind::Array) => branch.members_from(step),
            _ => None,
        };
        found.unwrap_or(Members::NONE)
    }

    pub(crate) fn get(self, step: Step<'_>) -> Option<Self> {
        self.members_from(step).next().map(|(_, value)| value)
    }

    /// The value at a location below this one.
    pub fn at(self, location: &Location) -> Option<Self> {
        location.steps().try_fold(self, Self::get)
    }

    /// Whether the two differ at most in the order of keys. An integer never equals a float.
    pub fn equals(self, other: Value<'_>) -> bool {
        match (self.kind(), other.kind()) {
            (Kind::Float, Kind::Float) => self.as_number() == other.as_number(),
            _ if self.text_bytes() != other.text_bytes() => false,
            (Kind::Array, Kind::Array) => {
                self.count() == other.count() && self.elements(0).zip(other.elements(0)).all(|(a, b)| a.equals(b))
            }
            (Kind::Object, Kind::Object) => {
                let (mut own, mut others): (Vec<_>, Vec<_>) = (self.members().collect(), other.members().collect());
                own.sort_unstable_by_key(|(key, _)| *key);
                others.sort_unstable_by_key(|(key, _)| *key);
                own.len() == others.len() && own.iter().zip(&others).all(|(a, b)| a.0 == b.0 && a.1.equals(b.1))
            }
            (kind, other_kind) => kind == other_kind && self.as_text() == other.as_text(),
        }
    }
}

impl Run<'_> {
    /// Where the member at `step` begins.
    pub(crate) fn find(self, step: Step<'_>) -> Option<usize> {
        match step {
            Step::Index(index) => self.find_index(index),
            Step::Key(key) => self.find_key(key),
            Step::End => None,
        }
    }
}

/// Members of an array or object: the key, which is empty in an array, and the value.
pub(crate) struct Members<'a> {
    run: Run<'a>,
    start: usize,
    later: &'a [Page],
}

impl<'a> Members<'a> {
    const NONE: Self = Self::new(Run { text: &[], is_object: false }, 0, &[]);

    pub const fn new(run: Run<'a>, start: usize, later: &'a [Page]) -> Self {
        Self { run, start, later }
    }
}

impl<'a> Iterator for Members<'a> {
    type Item = (&'a [u8], Value<'a>);

    fn next(&mut self) -> Option<Self::Item> {
        if self.start >= self.run.text.len() {
            let page = self.later.split_off_first()?;
            if let Some(member) = page.only_member(self.run.is_object) {
                return Some(member);
            }
            (self.run.text, self.start) = (&page.text, 0);
        }
        let (span, text) = (self.run.span_at(self.start)?, self.run.text);
        self.start = span.end + 1;
        Some((span.key(text), Value::of_canonical(&text[span.value..span.end])))
    }
}
