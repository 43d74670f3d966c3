//! The allocator, its settings, and returning its free memory to the system.

use super::thread_cache::{SizeClass, ThreadCache};
use libmimalloc_sys::{mi_option_purge_delay, mi_option_set, mi_usable_size};
use mimalloc::MiMalloc;
use std::alloc::{GlobalAlloc, Layout};
use std::sync::atomic::{AtomicUsize, Ordering};

/// Like C's `malloc`, mimalloc aligns blocks of at least this size to this many bytes.
const ALIGNED_BYTES: usize = 16;

/// Blocks from this size on are mapped from the OS individually. mimalloc copies a growing block and retains the old
/// one for a while, so a buffer that doubles would take up to three times its length.
const MAPPED_BYTES_MIN: usize = 16 * 1024 * 1024;
/// Mappings begin at a page, and no system has smaller pages than this.
const MAPPED_ALIGN_MAX: usize = 4096;

#[inline]
fn is_mapped(size: usize, align: usize) -> bool {
    size >= MAPPED_BYTES_MIN && align <= MAPPED_ALIGN_MAX
}

/// Blocks from this size on return to the OS when they are freed, without the allocator's delay.
static PURGED_BYTES_MIN: AtomicUsize = AtomicUsize::new(usize::MAX);

/// mimalloc puts larger blocks, such as log entries, on pages of 4 MiB, which one live block keeps resident.
const MEDIUM_BYTES_MAX: usize = 80 << 10;
/// Up to this limit, a few such pages would displace a noticeable part of the keys.
const SMALL_LIMIT_BYTES: usize = 128 << 20;

/// Adapts the allocator to a memory limit, or to none if it is 0.
///
/// The allocator reuses a freed block only for one that fits, so values of mixed sizes leave several times the largest
/// unused. Under a small limit, that costs more than the page faults of fresh memory.
pub fn limit_freed_memory(limit_bytes: usize) {
    let bytes = match limit_bytes {
        0 => usize::MAX,
        1..=SMALL_LIMIT_BYTES => MEDIUM_BYTES_MAX + 1,
        _ => limit_bytes / 128,
    };
    PURGED_BYTES_MIN.store(bytes, Ordering::Relaxed);
}

#[inline]
fn is_purged(size: usize) -> bool {
    size >= PURGED_BYTES_MIN.load(Ordering::Relaxed)
}

/// Returns the pages that lie entirely in a block to the OS.
///
/// # Safety
/// The block has `size` bytes, whose content nobody needs.
#[cold]
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "an allocator deals in raw addresses")]
unsafe fn purge(block: *mut u8, size: usize) {
    let pages = super::area::whole_pages(block.addr()..block.addr() + size, rustix::param::page_size());
    let start = block.with_addr(pages.start).cast();
    // SAFETY: the pages are in the block, and stay mapped. If the system refuses, they stay resident.
    let _ = unsafe { rustix::mm::madvise(start, pages.len(), rustix::mm::Advice::LinuxDontNeed) };
}

#[inline]
pub(super) fn is_naturally_aligned(layout: Layout) -> bool {
    layout.align() <= ALIGNED_BYTES.min(layout.size())
}

/// An allocator that maps each block separately. Blocks grow without copying, and return to the OS when freed.
#[cfg(target_os = "linux")]
struct Mapped;
#[cfg(not(target_os = "linux"))]
use std::alloc::System as Mapped;

#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "an allocator deals in raw addresses")]
// SAFETY: each block is a private mapping of its own, of the layout's size. `is_mapped` admits no alignment beyond a
// page.
unsafe impl GlobalAlloc for Mapped {
    #[cold]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        use rustix::mm::{MapFlags, ProtFlags, mmap_anonymous};
        let (anywhere, access) = (std::ptr::null_mut(), ProtFlags::READ | ProtFlags::WRITE);
        // SAFETY: the system chooses addresses that are not in use.
        unsafe { mmap_anonymous(anywhere, layout.size(), access, MapFlags::PRIVATE) }
            .unwrap_or(std::ptr::null_mut())
            .cast()
    }

    #[cold]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the contract of `alloc`. A new mapping reads as zeros.
        unsafe { self.alloc(layout) }
    }

    #[cold]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the block is a whole mapping, which the caller uses no more. If the system refuses, it stays mapped.
        let _ = unsafe { rustix::mm::munmap(block.cast(), layout.size()) };
    }

    #[cold]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        use rustix::mm::{MremapFlags, mremap};
        // SAFETY: the block is a whole mapping, and the caller uses the new address from now on. A failure leaves it as
        // it is.
        unsafe { mremap(block.cast(), layout.size(), size, MremapFlags::MAYMOVE) }
            .unwrap_or(std::ptr::null_mut())
            .cast()
    }
}

