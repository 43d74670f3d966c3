//! The filters of paths.

use super::select::Evaluator;
use super::{Segment, Selector};
use crate::{Error, Kind, Location, MATCHES_MAX, Number, Value};
use smallvec::SmallVec;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

type Values<'a> = SmallVec<Value<'a>, 2>;

/// The values of operands that an evaluation holds.
#[derive(Default)]
pub(super) struct Operands<'a> {
    /// Paths from `$` select the same for each tested value.
    from_root: BTreeMap<*const Term, Values<'a>>,
    /// The number of values there, and in the left operands of the tests under way.
    held: usize,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Filter {
    Any(Vec<Filter>),
    All(Vec<Filter>),
    Not(Box<Filter>),
    Exists(Term),
    Compare(Term, Operator, Term),
    /// `term == a || term == b || ...`, which takes one lookup. It means the same as `Any(tests)`.
    OneOf {
        term: Term,
        literals: BTreeSet<Vec<u8>>,
        tests: Vec<Filter>,
    },
}

/// Whether a value may equal a literal that has another text.
fn compares_as_float(value: Value<'_>) -> bool {
    matches!(value.as_number(), Some(Number::Float(_) | Number::Large(_)))
}

impl Filter {
    /// The tests, joined by `||`.
    pub fn any(tests: Vec<Self>) -> Self {
        let Some((term, _)) = tests.get(1).and_then(Self::as_equality) else {
            return Self::Any(tests);
        };
        let literal_of = |test: &Self| {
            let (own, literal) = test.as_equality()?;
            (own == term && !compares_as_float(Value::of_canonical(literal))).then(|| literal.to_vec())
        };
        match tests.iter().map(literal_of).collect() {
            Some(literals) => Self::OneOf { term: term.clone(), literals, tests },
            None => Self::Any(tests),
        }
    }

    /// The two sides, if it compares a term without filters with a literal.
    fn as_equality(&self) -> Option<(&Term, &[u8])> {
        match self {
            Self::Any(tests) | Self::All(tests) if tests.len() == 1 => tests[0].as_equality(),
            Self::Compare(term @ Term::Current(segments), Operator::Equal, Term::Literal(text))
            | Self::Compare(Term::Literal(text), Operator::Equal, term @ Term::Current(segments)) => {
                segments.iter().all(|segment| !matches!(segment.selector, Selector::Filter(_))).then_some((term, text))
            }
            _ => None,
        }
    }
}

#[derive(Debug, Clone, PartialEq)]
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
        self.budget.spend(1)?;
        let (filters, decisive) = match filter {
            Filter::OneOf { term, literals, tests } if self.dialect.budgets_by_path() => {
                let values = self.evaluate(term, current, usize::MAX)?;
                if !values.iter().copied().any(compares_as_float) {
                    return Ok(values.iter().filter_map(|value| value.as_text()).any(|text| literals.contains(text)));
                }
                (tests, true)
            }
            Filter::Any(filters) | Filter::OneOf { tests: filters, .. } => (filters, true),
            Filter::All(filters) => (filters, false),
            Filter::Not(filter) => return Ok(!self.passes(filter, current)?),
            Filter::Exists(term) => return Ok(!self.evaluate(term, current, 1)?.is_empty()),
            Filter::Compare(left, operator, right) => {
                return Ok(self.holds_for_any(left, *operator, right, current)? != (*operator == Operator::NotEqual));
            }
        };
        for filter in filters {
            if self.passes(filter, current)? == decisive {
                return Ok(decisive);
            }
        }
        Ok(!decisive)
    }

    /// Whether any pair of values passes the test; for `!=`, whether any is equal.
    fn holds_for_any(
        &mut self,
        left: &Term,
        operator: Operator,
        right: &Term,
        current: Value<'a>,
    ) -> Result<bool, Error> {
        let count_max = if self.dialect.compares_lists() { usize::MAX } else { 2 };
        let left = self.evaluate(left, current, count_max)?;
        self.operands.held += left.len();
        let right = self.evaluate(right, current, count_max)?;
        self.operands.held -= left.len();
        match (&left[..], &right[..]) {
            ([left], [right]) => return self.holds(*left, operator, *right),
            _ if !self.dialect.compares_lists() => return Ok(false),
            _ => {}
        }
        for (left, right) in left.iter().flat_map(|left| right.iter().map(move |right| (*left, *right))) {
            self.budget.spend(1)?;
            if self.holds(left, operator, right)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The first `count_max` values of a term.
    fn evaluate<'t>(&mut self, term: &'t Term, current: Value<'a>, count_max: usize) -> Result<Values<'t>, Error>
    where
        'a: 't,
    {
        let segments = match term {
            Term::Literal(text) => return Ok(SmallVec::from([Value::of_canonical(text)])),
            Term::Current(segments) => return self.collect(segments, current, count_max),
            Term::Root(segments) if self.dialect.budgets_by_path() => segments,
            Term::Root(segments) => return self.collect(segments, self.root, count_max),
        };
        let id = std::ptr::from_ref(term);
        if !self.operands.from_root.contains_key(&id) {
            let values = self.collect(segments, self.root, count_max)?;
            self.operands.held += values.len();
            self.operands.from_root.insert(id, values);
        }
        let values = &self.operands.from_root[&id];
        self.budget.spend(values.len() / 8)?;
        Ok(values.clone())
    }

    fn collect<'t>(&mut self, segments: &[Segment], start: Value<'a>, count_max: usize) -> Result<Values<'t>, Error>
    where
        'a: 't,
    {
        let (mut values, room) = (Values::new(), MATCHES_MAX.saturating_sub(self.operands.held));
        self.walk(segments, start, &mut Location::default(), &mut |value, _| {
            if values.len() < count_max {
                values.push(value);
            }
            if values.len() > room { Err(Error::TooManyMatches) } else { Ok(()) }
        })?;
        Ok(values)
    }

    fn holds(&mut self, left: Value<'_>, operator: Operator, right: Value<'_>) -> Result<bool, Error> {
        if left.kind() == right.kind() {
            self.budget.spend((left.text_bytes() + right.text_bytes()) / 64)?;
        }
        Ok(match operator {
            Operator::Equal | Operator::NotEqual => {
                compare(left, right).map_or_else(|| left.equals(right), Ordering::is_eq)
            }
            Operator::Ordered(one, other) => compare(left, right).is_some_and(|order| order == one || order == other),
            Operator::Matches if left.kind() != right.kind() => false,
            Operator::Matches => match (left.as_string(), right.as_string()) {
                (Some(string), Some(pattern)) => self.patterns.is_match(&string, &pattern, &mut self.budget)?,
                _ => false,
            },
        })
    }
}
