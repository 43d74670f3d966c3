//! JSONPath, in Redis's dialect, and the legacy paths, which are JSONPath without the `$`.

mod budget;
mod filter;
mod patterns;
mod select;
mod syntax;

pub use budget::Weight;

use crate::{Dialect, Error, Location, PATH_BYTES_MAX, Value};
use filter::Filter;
use smallvec::SmallVec;

/// A parsed path.
#[derive(Debug, Clone)]
pub struct Path {
    segments: Vec<Segment>,
    /// Whether it has the legacy syntax, for which commands reply with one result instead of an array.
    pub is_legacy: bool,
    dialect: Dialect,
}

#[derive(Debug, Clone, PartialEq)]
struct Segment {
    /// Whether it follows `..`, and so also applies to all descendants.
    descends: bool,
    selector: Selector,
}

#[derive(Debug, Clone, PartialEq)]
enum Selector {
    /// In canonical text.
    Keys(SmallVec<Vec<u8>, 1>),
    Indexes(SmallVec<i64, 1>),
    Slice {
        start: i64,
        end: i64,
        step: usize,
    },
    All,
    Filter(Box<Filter>),
}

/// A selected value.
#[derive(Clone)]
pub struct Match<'a> {
    pub value: Value<'a>,
    pub at: Location,
}

impl Path {
    /// # Errors
    /// If the syntax is wrong, or the path exceeds a limit.
    pub fn parse(text: &[u8]) -> Result<Self, Error> {
        if text.len() > PATH_BYTES_MAX {
            return Err(Error::TooComplex);
        }
        let not_text = |error: std::str::Utf8Error| Error::Path { position: error.valid_up_to(), expected: "UTF-8" };
        let is_legacy = !matches!(text, [b'$'] | [b'$', b'.' | b'[', ..]);
        let segments = match std::str::from_utf8(text).map_err(not_text)? {
            "$" | "." => Vec::new(),
            text => syntax::parse(text, is_legacy)?,
        };
        Ok(Self { segments, is_legacy, dialect: Dialect::Current })
    }

    #[must_use]
    pub fn in_dialect(self, dialect: Dialect) -> Self {
        Self { dialect, ..self }
    }

    pub fn weight(&self) -> Weight {
        Weight::of(&self.segments)
    }

    pub fn is_root(&self) -> bool {
        self.segments.is_empty()
    }

    /// Whether it names one location.
    pub fn is_definite(&self) -> bool {
        self.segments.iter().all(|segment| match &segment.selector {
            Selector::Keys(keys) => keys.len() == 1 && !segment.descends,
            Selector::Indexes(indexes) => indexes.len() == 1 && !segment.descends,
            _ => false,
        })
    }

    /// The path without its last segment, and the canonical text of that, if it is a key.
    pub fn split_last_key(&self) -> Option<(Self, &[u8])> {
        match self.segments.split_last()? {
            (Segment { selector: Selector::Keys(keys), .. }, outer) => {
                Some((Self { segments: outer.to_vec(), ..*self }, &keys[0]))
            }
            _ => None,
        }
    }

    /// The selected values, in Redis's order.
    ///
    /// # Errors
    /// If there are too many, or finding them takes too many steps for a path and a document of these sizes.
    pub fn select<'a>(&self, root: Value<'a>) -> Result<Vec<Match<'a>>, Error> {
        select::select(&self.segments, self.dialect, root)
    }
}

impl Match<'_> {
    /// Removes the matches that repeat another, or are inside another. Changes the order.
    pub fn keep_outermost(matches: &mut Vec<Self>) {
        matches.sort_unstable_by(|one, other| one.at.cmp(&other.at));
        matches.dedup_by(|later, kept| later.at.is_within(&kept.at));
    }

    /// The outermost matches, each with the locations of all matches within it: its own too, in their original order.
    pub fn group(matches: Vec<Self>) -> Vec<(Self, Vec<Location>)> {
        let mut outermost = matches.clone();
        Self::keep_outermost(&mut outermost);
        let mut groups: Vec<_> = outermost.into_iter().map(|outer| (outer, Vec::with_capacity(1))).collect();
        for found in matches {
            let after = groups.partition_point(|(outer, _)| outer.at <= found.at);
            groups[after - 1].1.push(found.at);
        }
        groups
    }
}
