//! Searches agree with a naive model, whatever happens to the keyspace before, during and after their instant.

mod generator;
mod memory;
mod model;
mod replica;

use super::reader::KeyFilter;
use super::{Inquiry, Matches, Meter, Place, Preparation, Progress, Reader, RowSaver, SLICE, Snapshots};
use crate::document::Document;
use crate::query::{Filter, Query, VectorClause};
use crate::schema::{FieldKind, KeyType, Schema};
use crate::vector::Probe;
use crate::{DocumentNo, Error};
use larder_base::search_catalog::IndexRecord;
use larder_keyspace::ValueRef;
use model::{Hit, PRICE, Row, Search, VECTOR};
use replica::{Replica, meter};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};

/// How often the runs have reached each case that they are meant to cover.
#[derive(Debug, Default)]
struct Coverage {
    hits: usize,
    scans: usize,
    builds: usize,
    compressed: usize,
    repetitions: usize,
    text_scans: usize,
    saved: usize,
}

fn query(search: &Search, record: &IndexRecord) -> Query {
    let schema = Schema::of(record).unwrap();
    let FieldKind::Vector(spec) = &schema.fields[VECTOR].kind else { unreachable!("it is a vector field") };
    let probes = search.vectors.iter().map(|(vector, goal)| Probe::new(spec, &generator::blob(vector), *goal).unwrap());
    let vectors = probes.map(|probe| VectorClause { field: VECTOR, probe: probe.into(), alias: None }).collect();
    Query::new(search.filter.clone(), vectors, search.nearest().map(|_| search.vectors.len() - 1))
}

/// Stores each saved row with the model's view of its document. The snapshot gets only the row's position.
struct Saver {
    nearest: Option<usize>,
    saved: Mutex<Vec<(Hit, String)>>,
}

impl Saver {
    fn read(&self, place: Place<'_>) -> (Hit, String) {
        let (matches, no) = match place {
            Place::Current(matches, no) => (matches, no),
            Place::Saved(at) => {
                return self.saved.lock().unwrap()[usize::from_le_bytes(at.try_into().unwrap())].clone();
            }
        };
        let row = match matches.document(no, &mut Vec::new()).unwrap() {
            Document::Hash(hash) => Row::of(ValueRef::Hash(hash), KeyType::Hash),
            Document::Json(root) => Row::of(ValueRef::Json(root), KeyType::Json),
        };
        let (key, distance) =
            (matches.key(no).escape_ascii().to_string(), self.nearest.and_then(|it| matches.distance(it, no)));
        (
            Hit { key, distance, price: matches.number(PRICE, no), score: matches.score(no) },
            format!("{:?}", row.unwrap()),
        )
    }
}

impl RowSaver for Saver {
    fn save(&self, matches: &Matches<'_>, no: DocumentNo) -> Option<Vec<u8>> {
        let (row, mut saved) = (self.read(Place::Current(matches, no)), self.saved.lock().unwrap());
        saved.push(row);
        Some((saved.len() - 1).to_le_bytes().into())
    }
}

/// One search of a run.
struct Trial<'a> {
    replica: &'a mut Replica,
    coverage: &'a mut Coverage,
    record: &'a IndexRecord,
    search: &'a Search,
    slice: u64,
    owns: KeyFilter<'a>,
    context: String,
}

