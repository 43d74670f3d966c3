//! Reusable chunks of memory for a log's encoded batches (decision 0017).
//!
//! A log allocates and frees memory as fast as writes come, and its entries live for seconds. The allocator would
//! return the memory freed by compaction to the system before the log has grown back, and every page would be faulted
//! in again: that took a seventh of a cluster's CPU under pipelined writes. So short batches are copied into the log's
//! own chunks, and the oldest chunk is reused when no entry needs it any more.

use bytes::{Bytes, BytesMut};
use std::collections::VecDeque;

const CHUNK_BYTES: usize = 32 * 1024;
/// A longer encoded batch keeps the memory that it came with.
const COPIED_BYTES_MAX: usize = CHUNK_BYTES / 8;

/// The chunks of one log, the one in use at the back. Each is represented by its free end, which keeps the whole chunk
/// allocated.
#[derive(Debug, Default)]
pub(super) struct Ring {
    chunks: VecDeque<BytesMut>,
    /// The position that [`Ring::abandon_pinned`] has checked last.
    checked: usize,
}

impl Ring {
    /// Moves `batch` into the ring's memory, unless it is long.
    pub fn keep(&mut self, batch: &mut Bytes) {
        if batch.len() > COPIED_BYTES_MAX {
            return;
        }
        let chunk = match self.chunks.back_mut() {
            Some(chunk) if chunk.capacity() >= batch.len() => chunk,
            _ => self.next_chunk(),
        };
        chunk.extend_from_slice(batch);
        *batch = chunk.split().freeze();
    }

    fn next_chunk(&mut self) -> &mut BytesMut {
        self.abandon_pinned();
        let oldest = self.chunks.pop_front_if(|oldest| oldest.try_reclaim(CHUNK_BYTES));
        let next = oldest.unwrap_or_else(|| BytesMut::with_capacity(CHUNK_BYTES));
        self.chunks.push_back_mut(next)
    }

    /// Checks one chunk. If that is free, those in use before it are held by something that outlasts the log's entries,
    /// such as a checkpoint on a hanging disk. They are left to it, since they would keep all others from being reused.
    fn abandon_pinned(&mut self) {
        self.checked = if (1..self.chunks.len()).contains(&(2 * self.checked)) { 2 * self.checked } else { 1 };
        let mut is_free = |at: usize| self.chunks.get_mut(at).is_some_and(|chunk| chunk.try_reclaim(CHUNK_BYTES));
        if !is_free(0) && is_free(self.checked) {
            self.chunks.drain(..self.checked);
        }
    }

    /// Frees chunks that no entry uses, the oldest first, while there are more than `bytes` in all.
    pub fn shrink(&mut self, bytes: usize) {
        while self.chunks.len() * CHUNK_BYTES > bytes
            && self.chunks.pop_front_if(|oldest| oldest.try_reclaim(CHUNK_BYTES)).is_some()
        {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keep(ring: &mut Ring, text: &[u8]) -> Bytes {
        let mut batch = Bytes::copy_from_slice(text);
        ring.keep(&mut batch);
        assert_eq!(batch, text);
        batch
    }

    #[test]
    fn chunks_freed_in_order_are_reused() {
        let mut ring = Ring::default();
        let mut log = VecDeque::new();
        for number in 0..100_000u32 {
            let text = number.to_le_bytes().repeat(1 + number as usize % 200);
            log.push_back((keep(&mut ring, &text), text));
            if log.len() > 300 {
                let (kept, text) = log.pop_front().unwrap();
                assert_eq!(kept, text);
            }
        }
        let live: usize = log.iter().map(|(kept, _)| kept.len()).sum();
        assert!(ring.chunks.len() * CHUNK_BYTES <= live + 3 * CHUNK_BYTES, "{} chunks", ring.chunks.len());
        assert!(log.iter().all(|(kept, text)| kept == text));
        ring.shrink(0);
        let most = live / CHUNK_BYTES + 2;
        assert!((1..=most).contains(&ring.chunks.len()));
        log.clear();
        ring.shrink(2 * CHUNK_BYTES);
        assert_eq!(ring.chunks.len(), 2);
        ring.shrink(0);
        assert_eq!(ring.chunks.len(), 0);
    }

    #[test]
    fn a_chunk_in_use_is_not_written_over() {
        let mut ring = Ring::default();
        let first = keep(&mut ring, b"first");
        let more: Vec<_> = (0..200).map(|_| keep(&mut ring, &[1; COPIED_BYTES_MAX])).collect();
        drop(more);
        for _ in 0..200 {
            keep(&mut ring, &[2; COPIED_BYTES_MAX]);
        }
        assert_eq!(first, &b"first"[..]);
    }

    #[test]
    fn chunks_that_stay_in_use_do_not_stop_the_reuse_of_later_ones() {
        let (mut ring, mut log) = (Ring::default(), VecDeque::new());
        let pinned: Vec<_> = (0..40).map(|_| keep(&mut ring, &[1; COPIED_BYTES_MAX])).collect();
        for _ in 0..10_000 {
            log.push_back(keep(&mut ring, &[2; COPIED_BYTES_MAX]));
            log.drain(..log.len().saturating_sub(80));
        }
        assert!(ring.chunks.len() <= 30, "{} chunks", ring.chunks.len());
        assert!(pinned.iter().all(|batch| batch[..] == [1; COPIED_BYTES_MAX]));
    }

    #[test]
    fn long_blocks_stay_where_they_are() {
        let mut ring = Ring::default();
        let long = vec![1; COPIED_BYTES_MAX + 1];
        let mut batch = Bytes::from(long);
        let place = batch.as_ptr();
        ring.keep(&mut batch);
        assert_eq!((batch.as_ptr(), ring.chunks.len()), (place, 0));
        keep(&mut ring, b"");
    }
}
