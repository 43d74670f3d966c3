//! Loads result rows from documents.

use super::row::{Budget, ColumnNo, Row, Value};
use super::source::{Origin, Source};
use super::wire::{put_row, read_row};
use super::{Request, malformed};
use crate::document::Document;
use crate::index::{Matches, Meter, Place, RowSaver};
use crate::{DocumentNo, Result};
use larder_base::byte_reader::ByteReader;
use std::ops::Range;
use std::sync::Arc;

/// The costs of reading a value from the index, and from a document.
const INDEXED_COST: u64 = 10;
const STORED_COST: u64 = 300;

pub(super) struct Loader<'a> {
    pub request: &'a Request,
    pub meter: &'a Meter,
    /// Scratch space for decompressing a document.
    pub buffer: Vec<u8>,
}

impl Loader<'_> {
    /// Sets some columns of a row, and with `wants_key` its key.
    pub fn read(
        &mut self,
        place: Place<'_>,
        columns: Range<ColumnNo>,
        wants_key: bool,
        row: &mut Row,
        budget: &mut Budget,
    ) -> Result<()> {
        let (matches, no) = match place {
            Place::Current(matches, no) => (matches, no),
            Place::Saved(saved) => return self.read_saved(saved, columns, row, budget),
        };
        if wants_key {
            matches.key(no).clone_into(&mut row.key);
        }
        let mut buffer = std::mem::take(&mut self.buffer);
        let needs_document = self.request.plan.sources[columns.clone()].iter().any(|source| source.needs_document());
        let document = if needs_document { matches.document(no, &mut buffer) } else { None };
        let result = self.read_from(Some((matches, no)), document, columns, row, budget);
        self.buffer = buffer;
        result
    }

    pub fn read_saved(&self, saved: &[u8], columns: Range<ColumnNo>, row: &mut Row, budget: &mut Budget) -> Result<()> {
        self.meter.spend(STORED_COST + saved.len() as u64 / 4);
        let Row { key, mut values, .. } = read_row(&mut ByteReader::new(saved)).ok_or_else(malformed)?;
        budget.take(values[columns.clone()].iter().map(Value::bytes).sum())?;
        row.key = key;
        row.widen(columns.end);
        row.values[columns.clone()].swap_with_slice(&mut values[columns]);
        Ok(())
    }

    pub fn read_from(
        &self,
        found: Option<(&Matches<'_>, DocumentNo)>,
        document: Option<Document<'_>>,
        columns: Range<ColumnNo>,
        row: &mut Row,
        budget: &mut Budget,
    ) -> Result<()> {
        let Request { schema, plan, .. } = self.request;
        let sources: &[Source] = &plan.sources[columns.clone()];
        budget.take(sources.len() * size_of::<Value>())?;
        row.widen(columns.end);
        let origin = Origin { schema, selectors: &plan.selectors, found, document };
        let stored_cost = STORED_COST + document.map_or(0, Document::cost);
        for (value, source) in row.values[columns].iter_mut().zip(sources) {
            *value = origin.read(*source, budget)?;
            self.meter.spend(if source.needs_document() {
                stored_cost + value.bytes() as u64 / 2
            } else {
                INDEXED_COST
            });
            self.meter.check_time()?;
        }
        Ok(())
    }
}

/// Saves all columns of a row, as they are before any APPLY.
pub(super) struct Saver {
    pub request: Arc<Request>,
    pub bytes_max: usize,
}

impl RowSaver for Saver {
    fn save(&self, matches: &Matches<'_>, no: DocumentNo) -> Option<Vec<u8>> {
        let (meter, mut row, mut saved) = (Meter::new(u64::MAX, || 0, u64::MAX), Row::default(), Vec::new());
        let mut loader = Loader { request: &self.request, meter: &meter, buffer: Vec::new() };
        let columns = 0..self.request.plan.sources.len();
        loader.read(Place::Current(matches, no), columns, true, &mut row, &mut Budget::new(self.bytes_max)).ok()?;
        saved.reserve(row.bytes());
        put_row(&mut saved, &row);
        saved.shrink_to_fit();
        Some(saved)
    }
}
