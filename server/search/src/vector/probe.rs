//! A query's vector, and distances from it.

use super::block::Layout;
use super::element::sum_pairs;
use super::quantize::{self, Header, Scaled, UNSCALED_SQUARES};
use super::{ElementType, Goal, Metric, VectorSpec};
use crate::{Error, Result};

/// A probe's codes have a norm of 32,000, so by the Cauchy-Schwarz inequality a product with a row's fits 31 bits.
const CODE_SCALE: f32 = 1.0 / 32_000.0;
/// Exceeds the relative rounding errors of a [`Formula`] and of an exact distance together.
const FORMULA_ERROR: f32 = 2e-6;

/// Every metric is `constant + (quadratic * norm - linear * cosine) * norm`, with the norm of the stored vector.
#[derive(Debug, Clone, Copy)]
pub(super) struct Formula {
    pub constant: f32,
    pub quadratic: f32,
    pub linear: f32,
}

impl Formula {
    fn new(metric: Metric, probe_norm: f32, margin: f32) -> Self {
        match metric {
            Metric::Cosine | Metric::InnerProduct => Self { constant: margin, quadratic: 0.0, linear: probe_norm },
            Metric::L2 => {
                Self { constant: probe_norm * probe_norm * margin, quadratic: margin, linear: 2.0 * probe_norm }
            }
        }
    }

    #[inline(always)]
    pub fn distance(&self, norm: f32, cosine: f32) -> f64 {
        f64::from(self.constant + (self.quadratic * norm - self.linear * cosine) * norm)
    }
}

#[derive(Debug)]
pub struct Probe {
    spec: VectorSpec,
    goal: Goal,
    numbers: Vec<f64>,
    scaled: Scaled,
    pub(super) direction: Vec<f32>,
    pub(super) header: Header,
    pub(super) codes: Vec<i16>,
    /// Gives a lower bound of the distance for an upper bound of the cosine.
    pub(super) lower: Formula,
    pub(super) upper: Formula,
}

impl PartialEq for Probe {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
            || (self.goal == other.goal && self.numbers == other.numbers && self.spec == other.spec)
    }
}

impl Probe {
    pub fn new(spec: &VectorSpec, blob: &[u8], goal: Goal) -> Result<Self> {
        let (size, expected) = (blob.len(), spec.blob_bytes());
        if size != expected {
            return Err(Error(format!(
                "ERR query vector blob size ({size}) does not match index's expected size ({expected})"
            )));
        }
        if matches!(goal, Goal::Within(radius) if radius.is_nan()) {
            return Err(Error("ERR the radius of VECTOR_RANGE is not a number".into()));
        }
        let numbers = spec.numbers_of(blob).ok_or_else(|| Error("ERR query vector contains NaN or infinity".into()))?;
        let scaled = Scaled::new(numbers.clone());
        let direction = scaled.direction();
        let (header, codes) = quantize::round(&direction, scaled.norm(spec.metric), CODE_SCALE);
        let lower = Formula::new(spec.metric, header.norm, 1.0 - FORMULA_ERROR);
        let upper = Formula::new(spec.metric, header.norm, 1.0 + FORMULA_ERROR);
        Ok(Self { spec: spec.clone(), goal, numbers, scaled, direction, header, codes, lower, upper })
    }

    pub fn goal(&self) -> Goal {
        self.goal
    }

    /// The number of neighbours that are wanted. A range wants all.
    pub(super) fn count(&self) -> usize {
        if let Goal::Nearest { count, .. } = self.goal { count } else { usize::MAX }
    }

    pub(super) fn has_sketches(&self) -> bool {
        Layout::of(&self.spec).sketch_words > 0
    }

    pub(super) fn radius(&self) -> f64 {
        if let Goal::Within(radius) = self.goal { radius } else { f64::INFINITY }
    }

    /// The exact distance, rounded to `f32` unless the type is FLOAT64. It is never NaN: a malformed blob is
    /// infinitely far, and the cosine distance of a zero vector is 1.
    pub fn distance(&self, blob: &[u8]) -> f64 {
        let distance = self.unrounded_distance(blob).unwrap_or(f64::INFINITY);
        if self.spec.element == ElementType::Float64 { distance } else { f64::from(distance as f32) }
    }

    fn unrounded_distance(&self, blob: &[u8]) -> Option<f64> {
        let Self { spec, numbers, scaled, .. } = self;
        (blob.len() == spec.blob_bytes()).then_some(())?;
        let (times, squares) = (|left, right| left * right, spec.sum_with(blob, numbers, |number, _| number * number));
        // Only a vector of extreme magnitude is copied.
        let other = if UNSCALED_SQUARES.contains(&squares) { None } else { Some(Scaled::new(spec.numbers_of(blob)?)) };
        let (squares, factor) = other.as_ref().map_or((squares, 1.0), |other| (other.squares, other.factor));
        let scaled_product = || match &other {
            Some(other) => sum_pairs(&other.numbers, &scaled.numbers, times),
            None => spec.sum_with(blob, &scaled.numbers, times),
        };
        Some(match spec.metric {
            Metric::L2 => spec.sum_with(blob, numbers, |left, right| (left - right) * (left - right)),
            Metric::InnerProduct => match spec.sum_with(blob, numbers, times) {
                product if product.is_finite() => 1.0 - product,
                _ => 1.0 - scaled_product() * factor * scaled.factor,
            },
            Metric::Cosine => {
                let norms = (squares * scaled.squares).sqrt().max(f64::MIN_POSITIVE);
                (1.0 - scaled_product() / norms).clamp(0.0, 2.0)
            }
        })
    }

    /// The estimated nanoseconds of a scan, without reading originals. It counts on neither sketches nor an early
    /// exit, since their gain depends on the data.
    pub fn cost(&self, candidates: u64) -> u64 {
        candidates.saturating_mul(Layout::of(&self.spec).row_cost())
    }
}
