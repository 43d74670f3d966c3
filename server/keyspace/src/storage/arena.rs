//! The slab allocator for items: chunks in size classes, without holes.
//!
//! ```text
//! reference (u32):  class (8 bits) | page | chunk of the page      (24 bits together)
//! class:            pages of the same size, each cut into chunks of the same size
//! ```
//! The chunks in use of a class are always its first `count` ones: freeing a chunk moves the last one into the hole
//! (the caller fixes references to it), and pages that become empty are released. So there is no fragmentation, and
//! [`Arena::bytes`] is exact.
//!
//! Classes are numbered in the order of their first use, so a small database has few. A size whose class has run out of
//! references continues in a further class.

use super::frames::{FRAME_BYTES, Frames};
use super::size_class::{Class, SIZES, chunk_bytes, size_for};
use crate::memory::prefetch::prefetch_line;

/// A reference to a chunk. Valid until that chunk is moved.
pub(crate) type Ref = u32;

/// The null reference.
pub(super) const NIL: Ref = u32::MAX;

/// The orders that store a mark for each page; see [`Order`](super::order::Order).
#[derive(Clone, Copy)]
pub(crate) enum Mark {
    /// The order of eviction, or the index of a sampling policy.
    Use,
    Deadline,
}

/// The mark of a page that has none.
pub(crate) const NO_MARK: u64 = u64::MAX;

pub(crate) const CHUNK_BYTES_MAX: usize = 16 * 1024;

pub(super) const INDEX_BITS: u32 = 24;
const INDEX_MASK: u32 = (1 << INDEX_BITS) - 1;
/// In place of the number of a class. No class has it, or a chunk could have the reference [`NIL`].
const NO_CLASS: u8 = u8::MAX;
/// The most classes that continue a full one. That leaves a number for each size.
const SPARE_CLASSES_MAX: usize = NO_CLASS as usize - SIZES;

pub(crate) struct Arena {
    classes: Vec<Class>,
    frames: Frames,
    /// Bytes of the pages of all classes, excluding idle frames.
    page_bytes: usize,
    /// For each size, the class that has got its last chunk.
    latest: Box<[u8; SIZES]>,
}

impl Arena {
    pub(super) fn new() -> Self {
        Self { classes: Vec::new(), frames: Frames::default(), page_bytes: 0, latest: Box::new([NO_CLASS; SIZES]) }
    }

    pub(super) fn bytes(&self) -> usize {
        self.page_bytes + SIZES + self.classes.len() * size_of::<Class>() + self.frames.idle_bytes()
    }

    /// The frame allocator, which also stores overflow strings.
    #[inline]
    pub(crate) fn frames(&self) -> &Frames {
        &self.frames
    }

    pub(crate) fn frames_mut(&mut self) -> &mut Frames {
        &mut self.frames
    }

    /// The size of the chunk that [`Arena::allocate`] would return for `bytes`.
    pub(super) fn rounded(bytes: usize) -> usize {
        chunk_bytes(size_for(bytes))
    }

    #[inline(always)]
    pub(crate) fn chunk(&self, at: Ref) -> &[u8] {
        let class = &self.classes[(at >> INDEX_BITS) as usize];
        let (page, start) = class.locate(at & INDEX_MASK);
        class.slice(&self.frames, page, start, class.chunk_bytes)
    }

    /// Prefetches the page table entry that [`Arena::chunk`] reads.
    #[inline]
    pub(super) fn prefetch_page(&self, at: Ref) {
        let class = &self.classes[(at >> INDEX_BITS) as usize];
        class.pages.get(class.locate(at & INDEX_MASK).0).into_iter().for_each(prefetch_line);
    }

    #[inline(always)]
    pub(super) fn chunk_mut(&mut self, at: Ref) -> &mut [u8] {
        let class = &mut self.classes[(at >> INDEX_BITS) as usize];
        let (page, start) = class.locate(at & INDEX_MASK);
        let chunk_bytes = class.chunk_bytes;
        class.slice_mut(&mut self.frames, page, start, chunk_bytes)
    }

