//! The allocator, its settings, and returning its free memory to the system.

use libmimalloc_sys::{mi_option_set, mi_option_t, mi_option_use_numa_nodes};
use mimalloc::MiMalloc;
use std::alloc::{GlobalAlloc, Layout};

/// As C's `malloc`, mimalloc aligns blocks that are at least this long to this.
const ALIGNED_BYTES: usize = 16;

/// mimalloc, which is asked for an alignment only where it might give less by itself. That takes longer, and Lua asks for one
/// with every object.
pub struct Allocator;

#[expect(unsafe_code, reason = "an allocator deals in raw addresses")]
// SAFETY: all blocks come from mimalloc, and are aligned as the layout says.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: any size may be asked for.
        unsafe {
            match layout.align() <= ALIGNED_BYTES.min(layout.size()) {
                true => libmimalloc_sys::mi_malloc(layout.size()).cast(),
                false => MiMalloc.alloc(layout),
            }
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as the caller has promised.
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: mimalloc frees its blocks however they were asked for.
        unsafe { MiMalloc.dealloc(block, layout) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: likewise.
        unsafe { MiMalloc.realloc(block, layout, size) }
    }
}

/// After how many milliseconds freed memory goes back to the system. By default that takes a second, so an idle node would keep
/// what it needed to start, and a full one the memory of items in sizes that it no longer stores. Giving everything back at once
/// costs page faults, since each log entry needs the memory that the one before it has freed.
const PURGE_DELAY_MS: i64 = 100;
/// `mi_option_purge_delay`, which the binding does not name: the option before this one.
const PURGE_DELAY: mi_option_t = mi_option_use_numa_nodes - 1;

/// Sets how soon freed memory goes back to the system, unless the environment says it (`MIMALLOC_PURGE_DELAY`). To be
/// called before other threads are started.
#[expect(unsafe_code, reason = "the allocator's function has no safe name")]
pub fn configure_allocator() {
    if std::env::var_os("MIMALLOC_PURGE_DELAY").is_none() {
        // SAFETY: the function stores a number in a table of the allocator, without synchronisation. No other thread is there yet
        // to read it.
        unsafe { mi_option_set(PURGE_DELAY, PURGE_DELAY_MS) }
    }
}

/// Returns freed memory of all threads to the system at once, instead of after the allocator's delay. Takes about a millisecond
/// for every ten megabytes.
///
/// Otherwise, the first thread to allocate after the delay does it, and that is one which serves clients.
#[expect(unsafe_code, reason = "the allocator's function has no safe name")]
pub fn give_back_freed() {
    // SAFETY: the function takes no address, may be called on any thread at any time, and does not touch memory in use. If the
    // program uses another allocator, this one's heap is empty.
    unsafe { libmimalloc_sys::mi_collect(true) }
}

/// Frees the pages that the allocator keeps for this thread though nothing is on them.
#[expect(unsafe_code, reason = "the allocator's function has no safe name")]
pub(in crate::keyspace) fn release_unused() {
    // SAFETY: as above.
    unsafe { libmimalloc_sys::mi_collect(false) }
}

#[cfg(test)]
mod tests {
    use std::alloc::{GlobalAlloc, Layout};

    #[test]
    #[expect(unsafe_code, reason = "an allocator deals in raw addresses")]
    fn blocks_of_all_sizes_are_aligned() {
        for (size, align) in
            (1..=1100).chain([70_001, 1 << 20]).flat_map(|size| [2, 8, 16, 64].map(|align| (size, align)))
        {
            let layout = Layout::from_size_align(size, align).unwrap();
            // SAFETY: the size is not zero, and each block is freed once.
            unsafe {
                let blocks = [(); 5].map(|()| super::Allocator.alloc(layout));
                assert!(blocks.iter().all(|block| !block.is_null() && block.addr() % align == 0), "{layout:?}");
                blocks.into_iter().for_each(|block| super::Allocator.dealloc(block, layout));
            }
        }
    }

    #[test]
    #[expect(unsafe_code, reason = "the allocator's function has no safe name")]
    fn the_delay_is_the_option_that_is_set() {
        // SAFETY: it reads a number.
        let delay = || unsafe { libmimalloc_sys::mi_option_get(super::PURGE_DELAY) };
        // The allocator's own, by which the option is recognised.
        assert!([10, 1000].contains(&delay()), "{}", delay());
        super::configure_allocator();
        assert_eq!(delay(), super::PURGE_DELAY_MS);
    }

    #[test]
    fn what_is_in_use_stays() {
        let kept: Vec<Vec<u8>> = (0..100).map(|number| vec![number; 10_000]).collect();
        drop(vec![1u8; 10_000_000]);
        super::give_back_freed();
        assert!(kept.iter().enumerate().all(|(number, bytes)| bytes.iter().all(|byte| usize::from(*byte) == number)));
    }
}
