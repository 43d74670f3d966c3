//! Finds the documents of a shard that match a query.

use super::fields::Column;
use super::lists::filtered;
use super::shard::Shard;
use super::terms::{TermNo, Terms};
use crate::document::{Document, Values};
use crate::query::{Filter, Pattern, Phrase, Query};
use crate::vector::{Originals, Probe};
use crate::{DocumentNo, Error, FieldNo, Result};
use larder_base::clock::UnixMs;
use larder_keyspace::derived::View;
use larder_keyspace::prefetch_whole;
use roaring::RoaringBitmap;
use smallvec::SmallVec;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::RangeBounds;

/// The same as that of the GEO commands.
const EARTH_RADIUS_M: f64 = 6_372_797.560_856;
/// The clock is read after this many small pieces of work.
const CLOCK_PERIOD: u32 = 32;

pub struct Evaluation<'a> {
    pub shard: &'a Shard,
    items: View<'a>,
    query: &'a Query,
    now: UnixMs,
    is_overdue: &'a dyn Fn() -> bool,
    work: Cell<u32>,
    has_timed_out: Cell<bool>,
    /// By clause and document.
    pub distances: BTreeMap<(usize, DocumentNo), f64>,
    /// If set, vector clauses match all their candidates, and only list them here.
    pub candidates: Option<Vec<(usize, RoaringBitmap)>>,
}

/// Operands of a conjunction run in this order, so that the expensive ones get few candidates.
pub fn stage(filter: &Filter) -> u8 {
    match filter {
        Filter::All | Filter::Word { .. } | Filter::Tag { .. } | Filter::Missing(_) => 0,
        Filter::Numeric { .. } => 1,
        Filter::Geo { .. } => 2,
        Filter::Phrase { .. } => 3,
        Filter::VectorRange(_) => 4,
        _ => operands(filter).iter().map(stage).max().unwrap_or(0),
    }
}

pub fn operands(filter: &Filter) -> &[Filter] {
    match filter {
        Filter::And(all) | Filter::Or(all) => all,
        Filter::Not(one) | Filter::Optional(one) | Filter::Weighted(_, one) => std::slice::from_ref(one),
        _ => &[],
    }
}

pub fn in_stages(filters: &[Filter]) -> Vec<&Filter> {
    let mut ordered = Vec::from_iter(filters);
    ordered.sort_by_cached_key(|filter| stage(filter));
    ordered
}

/// Whether two points are at most so far apart, by the haversine formula.
fn is_near(one: [f64; 2], other: [f64; 2], meters: f64) -> bool {
    let (east, north) = ((one[0] - other[0]).to_radians(), (one[1] - other[1]).to_radians());
    let haversine = |angle: f64| libm::sin(angle / 2.0).powi(2);
    north.abs() * EARTH_RADIUS_M <= meters && {
        let across = libm::cos(one[1].to_radians()) * libm::cos(other[1].to_radians()) * haversine(east);
        2.0 * EARTH_RADIUS_M * libm::asin((haversine(north) + across).min(1.0).sqrt()) <= meters
    }
}

impl<'a> Evaluation<'a> {
    pub fn new(
        shard: &'a Shard,
        items: View<'a>,
        query: &'a Query,
        now: UnixMs,
        is_overdue: &'a dyn Fn() -> bool,
    ) -> Self {
        let (work, has_timed_out, distances) = Default::default();
        Self { shard, items, query, now, is_overdue, work, has_timed_out, distances, candidates: None }
    }

    /// Once this is false, work is skipped, and [`Evaluation::checked`] fails.
    pub fn has_time(&self) -> bool {
        self.work.set((self.work.get() + 1) % CLOCK_PERIOD);
        if self.work.get() == 0 && (self.is_overdue)() {
            self.has_timed_out.set(true);
        }
        !self.has_timed_out.get()
    }

    pub fn checked<T>(&self, result: T) -> Result<T> {
        if self.has_timed_out.get() { Err(Error::timeout()) } else { Ok(result) }
    }

    pub fn document<'b>(&'b self, no: DocumentNo, buffer: &'b mut Vec<u8>) -> Option<Document<'b>> {
        let (item, _) = self.items.peek(self.shard.documents.key(no), self.now)?;
        Document::of(item.read(buffer).value, self.shard.schema.key_type)
    }

