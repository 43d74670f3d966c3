//! A search on the client's node: its rounds, and the stages that need the rows of all partitions.

use super::collector::{Collector, Kept, sort};
use super::cursor::{Cursor, Finished};
use super::groups::Groups;
use super::plan::{Collection, Plan, Stage, Transform};
use super::row::{Budget, Row};
use super::wire::{CursorLease, Header, Round, read_statistics, read_totals};
use super::{Kind, Request, malformed};
use crate::index::Statistics;
use crate::schema::{CursorCounts, Totals, write_info};
use crate::{Error, Result};
use bytes::Bytes;
use larder_base::byte_reader::ByteReader;
use larder_protocol::ReplyBuffer;
use std::sync::Arc;

/// The offset from which a page counts as deep, so that an extra round avoids loading the skipped rows' content.
const DEEP_OFFSET: usize = 64;

/// How long partitions keep a new cursor's content until its first page is fetched, and the margin that they later add
/// to the cursor's idle limit.
const FIRST_KEEP_MS: u64 = 60_000;
const KEEP_MARGIN_MS: u64 = 10_000;

/// The state of a search on the client's node. In each round, every partition answers once, in any order.
pub struct Search {
    request: Arc<Request>,
    bytes_max: usize,
    header: Header,
    totals: Totals,
    statistics: Statistics,
    collector: Collector,
    cursor_id: u64,
    /// The cursor, while the content of its page is being fetched.
    cursor: Option<Cursor>,
    /// Whether all partitions are asked for each wanted row, since its owner did not have it.
    asks_all: bool,
}

pub enum Outcome {
    /// The reply is written.
    Finished(Finished),
    /// The rounds of this search must run first.
    Continued(Box<Search>),
}

impl Search {
    /// A reply names `cursor_id` if a cursor remains.
    pub fn new(request: Arc<Request>, cursor_id: u64, bytes_max: usize) -> Self {
        let round = match request.kind {
            Kind::Info => Round::Totals,
            _ if request.needs_statistics => Round::Statistics,
            _ => first_round_of_rows(&request.plan),
        };
        let lease = request.plan.deferred_columns.map(|_| CursorLease { id: cursor_id, keep_ms: FIRST_KEEP_MS });
        let collector = Collector::new(&request.plan.collection, None, bytes_max);
        let (header, totals, statistics) = (Header::new(round, lease), Totals::default(), Statistics::default());
        Self { request, bytes_max, header, totals, statistics, collector, cursor_id, cursor: None, asks_all: false }
    }

    /// Continues a cursor after [`Cursor::turn_page`]: writes the page, or returns a search that fetches its content.
    pub fn resume(cursor: Cursor, bytes_max: usize, out: &mut ReplyBuffer) -> Result<Outcome> {
        if !cursor.has_snapshots {
            return cursor.write(bytes_max, out).map(Outcome::Finished);
        }
        let mut search = Self::of_content(&cursor, cursor.idle_limit().as_millis() as u64 + KEEP_MARGIN_MS, bytes_max);
        (search.header.wanted, search.cursor) = (cursor.wanted(), Some(cursor));
        Ok(Outcome::Continued(search.into()))
    }

    /// The round that ends the snapshots of a cursor, if it has any.
    pub fn closing(cursor: &Cursor) -> Option<Self> {
        cursor.has_snapshots.then(|| Self::of_content(cursor, 0, 0))
    }

    fn of_content(cursor: &Cursor, keep_ms: u64, bytes_max: usize) -> Self {
        let header = Header::new(Round::Content, Some(CursorLease { id: cursor.id, keep_ms }));
        Self { header, ..Self::new(Arc::clone(&cursor.request), cursor.id, bytes_max) }
    }

    /// The header for the next partition; `owns` tests whether a key is in that partition. An earlier header of this
    /// round is also correct, but may cause more work.
    pub fn header(&self, owns: &dyn Fn(&[u8]) -> bool) -> Vec<u8> {
        self.header.encode(&|key| self.asks_all || owns(key))
    }

