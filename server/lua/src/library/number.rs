//! Numbers as C reads, writes and converts them.

use std::io::Write;

/// Converts to an integer as x86-64 does: toward zero, and to the smallest integer if it does not fit.
pub(super) fn truncate(number: f64) -> i64 {
    if (i64::MIN as f64..-(i64::MIN as f64)).contains(&number) { number as i64 } else { i64::MIN }
}

/// Writes a number as `%.{precision}g` does. NaN has no sign.
pub(super) fn write_general(out: &mut Vec<u8>, number: f64, precision: usize) {
    // Integers are most frequent, and simple.
    let whole = truncate(number);
    let is_whole = whole.unsigned_abs() < 10_u64.pow(precision.min(14) as u32) && whole as f64 == number;
    if is_whole && (whole != 0 || number.is_sign_positive()) {
        out.extend_from_slice(itoa::Buffer::new().format(whole).as_bytes());
        return;
    }
    if !number.is_finite() {
        out.extend_from_slice(match number {
            f64::INFINITY => b"inf",
            f64::NEG_INFINITY => b"-inf",
            _ => b"nan",
        });
        return;
    }
    let mut buffer = [0; 32];
    let mut rest = &mut buffer[..];
    // A precision of 14 needs 22 bytes at most: -d.ddddddddddddde-308.
    let _ = write!(rest, "{:.*e}", precision - 1, number);
    let unused = rest.len();
    let text = &buffer[..buffer.len() - unused];
    let (negative, text) = text.strip_prefix(b"-").map_or((false, text), |text| (true, text));
    let at = text.iter().position(|byte| *byte == b'e').unwrap_or(text.len());
    let exponent = std::str::from_utf8(&text[at + 1..]).ok().and_then(|digits| digits.parse().ok()).unwrap_or(0);
    if negative {
        out.push(b'-');
    }
    write_digits(out, text[0], text[..at].get(2..).unwrap_or_default(), exponent, precision);
}

/// Writes `first.more * 10^exponent` without trailing zeros.
fn write_digits(out: &mut Vec<u8>, first: u8, more: &[u8], exponent: i32, precision: usize) {
    let more = &more[..more.iter().rposition(|digit| *digit != b'0').map_or(0, |last| last + 1)];
    let fraction = |out: &mut Vec<u8>, digits: &[u8]| {
        if !digits.is_empty() {
            out.push(b'.');
            out.extend_from_slice(digits);
        }
    };
    match usize::try_from(exponent) {
        Ok(whole) if whole < precision => {
            out.push(first);
            out.extend_from_slice(&more[..whole.min(more.len())]);
            out.resize(out.len() + whole.saturating_sub(more.len()), b'0');
            fraction(out, more.get(whole..).unwrap_or_default());
        }
        Err(_) if exponent >= -4 => {
            out.extend_from_slice(&b"0.0000"[..1 + exponent.unsigned_abs() as usize]);
            out.push(first);
            out.extend_from_slice(more);
        }
        _ => {
            out.push(first);
            fraction(out, more);
            let sign = if exponent < 0 { '-' } else { '+' };
            let _ = write!(out, "e{sign}{:02}", exponent.unsigned_abs());
        }
    }
}

/// Reads the number that a text begins with as `strtod` does, and returns its length. That includes hexadecimal
/// numbers, `inf` and `nan`, but no space before it.
pub(super) fn read(text: &[u8]) -> Option<(f64, usize)> {
    let sign = usize::from(matches!(text.first(), Some(b'-' | b'+')));
    let unsigned = &text[sign..];
    let (number, length) = match unsigned {
        [b'0', b'x' | b'X', digits @ ..] => match read_hexadecimal(digits) {
            Some((number, length)) => (number, length + 2),
            None => (0.0, 1),
        },
        [b'0'..=b'9' | b'.', ..] => read_decimal(unsigned)?,
        _ => read_word(unsigned)?,
    };
    Some((if text[0] == b'-' { -number } else { number }, sign + length))
}

