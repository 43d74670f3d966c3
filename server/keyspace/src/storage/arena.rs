//! The slab allocator for items: chunks in size classes, without holes.
//!
//! ```text
//! reference (u32):  class (8 bits) | page | chunk of the page      (24 bits together)
//! class:            pages of the same size, each cut into chunks of the same size
//! ```
//! The chunks in use of a class are always its first `count` ones: freeing a chunk moves the last one into the hole
//! (the caller fixes references to it), and pages that become empty are released. So there is no fragmentation, and
//! [`Arena::bytes`] is exact. A page is a run of frames (see `frames`) of 4 to 256 KiB; the last page of a class
//! touches only the frames that it needs. In a small class, a remainder of less than a frame is stored in an allocation
//! of its own, the *tail*, which grows in steps of [`TAIL_STEP`]: a partition has a hundred classes, a node a dozen
//! partitions, and half a frame for each would be more than the items of a small cache.
//!
//! Classes are numbered in the order of their first use, so a small database has few. A size whose class has run out of
//! references continues in a further class.

use super::frames::{FRAME_BYTES, Frame, Frames};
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

const CHUNK_BYTES_MIN: usize = 16;
const INDEX_BITS: u32 = 24;
const INDEX_MASK: u32 = (1 << INDEX_BITS) - 1;
/// Size classes are 4 bytes apart up to 256, 8 up to 512, 16 up to 1024, and then an eighth of the last power of two.
/// This wastes a few per cent of a chunk, and keeps the number of classes low enough that their partly filled last
/// pages do not dominate a small keyspace.
const FINE: usize = (256 - CHUNK_BYTES_MIN) / 4 + 1;
const MEDIUM: usize = FINE + 256 / 8;
const COARSE: usize = MEDIUM + 512 / 16;
const SIZES: usize = COARSE + 8 * (CHUNK_BYTES_MAX / 1024).ilog2() as usize;
/// In place of the number of a class. No class has it, or a chunk could have the reference [`NIL`].
const NO_CLASS: u8 = u8::MAX;
/// The most classes that continue a full one. That leaves a number for each size.
const SPARE_CLASSES_MAX: usize = NO_CLASS as usize - SIZES;
/// A class is full with 2 to the power of this many references. Tests reach that sooner.
const FULL_BITS: u32 = if cfg!(test) { 14 } else { INDEX_BITS };

/// The number of the smallest size that holds `bytes`.
fn size_for(bytes: usize) -> usize {
    debug_assert!(bytes <= CHUNK_BYTES_MAX);
    match bytes {
        0..=256 => bytes.max(CHUNK_BYTES_MIN).div_ceil(4) - CHUNK_BYTES_MIN / 4,
        257..=512 => FINE - 1 + (bytes - 256).div_ceil(8),
        513..=1024 => MEDIUM - 1 + (bytes - 512).div_ceil(16),
        _ => {
            let doubling = (bytes - 1).ilog2();
            COARSE - 1 + (doubling as usize - 10) * 8 + (bytes - (1 << doubling)).div_ceil(1 << (doubling - 3))
        }
    }
}

fn chunk_bytes(size: usize) -> usize {
    match size {
        0..FINE => CHUNK_BYTES_MIN + size * 4,
        FINE..MEDIUM => 256 + (size - FINE + 1) * 8,
        MEDIUM..COARSE => 512 + (size - MEDIUM + 1) * 16,
        _ => {
            let (doubling, eighth) = (10 + (size - COARSE) / 8, (size - COARSE) % 8);
            (1 << doubling) + ((eighth + 1) << (doubling - 3))
        }
    }
}

/// A page has at least sixteen chunks, so that little is lost at its end.
fn page_bytes(chunk_bytes: usize) -> usize {
    (16 * chunk_bytes).next_power_of_two().max(FRAME_BYTES)
}

/// Tails are multiples of this, and shorter than a frame.
const TAIL_STEP: usize = 512;
/// A last page that needs at most this many bytes is converted back into a tail. Smaller than the longest tail, for
/// hysteresis.
const TAIL_BYTES_AGAIN: usize = 3 * TAIL_STEP;
/// A class with this many pages has no tail, because one partly used frame is negligible by comparison.
const TAIL_PAGES_MAX: usize = 16;

struct Class {
    chunk_bytes: usize,
    page_shift: u32,
    per_page: u32,
    count: u32,
    /// The capacity of the allocated memory, in chunks.
    room: u32,
    /// The low-water mark: with fewer chunks, some memory can be released.
    low: u32,
    /// Each is a run of [`Class::page_frames`] frames.
    pages: Vec<Frame>,
    /// How many frames of the last page are touched. Those of the other pages all are.
    touched: u32,
    /// The start of one more page, while it is shorter than a frame.
    tail: Box<[u8]>,
    /// The marks of each page, including the tail, indexed by [`Mark`]. Stored apart from `pages`, which every lookup
    /// reads, so that more of `pages` fits into the CPU cache.
    marks: Vec<[u64; 2]>,
}

