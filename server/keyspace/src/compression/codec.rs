//! Dictionaries, and the format of a compressed value.
//!
//! ```text
//! [head of a small hash: 3 B]   slot of the dictionary: 1 B   plain length: varint   zstd blocks
//! ```
//! The head tells a hash's type and length without decompression. The frame header, which would be a tenth of a small
//! item, is left out and rebuilt for reading.

use crate::ValueRef;
use crate::collections::{self, COMPACT_HEAD_BYTES};
use larder_base::varint;
use std::cell::RefCell;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use zstd_safe::{CCtx, CDict, DCtx, DDict};

/// The lengths of values that are compressed. Reading any part of a value decompresses all of it, under the lock.
pub(crate) const VALUE_BYTES: RangeInclusive<usize> = 64..=512 * 1024;
pub(super) const LEVEL: i32 = 3;
/// The magic number and the descriptor of a single segment, whose length follows in four bytes (RFC 8878, 3.1.1).
const FRAME_START: [u8; 5] = [0x28, 0xb5, 0x2f, 0xfd, 0b1010_0000];

thread_local! {
    static ENCODING: RefCell<(CCtx<'static>, Vec<u8>)> = RefCell::new((CCtx::create(), Vec::new()));
    static DECODING: RefCell<(DCtx<'static>, Vec<u8>)> = RefCell::new((DCtx::create(), Vec::new()));
}

/// Memory that counts in an account until this is dropped.
struct Charge(Arc<AtomicUsize>, usize);

impl Charge {
    fn new(account: &Arc<AtomicUsize>, bytes: usize) -> Self {
        account.fetch_add(bytes, Relaxed);
        Self(Arc::clone(account), bytes)
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Relaxed);
    }
}

/// What is needed to read values. It lives as long as any of them.
pub(crate) struct Dictionary {
    /// `None` for compression without a dictionary.
    tables: Option<DDict<'static>>,
    /// The values that use it on this node, and the bytes that it saves them.
    pub(super) values: AtomicUsize,
    pub(super) saved_bytes: AtomicUsize,
    /// Set when its database was flushed or swapped, so that it must not be used for other values.
    pub(super) is_closed: AtomicBool,
    /// Set when its values are to be recompressed, to make room for another dictionary.
    pub(super) is_obsolete: AtomicBool,
    _charge: Charge,
}

/// What is needed to compress values. It is larger than its dictionary, so only a database's latest one is kept.
pub(super) struct Encoder {
    pub dictionary: Arc<Dictionary>,
    tables: Option<CDict<'static>>,
    _charge: Charge,
}

impl Encoder {
    pub fn new(content: Option<&[u8]>, account: &Arc<AtomicUsize>) -> Self {
        let both = content.and_then(|content| CDict::try_create(content, LEVEL).zip(DDict::try_create(content)));
        let (encoding, decoding) = both.unzip();
        let dictionary = Arc::new(Dictionary {
            _charge: Charge::new(account, decoding.as_ref().map_or(0, DDict::sizeof)),
            tables: decoding,
            values: AtomicUsize::new(0),
            saved_bytes: AtomicUsize::new(0),
            is_closed: AtomicBool::new(false),
            is_obsolete: AtomicBool::new(false),
        });
        Self { dictionary, _charge: Charge::new(account, encoding.as_ref().map_or(0, CDict::sizeof)), tables: encoding }
    }

    /// The stored form of a value, with slot 0. `None` unless it is at least an eighth shorter.
    pub fn compress(&self, plain: &[u8], is_hash: bool) -> Option<Vec<u8>> {
        ENCODING.with_borrow_mut(|(context, frame)| {
            frame.clear();
            frame.reserve_exact(zstd_safe::compress_bound(plain.len()));
            match &self.tables {
                Some(tables) => context.compress_using_cdict(frame, plain, tables).ok()?,
                None => context.compress(frame, plain, LEVEL).ok()?,
            };
            let blocks = &frame[frame_header_bytes(frame[4])..];
            let mut stored = Vec::with_capacity(blocks.len() + 8);
            stored.extend_from_slice(&plain[..slot_offset(is_hash)]);
            stored.push(0);
            varint::put_number(&mut stored, plain.len() as u64);
            stored.extend_from_slice(blocks);
            (stored.len() <= plain.len() - plain.len() / 8).then_some(stored)
        })
    }
}

fn frame_header_bytes(descriptor: u8) -> usize {
    let single_segment = usize::from(descriptor >> 5 & 1);
    let dictionary_id = [0, 1, 2, 4][usize::from(descriptor & 3)];
    let content_size = [single_segment, 2, 4, 8][usize::from(descriptor >> 6)];
    FRAME_START.len() + (1 - single_segment) + dictionary_id + content_size
}

/// Where a stored value names its dictionary.
pub(super) fn slot_offset(is_hash: bool) -> usize {
    if is_hash { COMPACT_HEAD_BYTES } else { 0 }
}

/// Whether a value is probably compressed or encrypted already: of 128 random bytes about 100 are distinct, of text
/// fewer than 70.
pub(super) fn looks_random(value: &[u8]) -> bool {
    let count = value.len().min(128);
    let mut seen = [0u64; 4];
    for byte in &value[(value.len() - count) / 2..][..count] {
        seen[usize::from(byte >> 6)] |= 1 << (byte & 63);
    }
    seen.iter().map(|word| word.count_ones() as usize).sum::<usize>() * 100 > count * 68
}

/// A compressed string, or a compressed small hash without field deadlines.
#[derive(Clone, Copy)]
pub struct CompressedValue<'a> {
    pub(crate) dictionary: &'a Arc<Dictionary>,
    pub(crate) stored: &'a [u8],
    pub(crate) is_hash: bool,
}

impl<'a> CompressedValue<'a> {
    fn length_and_blocks(self) -> (usize, &'a [u8]) {
        let mut rest = self.stored[slot_offset(self.is_hash) + 1..].iter();
        let length = varint::read(varint::BYTES_MAX, || rest.next().copied()).expect("it was written here");
        (length as usize, rest.as_slice())
    }

    pub(crate) fn plain_bytes(self) -> usize {
        self.length_and_blocks().0
    }

    /// Replaces the content of `plain` by the value's bytes.
    pub(crate) fn decompress(self, plain: &mut Vec<u8>) {
        /// With this much room behind the value, zstd copies all of it in whole words.
        const SLACK_BYTES: usize = 64;
        let (length, blocks) = self.length_and_blocks();
        plain.clear();
        plain.reserve_exact(length + SLACK_BYTES);
        DECODING.with_borrow_mut(|(context, frame)| {
            frame.clear();
            frame.extend_from_slice(&FRAME_START);
            frame.extend_from_slice(&(length as u32).to_le_bytes());
            frame.extend_from_slice(blocks);
            let written = match &self.dictionary.tables {
                Some(tables) => context.decompress_using_ddict(plain, frame, tables),
                None => context.decompress(plain, frame),
            };
            assert_eq!(written, Ok(length), "a value that was compressed here decompresses");
        });
    }

    pub(crate) fn read(self, buffer: &mut Vec<u8>) -> ValueRef<'_> {
        self.decompress(buffer);
        collections::string_or_compact(buffer, self.is_hash)
    }
}
