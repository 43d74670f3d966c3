//! Variable-length integers (unsigned LEB128), as log entries, snapshots and checkpoints store them.

/// The length of the longest varint, that of `u64::MAX`.
pub const BYTES_MAX: usize = 10;

/// Passes the bytes of `number` to `put`, least significant first.
#[inline]
pub fn write(mut number: u64, mut put: impl FnMut(u8)) {
    while number >= 0x80 {
        put(number as u8 | 0x80);
        number >>= 7;
    }
    put(number as u8);
}

/// Decodes a number from the bytes that `next` returns. Fails if they run out, if the number has more than `bytes_max`
/// of them, or if it overflows.
#[inline]
pub fn read(bytes_max: usize, mut next: impl FnMut() -> Option<u8>) -> Option<u64> {
    let mut number = 0;
    for index in 0..bytes_max {
        let byte = next()?;
        if index == BYTES_MAX - 1 && byte > 1 {
            return None;
        }
        number |= u64::from(byte & 0x7f) << (7 * index);
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

/// Appends a number.
pub fn put_number(out: &mut Vec<u8>, number: u64) {
    write(number, |byte| out.push(byte));
}

/// Appends bytes behind their length.
pub fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_number(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(bytes_max: usize, bytes: &[u8]) -> Option<u64> {
        let mut bytes = bytes.iter().copied();
        read(bytes_max, || bytes.next())
    }

    #[test]
    fn numbers_round_trip() {
        for (number, length) in [(0, 1), (127, 1), (128, 2), (u64::from(u32::MAX), 5), (u64::MAX, BYTES_MAX)] {
            let mut bytes = Vec::new();
            write(number, |byte| bytes.push(byte));
            assert_eq!((bytes.len(), decode(length, &bytes)), (length, Some(number)));
            assert_eq!(decode(length - 1, &bytes), None);
            assert_eq!(decode(length, &bytes[..length - 1]), None);
        }
        assert_eq!(decode(5, &[0xac, 0x02]), Some(300));
    }

    #[test]
    fn overflow_is_refused() {
        assert_eq!(decode(BYTES_MAX, &[&[0xff; 9][..], &[2]].concat()), None);
        assert_eq!(decode(20, &[0x80; 20]), None);
    }
}
