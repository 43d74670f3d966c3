//! Searches agree with a naive model, whatever happens to the keyspace before and during their preparation.

mod generator;
mod memory;
mod model;
mod replica;

use super::{Preparation, Progress, Reader, cost};
use crate::Error;
use crate::query::{Filter, Query, VectorClause};
use crate::schema::{FieldKind, Schema};
use crate::vector::Probe;
use larder_base::search_catalog::IndexRecord;
use model::{Hit, PRICE, Search, VECTOR};
use replica::Replica;
use std::ops::Range;
use std::sync::Arc;

/// How often the runs have met what they are meant to test.
#[derive(Debug, Default)]
struct Coverage {
    hits: usize,
    scans: usize,
    builds: usize,
    compressed: usize,
}

fn query(search: &Search, record: &IndexRecord) -> Arc<Query> {
    let schema = Schema::of(record).unwrap();
    let FieldKind::Vector(spec) = &schema.fields[VECTOR].kind else { unreachable!("it is a vector field") };
    let probes = search.vectors.iter().map(|(vector, goal)| Probe::new(spec, &generator::blob(vector), *goal).unwrap());
    let vectors = probes.map(|probe| VectorClause { field: VECTOR, probe: probe.into(), alias: None }).collect();
    Arc::new(Query {
        filter: search.filter.clone(),
        vectors,
        nearest: search.nearest().map(|_| search.vectors.len() - 1),
    })
}

/// Runs a preparation with changes between its slices, and sometimes abandons it.
fn prepare(replica: &mut Replica, preparation: &mut Preparation, coverage: &mut Coverage) {
    while !replica.random.one_in(20) {
        let progress = preparation.step(&mut replica.keyspace, replica.now);
        (0..replica.random.below(6)).for_each(|_| replica.change());
        match progress {
            Progress::Ready => return,
            Progress::Indexing => {}
            Progress::Building => coverage.builds += 1,
            Progress::Scanning => {
                coverage.scans += 1;
                while !preparation.scan() {
                    replica.change();
                }
            }
        }
    }
}

fn compare(replica: &mut Replica, record: &IndexRecord, search: &Search, query: &Query, context: &str) -> usize {
    let owns: &dyn Fn(&[u8]) -> bool = &|key| key[key.len() - 1] < b'7';
    let (owns, mut rows) = (replica.random.one_in(4).then_some(owns), replica.rows(record));
    rows.retain(|key, _| owns.is_none_or(|owns| owns(key.as_bytes())));
    let ((statistics, expected), mut found) = (search.run(&rows), Vec::new());
    assert!(rows.is_empty() || cost(&replica.keyspace, record, Some(query), 1) > 0, "{context}");
    let mut reader = Reader { owns, ..replica.reader(record) };
    let result = reader.matches(query, Some(&statistics), search.distance_max, &mut |matches| {
        for no in matches.documents() {
            assert!(matches.document(no, &mut Vec::new()).is_some(), "{context}");
            found.push(Hit {
                key: matches.key(no).escape_ascii().to_string(),
                distance: query.nearest.and_then(|clause| matches.distance(clause, no)),
                price: matches.number(PRICE, no),
                score: matches.score(no),
            });
        }
        Ok(())
    });
    result.unwrap();
    search.rank(&mut found);
    let exact = |hits: &[Hit]| Vec::from_iter(hits.iter().map(|hit| (hit.key.clone(), hit.distance, hit.price)));
    assert_eq!(exact(&found), exact(&expected), "{context}");
    for (found, expected) in found.iter().zip(&expected) {
        assert!((found.score - expected.score).abs() < 1e-9, "{found:?} is not {expected:?}: {context}");
    }
    if !statistics.frequencies.is_empty() && !rows.is_empty() {
        assert_eq!(reader.statistics(query).unwrap(), statistics, "{context}");
    }
    let totals = reader.totals().unwrap();
    assert_eq!((totals.documents, totals.backlog), (statistics.documents, 0), "{context}");
    found.len()
}

fn run(seeds: Range<u64>, regions: u16) {
    let mut coverage = Coverage::default();
    for seed in seeds {
        let mut replica = Replica::new(seed, regions, [8, 16, 16, 40, 40, 100, 100, 700][seed as usize % 8]);
        replica.fill();
        for round in 0..100 {
            (0..replica.random.pick(&[0, 1, 3, 8, 40])).for_each(|_| replica.change());
            let record = Arc::clone(&replica.indexes[replica.random.pick(&[0, 0, 0, 1, 1, 2])]);
            let search = replica.random.search();
            let query = query(&search, &record);
            let mut preparation = Preparation::new(Arc::clone(&record), Some(Arc::clone(&query)), search.distance_max);
            if !replica.random.one_in(3) {
                prepare(&mut replica, &mut preparation, &mut coverage);
            }
            let context = format!("seed {seed}, round {round}, {search:?}");
            coverage.hits += compare(&mut replica, &record, &search, &query, &context);
            coverage.compressed += usize::from(replica.keyspace.saved_bytes() > 0);
            assert_eq!(replica.keyspace.measure(), replica.keyspace.memory_bytes(), "{context}");
        }
    }
    let Coverage { hits, scans, builds, compressed } = coverage;
    assert!(hits > 3_000 && scans.min(builds).min(compressed) > 50, "{coverage:?}");
}

#[test]
fn searches_agree_with_the_model_in_one_region() {
    run(0..16, 1);
}

#[test]
fn searches_agree_with_the_model_in_several_regions() {
    run(16..32, 3);
}

#[test]
#[ignore = "takes minutes"]
fn searches_agree_with_the_model_for_many_seeds() {
    run(32..300, 1);
    run(300..600, 4);
}

#[test]
fn an_overdue_search_fails_without_any_match() {
    let mut replica = Replica::new(0, 1, 100);
    replica.fill();
    let record = Arc::clone(&replica.indexes[0]);
    let query = Query { filter: Filter::Or(vec![Filter::All; 100]), vectors: Vec::new(), nearest: None };
    // First during the build, and then during the evaluation.
    for _ in 0..2 {
        let mut reader = Reader { is_overdue: &|| true, ..replica.reader(&record) };
        assert_eq!(reader.matches(&query, None, 0.0, &mut |_| panic!("a partial result")), Err(Error::timeout()));
        replica.settle();
    }
}
