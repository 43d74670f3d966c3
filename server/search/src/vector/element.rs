//! Converts between numbers and blobs of little-endian elements.

use super::{ElementType, VectorSpec};

/// Calls `$work` with a blob, a function that decodes one of its elements, and further arguments.
macro_rules! with_elements {
    ($element:expr, $blob:expr, $work:ident $(, $argument:expr)*) => {{
        let short = |bytes| u32::from(u16::from_le_bytes(bytes));
        match $element {
            ElementType::Float64 => $work($blob, f64::from_le_bytes $(, $argument)*),
            ElementType::Float32 => $work($blob, |it| f32::from_le_bytes(it).into() $(, $argument)*),
            ElementType::Float16 => $work($blob, |it| from_float16(short(it)).into() $(, $argument)*),
            ElementType::BFloat16 => $work($blob, |it| f32::from_bits(short(it) << 16).into() $(, $argument)*),
            ElementType::Int8 => $work($blob, |it| i8::from_le_bytes(it).into() $(, $argument)*),
            ElementType::UInt8 => $work($blob, |it| u8::from_le_bytes(it).into() $(, $argument)*),
        }
    }};
}

impl VectorSpec {
    pub fn blob_bytes(&self) -> usize {
        let element_bytes = match self.element {
            ElementType::Float64 => 8,
            ElementType::Float32 => 4,
            ElementType::Float16 | ElementType::BFloat16 => 2,
            ElementType::Int8 | ElementType::UInt8 => 1,
        };
        self.dimensions * element_bytes
    }

    /// Returns `None` if the count is wrong, or if the element type cannot hold a number. Floats are rounded.
    pub fn blob_of(&self, numbers: &mut dyn Iterator<Item = f64>) -> Option<Vec<u8>> {
        let mut blob = Vec::with_capacity(self.blob_bytes());
        for _ in 0..self.dimensions {
            let number = numbers.next().filter(|number| number.is_finite())?;
            match self.element {
                ElementType::Float64 => blob.extend(number.to_le_bytes()),
                ElementType::Float32 if (number as f32).is_finite() => blob.extend((number as f32).to_le_bytes()),
                ElementType::Float16 => blob.extend(to_short_float(number, 10)?.to_le_bytes()),
                ElementType::BFloat16 => blob.extend(to_short_float(number, 7)?.to_le_bytes()),
                ElementType::Int8 if f64::from(number as i8) == number => blob.push((number as i8).cast_unsigned()),
                ElementType::UInt8 if f64::from(number as u8) == number => blob.push(number as u8),
                _ => return None,
            }
        }
        numbers.next().is_none().then_some(blob)
    }

    /// Returns `None` if the length is wrong or an element is not finite.
    pub(super) fn numbers_of(&self, blob: &[u8]) -> Option<Vec<f64>> {
        if blob.len() != self.blob_bytes() {
            return None;
        }
        let numbers = with_elements!(self.element, blob, decoded);
        // Only a finite number times zero is zero. Unlike a test of each number, this has no branches.
        (sum_pairs(&numbers, &numbers, |number, _| number * 0.0) == 0.0).then_some(numbers)
    }

    /// [`sum_pairs`] of a blob's elements and as many numbers.
    pub(super) fn sum_with(&self, blob: &[u8], numbers: &[f64], term: impl Fn(f64, f64) -> f64) -> f64 {
        with_elements!(self.element, blob, sum_decoded, numbers, term)
    }
}

fn decoded<const N: usize>(blob: &[u8], decode: impl Fn([u8; N]) -> f64) -> Vec<f64> {
    blob.as_chunks().0.iter().copied().map(decode).collect()
}

fn sum_decoded<const N: usize>(
    blob: &[u8],
    decode: impl Fn([u8; N]) -> f64,
    numbers: &[f64],
    term: impl Fn(f64, f64) -> f64,
) -> f64 {
    sum_pairs(blob.as_chunks().0, numbers, |bytes, number| term(decode(bytes), number))
}

/// Sums in eight independent lanes: the compiler can vectorize that, and the order is the same on every CPU.
pub(super) fn sum_pairs<L: Copy, T>(left: &[L], right: &[T], term: impl Fn(L, T) -> T) -> T
where
    T: Copy + Default + std::ops::AddAssign + std::iter::Sum,
{
    let ((left, left_rest), (right, right_rest)) = (left.as_chunks::<8>(), right.as_chunks::<8>());
    let mut sums = [T::default(); 8];
    for (left, right) in left.iter().zip(right) {
        for lane in 0..8 {
            sums[lane] += term(left[lane], right[lane]);
        }
    }
    sums.into_iter().chain(left_rest.iter().zip(right_rest).map(|(&left, &right)| term(left, right))).sum()
}

fn from_float16(bits: u32) -> f32 {
    const EXPONENT: u32 = 0x7c00;
    const BIAS_RATIO: f32 = (1u128 << (127 - 15)) as f32;
    let widened = f32::from_bits(((bits & 0x8000) << 16) | ((bits & 0x7fff) << 13));
    if bits & EXPONENT == EXPONENT { f32::NAN } else { widened * BIAS_RATIO }
}

/// Rounds to the nearest float of 16 bits, ties to even. Returns `None` on overflow.
fn to_short_float(number: f64, fraction_bits: i32) -> Option<u16> {
    let bias = (1 << (14 - fraction_bits)) - 1;
    let exponent = libm::ilogb(number).max(1 - bias);
    let significand = libm::scalbn(number.abs(), fraction_bits - exponent).round_ties_even() as i32;
    // The significand's leading one carries into the exponent.
    let bits = ((exponent + bias - 1) << fraction_bits) + significand;
    (bits >> fraction_bits <= 2 * bias).then_some(bits as u16 | (u16::from(number.is_sign_negative()) << 15))
}