fn read_decimal(text: &[u8]) -> Option<(f64, usize)> {
    let whole = digits(text);
    let fraction = if text.get(whole) == Some(&b'.') { 1 + digits(&text[whole + 1..]) } else { 0 };
    if whole == 0 && fraction < 2 {
        return None;
    }
    let length = whole + fraction;
    let length = length + read_exponent(&text[length..], b'e').map_or(0, |(_, length)| length);
    let number = std::str::from_utf8(&text[..length]).ok()?.parse().ok()?;
    Some((number, length))
}

fn digits(text: &[u8]) -> usize {
    text.iter().position(|byte| !byte.is_ascii_digit()).unwrap_or(text.len())
}

/// An exponent after its letter, if it has digits. It is kept within a range in which sums do not overflow.
fn read_exponent(text: &[u8], letter: u8) -> Option<(i64, usize)> {
    if !text.first()?.eq_ignore_ascii_case(&letter) {
        return None;
    }
    let sign = usize::from(matches!(text.get(1), Some(b'-' | b'+')));
    let digits = &text[1 + sign..][..digits(&text[1 + sign..])];
    if digits.is_empty() {
        return None;
    }
    let value = digits.iter().fold(0_i64, |value, digit| (value * 10 + i64::from(digit - b'0')).min(1 << 50));
    Some((if text[1] == b'-' { -value } else { value }, 1 + sign + digits.len()))
}

/// What follows `0x`.
fn read_hexadecimal(text: &[u8]) -> Option<(f64, usize)> {
    let (mut mantissa, mut exponent, mut length, mut digits, mut point) = (0_u64, 0_i64, 0, 0, false);
    for byte in text {
        if let Some(digit) = char::from(*byte).to_digit(16) {
            digits += 1;
            exponent -= if point { 4 } else { 0 };
            if mantissa >> 60 == 0 {
                mantissa = mantissa << 4 | u64::from(digit);
            } else {
                // What no longer fits only matters for rounding.
                mantissa |= u64::from(digit != 0);
                exponent += 4;
            }
        } else if *byte == b'.' && !point {
            point = true;
        } else {
            break;
        }
        length += 1;
    }
    if digits == 0 {
        return None;
    }
    if let Some((more, width)) = read_exponent(&text[length..], b'p') {
        exponent += more;
        length += width;
    }
    Some((scale(mantissa, exponent), length))
}

/// `mantissa * 2^exponent`, rounded once.
fn scale(mantissa: u64, exponent: i64) -> f64 {
    if mantissa == 0 {
        return 0.0;
    }
    // A number below the normal ones has fewer bits: they are rounded here, as the product would be rounded a second
    // time.
    let top = exponent.saturating_add(63 - i64::from(mantissa.leading_zeros()));
    let (mut mantissa, mut exponent) = (mantissa, exponent);
    if top < -1022 {
        let drop = -1074 - exponent;
        if drop > 64 {
            return 0.0;
        }
        if drop > 0 {
            let wide = u128::from(mantissa);
            let (kept, half) = (wide >> drop, 1_u128 << (drop - 1));
            let rest = wide & ((1 << drop) - 1);
            let up = rest > half || rest == half && kept & 1 == 1;
            mantissa = (kept + u128::from(up)) as u64;
            exponent = -1074;
        }
    }
    let mut number = mantissa as f64;
    while exponent != 0 && number != 0.0 && number.is_finite() {
        let step = exponent.clamp(-1000, 1000);
        number *= 2_f64.powi(step as i32);
        exponent -= step;
    }
    number
}

