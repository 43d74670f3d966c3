//! Bounds the distances of a column's rows, and lists those that may be results.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::sync::Arc;

use fearless_simd::prelude::*;
use fearless_simd::{dispatch, i8x32, i16x16, i32x8};
use larder_keyspace::prefetch_whole;
use roaring::RoaringBitmap;
use smallvec::SmallVec;

use super::block::{Block, Layout};
use super::column::Rows;
use super::quantize::{CHUNK, Codes};
use super::sketch::{self, Estimator, GROUP_ROWS};
use super::{Column, Goal, Probe};
use crate::DocumentNo;

const SLICE_COST: u64 = 150_000;
/// A search among this many candidates is exact, whatever the algorithm.
const EXACT_CANDIDATES_MAX: u64 = 1000;
/// Neighbours that a scan finds beyond those wanted, so that a few can be removed before its result is used.
const SPARE_NEIGHBOURS: usize = 3;
const BATCH_ROWS: usize = 128;
/// Batch size when sketches preselect the rows. It is smaller, since each batch tightens the cutoff for the next.
const SELECTED_BATCH_ROWS: usize = 16;
const PREFETCHED_ROWS: usize = 8;

/// A scan of a snapshot, which needs no lock. [`Column::search`] uses its result.
#[derive(Debug)]
pub struct Scan {
    probe: Arc<Probe>,
    pub(super) rows: Rows,
    pub(super) candidates: RoaringBitmap,
    pub(super) shortlist: Shortlist,
}

impl Column {
    /// Begins a scan. It saves no work for a search that looks beyond `distance_max`.
    pub fn scan(&self, probe: &Arc<Probe>, candidates: RoaringBitmap, distance_max: f64) -> Scan {
        let shortlist = Shortlist::new(Cutoff::of(probe, distance_max));
        Scan { probe: probe.clone(), rows: self.rows.clone(), candidates, shortlist }
    }
}

impl Scan {
    /// Does a slice of the work. Returns true when all is done.
    pub fn advance(&mut self) -> bool {
        self.shortlist.advance(&self.rows, &self.probe, &self.candidates)
    }

    /// An upper bound on the original vectors that a search reads, if the column does not change.
    pub fn shortlisted(&self) -> u64 {
        self.shortlist.entries.iter().filter(|entry| entry.1 <= self.shortlist.cutoff.distance).count() as u64
    }

    /// Tightens a cutoff that spans several columns with the nearest rows of this scan.
    pub fn tighten(&self, cutoff: &mut Cutoff) {
        let own = &self.shortlist.cutoff;
        own.smallest.iter().for_each(|distance| cutoff.offer(distance.0));
        cutoff.offer(own.distance);
    }

    pub fn is_for(&self, probe: &Probe) -> bool {
        *self.probe == *probe
    }
}

/// Never NaN.
#[derive(Debug, PartialEq)]
struct Distance(f64);

impl Eq for Distance {}

impl Ord for Distance {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.total_cmp(&other.0)
    }
}

impl PartialOrd for Distance {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// A running distance limit: the `count`-th smallest distance offered so far.
#[derive(Debug)]
pub struct Cutoff {
    pub distance: f64,
    count: usize,
    smallest: BinaryHeap<Distance>,
}

impl Cutoff {
    pub fn new(count: usize, distance: f64) -> Self {
        Self { distance, count, smallest: BinaryHeap::new() }
    }

    /// The first cutoff for consecutive scans. With sketches it ignores `distance_max`: the rows that sketches miss
    /// depend on the cutoff, and must be the same for every node and page.
    pub fn initial(probe: &Probe, distance_max: f64) -> Self {
        Self::of(probe, if probe.has_sketches() { f64::INFINITY } else { distance_max })
    }

    fn of(probe: &Probe, distance_max: f64) -> Self {
        Self::new(probe.count().saturating_add(SPARE_NEIGHBOURS + probe.count() / 16), distance_max.min(probe.radius()))
    }

    pub fn offer(&mut self, distance: f64) {
        if distance < self.distance && self.count != usize::MAX {
            self.smallest.push(Distance(distance));
            if self.smallest.len() >= self.count {
                self.distance = self.smallest.pop().map_or(distance, |largest| largest.0);
            }
        }
    }
}

/// Every candidate before `next` is among the entries or farther than the cutoff.
#[derive(Debug)]
pub(super) struct Shortlist {
    /// Documents with lower bounds of their distances.
    pub entries: Vec<(DocumentNo, f64)>,
    pub cutoff: Cutoff,
    /// `None` at the end.
    pub next: Option<DocumentNo>,
    /// Distance estimates from the sketches, for the blocks from `next` on, last block first. NaN for finished rows.
    estimates: Vec<f32>,
}

impl Shortlist {
    pub fn new(cutoff: Cutoff) -> Self {
        Self { entries: Vec::new(), cutoff, next: Some(0), estimates: Vec::new() }
    }

