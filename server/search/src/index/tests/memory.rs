//! An index's memory is counted, is bounded for each vector, and returns when documents go.

use super::generator::blob;
use super::model::{BODY, TITLE};
use super::replica::{LRU, Replica, meter};
use crate::index::{Inquiry, Preparation, Progress, SLICE, Sacrifice, shed, usage, words_bytes};
use crate::query::{Query, QueryOptions};
use crate::schema::{Schema, Totals};
use larder_base::search_catalog::{CatalogChange, IndexRecord};
use larder_keyspace::Deadline;
use larder_keyspace::collections::CollectionKind;
use larder_keyspace::collections::hash::HashMut;
use std::sync::Arc;

fn totals(replica: &Replica) -> Totals {
    let mut sum = Totals::default();
    usage(&replica.keyspace).iter().for_each(|(_, totals)| sum.add(totals));
    sum
}

/// A replica with documents, and with all fields indexed.
fn filled() -> Replica {
    let mut replica = Replica::new(0, 1, 2_000);
    replica.fill();
    replica.used = replica.indexes.iter().flat_map(|record| [(record.id, TITLE), (record.id, BODY)]).collect();
    replica.settle();
    replica.keyspace.select(replica.indexes[0].database);
    replica
}

#[test]
fn memory_returns_when_documents_go() {
    let ways: [fn(&mut Replica); 4] = [
        |it| it.keys.iter().for_each(|key| it.keyspace.set_string(key.as_bytes(), b"", Deadline::Clear, None)),
        |it| _ = it.keyspace.remove_victims(LRU, &mut |_| true),
        |it| {
            it.invalidate(b"");
            it.settle();
        },
        // The keys are removed before the index has processed their invalidation.
        |it| {
            it.invalidate(b"");
            it.keys.iter().for_each(|key| _ = it.keyspace.remove(key.as_bytes()));
        },
    ];
    for (way, remove) in ways.iter().enumerate() {
        let mut replica = filled();
        let full = totals(&replica);
        assert!(full.documents > 1_000 && full.failures > 0 && full.terms > 0);
        remove(&mut replica);
        let Totals { documents, failures, terms, records, bytes, vector_bytes, backlog, .. } = totals(&replica);
        assert_eq!([documents, failures, terms, records, vector_bytes, backlog], [0; 6], "way {way}");
        assert!(bytes < full.bytes / 50, "way {way}: {bytes} of {} bytes are left", full.bytes);
    }
}

#[test]
fn a_vector_of_384_dimensions_takes_at_most_550_bytes_which_are_counted() {
    const COUNT: usize = 8_300;
    let mut replica = Replica::new(0, 1, 0);
    for number in 0..COUNT {
        let vector = blob(&replica.random.vector(384));
        let hash = replica.keyspace.build(CollectionKind::Hash, |edit| _ = HashMut(edit).set(b"v", &vector));
        replica.keyspace.store_collection(format!("doc:{number}").as_bytes(), hash, Deadline::Clear, None);
    }
    let sizes = |replica: &mut Replica| {
        let mut victim_bytes = 0;
        replica.keyspace.victims_of(LRU, &mut |victim| {
            victim_bytes = victim.bytes;
            false
        });
        [
            replica.keyspace.measure() / COUNT,
            replica.keyspace.bytes_of(replica.keyspace.database()) / COUNT,
            victim_bytes,
        ]
    };
    let before = sizes(&mut replica);
    for algorithm in ["FLAT", "HNSW"] {
        replica.create(0, &format!("SCHEMA v VECTOR {algorithm} 6 TYPE FLOAT32 DIM 384 DISTANCE_METRIC COSINE"));
        replica.settle();
        assert_eq!(totals(&replica).documents, COUNT as u64);
        for (with, without) in sizes(&mut replica).into_iter().zip(before) {
            assert!((384..=550).contains(&(with - without)), "{algorithm}: {} bytes", with - without);
        }
        replica.drop_indexes();
        replica.settle();
        assert_eq!(sizes(&mut replica), before);
    }
}

const VECTOR: &str = "v VECTOR FLAT 6 TYPE UINT8 DIM 1 DISTANCE_METRIC L2";

/// Documents with a `short` text of one word, and a `long` one of twenty.
fn with_texts(schema: &str) -> (Replica, Arc<IndexRecord>) {
    let mut replica = Replica::new(0, 3, 0);
    for number in 0..6000 {
        let long = Vec::from_iter((0..20).map(|word| format!("w{}", number + 7 * word))).join(" ");
        let hash = replica.keyspace.build(CollectionKind::Hash, |edit| {
            HashMut(edit).set(b"short", format!("s{}", number % 10).as_bytes());
            HashMut(edit).set(b"long", long.as_bytes());
        });
        replica.keyspace.store_collection(format!("doc:{number}").as_bytes(), hash, Deadline::Clear, None);
    }
    let record = replica.create(0, schema);
    (replica, record)
}

fn parse(record: &IndexRecord, text: &str) -> Query {
    let options = QueryOptions {
        level: larder_base::feature_level::FeatureLevel::NEWEST,
        dialect: 2,
        parameters: &[],
        is_verbatim: false,
        is_in_order: false,
        slop: None,
        restrictions: &[],
    };
    Query::parse(text.as_bytes(), &Schema::of(record).unwrap(), options).unwrap()
}

