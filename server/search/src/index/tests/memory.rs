//! An index's memory is counted, is bounded for each vector, and returns when documents go.

use super::generator::blob;
use super::query;
use super::replica::{LRU, Replica};
use crate::index::{align_words, content_cost, usage};
use crate::schema::Totals;
use larder_base::search_catalog::CatalogChange;
use larder_keyspace::Deadline;
use larder_keyspace::collections::CollectionKind;
use larder_keyspace::collections::hash::HashMut;

fn totals(replica: &Replica) -> Totals {
    let mut sum = Totals::default();
    usage(&replica.keyspace).iter().for_each(|(_, totals)| sum.add(totals));
    sum
}

/// With all fields indexed.
fn filled() -> Replica {
    let mut replica = Replica::new(0, 1, 2_000);
    replica.fill();
    for record in replica.indexes.clone() {
        for _ in 0..30 {
            let query = query(&replica.random.search(), &record);
            replica.reader(&record).statistics(&query).unwrap();
        }
    }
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
        // The keys go before the index has seen to their invalidation.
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

#[test]
fn a_replica_without_queries_indexes_words_once_the_catalog_says_so_and_there_is_memory() {
    let mut replica = Replica::new(0, 3, 200);
    replica.fill();
    replica.drop_indexes();
    let record = replica.create(0, "SCHEMA padding TEXT");
    replica.settle();
    let earlier = replica.catalog.clone();
    assert_eq!(align_words(&mut replica.keyspace, &earlier, &[]), [0; 0]);
    replica.catalog.apply(u64::MAX, CatalogChange::IndexWords { id: record.id }).unwrap();
    align_words(&mut replica.keyspace, &replica.catalog, &[record.database]);
    replica.settle();
    assert_eq!(totals(&replica).terms, 0);
    align_words(&mut replica.keyspace, &replica.catalog, &[]);
    replica.settle();
    let Totals { terms, backlog, .. } = totals(&replica);
    assert!(terms > 0 && backlog == 0, "{terms} terms, backlog {backlog}");
    assert!(align_words(&mut replica.keyspace, &earlier, &[]).contains(&record.id));
}

#[test]
fn content_is_expensive_while_a_large_document_is_likely_to_remain() {
    let mut replica = Replica::new(0, 1, 0);
    let record = replica.create(0, "SCHEMA t TAG");
    let mut store = |key: u8, bytes| {
        let hash = replica.keyspace.build(CollectionKind::Hash, |edit| _ = HashMut(edit).set(b"body", &vec![0; bytes]));
        replica.keyspace.store_collection(&[key], hash, Deadline::Clear, None);
        replica.settle();
        content_cost(&replica.keyspace, &record)
    };
    assert!((0..100).all(|key| store(key, 10) < 1000));
    store(0, 4 << 20);
    assert!((1..100).all(|key| store(key, 10) > 500_000));
    assert!((0..100).cycle().take(1000).any(|key| store(key, 10) < 1000));
}
