//! Estimates distances from one bit for each dimension.
//!
//! With a center `c`, a row's direction `c + r` and a probe's `c + p`, the cosine is `c·(c + p) + c·r + r·p`. Only the
//! last term needs both vectors. It is estimated from the signs of `r` that agree with the larger elements of `p`,
//! plus a margin for chance. A poor center makes `r`, `p` and so the margin larger: it costs time, not recall.

use std::sync::Arc;

use fearless_simd::prelude::*;
use fearless_simd::{f32x8, i32x8, u32x8};

use super::Probe;
use super::block::ARC_BYTES;
use super::element::sum_pairs;
use super::probe::Formula;
use super::quantize::{CHUNK, Row, dot};

/// Minimum dimensions for sketches; with fewer, they prune too few rows to be worthwhile.
pub(super) const DIMENSIONS_MIN: usize = 128;
/// The sketches of this many rows are interleaved, one in each lane of a vector register.
pub(super) const GROUP_ROWS: usize = 8;
pub(super) type Lanes = [u32; GROUP_ROWS];
/// A sketch begins with three floats: the norm, `c·r` plus the quantization error, and the weight of a sign.
pub(super) const HEADER_WORDS: usize = 3;
pub(super) type Center = Arc<[f32]>;

/// The margin at the default EF_RUNTIME, in standard deviations of the agreement between random signs.
const MARGIN: f64 = 0.8;
const MARGIN_PER_DOUBLING: f64 = 0.25;
const DEFAULT_EF_RUNTIME: f64 = 10.0;
/// Elements of a probe below this part of their mean magnitude add more noise than information.
const SIGNIFICANT_MAGNITUDE: f32 = 0.75;
/// The center moves when its squared distance from the mean exceeds this part of the variance.
const DRIFT_MAX: f64 = 0.02;

fn bits(values: &[f32; CHUNK], test: impl Fn(f32) -> bool) -> u32 {
    values.iter().enumerate().fold(0, |bits, (at, &value)| bits | (u32::from(test(value)) << at))
}

fn sum_of_magnitudes(values: &[f32], least: f32) -> f32 {
    sum_pairs(values, values, |value, _| if value.abs() >= least { value.abs() } else { 0.0 }).max(f32::MIN_POSITIVE)
}

pub(super) fn write(group: &mut [Lanes], lane: usize, row: &Row, center: &[f32]) {
    let residual: Vec<f32> = row.direction().zip(center).map(|(value, center)| value - center).collect();
    let weight = dot(&residual, &residual) / sum_of_magnitudes(&residual, 0.0);
    let header = [row.header.norm, dot(&residual, center) + row.header.error, weight].map(f32::to_bits);
    let signs = residual.as_chunks().0.iter().map(|chunk| bits(chunk, |value| value < 0.0));
    group.iter_mut().zip(header.into_iter().chain(signs)).for_each(|(lanes, word)| lanes[lane] = word);
}

/// A probe, prepared for the sketches around one center.
#[derive(Debug)]
pub(super) struct Estimator {
    pub center: Center,
    /// For each chunk, the signs and which of them are significant.
    words: Vec<[u32; 2]>,
    offset: f32,
    weight: f32,
    /// The agreement if no sign differs, with the margin.
    agreement_max: f32,
    formula: Formula,
}

impl Estimator {
    pub fn new(probe: &Probe, center: &Center, ef_runtime: usize) -> Self {
        let residual: Vec<f32> = probe.direction.iter().zip(&**center).map(|(value, center)| value - center).collect();
        let least = SIGNIFICANT_MAGNITUDE * sum_of_magnitudes(&residual, 0.0) / residual.len() as f32;
        let words_of = |chunk| [bits(chunk, |value| value < 0.0), bits(chunk, |value| value.abs() >= least)];
        let words: Vec<_> = residual.as_chunks().0.iter().map(words_of).collect();
        let significant = words.iter().map(|[_, mask]| mask.count_ones()).sum::<u32>() as f32;
        let margin = MARGIN + MARGIN_PER_DOUBLING * libm::log2(ef_runtime as f64 / DEFAULT_EF_RUNTIME).max(0.0);
        Self {
            center: center.clone(),
            words,
            offset: dot(&probe.direction, center),
            weight: dot(&residual, &residual) / sum_of_magnitudes(&residual, least),
            agreement_max: significant + margin as f32 * significant.sqrt(),
            formula: probe.lower,
        }
    }

