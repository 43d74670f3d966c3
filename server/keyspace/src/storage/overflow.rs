//! Overflow values, which are too big for a chunk: long strings, large collections, and long keys with their values. A
//! string that is written whole is stored in frames; once its length changes, it moves to the heap, with spare
//! capacity.
//!
//! The list of overflow values is dense like the arena: removing one moves the last one into the hole. So each records
//! the chunk that owns it.

use super::arena::{CHUNK_BYTES_MAX, Ref};
use super::frames::{FRAME_BYTES, Frame, Frames};
use crate::collections::{Large, allocated_bytes};
use bytes::Bytes;

/// A string this long is freed on another thread, since returning its pages to the OS takes milliseconds.
const LAZY_FREE_BYTES: usize = 16 << 20;

/// Entries in a page of the list. Pages do not move when the list grows.
const PAGE: usize = 64;

/// The longest string stored in frames. The allocator maps longer ones directly from the OS anyway.
const RUN_BYTES_MAX: usize = 1 << 20;
/// The shortest string stored in frames. Shorter ones would waste too much of their last frame.
const RUN_BYTES_MIN: usize = CHUNK_BYTES_MAX / 2;

/// A value outside of its chunk.
pub(crate) enum Body {
    /// A string as it was written, in frames.
    Run(Run),
    Bytes(Vec<u8>),
    Large(Box<Large>),
}

/// A string in frames of its own.
pub(crate) struct Run {
    first: Frame,
    length: u32,
}

impl Run {
    fn frames_for(length: usize) -> u32 {
        length.div_ceil(FRAME_BYTES) as u32
    }

    fn frames(&self) -> u32 {
        Self::frames_for(self.len())
    }

    pub(super) fn len(&self) -> usize {
        self.length as usize
    }

    pub(super) fn bytes<'a>(&self, frames: &'a Frames) -> &'a [u8] {
        frames.bytes(self.first, 0, self.len())
    }

    /// The value, without a copy. It does not change even if the item does.
    pub(super) fn lend(&self, frames: &mut Frames) -> Bytes {
        frames.lend(self.first, self.len())
    }

    /// Overwrites the value, if it is not lent and the new one takes the same number of frames; returns whether it did.
    pub(super) fn rewrite(&mut self, frames: &mut Frames, value: &[u8]) -> bool {
        let same = value.len() >= RUN_BYTES_MIN
            && Self::frames_for(value.len()) == self.frames()
            && !frames.is_lent(self.first);
        if same {
            self.length = value.len() as u32;
            frames.bytes_mut(self.first, 0, value.len()).copy_from_slice(value);
        }
        same
    }
}

impl Body {
    pub(super) fn string(frames: &mut Frames, value: &[u8]) -> Self {
        if !(RUN_BYTES_MIN..=RUN_BYTES_MAX).contains(&value.len()) {
            return Self::Bytes(value.to_vec());
        }
        let count = Run::frames_for(value.len());
        let first = frames.take(count);
        frames.touch(first, count);
        frames.bytes_mut(first, 0, value.len()).copy_from_slice(value);
        Self::Run(Run { first, length: value.len() as u32 })
    }

    /// The memory of a new string or small collection of this length.
    pub(super) fn bytes_for(length: usize, is_collection: bool) -> usize {
        let is_run = !is_collection && (RUN_BYTES_MIN..=RUN_BYTES_MAX).contains(&length);
        if is_run { length.next_multiple_of(FRAME_BYTES) } else { allocated_bytes(length) }
    }

    /// The bytes of a string or small collection, as a vector that can change its length.
    pub(crate) fn into_bytes(self, frames: &mut Frames) -> Vec<u8> {
        match self {
            Self::Bytes(bytes) => bytes,
            Self::Run(ref run) => {
                let bytes = run.bytes(frames).to_vec();
                self.free(frames);
                bytes
            }
            Self::Large(_) => Vec::new(),
        }
    }

    /// Frees the memory. Large collections are freed later, on another thread.
    pub(crate) fn free(self, frames: &mut Frames) {
        match self {
            Self::Run(run) => frames.release(run.first, run.frames()),
            Self::Bytes(bytes) if bytes.capacity() >= LAZY_FREE_BYTES => crate::reclaim::values_later(bytes, 1),
            Self::Bytes(_) => {}
            Self::Large(large) => large.drop_lazily(),
        }
    }

    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Run(run) => run.frames() as usize * FRAME_BYTES,
            Self::Bytes(bytes) if bytes.capacity() == 0 => 0,
            Self::Bytes(bytes) => allocated_bytes(bytes.capacity()),
            Self::Large(large) => large.bytes(),
        }
    }
}

