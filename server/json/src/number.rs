//! Numbers: integers of 64 bits, with or without a sign, and finite doubles.

use std::cmp::Ordering;

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Number {
    Integer(i64),
    /// An integer above `i64::MAX`.
    Large(u64),
    Float(f64),
}

impl Number {
    pub(crate) fn of_canonical(text: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(text).ok()?;
        let integer = text.parse().map(Self::Integer).or_else(|_| text.parse().map(Self::Large));
        integer.ok().or_else(|| text.parse().ok().map(Self::Float))
    }

    /// `None` if it does not fit in 64 bits.
    pub fn of_integer(number: i128) -> Option<Self> {
        number.try_into().map(Self::Integer).or_else(|_| number.try_into().map(Self::Large)).ok()
    }

    pub fn as_integer(self) -> Option<i128> {
        match self {
            Self::Integer(number) => Some(number.into()),
            Self::Large(number) => Some(number.into()),
            Self::Float(_) => None,
        }
    }

    pub fn to_f64(self) -> f64 {
        match self {
            Self::Integer(number) => number as f64,
            Self::Large(number) => number as f64,
            Self::Float(number) => number,
        }
    }

    /// Appends its canonical text. A float must be finite.
    pub fn write(self, out: &mut Vec<u8>) {
        match self {
            Self::Integer(number) => out.extend_from_slice(itoa::Buffer::new().format(number).as_bytes()),
            Self::Large(number) => out.extend_from_slice(itoa::Buffer::new().format(number).as_bytes()),
            Self::Float(number) => out.extend_from_slice(ryu::Buffer::new().format_finite(number).as_bytes()),
        }
    }

    pub(crate) fn compare(self, other: Self) -> Option<Ordering> {
        match (self, other) {
            (Self::Integer(own), Self::Integer(other)) => Some(own.cmp(&other)),
            (Self::Large(own), Self::Large(other)) => Some(own.cmp(&other)),
            _ => self.to_f64().partial_cmp(&other.to_f64()),
        }
    }
}