/// The global allocator: mimalloc, with an explicit alignment only where its natural one may be too small. Aligned
/// allocation is slower, and Lua specifies an alignment for every object. Small blocks pass a [`ThreadCache`].
pub struct Allocator;

/// The blocks without a [`SizeClass`]. Out of line, so that the others need no stack frame.
#[expect(unsafe_code, reason = "an allocator deals in raw addresses")]
impl Allocator {
    /// # Safety
    /// As for [`GlobalAlloc::alloc`].
    #[inline(never)]
    unsafe fn alloc_uncached(layout: Layout) -> *mut u8 {
        // SAFETY: any size may be asked for.
        unsafe {
            match is_naturally_aligned(layout) {
                _ if is_mapped(layout.size(), layout.align()) => Mapped.alloc(layout),
                true => libmimalloc_sys::mi_malloc(layout.size()).cast(),
                false => MiMalloc.alloc(layout),
            }
        }
    }

    /// # Safety
    /// As for [`GlobalAlloc::dealloc`].
    #[inline(never)]
    unsafe fn dealloc_uncached(block: *mut u8, layout: Layout) {
        // SAFETY: mimalloc frees a block regardless of which of its functions allocated it.
        unsafe {
            if is_mapped(layout.size(), layout.align()) {
                return Mapped.dealloc(block, layout);
            }
            #[cfg(target_os = "linux")]
            if is_purged(layout.size()) {
                purge(block, layout.size());
            }
            MiMalloc.dealloc(block, layout);
        }
    }
}

#[expect(unsafe_code, reason = "an allocator deals in raw addresses")]
// SAFETY: the layout of a block says which allocator it comes from, and each aligns it as the layout says.
unsafe impl GlobalAlloc for Allocator {
    #[inline(always)]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the contract of `alloc`.
        SizeClass::of(layout).map_or_else(|| unsafe { Self::alloc_uncached(layout) }, SizeClass::allocate)
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the contract of `alloc_zeroed`.
        unsafe {
            match is_mapped(layout.size(), layout.align()) {
                true => Mapped.alloc_zeroed(layout),
                false if SizeClass::of(layout).is_some() => {
                    let block = self.alloc(layout);
                    if !block.is_null() {
                        block.write_bytes(0, layout.size());
                    }
                    block
                }
                false => MiMalloc.alloc_zeroed(layout),
            }
        }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the block was allocated with the same layout, and so in the same way.
        unsafe {
            match SizeClass::of(layout) {
                Some(class) => class.free(block),
                None => Self::dealloc_uncached(block, layout),
            }
        }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller guarantees that the new size forms a valid layout. A block that changes allocator is
        // copied up to the smaller of the two sizes.
        unsafe {
            let resized = Layout::from_size_align_unchecked(size, layout.align());
            let classes = (SizeClass::of(layout), SizeClass::of(resized));
            match (classes, is_mapped(layout.size(), layout.align()), is_mapped(size, layout.align())) {
                ((Some(before), Some(after)), ..) if before == after => block,
                // A block that has to move is freed here, so that it is purged.
                ((None, None), false, false) if !is_purged(layout.size()) || size <= mi_usable_size(block.cast()) => {
                    MiMalloc.realloc(block, layout, size)
                }
                (_, true, true) => Mapped.realloc(block, layout, size),
                _ => {
                    let moved = self.alloc(resized);
                    if !moved.is_null() {
                        moved.copy_from_nonoverlapping(block, layout.size().min(size));
                        self.dealloc(block, layout);
                    }
                    moved
                }
            }
        }
    }
}