impl Class {
    fn new(chunk_bytes: usize) -> Self {
        let per_page = (page_bytes(chunk_bytes) / chunk_bytes) as u32;
        let page_shift = per_page.next_power_of_two().trailing_zeros();
        Self {
            chunk_bytes,
            page_shift,
            per_page,
            count: 0,
            room: 0,
            low: 0,
            pages: Vec::new(),
            touched: 0,
            tail: Box::default(),
            marks: Vec::new(),
        }
    }

    /// The index of the nth chunk. The number of chunks in a page need not be a power of two, so indices skip some
    /// values; in return, locating a chunk by its index takes only a shift and a mask.
    fn index(&self, nth: u32) -> u32 {
        ((nth / self.per_page) << self.page_shift) | (nth % self.per_page)
    }

    fn is_full(&self) -> bool {
        self.count >= self.per_page << (FULL_BITS - self.page_shift)
    }

    fn locate(&self, index: u32) -> (usize, usize) {
        let page = (index >> self.page_shift) as usize;
        let chunk = (index & ((1 << self.page_shift) - 1)) as usize;
        (page, chunk * self.chunk_bytes)
    }

    fn page_frames(&self) -> u32 {
        (self.per_page as usize * self.chunk_bytes).div_ceil(FRAME_BYTES) as u32
    }

    /// Grows the capacity by at least one chunk.
    fn grow(&mut self, frames: &mut Frames) {
        let begun = self.count % self.per_page;
        let needed = (begun + 1) as usize * self.chunk_bytes;
        let needed_frames = needed.div_ceil(FRAME_BYTES) as u32;
        if begun > 0 && self.tail.is_empty() {
            let last = *self.pages.last().expect("the class has a partly filled page");
            frames.touch(last + self.touched, needed_frames - self.touched);
            self.touched = needed_frames;
        } else {
            let tail_bytes = needed.next_multiple_of(TAIL_STEP);
            if tail_bytes < FRAME_BYTES && self.pages.len() < TAIL_PAGES_MAX {
                resize(&mut self.tail, tail_bytes);
            } else {
                let page = frames.take(self.page_frames());
                frames.touch(page, needed_frames);
                let tail = std::mem::take(&mut self.tail);
                frames.bytes_mut(page, 0, tail.len()).copy_from_slice(&tail);
                self.pages.push(page);
                self.touched = needed_frames;
            }
            if begun == 0 {
                self.marks.push([NO_MARK; 2]);
            }
        }
        self.set_bounds();
    }

    /// Releases memory that is no longer needed.
    fn shrink(&mut self, frames: &mut Frames) {
        let (whole, begun) = ((self.count / self.per_page) as usize, self.count % self.per_page);
        let needed = begun as usize * self.chunk_bytes;
        while self.pages.len() > whole + usize::from(begun > 0 && self.tail.is_empty()) {
            self.drop_page(frames);
        }
        if !self.tail.is_empty() {
            // One step more than needed is kept, unless nothing is needed.
            let kept = if begun == 0 { 0 } else { (needed + TAIL_STEP).next_multiple_of(TAIL_STEP) };
            if kept < self.tail.len() {
                resize(&mut self.tail, kept);
            }
        } else if begun > 0 {
            let last = *self.pages.last().expect("the class has a partly filled page");
            let needed_frames = needed.div_ceil(FRAME_BYTES) as u32;
            frames.leave(last + needed_frames, self.touched - needed_frames);
            self.touched = needed_frames;
            if needed <= TAIL_BYTES_AGAIN && self.pages.len() <= TAIL_PAGES_MAX {
                self.tail = frames.bytes(last, 0, needed.next_multiple_of(TAIL_STEP)).into();
                self.drop_page(frames);
            }
        }
        self.marks.truncate(whole + usize::from(begun > 0));
        if self.marks.len() < self.marks.capacity() / 4 {
            self.pages.shrink_to(self.pages.len() * 2);
            self.marks.shrink_to(self.marks.len() * 2);
        }
        self.set_bounds();
    }

    fn drop_page(&mut self, frames: &mut Frames) {
        if let Some(page) = self.pages.pop() {
            frames.leave(page, self.touched);
            frames.give(page, self.page_frames());
            self.touched = if self.pages.is_empty() { 0 } else { self.page_frames() };
        }
    }

