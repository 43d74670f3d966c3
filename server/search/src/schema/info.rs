//! The reply to FT.INFO. Clients read it by position, so its order is that of Redis Stack 6.2, with newer entries last.

use super::{ALGORITHMS, ELEMENT_TYPES, Field, FieldKind, KEY_TYPES, KeyType, METRICS, Schema, name_of};
use crate::vector::Algorithm;
use larder_protocol::{ProtocolVersion, ReplyBuffer};

/// The size and state of an index, or of a part of it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Totals {
    pub documents: u64,
    /// The documents that are left out because of a malformed value.
    pub failures: u64,
    pub terms: u64,
    pub records: u64,
    /// All of its memory, including `vector_bytes`.
    pub bytes: u64,
    pub vector_bytes: u64,
    /// The keys that wait to be indexed.
    pub backlog: u64,
    /// A key that was left out, and the reason.
    pub last_failure: Option<(Vec<u8>, String)>,
}

impl Totals {
    pub fn add(&mut self, other: &Self) {
        self.documents += other.documents;
        self.failures += other.failures;
        self.terms += other.terms;
        self.records += other.records;
        self.bytes += other.bytes;
        self.vector_bytes += other.vector_bytes;
        self.backlog += other.backlog;
        // The result must not depend on the order in which partitions answer.
        if other.last_failure > self.last_failure {
            self.last_failure.clone_from(&other.last_failure);
        }
    }
}

/// The cursors at the node that replies.
#[derive(Debug, Clone, Copy, Default)]
pub struct CursorCounts {
    pub of_index: u64,
    pub all: u64,
    pub capacity: u64,
}

/// The statistics of Redis's garbage collector. Here, removing a document frees its entries.
const GC_STATISTICS: [&str; 7] = [
    "bytes_collected",
    "total_ms_run",
    "total_cycles",
    "average_cycle_time_ms",
    "last_run_time_ms",
    "gc_numeric_trees_missed",
    "gc_blocks_denied",
];

