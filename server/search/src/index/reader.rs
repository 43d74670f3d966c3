//! Reads an index in one partition at one instant.

use super::evaluation::Scope;
use super::judging::{self, Texts};
use super::lists::filtered;
use super::memo::{Memo, Owner};
use super::meter::{LOOKUP_COST, Meter};
use super::scoring::{self, Statistics};
use super::shard::{Depth, Shard};
use super::shards;
use super::snapshot::{Holder, Indexed, OpenSnapshot, RowSaver, Snapshot};
use crate::Result;
use crate::document::Document;
use crate::query::Query;
use crate::schema::{Schema, Totals};
use crate::vector::Goal;
use larder_base::clock::UnixMs;
use larder_base::planted::{Bug, planted};
use larder_base::search_catalog::IndexRecord;
use larder_base::search_memory::SearchMemory;
use larder_keyspace::Keyspace;
use larder_keyspace::derived::View;
use roaring::RoaringBitmap;
use std::sync::Arc;

pub(super) type KeyFilter<'a> = Option<&'a dyn Fn(&[u8]) -> bool>;
type ShardVisitor<'a, T> = &'a mut dyn FnMut(Scope<'_>, &mut Memo, &RoaringBitmap) -> Result<Option<T>>;

/// Access to an index while its partition's lock is held. A method returns `None` if the meter's budget is spent: the
/// caller then runs a [preparation](super::Preparation), and retries.
pub struct Reader<'a> {
    pub keyspace: &'a mut Keyspace,
    pub record: &'a IndexRecord,
    pub now: UnixMs,
    /// If set, only the keys that pass this filter are visible.
    pub owns: KeyFilter<'a>,
    pub meter: &'a Meter,
    pub memory: &'a Arc<SearchMemory>,
    /// False if there is no memory to build the index.
    pub may_build: bool,
}

/// The parameters of one search step on an index.
#[derive(Clone, Copy)]
pub struct Inquiry<'a> {
    /// The search whose memos are used.
    pub owner: &'a Owner,
    pub query: &'a Query,
    /// Whether the step computes scoring statistics instead of matches.
    pub counts_words: bool,
    /// Set if the matches need scores.
    pub statistics: Option<&'a Statistics>,
    /// Maximum distance of a KNN result.
    pub distance_max: f64,
}

impl Inquiry<'_> {
    pub(super) fn scores(&self) -> bool {
        self.counts_words || self.statistics.is_some() && self.query.has_words()
    }
}

/// The snapshots of a search, one for each region with matches. They end when this is dropped.
#[derive(Default)]
pub struct Snapshots {
    owner: Owner,
    regions: Vec<u16>,
    pub matches: u64,
}

impl Snapshots {
    pub fn count(&self) -> usize {
        self.regions.len()
    }
}