    /// The number of chunks in full pages. Without a tail, the last page counts as not full.
    fn in_whole_pages(&self) -> u32 {
        let whole = if self.tail.is_empty() { self.pages.len().saturating_sub(1) } else { self.pages.len() };
        whole as u32 * self.per_page
    }

    fn set_bounds(&mut self) {
        let (bytes, step) = if self.tail.is_empty() {
            (self.touched as usize * FRAME_BYTES, FRAME_BYTES)
        } else {
            (self.tail.len(), 2 * TAIL_STEP)
        };
        let chunks = |bytes: usize| ((bytes / self.chunk_bytes) as u32).min(self.per_page);
        self.room = self.in_whole_pages() + chunks(bytes);
        // At this number of chunks or below, a step can be released, or the page replaced by a tail.
        let mut few = bytes.saturating_sub(step);
        if self.tail.is_empty() && self.touched == 1 && self.pages.len() <= TAIL_PAGES_MAX {
            few = TAIL_BYTES_AGAIN;
        }
        self.low = if bytes == 0 { 0 } else { self.in_whole_pages() + chunks(few) + 1 };
    }

    fn bytes(&self) -> usize {
        let whole = self.pages.len().saturating_sub(1) * self.page_frames() as usize;
        (whole + self.touched as usize) * FRAME_BYTES
            + self.tail.len()
            + self.pages.capacity() * size_of::<Frame>()
            + self.marks.capacity() * size_of::<[u64; 2]>()
    }

    #[inline]
    fn slice<'a>(&'a self, frames: &'a Frames, page: usize, start: usize, length: usize) -> &'a [u8] {
        match self.pages.get(page) {
            Some(page) => frames.bytes(*page, start, length),
            None => &self.tail[start..start + length],
        }
    }

    #[inline]
    fn slice_mut<'a>(&'a mut self, frames: &'a mut Frames, page: usize, start: usize, length: usize) -> &'a mut [u8] {
        match self.pages.get(page) {
            Some(page) => frames.bytes_mut(*page, start, length),
            None => &mut self.tail[start..start + length],
        }
    }

    /// Copies the chunk `last`, which is on the last page in use, over the chunk `hole`.
    fn overwrite(&mut self, frames: &mut Frames, hole: u32, last: u32) {
        let ((hole_page, hole_at), (last_page, last_at)) = (self.locate(hole), self.locate(last));
        match (self.pages.get(hole_page), self.pages.get(last_page)) {
            (Some(to), Some(from)) => frames.copy(*from, last_at, *to, hole_at, self.chunk_bytes),
            (Some(to), None) => frames
                .bytes_mut(*to, hole_at, self.chunk_bytes)
                .copy_from_slice(&self.tail[last_at..last_at + self.chunk_bytes]),
            (None, _) => self.tail.copy_within(last_at..last_at + self.chunk_bytes, hole_at),
        }
    }
}

/// Resizes a tail. Always copies, because an allocator that shrinks in place would not release anything.
fn resize(tail: &mut Box<[u8]>, bytes: usize) {
    let mut content = Vec::with_capacity(bytes);
    content.extend_from_slice(&tail[..tail.len().min(bytes)]);
    content.resize(bytes, 0);
    *tail = content.into_boxed_slice();
}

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
            let (whole, begun) = ((class.count / class.per_page) as usize, class.count % class.per_page);
            let needed = begun as usize * class.chunk_bytes;
            assert_eq!(class.pages.len(), whole + usize::from(begun > 0 && class.tail.is_empty()));
            assert_eq!(class.marks.len(), whole + usize::from(begun > 0));
            assert!(class.tail.len() < FRAME_BYTES && class.tail.len() <= needed + 2 * TAIL_STEP + class.chunk_bytes);
            assert!(begun > 0 || class.tail.is_empty());
            assert!(class.low <= class.count && class.count <= class.room);
            if begun > 0 && class.tail.is_empty() {
                assert_eq!(class.touched as usize, needed.div_ceil(FRAME_BYTES));
                assert!(needed > TAIL_BYTES_AGAIN || class.pages.len() > TAIL_PAGES_MAX);
            } else {
                assert_eq!(class.touched, if class.pages.is_empty() { 0 } else { class.page_frames() });
            }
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
    use super::*;

    #[test]
    fn every_size_has_the_smallest_class_that_fits() {
        for bytes in 0..=CHUNK_BYTES_MAX {
            let class = size_for(bytes);
            assert!(chunk_bytes(class) >= bytes);
            assert!(class == 0 || chunk_bytes(class - 1) < bytes);
        }
        assert_eq!(size_for(CHUNK_BYTES_MAX), SIZES - 1);
    }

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
