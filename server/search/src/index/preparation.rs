//! The phase of a search that needs no consistent state: indexing the backlog and evaluating the filter in slices, and
//! scanning vectors without the lock. A [`Reader`] gives the same results without it, but holds the lock longer.

use super::evaluation::Scope;
use super::judging::{self, Texts};
use super::memo::Memo;
use super::meter::Meter;
use super::reader::{Inquiry, Reader};
use super::shard::{Depth, Shard};
use crate::Result;
use crate::vector::{Cutoff, Goal, Scan};
use larder_base::clock::UnixMs;
use larder_base::planted::{Bug, planted};
use larder_keyspace::derived::View;
use roaring::RoaringBitmap;

/// Range clauses beyond this number are not scanned in advance, which bounds the memory of the scans.
const SCANS_MAX: usize = 8;
/// FT.INFO waits for this many slices of a partition's build, and then reports that it is under way.
const INFO_SLICES_MAX: u32 = 64;

/// What the caller of [`Preparation::step`] does next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    /// Release the lock, so that other commands can run, and step again.
    Working,
    /// As for `Working`, but also make room in memory: no write has reserved any for the build.
    Building,
    /// Sleep briefly: the search waits for memory, or for another search's text scan.
    Waiting,
    /// Release the lock, and call [`Preparation::scan`] until it returns true.
    Scanning,
    /// Read the partition: the preparation is complete.
    Ready,
}

/// What comes next in a region.
#[derive(Default, Clone, Copy, PartialEq, Eq)]
enum Stage {
    #[default]
    Backlog,
    Ranges,
    Filter,
    Done,
}

#[derive(Default)]
pub struct Preparation {
    /// Whether to evaluate the filter in advance even if no long vector scan needs that. By default the reader
    /// evaluates it, since most filters are cheap.
    is_thorough: bool,
    region: u16,
    stage: Stage,
    /// How many more dirty keys to wait for, and up to which sweep. Fixed once for each region, so that continuous
    /// writes cannot starve the search.
    awaited: Option<(u64, u64)>,
    info_slices: u32,
    /// For a query whose only vector clause is KNN: the distance limit for the next region's scan.
    cutoff: Option<Cutoff>,
    /// Vector scans in progress, each with the position of its clause.
    scanning: Vec<(usize, Scan)>,
    scanned: Vec<(usize, Scan)>,
    /// Estimated cost of the work that the reader must do without releasing the lock.
    pub unsliced_cost: u64,
}

impl Preparation {
    /// A preparation that also evaluates the filter, for a search whose reader has run out of budget.
    pub fn thorough() -> Self {
        Self { is_thorough: true, ..Self::default() }
    }

    /// Does one slice of work under the lock. FT.INFO has no inquiry.
    pub fn step(&mut self, reader: &mut Reader<'_>, inquiry: Option<Inquiry<'_>>) -> Result<Progress> {
        let (regions, now, meter) = (reader.keyspace.regions(), reader.now, reader.meter);
        while self.region < regions && !planted(Bug::SearchSkipsDirtyKeys) {
            let progress = reader.update(self.region, &mut |shard, items| match inquiry {
                Some(inquiry) => self.prepare(shard, items, inquiry, regions, now, meter),
                None => Ok(self.prepare_totals(shard, items, meter)),
            })?;
            if let Some(progress) = progress.filter(|progress| *progress != Progress::Ready) {
                return meter.check_time().map(|()| progress);
            }
            (self.region, self.stage, self.awaited) = (self.region + 1, Stage::Backlog, None);
            self.scanned.clear();
        }
        Ok(Progress::Ready)
    }

    /// Does one slice of work without the lock. Returns whether the next step is due.
    pub fn scan(&mut self) -> bool {
        self.scanned.extend(self.scanning.pop_if(|(_, scan)| scan.advance()));
        self.scanning.is_empty()
    }

    fn prepare_totals(&mut self, shard: &mut Shard, items: View<'_>, meter: &Meter) -> Progress {
        if !shard.list_keys(items, meter) {
            return Progress::Building;
        }
        let depth = if self.info_slices < INFO_SLICES_MAX { Depth::Words } else { Depth::Changes };
        let progress = self.catch_up(shard, items, depth, meter);
        self.info_slices += u32::from(progress == Progress::Building);
        progress
    }

    fn catch_up(&mut self, shard: &mut Shard, items: View<'_>, depth: Depth, meter: &Meter) -> Progress {
        shard.catch_up(items, depth, meter);
        match () {
            () if shard.is_building(depth) => Progress::Building,
            () if shard.has_changes() && self.waits_for_changes(shard) => Progress::Working,
            () => {
                self.unsliced_cost += shard.unsettled() * shard.document_cost;
                Progress::Ready
            }
        }
    }

    /// Whether to keep waiting for the changes that were pending at the first call. Counting calls suffices, since each
    /// slice after the sweeps indexes at least one dirty key.
    fn waits_for_changes(&mut self, shard: &Shard) -> bool {
        let (dirty, sweeps) = shard.changes();
        let (keys, sweep) = self.awaited.get_or_insert((dirty, shard.finished_sweeps + sweeps));
        sweeps > 0 && shard.finished_sweeps < *sweep || std::mem::replace(keys, keys.saturating_sub(1)) > 0
    }

