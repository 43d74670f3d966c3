//! Keeps the best rows or the groups: of matches in a partition, and of answers on the client's node.

use super::groups::Groups;
use super::malformed;
use super::plan::Collection;
use super::row::{Budget, Row, SortKey};
use super::wire::{put_row, read_row};
use crate::Result;
use larder_base::byte_reader::ByteReader;
use larder_base::varint::put_number;
use std::sync::Arc;

pub(super) struct Collector {
    /// The number of rows, including those that were not kept.
    pub total: u64,
    pub kept: Kept,
    pub budget: Budget,
    /// Whether any row has left its content in a partition, to be fetched later.
    pub has_deferred: bool,
}

pub(super) enum Kept {
    Top(Top),
    Groups(Groups),
}

impl Collector {
    /// `after` is the last row before the page, if an earlier round has found it.
    pub fn new(collection: &Collection, after: Option<Row>, bytes_max: usize) -> Self {
        let kept = match collection {
            Collection::Groups(grouping) => Kept::Groups(Groups::new(grouping.clone())),
            Collection::Page { order, window } => {
                let bound = if after.is_some() { window.count } else { window.end() };
                Kept::Top(Top { rows: Vec::new(), order: order.clone(), bound, after })
            }
        };
        Self { total: 0, kept, budget: Budget::new(bytes_max), has_deferred: false }
    }

    pub fn len(&self) -> usize {
        match &self.kept {
            Kept::Top(top) => top.rows.len(),
            Kept::Groups(groups) => groups.len(),
        }
    }

    /// Returns whether the row was kept. The caller may reuse the allocations left in `row`.
    pub fn add(&mut self, row: &mut Row) -> Result<bool> {
        self.total += 1;
        match &mut self.kept {
            Kept::Top(top) => top.add(row, &mut self.budget),
            Kept::Groups(groups) => groups.add(row, &mut self.budget).map(|()| false),
        }
    }

    pub fn encode(self, out: &mut Vec<u8>) {
        put_number(out, self.total);
        put_number(out, self.len() as u64);
        match self.kept {
            Kept::Top(top) => {
                out.reserve(top.rows.iter().map(|row| row.bytes() - size_of::<Row>() + 8).sum());
                top.rows.into_iter().for_each(|row| put_row(out, &row));
            }
            Kept::Groups(groups) => groups.encode(out),
        }
    }

    /// Adds the rows or groups that a partition's collector has encoded.
    pub fn absorb(&mut self, input: &mut ByteReader<'_>) -> Result<()> {
        self.total = self.total.saturating_add(input.varint().ok_or_else(malformed)?);
        // Each row takes at least one byte, except the single group of a GROUPBY without properties or reducers.
        let count = input.length().filter(|count| *count <= input.rest().len() + 1).ok_or_else(malformed)?;
        match &mut self.kept {
            Kept::Groups(groups) => (0..count).try_for_each(|_| groups.absorb(input, &mut self.budget)),
            Kept::Top(top) => {
                for _ in 0..count {
                    let mut row = read_row(input).ok_or_else(malformed)?;
                    self.has_deferred |= row.deferred().is_some();
                    top.add(&mut row, &mut self.budget)?;
                }
                Ok(())
            }
        }
    }
}

/// The first `bound` rows in sort order. If bounded, they form a max-heap, so adding a row takes logarithmic time.
pub(super) struct Top {
    pub rows: Vec<Row>,
    order: Arc<[SortKey]>,
    bound: usize,
    after: Option<Row>,
}

impl Top {
    /// The last of the kept rows, once the heap is full. Rows that sort after it can be discarded.
    pub fn last(&self) -> Option<&Row> {
        self.rows.first().filter(|_| self.rows.len() == self.bound)
    }

    fn add(&mut self, row: &mut Row, budget: &mut Budget) -> Result<bool> {
        if self.bound == 0
            || self.last().is_some_and(|last| row.compare(last, &self.order).is_ge())
            || self.after.as_ref().is_some_and(|after| row.compare(after, &self.order).is_le())
        {
            return Ok(false);
        }
        budget.take(row.bytes())?;
        if self.rows.len() == self.bound {
            std::mem::swap(row, &mut self.rows[0]);
            budget.release(row.bytes());
            self.sift_down();
        } else {
            self.rows.push(std::mem::take(row));
            if self.bound != usize::MAX {
                self.sift_up();
            }
        }
        Ok(true)
    }

    fn is_later(&self, one: usize, other: usize) -> bool {
        self.rows[one].compare(&self.rows[other], &self.order).is_gt()
    }

    fn sift_up(&mut self) {
        let mut at = self.rows.len() - 1;
        while at > 0 && self.is_later(at, (at - 1) / 2) {
            self.rows.swap(at, (at - 1) / 2);
            at = (at - 1) / 2;
        }
    }

    fn sift_down(&mut self) {
        let mut at = 0;
        loop {
            let children = 2 * at + 1..self.rows.len().min(2 * at + 3);
            let latest = children.fold(at, |latest, child| if self.is_later(child, latest) { child } else { latest });
            if latest == at {
                return;
            }
            self.rows.swap(at, latest);
            at = latest;
        }
    }

    /// Moves the row of this rank to its place, with the earlier rows before it. No row may be added afterwards.
    pub fn select(&mut self, rank: usize) -> &Row {
        self.rows.select_nth_unstable_by(rank, |left, right| left.compare(right, &self.order)).1
    }

    /// The rows from `offset` on, sorted.
    pub fn into_page(mut self, offset: usize) -> Vec<Row> {
        let skipped = if self.after.is_some() { 0 } else { offset.min(self.rows.len()) };
        if skipped > 0 {
            self.select(skipped - 1);
            self.rows.drain(..skipped);
        }
        sort(&mut self.rows, &self.order);
        self.rows
    }
}

/// The sort is stable, since groups have no key to order ties by.
pub(super) fn sort(rows: &mut [Row], order: &[SortKey]) {
    rows.sort_by(|left, right| left.compare(right, order));
}
