//! Prefetching memory.
//!
//! A lookup among a million keys spends nearly all of its time waiting for memory: for the bucket, then for the chunk.
//! The commands of a batch are known before the first one runs, so the client executor can overlap their cache misses.
//! A prefetch that misses the TLB holds up the instructions behind it, so a [`PrefetchQueue`] issues many in a row.

/// The most cache lines to prefetch: enough for an item of 16 + 64 bytes, and some more.
const LINES_MAX: usize = 4;
const LINE_BYTES: usize = 64;

/// The most addresses that are prefetched together.
const QUEUED_MAX: usize = 32;

/// Memory to prefetch. The addresses need not stay valid, so they may be collected under a lock and issued without it.
#[derive(Default)]
pub struct PrefetchQueue {
    starts: [usize; QUEUED_MAX],
    lengths: [u16; QUEUED_MAX],
    count: usize,
}

impl PrefetchQueue {
    /// Adds the first few cache lines of a value.
    #[inline]
    pub(crate) fn push<T: ?Sized>(&mut self, value: &T) {
        if self.count >= QUEUED_MAX {
            self.issue();
        }
        self.starts[self.count] = std::ptr::from_ref(value).addr();
        self.lengths[self.count] = size_of_val(value).min(LINES_MAX * LINE_BYTES) as u16;
        self.count += 1;
    }

    /// Prefetches all that was added.
    #[inline]
    pub fn issue(&mut self) {
        let starts = &self.starts[..std::mem::take(&mut self.count)];
        let fetch = |address: usize| prefetch_address(std::ptr::without_provenance::<u8>(address));
        starts.iter().copied().for_each(fetch);
        for (start, length) in starts.iter().zip(self.lengths) {
            let length = usize::from(length);
            // No branch depends on the alignment, which could not be predicted.
            fetch(start + length.saturating_sub(1));
            let mut offset = LINE_BYTES;
            while offset < length {
                fetch(start + offset);
                offset += LINE_BYTES;
            }
        }
    }
}

/// Prefetches the first few cache lines of `bytes`. Has no observable effect but on time.
#[inline]
pub(crate) fn prefetch(bytes: &[u8]) {
    for line in bytes.chunks(LINE_BYTES).take(LINES_MAX) {
        prefetch_line(&line[0]);
    }
    if let Some(last) = bytes.get(..LINES_MAX * LINE_BYTES).unwrap_or(bytes).last() {
        prefetch_line(last);
    }
}

/// Prefetches a cache line for every 64 bytes of a value.
#[inline(always)]
pub fn prefetch_whole<T: ?Sized>(value: &T) {
    let mut address = std::ptr::from_ref(value).cast::<u8>();
    let end = address.wrapping_add(size_of_val(value));
    while address < end {
        prefetch_address(address);
        address = address.wrapping_add(LINE_BYTES);
    }
}

/// Prefetches the cache line in which a value begins.
#[inline]
pub(crate) fn prefetch_line<T>(value: &T) {
    prefetch_address(value);
}

#[inline]
#[cfg(target_arch = "x86_64")]
#[expect(unsafe_code, reason = "a prefetch reads nothing")]
pub(crate) fn prefetch_address<T>(address: *const T) {
    use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
    // SAFETY: the instruction is a hint that never faults, whatever the address.
    unsafe { _mm_prefetch::<_MM_HINT_T0>(address.cast()) }
}

/// Does nothing: on other machines, stable Rust has no prefetch.
#[inline]
#[cfg(not(target_arch = "x86_64"))]
pub(crate) fn prefetch_address<T>(_address: *const T) {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_length_is_fine() {
        for length in [0, 1, 63, 64, 65, 255, 256, 257, 4096] {
            prefetch(&vec![7; length]);
        }
        prefetch_line(&());
    }
}