    fn prepare(
        &mut self,
        shard: &mut Shard,
        items: View<'_>,
        inquiry: Inquiry<'_>,
        regions: u16,
        now: UnixMs,
        meter: &Meter,
    ) -> Result<Progress> {
        if self.stage == Stage::Backlog {
            match self.catch_up(shard, items, Depth::Keys, meter) {
                Progress::Ready => self.stage = Stage::Ranges,
                progress => return Ok(progress),
            }
        }
        let (query, documents) = (inquiry.query, u64::from(shard.documents.len()));
        let clauses = query.vectors.iter().filter(|_| !inquiry.counts_words);
        let scan_cost: u64 = clauses.map(|clause| clause.probe.cost(documents)).sum();
        let judges = !query.is_long && (self.is_thorough || is_worth_unlocking(scan_cost, regions, meter));
        let mut progress = Progress::Ready;
        if judges || !query.sought.is_empty() {
            let mut memo = shard.take_memo(inquiry.owner);
            self.hand_over(&mut memo);
            progress = match judging::provide_texts(shard, &mut memo, items, query, inquiry.scores(), now, meter)? {
                Texts::Unfinished => Progress::Working,
                Texts::Awaited => Progress::Waiting,
                Texts::Ready if judges && self.stage != Stage::Done => {
                    let settled = shard.settled(now);
                    self.judge(Scope { shard, items, query, now, meter }, &mut memo, &settled, inquiry, regions)?
                }
                Texts::Ready => Progress::Ready,
            };
            shard.memos.push(memo);
        }
        if progress == Progress::Ready && !inquiry.counts_words {
            self.unsliced_cost += nearest_cost(shard, inquiry);
        }
        Ok(progress)
    }

    fn judge(
        &mut self,
        scope: Scope<'_>,
        memo: &mut Memo,
        settled: &RoaringBitmap,
        inquiry: Inquiry<'_>,
        regions: u16,
    ) -> Result<Progress> {
        let query = scope.query;
        if !judging::expand(scope, memo) {
            return Ok(Progress::Working);
        } else if inquiry.counts_words {
            return Ok(Progress::Ready);
        }
        let is_worth_a_scan = |clause: usize, candidates: &RoaringBitmap| {
            is_worth_unlocking(query.vectors[clause].probe.cost(candidates.len()), regions, scope.meter)
        };
        if self.stage == Stage::Ranges {
            self.stage = Stage::Filter;
            let ranges = range_candidates(scope, memo, &(settled - &memo.judged))?.into_iter();
            for (clause, candidates) in ranges.filter(|it| is_worth_a_scan(it.0, &it.1)).take(SCANS_MAX) {
                self.begin_scan(scope, clause, candidates);
            }
        }
        if self.scanning.is_empty() {
            if !judging::judge(scope, memo, settled, inquiry.statistics)? {
                return Ok(Progress::Working);
            }
            self.stage = Stage::Done;
            let candidates = &memo.matched & settled;
            if let Some(clause) = query.nearest.filter(|clause| is_worth_a_scan(*clause, &candidates)) {
                if query.vectors.len() == 1 && self.cutoff.is_none() {
                    self.cutoff = Some(Cutoff::initial(&query.vectors[clause].probe, inquiry.distance_max));
                }
                self.begin_scan(scope, clause, candidates);
            }
        }
        Ok(if self.scanning.is_empty() { Progress::Ready } else { Progress::Scanning })
    }

    fn begin_scan(&mut self, scope: Scope<'_>, position: usize, candidates: RoaringBitmap) {
        let clause = &scope.query.vectors[position];
        let distance_max = self.cutoff.as_ref().map_or(f64::INFINITY, |cutoff| cutoff.distance);
        let column = scope.shard.fields[clause.field].vectors();
        self.scanning.extend(column.map(|column| (position, column.scan(&clause.probe, candidates, distance_max))));
    }

    fn hand_over(&mut self, memo: &mut Memo) {
        for (clause, scan) in self.scanned.drain(..) {
            self.cutoff.iter_mut().for_each(|cutoff| scan.tighten(cutoff));
            memo.scans.retain(|(other, _)| *other != clause);
            memo.scans.push((clause, scan));
        }
    }
}

/// Whether scans of this cost in each region would take more than a slice.
fn is_worth_unlocking(cost: u64, regions: u16, meter: &Meter) -> bool {
    cost * u64::from(regions) >= if cfg!(test) { 1 } else { meter.budget() }
}

/// The candidates of each VECTOR_RANGE clause: all documents, if the other clauses are too expensive to tell.
fn range_candidates(scope: Scope<'_>, memo: &mut Memo, among: &RoaringBitmap) -> Result<Vec<(usize, RoaringBitmap)>> {
    let ranges = (0..scope.query.vectors.len()).filter(|clause| Some(*clause) != scope.query.nearest);
    if ranges.clone().next().is_none() {
        return Ok(Vec::new());
    }
    let listed = judging::attempt(scope, memo, among, scope.meter.budget(), |evaluation| {
        evaluation.candidates = Some(Vec::new());
        evaluation.matching(&scope.query.filter, among);
        evaluation.candidates.take()
    })?;
    Ok(listed.and_then(|(listed, _)| listed).unwrap_or_else(|| ranges.map(|clause| (clause, among.clone())).collect()))
}

/// The cost of reading the full-precision vectors that a KNN clause needs in a shard.
fn nearest_cost(shard: &Shard, inquiry: Inquiry<'_>) -> u64 {
    let Some(position) = inquiry.query.nearest else { return 0 };
    let (clause, documents) = (&inquiry.query.vectors[position], u64::from(shard.documents.len()));
    let memo = shard.memos.iter().find(|memo| memo.is_of(inquiry.owner));
    let read = match (memo.and_then(|memo| memo.scan(position)), clause.probe.goal()) {
        (Some(scan), _) => scan.shortlisted(),
        (None, Goal::Nearest { count, .. }) if !shard.fields[clause.field].has_vector_lists => count as u64,
        (None, _) => documents,
    };
    read.min(documents) * shard.original_cost()
}
