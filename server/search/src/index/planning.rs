//! What a query needs of a shard, and what it will cost, in nanoseconds. Expensive steps run on a thread of their own.

use super::evaluation::{in_stages, operands};
use super::shard::{Depth, LOOKUP_COST, Shard};
use super::{scoring, shards};
use crate::FieldNo;
use crate::query::{Filter, Pattern, Query};
use crate::schema::KeyType;
use crate::vector::Goal;
use larder_base::search_catalog::IndexRecord;
use larder_keyspace::Keyspace;

/// An estimate ends at this cost, which is high by any measure.
const COST_MAX: u64 = 4_000_000;
/// An estimate looks at this many terms of a pattern.
const SAMPLED_TERMS: u64 = 64;

pub fn depth_of(query: Option<&Query>) -> Depth {
    fn names_words(filter: &Filter) -> bool {
        matches!(filter, Filter::Word { .. } | Filter::Phrase { .. }) || operands(filter).iter().any(names_words)
    }
    if query.is_some_and(|query| names_words(&query.filter)) { Depth::Words } else { Depth::Keys }
}

pub struct Estimate<'a> {
    shard: &'a Shard,
    query: &'a Query,
    pub filter_cost: u64,
    /// Without the scans that a preparation has done.
    pub scan_cost: u64,
    /// Of reading original vectors, and of scoring.
    ranking_cost: u64,
    matches: u64,
}

impl<'a> Estimate<'a> {
    pub fn of(shard: &'a Shard, query: &'a Query) -> Self {
        let mut this = Self { shard, query, filter_cost: 0, scan_cost: 0, ranking_cost: 0, matches: 0 };
        let found = this.filter(&query.filter, shard.documents.len().into());
        this.matches = query.nearest.map_or(found, |clause| this.vectors(clause, found));
        this.ranking_cost += this.matches * scoring::words(&query.filter).len() as u64 * LOOKUP_COST;
        this
    }

    /// Adds the cost of a filter among so many documents, and returns how many may match.
    fn filter(&mut self, filter: &Filter, among: u64) -> u64 {
        if self.filter_cost > COST_MAX {
            return among;
        }
        let (found, cost) = match filter {
            Filter::And(all) => (in_stages(all).into_iter().fold(among, |left, one| self.filter(one, left)), 0),
            Filter::Or(_) | Filter::Weighted(..) => (operands(filter).iter().map(|it| self.filter(it, among)).sum(), 0),
            Filter::Not(one) | Filter::Optional(one) => (among.max(self.filter(one, among)), 0),
            Filter::Word { fields, pattern } => (self.terms(fields, std::slice::from_ref(pattern)), 0),
            Filter::Tag { field, patterns } => (self.terms(&[*field], patterns), 0),
            Filter::Phrase { fields, phrase } => {
                let found = phrase.words.iter().fold(among, |left, word| left.min(self.terms(fields, word)));
                (found, found.saturating_mul(self.shard.document_cost).min(COST_MAX))
            }
            Filter::Numeric { .. } => (among, 6 * among),
            Filter::Geo { .. } => (among, 50 * among),
            Filter::VectorRange(clause) => (self.vectors(*clause, among), 0),
            Filter::All | Filter::Missing(_) => (among, 0),
        };
        self.filter_cost += LOOKUP_COST + among / 16 + cost;
        found.min(among)
    }

    fn terms(&mut self, fields: &[FieldNo], patterns: &[Pattern]) -> u64 {
        let (all, mut found) = (u64::from(self.shard.documents.len()), 0);
        for (field, pattern) in fields.iter().flat_map(|field| patterns.iter().map(move |it| (*field, it))) {
            let Some(terms) = self.shard.fields[field].terms().filter(|_| self.filter_cost <= COST_MAX) else {
                return all;
            };
            let mut seen = 0;
            let is_narrow = matches!(pattern, Pattern::Exact(_) | Pattern::Stemmed { .. } | Pattern::Prefix(_))
                && terms.expand(pattern, &mut |term| {
                    (seen, found) = (seen + 1, found + terms.frequency(term));
                    seen < SAMPLED_TERMS
                });
            found += if is_narrow { 0 } else { all };
            self.filter_cost += LOOKUP_COST * if is_narrow { 1 + 4 * seen } else { 1 + terms.count() };
        }
        found
    }

    fn vectors(&mut self, clause: usize, among: u64) -> u64 {
        let clause = &self.query.vectors[clause];
        let scan = self.shard.scan_for(clause.field, &clause.probe);
        let read = match (&scan, clause.probe.goal()) {
            (Some(scan), _) => scan.shortlisted(),
            (None, Goal::Nearest { count, .. }) if !self.shard.fields[clause.field].has_vector_lists => count as u64,
            (None, _) => among,
        };
        let each = self.shard.document_cost / if self.shard.schema.key_type == KeyType::Hash { 3 } else { 1 };
        self.ranking_cost += read.min(among).saturating_mul(each).min(COST_MAX);
        self.scan_cost += if scan.is_some() { 0 } else { clause.probe.cost(among) };
        read.min(among)
    }

    /// What a preparation may take off the step.
    pub fn vector_cost(&self) -> u64 {
        let has_range = self.query.vectors.len() > usize::from(self.query.nearest.is_some());
        self.scan_cost + if has_range { self.ranking_cost } else { 0 }
    }
}

/// Estimates the cost of a step, including the backlog that it must index first.
pub fn cost(keyspace: &Keyspace, record: &IndexRecord, query: Option<&Query>, cost_per_match: u64) -> u64 {
    let depth = depth_of(query);
    let regions = (0..keyspace.regions()).filter_map(|region| shards::find(keyspace, region, record));
    let costs = regions.map(|(items, shard)| {
        let Some(query) = query else { return shard.map_or(0, |it| it.unsettled() * it.document_cost) };
        let Some(shard) = shard.filter(|shard| shard.is_built(depth)) else {
            return items.count() as u64 * 100 * LOOKUP_COST;
        };
        let Estimate { filter_cost, scan_cost, ranking_cost, matches, .. } = Estimate::of(shard, query);
        let backlog = (shard.backlog(items, depth) + shard.unsettled()).saturating_mul(shard.document_cost);
        backlog.saturating_add(matches.saturating_mul(cost_per_match)).min(COST_MAX)
            + (filter_cost + scan_cost + ranking_cost)
    });
    costs.sum()
}

/// Estimates what the size of a document adds to the cost of reading it.
pub fn content_cost(keyspace: &Keyspace, record: &IndexRecord) -> u64 {
    let shards = (0..keyspace.regions()).filter_map(|region| shards::find(keyspace, region, record)?.1);
    shards.map(|shard| shard.document_bytes / 2).max().unwrap_or(0)
}
