//! Search schemas and queries: each is refused with one short line, or the query names only indexed fields of the right
//! kind, and can be matched against any text. The input has three lines: a query, a document, and optionally the
//! arguments of FT.CREATE.

use larder_search::document::Document;
use larder_search::query::{Filter, Query, QueryOptions};
use larder_search::schema::Schema;

const SCHEMA: &[u8] = b"ON JSON SCHEMA p TEXT q TEXT INDEXEMPTY t TAG INDEXMISSING n NUMERIC g GEO x TEXT NOINDEX \
    v VECTOR HNSW 6 TYPE FLOAT16 DIM 2 DISTANCE_METRIC COSINE";

pub(super) fn run(input: &[u8]) {
    let mut lines = input.splitn(3, |&byte| byte == b'\n');
    let (query, text) = (lines.next().unwrap_or_default(), lines.next().unwrap_or_default());
    let arguments: Vec<_> = lines.next().unwrap_or(SCHEMA).split(|&byte| byte == b' ').collect();
    let Ok(schema) = Schema::parse(&arguments).map_err(check_error) else { return };
    let json = larder_json::Parsed::new(text);
    for field in &schema.fields {
        field.terms(text, &schema.stop_words, &mut |term| assert!(field.indexes_empty || !term.is_empty()));
        if let Ok(json) = &json {
            _ = Document::Json(json.value()).values(field);
        }
    }
    for dialect in [1, 2] {
        let options = QueryOptions {
            level: larder_base::feature_level::FeatureLevel::NEWEST,
            dialect,
            parameters: &[(b"v", b"abcd"), (b"k", b"3"), (b"text", text)],
            is_verbatim: input.len().is_multiple_of(2),
            is_in_order: input.len().is_multiple_of(3),
            slop: input.len().is_multiple_of(5).then_some(1),
            restrictions: &[],
        };
        let Ok(query) = Query::parse(query, &schema, options).map_err(check_error) else { continue };
        query.vectors.iter().for_each(|clause| check_fields(&schema, &[clause.field], "VECTOR"));
        check(&query.filter, &query, &schema, text);
    }
}

fn check_error(error: larder_search::Error) {
    assert!(error.0.len() <= 512 && !error.0.contains(['\r', '\n']), "{error:?}");
}

fn check_fields(schema: &Schema, fields: &[usize], kind: &str) {
    assert!(fields.iter().all(|&field| schema.fields[field].is_indexed && schema.fields[field].kind.name() == kind));
}

fn check(filter: &Filter, query: &Query, schema: &Schema, text: &[u8]) {
    match filter {
        Filter::All => {}
        Filter::And(operands) | Filter::Or(operands) => operands.iter().for_each(|it| check(it, query, schema, text)),
        Filter::Not(inner) | Filter::Optional(inner) | Filter::Weighted(_, inner) => check(inner, query, schema, text),
        Filter::Word { fields, pattern } => {
            check_fields(schema, fields, "TEXT");
            assert!(pattern.matches(text, true) || !pattern.matches(text, false));
        }
        Filter::Phrase { fields, phrase } => {
            check_fields(schema, fields, "TEXT");
            let occurs = |stems| {
                let words = larder_search::text::words(text, &schema.stop_words).enumerate();
                phrase.occurs_among(words, |place, word| phrase.words[place].iter().any(|it| it.matches(word, stems)))
            };
            assert!(occurs(true) || !occurs(false));
        }
        Filter::Tag { field, .. } => check_fields(schema, &[*field], "TAG"),
        Filter::Numeric { field, .. } => check_fields(schema, &[*field], "NUMERIC"),
        Filter::Geo { field, .. } => check_fields(schema, &[*field], "GEO"),
        Filter::Missing(field) => assert!(schema.fields[*field].indexes_missing),
        Filter::VectorRange(clause) => assert!(*clause < query.vectors.len() && query.nearest != Some(*clause)),
    }
}
