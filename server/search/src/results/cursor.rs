//! The final rows of a search that the client has not read yet.
//!
//! The content of a large cursor stays in the partitions, whose snapshots save it if it changes. Such a row has only
//! its key and a digest here. So any replica can supply a row that is unchanged, and no other content is ever returned.

use super::reply::write_page;
use super::row::{Budget, Row};
use super::wire::{put_row, read_row};
use super::{Request, malformed};
use crate::{Error, Result};
use bytes::Bytes;
use larder_base::byte_reader::ByteReader;
use larder_protocol::ReplyBuffer;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

#[derive(Default)]
pub struct Finished {
    /// The keys of the rows in the reply.
    pub used: Vec<Bytes>,
    /// Set if rows remain.
    pub cursor: Option<Cursor>,
}

pub struct Cursor {
    pub(super) request: Arc<Request>,
    pub(super) id: u64,
    /// The rows of the next reply.
    page: Vec<Row>,
    /// By key, the positions in `page` of the rows whose content is not fetched yet.
    lacking: BTreeMap<Vec<u8>, usize>,
    /// The later rows, encoded, from `read_bytes` on.
    rest: Vec<u8>,
    read_bytes: usize,
    total: u64,
    /// Whether partitions hold snapshots with content for this cursor.
    pub(super) has_snapshots: bool,
}

impl Cursor {
    pub(super) fn new(request: Arc<Request>, id: u64, mut rows: Vec<Row>, total: u64, has_snapshots: bool) -> Self {
        let mut rest = Vec::new();
        let count = request.cursor.map_or(usize::MAX, |cursor| cursor.count).min(rows.len());
        rows.drain(count..).for_each(|row| put_row(&mut rest, &row));
        rest.shrink_to_fit();
        let mut this =
            Self { request, id, page: rows, lacking: BTreeMap::new(), rest, read_bytes: 0, total, has_snapshots };
        this.note_lacking();
        this
    }

    /// The memory that it holds between two reads.
    pub fn bytes(&self) -> usize {
        size_of::<Request>() + self.rest.len()
    }

    /// How long it is kept without a read.
    pub fn idle_limit(&self) -> Duration {
        self.request.cursor.map_or(Duration::ZERO, |cursor| cursor.idle_limit)
    }

    /// The estimated nanoseconds of [`Self::turn_page`].
    pub fn turn_cost(&self, count: Option<usize>) -> u64 {
        let bytes = (self.rest.len() - self.read_bytes) as u64;
        (self.page_rows(count) as u64).min(bytes).saturating_mul(300) + bytes / 8
    }

    fn page_rows(&self, count: Option<usize>) -> usize {
        count.or(self.request.cursor.map(|cursor| cursor.count)).unwrap_or(usize::MAX)
    }

    /// Takes the rows of the next reply: by default, as many as WITHCURSOR has asked for.
    pub fn turn_page(&mut self, count: Option<usize>) {
        let (mut input, count) = (ByteReader::new(&self.rest[self.read_bytes..]), self.page_rows(count));
        self.page = std::iter::from_fn(|| read_row(&mut input)).take(count).collect();
        self.read_bytes = self.rest.len() - input.rest().len();
        self.note_lacking();
    }

    fn note_lacking(&mut self) {
        let lacking = self.page.iter().enumerate().filter(|(_, row)| row.deferred().is_some());
        self.lacking = lacking.map(|(at, row)| (row.key.clone(), at)).collect();
    }

    pub(super) fn lacks_content(&self) -> bool {
        !self.lacking.is_empty()
    }

    /// Whether rows follow the page.
    pub(super) fn has_more(&self) -> bool {
        self.read_bytes < self.rest.len()
    }

    /// The keys and digests of the page's rows that lack their content.
    pub(super) fn wanted(&self) -> Vec<(Vec<u8>, u64)> {
        self.lacking.iter().filter_map(|(key, at)| Some((key.clone(), self.page[*at].deferred()?))).collect()
    }

    /// Takes the content that a partition has sent.
    pub(super) fn absorb(&mut self, input: &mut ByteReader<'_>, budget: &mut Budget) -> Result<()> {
        while !input.is_empty() {
            let content = read_row(input).ok_or_else(malformed)?;
            if let Some(at) = self.lacking.remove(&content.key) {
                budget.take(content.bytes())?;
                self.page[at].values.pop();
                self.page[at].values.extend(content.values);
            }
        }
        Ok(())
    }

    /// The estimated nanoseconds of [`Self::write`].
    pub(super) fn write_cost(&self) -> u64 {
        let per_row = 300 + 100 * self.request.plan.outputs.len() as u64;
        self.page.iter().map(|row| per_row + row.bytes() as u64 / 4).sum()
    }

    /// Writes the page, or nothing on error. Checks the size again, since each row of the reply repeats field names.
    pub(super) fn write(mut self, bytes_max: usize, out: &mut ReplyBuffer) -> Result<Finished> {
        if self.lacks_content() {
            return Err(Error(
                "ERR Cursor lost: unread rows have changed, and their old values were dropped for lack of memory, or \
                 with a change of leader, mode or database; run the aggregation again"
                    .into(),
            ));
        }
        let (plan, mut reply, page) = (&self.request.plan, Budget::new(bytes_max), std::mem::take(&mut self.page));
        for row in &page {
            let named: usize = plan.outputs.iter().map(|(name, column)| name.len() + row.get(*column).bytes()).sum();
            reply.take(row.key.len() + named + plan.everything.map_or(0, |column| row.get(column).bytes()))?;
        }
        let has_more = self.has_more();
        write_page(&self.request, &page, self.total, if has_more { self.id } else { 0 }, out);
        let used = if plan.is_grouped { Vec::new() } else { page.into_iter().map(|row| row.key.into()).collect() };
        Ok(Finished { used, cursor: has_more.then_some(self) })
    }
}