/// The part of an item that is stored outside of its chunk.
pub(crate) struct OverflowValue {
    /// The chunk of the item.
    pub(crate) owner: Ref,
    /// The key, if it is not in the chunk.
    pub(super) key: Option<Box<[u8]>>,
    pub(crate) body: Body,
}

impl OverflowValue {
    pub(crate) fn bytes(&self) -> usize {
        self.key.as_ref().map_or(0, |key| allocated_bytes(key.len())) + self.body.bytes()
    }
}

/// The overflow values of all items.
#[derive(Default)]
pub(crate) struct OverflowValues {
    pages: Vec<Vec<OverflowValue>>,
    content_bytes: usize,
}

impl OverflowValues {
    pub(crate) fn len(&self) -> usize {
        self.pages.last().map_or(0, |last| (self.pages.len() - 1) * PAGE + last.len())
    }

    pub(crate) fn bytes(&self) -> usize {
        self.content_bytes
            + self.pages.len() * PAGE * size_of::<OverflowValue>()
            + self.pages.capacity() * size_of::<Vec<OverflowValue>>()
    }

    pub(crate) fn get(&self, name: u32) -> &OverflowValue {
        &self.pages[name as usize / PAGE][name as usize % PAGE]
    }

    pub(super) fn set_owner(&mut self, name: u32, owner: Ref) {
        self.pages[name as usize / PAGE][name as usize % PAGE].owner = owner;
    }

    /// A string that was resized. Strings in frames are never edited, since they may be lent.
    pub(super) fn value_mut(&mut self, name: u32) -> &mut [u8] {
        match &mut self.pages[name as usize / PAGE][name as usize % PAGE].body {
            Body::Bytes(bytes) => bytes,
            Body::Run(_) | Body::Large(_) => unreachable!("resizing moves a string to the heap"),
        }
    }

    /// Calls `change` to change or replace the value, and updates the memory accounting.
    pub(crate) fn change<R>(&mut self, name: u32, change: impl FnOnce(&mut Body) -> R) -> R {
        let overflow = &mut self.pages[name as usize / PAGE][name as usize % PAGE];
        self.content_bytes -= overflow.bytes();
        let result = change(&mut overflow.body);
        self.content_bytes += overflow.bytes();
        result
    }

    pub(super) fn insert(&mut self, overflow: OverflowValue) -> u32 {
        if self.pages.last().is_none_or(|page| page.len() == PAGE) {
            self.pages.push(Vec::with_capacity(PAGE));
        }
        self.content_bytes += overflow.bytes();
        let page = self.pages.len() - 1;
        self.pages[page].push(overflow);
        (page * PAGE + self.pages[page].len() - 1) as u32
    }

    /// Removes an entry. If another one was moved into its place, also returns that one's owner, which must be given
    /// the new number, `name`.
    pub(super) fn remove(&mut self, name: u32) -> (OverflowValue, Option<Ref>) {
        let last_page = self.pages.last_mut().expect("the list is not empty");
        let last = last_page.pop().expect("pages are not empty");
        if last_page.is_empty() {
            self.pages.pop();
            if self.pages.len() < self.pages.capacity() / 4 {
                self.pages.shrink_to(self.pages.len() * 2);
            }
        }
        let slot = self.pages.get_mut(name as usize / PAGE).and_then(|page| page.get_mut(name as usize % PAGE));
        let (removed, moved) = match slot {
            Some(slot) => {
                let owner = last.owner;
                (std::mem::replace(slot, last), Some(owner))
            }
            None => (last, None),
        };
        self.content_bytes -= removed.bytes();
        (removed, moved)
    }

    /// Changes the length of `value`. One that outgrows its memory gets room to grow as in Redis: its length again, at
    /// most 1 MiB.
    pub(super) fn resize(value: &mut Vec<u8>, length: usize) {
        const ROOM_BYTES_MAX: usize = 1 << 20;
        if length > value.capacity() {
            value.reserve_exact(length + length.min(ROOM_BYTES_MAX) - value.len());
        }
        value.resize(length, 0);
        if value.capacity() / 4 > length {
            value.shrink_to_fit();
        }
    }

    /// Recomputes the memory accounting; also returns the owner of each entry, and the number of frames.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn recount(&self) -> (usize, Vec<Ref>, usize) {
        let content: usize = self.pages.iter().flatten().map(OverflowValue::bytes).sum();
        let pages = self.pages.iter().map(|page| page.capacity() * size_of::<OverflowValue>()).sum::<usize>();
        let owners = self.pages.iter().flatten().map(|overflow| overflow.owner).collect();
        let frames = self.pages.iter().flatten().map(|overflow| match &overflow.body {
            Body::Run(run) => run.frames() as usize,
            _ => 0,
        });
        (content + pages + self.pages.capacity() * size_of::<Vec<OverflowValue>>(), owners, frames.sum())
    }
}
