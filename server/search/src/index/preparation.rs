//! The part of a search that needs no consistent state: indexing the backlog in slices, and scanning vectors without
//! the lock. A [`Reader`](super::Reader) gives the same results without it, but holds the lock for longer.

use super::evaluation::Evaluation;
use super::planning::{Estimate, depth_of};
use super::shard::Shard;
use super::{SLICE, shards};
use crate::FieldNo;
use crate::query::Query;
use crate::schema::Schema;
use crate::vector::{Cutoff, Scan};
use larder_base::clock::UnixMs;
use larder_base::planted::{Bug, planted};
use larder_base::search_catalog::IndexRecord;
use larder_keyspace::Keyspace;
use larder_keyspace::derived::View;
use std::sync::Arc;

/// Vector clauses beyond this number are left to the step, which bounds the memory of the scans.
const SCANS_MAX: usize = 8;

/// What the caller of [`Preparation::step`] does next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    /// Lets others use the partition.
    Indexing,
    /// The same, and sees to it that there is memory: no write has reserved it.
    Building,
    /// Unlocks, and calls [`Preparation::scan`] until that is done.
    Scanning,
    /// Reads the partition, and only then drops the preparation.
    Ready,
}

pub struct Preparation {
    record: Arc<IndexRecord>,
    query: Option<Arc<Query>>,
    region: u16,
    /// The dirty keys and the last sweep of the region that it waits for. Later changes could keep it busy for ever.
    awaited: Option<(u64, u64)>,
    /// For a query whose only vector clause is KNN: how far the next region's scan must look.
    cutoff: Option<Cutoff>,
    scanning: Vec<(FieldNo, Scan)>,
    scanned: Vec<(FieldNo, Scan)>,
    /// Shards refer to these weakly, so an abandoned search leaves nothing behind.
    kept: Vec<Arc<Scan>>,
}

impl Preparation {
    /// `distance_max` is the one that the reader will get.
    pub fn new(record: Arc<IndexRecord>, query: Option<Arc<Query>>, distance_max: f64) -> Self {
        let nearest = query.as_ref().filter(|query| query.nearest.is_some() && query.vectors.len() == 1);
        let cutoff = nearest.map(|query| Cutoff::initial(&query.vectors[0].probe, distance_max));
        let (scanning, scanned, kept) = Default::default();
        Self { record, query, region: 0, awaited: None, cutoff, scanning, scanned, kept }
    }

    /// Does one slice of work under the lock.
    pub fn step(&mut self, keyspace: &mut Keyspace, now: UnixMs) -> Progress {
        let (record, regions, mut budget) = (Arc::clone(&self.record), keyspace.regions(), SLICE);
        let Ok(schema) = Schema::of(&record) else { return Progress::Ready };
        let depth = depth_of(self.query.as_deref());
        while self.region < regions && !planted(Bug::SearchSkipsDirtyKeys) {
            let progress = shards::update(keyspace, self.region, &record, &schema, &mut |shard, items| {
                if !self.scanned.is_empty() {
                    return self.hand_over(shard);
                }
                shard.require(depth);
                shard.catch_up(items, depth, &mut budget);
                match () {
                    () if shard.is_building(depth) => Progress::Building,
                    () if shard.has_changes() && self.waits_for_changes(shard) => Progress::Indexing,
                    () => self.begin_scans(shard, items, now, regions),
                }
            });
            if let Some(progress) = progress.filter(|progress| *progress != Progress::Ready) {
                return progress;
            }
            (self.region, self.awaited) = (self.region + 1, None);
            self.scanned.clear();
        }
        Progress::Ready
    }

    /// Each slice after the sweeps indexes at least one dirty key.
    fn waits_for_changes(&mut self, shard: &Shard) -> bool {
        let (dirty, sweeps) = shard.changes();
        let (keys, sweep) = self.awaited.get_or_insert((dirty, shard.finished_sweeps + sweeps));
        sweeps > 0 && shard.finished_sweeps < *sweep || std::mem::replace(keys, keys.saturating_sub(1)) > 0
    }

    fn begin_scans(&mut self, shard: &mut Shard, items: View<'_>, now: UnixMs, regions: u16) -> Progress {
        let visible = shard.settled(now);
        let Some(query) = self.query.as_ref().filter(|query| !query.vectors.is_empty()) else { return Progress::Ready };
        // The scan of another search for the same vector may be gone by the time of this one's step.
        self.kept.extend(query.vectors.iter().filter_map(|clause| shard.scan_for(clause.field, &clause.probe)));
        let estimate = Estimate::of(shard, query);
        if estimate.filter_cost > 5 * SLICE || !cfg!(test) && estimate.vector_cost() * u64::from(regions) < SLICE {
            return Progress::Ready;
        }
        let mut evaluation = Evaluation::new(shard, items, query, now, &|| false);
        evaluation.candidates = Some(Vec::new());
        evaluation.run(&visible, f64::INFINITY);
        for (clause, candidates) in evaluation.candidates.into_iter().flatten().take(SCANS_MAX) {
            let (field, probe) = (query.vectors[clause].field, &query.vectors[clause].probe);
            let distance_max = self.cutoff.as_ref().map_or(f64::INFINITY, |cutoff| cutoff.distance);
            let scan = shard.fields[field].vectors().map(|column| column.scan(probe, candidates, distance_max));
            self.scanning.extend(scan.map(|scan| (field, scan)));
        }
        if self.scanning.is_empty() { Progress::Ready } else { Progress::Scanning }
    }

    /// Does one slice of work without the lock. Returns whether the next step is due.
    pub fn scan(&mut self) -> bool {
        self.scanned.extend(self.scanning.pop_if(|(_, scan)| scan.advance()));
        self.scanning.is_empty()
    }

    fn hand_over(&mut self, shard: &mut Shard) -> Progress {
        shard.scans.retain(|(_, scan)| scan.strong_count() > 0);
        for (field, scan) in self.scanned.drain(..) {
            self.cutoff.iter_mut().for_each(|cutoff| scan.tighten(cutoff));
            let scan = Arc::new(scan);
            shard.scans.push((field, Arc::downgrade(&scan)));
            self.kept.push(scan);
        }
        Progress::Ready
    }
}
