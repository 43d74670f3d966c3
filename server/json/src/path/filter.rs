//! The filters of paths.

use super::Segment;
use super::select::Evaluator;
use crate::{Error, Kind, Location, Value};
use regex_lite::{Regex, RegexBuilder};
use std::cmp::Ordering;

/// Classes of the size of a compiled regular expression, which bounds the time for each byte that it searches.
const PATTERN_BYTES: [usize; 5] = [1 << 10, 4 << 10, 16 << 10, 64 << 10, 256 << 10];
const PATTERN_BYTES_PER_STEP: usize = 256;
const PATTERNS_KEPT: usize = 8;

pub(super) struct Pattern {
    text: String,
    /// With the steps for each byte that it searches. An invalid one matches nothing.
    regex: Option<(Regex, usize)>,
}

impl Pattern {
    fn new(text: &str) -> Result<Self, Error> {
        let compile = |bytes| match RegexBuilder::new(text).size_limit(bytes).build() {
            Ok(regex) => Some(Some((regex, bytes / PATTERN_BYTES_PER_STEP))),
            Err(error) => (!error.to_string().contains("size limit")).then_some(None),
        };
        let mut classes = PATTERN_BYTES.into_iter().filter(|bytes| text.len() <= *bytes);
        Ok(Self { text: text.into(), regex: classes.find_map(compile).ok_or(Error::TooComplex)? })
    }

    fn steps_per_byte(&self) -> usize {
        self.regex.as_ref().map_or(1, |(_, steps)| *steps)
    }
}

#[derive(Debug, Clone)]
pub(super) enum Filter {
    Any(Vec<Filter>),
    All(Vec<Filter>),
    Not(Box<Filter>),
    Exists(Term),
    Compare(Term, Operator, Term),
}

#[derive(Debug, Clone)]
pub(super) enum Term {
    /// In canonical text.
    Literal(Vec<u8>),
    Current(Vec<Segment>),
    Root(Vec<Segment>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Operator {
    Equal,
    NotEqual,
    /// True for either ordering.
    Ordered(Ordering, Ordering),
    Matches,
}

impl Operator {
    /// A token comes before its prefixes.
    pub const ALL: [(&str, Self); 7] = [
        ("==", Self::Equal),
        ("!=", Self::NotEqual),
        ("=~", Self::Matches),
        ("<=", Self::Ordered(Ordering::Less, Ordering::Equal)),
        (">=", Self::Ordered(Ordering::Greater, Ordering::Equal)),
        ("<", Self::Ordered(Ordering::Less, Ordering::Less)),
        (">", Self::Ordered(Ordering::Greater, Ordering::Greater)),
    ];
}

/// The order of two scalars of the same type.
fn compare(left: Value<'_>, right: Value<'_>) -> Option<Ordering> {
    match (left.kind(), right.kind()) {
        (Kind::String, Kind::String) => Some(left.as_string().cmp(&right.as_string())),
        (Kind::Boolean, Kind::Boolean) => Some(left.as_boolean().cmp(&right.as_boolean())),
        (Kind::Null, Kind::Null) => Some(Ordering::Equal),
        _ => left.as_number()?.compare(right.as_number()?),
    }
}

impl<'a> Evaluator<'a> {
    pub fn passes(&mut self, filter: &Filter, current: Value<'a>) -> Result<bool, Error> {
        self.spend(1)?;
        let (filters, decisive) = match filter {
            Filter::Any(filters) => (filters, true),
            Filter::All(filters) => (filters, false),
            Filter::Not(filter) => return Ok(!self.passes(filter, current)?),
            Filter::Exists(term) => return Ok(self.evaluate(term, current)?.0 > 0),
            Filter::Compare(left, operator, right) => {
                return match (self.evaluate(left, current)?, self.evaluate(right, current)?) {
                    ((1, Some(left)), (1, Some(right))) => self.holds(left, *operator, right),
                    _ => Ok(*operator == Operator::NotEqual),
                };
            }
        };
        for filter in filters {
            if self.passes(filter, current)? == decisive {
                return Ok(decisive);
            }
        }
        Ok(!decisive)
    }

    /// How many values a term has, and the last one.
    fn evaluate<'t>(&mut self, term: &'t Term, current: Value<'a>) -> Result<(usize, Option<Value<'t>>), Error>
    where
        'a: 't,
    {
        let (segments, start) = match term {
            Term::Literal(text) => return Ok((1, Some(Value::of_canonical(text)))),
            Term::Current(segments) => (segments, current),
            Term::Root(segments) => (segments, self.root),
        };
        let (mut count, mut last) = (0, None);
        self.walk(segments, start, &mut Location::default(), &mut |value, _| {
            (count, last) = (count + 1, Some(value));
            Ok(())
        })?;
        Ok((count, last))
    }

    fn holds(&mut self, left: Value<'_>, operator: Operator, right: Value<'_>) -> Result<bool, Error> {
        let is_equal = || compare(left, right).map_or_else(|| left.equals(right), Ordering::is_eq);
        if left.kind() == right.kind() {
            self.spend((left.text_bytes() + right.text_bytes()) / 64)?;
        }
        Ok(match operator {
            Operator::Equal => is_equal(),
            Operator::NotEqual => !is_equal(),
            Operator::Ordered(one, other) => compare(left, right).is_some_and(|order| order == one || order == other),
            Operator::Matches => match (left.as_string(), right.as_string()) {
                (Some(string), Some(pattern)) => self.is_match(&string, &pattern)?,
                _ => false,
            },
        })
    }

    fn is_match(&mut self, string: &str, pattern: &str) -> Result<bool, Error> {
        let at = match self.patterns.iter().position(|known| known.text == pattern) {
            Some(at) => at,
            None => {
                let new = Pattern::new(pattern)?;
                self.spend(pattern.len() + 32 * new.steps_per_byte())?;
                self.patterns.truncate(PATTERNS_KEPT - 1);
                self.patterns.insert(0, new);
                0
            }
        };
        self.spend((1 + string.len()) * self.patterns[at].steps_per_byte())?;
        Ok(self.patterns[at].regex.as_ref().is_some_and(|(regex, _)| regex.is_match(string)))
    }
}