    /// Writes a probable lower bound for each row of a block, and returns the least.
    #[inline(always)]
    pub fn estimate<S: Simd>(&self, simd: S, sketches: &[Lanes], estimates: &mut [f32]) -> f32 {
        let mut least = f32x8::splat(simd, f32::INFINITY);
        let groups = sketches.chunks_exact(HEADER_WORDS + self.words.len());
        for (estimates, group) in estimates.as_chunks_mut().0.iter_mut().zip(groups) {
            let norm: f32x8<S> = u32x8::simd_from(simd, group[0]).bitcast();
            let offset: f32x8<S> = u32x8::simd_from(simd, group[1]).bitcast();
            let weight: f32x8<S> = u32x8::simd_from(simd, group[2]).bitcast();
            let mut differing = u32x8::splat(simd, 0);
            for (&lanes, &[signs, mask]) in group[HEADER_WORDS..].iter().zip(&self.words) {
                differing += ((u32x8::simd_from(simd, lanes) ^ signs) & mask).count_ones();
            }
            let agreement = differing.bitcast::<i32x8<S>>().to_float::<f32x8<S>>() * -2.0 + self.agreement_max;
            let cosine = agreement * weight * self.weight + offset + self.offset;
            let distance =
                (norm * self.formula.quadratic - cosine * self.formula.linear) * norm + self.formula.constant;
            let distance = distance.max_precise(f32::NEG_INFINITY);
            distance.store_array(estimates);
            least = least.min(distance);
        }
        least.reduce_min()
    }
}

/// Returns a bit for each of a block's estimates that is at most `limit`.
#[inline(always)]
pub(super) fn select<S: Simd>(simd: S, estimates: &[f32], limit: f32) -> u128 {
    let mut selected = [0; size_of::<u128>()];
    for (selected, &group) in selected.iter_mut().zip(estimates.as_chunks::<GROUP_ROWS>().0) {
        *selected = f32x8::simd_from(simd, group).simd_le(limit).to_bitmask() as u8;
    }
    u128::from_le_bytes(selected)
}

/// The mean direction of a column's rows, and a center that follows it in steps.
#[derive(Debug, Default)]
pub(super) struct Mean {
    sums: Box<[f64]>,
    count: f64,
    pub center: Center,
}

impl Mean {
    pub fn new(dimensions: usize) -> Self {
        Self { sums: vec![0.0; dimensions].into(), count: 0.0, center: vec![0.0; dimensions].into() }
    }

    /// The memory used, including the previous center, which blocks may still reference.
    pub fn bytes(&self) -> usize {
        if self.sums.is_empty() { 0 } else { size_of_val(&*self.sums) + 2 * (ARC_BYTES + size_of_val(&*self.center)) }
    }

    /// A weight of -1 removes the row.
    pub fn add(&mut self, row: &Row, weight: f64) {
        self.count += weight;
        self.sums.iter_mut().zip(row.direction()).for_each(|(sum, value)| *sum += weight * f64::from(value));
    }

    /// Returns whether the center has moved.
    pub fn follow(&mut self) -> bool {
        // The mean of fewer rows would seem to drift by chance.
        if self.count < 4.0 / DRIFT_MAX {
            return false;
        }
        let mean: Vec<f32> = self.sums.iter().map(|sum| (sum / self.count) as f32).collect();
        let drift = sum_pairs(&mean, &self.center, |mean, center| (mean - center) * (mean - center));
        let variance = (1.0 - dot(&mean, &mean)).max(1e-3);
        let has_drifted = f64::from(drift / variance) > DRIFT_MAX;
        if has_drifted {
            self.center = mean.into();
        }
        has_drifted
    }
}