    pub fn advance(&mut self, rows: &Rows, probe: &Probe, candidates: &RoaringBitmap) -> bool {
        let ef_runtime = ef_runtime(rows, probe, candidates);
        let (mut batch, mut cost) = (SmallVec::<DocumentNo, BATCH_ROWS>::new(), 0);
        while let Some(next) = self.next.filter(|_| cost < SLICE_COST) {
            if let Some(ef_runtime) = ef_runtime {
                if self.estimates.is_empty() {
                    cost += self.estimate(rows, probe, candidates, next, ef_runtime);
                }
                let mut selected = self.select(rows, next);
                while selected != 0 {
                    batch.extend(Some(next + selected.trailing_zeros()).filter(|&no| candidates.contains(no)));
                    selected &= selected - 1;
                }
                if batch.len() < SELECTED_BATCH_ROWS {
                    continue;
                }
            } else {
                batch.resize(BATCH_ROWS.min(rows.layout.block_rows()), 0);
                let length = candidates.range(next..).next_many(&mut batch).len();
                batch.truncate(length);
                self.next = batch.last().and_then(|last| last.checked_add(1));
            }
            cost += self.add_batch(rows, probe, &batch);
            batch.clear();
        }
        self.add_batch(rows, probe, &batch);
        if self.next.is_none() {
            self.estimates = Vec::new();
        }
        self.next.is_none()
    }

    /// Reads the sketches of a slice's blocks, and returns the cost. The most promising rows are added at once, so
    /// that all others meet a cutoff that is nearly final.
    fn estimate(
        &mut self,
        rows: &Rows,
        probe: &Probe,
        candidates: &RoaringBitmap,
        first: DocumentNo,
        ef_runtime: usize,
    ) -> u64 {
        let block_rows = rows.layout.block_rows();
        let block_cost = rows.layout.row_cost() * (block_rows / GROUP_ROWS) as u64;
        let blocks = &rows.blocks[rows.layout.locate(first).0..];
        let count = blocks.len().min((SLICE_COST / block_cost) as usize).max(1);
        self.estimates.resize(count * block_rows, f32::NAN);
        let (mut estimator, mut best) = (None::<Estimator>, Vec::with_capacity(count));
        for (block_no, (block, estimates)) in blocks.iter().zip(self.estimates.rchunks_mut(block_rows)).enumerate() {
            let Some(block) = block else { continue };
            estimator.take_if(|estimator| !Arc::ptr_eq(&estimator.center, &block.center));
            let estimator = estimator.get_or_insert_with(|| Estimator::new(probe, &block.center, ef_runtime));
            let at = dispatch!(rows.instructions, simd => {
                let least = estimator.estimate(simd, &block.sketches, estimates);
                sketch::select(simd, estimates, least).trailing_zeros() as usize
            });
            let document = first + (block_no * block_rows + at) as DocumentNo;
            if f64::from(estimates[at]) <= self.cutoff.distance && candidates.contains(document) {
                estimates[at] = f32::NAN;
                best.push(document);
            }
        }
        count as u64 * block_cost + self.add_batch(rows, probe, &best)
    }

    /// Advances past the block that begins at `first`. Returns a bitmask of its rows with estimates within the cutoff.
    fn select(&mut self, rows: &Rows, first: DocumentNo) -> u128 {
        let next = first.checked_add(rows.layout.block_rows() as DocumentNo);
        self.next = next.filter(|&next| rows.layout.locate(next).0 < rows.blocks.len());
        let estimates = self.estimates.drain(self.estimates.len() - rows.layout.block_rows()..);
        dispatch!(rows.instructions, simd => sketch::select(simd, estimates.as_slice(), self.cutoff.distance as f32))
    }

    /// Takes documents in ascending order, and returns the cost.
    fn add_batch(&mut self, rows: &Rows, probe: &Probe, batch: &[DocumentNo]) -> u64 {
        let cost = batch.len() as u64 * rows.layout.row_cost();
        if matches!(batch, [first, .., last] if (last - first) as usize > 2 * batch.len()) {
            self.add_scattered(rows, probe, batch);
            return 2 * cost;
        }
        let mut rest = batch;
        while let Some(&first) = rest.first() {
            let block_last = first | (rows.layout.block_rows() as DocumentNo - 1);
            let run;
            (run, rest) = rest.split_at(rest.partition_point(|&document| document <= block_last));
            let Some((block, _)) = rows.find(first) else { continue };
            dispatch!(rows.instructions, simd => self.add_run(simd, &rows.layout, block, probe, run));
        }
        cost
    }

