//! A thread's stacks of freed small blocks, in front of mimalloc.
//!
//! mimalloc hands out all other free blocks of a page before it reuses one that was just freed. A request that is
//! forwarded or replicated makes dozens of short-lived allocations, and each then misses the CPU's caches. A stack
//! returns the block that was used last.

use std::alloc::Layout;
use std::cell::Cell;
use std::marker::PhantomData;

const BLOCK_BYTES_MAX: usize = 4096;
/// The number of classes, rounded up so that a mask replaces the bounds check.
const CLASSES: usize = 32;
/// A stack has at most this many blocks and bytes. All together hold less than 640 KiB.
const DEPTH_MAX: usize = 256;
const STACK_BYTES_MAX: usize = 24 * 1024;

/// One of mimalloc's size classes, so that rounding up to it wastes nothing. Every block whose layout has a class comes
/// from mimalloc with the full size of that class.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct SizeClass(u8);

/// The class for each number of words.
static CLASS_BY_WORDS: [SizeClass; BLOCK_BYTES_MAX / 8 + 1] = {
    let (mut classes, mut words) = ([SizeClass(0); _], 1);
    while words < classes.len() {
        let smaller = classes[words - 1];
        classes[words] = SizeClass(smaller.0 + (smaller.bytes() < 8 * words) as u8);
        words += 1;
    }
    classes
};

struct Stack {
    /// The first word of each block points to the next.
    top: Cell<*mut u8>,
    /// How many more blocks it takes. Always 0 on a thread without a [`ThreadCache`].
    room: Cell<usize>,
}

thread_local! {
    // Without a destructor, so that it neither allocates nor becomes inaccessible.
    static STACKS: [Stack; CLASSES] =
        const { [const { Stack { top: Cell::new(std::ptr::null_mut()), room: Cell::new(0) } }; CLASSES] };
}

#[expect(unsafe_code, reason = "an allocator deals in raw addresses")]
impl Stack {
    #[inline]
    fn pop(&self) -> Option<*mut u8> {
        let block = Some(self.top.get()).filter(|block| !block.is_null())?;
        // SAFETY: the stack owns the block, and `SizeClass::free` has written its first word.
        self.top.set(unsafe { block.cast::<*mut u8>().read() });
        self.room.set(self.room.get() + 1);
        Some(block)
    }

    fn flush(&self) {
        while let Some(block) = self.pop() {
            // SAFETY: the block is from mimalloc, and was owned by the stack.
            unsafe { libmimalloc_sys::mi_free(block.cast()) }
        }
    }
}

#[expect(unsafe_code, reason = "an allocator deals in raw addresses")]
impl SizeClass {
    /// `None` if the layout is large, or needs more than the natural alignment.
    #[inline]
    pub fn of(layout: Layout) -> Option<Self> {
        (layout.size() <= BLOCK_BYTES_MAX && super::allocator::is_naturally_aligned(layout))
            .then(|| Self::of_size(layout.size()))
    }

    #[inline]
    fn of_size(size: usize) -> Self {
        CLASS_BY_WORDS[size.div_ceil(8)]
    }

    #[inline]
    const fn index(self) -> usize {
        self.0 as usize % CLASSES
    }

    /// One word, multiples of 16 bytes up to 128, and then four classes for each doubling.
    #[inline]
    const fn bytes(self) -> usize {
        match self.index() {
            0 => 8,
            index @ 1..4 => 16 * index,
            index => (4 + index % 4) << (index / 4 + 3),
        }
    }

    /// A block, or null if there is no memory.
    #[inline]
    pub fn allocate(self) -> *mut u8 {
        let cached = STACKS.with(|stacks| stacks[self.index()].pop());
        // SAFETY: any size may be asked for.
        cached.unwrap_or_else(|| unsafe { libmimalloc_sys::mi_malloc(self.bytes()).cast() })
    }

    /// # Safety
    /// The block is from [`SizeClass::allocate`] of this class, on any thread, and is not used afterwards.
    #[inline]
    pub unsafe fn free(self, block: *mut u8) {
        STACKS.with(|stacks| {
            let stack = &stacks[self.index()];
            // SAFETY: the caller gives up the block, which is from mimalloc, and holds an aligned word.
            unsafe {
                let Some(room) = stack.room.get().checked_sub(1) else { return libmimalloc_sys::mi_free(block.cast()) };
                stack.room.set(room);
                block.cast::<*mut u8>().write(stack.top.replace(block));
            }
        });
    }
}

