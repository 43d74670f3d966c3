//! A search on the client's node: its rounds, and the stages that need the rows of all partitions.

use super::collector::{Collector, Kept, sort};
use super::groups::Groups;
use super::plan::{Collection, Plan, Stage, Transform};
use super::reply::{Cursor, Finished};
use super::row::{Budget, Row};
use super::wire::{Header, Round, read_statistics, read_totals};
use super::{Kind, Request, malformed};
use crate::index::Statistics;
use crate::schema::{Totals, write_info};
use crate::{Error, Result};
use bytes::Bytes;
use larder_base::byte_reader::ByteReader;
use larder_protocol::ReplyBuffer;
use std::sync::Arc;

/// From this offset on, no page reads the content of the rows before it.
const DEEP_OFFSET: usize = 64;

/// In each round, every partition answers once, in any order.
pub struct Search {
    request: Arc<Request>,
    bytes_max: usize,
    header: Header,
    totals: Totals,
    statistics: Statistics,
    collector: Collector,
}

impl Search {
    pub fn new(request: Arc<Request>, bytes_max: usize) -> Self {
        let round = match request.kind {
            Kind::Info => Round::Totals,
            _ if request.needs_statistics => Round::Statistics,
            _ => first_round_of_rows(&request.plan),
        };
        let header = Header { round, distance_max: f64::INFINITY, statistics: None, after: None };
        let collector = Collector::new(&request.plan.collection, None, bytes_max);
        Self { request, bytes_max, header, totals: Totals::default(), statistics: Statistics::default(), collector }
    }

    /// The header for the next partition. An earlier one of this round is as correct, but may cause more work.
    pub fn header(&self) -> Vec<u8> {
        self.header.encode()
    }

    /// Merges a partition's answer. After an error, the round must be restarted or given up.
    pub fn absorb(&mut self, answer: Bytes) -> Result<()> {
        let input = &mut ByteReader::new(&answer);
        if input.byte() != Some(self.header.round as u8) {
            return Err(malformed());
        }
        match self.header.round {
            Round::Totals => self.totals.add(&read_totals(input).ok_or_else(malformed)?),
            Round::Statistics => self.statistics.add(&read_statistics(input).ok_or_else(malformed)?),
            Round::Ranks | Round::Rows => self.collector.absorb(input)?,
        }
        // Until k matches are known, those beyond the page still add to the total.
        if self.request.plan.nearest.is_some_and(|count| self.collector.total >= count as u64)
            && let Kept::Top(top) = &self.collector.kept
            && let Some(distance) = top.last().and_then(|row| row.get(0).number())
        {
            self.header.distance_max = distance;
        }
        if input.is_empty() { Ok(()) } else { Err(malformed()) }
    }

    /// Forgets the answers of this round.
    pub fn restart_round(&mut self) {
        self.header.distance_max = f64::INFINITY;
        self.totals = Totals::default();
        self.statistics = Statistics::default();
        self.collector = Collector::new(&self.request.plan.collection, self.header.after.clone(), self.bytes_max);
    }

    /// Returns whether another round follows.
    pub fn end_round(&mut self) -> bool {
        match (self.header.round, &mut self.collector.kept, self.request.plan.window()) {
            (Round::Statistics, ..) => {
                self.header.statistics = Some(std::mem::take(&mut self.statistics));
                self.header.round = first_round_of_rows(&self.request.plan);
            }
            (Round::Ranks, Kept::Top(top), Some(window)) if top.rows.len() > window.offset => {
                self.header.after = Some(top.select(window.offset - 1).clone());
                self.header.round = Round::Rows;
            }
            _ => return false,
        }
        self.restart_round();
        true
    }

    /// The estimated nanoseconds of [`Self::finish`].
    pub fn finish_cost(&self) -> u64 {
        let plan = &self.request.plan;
        let per_row = 500 + 100 * plan.outputs.len() as u64 + plan.later_cost;
        per_row.saturating_mul(self.collector.len() as u64).saturating_add(self.collector.budget.used() as u64 / 4)
    }

    /// Writes the reply, or nothing if it fails. The reply names `cursor_id` if a cursor remains.
    pub fn finish(self, cursor_id: u64, out: &mut ReplyBuffer) -> Result<Finished> {
        let Request { kind, record, schema, plan, .. } = &*self.request;
        if *kind == Kind::Info {
            write_info(&record.name, schema, &self.totals, out);
            return Ok(Finished::default());
        }
        // The stages below cannot be interrupted, so they begin only if they can end in time.
        let cost = u128::from(plan.later_cost) * self.collector.len() as u128;
        if self.request.timeout().is_some_and(|timeout| cost > timeout.as_nanos()) {
            return Err(Error::timeout());
        }
        let Collector { total, kept, budget } = self.collector;
        let mut table = match kept {
            Kept::Groups(groups) => Table { total: groups.len() as u64, rows: groups.into_rows(), budget },
            Kept::Top(top) => Table {
                total: plan.nearest.map_or(total, |count| total.min(count as u64)),
                rows: top.into_page(plan.window().map_or(0, |window| window.offset)),
                budget,
            },
        };
        plan.later.iter().try_for_each(|stage| table.run(stage))?;
        Ok(Cursor::new(self.request, table.rows, table.total, self.bytes_max)?.read(None, cursor_id, out))
    }
}

/// From the second page on, a round of its own finds the beginning of the page, and reads no content.
fn first_round_of_rows(plan: &Plan) -> Round {
    // KNN would scan its vectors twice.
    let offset_min = |count| if plan.nearest.is_some() { DEEP_OFFSET } else { DEEP_OFFSET.min(count) };
    let is_deep = plan.window().is_some_and(|window| window.offset >= offset_min(window.count) && window.count > 0);
    if is_deep && plan.reads_content() { Round::Ranks } else { Round::Rows }
}

struct Table {
    rows: Vec<Row>,
    /// The number of rows after the latest filter or grouping.
    total: u64,
    budget: Budget,
}

impl Table {
    fn run(&mut self, stage: &Stage) -> Result<()> {
        match stage {
            Stage::Transform(transform) => {
                let mut kept = 0;
                for position in 0..self.rows.len() {
                    if transform.run(&mut self.rows[position], &mut self.budget)? {
                        self.rows.swap(kept, position);
                        kept += 1;
                    }
                }
                if matches!(transform, Transform::Filter(_)) {
                    self.rows.truncate(kept);
                    self.total = kept as u64;
                }
            }
            Stage::Collect(Collection::Page { order, window }) => {
                if !order.is_empty() {
                    sort(&mut self.rows, order);
                }
                self.rows.truncate(window.end());
                self.rows.drain(..window.offset.min(self.rows.len()));
            }
            Stage::Collect(Collection::Groups(grouping)) => {
                let mut groups = Groups::new(grouping.clone());
                for row in std::mem::take(&mut self.rows) {
                    self.budget.release(row.bytes());
                    groups.add(&row, &mut self.budget)?;
                }
                self.total = groups.len() as u64;
                self.rows = groups.into_rows();
            }
        }
        Ok(())
    }
}
