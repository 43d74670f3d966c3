//! The backlog of a connection: replies that its socket has not accepted yet.

use bytes::{Buf, BytesMut};
use larder_protocol::ReplyBuffer;
use std::collections::VecDeque;
use std::io;

/// Replies are copied, once, into chunks of this size. The first chunks are smaller, so that a few bytes take little
/// memory.
const CHUNK_BYTES_MAX: usize = 64 * 1024;
const CHUNK_BYTES_MIN: usize = 512;
/// Replies from this size on are not copied: their buffer itself becomes a chunk. A copy would double the memory for a
/// moment.
const WHOLE_BYTES_MIN: usize = 2 * 1024 * 1024;
/// Bytes sent before yielding to other connections.
pub(super) const SENT_AT_ONCE: usize = 1024 * 1024;

/// Replies in order, in chunks that are freed as they are sent.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    chunks: VecDeque<BytesMut>,
    bytes: usize,
    most_bytes: usize,
}

impl Backlog {
    /// Bytes that wait to be sent.
    pub fn len(&self) -> usize {
        self.bytes
    }

    /// High-water mark of [`Backlog::len`].
    pub fn most_bytes(&self) -> usize {
        self.most_bytes
    }

    pub fn chunks(&self) -> usize {
        self.chunks.len()
    }

    /// Moves the content of `replies` after the first `sent` bytes into the backlog, and empties `replies`.
    pub fn keep(&mut self, replies: &mut ReplyBuffer, sent: usize) {
        let length = replies.len() - sent;
        self.bytes += length;
        self.most_bytes = self.most_bytes.max(self.bytes);
        if length >= WHOLE_BYTES_MIN {
            let mut whole = std::mem::take(replies.bytes_mut());
            whole.advance(sent);
            self.chunks.push_back(whole);
            return;
        }
        let mut rest = &replies.as_slice()[sent..];
        while !rest.is_empty() {
            let room = self.chunks.back().map_or(0, |last| last.capacity() - last.len());
            if room == 0 {
                let size = self.bytes.clamp(CHUNK_BYTES_MIN, CHUNK_BYTES_MAX);
                self.chunks.push_back(BytesMut::with_capacity(size));
                continue;
            }
            let (fits, later) = rest.split_at(rest.len().min(room));
            self.chunks.back_mut().into_iter().for_each(|last| last.extend_from_slice(fits));
            rest = later;
        }
        replies.truncate(0);
    }

    /// Passes chunks to `send`, which returns how much it took, until it would block or [`SENT_AT_ONCE`] is reached.
    /// Returns the sum.
    pub fn send(&mut self, mut send: impl FnMut(&[u8]) -> io::Result<usize>) -> io::Result<usize> {
        let before = self.bytes;
        while let Some(first) = self.chunks.front_mut()
            && before - self.bytes < SENT_AT_ONCE
        {
            match send(first) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(sent) => {
                    first.advance(sent);
                    self.bytes -= sent;
                    if first.is_empty() {
                        self.chunks.pop_front();
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        Ok(before - self.bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Replies of the lengths given, and all their bytes.
    fn replies(lengths: &[usize], all: &mut Vec<u8>) -> ReplyBuffer {
        let mut buffer = ReplyBuffer::default();
        for length in lengths {
            let bytes: Vec<u8> = (0..*length).map(|at| (at * 7 + length) as u8).collect();
            all.extend_from_slice(&bytes);
            buffer.raw(&bytes);
        }
        buffer
    }

    #[test]
    fn replies_survive_partial_writes_in_order() {
        let (mut backlog, mut all, mut out) = (Backlog::default(), Vec::new(), Vec::new());
        let batches: [&[usize]; 7] =
            [&[5], &[0], &[300, 1], &[100_000], &[WHOLE_BYTES_MIN + 9], &[12, 70_000], &[CHUNK_BYTES_MAX]];
        let mut rng = 1u64;
        for batch in batches.into_iter().cycle().take(60) {
            let mut buffer = replies(batch, &mut all);
            // The socket has already accepted the start of the first replies.
            let sent = if out.is_empty() && backlog.len() == 0 { buffer.len() / 2 } else { 0 };
            out.extend_from_slice(&buffer.as_slice()[..sent]);
            backlog.keep(&mut buffer, sent);
            assert!(buffer.is_empty());
            assert_eq!(out.len() + backlog.len(), all.len());
            rng = rng.wrapping_mul(6364136223846793005).wrapping_add(1);
            let mut room = (rng >> 33) as usize % 700_000;
            let before = out.len();
            let sent = backlog.send(|bytes| {
                let taken = bytes.len().min(room).min(50_000);
                room -= taken;
                out.extend_from_slice(&bytes[..taken]);
                if taken == 0 { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(taken) }
            });
            assert_eq!(sent.unwrap(), out.len() - before);
        }
        while backlog.len() > 0 {
            let sent = backlog.send(|bytes| {
                out.extend_from_slice(bytes);
                Ok(bytes.len())
            });
            assert!(sent.unwrap() > 0);
        }
        assert!(out == all && backlog.chunks() == 0);
    }

    #[test]
    fn chunk_sizes_grow_with_the_backlog() {
        let (mut backlog, mut all) = (Backlog::default(), Vec::new());
        backlog.keep(&mut replies(&[5], &mut all), 0);
        assert_eq!((backlog.chunks(), backlog.chunks[0].capacity()), (1, CHUNK_BYTES_MIN));
        (0..100_000).for_each(|_| backlog.keep(&mut replies(&[100], &mut all), 0));
        let held: usize = backlog.chunks.iter().map(BytesMut::capacity).sum();
        assert!(held <= backlog.len() + CHUNK_BYTES_MAX, "{held}");
        assert!(backlog.chunks() < 10 + backlog.len() / CHUNK_BYTES_MAX, "{}", backlog.chunks());
    }

    #[test]
    fn a_socket_that_fails_says_so() {
        let (mut backlog, mut all) = (Backlog::default(), Vec::new());
        backlog.keep(&mut replies(&[5], &mut all), 0);
        assert!(backlog.send(|_| Err(io::ErrorKind::BrokenPipe.into())).is_err());
        assert!(backlog.send(|_| Ok(0)).is_err());
        assert_eq!(backlog.send(|_| Err(io::ErrorKind::WouldBlock.into())).unwrap(), 0);
    }
}