impl Trial<'_> {
    fn change(&mut self) {
        (0..self.replica.random.below(6)).for_each(|_| self.replica.change());
    }

    fn rows(&mut self) -> BTreeMap<String, Row> {
        let mut rows = self.replica.rows(self.record);
        rows.retain(|key, _| self.owns.is_none_or(|owns| owns(key.as_bytes())));
        rows
    }

    /// Runs a preparation with changes between its slices, and sometimes abandons it.
    fn prepare(&mut self, mut preparation: Preparation, inquiry: Inquiry<'_>) {
        while !self.replica.random.one_in(20) {
            let progress = preparation.step(&mut self.replica.reader(self.record, &meter(self.slice)), Some(inquiry));
            self.change();
            match progress.unwrap() {
                Progress::Ready => return,
                Progress::Working | Progress::Waiting => {}
                Progress::Building => self.coverage.builds += 1,
                Progress::Scanning => {
                    self.coverage.scans += 1;
                    while !preparation.scan() {
                        self.replica.change();
                    }
                }
            }
        }
    }

    /// Repeats a read until its budget suffices. Returns its result, and the documents at its instant.
    fn at_one_instant<T>(
        &mut self,
        inquiry: Inquiry<'_>,
        read: impl Fn(&mut Reader<'_>) -> Option<T>,
    ) -> (T, BTreeMap<String, Row>) {
        let (mut preparation, mut budget) = (Preparation::default(), self.slice);
        loop {
            if !self.replica.random.one_in(3) {
                self.prepare(preparation, inquiry);
            }
            let result = read(&mut Reader { owns: self.owns, ..self.replica.reader(self.record, &meter(budget)) });
            if let Some(result) = result {
                return (result, self.rows());
            }
            self.coverage.repetitions += 1;
            self.change();
            (preparation, budget) = (Preparation::thorough(), budget.saturating_mul(4));
        }
    }

    /// Reads each match twice, with changes in between. `None` if a snapshot is lost.
    fn read(&mut self, snapshots: &Snapshots, saver: &Saver) -> Option<Vec<(Hit, String)>> {
        // Under a savepoint, a search is part of a script, so no write can interleave.
        let change: fn(&mut Self) = if self.replica.has_savepoint { |_| {} } else { Self::change };
        let mut all = Vec::new();
        for position in 0..snapshots.count() {
            let (mut rows, mut is_read) = (Vec::new(), false);
            while !is_read {
                change(self);
                let meter = meter(self.replica.random.pick(&[3, 30, 300]));
                let mut visit = |place: Place<'_>| {
                    meter.spend(1);
                    rows.push(saver.read(place));
                    Ok(true)
                };
                let mut reader = self.replica.reader(self.record, &meter);
                is_read = reader.open(snapshots, position, &mut |mut it| it.read_on(&meter, &mut visit)).unwrap()?;
            }
            change(self);
            for (hit, document) in &rows {
                let mut visit = |place: Place<'_>| {
                    assert_eq!(saver.read(place), (hit.clone(), document.clone()), "{}", self.context);
                    Ok(false)
                };
                let meter = meter(SLICE);
                let mut reader = self.replica.reader(self.record, &meter);
                assert!(
                    reader
                        .open(snapshots, position, &mut |mut it| it.read_again(hit.key.as_bytes(), &mut visit))
                        .unwrap()?
                );
            }
            all.extend(rows);
        }
        Some(all)
    }

    fn compare_matches(&mut self, query: &Query) {
        let (search, rows, owner) = (self.search, self.rows(), Arc::default());
        let statistics = search.statistics(&rows);
        let (distance_max, saver) =
            (search.distance_max, Arc::new(Saver { nearest: query.nearest, saved: Mutex::default() }));
        let inquiry =
            Inquiry { owner: &owner, query, counts_words: false, statistics: Some(&statistics), distance_max };
        let (snapshots, rows) =
            self.at_one_instant(inquiry, |reader| reader.find(inquiry, Some(saver.clone())).unwrap());
        self.coverage.text_scans += usize::from(self.replica.memory.readers() > 0);
        let upheavals = self.replica.upheavals;
        let Some(found) = self.read(&snapshots, &saver) else {
            let may_be_lost =
                self.replica.upheavals > upheavals || self.replica.catalog.by_id(self.record.id).is_none();
            return assert!(may_be_lost, "{}", self.context);
        };
        let (context, expected) = (&self.context, search.run(&rows, &statistics));
        assert_eq!(found.len() as u64, snapshots.matches, "{context}");
        found.iter().for_each(|(hit, document)| assert_eq!(*document, format!("{:?}", rows[&hit.key]), "{context}"));
        let mut found = Vec::from_iter(found.into_iter().map(|(hit, _)| hit));
        search.rank(&mut found);
        let exact = |hits: &[Hit]| Vec::from_iter(hits.iter().map(|hit| (hit.key.clone(), hit.distance, hit.price)));
        assert_eq!(exact(&found), exact(&expected), "{context}");
        for (found, expected) in found.iter().zip(&expected) {
            assert!((found.score - expected.score).abs() < 1e-9, "{found:?} is not {expected:?}: {context}");
        }
        self.coverage.hits += found.len();
        self.coverage.saved += saver.saved.lock().unwrap().len();
    }

    fn compare_counts(&mut self, query: &Query) {
        let owner = Arc::default();
        let inquiry =
            Inquiry { owner: &owner, query, counts_words: true, statistics: None, distance_max: f64::INFINITY };
        let (statistics, rows) = self.at_one_instant(inquiry, |reader| reader.statistics(inquiry).unwrap());
        if !rows.is_empty() {
            assert_eq!(statistics, self.search.statistics(&rows), "{}", self.context);
        }
        let totals = Reader { owns: self.owns, ..self.replica.reader(self.record, &meter(u64::MAX)) }.totals();
        assert_eq!(totals.unwrap().unwrap().documents, rows.len() as u64, "{}", self.context);
    }
}

fn run(seeds: Range<u64>, regions: u16) {
    let mut coverage = Coverage::default();
    for seed in seeds {
        let mut replica = Replica::new(seed, regions, [8, 16, 16, 40, 40, 100, 100, 700][seed as usize % 8]);
        replica.fill();
        for round in 0..100 {
            (0..replica.random.pick(&[0, 1, 3, 8, 40])).for_each(|_| replica.change());
            let record = &Arc::clone(&replica.indexes[replica.random.pick(&[0, 0, 0, 1, 1, 2])]);
            let (search, slice) = (&replica.random.search(), replica.random.pick(&[500, 5000, 50_000, SLICE]));
            let (query, context) = (query(search, record), format!("seed {seed}, round {round}, {search:?}"));
            let owns = replica.random.one_in(4).then_some::<&dyn Fn(&[u8]) -> bool>(&|key| key[key.len() - 1] < b'7');
            let mut trial =
                Trial { replica: &mut replica, coverage: &mut coverage, record, search, slice, owns, context };
            trial.compare_matches(&query);
            trial.compare_counts(&query);
            let context = trial.context;
            coverage.compressed += usize::from(replica.keyspace.saved_bytes() > 0);
            assert_eq!(replica.keyspace.measure(), replica.keyspace.memory_bytes(), "{context}");
        }
    }
    let Coverage { hits, scans, builds, compressed, repetitions, text_scans, saved } = coverage;
    assert!(
        hits > 3_000 && [scans, builds, compressed, repetitions, text_scans, saved].iter().all(|it| *it > 50),
        "{coverage:?}"
    );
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
    let (query, owner) = (&Query::new(Filter::Or(vec![Filter::All; 100]), Vec::new(), None), &Arc::default());
    let inquiry = Inquiry { owner, query, counts_words: false, statistics: None, distance_max: 0.0 };
    // First during the build, and then during the evaluation.
    for _ in 0..2 {
        let found = replica.reader(&record, &Meter::new(u64::MAX, || 1, 0)).find(inquiry, None);
        assert_eq!(found.err(), Some(Error::timeout()));
        replica.settle();
    }
}