    pub fn terms(&self, field: FieldNo) -> &'a Terms {
        self.shard.fields[field].terms().expect("the query's fields are indexed")
    }

    /// The terms of a field that any of the patterns stands for, sorted.
    pub fn expand(&self, field: FieldNo, patterns: &[Pattern]) -> Vec<TermNo> {
        let mut found = RoaringBitmap::new();
        for pattern in patterns.iter().take_while(|_| self.has_time()) {
            if !matches!(pattern, Pattern::Exact(_) | Pattern::Stemmed { .. }) {
                self.work.set(CLOCK_PERIOD - 1);
            }
            self.terms(field).expand(pattern, &mut |term| {
                found.insert(term);
                true
            });
        }
        found.iter().collect()
    }

    /// The documents that have any of the patterns in any of the fields.
    pub fn containing(&self, fields: &[FieldNo], patterns: &[Pattern]) -> RoaringBitmap {
        let mut found = RoaringBitmap::new();
        for field in fields {
            self.expand(*field, patterns).into_iter().for_each(|term| self.terms(*field).collect(term, &mut found));
        }
        found
    }

    /// The matches of the whole query.
    pub fn run(&mut self, visible: &RoaringBitmap, distance_max: f64) -> RoaringBitmap {
        let found = self.matching(&self.query.filter, visible);
        match self.query.nearest {
            Some(clause) if !found.is_empty() => self.by_distance(clause, &found, distance_max),
            _ => found,
        }
    }

    pub fn matching(&mut self, filter: &Filter, among: &RoaringBitmap) -> RoaringBitmap {
        if among.is_empty() || !self.has_time() {
            return RoaringBitmap::new();
        }
        let column = |field: &FieldNo| &self.shard.fields[*field].column;
        match filter {
            Filter::All => among.clone(),
            Filter::And(all) => in_stages(all).into_iter().fold(among.clone(), |left, one| self.matching(one, &left)),
            Filter::Or(all) => all.iter().fold(RoaringBitmap::new(), |found, one| found | self.matching(one, among)),
            Filter::Not(one) => among - self.matching(one, among),
            // It yields distances.
            Filter::Optional(one) if stage(one) == stage(&Filter::VectorRange(0)) => among | self.matching(one, among),
            Filter::Optional(_) => among.clone(),
            Filter::Weighted(_, one) => self.matching(one, among),
            Filter::Word { fields, pattern } => self.containing(fields, std::slice::from_ref(pattern)) & among,
            Filter::Tag { field, patterns } => self.containing(&[*field], patterns) & among,
            Filter::Phrase { fields, phrase } => {
                fields.iter().fold(RoaringBitmap::new(), |found, field| found | self.with_phrase(*field, phrase, among))
            }
            Filter::Numeric { field, range } => {
                let Column::Numbers(numbers) = column(field) else { unreachable!("the parser checks types") };
                filtered(among, |no| numbers.get(no).iter().any(|[number]| range.contains(number)))
            }
            Filter::Geo { field, longitude, latitude, meters } => {
                let Column::Points(points) = column(field) else { unreachable!("the parser checks types") };
                filtered(among, |no| points.get(no).iter().any(|it| is_near(*it, [*longitude, *latitude], *meters)))
            }
            Filter::Missing(field) => &self.shard.fields[*field].missing & among,
            Filter::VectorRange(clause) => self.by_distance(*clause, among, f64::INFINITY),
        }
    }

    fn with_phrase(&self, field: FieldNo, phrase: &Phrase, among: &RoaringBitmap) -> RoaringBitmap {
        let candidates = phrase.words.iter().fold(among.clone(), |left, word| left & self.containing(&[field], word));
        let (schema, stems, mut buffer) = (&self.shard.schema, self.terms(field).stems(), Vec::new());
        filtered(&candidates, |no| {
            self.has_time()
                && matches!(self.document(no, &mut buffer).map(|it| it.values(&schema.fields[field])),
                    Some(Ok(Values::Texts(all))) if all.iter().any(|it| phrase.occurs_in(it, &schema.stop_words, stems)))
        })
    }

    fn by_distance(&mut self, clause: usize, among: &RoaringBitmap, distance_max: f64) -> RoaringBitmap {
        if let Some(candidates) = &mut self.candidates {
            candidates.push((clause, among.clone()));
            return among.clone();
        }
        let (field, probe) = (self.query.vectors[clause].field, &self.query.vectors[clause].probe);
        let earlier = self.shard.scan_for(field, probe);
        let column = self.shard.fields[field].vectors().expect("the parser checks types");
        let mut originals = StoredVectors { evaluation: self, field, probe, buffer: Vec::new() };
        let found = column.search(probe, among, distance_max, earlier.as_deref(), &mut originals);
        self.distances.extend(found.iter().map(|(no, distance)| ((clause, *no), *distance)));
        found.into_iter().map(|(no, _)| no).collect()
    }
}

struct StoredVectors<'a> {
    evaluation: &'a Evaluation<'a>,
    field: FieldNo,
    probe: &'a Probe,
    /// For a compressed document.
    buffer: Vec<u8>,
}

impl Originals for StoredVectors<'_> {
    fn prefetch(&self, documents: &mut dyn Iterator<Item = DocumentNo>) {
        let keys = SmallVec::<[_; 16]>::from_iter(documents.map(|no| self.evaluation.shard.documents.key(no)));
        keys.iter().filter_map(|key| key.key.first()).for_each(prefetch_whole);
        self.evaluation.items.prefetch(&SmallVec::<[_; 16]>::from_iter(keys.iter().map(|key| key.hash)));
    }

    fn distance(&mut self, no: DocumentNo) -> Option<f64> {
        let Self { evaluation, field, probe, buffer } = self;
        evaluation.has_time().then_some(())?;
        match evaluation.document(no, buffer)?.values(&evaluation.shard.schema.fields[*field]) {
            Ok(Values::Vectors(blobs)) => blobs.iter().map(|blob| probe.distance(blob)).reduce(f64::min),
            _ => None,
        }
    }
}
