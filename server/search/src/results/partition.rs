//! A partition's part of a search, in slices.
//!
//! ```text
//! prepare ... prepare     begin                      advance ... advance       answer
//! any state               one instant: the matches   their rows, as of then    no lock
//! ```

use super::collector::{Collector, Kept};
use super::loader::{Loader, Saver};
use super::row::{Row, Value};
use super::wire::{CursorLease, Header, Round, digest, put_row, put_statistics, put_totals};
use super::{Request, malformed};
use crate::Result;
use crate::index::{Content, Inquiry, OpenSnapshot, Preparation, Progress, Reader, RowSaver, Snapshots};
use std::sync::Arc;

/// Bytes of cursor content for each region that are sent inline, so that a small cursor needs no snapshot.
const INLINE_BYTES: usize = 16 << 10;
/// Content up to this size takes no more memory than its digest would.
const SMALL_CONTENT_BYTES: usize = 64;
/// How many rows of a cursor are looked up together.
const FETCHED_KEYS: usize = 32;

/// The state of a task after a hold of the lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Advance {
    /// [`Task::prepare`] comes next.
    Unprepared,
    /// [`Task::advance`] comes next.
    Reading,
    Answered,
    /// The task's snapshot was dropped, so the step must restart.
    Lost,
}

/// The work that remains after the matches are found.
enum Stage {
    /// Collecting rows, from the snapshot at this position on.
    Collecting(usize),
    /// For each snapshot, the positions of the collected rows that lack their content.
    Completing(Vec<Vec<usize>>),
    /// Fetching a cursor's rows, from this position in the header's `wanted` on.
    Fetching(usize),
    Answered,
}

pub struct Task {
    request: Arc<Request>,
    header: Header,
    bytes_max: usize,
    /// Identifies this task's memos in the shards.
    owner: Arc<()>,
    preparation: Preparation,
    snapshots: Snapshots,
    stage: Stage,
    collector: Collector,
    inline_bytes_left: usize,
    /// The answer, without the collector's part.
    out: Vec<u8>,
}

fn inquiry<'a>(request: &'a Request, header: &'a Header, owner: &'a Arc<()>) -> Option<Inquiry<'a>> {
    let (counts_words, statistics) = (header.round == Round::Statistics, header.statistics.as_ref());
    Some(Inquiry { owner, query: request.query()?, counts_words, statistics, distance_max: header.distance_max })
}

impl Request {
    /// Runs a whole [`Task`] without releasing the lock. The reader's meter must have no limit.
    pub fn answer(self: &Arc<Self>, header: &[u8], reader: &mut Reader<'_>, bytes_max: usize) -> Result<Vec<u8>> {
        let mut task = Task::new(Arc::clone(self), header, bytes_max)?;
        match task.begin(reader)? == Advance::Reading && task.advance(reader)? == Advance::Answered {
            true => Ok(task.take_answer()()),
            false => Err(crate::Error::timeout()),
        }
    }
}

impl Task {
    /// For the round that the header names. Without a header, it can only be prepared.
    pub fn new(request: Arc<Request>, header: &[u8], bytes_max: usize) -> Result<Self> {
        let header = match header {
            [] => Header::new(Round::Statistics, None),
            _ => Header::decode(header).ok_or_else(malformed)?,
        };
        let (owner, preparation, snapshots, out) = Default::default();
        let (collector, stage) = (Collector::new(&request.plan.collection, None, 0), Stage::Answered);
        Ok(Self {
            request,
            header,
            bytes_max,
            owner,
            preparation,
            snapshots,
            stage,
            collector,
            inline_bytes_left: 0,
            out,
        })
    }

    /// Whether the task needs a built index. A cursor's rows do not: they are read by key.
    pub fn needs_index(&self) -> bool {
        self.header.round != Round::Content
    }

    /// Does one slice of the [`Preparation`].
    pub fn prepare(&mut self, reader: &mut Reader<'_>) -> Result<Progress> {
        if !self.needs_index() {
            return Ok(Progress::Ready);
        }
        self.preparation.step(reader, inquiry(&self.request, &self.header, &self.owner))
    }

    /// See [`Progress::Scanning`].
    pub fn scan(&mut self) -> bool {
        self.preparation.scan()
    }

    /// The estimated nanoseconds that [`Self::begin`] takes beyond its meter's budget.
    pub fn unsliced_cost(&self) -> u64 {
        self.preparation.unsliced_cost
    }