    /// Adds a partition's answer to the result. After an error, the round must be restarted or given up.
    pub fn absorb(&mut self, answer: Bytes) -> Result<()> {
        let input = &mut ByteReader::new(&answer);
        if input.byte() != Some(self.header.round as u8) {
            return Err(malformed());
        }
        match self.header.round {
            Round::Totals => self.totals.add(&read_totals(input).ok_or_else(malformed)?),
            Round::Statistics => self.statistics.add(&read_statistics(input).ok_or_else(malformed)?),
            Round::Ranks | Round::Rows => self.collector.absorb(input)?,
            Round::Content => self.cursor.iter_mut().try_for_each(|it| it.absorb(input, &mut self.collector.budget))?,
        }
        // Tighten the KNN distance limit only once k matches are known: until then, farther ones add to the total.
        if self.request.plan.nearest.is_some_and(|count| self.collector.total >= count as u64)
            && let Kept::Top(top) = &self.collector.kept
            && let Some(distance) = top.last().and_then(|row| row.get(0).number())
        {
            self.header.distance_max = distance;
        }
        if input.is_empty() { Ok(()) } else { Err(malformed()) }
    }

    /// Forgets the answers of this round, apart from the content of a cursor's rows.
    pub fn restart_round(&mut self) {
        if let Some(cursor) = &self.cursor {
            return self.header.wanted = cursor.wanted();
        }
        self.header.distance_max = f64::INFINITY;
        self.totals = Totals::default();
        self.statistics = Statistics::default();
        self.collector = Collector::new(&self.request.plan.collection, self.header.after.clone(), self.bytes_max);
    }

    /// Returns whether another round follows.
    pub fn end_round(&mut self) -> bool {
        if self.header.round == Round::Content {
            return self.end_content_round();
        }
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

    fn end_content_round(&mut self) -> bool {
        let (Some(cursor), Some(lease)) = (&self.cursor, &mut self.header.cursor) else { return false };
        if cursor.lacks_content() && !self.asks_all {
            // If a key has migrated since the search, its saved row is in the previous partition.
            self.asks_all = true;
        } else if lease.keep_ms > 0 && (cursor.lacks_content() || !cursor.has_more()) {
            // The cursor is finished or lost. Release its snapshots, which may hold rows that this node has discarded.
            lease.keep_ms = 0;
        } else {
            return false;
        }
        self.restart_round();
        true
    }

    /// Whether the answers of a round count even if that is restarted. A partition sends a saved row only once.
    pub fn keeps_answers(&self) -> bool {
        self.cursor.is_some()
    }

    /// The estimated nanoseconds of [`Self::finish`].
    pub fn finish_cost(&self) -> u64 {
        if let Some(cursor) = &self.cursor {
            return cursor.write_cost();
        }
        let plan = &self.request.plan;
        let per_row = 500 + 100 * plan.outputs.len() as u64 + plan.later_cost;
        per_row.saturating_mul(self.collector.len() as u64).saturating_add(self.collector.budget.used() as u64 / 4)
    }

    /// Writes the reply, or nothing if it fails or is continued.
    pub fn finish(self, cursors: &dyn Fn() -> CursorCounts, out: &mut ReplyBuffer) -> Result<Outcome> {
        let Request { kind, record, schema, plan, .. } = &*self.request;
        if let Some(cursor) = self.cursor {
            return cursor.write(self.bytes_max, out).map(Outcome::Finished);
        } else if *kind == Kind::Info {
            write_info(&record.name, schema, &self.totals, cursors(), out);
            return Ok(Outcome::Finished(Finished::default()));
        }
        // The stages below cannot be interrupted, so they begin only if they can end in time.
        let cost = u128::from(plan.later_cost) * self.collector.len() as u128;
        if self.request.timeout().is_some_and(|timeout| cost > timeout.as_nanos()) {
            return Err(Error::timeout());
        }
        let Collector { total, kept, budget, has_deferred } = self.collector;
        let mut table = match kept {
            Kept::Groups(groups) => Table { total: groups.len() as u64, rows: groups.into_rows(), budget },
            Kept::Top(top) => Table {
                total: plan.nearest.map_or(total, |count| total.min(count as u64)),
                rows: top.into_page(plan.window().map_or(0, |window| window.offset)),
                budget,
            },
        };
        plan.later.iter().try_for_each(|stage| table.run(stage))?;
        Self::resume(
            Cursor::new(self.request, self.cursor_id, table.rows, table.total, has_deferred),
            self.bytes_max,
            out,
        )
    }
}

/// For a deep page, a `Ranks` round first finds where the page begins, without loading content.
fn first_round_of_rows(plan: &Plan) -> Round {
    // An extra round repeats a KNN scan, so there it pays only from `DEEP_OFFSET` on.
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