/// The content that a cursor fetches for one of its rows.
pub enum Content<'a> {
    /// What the [`RowSaver`] has returned.
    Saved(&'a [u8]),
    /// The live document. It may have changed since the search, if the snapshot is on another replica.
    Current(Document<'a>),
}

fn owned(all: RoaringBitmap, shard: &Shard, owns: KeyFilter<'_>) -> RoaringBitmap {
    owns.map(|owns| filtered(&all, |no| owns(shard.documents.key(no).key))).unwrap_or(all)
}

impl Reader<'_> {
    /// Works on the shard of a region. `None` if there is nothing to read.
    pub(super) fn update<R>(
        &mut self,
        region: u16,
        work: &mut dyn FnMut(&mut Shard, View<'_>) -> Result<R>,
    ) -> Result<Option<R>> {
        shards::update(self.keyspace, region, self.record, &Schema::of(self.record)?, self.memory, work).transpose()
    }

    /// The totals for FT.INFO. They include documents that are not indexed yet, unless there is no memory to list them.
    pub fn totals(&mut self) -> Result<Option<Totals>> {
        let Self { now, owns, meter, may_build, .. } = *self;
        let mut totals = Totals::default();
        for region in 0..self.keyspace.regions() {
            let is_listed = self.update(region, &mut |shard, items| {
                let is_listed = !may_build || shard.list_keys(items, meter);
                shard.catch_up(items, Depth::Changes, meter);
                let documents = owned(shard.counted(items, now), shard, owns).len();
                totals.add(&Totals { documents, ..shard.totals(items) });
                meter.check_time().map(|()| is_listed)
            })?;
            if is_listed == Some(false) {
                return Ok(None);
            }
        }
        Ok(Some(totals))
    }

    /// Brings each region's shard up to date, and visits it with its visible documents. Returns the results by region.
    fn each_shard<T>(&mut self, inquiry: Inquiry<'_>, visit: ShardVisitor<'_, T>) -> Result<Option<Vec<(u16, T)>>> {
        let (Inquiry { owner, query, .. }, now, owns, meter) = (inquiry, self.now, self.owns, self.meter);
        let mut results = Vec::new();
        for region in 0..self.keyspace.regions() {
            let result = self.update(region, &mut |shard, items| {
                while shard.is_building(Depth::Keys) || shard.has_changes() && !planted(Bug::SearchSkipsDirtyKeys) {
                    if meter.is_spent() {
                        return meter.check_time().map(|()| None);
                    }
                    shard.catch_up(items, Depth::Keys, meter);
                }
                let mut memo = shard.take_memo(owner);
                let texts = judging::provide_texts(shard, &mut memo, items, query, inquiry.scores(), now, meter);
                shard.memos.push(memo);
                if texts? != Texts::Ready {
                    return Ok(None);
                }
                let visible = owned(shard.visible(items, now), shard, owns);
                let mut memo = shard.take_memo(owner);
                let scope = Scope { shard, items, query, now, meter };
                let result = match judging::expand(scope, &mut memo) {
                    true => visit(scope, &mut memo, &visible),
                    false => meter.check_time().map(|()| None),
                };
                shard.memos.push(memo);
                result
            })?;
            match result {
                Some(Some(result)) => results.push((region, result)),
                Some(None) => return Ok(None),
                None => {}
            }
        }
        Ok(Some(results))
    }

    pub fn statistics(&mut self, inquiry: Inquiry<'_>) -> Result<Option<Statistics>> {
        let all = self.each_shard(inquiry, &mut |scope, memo, visible| {
            let counted =
                judging::attempt(scope, memo, visible, scope.meter.budget(), |it| scoring::statistics(it, visible));
            Ok(counted?.map(|(statistics, _)| statistics))
        })?;
        Ok(all.map(|all| {
            let mut sum = Statistics::default();
            all.iter().for_each(|(_, statistics)| sum.add(statistics));
            sum
        }))
    }

    /// Finds the matches, and with a `saver` takes snapshots of them. For KNN these are each region's nearest, with all
    /// ties.
    pub fn find(&mut self, inquiry: Inquiry<'_>, saver: Option<Arc<dyn RowSaver>>) -> Result<Option<Snapshots>> {
        let (mut nearest, mut distance_max) = (Vec::new(), inquiry.distance_max);
        let found = self.each_shard(inquiry, &mut |scope, memo, visible| {
            memo.next = 0;
            if !judging::judge(scope, memo, visible, inquiry.statistics)? {
                return Ok(None);
            }
            let matched = &memo.matched & visible;
            let Some(clause) = scope.query.nearest.filter(|_| !matched.is_empty()) else { return Ok(Some(matched)) };
            let Some(matched) = nearest_among(scope, memo, &matched, clause, distance_max, inquiry.statistics)? else {
                return Ok(None);
            };
            if let Goal::Nearest { count: count @ 1.., .. } = scope.query.vectors[clause].probe.goal() {
                nearest.extend(matched.iter().filter_map(|no| memo.figures.get(no, clause)));
                if nearest.len() >= count {
                    distance_max = *nearest.select_nth_unstable_by(count - 1, f64::total_cmp).1;
                    nearest.truncate(count);
                }
            }
            Ok(Some(matched))
        })?;
        let (Some(found), mut snapshots, now) = (found, Snapshots::default(), self.now) else { return Ok(None) };
        for (region, mut matched) in found.into_iter().filter(|(_, matched)| !matched.is_empty()) {
            snapshots.matches += matched.len();
            let Some(saver) = &saver else { continue };
            snapshots.regions.push(region);
            self.update(region, &mut |shard, _| {
                let (holder, figures) =
                    (Holder::Search(Arc::downgrade(&snapshots.owner)), shard.take_memo(inquiry.owner).figures);
                shard.snapshots.push(Snapshot::new(
                    holder,
                    now,
                    Arc::clone(saver),
                    std::mem::take(&mut matched),
                    figures,
                ));
                Ok(())
            })?;
        }
        Ok(Some(snapshots))
    }

    /// Works on one of a search's snapshots. `None` if that is lost, as after a flush or a change of mode.
    pub fn open<R>(
        &mut self,
        snapshots: &Snapshots,
        position: usize,
        work: &mut dyn FnMut(OpenSnapshot<'_>) -> Result<R>,
    ) -> Result<Option<R>> {
        let region = snapshots.regions[position];
        if region >= self.keyspace.regions() {
            return Ok(None);
        }
        let is_own = |it: &&mut Snapshot| matches!(&it.holder, Holder::Search(owner) if owner.as_ptr() == Arc::as_ptr(&snapshots.owner));
        let result = self.update(region, &mut |shard, items| {
            let indexed = Indexed { schema: &shard.schema, documents: &shard.documents, fields: &shard.fields, items };
            shard.snapshots.iter_mut().find(is_own).map(|snapshot| work(OpenSnapshot { indexed, snapshot })).transpose()
        });
        result.map(Option::flatten)
    }

    /// Visits the locally available content of a cursor's rows, each with its position in `keys`. The cursor's
    /// snapshots release these rows, and are kept until `expires`.
    pub fn fetch(
        &mut self,
        cursor: u64,
        expires: UnixMs,
        keys: &[&[u8]],
        visit: &mut dyn FnMut(usize, Content<'_>) -> Result<()>,
    ) -> Result<()> {
        let (now, meter, mut buffer) = (self.now, self.meter, Vec::new());
        let is_own = |it: &&mut Snapshot| matches!(it.holder, Holder::Cursor { id, .. } if id == cursor);
        for region in 0..self.keyspace.regions() {
            meter.spend(LOOKUP_COST * (4 + keys.len() as u64) / 4);
            self.update(region, &mut |shard, items| {
                let mut then = now;
                for snapshot in shard.snapshots.iter_mut().filter(is_own) {
                    (snapshot.holder, then) = (Holder::Cursor { id: cursor, expires }, snapshot.now);
                }
                for (position, key) in keys.iter().map(|key| items.hashed(key)).enumerate() {
                    // A retried round may have left a second snapshot.
                    for snapshot in shard.snapshots.iter_mut().filter(is_own) {
                        let saved = snapshot.release(key.key, shard.documents.find(key));
                        saved.iter().try_for_each(|row| visit(position, Content::Saved(row)))?;
                    }
                    let document = items
                        .stored(key, then)
                        .and_then(|it| Document::of(it.read(&mut buffer).value, shard.schema.key_type));
                    document.into_iter().try_for_each(|document| visit(position, Content::Current(document)))?;
                }
                shard.drop_abandoned(Some(now));
                Ok(())
            })?;
        }
        Ok(())
    }
}

/// Selects the nearest documents, and scores them. `None` if too many vectors were not scanned in advance.
fn nearest_among(
    scope: Scope<'_>,
    memo: &mut Memo,
    matched: &RoaringBitmap,
    clause: usize,
    distance_max: f64,
    statistics: Option<&Statistics>,
) -> Result<Option<RoaringBitmap>> {
    let (none, budget) = (RoaringBitmap::new(), scope.meter.budget());
    let found = judging::attempt(scope, memo, &none, budget, |it| it.by_distance(clause, matched, distance_max))?;
    let Some((found, _)) = found else { return Ok(None) };
    if let Some(statistics) = statistics {
        judging::attempt(scope, memo, &found, u64::MAX, |it| scoring::score(it, &found, statistics))?;
    }
    Ok(Some(found))
}