    /// Finds the matches of this instant.
    pub fn begin(&mut self, reader: &mut Reader<'_>) -> Result<Advance> {
        let (round, plan) = (self.header.round, &self.request.plan);
        self.collector = Collector::new(&plan.collection, self.header.after.clone(), self.bytes_max);
        (self.out, self.stage) = (vec![round as u8], Stage::Answered);
        self.inline_bytes_left = INLINE_BYTES * usize::from(reader.keyspace.regions());
        let begun = match (round, inquiry(&self.request, &self.header, &self.owner)) {
            (Round::Totals, _) => reader.totals()?.map(|totals| put_totals(&mut self.out, &totals)),
            (_, None) => return Err(malformed()),
            (Round::Statistics, Some(inquiry)) => {
                reader.statistics(inquiry)?.map(|it| put_statistics(&mut self.out, &it))
            }
            (Round::Content, _) => {
                self.stage = Stage::Fetching(0);
                Some(())
            }
            (Round::Ranks | Round::Rows, Some(inquiry)) => {
                let saver = || {
                    Arc::new(Saver { request: Arc::clone(&self.request), bytes_max: self.bytes_max })
                        as Arc<dyn RowSaver>
                };
                reader.find(inquiry, (!plan.only_counts()).then(saver))?.map(|snapshots| {
                    self.collector.total = if plan.only_counts() { snapshots.matches } else { 0 };
                    (self.snapshots, self.stage) = (snapshots, Stage::Collecting(0));
                })
            }
        };
        if begun.is_none() {
            self.preparation = Preparation::thorough();
            return Ok(Advance::Unprepared);
        }
        Ok(Advance::Reading)
    }

    /// Reads rows while the meter lasts.
    pub fn advance(&mut self, reader: &mut Reader<'_>) -> Result<Advance> {
        loop {
            let next = match std::mem::replace(&mut self.stage, Stage::Answered) {
                Stage::Collecting(first) => self.collect(reader, first)?,
                Stage::Completing(positions) => self.complete(reader, positions)?,
                Stage::Fetching(first) => Some(self.fetch(reader, first)?),
                Stage::Answered => return Ok(Advance::Answered),
            };
            let Some(next) = next else { return Ok(Advance::Lost) };
            self.stage = next;
            if reader.meter.is_spent() && !matches!(self.stage, Stage::Answered) {
                return reader.meter.check_time().map(|()| Advance::Reading);
            }
        }
    }

    /// Collects rows from the snapshot at `start` on. Always drains the saved rows of later snapshots, to free memory.
    fn collect(&mut self, reader: &mut Reader<'_>, start: usize) -> Result<Option<Stage>> {
        let (plan, collector, meter) = (&self.request.plan, &mut self.collector, reader.meter);
        let (mut loader, mut row) = (Loader { request: &self.request, meter, buffer: Vec::new() }, Row::default());
        let has_content = self.header.round == Round::Rows && plan.early_columns < plan.sources.len();
        let mut first = start;
        for position in start..self.snapshots.count() {
            let is_read = reader.open(&self.snapshots, position, &mut |mut snapshot| {
                snapshot.read_on(meter, &mut |place| {
                    meter.spend(plan.early_cost);
                    let mut budget = collector.budget;
                    loader.read(place, 0..plan.early_columns, plan.window().is_some(), &mut row, &mut budget)?;
                    for transform in &plan.transforms {
                        if !transform.run(&mut row, &mut budget)? {
                            return Ok(false);
                        }
                    }
                    row.snapshot = position;
                    Ok(collector.add(&mut row)? && has_content)
                })
            })?;
            let Some(is_read) = is_read else { return Ok(None) };
            first += usize::from(is_read && position == first);
        }
        Ok(Some(match &collector.kept {
            _ if first < self.snapshots.count() => Stage::Collecting(first),
            Kept::Top(top) if has_content => {
                let mut positions = vec![Vec::new(); first];
                top.rows.iter().enumerate().for_each(|(at, row)| positions[row.snapshot].push(at));
                Stage::Completing(positions)
            }
            _ => Stage::Answered,
        }))
    }

