//! GROUPBY. Partial groups can be combined in any order, with the same result.

use super::malformed;
use super::row::{Budget, ColumnNo, Row, Value};
use super::wire::{put_float, put_list, put_value, read_float, read_value};
use crate::Result;
use larder_base::byte_reader::ByteReader;
use larder_base::varint::put_number;
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The memory of a group's place in the tree.
const ENTRY_BYTES: usize = 64;

pub(super) struct Grouping {
    pub columns: Vec<ColumnNo>,
    pub reducers: Vec<Reducer>,
}

pub(super) struct Reducer {
    pub reduction: Reduction,
    /// Unused by COUNT.
    pub column: ColumnNo,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reduction {
    Count,
    Sum,
    Average,
    Minimum,
    Maximum,
    /// TOLIST.
    Distinct,
}

pub(super) struct Groups {
    grouping: Arc<Grouping>,
    /// For the values of each group, the position of its first accumulator.
    positions: BTreeMap<Vec<Value>, usize>,
    accumulators: Vec<Accumulator>,
    /// The values of the group to look up.
    wanted: Vec<Value>,
}

impl Groups {
    pub fn new(grouping: Arc<Grouping>) -> Self {
        Self { grouping, positions: BTreeMap::new(), accumulators: Vec::new(), wanted: Vec::new() }
    }

    pub fn len(&self) -> usize {
        self.positions.len()
    }

    fn find_or_insert(&mut self, budget: &mut Budget) -> Result<usize> {
        if let Some(position) = self.positions.get(&self.wanted) {
            return Ok(*position);
        }
        let (position, count) = (self.accumulators.len(), self.grouping.reducers.len());
        let values: usize = self.wanted.iter().map(Value::bytes).sum();
        budget.take(ENTRY_BYTES + values + count * size_of::<Accumulator>())?;
        self.positions.insert(self.wanted.clone(), position);
        let empty = Accumulator { count: 0, sum: Sum::default(), best: Value::Null, distinct: BTreeSet::new() };
        self.accumulators.resize(position + count, empty);
        Ok(position)
    }

    pub fn add(&mut self, row: &Row, budget: &mut Budget) -> Result<()> {
        self.wanted.clear();
        self.wanted.extend(self.grouping.columns.iter().map(|column| row.get(*column).or_null()));
        let position = self.find_or_insert(budget)?;
        for (reducer, accumulator) in self.grouping.reducers.iter().zip(&mut self.accumulators[position..]) {
            let value = row.get(reducer.column);
            match (reducer.reduction, value.number()) {
                (Reduction::Count, _) => accumulator.count += 1,
                (Reduction::Distinct, _) => accumulator.offer(Reduction::Distinct, value, budget)?,
                (Reduction::Sum | Reduction::Average, None) => {}
                (Reduction::Sum | Reduction::Average, Some(number)) => {
                    accumulator.count += 1;
                    accumulator.sum.add(number);
                }
                (reduction, Some(number)) => accumulator.offer(reduction, &Value::of_number(number), budget)?,
                (reduction, None) => accumulator.offer(reduction, value, budget)?,
            }
        }
        Ok(())
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        for (values, position) in &self.positions {
            values.iter().for_each(|value| put_value(out, value));
            for accumulator in &self.accumulators[*position..][..self.grouping.reducers.len()] {
                put_number(out, accumulator.count);
                match accumulator.distinct.is_empty() {
                    true => put_value(out, &accumulator.best),
                    false => put_list(out, accumulator.distinct.iter()),
                }
                put_number(out, accumulator.sum.0.len() as u64);
                accumulator.sum.0.iter().for_each(|part| put_float(out, *part));
            }
        }
    }