fn inquiry<'a>(owner: &'a Arc<()>, query: &'a Query) -> Inquiry<'a> {
    Inquiry { owner, query, counts_words: false, statistics: None, distance_max: f64::INFINITY }
}

/// Counts the matches without releasing the lock, as a script does.
fn count(replica: &mut Replica, record: &IndexRecord, text: &str) -> crate::Result<u64> {
    let found = replica.reader(record, &meter(u64::MAX)).find(inquiry(&Arc::default(), &parse(record, text)), None)?;
    Ok(found.unwrap().matches)
}

fn indexed(replica: &Replica, record: &IndexRecord) -> [bool; 2] {
    [0, 1].map(|field| words_bytes(&replica.keyspace, record, field).is_some())
}

#[test]
fn beside_vectors_only_a_used_field_is_indexed_and_only_a_recorded_one_is_data() {
    let (mut replica, record) = with_texts(&format!("SCHEMA short TEXT long TEXT {VECTOR}"));
    replica.settle();
    let data = replica.keyspace.measure();
    assert_eq!((count(&mut replica, &record, "@short:s7"), indexed(&replica, &record)), (Ok(600), [false, false]));
    replica.used.insert((record.id, 0));
    replica.now += 60_000;
    replica.settle();
    let (bytes, _) = words_bytes(&replica.keyspace, &record, 0).unwrap();
    assert_eq!(
        (indexed(&replica, &record), replica.keyspace.measure(), replica.memory.readers()),
        ([true, false], data, 0)
    );
    assert!(replica.memory.words() > bytes);

    replica.used.clear();
    replica.settle();
    assert_eq!(replica.memory.words(), 0);
    replica.catalog.apply(u64::MAX, CatalogChange::IndexField { id: record.id, field: 0 }).unwrap();
    assert!(!replica.maintain(&[record.database]));
    replica.settle();
    assert_eq!((indexed(&replica, &record), replica.keyspace.measure()), ([true, false], data + bytes));
}

#[test]
fn without_vectors_all_fields_are_indexed_and_the_unused_give_way_first() {
    let (mut replica, record) = with_texts("SCHEMA short TEXT long TEXT");
    replica.used.insert((record.id, 0));
    replica.settle();
    assert_eq!((indexed(&replica, &record), totals(&replica).backlog), ([true, true], 0));
    let (data, all, memory) = (replica.keyspace.measure(), replica.memory.words(), Arc::clone(&replica.memory));
    replica.unused_bytes_max = all / 2;
    shed(&mut replica.keyspace, Sacrifice::UnusedFields, &|| memory.words() > all / 2);
    let left = memory.words();
    // What was dropped is not built again while it would not fit.
    replica.settle();
    assert!(all / 4 < left && left <= all / 2 && memory.words() == left, "{left} of {all} bytes");
    assert_eq!(
        (indexed(&replica, &record), replica.keyspace.measure(), totals(&replica).backlog),
        ([true, false], data, 0)
    );
    assert_eq!(count(&mut replica, &record, r#"@long:"w3000 w3007""#), Ok(19));
    replica.unused_bytes_max = 2 * all;
    replica.settle();
    assert_eq!(indexed(&replica, &record), [true, true]);
    drop(replica);
    assert_eq!((memory.words(), memory.readers()), (0, 0));
}

#[test]
fn a_scan_keeps_only_its_matches_and_is_refused_beyond_the_limit() {
    let (mut replica, record) = with_texts("SCHEMA short TEXT long TEXT");
    replica.memory.set_readers_max(400_000);
    for word in 3000..3050 {
        assert_eq!(count(&mut replica, &record, &format!("@long:w{word}")), Ok(20));
    }
    assert!(replica.memory.fits_readers(0));
    assert!(count(&mut replica, &record, "@long:w*").unwrap_err().0.starts_with("OOM the TEXT field `long`"));
    assert!(replica.memory.readers() < 500_000, "{} bytes", replica.memory.readers());
}

#[test]
fn while_a_field_is_built_one_search_scans_it_and_the_others_wait() {
    let (mut replica, record) = with_texts(&format!("SCHEMA short TEXT long TEXT {VECTOR}"));
    replica.settle();
    replica.used.insert((record.id, 1));
    replica.maintain(&[]);
    let searches = ["@long:w1", "@long:w2"].map(|text| (Arc::default(), parse(&record, text)));
    let step = |replica: &mut Replica, (owner, query): &(Arc<()>, Query)| {
        Preparation::default().step(&mut replica.reader(&record, &meter(SLICE)), Some(inquiry(owner, query))).unwrap()
    };
    assert_eq!(searches.each_ref().map(|it| step(&mut replica, it)), [Progress::Working, Progress::Waiting]);
    replica.settle();
    assert_eq!(searches.each_ref().map(|it| step(&mut replica, it)), [Progress::Ready; 2]);
}

#[test]
fn documents_count_before_they_are_indexed() {
    let (mut replica, record) = with_texts("SCHEMA short TAG long TEXT");
    let totals = (0..).find_map(|_| replica.reader(&record, &meter(SLICE)).totals().unwrap()).unwrap();
    assert!(totals.documents == 6000 && totals.backlog > 5000, "{totals:?}");
}
