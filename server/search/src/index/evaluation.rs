//! Finds the matches of a filter among some documents of a shard.

use super::fields::Column;
use super::lists::filtered;
use super::memo::Memo;
use super::meter::{LOOKUP_COST, Meter};
use super::shard::Shard;
use super::terms::{TermNo, Terms};
use super::words::Pin;
use crate::document::{Document, Values};
use crate::query::{Filter, Pattern, Phrase, Query};
use crate::vector::{Goal, Originals, Probe};
use crate::{DocumentNo, FieldNo};
use larder_base::clock::UnixMs;
use larder_keyspace::derived::View;
use larder_keyspace::prefetch_whole;
use roaring::RoaringBitmap;
use smallvec::SmallVec;
use std::ops::RangeBounds;

/// The Earth's radius, as the GEO commands define it.
const EARTH_RADIUS_M: f64 = 6_372_797.560_856;
/// The costs of testing a document's numbers, and its points.
const NUMBER_COST: u64 = 6;
const POINT_COST: u64 = 50;

/// A query and the shard that it runs on, valid while the partition's lock is held.
#[derive(Clone, Copy)]
pub struct Scope<'a> {
    pub shard: &'a Shard,
    pub items: View<'a>,
    pub query: &'a Query,
    pub now: UnixMs,
    pub meter: &'a Meter,
}

impl<'a> Scope<'a> {
    /// The inverted index of a TAG field, or the one that `pins` selects for a TEXT field.
    pub fn terms(self, pins: &[Pin], field: FieldNo) -> &'a Terms {
        let text = || self.shard.words.texts.iter().find(|text| text.field == field && text.is_among(pins));
        self.shard.fields[field].terms().or_else(|| Some(&text()?.terms)).expect("the query's fields are indexed")
    }
}

/// One evaluation of a filter. Its results are invalid if the meter has refused any work: see [`Meter::attempt`].
pub struct Evaluation<'a> {
    pub scope: Scope<'a>,
    memo: &'a Memo,
    /// The distances and scores computed so far.
    pub figures: Vec<((DocumentNo, usize), f64)>,
    /// If set, vector clauses match all their candidates, and only list them here.
    pub candidates: Option<Vec<(usize, RoaringBitmap)>>,
}

/// The terms of a field that match a set of patterns.
#[derive(Default)]
pub struct TermSet<'a> {
    /// Sorted.
    listed: SmallVec<TermNo, 4>,
    expanded: SmallVec<&'a RoaringBitmap, 1>,
}

impl TermSet<'_> {
    pub fn contains(&self, term: TermNo) -> bool {
        self.listed.binary_search(&term).is_ok() || self.expanded.iter().any(|terms| terms.contains(term))
    }

    /// The position of the first of these terms in a list. Most sets have only one.
    #[inline]
    fn first_in(&self, list: &[TermNo]) -> Option<usize> {
        match (&self.listed[..], self.expanded.is_empty()) {
            ([], true) => None,
            ([only], true) => position_of(*only, list),
            _ => list.iter().position(|term| self.contains(*term)),
        }
    }

    /// For each occurrence of one of these terms in `list`, the rest of the list after it.
    pub fn tails<'a>(&self, mut list: &'a [TermNo]) -> impl Iterator<Item = &'a [TermNo]> {
        std::iter::from_fn(move || {
            list = &list[self.first_in(list)? + 1..];
            Some(list)
        })
    }
}

#[inline]
fn position_of(term: TermNo, list: &[TermNo]) -> Option<usize> {
    let is_other = |[a, b, c, d]: &&[TermNo; 4]| (*a != term) & (*b != term) & (*c != term) & (*d != term);
    let skipped = 4 * list.as_chunks().0.iter().take_while(is_other).count();
    list[skipped..].iter().position(|other| *other == term).map(|at| skipped + at)
}

/// Operands of a conjunction run in this order, so that the expensive ones get few candidates.
fn stage(filter: &Filter) -> u8 {
    match filter {
        Filter::All | Filter::Word { .. } | Filter::Tag { .. } | Filter::Missing(_) => 0,
        Filter::Numeric { .. } => 1,
        Filter::Geo { .. } => 2,
        Filter::Phrase { .. } => 3,
        Filter::VectorRange(_) => 4,
        _ => filter.operands().iter().map(stage).max().unwrap_or(0),
    }
}

