use super::*;
use larder_protocol::{ProtocolVersion, ReplyBuffer};

pub(crate) fn parse(arguments: &str) -> crate::Result<Schema> {
    Schema::parse(&arguments.split(' ').map(str::as_bytes).collect::<Vec<_>>())
}

/// FT.INFO on one line, without the markers of strings.
fn info(arguments: &str, totals: &Totals, version: ProtocolVersion) -> String {
    let mut out = ReplyBuffer::new(version);
    write_info(b"i", &parse(arguments).unwrap(), totals, CursorCounts { of_index: 1, all: 2, capacity: 128 }, &mut out);
    let lines = str::from_utf8(out.as_slice()).unwrap().lines();
    let lines = lines.filter(|line| !matches!(line.as_bytes(), [b'$', b'0'..=b'9', ..]));
    lines.map(|line| line.trim_start_matches('+')).collect::<Vec<_>>().join(" ")
}

#[test]
fn definitions_are_reported_in_the_order_that_clients_expect() {
    for (arguments, resp2, resp3) in [
        (
            "ON HASH PREFIX 1 llmcache SCORE 1.0 SCHEMA prompt TEXT WEIGHT 1.0",
            "*6 key_type HASH prefixes *1 llmcache default_score 1 attributes *1 *8 identifier prompt",
            "%5 identifier prompt attribute prompt type TEXT WEIGHT ,1 flags *0 num_docs :0",
        ),
        (
            "on json schema $.tags[*] as tags tag separator | sortable casesensitive weight numeric",
            "*11 identifier $.tags[*] attribute tags type TAG SEPARATOR | CASESENSITIVE SORTABLE UNF *6 identifier weight",
            "SEPARATOR | flags *3 CASESENSITIVE SORTABLE UNF %4",
        ),
        (
            "SCHEMA v VECTOR HNSW 12 TYPE float16 DIM 3 DISTANCE_METRIC IP M 8 EF_RUNTIME 20 EPSILON 0.5 INDEXMISSING",
            "type VECTOR algorithm HNSW data_type FLOAT16 dim :3 distance_metric IP M :8 ef_construction :200",
            "epsilon ,0.5 ef_runtime :20 flags *1 INDEXMISSING",
        ),
        ("LANGUAGE english STOPWORDS 0 SCHEMA n TAG n AS n_fts TEXT", "stopwords_list *0", "percent_indexed ,1"),
        (
            "NOOFFSETS nofreqs SCHEMA n TEXT",
            "index_options *3 NOFREQS NOOFFSETS NOHL",
            "index_capacity :128 index_total :1",
        ),
    ] {
        for (version, expected) in [(ProtocolVersion::Resp2, resp2), (ProtocolVersion::Resp3, resp3)] {
            let reply = info(arguments, &Totals::default(), version);
            assert!(reply.contains(expected), "{reply}");
        }
    }
}

#[test]
fn entries_are_where_node_redis_4_reads_them() {
    let mut out = ReplyBuffer::new(ProtocolVersion::Resp2);
    write_info(
        b"i",
        &parse("STOPWORDS 0 SCHEMA t TAG").unwrap(),
        &Totals::default(),
        CursorCounts::default(),
        &mut out,
    );
    let elements = Vec::from_iter(larder_protocol::scan::elements(out.as_slice()).unwrap().map(Result::unwrap));
    for (value_at, name) in
        [(9, "num_docs"), (41, "indexing"), (45, "gc_stats"), (47, "cursor_stats"), (49, "stopwords_list")]
    {
        assert_eq!(elements[value_at - 1], format!("+{name}\r\n").as_bytes());
    }
}

#[test]
fn progress_and_failures_are_summed() {
    let mut totals = Totals { failures: 1, last_failure: Some((b"k".into(), "why".into())), ..Totals::default() };
    totals.add(&Totals { documents: 4, backlog: 3, ..Totals::default() });
    let reply = info("SCHEMA t TAG", &totals, ProtocolVersion::Resp2);
    assert!(reply.contains("hash_indexing_failures :1 indexing :1 percent_indexed 0.25"), "{reply}");
    assert!(reply.ends_with("last indexing error why last indexing error key k"), "{reply}");
}

#[test]
fn bad_definitions_are_refused_by_name() {
    let wide = |fields| (0..fields).fold("SCHEMA".to_owned(), |text, number| format!("{text} f{number} TAG"));
    assert!(parse(&wide(256)).is_ok());
    for (arguments, expected) in [
        (wide(257).as_str(), "256 fields"),
        ("ON HASH", "at least one field"),
        ("FILTER @a>1 SCHEMA a TAG", "FILTER is not supported"),
        ("SKIPINITIALSCAN SCHEMA a TAG", "SKIPINITIALSCAN is not supported"),
        ("LANGUAGE german SCHEMA a TEXT", "LANGUAGE GERMAN is not supported"),
        ("PREFIX 18446744073709551615 a", "for PREFIX"),
        ("PREFIX 2 d: SCHEMA a TEXT", "PREFIX: expected a count lower than 2"),
        ("SCHEMA v VECTOR FLAT 4 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2", "count of 4"),
        ("SCHEMA v VECTOR FLAT 3 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2", "count of 3"),
        ("SCORE 2 SCHEMA a TAG", "for SCORE"),
        ("SCHEMA a GEOSHAPE", "GEOSHAPE is not supported"),
        ("SCHEMA a TEXT PHONETIC dm:en", "PHONETIC is not supported"),
        ("SCHEMA a TEXT WEIGHT inf", "for WEIGHT"),
        ("SCHEMA a TAG NOSTEM", "`NOSTEM`"),
        ("SCHEMA a TAG SEPARATOR ab", "a single character"),
        ("SCHEMA a\r\n TAG a\r\n TEXT", "Duplicate field in schema - a??"),
        ("ON JSON SCHEMA $[ TAG", "Invalid JSONPath"),
        ("SCHEMA v VECTOR SVS-VAMANA 0", "SVS-VAMANA is not supported"),
        ("SCHEMA v VECTOR FLAT 2 M 4", "M for FLAT is not supported"),
        ("SCHEMA v VECTOR FLAT 2 DIM 32769", "from 1 to 32768"),
        ("SCHEMA v VECTOR FLAT 2 DIM 4", "TYPE, DIM and DISTANCE_METRIC"),
    ] {
        let error = parse(arguments).err().expect(arguments).0;
        assert!(error.contains(expected), "{arguments}: {error}");
    }
}
