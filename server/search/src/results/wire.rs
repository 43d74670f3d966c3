//! The encoding of what the client's node and the partitions tell each other. Headers and answers begin with their
//! round.

use super::row::{Row, Value};
use crate::index::Statistics;
use crate::schema::Totals;
use larder_base::byte_reader::ByteReader;
use larder_base::varint::{put_bytes, put_number};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Round {
    /// For FT.INFO.
    Totals = 0,
    /// Counts words, for scores.
    Statistics = 1,
    /// Collects rows without their content, to find where a deep page begins.
    Ranks = 2,
    Rows = 3,
}

impl Round {
    pub fn of(message: &[u8]) -> Option<Self> {
        [Self::Totals, Self::Statistics, Self::Ranks, Self::Rows].get(usize::from(*message.first()?)).copied()
    }
}

/// Whether a step with this header evaluates the vector clauses of its query.
pub fn header_needs_vectors(header: &[u8]) -> bool {
    matches!(Round::of(header), Some(Round::Ranks | Round::Rows))
}

/// The distance beyond which a step with this header looks for no neighbours.
pub fn header_distance_max(header: &[u8]) -> f64 {
    Header::decode(header).map_or(f64::INFINITY, |header| header.distance_max)
}

/// What a partition is told beside the client's command.
pub(super) struct Header {
    pub round: Round,
    /// No row beyond this distance is among the nearest.
    pub distance_max: f64,
    pub statistics: Option<Statistics>,
    /// The last row before a deep page.
    pub after: Option<Row>,
}

impl Header {
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(32);
        out.push(self.round as u8);
        put_float(&mut out, self.distance_max);
        out.push(self.statistics.is_some().into());
        if let Some(statistics) = &self.statistics {
            put_statistics(&mut out, statistics);
        }
        if let Some(row) = &self.after {
            put_row(&mut out, row);
        }
        out
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let input = &mut ByteReader::new(bytes.get(1..)?);
        let header = Self {
            round: Round::of(bytes)?,
            distance_max: read_float(input).filter(|distance| !distance.is_nan())?,
            statistics: if input.byte()? == 0 { None } else { Some(read_statistics(input)?) },
            after: if input.is_empty() { None } else { Some(read_row(input)?) },
        };
        input.is_empty().then_some(header)
    }
}

pub(super) fn put_float(out: &mut Vec<u8>, number: f64) {
    out.extend_from_slice(&number.to_le_bytes());
}

pub(super) fn read_float(input: &mut ByteReader<'_>) -> Option<f64> {
    input.u64().map(f64::from_bits)
}

/// A count so small that the sum over all partitions cannot overflow.
fn read_count(input: &mut ByteReader<'_>) -> Option<u64> {
    input.varint().filter(|count| *count < 1 << 48)
}

pub(super) fn put_value(out: &mut Vec<u8>, value: &Value) {
    match value {
        Value::Missing => out.push(0),
        Value::Null => out.push(1),
        Value::Number(number) => {
            out.push(2);
            put_float(out, *number);
        }
        Value::Text(text) => {
            out.push(3);
            put_bytes(out, text);
        }
    }
}

pub(super) fn read_value(input: &mut ByteReader<'_>) -> Option<Value> {
    match input.byte()? {
        0 => Some(Value::Missing),
        1 => Some(Value::Null),
        2 => read_float(input).map(Value::Number),
        3 => Some(Value::Text(input.bytes()?.to_vec())),
        _ => None,
    }
}

pub(super) fn put_row(out: &mut Vec<u8>, row: &Row) {
    put_bytes(out, &row.key);
    put_number(out, row.values.len() as u64);
    row.values.iter().for_each(|value| put_value(out, value));
}

pub(super) fn read_row(input: &mut ByteReader<'_>) -> Option<Row> {
    let (key, width) = (input.bytes()?.to_vec(), u16::try_from(input.length()?).ok()?);
    let mut values = Vec::with_capacity(width.into());
    for _ in 0..width {
        values.push(read_value(input)?);
    }
    Some(Row { key, values, unread: None })
}

pub(super) fn put_statistics(out: &mut Vec<u8>, statistics: &Statistics) {
    let head = [statistics.documents, statistics.length, statistics.frequencies.len() as u64];
    head.iter().chain(&statistics.frequencies).for_each(|count| put_number(out, *count));
}

pub(super) fn read_statistics(input: &mut ByteReader<'_>) -> Option<Statistics> {
    Some(Statistics { documents: read_count(input)?, length: read_count(input)?, frequencies: input.list(read_count)? })
}

pub(super) fn put_totals(out: &mut Vec<u8>, totals: &Totals) {
    let Totals { documents, failures, terms, records, bytes, vector_bytes, backlog, last_failure } = totals;
    for count in [documents, failures, terms, records, bytes, vector_bytes, backlog] {
        put_number(out, *count);
    }
    if let Some((key, reason)) = last_failure {
        put_bytes(out, key);
        put_bytes(out, reason.as_bytes());
    }
}

pub(super) fn read_totals(input: &mut ByteReader<'_>) -> Option<Totals> {
    Some(Totals {
        documents: read_count(input)?,
        failures: read_count(input)?,
        terms: read_count(input)?,
        records: read_count(input)?,
        bytes: read_count(input)?,
        vector_bytes: read_count(input)?,
        backlog: read_count(input)?,
        last_failure: match input.is_empty() {
            true => None,
            false => Some((input.bytes()?.to_vec(), str::from_utf8(input.bytes()?).ok()?.to_owned())),
        },
    })
}