    /// Finds or adds a class with room for a chunk of a size, or else of a larger one.
    #[cold]
    fn open_class(&mut self, wanted: usize) -> usize {
        let spares = self.classes.len() - self.latest.iter().filter(|number| **number != NO_CLASS).count();
        for size in wanted..SIZES {
            let bytes = chunk_bytes(size);
            let number = self.classes.iter().position(|class| class.chunk_bytes == bytes && !class.is_full());
            let number = number.unwrap_or(self.classes.len());
            if number == self.classes.len() {
                if self.latest[size] != NO_CLASS && spares == SPARE_CLASSES_MAX {
                    continue;
                }
                self.classes.reserve_exact(1);
                self.classes.push(Class::new(bytes));
            }
            self.latest[size] = number as u8;
            return number;
        }
        panic!("out of chunk references")
    }

    /// Allocates a chunk of at least `bytes`, with unspecified content.
    ///
    /// # Panics
    /// If every class that fits is full, which takes at least 800 million items.
    pub(super) fn allocate(&mut self, bytes: usize) -> Ref {
        let size = size_for(bytes);
        let number = match usize::from(self.latest[size]) {
            number if self.classes.get(number).is_some_and(|class| !class.is_full()) => number,
            _ => self.open_class(size),
        };
        let class = &mut self.classes[number];
        let index = class.index(class.count);
        if class.count == class.room {
            let before = class.bytes();
            class.grow(&mut self.frames);
            self.page_bytes += class.bytes() - before;
        }
        class.count += 1;
        (number as u32) << INDEX_BITS | index
    }

    /// Frees a chunk. If another chunk was moved into its place, returns that one's old reference: its new one is `at`,
    /// and the caller must fix whatever refers to it.
    pub(super) fn free(&mut self, at: Ref) -> Option<Ref> {
        let number = at >> INDEX_BITS;
        let class = &mut self.classes[number as usize];
        class.count -= 1;
        let last = class.index(class.count);
        let hole = at & INDEX_MASK;
        if hole != last {
            class.overwrite(&mut self.frames, hole, last);
        }
        if class.count.is_multiple_of(class.per_page) {
            class.marks[(class.count / class.per_page) as usize] = [NO_MARK; 2];
        }
        if class.count < class.low {
            let before = class.bytes();
            class.shrink(&mut self.frames);
            self.page_bytes -= before - class.bytes();
        }
        (hole != last).then_some(number << INDEX_BITS | last)
    }

    /// The reference of the first chunk on the same page, which identifies the page.
    #[inline]
    pub(crate) fn page_of(&self, at: Ref) -> Ref {
        let class = &self.classes[(at >> INDEX_BITS) as usize];
        at & !((1 << class.page_shift) - 1)
    }

    /// The approximate number of pages; 0 only if there is none.
    pub(crate) fn page_count(&self) -> usize {
        self.page_bytes().div_ceil(FRAME_BYTES)
    }

    /// The memory of all pages.
    pub(super) fn page_bytes(&self) -> usize {
        self.page_bytes
    }

    /// The bytes of the chunks in use, for each class.
    pub(crate) fn bytes_by_class(&self) -> impl Iterator<Item = usize> + Clone {
        self.classes.iter().map(|class| class.count as usize * class.chunk_bytes)
    }

    /// A random chunk in use of a class, if there is one.
    #[inline]
    pub(crate) fn sample(&self, number: u8, random: u32) -> Option<Ref> {
        let class = self.classes.get(usize::from(number)).filter(|class| class.count > 0)?;
        Some(u32::from(number) << INDEX_BITS | class.index(((u64::from(random) * u64::from(class.count)) >> 32) as u32))
    }