    /// Prefetches one row at a time, since some CPUs drop the prefetches of a burst.
    fn add_scattered(&mut self, rows: &Rows, probe: &Probe, batch: &[DocumentNo]) {
        let (layout, needs_tails) = (rows.layout, matches!(probe.goal(), Goal::Nearest { .. }));
        // A separate pass lets the cache misses on the blocks overlap.
        let mut found = SmallVec::<_, BATCH_ROWS>::new();
        for &document in batch {
            let Some((block, at)) = rows.find(document) else { continue };
            found.push((document, block, at, block.tail(&layout, at)));
        }
        dispatch!(rows.instructions, simd => for position in 0..found.len() + PREFETCHED_ROWS {
            if let Some(&(_, block, at, tail)) = found.get(position) {
                prefetch_whole(&block.headers[at]);
                prefetch_whole(block.head(&layout, at));
                prefetch_whole(if needs_tails { tail } else { &[] });
            }
            if let Some(&(document, block, ..)) = found.get(position.wrapping_sub(PREFETCHED_ROWS)) {
                self.add_run(simd, &layout, block, probe, &[document]);
            }
        });
    }

    /// Bounds the distances of documents in one block.
    #[inline(always)]
    fn add_run<S: Simd>(&mut self, simd: S, layout: &Layout, block: &Block, probe: &Probe, run: &[DocumentNo]) {
        let (probe_head, probe_tail) = probe.codes.as_chunks().0.split_at(layout.head_chunks);
        let is_whole_block = run.len() == block.headers.len();
        for &document in run {
            let at = layout.locate(document).1;
            let ahead = Some(at + PREFETCHED_ROWS).filter(|&ahead| is_whole_block && ahead < run.len());
            prefetch_whole(ahead.map_or(&[][..], |ahead| block.head(layout, ahead)));
            let Some(header) = block.header(at) else { continue };
            // This error bound and the bound on the tails' product both follow from the Cauchy-Schwarz inequality.
            let error = header.error + probe.header.error * (1.0 + header.error);
            let scale = header.scale * probe.header.scale;
            let head = dot(simd, block.head(layout, at), probe_head);
            let cosine_max = head as f32 * scale + (header.tail_norm * probe.header.tail_norm + error);
            if probe.lower.distance(header.norm, cosine_max) > self.cutoff.distance {
                continue;
            }
            prefetch_whole(ahead.map_or(&[][..], |ahead| block.tail(layout, ahead)));
            let cosine = (head + dot(simd, block.tail(layout, at), probe_tail)) as f32 * scale;
            let lower = probe.lower.distance(header.norm, cosine + error);
            if lower > self.cutoff.distance {
                continue;
            }
            self.add(document, lower, probe.upper.distance(header.norm, cosine - error));
        }
    }

    #[cold]
    fn add(&mut self, document: DocumentNo, lower: f64, upper: f64) {
        self.entries.push((document, if lower.is_nan() { f64::NEG_INFINITY } else { lower }));
        self.cutoff.offer(upper);
    }
}

/// The `EF_RUNTIME` for a scan with sketches, or `None` for an exact scan. All sketches would be read, at the cost of
/// one row for each group, so they pay only with more candidates than groups.
pub(super) fn ef_runtime(rows: &Rows, probe: &Probe, candidates: &RoaringBitmap) -> Option<usize> {
    let Goal::Nearest { ef_runtime, .. } = probe.goal() else { return None };
    let groups = rows.blocks.len() * rows.layout.block_rows() / GROUP_ROWS;
    let exact_max = EXACT_CANDIDATES_MAX.max(groups.max(ef_runtime) as u64);
    (rows.layout.sketch_words > 0 && candidates.len() > exact_max).then_some(ef_runtime)
}

#[inline(always)]
fn dot<S: Simd>(simd: S, row: &[Codes], probe: &[[i16; CHUNK]]) -> i32 {
    let mut sums = i32x8::splat(simd, 0);
    for (&row, probe) in row.iter().zip(probe) {
        let (low, high) = i8x32::simd_from(simd, row).widen();
        sums += low.pairwise_dot_product(i16x16::from_slice(simd, &probe[..CHUNK / 2]))
            + high.pairwise_dot_product(i16x16::from_slice(simd, &probe[CHUNK / 2..]));
    }
    sums.reduce_sum()
}