fn read_word(text: &[u8]) -> Option<(f64, usize)> {
    let starts = |word: &[u8]| text.get(..word.len()).is_some_and(|start| start.eq_ignore_ascii_case(word));
    if starts(b"infinity") {
        Some((f64::INFINITY, 8))
    } else if starts(b"inf") {
        Some((f64::INFINITY, 3))
    } else if starts(b"nan") {
        // It may carry letters and digits in brackets, which say nothing here.
        let inner = text[3..].strip_prefix(b"(");
        let end = inner.and_then(|inner| inner.iter().position(|byte| !byte.is_ascii_alphanumeric() && *byte != b'_'));
        let closed = end.filter(|end| text[4 + end] == b')');
        Some((f64::NAN, closed.map_or(3, |end| end + 5)))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn general(number: f64, precision: usize) -> String {
        let mut out = Vec::new();
        write_general(&mut out, number, precision);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn numbers_are_written_as_in_c() {
        let cases = [
            (0.0, "0"),
            (-0.0, "-0"),
            (99_999_999_999_999.0, "99999999999999"),
            (1e14, "1e+14"),
            (123_456_789_012_345.0, "1.2345678901234e+14"),
            (0.1, "0.1"),
            (1.0 / 3.0, "0.33333333333333"),
            (-1234.5, "-1234.5"),
            (1e-4, "0.0001"),
            (0.00012345, "0.00012345"),
            (1e-5, "1e-05"),
            (9.999_999_999_999_99e-5, "0.0001"),
            (5e-324, "4.9406564584125e-324"),
            (1.7976931348623157e308, "1.7976931348623e+308"),
            (f64::NEG_INFINITY, "-inf"),
            (-f64::NAN, "nan"),
        ];
        for (number, text) in cases {
            assert_eq!(general(number, 14), text);
        }
        assert_eq!(general(123.456, 1), "1e+02");
        assert_eq!(general(1500.0, 3), "1.5e+03");
        assert_eq!(general(12.0, 3), "12");
    }

    #[test]
    fn numbers_are_read_as_in_c() {
        let cases = [
            ("12x", 12.0, 2),
            ("-5.", -5.0, 3),
            ("+.5e1.", 5.0, 5),
            ("1e+", 1.0, 1),
            ("0x", 0.0, 1),
            ("0x.8", 0.5, 4),
            ("0x1.8p1", 3.0, 7),
            ("0x1p", 1.0, 3),
            ("0x20000000000001", 9_007_199_254_740_992.0, 16),
            ("0x20000000000003", 9_007_199_254_740_996.0, 16),
            ("0x200000000000010000001", 2.417_851_639_229_259e24, 23),
            ("0x1.8p-1075", 5e-324, 11),
            ("0x1p-1075", 0.0, 9),
            ("0x1p99999999999999999999", f64::INFINITY, 24),
            ("Infinit", f64::INFINITY, 3),
            ("-infinity", f64::NEG_INFINITY, 9),
        ];
        for (text, number, length) in cases {
            assert_eq!(read(text.as_bytes()), Some((number, length)), "{text}");
        }
        for (text, length) in [("nan", 3), ("NaN(a_1)", 8), ("nan(a-b)", 3), ("nan(", 3)] {
            assert_eq!(read(text.as_bytes()).map(|(number, length)| (number.is_nan(), length)), Some((true, length)));
        }
        for text in ["", "-", ".", "+-1", " 1", "e5", "in"] {
            assert_eq!(read(text.as_bytes()), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn fourteen_digits_are_kept(digits in -99_999_999_999_999_i64..99_999_999_999_999, exponent in -250..250) {
            let number: f64 = format!("{digits}e{exponent}").parse().unwrap();
            prop_assert_eq!(read(general(number, 14).as_bytes()).unwrap().0, number);
        }

        #[test]
        fn any_text_is_read(text: Vec<u8>, number in "[-+]?(0x)?[0-9a-fA-F.]{0,40}([ep][-+]?[0-9]{0,20})?") {
            for text in [text.as_slice(), number.as_bytes()] {
                prop_assert!(read(text).is_none_or(|(_, length)| length > 0 && length <= text.len()));
            }
        }
    }
}
