//! Rows, their values, and the memory that they may take.

use crate::{Error, Result};
use std::cmp::Ordering;

/// The position of a value in a row.
pub(super) type ColumnNo = usize;

/// Values are ordered as they are listed here.
#[derive(Debug, Clone)]
pub(super) enum Value {
    Number(f64),
    Text(Vec<u8>),
    /// Distinct numbers and texts, in their order.
    List(Box<[Self]>),
    Null,
    /// The document lacks the field, so the reply leaves it out.
    Missing,
    /// The last value of a cursor's row whose content has stayed in its partition: a digest of that content.
    Deferred(u64),
}

impl Value {
    /// A number with one form of zero and of NaN, so that equal values are in one group on any CPU.
    pub fn of_number(number: f64) -> Self {
        Self::Number(if number.is_nan() { f64::NAN.abs() } else { number + 0.0 })
    }

    pub fn of_truth(is_true: bool) -> Self {
        Self::Number(f64::from(u8::from(is_true)))
    }

    /// The value as a number, parsing text if necessary.
    pub fn number(&self) -> Option<f64> {
        match self {
            Self::Number(number) => Some(*number),
            Self::Text(text) => parse_number(text),
            _ => None,
        }
    }

    pub fn exists(&self) -> bool {
        matches!(self, Self::Number(_) | Self::Text(_) | Self::List(_))
    }

    pub fn is_true(&self) -> bool {
        matches!(self, Self::Number(number) if *number != 0.0) || !self.text().is_empty()
    }

    /// Empty unless it is text.
    pub fn text(&self) -> &[u8] {
        if let Self::Text(text) = self { text } else { &[] }
    }

    /// A clone in which `Missing` becomes `Null`, so that the reply includes it.
    pub fn or_null(&self) -> Self {
        if self.exists() { self.clone() } else { Self::Null }
    }

    pub fn bytes(&self) -> usize {
        size_of::<Self>() + self.text().len() + self.list().iter().map(Self::bytes).sum::<usize>()
    }

    /// Empty unless it is a list.
    pub fn list(&self) -> &[Self] {
        if let Self::List(values) = self { values } else { &[] }
    }

    fn rank(&self) -> u8 {
        match self {
            Self::Number(_) => 0,
            Self::Text(_) => 1,
            Self::List(_) => 2,
            Self::Null | Self::Missing | Self::Deferred(_) => 3,
        }
    }
}

pub(super) fn parse_number(text: &[u8]) -> Option<f64> {
    str::from_utf8(text).ok()?.parse().ok().filter(|number: &f64| !number.is_nan())
}

impl Ord for Value {
    fn cmp(&self, other: &Self) -> Ordering {
        match (self, other) {
            (Self::Number(left), Self::Number(right)) => left.total_cmp(right),
            (Self::Text(left), Self::Text(right)) => left.cmp(right),
            (Self::List(left), Self::List(right)) => left.cmp(right),
            _ => self.rank().cmp(&other.rank()),
        }
    }
}

impl PartialOrd for Value {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Value {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Value {}

#[derive(Default, Clone)]
pub(super) struct Row {
    /// Empty for a group.
    pub key: Vec<u8>,
    pub values: Vec<Value>,
    /// In a partition: which of the search's snapshots has its document.
    pub snapshot: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct SortKey {
    pub column: ColumnNo,
    pub is_descending: bool,
}

impl Row {
    pub fn get(&self, column: ColumnNo) -> &Value {
        self.values.get(column).unwrap_or(&Value::Missing)
    }

    /// The digest of its content, if that is still in its partition.
    pub fn deferred(&self) -> Option<u64> {
        if let Some(Value::Deferred(digest)) = self.values.last() { Some(*digest) } else { None }
    }

    pub fn widen(&mut self, width: usize) {
        if self.values.len() < width {
            self.values.reserve_exact(width - self.values.len());
            self.values.resize(width, Value::Missing);
        }
    }

    pub fn set(&mut self, column: ColumnNo, value: Value) {
        self.widen(column + 1);
        self.values[column] = value;
    }

    pub fn bytes(&self) -> usize {
        size_of::<Self>() + self.key.len() + self.values.iter().map(Value::bytes).sum::<usize>()
    }

    /// Rows without a value come last in both directions, and ties are ordered by key.
    pub fn compare(&self, other: &Self, order: &[SortKey]) -> Ordering {
        for key in order {
            let (left, right) = (self.get(key.column), other.get(key.column));
            let ordering = left.cmp(right);
            if ordering.is_ne() {
                return if key.is_descending && left.exists() && right.exists() {
                    ordering.reverse()
                } else {
                    ordering
                };
            }
        }
        self.key.cmp(&other.key)
    }
}

/// The memory budget of a search in one partition, or on the client's node. Temporary values are charged to a copy,
/// which is then discarded.
#[derive(Clone, Copy)]
pub(super) struct Budget {
    used: usize,
    limit: usize,
}

impl Budget {
    pub fn new(limit: usize) -> Self {
        Self { used: 0, limit }
    }

    pub fn take(&mut self, bytes: usize) -> Result<()> {
        self.used = self.used.saturating_add(bytes);
        if self.used <= self.limit { Ok(()) } else { Err(self.refusal()) }
    }

    pub fn used(&self) -> usize {
        self.used
    }

    pub fn release(&mut self, bytes: usize) {
        self.used = self.used.saturating_sub(bytes);
    }

    #[cold]
    fn refusal(&self) -> Error {
        let advice = "narrow the query, lower its LIMIT, or return fewer fields";
        Error(format!("ERR the results of the search need more than {} bytes: {advice}", self.limit))
    }
}
