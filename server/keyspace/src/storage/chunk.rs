//! The layout of an item in its chunk.
//!
//! ```text
//! 0     6       7               8 or 9
//! use   flags   key length      deadline      outside   key   value    slack
//! 6 B   u8      u8, long: u16   0, 4, 6, 8 B  0 or 4 B                 0.. B
//! ```
//! `use` is the time of the last use, or that time less exactly and a count of uses (see [`Use`]). A four-byte deadline
//! is the lower half of a deadline in the heap's [`Window`]: seven weeks that move on with time. The value's length is
//! not stored; the value takes what remains of the chunk, less the slack. The flags give the slack: 0 to 2 bytes, or 3
//! if the last two bytes of the chunk hold its length. A key and value of 16 and 10 bytes take 34 bytes in all. If the
//! item does not fit into the largest chunk, the value, or key and value, are stored outside of it as an overflow value
//! (see `overflow`). A flag marks values that are collections: a small one is stored like a string, a large one is
//! always outside. Another marks compressed values (see `compression`), and a third those that a memcached client has
//! fetched from this replica. Writing a value clears that one.
//!
//! Two bits of the flags give the length of the deadline, or say that the key length is long. Then its top three bits
//! give the length of the deadline, and mark a string with an annotation (see `cache`). The number of its words and the
//! words follow, before the deadline.

use super::arena::CHUNK_BYTES_MAX;
use crate::cache::Annotation;
use larder_base::clock::UnixMs;

/// Largest chunk of a collection. An edit copies the collection out of its chunk and back, so this is kept small.
const COLLECTION_CHUNK_BYTES_MAX: usize = 1024;

const FLAGS_AT: usize = 6;
const FIXED_BYTES: usize = 7;
const SLACK_MASK: u8 = 0b11;
const SLACK_AT_END: u8 = 0b11;
const DEADLINE_SHIFT: u32 = 2;
const DEADLINE_MASK: u8 = 0b11;
/// The length of a deadline, by its two bits of a long key length.
const DEADLINE_BYTES: [u8; 4] = [8, 0, 4, 6];
/// In the flags, the bits of an eight-byte deadline stand for a long key length.
const LONG_KEY: u8 = 0;
/// The bits of a long key length below those of the deadline. A longer key is stored outside.
const KEY_BITS: u32 = 13;
const FETCHED: u8 = 1 << 4;
const OVERFLOW: u8 = 1 << 5;
const COLLECTION: u8 = 1 << 6;
const COMPRESSED: u8 = 1 << 7;
const ANNOTATED: u16 = 1 << 15;
const ANNOTATION_AT: usize = FIXED_BYTES + 3;

/// The lengths of an item's parts, which determine the chunk that it needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ChunkShape {
    /// Bytes of the key that are in the chunk.
    key: usize,
    /// Bytes of the value that are in the chunk.
    value: usize,
    /// Bytes of the deadline: 0, 4, 6 or 8.
    deadline: usize,
    /// Bytes of the annotation.
    pub(super) annotation: u16,
    pub(super) overflow: bool,
    /// Whether the key is in the overflow value, too.
    pub(super) key_overflows: bool,
    collection: bool,
    compressed: bool,
}

/// The deadlines that can be stored in four bytes: 2^32 milliseconds from `start` on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Window {
    pub(super) start: UnixMs,
}

impl Window {
    /// How many bytes this deadline takes.
    #[inline]
    pub(crate) fn bytes_of(self, deadline: Option<UnixMs>) -> usize {
        match deadline {
            None => 0,
            Some(at) if at.wrapping_sub(self.start) >> 32 == 0 => 4,
            // Good until the year 10889.
            Some(at) if at < 1 << 48 => 6,
            Some(_) => 8,
        }
    }

    /// Restores a deadline in the window from its lower half.
    fn whole(self, half: u32) -> UnixMs {
        self.start.wrapping_add(u64::from(half.wrapping_sub(self.start as u32)))
    }
}

impl ChunkShape {
    /// The shape of an item with a key and value of these lengths, and `deadline` bytes of a deadline.
    #[inline]
    pub(super) fn new(key: usize, value: usize, deadline: usize) -> Self {
        Self::annotated(key, value, deadline, 0)
    }

    /// [`ChunkShape::new`] with `annotation` bytes of an annotation.
    #[inline]
    pub(crate) fn annotated(key: usize, value: usize, deadline: usize, annotation: usize) -> Self {
        let (annotation, overflow, key_overflows) = (annotation as u16, false, false);
        let inline =
            Self { key, value, deadline, annotation, overflow, key_overflows, collection: false, compressed: false };
        if inline.fits() {
            return inline;
        }
        let value_overflows = Self { value: 0, overflow: true, ..inline };
        if value_overflows.fits() {
            return value_overflows;
        }
        Self { key: 0, key_overflows: true, ..value_overflows }
    }

