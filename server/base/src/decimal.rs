//! Integers in the one form that Redis reads and prints.

/// Reads a 64-bit integer in the one form that Redis accepts and prints (`string2ll`): no leading `+`, zeros or
/// spaces, and no `-0`. So a text that parses is exactly what the number prints as, which is why such a value may be
/// called an `int` (OBJECT ENCODING), and why collections may hold the number instead.
#[inline]
pub fn parse_i64(text: &[u8]) -> Option<i64> {
    if text == b"0" {
        return Some(0);
    }
    let (negative, digits) = match text.split_first() {
        Some((b'-', rest)) => (true, rest),
        _ => (false, text),
    };
    if !matches!(digits.first(), Some(b'1'..=b'9')) {
        return None;
    }
    // Nineteen digits cannot overflow a `u64`, and twenty exceed every `i64`.
    if digits.len() > 19 {
        return None;
    }
    let mut magnitude = 0u64;
    for digit in digits.iter().map(|digit| digit.wrapping_sub(b'0')) {
        if digit > 9 {
            return None;
        }
        magnitude = magnitude * 10 + u64::from(digit);
    }
    if negative { 0i64.checked_sub_unsigned(magnitude) } else { i64::try_from(magnitude).ok() }
}
