//! The nodes of a list: listpack entries with spare capacity at both ends.

use super::limits::NodeLimit;
use super::listpack::{self, Elements, FRAME_BYTES};

/// Up to this size, a node uses its allocation's whole size class, so that pushes rarely reallocate it.
const ROOMY_BYTES_MAX: usize = 8192;

/// A list node. The first entry starts at `start`; pushes reuse the space that pops have left before it.
#[derive(Default, Clone)]
pub(super) struct Node {
    buffer: Vec<u8>,
    start: usize,
    count: usize,
}

/// The end of a list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// The head, where LPUSH adds.
    Left,
    /// The tail, where RPUSH adds.
    Right,
}

impl Node {
    pub(super) fn of(entries: &[u8], count: usize) -> Self {
        Self { buffer: entries.to_vec(), start: 0, count }
    }

    pub(super) fn entries(&self) -> &[u8] {
        &self.buffer[self.start..]
    }

    pub(super) fn elements(&self) -> Elements<'_> {
        Elements::new(&self.buffer, self.start)
    }

    pub(super) fn count(&self) -> usize {
        self.count
    }

    pub(super) fn bytes(&self) -> usize {
        if self.buffer.capacity() == 0 { 0 } else { super::allocated_bytes(self.buffer.capacity()) }
    }

    pub(super) fn relocate(&mut self) -> usize {
        crate::compaction::relocate(&mut self.buffer)
    }

    /// Whether an element of this length may be added (Redis: `_quicklistNodeAllowInsert`).
    pub(super) fn has_room(&self, length: usize, limit: NodeLimit) -> bool {
        const ESTIMATE: usize = 8;
        let bytes = FRAME_BYTES + self.entries().len() + length + ESTIMATE;
        self.count == 0 || !limit.is_exceeded(bytes, self.count + 1)
    }

    fn capacity_for(needed: usize) -> usize {
        needed.max(super::allocated_bytes(needed).min(ROOMY_BYTES_MAX))
    }

    pub(super) fn push(&mut self, end: End, entry: &[u8]) {
        match end {
            End::Right => {
                let needed = self.buffer.len() + entry.len();
                if needed > self.buffer.capacity() {
                    if self.start > self.entries().len() {
                        self.buffer.drain(..self.start);
                        self.start = 0;
                    }
                    let wanted = Self::capacity_for(self.buffer.len() + entry.len());
                    self.buffer.reserve_exact(wanted - self.buffer.len());
                }
                self.buffer.extend_from_slice(entry);
            }
            End::Left => {
                if self.start < entry.len() {
                    let length = self.entries().len();
                    let room = Self::capacity_for(length + entry.len());
                    let mut buffer = vec![0; room];
                    buffer[room - length..].copy_from_slice(self.entries());
                    (self.buffer, self.start) = (buffer, room - length);
                }
                self.start -= entry.len();
                self.buffer[self.start..self.start + entry.len()].copy_from_slice(entry);
            }
        }
        self.count += 1;
    }

    /// The encoded entry at an end. The node must not be empty.
    pub(super) fn entry_at(&self, end: End) -> &[u8] {
        match end {
            End::Left => &self.buffer[self.start..listpack::skip(&self.buffer, self.start)],
            End::Right => &self.buffer[listpack::previous(&self.buffer, self.buffer.len())..],
        }
    }

    /// Removes the element at an end. The node must not be empty.
    pub(super) fn pop(&mut self, end: End) {
        match end {
            End::Left => self.start = listpack::skip(&self.buffer, self.start),
            End::Right => self.buffer.truncate(listpack::previous(&self.buffer, self.buffer.len())),
        }
        self.count -= 1;
        if self.buffer.capacity() > 128 && self.buffer.capacity() / 4 > self.entries().len() {
            self.seal();
        }
    }

    /// Releases the spare capacity at both ends, if it exceeds an eighth of the buffer.
    pub(super) fn seal(&mut self) {
        if self.buffer.capacity() - self.entries().len() > self.buffer.capacity() / 8 {
            self.buffer = self.entries().to_vec();
            self.start = 0;
        }
    }

    /// Where entry number `index` begins in the buffer. If `index` is the count, where the last entry ends.
    pub(super) fn offset(&self, index: usize) -> usize {
        if index <= self.count / 2 {
            return listpack::nth(&self.buffer, self.start, index);
        }
        (index..self.count).fold(self.buffer.len(), |at, _| listpack::previous(&self.buffer, at))
    }

    pub(super) fn at(&self, index: usize) -> listpack::Element<'_> {
        listpack::read(&self.buffer, self.offset(index)).0
    }

    pub(super) fn insert(&mut self, index: usize, entry: &[u8]) {
        let at = self.offset(index);
        self.buffer.reserve_exact(entry.len());
        listpack::insert(&mut self.buffer, at, entry);
        self.count += 1;
    }

    pub(super) fn replace(&mut self, index: usize, entry: &[u8]) {
        let at = self.offset(index);
        let end = listpack::skip(&self.buffer, at);
        listpack::replace(&mut self.buffer, at, end, entry);
    }

    /// Removes `count` entries from number `index` on.
    pub(super) fn remove(&mut self, index: usize, count: usize) {
        let (from, to) = (self.offset(index), self.offset(index + count));
        listpack::remove(&mut self.buffer, from, to);
        self.count -= count;
        if self.buffer.capacity() > 128 && self.buffer.capacity() / 4 > self.entries().len() {
            self.seal();
        }
    }

    /// Moves the entries from number `index` on to a new node.
    pub(super) fn split_off(&mut self, index: usize) -> Self {
        let at = self.offset(index);
        let rest = Self::of(&self.buffer[at..], self.count - index);
        self.buffer.truncate(at);
        self.count = index;
        self.seal();
        rest
    }

    /// Keeps the entries for whose numbers `keep` returns true.
    pub(super) fn retain(&mut self, mut keep: impl FnMut(usize) -> bool) {
        let mut kept = Vec::with_capacity(self.entries().len());
        let (mut at, mut count) = (self.start, 0);
        for index in 0..self.count {
            let end = listpack::skip(&self.buffer, at);
            if keep(index) {
                kept.extend_from_slice(&self.buffer[at..end]);
                count += 1;
            }
            at = end;
        }
        kept.shrink_to_fit();
        *self = Self { buffer: kept, start: 0, count };
    }

    /// The whole buffer, including the spare space at its front. Offsets are relative to it.
    pub(super) fn whole(&self) -> &[u8] {
        &self.buffer
    }
}
