//! Arrays of numbers of one type in CBOR: the little-endian typed arrays of RFC 8746, and Redis's own for bfloat16.
//!
//! Redis narrows an array either because its numbers fit, or on request. So a float with a short decimal keeps it, as
//! 299.75 does. Any other becomes the shortest decimal that identifies it: 0.1, and not 0.0999755859375.

use super::JsonError;
use super::text::{ARRAY, Text};
use crate::{Malformed, Reader};

/// Appends the text of the array with this tag and content.
pub(super) fn convert(tag: u64, bytes: &[u8], out: &mut Text) -> Result<(), JsonError> {
    match tag {
        64 => elements(bytes, out, u8::from_le_bytes),
        69 => elements(bytes, out, u16::from_le_bytes),
        70 => elements(bytes, out, u32::from_le_bytes),
        71 => elements(bytes, out, u64::from_le_bytes),
        72 => elements(bytes, out, i8::from_le_bytes),
        77 => elements(bytes, out, i16::from_le_bytes),
        78 => elements(bytes, out, i32::from_le_bytes),
        79 => elements(bytes, out, i64::from_le_bytes),
        84 => elements(bytes, out, |bits| shortest(u16::from_le_bytes(bits), binary16)),
        85 => elements(bytes, out, |bits| single(f32::from_le_bytes(bits))),
        86 => elements(bytes, out, f64::from_le_bytes),
        0x1_0000 => elements(bytes, out, |bits| shortest(u16::from_le_bytes(bits), bfloat16)),
        _ => Err(Malformed.into()),
    }
}

fn elements<const N: usize, T: serde::Serialize>(
    bytes: &[u8],
    out: &mut Text,
    decode: fn([u8; N]) -> T,
) -> Result<(), JsonError> {
    let mut reader = Reader::new(bytes);
    // The count is rounded up, so that an incomplete element is an error.
    out.container(ARRAY, bytes.len().div_ceil(N) as u64, |out| out.scalar(decode(reader.array()?)))
}

/// The value of a half-precision float of IEEE 754; NaN for all that are not finite.
pub(super) fn binary16(bits: u16) -> f64 {
    let fraction = f64::from(bits & 0x3FF);
    let units = match (bits >> 10) & 0x1F {
        0 => fraction,
        0x1F => f64::NAN,
        exponent => (1024.0 + fraction) * f64::from(1 << (exponent - 1)),
    };
    (if bits >> 15 == 0 { units } else { -units }) / f64::from(1 << 24)
}

fn bfloat16(bits: u16) -> f64 {
    f32::from_bits(u32::from(bits) << 16).into()
}

fn single(float: f32) -> f64 {
    let exact = f64::from(float);
    if has_short_decimal(exact) { exact } else { float.to_string().parse().unwrap_or(exact) }
}

/// Whether ten digits state it exactly. A binary fraction has as many decimal places as binary ones.
fn has_short_decimal(exact: f64) -> bool {
    let places = (0..15).find(|places| (exact * f64::from(1 << places)).fract() == 0.0);
    places.is_some_and(|places| exact.abs() * (10u64.pow(places) as f64) < 1e10)
}

/// The number with the fewest decimal places that is nearer to this float than to its neighbours. It uses only
/// correctly rounded operations, so all replicas get the same result.
fn shortest(bits: u16, value_of: fn(u16) -> f64) -> f64 {
    let exact = value_of(bits);
    if !exact.is_finite() || exact.trunc() == exact || has_short_decimal(exact) {
        return exact;
    }
    let neighbours = [bits - 1, bits + 1].map(value_of);
    std::iter::successors(Some(10.0), |scale| (*scale < 1e45).then_some(scale * 10.0))
        .map(|scale: f64| (exact * scale).round() / scale)
        .find(|decimal| neighbours.iter().all(|other| (decimal - exact).abs() < (decimal - other).abs()))
        .unwrap_or(exact)
}
