//! The encoding of what the client's node and the partitions tell each other. Headers and answers begin with their
//! round.

use super::row::{Row, Value};
use crate::index::Statistics;
use crate::schema::Totals;
use larder_base::byte_reader::ByteReader;
use larder_base::varint::{put_bytes, put_number};
use siphasher::sip::SipHasher13;
use std::hash::Hasher;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Round {
    /// For FT.INFO.
    Totals = 0,
    /// Counts words, for scores.
    Statistics = 1,
    /// Collects rows without their content, to find where a deep page begins.
    Ranks = 2,
    Rows = 3,
    /// Fetches the content of some rows of a cursor.
    Content = 4,
}

impl Round {
    pub fn of(message: &[u8]) -> Option<Self> {
        [Self::Totals, Self::Statistics, Self::Ranks, Self::Rows, Self::Content]
            .get(usize::from(*message.first()?))
            .copied()
    }
}

/// The flags of a header.
const HAS_STATISTICS: u8 = 1;
const HAS_CURSOR: u8 = 2;
/// The tag of a value that is a list.
const LIST: u8 = 4;

/// The cursor for which partitions keep content.
#[derive(Clone, Copy)]
pub(super) struct CursorLease {
    pub id: u64,
    /// How long to keep the content, unless a later step renews it.
    pub keep_ms: u64,
}

/// What a partition is told beside the client's command.
pub(super) struct Header {
    pub round: Round,
    /// No row beyond this distance is among the nearest.
    pub distance_max: f64,
    pub statistics: Option<Statistics>,
    pub cursor: Option<CursorLease>,
    /// For [`Round::Content`]: keys, each with the digest of the content that is wanted.
    pub wanted: Vec<(Vec<u8>, u64)>,
    /// The last row before a deep page.
    pub after: Option<Row>,
}

impl Header {
    pub fn new(round: Round, cursor: Option<CursorLease>) -> Self {
        Self { round, distance_max: f64::INFINITY, statistics: None, cursor, wanted: Vec::new(), after: None }
    }

    /// Leaves out the wanted keys that `asks_for` rejects.
    pub fn encode(&self, asks_for: &dyn Fn(&[u8]) -> bool) -> Vec<u8> {
        let mut out = Vec::with_capacity(32);
        out.push(self.round as u8);
        put_float(&mut out, self.distance_max);
        out.push(self.statistics.as_ref().map_or(0, |_| HAS_STATISTICS) | self.cursor.map_or(0, |_| HAS_CURSOR));
        if let Some(statistics) = &self.statistics {
            put_statistics(&mut out, statistics);
        }
        if let Some(CursorLease { id, keep_ms }) = self.cursor {
            let wanted = Vec::from_iter(self.wanted.iter().filter(|(key, _)| asks_for(key)));
            [id, keep_ms, wanted.len() as u64].into_iter().for_each(|number| put_number(&mut out, number));
            for (key, digest) in wanted {
                put_bytes(&mut out, key);
                out.extend_from_slice(&digest.to_le_bytes());
            }
        }
        if let Some(row) = &self.after {
            put_row(&mut out, row);
        }
        out
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (input, mut header) = (&mut ByteReader::new(bytes.get(1..)?), Self::new(Round::of(bytes)?, None));
        header.distance_max = read_float(input).filter(|distance| !distance.is_nan())?;
        let flags = input.byte()?;
        if flags & HAS_STATISTICS != 0 {
            header.statistics = Some(read_statistics(input)?);
        }
        if flags & HAS_CURSOR != 0 {
            header.cursor = Some(CursorLease { id: input.varint()?, keep_ms: input.varint()? });
            header.wanted = input.list(|input| Some((input.bytes()?.to_vec(), input.u64()?)))?;
        }
        if !input.is_empty() {
            header.after = Some(read_row(input)?);
        }
        input.is_empty().then_some(header)
    }
}

/// Identifies the content of a row. It is the same on all nodes.
pub(super) fn digest(values: &[Value]) -> u64 {
    let (mut hasher, mut encoded) = (SipHasher13::new(), Vec::new());
    values.iter().for_each(|value| put_value(&mut encoded, value));
    hasher.write(&encoded);
    hasher.finish()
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
        Value::List(values) => put_list(out, values.iter()),
        Value::Deferred(digest) => {
            out.push(5);
            out.extend_from_slice(&digest.to_le_bytes());
        }
    }
}

pub(super) fn put_list<'a>(out: &mut Vec<u8>, values: impl ExactSizeIterator<Item = &'a Value>) {
    out.push(LIST);
    put_number(out, values.len() as u64);
    values.for_each(|value| put_value(out, value));
}

pub(super) fn read_value(input: &mut ByteReader<'_>) -> Option<Value> {
    if input.rest().first() != Some(&LIST) {
        return read_single(input);
    }
    input.byte()?;
    Some(Value::List(input.list(read_single)?))
}

fn read_single(input: &mut ByteReader<'_>) -> Option<Value> {
    match input.byte()? {
        0 => Some(Value::Missing),
        1 => Some(Value::Null),
        2 => read_float(input).map(Value::Number),
        3 => Some(Value::Text(input.bytes()?.to_vec())),
        5 => input.u64().map(Value::Deferred),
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
    Some(Row { key, values, snapshot: 0 })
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