    /// The pages that have chunks in use.
    pub(crate) fn pages(&self) -> impl Iterator<Item = Ref> + '_ {
        self.classes.iter().enumerate().flat_map(|(number, class)| {
            let pages = class.count.div_ceil(class.per_page);
            (0..pages).map(move |page| (number as u32) << INDEX_BITS | page << class.page_shift)
        })
    }

    /// The first of these pages that is not before `from`.
    pub(crate) fn page_from(&self, from: Ref) -> Option<Ref> {
        let first = (from >> INDEX_BITS) as usize;
        self.classes.iter().enumerate().skip(first).find_map(|(number, class)| {
            let page = if number == first { (from & INDEX_MASK).div_ceil(1 << class.page_shift) } else { 0 };
            let is_used = page * class.per_page < class.count;
            is_used.then_some((number as u32) << INDEX_BITS | page << class.page_shift)
        })
    }

    /// Whether this page exists and has chunks in use.
    pub(crate) fn has_page(&self, page: Ref) -> bool {
        self.live(page).is_some()
    }

    /// The number of chunks in use of a page.
    #[inline]
    pub(crate) fn page_len(&self, page: Ref) -> u32 {
        let class = &self.classes[(page >> INDEX_BITS) as usize];
        (class.count - ((page & INDEX_MASK) >> class.page_shift) * class.per_page).min(class.per_page)
    }

    /// The chunks in use of a page, with their references.
    pub(crate) fn page(&self, page: Ref) -> impl Iterator<Item = (Ref, &[u8])> {
        let class = &self.classes[(page >> INDEX_BITS) as usize];
        let number = (page & INDEX_MASK) >> class.page_shift;
        let count = self.page_len(page);
        let bytes = class.slice(&self.frames, number as usize, 0, count as usize * class.chunk_bytes);
        (page..page + count).zip(bytes.chunks_exact(class.chunk_bytes))
    }

    /// Calls `change` with each chunk in use of a page.
    pub(crate) fn change_page(&mut self, page: Ref, mut change: impl FnMut(&mut [u8])) {
        let count = self.page(page).count();
        let class = &mut self.classes[(page >> INDEX_BITS) as usize];
        let number = (page & INDEX_MASK) >> class.page_shift;
        let chunk_bytes = class.chunk_bytes;
        let bytes = class.slice_mut(&mut self.frames, number as usize, 0, count * chunk_bytes);
        bytes.chunks_exact_mut(chunk_bytes).for_each(&mut change);
    }

    /// The chunk at `at`, if it is in use.
    pub(super) fn live(&self, at: Ref) -> Option<&[u8]> {
        let class = self.classes.get((at >> INDEX_BITS) as usize)?;
        let index = at & INDEX_MASK;
        let (page, chunk) = (index >> class.page_shift, index & ((1 << class.page_shift) - 1));
        (page * class.per_page + chunk < class.count).then(|| self.chunk(at))
    }

    /// The mark of the page on which a chunk lies.
    #[inline]
    pub(crate) fn mark(&self, mark: Mark, at: Ref) -> u64 {
        let class = &self.classes[(at >> INDEX_BITS) as usize];
        class.marks[((at & INDEX_MASK) >> class.page_shift) as usize][mark as usize]
    }

    pub(crate) fn set_mark(&mut self, mark: Mark, at: Ref, new: u64) {
        let class = &mut self.classes[(at >> INDEX_BITS) as usize];
        class.marks[((at & INDEX_MASK) >> class.page_shift) as usize][mark as usize] = new;
    }

    /// Recomputes the memory accounting, and checks that no more memory is held than the chunks in use and the other
    /// users of frames need.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn recount(&self, other_frames: usize) -> (usize, usize) {
        let (mut touched, mut taken) = (other_frames, other_frames);
        for class in &self.classes {
            class.check();
            touched += class.pages.len().saturating_sub(1) * class.page_frames() as usize + class.touched as usize;
            taken += class.pages.len() * class.page_frames() as usize;
        }
        assert_eq!(self.frames.recount(), (touched, taken));
        let bytes =
            self.classes.iter().map(Class::bytes).sum::<usize>() + SIZES + self.classes.len() * size_of::<Class>();
        (bytes + self.frames.idle_bytes(), self.classes.iter().map(|class| class.count as usize).sum())
    }
}

