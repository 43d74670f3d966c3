//! LZF, the compression of strings in RDB.
//!
//! ```text
//! 000lllll                      l + 1 bytes follow as they are
//! lllooooo oooooooo             l + 2 bytes (l from 1 to 6) are those that begin o + 1 bytes back
//! 111ooooo llllllll oooooooo    l + 9 bytes, likewise
//! ```

use super::Malformed;
use std::cell::RefCell;

/// The maximum number of literal bytes after one header.
const LITERALS_MAX: usize = 32;
/// Greatest distance back.
const DISTANCE_MAX: usize = 1 << 13;
/// Longest repetition.
const REPEATED_MAX: usize = 264;
/// The base-2 logarithm of the hash table's size. Redis uses 16, and the matches that it finds depend on that.
const TABLE_BITS: u32 = 16;
/// The most bytes that one compressed byte can become: three encode a repetition of 264.
pub const RATIO_MAX: usize = REPEATED_MAX / 3;

/// Decompresses to exactly `length` bytes; fails if `compressed` encodes any other number.
pub fn decompress(compressed: &[u8], length: usize) -> Result<Vec<u8>, Malformed> {
    if length > compressed.len().saturating_mul(RATIO_MAX) {
        return Err(Malformed);
    }
    let mut out = Vec::with_capacity(length);
    let mut rest = compressed.iter();
    while let Some(&control) = rest.next() {
        let control = usize::from(control);
        if control < LITERALS_MAX {
            let (literals, after) = rest.as_slice().split_at_checked(control + 1).ok_or(Malformed)?;
            rest = after.iter();
            out.extend_from_slice(literals);
        } else {
            let mut next = || rest.next().map(|byte| usize::from(*byte)).ok_or(Malformed);
            let repeated = if control >> 5 == 7 { 9 + next()? } else { (control >> 5) + 2 };
            let distance = ((control & 0x1F) << 8) + next()? + 1;
            let from = out.len().checked_sub(distance).ok_or(Malformed)?;
            if repeated > length - out.len().min(length) {
                return Err(Malformed);
            }
            if distance >= repeated {
                out.extend_from_within(from..from + repeated);
            } else {
                // The repetition overlaps the bytes that it writes.
                (from..from + repeated).for_each(|at| out.push(out[at]));
            }
        }
        if out.len() > length {
            return Err(Malformed);
        }
    }
    if out.len() == length { Ok(out) } else { Err(Malformed) }
}

/// The hash table index for the three bytes at `at`, by liblzf's hash function.
fn place(bytes: &[u8], at: usize) -> usize {
    let three = u32::from_be_bytes([0, bytes[at], bytes[at + 1], bytes[at + 2]]);
    ((three >> (24 - TABLE_BITS)).wrapping_sub(three.wrapping_mul(5)) & ((1 << TABLE_BITS) - 1)) as usize
}

/// The match finder's hash table: the last position of each three-byte sequence.
///
/// One table serves all strings of a thread, since clearing its 256 KiB takes longer than compressing a member of a
/// set. The bytes of successive strings are numbered consecutively, so a number below `start` belongs to an earlier
/// string.
#[derive(Default)]
struct MatchTable {
    numbers: Vec<u32>,
    start: u32,
    end: u32,
}

thread_local! {
    static MATCH_TABLE: RefCell<MatchTable> = RefCell::default();
}

impl MatchTable {
    /// Starts a new string of this length, which invalidates all earlier positions.
    fn begin(&mut self, length: u32) {
        self.start = self.end;
        match self.start.checked_add(length) {
            Some(end) if !self.numbers.is_empty() => self.end = end,
            _ => {
                self.numbers = vec![0; 1 << TABLE_BITS];
                (self.start, self.end) = (1, length.saturating_add(1));
            }
        }
    }

    /// Records the three bytes at `at`, and returns the last position with the same hash.
    fn replace(&mut self, bytes: &[u8], at: usize) -> Option<usize> {
        let before = std::mem::replace(&mut self.numbers[place(bytes, at)], self.start + at as u32);
        before.checked_sub(self.start).map(|before| before as usize)
    }
}

/// The compressed bytes. The literals behind `header_at` still lack their header.
struct Output {
    bytes: Vec<u8>,
    header_at: usize,
}

impl Output {
    fn literal(&mut self, byte: u8) {
        self.bytes.push(byte);
        if self.bytes.len() - self.header_at - 1 == LITERALS_MAX {
            self.end_literals();
        }
    }

    /// Writes the header of the literals, if there are any, and reserves a byte for the next one.
    fn end_literals(&mut self) {
        let literals = self.bytes.len() - self.header_at - 1;
        if literals > 0 {
            self.bytes[self.header_at] = (literals - 1) as u8;
            self.header_at = self.bytes.len();
            self.bytes.push(0);
        }
    }

    fn repeat(&mut self, distance: usize, length: usize) {
        self.end_literals();
        self.bytes.pop();
        let (distance, length) = (distance - 1, length - 2);
        if length < 7 {
            self.bytes.push((length << 5 | distance >> 8) as u8);
        } else {
            self.bytes.extend_from_slice(&[(7 << 5 | distance >> 8) as u8, (length - 7) as u8]);
        }
        self.bytes.push(distance as u8);
        self.header_at = self.bytes.len();
        self.bytes.push(0);
    }
}