    pub(super) fn large(key: usize, deadline: usize) -> Self {
        let shape = Self { overflow: true, ..Self::new(0, 0, deadline) };
        let with_key = Self { key, ..shape };
        let shape = if with_key.fits() { with_key } else { Self { key_overflows: true, ..shape } };
        shape.collection(true)
    }

    /// The same shape for a value that is, or is not, a collection.
    pub(crate) fn collection(self, collection: bool) -> Self {
        if collection && !self.overflow && self.bytes() > COLLECTION_CHUNK_BYTES_MAX {
            return Self { value: 0, overflow: true, collection, ..self };
        }
        Self { collection, ..self }
    }

    pub(crate) fn compressed(self, compressed: bool) -> Self {
        Self { compressed, ..self }
    }

    pub(super) fn is_collection(&self) -> bool {
        self.collection
    }

    fn fits(&self) -> bool {
        // Each length is checked by itself first, so that the sum cannot overflow.
        self.key < 1 << KEY_BITS && self.value <= CHUNK_BYTES_MAX && self.bytes() <= CHUNK_BYTES_MAX
    }

    #[inline]
    fn has_long_key_length(&self) -> bool {
        self.deadline_at() > FIXED_BYTES + 1
    }

    /// The index in [`DEADLINE_BYTES`].
    #[inline]
    fn deadline_bits(&self) -> u8 {
        (self.deadline as u8 / 2).max(1) & DEADLINE_MASK
    }

    fn deadline_at(&self) -> usize {
        match self.annotation {
            0 => FIXED_BYTES + if self.key > usize::from(u8::MAX) || self.deadline == 8 { 2 } else { 1 },
            bytes => ANNOTATION_AT + usize::from(bytes),
        }
    }

    #[inline]
    pub(super) fn bytes(&self) -> usize {
        self.deadline_at() + self.deadline + if self.overflow { 4 } else { 0 } + self.key + self.value
    }

    /// Whether an item of this shape can replace one of the shape `old` in the same chunk, with key, deadline and
    /// outside reference in the same places.
    pub(super) fn same_but_value(&self, old: &Self) -> bool {
        Self { value: 0, ..*self } == Self { value: 0, ..*old }
    }
}

/// Writes everything but the use, the annotation's words, the deadline and the value.
pub(super) fn write(chunk: &mut [u8], shape: &ChunkShape, key: &[u8], overflow: u32) {
    let at = shape.deadline_at();
    if shape.has_long_key_length() {
        let mut length = shape.key as u16 | u16::from(shape.deadline_bits()) << KEY_BITS;
        if shape.annotation > 0 {
            length |= ANNOTATED;
            chunk[ANNOTATION_AT - 1] = (usize::from(shape.annotation) / Annotation::WORD_BYTES) as u8;
        }
        chunk[FIXED_BYTES..FIXED_BYTES + 2].copy_from_slice(&length.to_le_bytes());
    } else {
        chunk[FIXED_BYTES] = shape.key as u8;
    }
    write_flags(chunk, shape);
    let mut at = at + shape.deadline;
    if shape.overflow {
        chunk[at..at + 4].copy_from_slice(&overflow.to_le_bytes());
        at += 4;
    }
    if !shape.key_overflows {
        chunk[at..at + shape.key].copy_from_slice(key);
    }
}

/// Writes the flags, which also determine the length of the value.
#[inline]
pub(super) fn write_flags(chunk: &mut [u8], shape: &ChunkShape) {
    let mut flags = if shape.has_long_key_length() { LONG_KEY } else { shape.deadline_bits() } << DEADLINE_SHIFT;
    if shape.overflow {
        flags |= OVERFLOW;
    }
    if shape.collection {
        flags |= COLLECTION;
    }
    if shape.compressed {
        flags |= COMPRESSED;
    }
    let slack = chunk.len() - shape.bytes();
    if slack < usize::from(SLACK_AT_END) {
        flags |= slack as u8;
    } else {
        flags |= SLACK_AT_END;
        let end = chunk.len();
        chunk[end - 2..].copy_from_slice(&(slack as u16).to_le_bytes());
    }
    chunk[FLAGS_AT] = flags;
}

#[inline]
pub(super) fn write_fetched(chunk: &mut [u8], is_fetched: bool) {
    chunk[FLAGS_AT] = chunk[FLAGS_AT] & !FETCHED | if is_fetched { FETCHED } else { 0 };
}

