//! Replies in RESP2 and RESP3.

use super::plan::Plan;
use super::row::{Row, Value};
use super::{Kind, Request};
use larder_base::byte_reader::ByteReader;
use larder_protocol::{ProtocolVersion, ReplyBuffer};

/// `cursor` is 0 after the last row.
pub(super) fn write_page(request: &Request, rows: &[Row], total: u64, cursor: u64, out: &mut ReplyBuffer) {
    if request.kind == Kind::TagValues {
        let tags = rows.first().map_or(&[][..], |row| row.get(0).list());
        out.set_header(tags.len());
        return tags.iter().for_each(|tag| write_value(tag, out));
    }
    if request.has_cursor() {
        out.array_header(2);
    }
    let write = if out.version() == ProtocolVersion::Resp3 { write_map } else { write_array };
    write(request, rows, i64::try_from(total).unwrap_or(i64::MAX), out);
    if request.has_cursor() {
        out.integer(cursor as i64);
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
        write_value(row.get(*column), out);
    }
    for (name, value) in others() {
        out.bulk(name);
        out.bulk(value);
    }
}

fn write_value(value: &Value, out: &mut ReplyBuffer) {
    match value {
        Value::Number(number) => out.bulk(format_number(*number).as_bytes()),
        Value::Text(text) => out.bulk(text),
        Value::List(values) => {
            out.array_header(values.len());
            values.iter().for_each(|value| write_value(value, out));
        }
        Value::Null | Value::Missing | Value::Deferred(_) => out.null(),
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
