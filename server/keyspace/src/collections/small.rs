//! A 16-byte owned byte string: short ones are stored inline, longer ones on the heap.

use larder_base::allocation::allocated_bytes;

use crate::compaction::BLOCK_BYTES_MAX;
use crate::memory::prefetch::prefetch_address;
use triomphe::ThinArc;

/// The maximum number of bytes stored inline.
const INLINE_BYTES_MAX: usize = 14;
/// The size of an allocation's header: a reference count and a length.
const HEAD_BYTES: usize = 16;

#[derive(Clone)]
pub(super) enum SmallBytes {
    Inline {
        /// How many of the bytes are used.
        length: u8,
        bytes: [u8; INLINE_BYTES_MAX],
    },
    /// One allocation behind a thin pointer, so that the whole value takes 16 bytes.
    Heap(ThinArc<(), u8>),
}

impl SmallBytes {
    pub(super) fn new(from: &[u8]) -> Self {
        if from.len() <= INLINE_BYTES_MAX {
            let mut bytes = [0; INLINE_BYTES_MAX];
            bytes[..from.len()].copy_from_slice(from);
            Self::Inline { length: from.len() as u8, bytes }
        } else {
            Self::Heap(ThinArc::from_header_and_slice((), from))
        }
    }

    #[inline]
    pub(super) fn bytes(&self) -> &[u8] {
        match self {
            Self::Inline { length, bytes } => &bytes[..usize::from(*length)],
            Self::Heap(bytes) => &bytes.slice,
        }
    }

    /// Moves the allocation to a [new block](crate::compaction).
    pub(super) fn relocate(&mut self) {
        if (1..=BLOCK_BYTES_MAX).contains(&self.heap_bytes()) {
            *self = Self::new(self.bytes());
        }
    }

    /// Prefetches the allocation, without reading it.
    #[inline]
    pub(super) fn prefetch_memory(&self) {
        if let Self::Heap(bytes) = self {
            prefetch_address(bytes.as_ptr());
        }
    }

    #[inline]
    pub(super) fn heap_bytes(&self) -> usize {
        match self {
            Self::Inline { .. } => 0,
            Self::Heap(bytes) => allocated_bytes(HEAD_BYTES + bytes.slice.len()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_takes_two_words_and_keeps_its_bytes() {
        assert_eq!(size_of::<SmallBytes>(), 16);
        for length in 0..100 {
            let bytes: Vec<u8> = (0..length).collect();
            let small = SmallBytes::new(&bytes);
            assert_eq!(small.bytes(), bytes);
            assert_eq!(small.heap_bytes() > 0, length > 14);
        }
    }
}
