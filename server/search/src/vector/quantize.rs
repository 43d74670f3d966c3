//! Splits a vector into its norm and its direction, and rounds the direction to one byte for each dimension.

use std::array;
use std::f32::consts::FRAC_1_SQRT_2;
use std::ops::Range;

use super::Metric;
use super::element::sum_pairs;

/// Directions are padded to a multiple of this many dimensions.
pub(super) const CHUNK: usize = 32;
pub(super) type Codes = [i8; CHUNK];

/// Exceeds the norm of the rounding errors in a direction, whose rotation has at most 12 stages, and in a cosine.
const ROUNDING_ERROR: f32 = 1e-5;
/// Exceeds the relative error of a norm that is summed in `f32` over 32,768 dimensions.
const NORM_MARGIN: f32 = 1.001;

/// A vector whose sum of squares is in this range needs no scaling.
pub(super) const UNSCALED_SQUARES: Range<f64> = 1e-100..1e100;

/// The number of leading chunks in a row's *head*, which is stored separately so that a scan can exit early.
pub(super) fn head_chunks(chunks: usize) -> usize {
    chunks.div_ceil(3)
}

pub(super) fn dot(left: &[f32], right: &[f32]) -> f32 {
    sum_pairs(left, right, |left, right| left * right)
}

/// A vector divided by `factor`, so that products neither overflow nor vanish.
#[derive(Debug)]
pub(super) struct Scaled {
    pub numbers: Vec<f64>,
    pub factor: f64,
    /// The sum of the squares of `numbers`.
    pub squares: f64,
}

impl Scaled {
    pub fn new(mut numbers: Vec<f64>) -> Self {
        let squares_of = |numbers: &[f64]| sum_pairs(numbers, numbers, |number, _| number * number);
        let (mut factor, mut squares) = (1.0, squares_of(&numbers));
        if !UNSCALED_SQUARES.contains(&squares) {
            factor = numbers.iter().fold(f64::MIN_POSITIVE, |largest, number| largest.max(number.abs()));
            numbers.iter_mut().for_each(|number| *number /= factor);
            squares = squares_of(&numbers);
        }
        Self { numbers, factor, squares }
    }

    /// See [`Header::norm`].
    pub fn norm(&self, metric: Metric) -> f32 {
        match self.squares.sqrt() * self.factor {
            _ if metric == Metric::Cosine => 1.0,
            norm if self.squares == 0.0 || (1e-15..1e15).contains(&norm) => norm as f32,
            _ => f32::NAN,
        }
    }

    /// The rotated unit vector, or zeros.
    pub fn direction(&self) -> Vec<f32> {
        let inverse = if self.squares == 0.0 { 0.0 } else { self.squares.sqrt().recip() };
        let mut direction = vec![0.0; self.numbers.len().next_multiple_of(CHUNK)];
        direction.iter_mut().zip(&self.numbers).for_each(|(unit, number)| *unit = (number * inverse) as f32);
        rotate(direction)
    }
}

/// A fixed orthogonal map: pseudorandom signs, then the butterflies of a Hadamard transform. It preserves distances,
/// and spreads out the dominant dimensions of some embedding models, which would leave the others little precision.
fn rotate(mut values: Vec<f32>) -> Vec<f32> {
    let mut random = 1u32;
    for lanes in values.as_chunks_mut::<8>().0 {
        random = random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        *lanes = lanes.map(|value| f32::from_bits(value.to_bits() ^ (random & (1 << 31))));
    }
    let mut next = vec![0.0; values.len()];
    for _ in 0..(values.len() / 8).ilog2() {
        let (low, high) = values.as_chunks::<8>().0.split_at(values.len() / 16);
        for ((low, high), pair) in low.iter().zip(high).zip(next.as_chunks_mut::<8>().0.as_chunks_mut().0) {
            *pair = [
                array::from_fn(|lane| (low[lane] + high[lane]) * FRAC_1_SQRT_2),
                array::from_fn(|lane| (low[lane] - high[lane]) * FRAC_1_SQRT_2),
            ];
        }
        std::mem::swap(&mut values, &mut next);
    }
    values
}

/// What is known of a vector besides its codes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Header {
    /// 1 for COSINE. NaN if the distance has no bounds: for several vectors, or a magnitude beyond what `f32` can
    /// square. The NaN reaches every bound, and since it exceeds no cutoff, the original is always read.
    pub norm: f32,
    /// The direction is approximately the codes times this.
    pub scale: f32,
    /// At least the distance between the direction and its approximation.
    pub error: f32,
    /// At least the norm of the approximation without its head.
    pub tail_norm: f32,
}

impl Header {
    pub const ABSENT: Self = Self { norm: 0.0, scale: 0.0, error: 0.0, tail_norm: 0.0 };

    pub fn is_present(&self) -> bool {
        self.scale > 0.0
    }
}

/// Rounds to multiples of `scale`, which must fit 16 bits.
pub(super) fn round(direction: &[f32], norm: f32, scale: f32) -> (Header, Vec<i16>) {
    // Adding this leaves the nearest integer in the low bits, which vectorizes where a cast does not.
    const ROUNDER: f32 = (3 << 22) as f32;
    let inverse = scale.recip();
    let codes: Vec<i16> = direction.iter().map(|value| (value * inverse + ROUNDER).to_bits() as i16).collect();
    let rounded: Vec<f32> = codes.iter().map(|&code| f32::from(code) * scale).collect();
    let error = sum_pairs(direction, &rounded, |value, rounded| (value - rounded) * (value - rounded)).sqrt();
    let tail = &rounded[head_chunks(codes.len() / CHUNK) * CHUNK..];
    let tail_norm = dot(tail, tail).sqrt() * NORM_MARGIN;
    (Header { norm, scale, error: error * NORM_MARGIN + ROUNDING_ERROR, tail_norm }, codes)
}

/// A quantized vector.
pub(super) struct Row {
    pub header: Header,
    pub codes: Vec<i8>,
}

impl Row {
    pub fn new(direction: &[f32], norm: f32) -> Self {
        let largest = f32::from_bits(direction.iter().fold(0, |largest, value| value.abs().to_bits().max(largest)));
        let (header, codes) = round(direction, norm, largest.max(ROUNDING_ERROR) / f32::from(i8::MAX));
        Self { header, codes: codes.iter().map(|&code| code as i8).collect() }
    }

    pub fn direction(&self) -> impl Iterator<Item = f32> {
        let scale = self.header.scale;
        self.codes.iter().map(move |&code| f32::from(code) * scale)
    }
}