/// Keeps the allocator from using transparent huge pages, which would make an idle node 6 MB larger. The node allows
/// them once they are worth it.
///
/// The allocator touches its first pages in a constructor, before `main`. This constructor has priority 100, so the
/// loader runs it before any that is written in C.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "only a constructor runs before the allocator's own")]
#[unsafe(link_section = ".init_array.00100")]
#[used]
static START_WITHOUT_HUGE_PAGES: extern "C" fn() = {
    extern "C" fn start_without_huge_pages() {
        // SAFETY: the function stores a number in a static table of the allocator. There is only one thread.
        unsafe { libmimalloc_sys::mi_option_set_default(libmimalloc_sys::mi_option_allow_thp, 0) }
    }
    start_without_huge_pages
};

/// The delay after which freed memory is returned to the OS. With mimalloc's default of one second, an idle node would
/// keep the memory that it needed to start, and a full one the memory of item sizes that it no longer stores. No delay
/// at all would cost page faults, because each log entry reuses the memory that the previous one freed.
const PURGE_DELAY_MS: i64 = 100;

/// Sets the allocator's purge delay, unless `MIMALLOC_PURGE_DELAY` is set. Must be called before other threads are
/// started.
#[expect(unsafe_code, reason = "the allocator's function has no safe binding")]
pub fn configure_allocator() {
    if std::env::var_os("MIMALLOC_PURGE_DELAY").is_none() {
        // SAFETY: the function stores a number in a table of the allocator, without synchronisation. No other thread is
        // there yet to read it.
        unsafe { mi_option_set(mi_option_purge_delay, PURGE_DELAY_MS) }
    }
}

/// Returns freed memory of all threads to the system at once, instead of after the allocator's delay. Takes about a
/// millisecond for every ten megabytes.
///
/// Otherwise the first thread to allocate after the delay would do this work, and that thread serves clients.
#[expect(unsafe_code, reason = "the allocator's function has no safe binding")]
pub fn release_freed_memory() {
    // SAFETY: the function takes no address, may be called on any thread at any time, and does not touch memory in use.
    // If the program uses another allocator, this one's heap is empty.
    unsafe { libmimalloc_sys::mi_collect(true) }
}

/// Frees the empty pages that the allocator caches for this thread.
#[expect(unsafe_code, reason = "the allocator's function has no safe binding")]
pub(crate) fn release_unused() {
    ThreadCache::flush();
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
    #[expect(unsafe_code, reason = "an allocator deals in raw addresses")]
    fn a_block_keeps_its_content_while_it_grows_and_shrinks() {
        const MAPPED: usize = super::MAPPED_BYTES_MIN;
        let layout = |size| Layout::from_size_align(size, 8).unwrap();
        // SAFETY: the block is used within its present size, and freed once.
        unsafe {
            let (mut block, mut before) = (super::Allocator.alloc_zeroed(layout(MAPPED)), MAPPED);
            assert_eq!(block.add(MAPPED - 1).read(), 0);
            block.write_bytes(7, 100);
            for size in [100, MAPPED - 1, MAPPED, 3 * MAPPED + 5, MAPPED + 1, 100] {
                block = super::Allocator.realloc(block, layout(before), size);
                assert_eq!(std::slice::from_raw_parts(block, 100), [7; 100], "{size}");
                block.add(size - 1).write(7);
                before = size;
            }
            super::Allocator.dealloc(block, layout(before));
        }
    }

    #[test]
    #[expect(unsafe_code, reason = "the allocator's function has no safe binding")]
    fn the_delay_is_the_option_that_is_set() {
        // SAFETY: it reads a number.
        let delay = || unsafe { libmimalloc_sys::mi_option_get(super::mi_option_purge_delay) };
        // The allocator's default value confirms that this is the right option.
        assert!([10, 1000].contains(&delay()), "{}", delay());
        super::configure_allocator();
        assert_eq!(delay(), super::PURGE_DELAY_MS);
    }

    /// The allocator tells the kernel only if the right option was set before it started.
    #[test]
    #[cfg(target_os = "linux")]
    fn the_process_starts_without_huge_pages() {
        assert_eq!(rustix::thread::transparent_huge_pages_are_disabled(), Ok(true));
    }

    #[test]
    fn releasing_memory_keeps_live_blocks() {
        let kept: Vec<Vec<u8>> = (0..100).map(|number| vec![number; 10_000]).collect();
        drop(vec![1u8; 10_000_000]);
        super::release_freed_memory();
        assert!(kept.iter().enumerate().all(|(number, bytes)| bytes.iter().all(|byte| usize::from(*byte) == number)));
    }
}