    fn complete(&mut self, reader: &mut Reader<'_>, mut positions: Vec<Vec<usize>>) -> Result<Option<Stage>> {
        let (snapshots, meter, now) = (std::mem::take(&mut self.snapshots), reader.meter, reader.now);
        let (request, mut is_lost) = (Arc::clone(&self.request), false);
        let mut loader = Loader { request: &request, meter, buffer: Vec::new() };
        while let Some(mut left) = positions.pop_if(|_| !is_lost && !meter.is_spent()) {
            if left.is_empty() {
                continue;
            }
            let is_intact = reader.open(&snapshots, positions.len(), &mut |mut snapshot| {
                while let Some(at) = left.pop_if(|_| !meter.is_spent()) {
                    if !self.complete_row(&mut snapshot, &mut loader, at)? {
                        return Ok(false);
                    }
                }
                if let Some(CursorLease { id, keep_ms }) = self.header.cursor.filter(|_| left.is_empty()) {
                    snapshot.pass_to_cursor(id, now.saturating_add(keep_ms));
                }
                Ok(true)
            })?;
            is_lost = is_intact != Some(true);
            positions.push(left);
        }
        self.snapshots = snapshots;
        let next = if positions.is_empty() { Stage::Answered } else { Stage::Completing(positions) };
        Ok((!is_lost).then_some(next))
    }

    /// Reads the content of a collected row, or for a cursor perhaps only its digest. False if the snapshot lacks it.
    fn complete_row(&mut self, snapshot: &mut OpenSnapshot<'_>, loader: &mut Loader<'_>, at: usize) -> Result<bool> {
        let (Collector { kept: Kept::Top(top), budget, .. }, plan) = (&mut self.collector, &self.request.plan) else {
            return Ok(false);
        };
        let (row, deferred) = (&mut top.rows[at], plan.deferred_columns.filter(|_| self.header.cursor.is_some()));
        let key = std::mem::take(&mut row.key);
        let is_found = snapshot.read_again(&key, &mut |place| {
            loader.read(place, plan.early_columns..plan.sources.len(), false, row, budget)?;
            let Some(first) = deferred else { return Ok(false) };
            let bytes: usize = row.values[first..].iter().map(Value::bytes).sum();
            if bytes <= self.inline_bytes_left.max(SMALL_CONTENT_BYTES) {
                self.inline_bytes_left = self.inline_bytes_left.saturating_sub(bytes);
                return Ok(false);
            }
            let digest = digest(&row.values.split_off(first));
            row.values.push(Value::Deferred(digest));
            budget.release(bytes - size_of::<Value>());
            Ok(true)
        });
        row.key = key;
        is_found
    }

    /// Adds to the answer the content of each wanted row that is here, live or saved, and still matches its digest.
    fn fetch(&mut self, reader: &mut Reader<'_>, first: usize) -> Result<Stage> {
        let plan = &self.request.plan;
        let (Some(lease), Some(deferred)) = (self.header.cursor, plan.deferred_columns) else {
            return Err(malformed());
        };
        let wanted = &self.header.wanted[first..self.header.wanted.len().min(first + FETCHED_KEYS)];
        let (keys, mut is_sent) = (Vec::from_iter(wanted.iter().map(|(key, _)| &key[..])), [false; FETCHED_KEYS]);
        let loader = Loader { request: &self.request, meter: reader.meter, buffer: Vec::new() };
        reader.fetch(lease.id, reader.now.saturating_add(lease.keep_ms), &keys, &mut |at, content| {
            let (mut row, mut budget, columns) = (Row::default(), self.collector.budget, deferred..plan.sources.len());
            match content {
                _ if is_sent[at] => return Ok(()),
                Content::Saved(saved) => loader.read_saved(saved, columns, &mut row, &mut budget)?,
                Content::Current(document) => loader.read_from(None, Some(document), columns, &mut row, &mut budget)?,
            }
            let row = Row { key: keys[at].to_vec(), values: row.values.split_off(deferred), snapshot: 0 };
            if digest(&row.values) == wanted[at].1 {
                (is_sent[at], self.collector.budget) = (true, budget);
                put_row(&mut self.out, &row);
            }
            Ok(())
        })?;
        let next = first + wanted.len();
        Ok(if next < self.header.wanted.len() { Stage::Fetching(next) } else { Stage::Answered })
    }

    /// The estimated nanoseconds of encoding the answer.
    pub fn answer_cost(&self) -> u64 {
        100 * self.collector.len() as u64 + self.collector.budget.used() as u64 / 2
    }

    /// Returns a closure that encodes the answer for [`super::Search::absorb`].
    pub fn take_answer(&mut self) -> impl FnOnce() -> Vec<u8> + Send + use<> {
        let collector = std::mem::replace(&mut self.collector, Collector::new(&self.request.plan.collection, None, 0));
        let (mut out, has_rows) =
            (std::mem::take(&mut self.out), matches!(self.header.round, Round::Ranks | Round::Rows));
        move || {
            if has_rows {
                collector.encode(&mut out);
            }
            out
        }
    }
}