enum Info<'a> {
    Name(&'static str),
    Bytes(&'a [u8]),
    Count(u64),
    Double(f64),
    List(Vec<Self>),
    Map(Vec<(&'static str, Self)>),
}

impl<'a> Info<'a> {
    fn strings(strings: &'a [Vec<u8>]) -> Self {
        Self::List(strings.iter().map(|it| Self::Bytes(it)).collect())
    }

    fn ratio(dividend: u64, divisor: u64) -> Self {
        Self::Double(if divisor == 0 { 0.0 } else { dividend as f64 / divisor as f64 })
    }

    fn write(&self, out: &mut ReplyBuffer) {
        match self {
            Self::Name(name) => out.simple(name),
            Self::Bytes(bytes) => out.bulk(bytes),
            Self::Count(count) => out.integer(*count as i64),
            Self::Double(number) => out.double(*number),
            Self::List(items) => {
                out.array_header(items.len());
                items.iter().for_each(|item| item.write(out));
            }
            Self::Map(entries) => {
                out.map_header(entries.len());
                for (name, value) in entries {
                    out.simple(name);
                    value.write(out);
                }
            }
        }
    }
}

pub fn write_info(name: &[u8], schema: &Schema, totals: &Totals, cursors: CursorCounts, out: &mut ReplyBuffer) {
    let definition = vec![
        ("key_type", Info::Name(name_of(KEY_TYPES, schema.key_type))),
        ("prefixes", Info::strings(&schema.prefixes)),
        ("default_score", Info::Double(schema.score)),
    ];
    let (key, reason) = totals.last_failure.as_ref().map_or((&b"N/A"[..], "N/A"), |it| (&it.0, &it.1));
    let errors = vec![
        ("indexing failures", Info::Count(totals.failures)),
        ("last indexing error", Info::Bytes(reason.as_bytes())),
        ("last indexing error key", Info::Bytes(key)),
    ];
    let (is_building, other_bytes) = (totals.backlog > 0, totals.bytes.saturating_sub(totals.vector_bytes));
    let progress = Info::ratio(totals.documents.saturating_sub(totals.backlog), totals.documents);
    let cursors = vec![
        ("global_idle", Info::Count(cursors.all)),
        ("global_total", Info::Count(cursors.all)),
        ("index_capacity", Info::Count(cursors.capacity)),
        ("index_total", Info::Count(cursors.of_index)),
    ];
    let attributes = schema.fields.iter().map(|field| attribute(field, schema.key_type, out.version()));
    let mut entries = vec![
        ("index_name", Info::Bytes(name)),
        ("index_options", Info::List(schema.hints.iter().map(|hint| Info::Name(hint)).collect())),
        ("index_definition", Info::Map(definition)),
        ("attributes", Info::List(attributes.collect())),
        ("num_docs", Info::Count(totals.documents)),
        ("max_doc_id", Info::Count(totals.documents)),
        ("num_terms", Info::Count(totals.terms)),
        ("num_records", Info::Count(totals.records)),
        ("inverted_sz_mb", Info::ratio(other_bytes, 1 << 20)),
        ("vector_index_sz_mb", Info::ratio(totals.vector_bytes, 1 << 20)),
        // An index has none of these structures. All its memory apart from vectors is in `inverted_sz_mb`.
        ("total_inverted_index_blocks", Info::Count(0)),
        ("offset_vectors_sz_mb", Info::Double(0.0)),
        ("doc_table_size_mb", Info::Double(0.0)),
        ("sortable_values_size_mb", Info::Double(0.0)),
        ("key_table_size_mb", Info::Double(0.0)),
        ("records_per_doc_avg", Info::ratio(totals.records, totals.documents)),
        ("bytes_per_record_avg", Info::ratio(other_bytes, totals.records)),
        ("offsets_per_term_avg", Info::Double(0.0)),
        ("offset_bits_per_record_avg", Info::Double(0.0)),
        ("hash_indexing_failures", Info::Count(totals.failures)),
        ("indexing", Info::Count(is_building.into())),
        ("percent_indexed", if is_building { progress } else { Info::Double(1.0) }),
        ("gc_stats", Info::Map(GC_STATISTICS.into_iter().map(|name| (name, Info::Double(0.0))).collect())),
        ("cursor_stats", Info::Map(cursors)),
    ];
    entries.extend(schema.stop_words.custom().map(|words| ("stopwords_list", Info::strings(words))));
    entries.push(("total_index_memory_sz_mb", Info::ratio(totals.bytes, 1 << 20)));
    entries.push(("Index Errors", Info::Map(errors)));
    Info::Map(entries).write(out);
}

fn attribute(field: &Field, key_type: KeyType, version: ProtocolVersion) -> Info<'_> {
    let mut entries = vec![
        ("identifier", Info::Bytes(&field.selector.text)),
        ("attribute", Info::Bytes(&field.name)),
        ("type", Info::Name(field.kind.name())),
    ];
    match &field.kind {
        FieldKind::Tag { separator, .. } => entries.push(("SEPARATOR", Info::Bytes(separator.as_slice()))),
        FieldKind::Text { weight, .. } => entries.push(("WEIGHT", Info::Double(*weight))),
        FieldKind::Numeric | FieldKind::Geo => {}
        FieldKind::Vector(spec) => {
            entries.push(("algorithm", Info::Name(name_of(ALGORITHMS, spec.algorithm))));
            entries.push(("data_type", Info::Name(name_of(ELEMENT_TYPES, spec.element))));
            entries.push(("dim", Info::Count(spec.dimensions as u64)));
            entries.push(("distance_metric", Info::Name(name_of(METRICS, spec.metric))));
            for &(name, value) in &spec.tuning {
                entries.push((name, if name == "epsilon" { Info::Double(value) } else { Info::Count(value as u64) }));
            }
            if spec.algorithm == Algorithm::Hnsw {
                entries.push(("ef_runtime", Info::Count(spec.ef_runtime as u64)));
            }
        }
    }
    let sorts_as_stored = key_type == KeyType::Json || field.kind == FieldKind::Numeric;
    let flags = [
        ("CASESENSITIVE", matches!(field.kind, FieldKind::Tag { is_case_sensitive: true, .. })),
        ("SORTABLE", field.is_sortable),
        ("UNF", field.is_unnormalized || field.is_sortable && sorts_as_stored),
        ("NOSTEM", matches!(field.kind, FieldKind::Text { stems: false, .. })),
        ("NOINDEX", !field.is_indexed),
        ("WITHSUFFIXTRIE", field.has_suffix_trie),
        ("INDEXEMPTY", field.indexes_empty),
        ("INDEXMISSING", field.indexes_missing),
    ];
    let flags = flags.into_iter().filter(|it| it.1).map(|it| Info::Name(it.0));
    if version == ProtocolVersion::Resp2 {
        return Info::List(entries.into_iter().flat_map(|it| [Info::Name(it.0), it.1]).chain(flags).collect());
    }
    entries.push(("flags", Info::List(flags.collect())));
    Info::Map(entries)
}
