//! What allocations cost, for memory accounting.

/// The memory that the allocator uses for a request of `bytes`: size classes are two words apart at first, then there
/// are four for each power of two, and the largest allocations consist of whole pages.
#[inline]
pub fn allocated_bytes(bytes: usize) -> usize {
    const CLASS_BYTES_MAX: usize = 512 * 1024;
    const PAGE_BYTES: usize = 4096;
    if bytes > CLASS_BYTES_MAX {
        return bytes.next_multiple_of(PAGE_BYTES);
    }
    let words = bytes.div_ceil(8).max(1);
    let words = match words {
        1 => 1,
        2..=8 => words.next_multiple_of(2),
        _ => {
            let step = 1 << ((words - 1).ilog2() - 2);
            words.next_multiple_of(step)
        }
    };
    words * 8
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_rounded_up_to_size_classes() {
        assert_eq!([1, 8, 9, 33, 65, 81, 129].map(allocated_bytes), [8, 8, 16, 48, 80, 96, 160]);
        assert_eq!([1025, 10_000, 524_288, 524_289].map(allocated_bytes), [1280, 10_240, 524_288, 528_384]);
    }
}
