//! A bounds-checked cursor for decoding binary formats.

use crate::varint;

/// Reads values from the front of a slice. A read returns `None` if the input is too short or malformed.
#[derive(Debug)]
pub struct ByteReader<'a> {
    rest: &'a [u8],
    is_short: bool,
}

impl<'a> ByteReader<'a> {
    #[inline]
    pub fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes, is_short: false }
    }

    /// The unread bytes.
    #[inline]
    pub fn rest(&self) -> &'a [u8] {
        self.rest
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Whether a read has failed only because bytes are missing, so that it may succeed with more input.
    #[inline]
    pub fn is_short(&self) -> bool {
        self.is_short
    }

    /// The next `length` bytes.
    #[inline]
    pub fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        let Some((bytes, rest)) = self.rest.split_at_checked(length) else {
            self.is_short = true;
            return None;
        };
        self.rest = rest;
        Some(bytes)
    }

    #[inline]
    pub fn byte(&mut self) -> Option<u8> {
        Some(self.take(1)?[0])
    }

    /// Eight bytes, little-endian.
    #[inline]
    pub fn u64(&mut self) -> Option<u64> {
        self.take(8)?.try_into().ok().map(u64::from_le_bytes)
    }

    /// A varint of any size.
    #[inline]
    pub fn varint(&mut self) -> Option<u64> {
        varint::read(varint::BYTES_MAX, || self.byte())
    }

    /// A length or count: a varint of at most 56 bits, so that sums of a few cannot overflow.
    #[inline]
    pub fn length(&mut self) -> Option<usize> {
        usize::try_from(varint::read(8, || self.byte())?).ok()
    }

    /// A [length](Self::length), and that many bytes.
    #[inline]
    pub fn bytes(&mut self) -> Option<&'a [u8]> {
        let length = self.length()?;
        self.take(length)
    }

    /// A number of elements, and those elements.
    pub fn list<T, C: FromIterator<T>>(&mut self, mut read: impl FnMut(&mut Self) -> Option<T>) -> Option<C> {
        (0..self.length()?).map(|_| read(self)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_input_differs_from_malformed_input() {
        let mut reader = ByteReader::new(b"\x02ab\x03c");
        assert_eq!((reader.bytes(), reader.is_short()), (Some(&b"ab"[..]), false));
        assert_eq!((reader.bytes(), reader.is_short()), (None, true));
        let mut reader = ByteReader::new(&[0x80; 9]);
        assert_eq!((reader.length(), reader.is_short()), (None, false));
    }
}