fn in_stages(filters: &[Filter]) -> Vec<&Filter> {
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
    pub fn new(scope: Scope<'a>, memo: &'a Memo) -> Self {
        Self { scope, memo, figures: Vec::new(), candidates: None }
    }

    pub fn terms(&self, field: FieldNo) -> &'a Terms {
        self.scope.terms(&self.memo.pins, field)
    }

    /// The terms of a field that match any of the patterns.
    pub fn expand(&self, field: FieldNo, patterns: &[Pattern]) -> TermSet<'a> {
        let (meter, mut set) = (self.scope.meter, TermSet::default());
        for pattern in patterns.iter().take_while(|_| meter.may_go_on()) {
            match self.memo.expansion(field, pattern) {
                Some(expansion) => set.expanded.push(&expansion.terms),
                None => meter.spend(self.terms(field).expand(pattern, &mut |term| set.listed.push(term))),
            }
        }
        set.listed.sort_unstable();
        set.listed.dedup();
        set
    }

    /// The documents that have any of the patterns in any of the fields.
    pub fn containing(&self, fields: &[FieldNo], patterns: &[Pattern]) -> RoaringBitmap {
        let (meter, mut found) = (self.scope.meter, RoaringBitmap::new());
        for (field, terms) in fields.iter().map(|field| (*field, self.terms(*field))) {
            for pattern in patterns.iter().take_while(|_| meter.may_go_on()) {
                match self.memo.expansion(field, pattern) {
                    Some(expansion) => found |= &expansion.documents,
                    None => {
                        meter.spend(terms.expand(pattern, &mut |term| meter.spend(terms.collect(term, &mut found))))
                    }
                }
            }
        }
        found
    }

    pub fn matching(&mut self, filter: &Filter, among: &RoaringBitmap) -> RoaringBitmap {
        let Scope { shard, meter, .. } = self.scope;
        let count = among.len();
        let cost_of_each = match filter {
            Filter::Numeric { .. } => NUMBER_COST,
            Filter::Geo { .. } => POINT_COST,
            _ => 0,
        };
        meter.spend(LOOKUP_COST + count / 64);
        if count == 0 || !meter.afford(count * cost_of_each) {
            return RoaringBitmap::new();
        }
        let column = |field: &FieldNo| &shard.fields[*field].column;
        match filter {
            Filter::All => among.clone(),
            Filter::And(all) => in_stages(all).into_iter().fold(among.clone(), |left, one| self.matching(one, &left)),
            Filter::Or(all) => all.iter().fold(RoaringBitmap::new(), |found, one| found | self.matching(one, among)),
            Filter::Not(one) => among - self.matching(one, among),
            // An optional vector clause filters nothing, but must still compute its distances.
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
            Filter::Missing(field) => &shard.fields[*field].missing & among,
            Filter::VectorRange(clause) => self.by_distance(*clause, among, f64::INFINITY),
        }
    }

    fn with_phrase(&self, field: FieldNo, phrase: &Phrase, among: &RoaringBitmap) -> RoaringBitmap {
        let candidates = phrase.words.iter().fold(among.clone(), |left, word| left & self.containing(&[field], word));
        let (terms, Scope { shard, meter, .. }) = (self.terms(field), self.scope);
        let cost = terms.list_cost(shard.documents.len()) * phrase.words.len() as u64;
        if candidates.is_empty() || !meter.afford(candidates.len() * cost) {
            return RoaringBitmap::new();
        }
        let sets = Vec::from_iter(phrase.words.iter().map(|word| self.expand(field, word)));
        if phrase.slop == 0 && phrase.is_in_order {
            let is_continued = |tail: &[TermNo]| {
                tail.len() >= sets.len() - 1 && sets[1..].iter().zip(tail).all(|(set, term)| set.contains(*term))
            };
            return filtered(&candidates, |no| sets[0].tails(terms.list(no)).any(is_continued));
        }
        let all = self.expand(field, &phrase.words.concat());
        filtered(&candidates, |no| {
            terms.positions(no).any(|words| {
                phrase.occurs_among(words.filter(|(_, term)| all.contains(*term)), |place, term| {
                    sets[place].contains(*term)
                })
            })
        })
    }

    /// The documents in `among` that a vector clause selects. KNN includes all ties with the k-th nearest.
    pub fn by_distance(&mut self, clause: usize, among: &RoaringBitmap, distance_max: f64) -> RoaringBitmap {
        if let Some(candidates) = &mut self.candidates {
            candidates.push((clause, among.clone()));
            return among.clone();
        }
        let scope = self.scope;
        let (field, probe) = (scope.query.vectors[clause].field, &scope.query.vectors[clause].probe);
        let column = scope.shard.fields[field].vectors().expect("the parser checks types");
        let mut originals = StoredVectors { scope, field, probe, buffer: Vec::new() };
        let found = column.search(probe, among, distance_max, self.memo.scan(clause), &mut originals);
        self.figures.extend(found.iter().map(|(no, distance)| ((*no, clause), *distance)));
        found.into_iter().map(|(no, _)| no).collect()
    }
}

struct StoredVectors<'a> {
    scope: Scope<'a>,
    field: FieldNo,
    probe: &'a Probe,
    /// Scratch space for decompressing a document.
    buffer: Vec<u8>,
}

impl Originals for StoredVectors<'_> {
    fn affords_scan(&self, cost: u64) -> bool {
        self.scope.meter.afford(cost)
    }

    fn prefetch(&self, documents: &mut dyn Iterator<Item = DocumentNo>) {
        if self.scope.meter.may_go_on() {
            let keys = SmallVec::<_, 16>::from_iter(documents.map(|no| self.scope.shard.documents.key(no)));
            keys.iter().filter_map(|key| key.key.first()).for_each(prefetch_whole);
            self.scope.items.prefetch(&SmallVec::<_, 16>::from_iter(keys.iter().map(|key| key.hash)));
        }
    }

    fn distance(&mut self, no: DocumentNo) -> Option<f64> {
        let Self { scope: Scope { shard, items, now, meter, .. }, field, probe, buffer } = self;
        // KNN ranks all candidates at once and cannot be retried in smaller chunks, so it ignores the allowance.
        match probe.goal() {
            Goal::Within(_) => _ = meter.afford(shard.original_cost()),
            Goal::Nearest { .. } => meter.spend(shard.original_cost()),
        }
        meter.may_go_on().then_some(())?;
        let (item, _) = items.peek(shard.documents.key(no), *now)?;
        match Document::of(item.read(buffer).value, shard.schema.key_type)?.values(&shard.schema.fields[*field]) {
            Ok(Values::Vectors(blobs)) => blobs.iter().map(|blob| probe.distance(blob)).reduce(f64::min),
            _ => None,
        }
    }
}