/// The offsets of a chunk's parts.
#[derive(Clone, Copy)]
pub(crate) struct Parts {
    flags: u8,
    deadline_at: usize,
    overflow_at: usize,
    key_at: usize,
    value_at: usize,
}

impl Parts {
    #[inline]
    pub(crate) fn of(chunk: &[u8]) -> Self {
        let flags = chunk[FLAGS_AT];
        let (key, deadline_at, deadline_bits) = match flags >> DEADLINE_SHIFT & DEADLINE_MASK {
            LONG_KEY => {
                let (length, deadline_at) = Self::long_header(chunk);
                (length % (1 << KEY_BITS), deadline_at, (length >> KEY_BITS) as u8 & DEADLINE_MASK)
            }
            bits => (usize::from(chunk[FIXED_BYTES]), FIXED_BYTES + 1, bits),
        };
        let overflow_at = deadline_at + usize::from(DEADLINE_BYTES[usize::from(deadline_bits)]);
        let key_at = overflow_at + 4 * usize::from(flags >> 5 & 1);
        Self { flags, deadline_at, overflow_at, key_at, value_at: key_at + key }
    }

    /// The long key length with the bits of the deadline, and the offset of the deadline.
    #[cold]
    fn long_header(chunk: &[u8]) -> (usize, usize) {
        let key = u16::from_le_bytes([chunk[FIXED_BYTES], chunk[FIXED_BYTES + 1]]);
        if key & ANNOTATED == 0 {
            return (key.into(), FIXED_BYTES + 2);
        }
        ((key ^ ANNOTATED).into(), ANNOTATION_AT + usize::from(chunk[ANNOTATION_AT - 1]) * Annotation::WORD_BYTES)
    }

    #[inline]
    pub(super) fn is_annotated(&self) -> bool {
        self.deadline_at > ANNOTATION_AT
    }

    #[inline]
    pub(crate) fn annotation<'a>(&self, chunk: &'a [u8]) -> &'a [u8] {
        chunk.get(ANNOTATION_AT..self.deadline_at).unwrap_or_default()
    }

    /// Writes the annotation; the shape has reserved its bytes.
    pub(super) fn write_annotation(&self, chunk: &mut [u8], annotation: &[u8]) {
        chunk[ANNOTATION_AT..self.deadline_at].copy_from_slice(annotation);
    }

    /// The key, unless it is outside.
    #[inline]
    pub(super) fn key<'a>(&self, chunk: &'a [u8]) -> &'a [u8] {
        &chunk[self.key_at..self.value_at]
    }

    /// Whether the value is outside; the key may be, too.
    #[inline]
    pub(crate) fn has_overflow(&self) -> bool {
        self.flags & OVERFLOW != 0
    }

    #[inline]
    pub(crate) fn is_collection(&self) -> bool {
        self.flags & COLLECTION != 0
    }

    #[inline]
    pub(crate) fn is_compressed(&self) -> bool {
        self.flags & COMPRESSED != 0
    }

    #[inline]
    pub(crate) fn is_fetched(&self) -> bool {
        self.flags & FETCHED != 0
    }

    /// Whether the value is an uncompressed string inside the chunk.
    #[inline]
    pub(crate) fn is_plain(&self) -> bool {
        self.flags & (OVERFLOW | COLLECTION | COMPRESSED) == 0
    }

    /// The shape for which the chunk was written. The chunk alone does not say whether the key is outside, so the
    /// caller does.
    pub(super) fn shape(&self, chunk: &[u8], key_overflows: bool) -> ChunkShape {
        let overflow = self.has_overflow();
        ChunkShape {
            key: self.value_at - self.key_at,
            value: if overflow { 0 } else { self.end(chunk) - self.value_at },
            deadline: self.deadline_bytes(),
            annotation: self.deadline_at.saturating_sub(ANNOTATION_AT) as u16,
            overflow,
            key_overflows,
            collection: self.is_collection(),
            compressed: self.is_compressed(),
        }
    }

    /// The index of the item's overflow value in `OverflowValues`.
    pub(crate) fn overflow(&self, chunk: &[u8]) -> u32 {
        u32_at(chunk, self.overflow_at)
    }

    pub(super) fn write_overflow(&self, chunk: &mut [u8], overflow: u32) {
        chunk[self.overflow_at..self.overflow_at + 4].copy_from_slice(&overflow.to_le_bytes());
    }

    fn end(&self, chunk: &[u8]) -> usize {
        let slack = self.flags & SLACK_MASK;
        let end = chunk.len();
        if slack < SLACK_AT_END {
            end - usize::from(slack)
        } else {
            end - usize::from(u16::from_le_bytes([chunk[end - 2], chunk[end - 1]]))
        }
    }

    /// The value, unless it is outside.
    #[inline]
    pub(crate) fn value<'a>(&self, chunk: &'a [u8]) -> &'a [u8] {
        &chunk[self.value_at..self.end(chunk)]
    }

    #[inline]
    pub(super) fn value_mut<'a>(&self, chunk: &'a mut [u8]) -> &'a mut [u8] {
        let end = self.end(chunk);
        &mut chunk[self.value_at..end]
    }

    /// The place of the value after the chunk was given `shape`, which differs only in the value.
    #[inline]
    pub(super) fn new_value_mut<'a>(&self, chunk: &'a mut [u8], shape: &ChunkShape) -> &'a mut [u8] {
        &mut chunk[self.value_at..self.value_at + shape.value]
    }

    #[inline]
    pub(crate) fn has_deadline(&self) -> bool {
        self.deadline_bytes() > 0
    }

    /// The deadline. It may have been written under an earlier window than `window`.
    #[inline(always)]
    pub(crate) fn deadline(&self, chunk: &[u8], window: Window) -> Option<UnixMs> {
        let width = self.deadline_bytes();
        match width {
            0 => None,
            4 => Some(window.whole(u32_at(chunk, self.deadline_at))),
            _ => {
                let mut bytes = [0; 8];
                bytes[..width].copy_from_slice(&chunk[self.deadline_at..self.deadline_at + width]);
                Some(UnixMs::from_le_bytes(bytes))
            }
        }
    }

    /// Writes the deadline; the shape has reserved its bytes.
    pub(super) fn write_deadline(&self, chunk: &mut [u8], deadline: Option<UnixMs>) {
        if let Some(deadline) = deadline {
            let width = self.deadline_bytes();
            chunk[self.deadline_at..self.deadline_at + width].copy_from_slice(&deadline.to_le_bytes()[..width]);
        }
    }

    #[inline]
    fn deadline_bytes(&self) -> usize {
        self.overflow_at - self.deadline_at
    }
}

