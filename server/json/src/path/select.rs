//! Evaluates paths, within a budget of steps.

use super::budget::Budget;
use super::filter::Operands;
use super::patterns::Patterns;
use super::{Match, Segment, Selector};
use crate::location::Step;
use crate::{Dialect, Error, INLINE_BYTES_MAX, Kind, Location, MATCHES_MAX, Value};

/// Bounds the stack.
const RECURSION_MAX: usize = 512;
/// Bounds the memory for the locations of all matches.
const LOCATION_BYTES_MAX: usize = 64 << 20;

type Found<'f, 'a> = &'f mut dyn FnMut(Value<'a>, &Location) -> Result<(), Error>;

pub(super) struct Evaluator<'a> {
    pub root: Value<'a>,
    pub dialect: Dialect,
    pub budget: Budget,
    pub patterns: Patterns,
    pub operands: Operands<'a>,
    recursion: usize,
}

pub(super) fn select<'a>(segments: &[Segment], dialect: Dialect, root: Value<'a>) -> Result<Vec<Match<'a>>, Error> {
    let (budget, patterns) = (Budget::new(segments, dialect, root.text_bytes()), Patterns::new(dialect));
    let (mut matches, mut location_bytes) = (Vec::new(), 0);
    let mut found = |value, at: &Location| {
        location_bytes += at.bytes();
        if matches.len() == MATCHES_MAX || location_bytes > LOCATION_BYTES_MAX {
            return Err(Error::TooManyMatches);
        }
        matches.push(Match { value, at: at.clone() });
        Ok(())
    };
    let mut evaluator = Evaluator { root, dialect, budget, patterns, operands: Operands::default(), recursion: 0 };
    evaluator.walk(segments, root, &mut Location::default(), &mut found)?;
    // Commands work on the matches, which may repeat and contain each other.
    evaluator.budget.spend(matches.iter().map(|found| found.value.text_bytes() / 8).sum())?;
    Ok(matches)
}

/// The members of an array or object, with the steps to them.
fn children(value: Value<'_>) -> impl Iterator<Item = (Step<'_>, Value<'_>)> {
    let members = value.members().enumerate();
    members.map(|(index, (key, value))| (if key.is_empty() { Step::Index(index) } else { Step::Key(key) }, value))
}

/// The cost of finding or counting members, which scans about one page.
fn scan_steps(container: Value<'_>) -> usize {
    1 + container.text_bytes().min(INLINE_BYTES_MAX) / 64
}

/// An index that may count from the end, as one from the beginning, which may be out of range.
fn from_start(index: i64, array: Value<'_>) -> i64 {
    if index < 0 { index + array.count() as i64 } else { index }
}

impl<'a> Evaluator<'a> {
    /// Passes what `segments` select from `value` to `found`.
    pub fn walk(
        &mut self,
        segments: &[Segment],
        value: Value<'a>,
        at: &mut Location,
        found: Found<'_, 'a>,
    ) -> Result<(), Error> {
        self.budget.spend(1)?;
        let Some((segment, rest)) = segments.split_first() else {
            return found(value, at);
        };
        self.recursion += 1;
        if self.recursion > RECURSION_MAX {
            return Err(Error::TooComplex);
        }
        self.apply(segment, rest, value, at, found)?;
        if segment.descends {
            children(value).try_for_each(|child| self.enter(segments, child, at, found))?;
        }
        self.recursion -= 1;
        Ok(())
    }

    fn enter(
        &mut self,
        segments: &[Segment],
        (step, child): (Step<'_>, Value<'a>),
        at: &mut Location,
        found: Found<'_, 'a>,
    ) -> Result<(), Error> {
        let outer = at.bytes();
        at.push(step);
        self.budget.spend((at.bytes() - outer) / 64)?;
        self.walk(segments, child, at, found)?;
        at.truncate(outer);
        Ok(())
    }

    fn look_up(
        &mut self,
        segments: &[Segment],
        step: Step<'_>,
        container: Value<'a>,
        at: &mut Location,
        found: Found<'_, 'a>,
    ) -> Result<(), Error> {
        self.budget.spend(scan_steps(container))?;
        container.get(step).map_or(Ok(()), |child| self.enter(segments, (step, child), at, found))
    }

    fn apply(
        &mut self,
        segment: &Segment,
        rest: &[Segment],
        value: Value<'a>,
        at: &mut Location,
        found: Found<'_, 'a>,
    ) -> Result<(), Error> {
        match (&segment.selector, value.kind()) {
            (Selector::Keys(keys), Kind::Object) => {
                keys.iter().try_for_each(|key| self.look_up(rest, Step::Key(key), value, at, found))
            }
            (Selector::Indexes(indexes), Kind::Array) => indexes.iter().try_for_each(|index| {
                let index = usize::try_from(from_start(*index, value)).unwrap_or(usize::MAX);
                self.look_up(rest, Step::Index(index), value, at, found)
            }),
            (&Selector::Slice { start, end, step }, Kind::Array) => {
                self.budget.spend(scan_steps(value))?;
                let [start, end] = [start, end].map(|index| from_start(index, value).max(0) as usize);
                (start..end).zip(value.elements(start)).try_for_each(|(index, child)| match (index - start) % step {
                    0 => self.enter(rest, (Step::Index(index), child), at, found),
                    _ => self.budget.spend(1),
                })
            }
            (Selector::All, _) => children(value).try_for_each(|child| self.enter(rest, child, at, found)),
            (Selector::Filter(filter), Kind::Array | Kind::Object) => children(value).try_for_each(|child| {
                if self.passes(filter, child.1)? { self.enter(rest, child, at, found) } else { Ok(()) }
            }),
            (Selector::Filter(_), _) if segment.descends && !self.dialect.tests_scalars_twice() => Ok(()),
            // As in Valkey and in Redis before 8.8, a filter on a scalar tests that scalar.
            (Selector::Filter(filter), _) if self.passes(filter, value)? => self.walk(rest, value, at, found),
            _ => Ok(()),
        }
    }
}
