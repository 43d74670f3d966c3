//! Replies in RESP2 and RESP3, at once or through a cursor.

use super::plan::Plan;
use super::row::{Budget, Row, Value};
use super::{Kind, Request};
use crate::Result;
use bytes::Bytes;
use larder_base::byte_reader::ByteReader;
use larder_protocol::{ProtocolVersion, ReplyBuffer};
use std::sync::Arc;
use std::time::Duration;

#[derive(Default)]
pub struct Finished {
    /// The keys of the rows in the reply.
    pub used: Vec<Bytes>,
    /// Set if rows remain.
    pub cursor: Option<Cursor>,
}

/// The final rows that the client has not read yet.
pub struct Cursor {
    request: Arc<Request>,
    rows: std::vec::IntoIter<Row>,
    total: u64,
    bytes: usize,
}

impl Cursor {
    /// Fails if the reply with all rows would be too large. It repeats each name in each row.
    pub(super) fn new(request: Arc<Request>, mut rows: Vec<Row>, total: u64, bytes_max: usize) -> Result<Self> {
        let (plan, mut reply, mut bytes) = (&request.plan, Budget::new(bytes_max), size_of::<Request>());
        for row in &rows {
            let named: usize = plan.outputs.iter().map(|(name, column)| name.len() + row.get(*column).bytes()).sum();
            reply.take(row.key.len() + named + plan.everything.map_or(0, |column| row.get(column).bytes()))?;
            bytes += row.bytes();
        }
        if request.has_cursor() {
            rows.shrink_to_fit();
        }
        Ok(Self { request, rows: rows.into_iter(), total, bytes })
    }

    /// The memory that it holds.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// How long it is kept without a read.
    pub fn idle_limit(&self) -> Duration {
        self.request.cursor.map_or(Duration::ZERO, |cursor| cursor.idle_limit)
    }

    /// Writes the next rows: by default, as many as WITHCURSOR has asked for.
    pub fn read(mut self, count: Option<usize>, id: u64, out: &mut ReplyBuffer) -> Finished {
        let request = &*self.request;
        let count = count.filter(|count| *count > 0).or(request.cursor.map(|cursor| cursor.count));
        let count = count.unwrap_or(usize::MAX).min(self.rows.len());
        let has_more = count < self.rows.len();
        if request.has_cursor() {
            out.array_header(2);
        }
        let write = if out.version() == ProtocolVersion::Resp3 { write_map } else { write_array };
        write(request, &self.rows.as_slice()[..count], i64::try_from(self.total).unwrap_or(i64::MAX), out);
        if request.has_cursor() {
            out.integer(if has_more { id as i64 } else { 0 });
        }
        let mut used = Vec::new();
        for row in self.rows.by_ref().take(count) {
            self.bytes -= row.bytes() - size_of::<Row>();
            if !request.plan.is_grouped {
                used.push(row.key.into());
            }
        }
        Finished { used, cursor: has_more.then_some(self) }
    }
}

/// How many of key, score and content a row has in the reply.
fn parts(request: &Request) -> usize {
    usize::from(request.kind == Kind::Search)
        + usize::from(request.plan.score.is_some())
        + usize::from(!request.omits_content)
}

fn write_array(request: &Request, rows: &[Row], total: i64, out: &mut ReplyBuffer) {
    out.array_header(1 + rows.len() * parts(request));
    out.integer(total);
    rows.iter().for_each(|row| write_row(request, row, |_, _| {}, out));
}

fn write_map(request: &Request, rows: &[Row], total: i64, out: &mut ReplyBuffer) {
    out.map_header(5);
    out.simple("attributes");
    out.array_header(0);
    out.simple("format");
    out.simple("STRING");
    out.simple("results");
    out.array_header(rows.len());
    for row in rows {
        out.map_header(parts(request) + 1);
        write_row(request, row, ReplyBuffer::simple, out);
        out.simple("values");
        out.array_header(0);
    }
    out.simple("total_results");
    out.integer(total);
    out.simple("warning");
    out.array_header(0);
}

fn write_row(request: &Request, row: &Row, label: fn(&mut ReplyBuffer, &str), out: &mut ReplyBuffer) {
    if request.kind == Kind::Search {
        label(out, "id");
        out.bulk(&row.key);
    }
    if let Some(column) = request.plan.score {
        label(out, "score");
        out.double(row.get(column).number().unwrap_or(0.0));
    }
    if !request.omits_content {
        label(out, "extra_attributes");
        write_content(&request.plan, row, out);
    }
}

fn write_content(plan: &Plan, row: &Row, out: &mut ReplyBuffer) {
    let named = || plan.outputs.iter().filter(|(_, column)| !matches!(row.get(*column), Value::Missing));
    let others = || {
        let mut input = ByteReader::new(plan.everything.map_or(&[], |column| row.get(column).text()));
        std::iter::from_fn(move || input.bytes().zip(input.bytes())).filter(|pair| named().all(|it| it.0 != pair.0))
    };
    out.map_header(named().count() + others().count());
    for (name, column) in named() {
        out.bulk(name);
        match row.get(*column) {
            Value::Number(number) => out.bulk(format_number(*number).as_bytes()),
            Value::Text(text) => out.bulk(text),
            Value::Null | Value::Missing => out.null(),
        }
    }
    for (name, value) in others() {
        out.bulk(name);
        out.bulk(value);
    }
}

/// An integer of 64 bits with all its digits, and any other number as C's `%.12g`.
fn format_number(number: f64) -> String {
    if number.fract() == 0.0 && number.abs() < i64::MAX as f64 {
        return (number as i64).to_string();
    }
    let scientific = format!("{number:.11e}");
    let Some((digits, exponent)) = scientific.split_once('e') else { return scientific.to_ascii_lowercase() };
    let trim = |digits: &str| digits.trim_end_matches('0').trim_end_matches('.').to_owned();
    match exponent.parse::<i32>().unwrap_or(0) {
        11 => format!("{number:.0}"),
        exponent @ -4..11 => trim(&format!("{number:.*}", (11 - exponent) as usize)),
        exponent => format!("{}e{exponent:+03}", trim(digits)),
    }
}
