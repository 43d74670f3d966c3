//! Reads an index in one partition at one instant.

use super::evaluation::Evaluation;
use super::fields::Column;
use super::lists::filtered;
use super::planning::depth_of;
use super::scoring::{self, Statistics};
use super::shard::{Depth, Shard};
use super::{SLICE, shards};
use crate::document::Document;
use crate::query::Query;
use crate::schema::{Schema, Totals};
use crate::vector::Goal;
use crate::{DocumentNo, Error, FieldNo, Result};
use larder_base::clock::UnixMs;
use larder_base::planted::{Bug, planted};
use larder_base::search_catalog::IndexRecord;
use larder_keyspace::Keyspace;
use larder_keyspace::derived::View;
use roaring::RoaringBitmap;

type KeyFilter<'a> = Option<&'a dyn Fn(&[u8]) -> bool>;

pub struct Reader<'a> {
    pub keyspace: &'a mut Keyspace,
    pub record: &'a IndexRecord,
    pub now: UnixMs,
    /// If set, only these keys count.
    pub owns: KeyFilter<'a>,
    pub is_overdue: &'a dyn Fn() -> bool,
}

fn visible(shard: &mut Shard, items: View<'_>, now: UnixMs, owns: KeyFilter<'_>) -> RoaringBitmap {
    let all = shard.visible(items, now);
    owns.map(|owns| filtered(&all, |no| owns(shard.documents.key(no).key))).unwrap_or(all)
}

impl Reader<'_> {
    /// Indexes only one slice of the backlog first, and builds nothing if it is overdue.
    pub fn totals(&mut self) -> Result<Totals> {
        let (schema, mut totals, mut budget) = (Schema::of(self.record)?, Totals::default(), SLICE);
        for region in 0..self.keyspace.regions() {
            shards::update(self.keyspace, region, self.record, &schema, &mut |shard, items| {
                shard.catch_up(items, if (self.is_overdue)() { Depth::Changes } else { Depth::Keys }, &mut budget);
                let documents = visible(shard, items, self.now, self.owns).len();
                totals.add(&Totals { documents, ..shard.totals(items) });
            });
        }
        Ok(totals)
    }

    /// Brings each region's shard up to date, and visits it with its visible documents.
    fn each_shard(
        &mut self,
        query: &Query,
        visit: &mut dyn FnMut(Evaluation<'_>, RoaringBitmap) -> Result<()>,
    ) -> Result<()> {
        let schema = Schema::of(self.record)?;
        let depth = depth_of(Some(query));
        for region in 0..self.keyspace.regions() {
            let result = shards::update(self.keyspace, region, self.record, &schema, &mut |shard, items| {
                shard.require(depth);
                while shard.is_building(depth) || shard.has_changes() && !planted(Bug::SearchSkipsDirtyKeys) {
                    if (self.is_overdue)() {
                        return Err(Error::timeout());
                    }
                    shard.catch_up(items, depth, &mut { SLICE });
                }
                let visible = visible(shard, items, self.now, self.owns);
                visit(Evaluation::new(shard, items, query, self.now, self.is_overdue), visible)
            });
            result.transpose()?;
        }
        Ok(())
    }

    pub fn statistics(&mut self, query: &Query) -> Result<Statistics> {
        let mut sum = Statistics::default();
        self.each_shard(query, &mut |evaluation, visible| {
            sum.add(&scoring::statistics(&evaluation, &query.filter, &visible));
            evaluation.checked(())
        })?;
        Ok(sum)
    }

    /// Visits the matches of each region. For KNN these are its nearest up to `distance_max`, with all ties.
    pub fn matches(
        &mut self,
        query: &Query,
        statistics: Option<&Statistics>,
        mut distance_max: f64,
        visit: &mut dyn FnMut(&Matches<'_>) -> Result<()>,
    ) -> Result<()> {
        let mut nearest = Vec::new();
        self.each_shard(query, &mut |mut evaluation, visible| {
            let documents = evaluation.run(&visible, distance_max);
            let scores = statistics.map(|all| scoring::scores(&mut evaluation, &query.filter, &documents, all));
            let matches = Matches { scores: evaluation.checked(scores.unwrap_or_default())?, evaluation, documents };
            if let Some(clause) = query.nearest
                && let Goal::Nearest { count: count @ 1.., .. } = query.vectors[clause].probe.goal()
            {
                nearest.extend(matches.documents.iter().filter_map(|no| matches.distance(clause, no)));
                if nearest.len() >= count {
                    distance_max = *nearest.select_nth_unstable_by(count - 1, f64::total_cmp).1;
                    nearest.truncate(count);
                }
            }
            visit(&matches)
        })
    }
}

/// The documents of one region that match a query.
pub struct Matches<'a> {
    evaluation: Evaluation<'a>,
    documents: RoaringBitmap,
    scores: Vec<(DocumentNo, f64)>,
}

impl Matches<'_> {
    pub fn documents(&self) -> &RoaringBitmap {
        &self.documents
    }

    pub fn key(&self, no: DocumentNo) -> &[u8] {
        self.evaluation.shard.documents.key(no).key
    }

    /// The first value of a NUMERIC field.
    pub fn number(&self, field: FieldNo, no: DocumentNo) -> Option<f64> {
        let Column::Numbers(numbers) = &self.evaluation.shard.fields[field].column else { return None };
        numbers.get(no).first().map(|[number]| *number)
    }

    pub fn score(&self, no: DocumentNo) -> f64 {
        let found = self.scores.binary_search_by_key(&no, |(no, _)| *no);
        found.map_or(1.0, |at| self.scores[at].1) * self.evaluation.shard.schema.score
    }

    pub fn distance(&self, clause: usize, no: DocumentNo) -> Option<f64> {
        self.evaluation.distances.get(&(clause, no)).copied()
    }

    pub fn document<'b>(&'b self, no: DocumentNo, buffer: &'b mut Vec<u8>) -> Option<Document<'b>> {
        self.evaluation.document(no, buffer)
    }
}
