//! A partition's part of a search.

use super::collector::{Collector, Kept};
use super::row::{Budget, ColumnNo, Row, Value};
use super::source::{Origin, Source};
use super::wire::{Header, Round, put_statistics, put_totals};
use super::{Request, malformed};
use crate::index::{self, Matches, Reader};
use crate::schema::KeyType;
use crate::{DocumentNo, Error, Result};
use larder_keyspace::Keyspace;
use std::ops::Range;

/// The estimated work between two looks at the clock.
const COST_BETWEEN_CHECKS: u64 = 20_000;
/// The cost of a page of up to this many rows is estimated as if it were full.
const SMALL_PAGE_ROWS: usize = 100;

impl Request {
    /// The estimated nanoseconds of [`Self::answer`].
    pub fn cost(&self, keyspace: &Keyspace, header: &[u8]) -> u64 {
        let with = |cost_per_match| index::cost(keyspace, &self.record, self.query().map(|it| &**it), cost_per_match);
        if !super::header_needs_vectors(header) || self.plan.only_counts() {
            return with(0);
        }
        let (early, content) = self.plan.sources.split_at(self.plan.early_columns);
        let read_cost = |sources: &[Source]| match sources.iter().any(|source| source.needs_document()) {
            true => self.read_cost(sources) + index::content_cost(keyspace, &self.record),
            false => self.read_cost(sources),
        };
        let (per_match, per_row) = (self.plan.early_cost + read_cost(early), 200 + read_cost(content));
        match self.plan.window() {
            None => with(per_match),
            Some(window) if window.end() > SMALL_PAGE_ROWS => with(per_match + per_row),
            Some(window) => with(per_match).saturating_add(per_row * window.end() as u64),
        }
    }

    fn read_cost(&self, sources: &[Source]) -> u64 {
        let stored = if self.schema.key_type == KeyType::Json { 1500 } else { 300 };
        sources.iter().map(|source| if source.needs_document() { stored } else { 10 }).sum()
    }

    /// Runs the round that the header names, and returns what [`super::Search::absorb`] takes.
    pub fn answer(&self, header: &[u8], reader: &mut Reader<'_>, bytes_max: usize) -> Result<Vec<u8>> {
        let header = Header::decode(header).ok_or_else(malformed)?;
        let mut out = Vec::with_capacity(16);
        out.push(header.round as u8);
        match (header.round, self.query()) {
            (Round::Totals, _) => put_totals(&mut out, &reader.totals()?),
            (_, None) => return Err(malformed()),
            (Round::Statistics, Some(query)) => put_statistics(&mut out, &reader.statistics(query)?),
            (round, Some(query)) => {
                let mut collector = Collector::new(&self.plan.collection, header.after, bytes_max);
                let mut loader = Loader { request: self, is_overdue: reader.is_overdue, buffer: Vec::new(), work: 0 };
                reader.matches(query, header.statistics.as_ref(), header.distance_max, &mut |matches| {
                    loader.collect(matches, &mut collector)?;
                    loader.complete(matches, &mut collector, round)
                })?;
                collector.encode(&mut out);
            }
        }
        Ok(out)
    }
}

/// Makes rows of matches.
struct Loader<'a> {
    request: &'a Request,
    is_overdue: &'a dyn Fn() -> bool,
    /// For a compressed document.
    buffer: Vec<u8>,
    /// The cost since the last look at the clock.
    work: u64,
}

impl Loader<'_> {
    fn collect(&mut self, matches: &Matches<'_>, collector: &mut Collector) -> Result<()> {
        let plan = &self.request.plan;
        if plan.only_counts() {
            collector.total += matches.documents().len();
            return Ok(());
        }
        let mut row = Row::default();
        'matches: for number in matches.documents() {
            self.spend(plan.early_cost)?;
            let mut budget = collector.budget;
            self.read(matches, number, 0..plan.early_columns, &mut row, &mut budget)?;
            for transform in &plan.transforms {
                if !transform.run(&mut row, &mut budget)? {
                    continue 'matches;
                }
            }
            if plan.window().is_some() {
                matches.key(number).clone_into(&mut row.key);
                row.unread = Some(number);
            }
            collector.add(&mut row)?;
        }
        Ok(())
    }

    /// Reads the content of this region's rows that are among the best so far.
    fn complete(&mut self, matches: &Matches<'_>, collector: &mut Collector, round: Round) -> Result<()> {
        let Kept::Top(top) = &mut collector.kept else { return Ok(()) };
        top.trim(&mut collector.budget);
        let plan = &self.request.plan;
        for row in &mut top.rows {
            if round == Round::Rows
                && let Some(number) = row.unread.take()
            {
                self.read(matches, number, plan.early_columns..plan.sources.len(), row, &mut collector.budget)?;
            }
        }
        Ok(())
    }

    fn read(
        &mut self,
        matches: &Matches<'_>,
        number: DocumentNo,
        columns: Range<ColumnNo>,
        row: &mut Row,
        budget: &mut Budget,
    ) -> Result<()> {
        let Request { schema, plan, .. } = self.request;
        let sources = &plan.sources[columns.clone()];
        self.spend(self.request.read_cost(sources))?;
        budget.take(sources.len() * size_of::<Value>())?;
        row.widen(columns.end);
        let needs_document = sources.iter().any(|source| source.needs_document());
        let document = if needs_document { matches.document(number, &mut self.buffer) } else { None };
        let origin = Origin { schema, selectors: &plan.selectors, matches, number, document };
        for (position, (value, source)) in row.values[columns].iter_mut().zip(sources).enumerate() {
            // Each of many paths may visit all of a large document.
            if position % 16 == 15 && (self.is_overdue)() {
                return Err(Error::timeout());
            }
            *value = origin.read(*source, budget)?;
        }
        Ok(())
    }

    fn spend(&mut self, cost: u64) -> Result<()> {
        self.work += cost;
        if self.work < COST_BETWEEN_CHECKS {
            return Ok(());
        }
        self.work = 0;
        if (self.is_overdue)() { Err(Error::timeout()) } else { Ok(()) }
    }
}