    /// Decodes one partial group, and combines it with the group that has the same values.
    pub fn absorb(&mut self, input: &mut ByteReader<'_>, budget: &mut Budget) -> Result<()> {
        self.wanted.clear();
        for _ in &self.grouping.columns {
            self.wanted.push(read_value(input).ok_or_else(malformed)?);
        }
        let position = self.find_or_insert(budget)?;
        for (reducer, accumulator) in self.grouping.reducers.iter().zip(&mut self.accumulators[position..]) {
            accumulator.count = accumulator.count.saturating_add(input.varint().ok_or_else(malformed)?);
            accumulator.offer(reducer.reduction, &read_value(input).ok_or_else(malformed)?, budget)?;
            for _ in 0..input.length().ok_or_else(malformed)? {
                accumulator.sum.add(read_float(input).ok_or_else(malformed)?);
            }
        }
        Ok(())
    }

    /// The groups in the order of their values.
    pub fn into_rows(mut self) -> Vec<Row> {
        let mut rows = Vec::with_capacity(self.len());
        for (mut values, position) in self.positions {
            values.reserve_exact(self.grouping.reducers.len());
            for (reducer, accumulator) in self.grouping.reducers.iter().zip(&mut self.accumulators[position..]) {
                values.push(match reducer.reduction {
                    Reduction::Count => Value::Number(accumulator.count as f64),
                    Reduction::Sum => Value::of_number(accumulator.sum.rounded()),
                    Reduction::Average if accumulator.count == 0 => Value::Null,
                    Reduction::Average => Value::of_number(accumulator.sum.rounded() / accumulator.count as f64),
                    Reduction::Minimum | Reduction::Maximum => std::mem::replace(&mut accumulator.best, Value::Null),
                    Reduction::Distinct => Value::List(std::mem::take(&mut accumulator.distinct).into_iter().collect()),
                });
            }
            rows.push(Row { values, ..Row::default() });
        }
        rows
    }
}

#[derive(Clone)]
struct Accumulator {
    count: u64,
    sum: Sum,
    /// The minimum or maximum.
    best: Value,
    distinct: BTreeSet<Value>,
}

impl Accumulator {
    fn offer(&mut self, reduction: Reduction, value: &Value, budget: &mut Budget) -> Result<()> {
        if reduction == Reduction::Distinct {
            return self.list(value, budget);
        }
        let is_better = if reduction == Reduction::Minimum { *value < self.best } else { *value > self.best };
        if value.exists() && (is_better || !self.best.exists()) {
            budget.take(value.bytes())?;
            budget.release(self.best.bytes());
            self.best = value.clone();
        }
        Ok(())
    }

    /// Adds a value to the distinct set. A list is flattened into its elements.
    fn list(&mut self, value: &Value, budget: &mut Budget) -> Result<()> {
        for value in if let Value::List(all) = value { all } else { std::slice::from_ref(value) } {
            if value.exists() && !self.distinct.contains(value) {
                budget.take(size_of::<Value>() + value.bytes())?;
                self.distinct.insert(value.clone());
            }
        }
        Ok(())
    }
}

/// An exact sum, as parts of rising magnitude whose bits do not overlap (Shewchuk's expansions).
#[derive(Clone, Default)]
struct Sum(SmallVec<f64, 2>);

impl Sum {
    fn add(&mut self, mut carry: f64) {
        self.0.retain_mut(|part| {
            (carry, *part) = sum_and_error(carry, *part);
            *part != 0.0
        });
        if !carry.is_finite() {
            self.0.clear();
        }
        if carry != 0.0 {
            self.0.push(carry);
        }
    }

    /// The correctly rounded sum, which does not depend on how it is divided into parts.
    fn rounded(&self) -> f64 {
        let mut parts = self.0.iter().rev();
        let (mut total, mut error) = (parts.next().copied().unwrap_or(0.0), 0.0);
        while error == 0.0
            && let Some(part) = parts.next()
        {
            (total, error) = sum_and_error(total, *part);
        }
        // If the error is exactly half a unit, the smaller parts decide the direction.
        let neighbor = total + 2.0 * error;
        let is_past_half =
            neighbor - total == 2.0 * error && parts.next().is_some_and(|it| (*it < 0.0) == (error < 0.0));
        if is_past_half { neighbor } else { total }
    }
}

fn sum_and_error(left: f64, right: f64) -> (f64, f64) {
    let sum = left + right;
    (sum, if left.abs() < right.abs() { left - (sum - right) } else { right - (sum - left) })
}