/// Compresses to at most `length_max` bytes; `None` if it takes more. Chooses the same repetitions as liblzf in Redis,
/// so that payloads are the same.
pub fn compress(bytes: &[u8], length_max: usize) -> Option<Vec<u8>> {
    let length = u32::try_from(bytes.len()).ok().filter(|length| *length > 0)?;
    MATCH_TABLE.with_borrow_mut(|table| {
        table.begin(length);
        compress_with(table, bytes, length_max)
    })
}

fn compress_with(table: &mut MatchTable, bytes: &[u8], length_max: usize) -> Option<Vec<u8>> {
    let mut out = Output { bytes: vec![0], header_at: 0 };
    let mut at = 0;
    while at + 2 < bytes.len() {
        let repeats = table.replace(bytes, at).filter(|before| {
            // As in liblzf, a repetition never begins with the very first byte.
            *before > 0 && at - before <= DISTANCE_MAX && bytes[*before..before + 3] == bytes[at..at + 3]
        });
        let Some(before) = repeats else {
            // As in liblzf, this gives up if the output is full before the literal.
            if out.bytes.len() >= length_max {
                return None;
            }
            out.literal(bytes[at]);
            at += 1;
            continue;
        };
        let pending = usize::from(out.bytes.len() == out.header_at + 1);
        if out.bytes.len() - pending + 4 >= length_max {
            return None;
        }
        let longest = (bytes.len() - at - 2).min(REPEATED_MAX);
        // Compares no further than one repetition can reach. What still matches after that becomes the next repetition.
        let following = bytes[before..].iter().zip(&bytes[at..]).skip(3).take(REPEATED_MAX);
        let same = following.take_while(|(left, right)| left == right).count();
        // Where `longest` is above 16, liblzf makes its first sixteen comparisons without regard to it. Otherwise it
        // stops there.
        let length = match same {
            0..16 if longest > 16 => 3 + same,
            16.. if longest > 16 => (3 + same).min(longest).max(19),
            _ => (3 + same).min(longest.max(3)),
        };
        out.repeat(at - before, length);
        at += length;
        if at + 2 >= bytes.len() {
            break;
        }
        for behind in [at - 2, at - 1] {
            table.replace(bytes, behind);
        }
    }
    if out.bytes.len() + 3 > length_max {
        return None;
    }
    bytes[at..].iter().for_each(|byte| out.literal(*byte));
    out.end_literals();
    out.bytes.pop();
    Some(out.bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repetitions_are_restored() {
        assert_eq!(decompress(b"\x00a\x20\x00\xe0\x02\x00", 15), Ok(vec![b'a'; 15]));
        let text = b"abcabcabcabcabcabcabcabcabcabc".repeat(40);
        let compressed = compress(&text, text.len() - 4).unwrap();
        assert!(compressed.len() < 60);
        assert_eq!(decompress(&compressed, text.len()), Ok(text));
    }

    /// A shared table gives the same results as a new one, whatever strings came before, and also where its numbers
    /// start again.
    #[test]
    fn the_shared_table_does_not_affect_the_output() {
        let strings: Vec<Vec<u8>> = (0..200usize)
            .map(|number| (0..number * 3).map(|at| ((at * at / 7 + number % 5) % 11) as u8).collect())
            .collect();
        let mut shared = MatchTable::default();
        for (number, string) in strings.iter().enumerate() {
            if number % 50 == 49 {
                shared.end = u32::MAX - 300;
            }
            let length_max = string.len().saturating_sub(4);
            let mut own = MatchTable::default();
            own.begin(string.len() as u32);
            shared.begin(string.len() as u32);
            assert_eq!(compress_with(&mut shared, string, length_max), compress_with(&mut own, string, length_max));
        }
    }

    /// Regression test: these inputs took minutes when compression was quadratic.
    #[test]
    fn long_repetitions_compress_in_linear_time() {
        for unit in [&b"\0"[..], b"<tr><td>0.00</td></tr>\n"] {
            let text = unit.repeat((16 << 20) / unit.len());
            let compressed = compress(&text, text.len() - 4).expect("it is shorter");
            assert!(compressed.len() < text.len() / 80);
            assert_eq!(decompress(&compressed, text.len()), Ok(text));
        }
    }

    #[test]
    fn what_does_not_fit_is_malformed() {
        for (compressed, length) in [
            (&b"\x00"[..], 1),
            (b"\x01a", 2),
            (b"\x20\x00", 3),
            (b"\x00a\x20\x01", 4),
            (b"\x00a\xe0", 9),
            (b"\x00a", 2),
            (b"\x00a", usize::MAX),
            (b"\x00a\xe0\xff\x00", 100),
        ] {
            assert_eq!(decompress(compressed, length), Err(Malformed), "{compressed:?}");
        }
        let random: Vec<u8> = (0..60u8).map(|byte| byte.wrapping_mul(37)).collect();
        assert_eq!(compress(&random, random.len() - 4), None);
    }
}