/// While this exists, the [`Allocator`](super::Allocator) caches the blocks that its thread frees.
pub struct ThreadCache(PhantomData<*mut u8>);

impl ThreadCache {
    pub fn enable() -> Self {
        for class in (8..=BLOCK_BYTES_MAX).step_by(8).map(SizeClass::of_size) {
            STACKS.with(|stacks| stacks[class.index()].room.set(DEPTH_MAX.min(STACK_BYTES_MAX / class.bytes())));
        }
        Self(PhantomData)
    }

    /// Frees this thread's cached blocks. Call it regularly, since each may keep a whole page resident.
    pub fn flush() {
        STACKS.with(|stacks| stacks.iter().for_each(Stack::flush));
    }
}

impl Drop for ThreadCache {
    fn drop(&mut self) {
        Self::flush();
        STACKS.with(|stacks| stacks.iter().for_each(|stack| stack.room.set(0)));
    }
}

#[cfg(test)]
#[expect(unsafe_code, reason = "an allocator deals in raw addresses")]
mod tests {
    use super::*;
    use crate::Allocator;
    use proptest::prelude::*;
    use std::alloc::GlobalAlloc;

    #[test]
    fn the_classes_are_those_of_mimalloc() {
        let mut sizes = [None; CLASSES];
        for size in 1..=BLOCK_BYTES_MAX {
            let class = SizeClass::of_size(size);
            let (index, bytes) = (class.index(), class.bytes());
            assert!(bytes >= size && *sizes[index].get_or_insert(bytes) == bytes, "{size}");
            // SAFETY: it only computes a number.
            assert_eq!(bytes, unsafe { libmimalloc_sys::mi_good_size(size) }, "{size}");
        }
    }

    #[test]
    fn the_last_freed_block_is_reused_first_and_none_outlasts_the_cache() {
        let (cache, class) = (ThreadCache::enable(), SizeClass::of_size(60));
        let blocks = [(); DEPTH_MAX + 9].map(|()| class.allocate());
        // SAFETY: each block is freed once.
        let free = |block| unsafe { class.free(block) };
        blocks.into_iter().for_each(free);
        let reused = class.allocate();
        assert_eq!(reused, blocks[DEPTH_MAX - 1]);
        drop(cache);
        free(reused);
        assert!(STACKS.with(|stacks| stacks.iter().all(|stack| stack.top.get().is_null())));
    }

    proptest! {
        #[test]
        fn blocks_keep_their_content_and_alignment(
            steps in prop::collection::vec((0..8u8, prop_oneof![1..40usize, 1..5000usize], 0..6u32, any::<bool>()), 1..300),
        ) {
            let (_cache, mut live) = (ThreadCache::enable(), [None::<(*mut u8, Layout)>; 8]);
            // SAFETY: each block is used within its present size, and freed once.
            unsafe {
                let holds = |block: *mut u8, size, byte| std::slice::from_raw_parts(block, size).iter().all(|it| *it == byte);
                for (name, size, shift, resizes) in steps {
                    let (block, align) = match live[usize::from(name)].take() {
                        None => {
                            let block = Allocator.alloc_zeroed(Layout::from_size_align(size, 1 << shift).unwrap());
                            prop_assert!(holds(block, size, 0));
                            (block, 1 << shift)
                        }
                        Some((block, layout)) if resizes => {
                            let block = Allocator.realloc(block, layout, size);
                            prop_assert!(holds(block, size.min(layout.size()), name));
                            (block, layout.align())
                        }
                        Some((block, layout)) => {
                            prop_assert!(holds(block, layout.size(), name));
                            Allocator.dealloc(block, layout);
                            continue;
                        }
                    };
                    prop_assert!(block.addr() % align == 0 && libmimalloc_sys::mi_usable_size(block.cast()) >= size);
                    block.write_bytes(name, size);
                    live[usize::from(name)] = Some((block, Layout::from_size_align(size, align).unwrap()));
                }
                live.into_iter().flatten().for_each(|(block, layout)| Allocator.dealloc(block, layout));
            }
        }
    }
}
