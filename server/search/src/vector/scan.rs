//! Bounds the distances of a column's rows, and lists those that may be results.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::sync::Arc;

use fearless_simd::prelude::*;
use fearless_simd::{dispatch, i8x32, i16x16, i32x8};
use roaring::RoaringBitmap;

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
/// Batches are shorter behind sketches, since each one improves the cutoff for the next.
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
    pub fn scan(&self, probe: &Arc<Probe>, candidates: RoaringBitmap) -> Scan {
        let count = probe.count().saturating_add(SPARE_NEIGHBOURS + probe.count() / 16);
        let shortlist = Shortlist::new(Cutoff::new(count, probe.radius()));
        Scan { probe: probe.clone(), rows: self.rows.clone(), candidates, shortlist }
    }
}

impl Scan {
    /// Does a slice of the work. Returns true when all is done.
    pub fn advance(&mut self) -> bool {
        self.shortlist.advance(&self.rows, &self.probe, &self.candidates)
    }

    /// The most originals that a search reads if nothing changes.
    pub fn shortlisted(&self) -> u64 {
        self.shortlist.entries.iter().filter(|entry| entry.1 <= self.shortlist.cutoff.distance).count() as u64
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

/// A limit that falls to the largest of the `count` smallest distances that it is offered.
#[derive(Debug)]
pub(super) struct Cutoff {
    pub distance: f64,
    count: usize,
    smallest: BinaryHeap<Distance>,
}

impl Cutoff {
    pub fn new(count: usize, distance: f64) -> Self {
        Self { distance, count, smallest: BinaryHeap::new() }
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
    /// From the sketches, for the blocks from `next` on, with the last block first. NaN for rows that are done.
    estimates: Vec<f32>,
}

impl Shortlist {
    pub fn new(cutoff: Cutoff) -> Self {
        Self { entries: Vec::new(), cutoff, next: Some(0), estimates: Vec::new() }
    }

    pub fn advance(&mut self, rows: &Rows, probe: &Probe, candidates: &RoaringBitmap) -> bool {
        let ef_runtime = ef_runtime(rows, probe, candidates);
        let (mut batch, mut cost) = (Vec::with_capacity(BATCH_ROWS), 0);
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

    /// Passes the block that begins with `first`, and returns the rows whose estimates are within the cutoff.
    fn select(&mut self, rows: &Rows, first: DocumentNo) -> u128 {
        let next = first.checked_add(rows.layout.block_rows() as DocumentNo);
        self.next = next.filter(|&next| rows.layout.locate(next).0 < rows.blocks.len());
        let estimates = self.estimates.drain(self.estimates.len() - rows.layout.block_rows()..);
        dispatch!(rows.instructions, simd => sketch::select(simd, estimates.as_slice(), self.cutoff.distance as f32))
    }

    /// Takes documents in ascending order, and returns the cost.
    fn add_batch(&mut self, rows: &Rows, probe: &Probe, batch: &[DocumentNo]) -> u64 {
        let is_sparse = matches!(batch, [first, .., last] if (last - first) as usize > 2 * batch.len());
        let mut ahead = if is_sparse { batch.iter() } else { [].iter() };
        let (mut rest, needs_tails) = (batch, matches!(probe.goal(), Goal::Nearest { .. }));
        while let Some(&first) = rest.first() {
            let block_last = first | (rows.layout.block_rows() as DocumentNo - 1);
            let run;
            (run, rest) = rest.split_at(rest.partition_point(|&document| document <= block_last));
            let count = (ahead.len() + PREFETCHED_ROWS).saturating_sub(rest.len());
            for (block, at) in ahead.by_ref().take(count).filter_map(|&document| rows.find(document)) {
                prefetch(&block.headers[at..=at]);
                prefetch(block.head(&rows.layout, at));
                prefetch(if needs_tails { block.tail(&rows.layout, at) } else { &[] });
            }
            let Some((block, _)) = rows.find(first) else { continue };
            dispatch!(rows.instructions, simd => self.add_run(simd, &rows.layout, block, probe, run));
        }
        batch.len() as u64 * rows.layout.row_cost() * if is_sparse { 2 } else { 1 }
    }

    /// Bounds the distances of documents in one block.
    #[inline(always)]
    fn add_run<S: Simd>(&mut self, simd: S, layout: &Layout, block: &Block, probe: &Probe, run: &[DocumentNo]) {
        let (probe_head, probe_tail) = probe.codes.as_chunks().0.split_at(layout.head_chunks);
        let is_whole_block = run.len() == block.headers.len();
        for &document in run {
            let at = layout.locate(document).1;
            let ahead = Some(at + PREFETCHED_ROWS).filter(|&ahead| is_whole_block && ahead < run.len());
            prefetch(ahead.map_or(&[][..], |ahead| block.head(layout, ahead)));
            let Some(header) = block.header(at) else { continue };
            // Both this and the bound of the tails' product are the Cauchy-Schwarz inequality.
            let error = header.error + probe.header.error * (1.0 + header.error);
            let scale = header.scale * probe.header.scale;
            let head = dot(simd, block.head(layout, at), probe_head);
            let cosine_max = head as f32 * scale + (header.tail_norm * probe.header.tail_norm + error);
            if probe.lower.distance(header.norm, cosine_max) > self.cutoff.distance {
                continue;
            }
            prefetch(ahead.map_or(&[][..], |ahead| block.tail(layout, ahead)));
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

/// Returns `None` if the scan does without sketches. It would read all of them, each group for the cost of a row.
fn ef_runtime(rows: &Rows, probe: &Probe, candidates: &RoaringBitmap) -> Option<usize> {
    let Goal::Nearest { ef_runtime, .. } = probe.goal() else { return None };
    let groups = rows.blocks.len() * rows.layout.block_rows() / GROUP_ROWS;
    let exact_max = EXACT_CANDIDATES_MAX.max(groups.max(ef_runtime) as u64);
    (rows.layout.sketch_words > 0 && candidates.len() > exact_max).then_some(ef_runtime)
}

/// Starts to load items into the cache, where the CPU has a stable intrinsic for that.
#[inline(always)]
#[cfg_attr(not(target_arch = "x86_64"), expect(unused_variables))]
fn prefetch<T>(items: &[T]) {
    #[cfg(target_arch = "x86_64")]
    if let Some(sse2) = fearless_simd::Level::baseline().as_sse2() {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        const CACHE_LINE: usize = 64;
        fearless_simd::kernel!(
            #[inline(always)]
            fn load(_sse2: Sse2, address: *const i8) {
                _mm_prefetch::<_MM_HINT_T0>(address);
            }
        );
        let (mut address, end) = (items.as_ptr().cast::<i8>(), items.as_ptr_range().end.cast());
        while address < end {
            load(sse2, address);
            address = address.wrapping_add(CACHE_LINE);
        }
    }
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