#[cfg(test)]
mod tests {
    use super::super::size_class::{CHUNK_BYTES_MIN, FULL_BITS};
    use super::*;

    /// For each class in turn: allocates several pages, then frees them all; the counts of touched frames must be right
    /// throughout.
    #[test]
    fn pages_of_every_class_come_and_go() {
        let mut arena = Arena::new();
        let empty = arena.bytes();
        for class in 0..SIZES {
            let chunks: Vec<Ref> = (0..3 * Class::new(chunk_bytes(class)).per_page + 2)
                .map(|_| arena.allocate(chunk_bytes(class)))
                .collect();
            assert_eq!(arena.recount(0), (arena.bytes(), chunks.len()), "class {class}");
            for (number, at) in chunks.into_iter().enumerate().rev() {
                assert_eq!(arena.free(at), None);
                assert_eq!(arena.recount(0), (arena.bytes(), number), "class {class}");
            }
        }
        assert!(arena.bytes() - empty < 64 * 1024 + SIZES * size_of::<Class>());
    }

    #[test]
    fn pages_at_the_end_of_an_area_come_and_go() {
        for (before, class) in (505..=512).flat_map(|before| (0..SIZES).map(move |class| (before, class))) {
            let mut arena = Arena::new();
            arena.frames.take(before);
            let chunks: Vec<Ref> =
                (0..=Class::new(chunk_bytes(class)).per_page).map(|_| arena.allocate(chunk_bytes(class))).collect();
            chunks.into_iter().rev().for_each(|at| assert_eq!(arena.free(at), None));
            assert_eq!(arena.frames.recount(), (0, before as usize), "class {class} after {before} frames");
        }
    }

    #[test]
    fn a_full_class_continues_in_spare_ones_and_then_in_larger_ones() {
        let mut arena = Arena::new();
        let count = (1 + SPARE_CLASSES_MAX) << FULL_BITS;
        let chunks = Vec::from_iter((0..count).map(|_| arena.allocate(CHUNK_BYTES_MIN)));
        assert!(chunks.is_sorted_by(|one, next| one < next));
        assert!(chunks.iter().all(|at| arena.chunk(*at).len() == CHUNK_BYTES_MIN));
        let larger = arena.allocate(CHUNK_BYTES_MIN);
        assert_eq!(arena.chunk(larger).len(), chunk_bytes(1));
        let moved = arena.free(chunks[0]);
        assert_eq!(Some(arena.allocate(CHUNK_BYTES_MIN)), moved);
        for bytes in (1..SIZES).map(chunk_bytes) {
            let at = arena.allocate(bytes);
            assert!(at != NIL && arena.chunk(at).len() == bytes);
        }
        assert_eq!(arena.recount(0), (arena.bytes(), count + SIZES));
    }

    #[test]
    fn freeing_keeps_chunks_dense_and_gives_pages_back() {
        let mut arena = Arena::new();
        let empty = arena.bytes();
        let mut live: Vec<(Ref, u32)> = Vec::new();
        for n in 0..5_000u32 {
            let at = arena.allocate(41);
            arena.chunk_mut(at)[..4].copy_from_slice(&n.to_le_bytes());
            live.push((at, n));
        }
        assert!(arena.bytes() > 5_000 * 44);
        let mut step = 17;
        while !live.is_empty() {
            step = (step * 31 + 7) % live.len().max(1);
            let (at, _) = live.swap_remove(step);
            if let Some(old) = arena.free(at) {
                live.iter_mut().find(|(name, _)| *name == old).expect("the moved chunk is live").0 = at;
            }
            assert_eq!(arena.recount(0), (arena.bytes(), live.len()));
            if let Some((at, n)) = live.last() {
                assert_eq!(arena.chunk(*at)[..4], n.to_le_bytes());
            }
        }
        // One area and one frame of it are kept.
        assert!(arena.bytes() - empty < 8 * 1024);
    }
}
