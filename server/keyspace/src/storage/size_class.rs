//! One size class of the [arena](super::arena): its chunk size, and the pages that hold its chunks.
//!
//! A page is a run of frames (see `frames`) of 4 to 256 KiB; the last page of a class touches only the frames that it
//! needs. In a small class, a remainder of less than a frame is stored in an allocation of its own, the *tail*, which
//! grows in steps of [`TAIL_STEP`]: a partition has a hundred classes, a node a dozen partitions, and half a frame for
//! each would be more than the items of a small cache.

use super::arena::{CHUNK_BYTES_MAX, INDEX_BITS, NO_MARK};
use super::frames::{FRAME_BYTES, Frame, Frames};

pub(super) const CHUNK_BYTES_MIN: usize = 16;
/// Size classes are 4 bytes apart up to 256, 8 up to 512, 16 up to 1024, and then an eighth of the last power of two.
/// This wastes a few per cent of a chunk, and keeps the number of classes low enough that their partly filled last
/// pages do not dominate a small keyspace.
const FINE: usize = (256 - CHUNK_BYTES_MIN) / 4 + 1;
const MEDIUM: usize = FINE + 256 / 8;
const COARSE: usize = MEDIUM + 512 / 16;
pub(super) const SIZES: usize = COARSE + 8 * (CHUNK_BYTES_MAX / 1024).ilog2() as usize;
/// A class is full with 2 to the power of this many references. Tests reach that sooner.
pub(super) const FULL_BITS: u32 = if cfg!(test) { 14 } else { INDEX_BITS };

/// The number of the smallest size that holds `bytes`.
pub(super) fn size_for(bytes: usize) -> usize {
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

pub(super) fn chunk_bytes(size: usize) -> usize {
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

pub(super) struct Class {
    pub chunk_bytes: usize,
    pub page_shift: u32,
    pub per_page: u32,
    pub count: u32,
    /// The capacity of the allocated memory, in chunks.
    pub room: u32,
    /// The low-water mark: with fewer chunks, some memory can be released.
    pub low: u32,
    /// Each is a run of [`Class::page_frames`] frames.
    pub pages: Vec<Frame>,
    /// How many frames of the last page are touched. Those of the other pages all are.
    pub touched: u32,
    /// The start of one more page, while it is shorter than a frame.
    pub tail: Box<[u8]>,
    /// The marks of each page, including the tail, indexed by `Mark`. Stored apart from `pages`, which every lookup
    /// reads, so that more of `pages` fits into the CPU cache.
    pub marks: Vec<[u64; 2]>,
}

impl Class {
    pub fn new(chunk_bytes: usize) -> Self {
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
    pub fn index(&self, nth: u32) -> u32 {
        ((nth / self.per_page) << self.page_shift) | (nth % self.per_page)
    }

    pub fn is_full(&self) -> bool {
        self.count >= self.per_page << (FULL_BITS - self.page_shift)
    }

    pub fn locate(&self, index: u32) -> (usize, usize) {
        let page = (index >> self.page_shift) as usize;
        let chunk = (index & ((1 << self.page_shift) - 1)) as usize;
        (page, chunk * self.chunk_bytes)
    }

    pub fn page_frames(&self) -> u32 {
        (self.per_page as usize * self.chunk_bytes).div_ceil(FRAME_BYTES) as u32
    }

    /// Grows the capacity by at least one chunk.
    pub fn grow(&mut self, frames: &mut Frames) {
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
    pub fn shrink(&mut self, frames: &mut Frames) {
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

    pub fn bytes(&self) -> usize {
        let whole = self.pages.len().saturating_sub(1) * self.page_frames() as usize;
        (whole + self.touched as usize) * FRAME_BYTES
            + self.tail.len()
            + self.pages.capacity() * size_of::<Frame>()
            + self.marks.capacity() * size_of::<[u64; 2]>()
    }

    #[inline]
    pub fn slice<'a>(&'a self, frames: &'a Frames, page: usize, start: usize, length: usize) -> &'a [u8] {
        match self.pages.get(page) {
            Some(page) => frames.bytes(*page, start, length),
            None => &self.tail[start..start + length],
        }
    }

    #[inline]
    pub fn slice_mut<'a>(
        &'a mut self,
        frames: &'a mut Frames,
        page: usize,
        start: usize,
        length: usize,
    ) -> &'a mut [u8] {
        match self.pages.get(page) {
            Some(page) => frames.bytes_mut(*page, start, length),
            None => &mut self.tail[start..start + length],
        }
    }

    /// Checks that it holds no more memory than its chunks need.
    #[cfg(any(test, feature = "testing"))]
    pub fn check(&self) {
        let (whole, begun) = ((self.count / self.per_page) as usize, self.count % self.per_page);
        let needed = begun as usize * self.chunk_bytes;
        assert_eq!(self.pages.len(), whole + usize::from(begun > 0 && self.tail.is_empty()));
        assert_eq!(self.marks.len(), whole + usize::from(begun > 0));
        assert!(self.tail.len() < FRAME_BYTES && self.tail.len() <= needed + 2 * TAIL_STEP + self.chunk_bytes);
        assert!(begun > 0 || self.tail.is_empty());
        assert!(self.low <= self.count && self.count <= self.room);
        if begun > 0 && self.tail.is_empty() {
            assert_eq!(self.touched as usize, needed.div_ceil(FRAME_BYTES));
            assert!(needed > TAIL_BYTES_AGAIN || self.pages.len() > TAIL_PAGES_MAX);
        } else {
            assert_eq!(self.touched, if self.pages.is_empty() { 0 } else { self.page_frames() });
        }
    }

    /// Copies the chunk `last`, which is on the last page in use, over the chunk `hole`.
    pub fn overwrite(&mut self, frames: &mut Frames, hole: u32, last: u32) {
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
}