#[inline]
fn u32_at(chunk: &[u8], at: usize) -> u32 {
    u32::from_le_bytes([chunk[at], chunk[at + 1], chunk[at + 2], chunk[at + 3]])
}

/// A chunk's access record: 48 bits whose meaning depends on
/// [`AccessTracking`](crate::eviction::recency::AccessTracking).
pub(super) type Use = u64;

pub(crate) const USE_BITS: u32 = 48;

#[inline(always)]
pub(crate) fn use_of(chunk: &[u8]) -> Use {
    u64::from(u32_at(chunk, 0)) | u64::from(u16::from_le_bytes([chunk[4], chunk[5]])) << 32
}

#[inline]
pub(crate) fn write_use(chunk: &mut [u8], new: Use) {
    chunk[..6].copy_from_slice(&new.to_le_bytes()[..6]);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_shape_reads_back() {
        for key_length in [0, 1, 16, 255, 256, 300, 990, 8191, 8192] {
            for value_length in [0, 1, 2, 3, 10, 700, 5000, 20_000] {
                let window = Window { start: (1 << 40) + 77 };
                let near = [window.start, window.start + 1000, window.start + u64::from(u32::MAX)].map(Some);
                let far = [None, Some(1), Some((1 << 48) - 1), Some(1 << 48), Some(u64::MAX)];
                for deadline in near.into_iter().chain(far) {
                    let bytes = window.bytes_of(deadline);
                    assert_eq!(bytes == 4, near.contains(&deadline));
                    let shape = ChunkShape::new(key_length, value_length, bytes);
                    for slack in [0, 1, 2, 3, 4, 300] {
                        let key = vec![b'k'; key_length];
                        let mut chunk = vec![0xAA; shape.bytes() + slack];
                        write(&mut chunk, &shape, &key, 77);
                        assert!(!Parts::of(&chunk).is_fetched());
                        write_fetched(&mut chunk, slack > 2);
                        let parts = Parts::of(&chunk);
                        assert_eq!(parts.is_fetched(), slack > 2);
                        parts.write_deadline(&mut chunk, deadline);
                        assert_eq!(parts.deadline(&chunk, window), deadline);
                        assert_eq!(parts.has_deadline(), deadline.is_some());
                        assert_eq!(parts.has_overflow(), shape.overflow);
                        assert!(shape.overflow || parts.value(&chunk).len() == value_length);
                        assert!(!shape.overflow || parts.overflow(&chunk) == 77);
                        assert!(shape.key_overflows || parts.key(&chunk) == key);
                    }
                }
            }
        }
        assert_eq!(ChunkShape::new(16, 10, 0).bytes(), 34);
        assert!(ChunkShape::new(17_000, 1, 0).key_overflows);
    }
}
