//! The commands of the search workload, and their replies.

use super::model::{Answer, COLORS, Filter, Form, PLACES, Query, Version, color, place};
use crate::process::Value;
use crate::simulation::extras::{Stream, Words};

/// Affinity rules take keys by their first character.
pub const CREATE: &str = "FT.CREATE idx PREFIX 4 e: h: p: w: SCHEMA tag TAG text TEXT place NUMERIC \
    vector VECTOR FLAT 6 TYPE UINT8 DIM 2 DISTANCE_METRIC L2";

pub fn words(text: &str) -> Words {
    text.split(' ').map(str::to_owned).collect()
}

/// Two letters are a vector of bytes.
fn vector(place: u64) -> String {
    format!("{}a", char::from(b'a' + place as u8))
}

/// The five fields of a document, with their values.
pub fn fields(version: Version) -> String {
    let (color, place) = (color(version), place(version));
    format!("version {version} tag {color} text {color} place {place} vector {}", vector(place))
}

pub fn draw_query(stream: &mut Stream) -> Query {
    let (color, center) = (color(stream.below(COLORS.len() as u64)), stream.below(PLACES));
    let nearest = Form::Nearest { center: stream.below(PLACES), count: 1 + stream.below(6) as usize };
    let forms = [Form::Documents, Form::Documents, Form::Keys, Form::Count, Form::AggregatedCount, nearest];
    let filter = match stream.below(7) {
        0 => Filter::Tag(color),
        1 => Filter::Word(color),
        2 => Filter::PlaceBelow(center + 1),
        3 => Filter::VectorRange { center, radius: stream.below(10) },
        _ => Filter::All,
    };
    Query { filter, form: forms[stream.below(6) as usize] }
}

pub fn search(Query { filter, form }: Query) -> Words {
    let (mut text, around) = match filter {
        Filter::All => ("*".into(), 0),
        Filter::Tag(color) => (format!("(@tag:{{{color}}})"), 0),
        Filter::Word(color) => (format!("(@text:{color})"), 0),
        Filter::PlaceBelow(end) => (format!("(@place:[0 ({end}])"), 0),
        Filter::VectorRange { center, radius } => {
            (format!("(@vector:[VECTOR_RANGE {} $around])", radius * radius), center)
        }
    };
    let (name, options, near) = match form {
        Form::Documents => ("FT.SEARCH", "RETURN 1 version LIMIT 0 100", 0),
        Form::Keys => ("FT.SEARCH", "NOCONTENT LIMIT 0 100", 0),
        Form::Count => ("FT.SEARCH", "LIMIT 0 0", 0),
        Form::AggregatedCount => ("FT.AGGREGATE", "GROUPBY 0 REDUCE COUNT 0 AS count", 0),
        Form::Nearest { center, count } => {
            text = format!("{text}=>[KNN {count} @vector $near AS distance]");
            ("FT.SEARCH", "RETURN 1 version SORTBY distance", center)
        }
    };
    let options = format!("{options} PARAMS 4 around {} near {} DIALECT 2", vector(around), vector(near));
    [vec![name.into(), "idx".into(), text], words(&options)].concat()
}

/// `None` for an error.
pub fn answer(form: Form, reply: &Value) -> Option<Answer> {
    let (total, rest) = reply.elements().split_first()?;
    let number = |fields: &Value| fields.elements().last()?.text().parse::<u64>().ok();
    if form == Form::AggregatedCount {
        return Some(Answer { total: rest.first().and_then(number).unwrap_or(0) as usize, rows: Vec::new() });
    }
    let rows =
        rest.chunks(if form == Form::Keys { 1 } else { 2 }).map(|row| (row[0].text(), row.get(1).and_then(number)));
    Some(Answer { total: total.integer() as usize, rows: rows.collect() })
}
