//! The backlog of a connection: replies that its socket has not accepted yet.

use bytes::{Buf, Bytes, BytesMut};
use larder_protocol::ReplyBuffer;
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::io::{self, IoSlice};

/// Replies are copied, once, into chunks of this size. The first chunks are smaller, so that a few bytes take little
/// memory.
const CHUNK_BYTES_MAX: usize = 64 * 1024;
const CHUNK_BYTES_MIN: usize = 512;
/// Replies from this size on are not copied: their buffer itself becomes a chunk. A copy would double the memory for a
/// moment.
const WHOLE_BYTES_MIN: usize = 2 * 1024 * 1024;
/// Bytes sent before yielding to other connections.
pub(super) const SENT_AT_ONCE: usize = 1024 * 1024;

/// The most pieces in one system call.
const PIECES_MAX: usize = 32;

/// Passes the beginning of `replies` to `send`, and returns how much that took.
#[inline]
pub(super) fn offer(
    replies: &ReplyBuffer,
    send: impl FnOnce(&mut [IoSlice<'_>]) -> io::Result<usize>,
) -> io::Result<usize> {
    if replies.total_len() == replies.len() {
        return send(&mut [IoSlice::new(replies.as_slice())]);
    }
    let pieces = replies.pieces().flat_map(|(bytes, value)| [Some(bytes), value.map(|value| &value[..])]).flatten();
    send(&mut pieces.take(PIECES_MAX).map(IoSlice::new).collect::<SmallVec<_, PIECES_MAX>>())
}

#[derive(Debug)]
enum Chunk {
    Copied(BytesMut),
    /// A value that its item still shares.
    Shared(Bytes),
}

impl Chunk {
    fn bytes(&self) -> &[u8] {
        match self {
            Self::Copied(bytes) => bytes,
            Self::Shared(bytes) => bytes,
        }
    }
}

/// Replies in order, in chunks that are freed as they are sent.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    chunks: VecDeque<Chunk>,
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
    pub fn keep(&mut self, replies: &mut ReplyBuffer, mut sent: usize) {
        let length = replies.total_len() - sent;
        self.bytes += length;
        self.most_bytes = self.most_bytes.max(self.bytes);
        if length >= WHOLE_BYTES_MIN && replies.total_len() == replies.len() {
            let mut whole = std::mem::take(replies.bytes_mut());
            whole.advance(sent);
            return self.chunks.push_back(Chunk::Copied(whole));
        }
        let mut skip = |length: usize| {
            let skipped = sent.min(length);
            sent -= skipped;
            skipped
        };
        for (bytes, value) in replies.pieces() {
            // Between two shared values there are usually just a few bytes.
            let is_short = value.is_some() || matches!(self.chunks.back(), Some(Chunk::Shared(_)));
            self.copy(&bytes[skip(bytes.len())..], is_short);
            let rest = value.map(|value| value.slice(skip(value.len())..)).filter(|rest| !rest.is_empty());
            self.chunks.extend(rest.map(Chunk::Shared));
        }
        replies.truncate(0);
    }

    /// Appends `rest`. A new chunk has little spare capacity if it `is_short`.
    fn copy(&mut self, mut rest: &[u8], is_short: bool) {
        while !rest.is_empty() {
            match self.chunks.back_mut() {
                Some(Chunk::Copied(last)) if last.capacity() > last.len() => {
                    let (fits, later) = rest.split_at(rest.len().min(last.capacity() - last.len()));
                    last.extend_from_slice(fits);
                    rest = later;
                }
                _ => {
                    let size = if is_short { rest.len() } else { self.bytes }.clamp(CHUNK_BYTES_MIN, CHUNK_BYTES_MAX);
                    self.chunks.push_back(Chunk::Copied(BytesMut::with_capacity(size)));
                }
            }
        }
    }

    /// Passes chunks to `send`, which returns how much it took, until it would block or [`SENT_AT_ONCE`] is reached.
    /// Returns the sum.
    pub fn send(&mut self, mut send: impl FnMut(&mut [IoSlice<'_>]) -> io::Result<usize>) -> io::Result<usize> {
        let before = self.bytes;
        while self.bytes > 0 && before - self.bytes < SENT_AT_ONCE {
            let mut offered = 0;
            let chunks = self.chunks.iter().take(PIECES_MAX).map(Chunk::bytes).take_while(|bytes| {
                offered += bytes.len();
                offered - bytes.len() < SENT_AT_ONCE
            });
            let sent = send(&mut chunks.map(IoSlice::new).collect::<SmallVec<_, PIECES_MAX>>());
            match sent {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(sent) => self.advance(sent),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        Ok(before - self.bytes)
    }

    fn advance(&mut self, mut sent: usize) {
        self.bytes -= sent;
        while let Some(first) = self.chunks.pop_front_if(|first| first.bytes().len() <= sent) {
            sent -= first.bytes().len();
        }
        match self.chunks.front_mut() {
            Some(Chunk::Copied(bytes)) => bytes.advance(sent),
            Some(Chunk::Shared(bytes)) => bytes.advance(sent),
            None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Replies of the lengths given, and all their bytes. Those of an odd length are shared values.
    fn replies(lengths: &[usize], all: &mut Vec<u8>) -> ReplyBuffer {
        let mut buffer = ReplyBuffer::default();
        buffer.allow_sharing(true);
        for length in lengths {
            let bytes: Vec<u8> = (0..*length).map(|at| (at * 7 + length) as u8).collect();
            if length % 2 == 1 {
                all.extend([format!("${length}\r\n").as_bytes(), &bytes, b"\r\n"].concat());
                buffer.bulk_shared(bytes.into());
            } else {
                all.extend_from_slice(&bytes);
                buffer.raw(&bytes);
            }
        }
        buffer
    }

    /// A socket that takes up to `room` bytes.
    fn take(pieces: &[IoSlice<'_>], room: &mut usize, out: &mut Vec<u8>) -> io::Result<usize> {
        let before = out.len();
        out.extend(pieces.iter().flat_map(|piece| piece.iter()).take((*room).min(50_000)));
        *room -= out.len() - before;
        if out.len() == before { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(out.len() - before) }
    }

    #[test]
    fn replies_survive_partial_writes_in_order() {
        let (mut backlog, mut all, mut out) = (Backlog::default(), Vec::new(), Vec::new());
        let batches: [&[usize]; 9] = [
            &[5],
            &[0],
            &[300, 1],
            &[100_000],
            &[WHOLE_BYTES_MIN + 8],
            &[12, 70_001, 30_001, 4],
            &[CHUNK_BYTES_MAX],
            &[101; 40],
            &[20_001, 20_001],
        ];
        let mut rng = 1u64;
        for batch in batches.into_iter().cycle().take(90) {
            let mut buffer = replies(batch, &mut all);
            let mut half = if backlog.len() == 0 { buffer.total_len() / 2 } else { 0 };
            let sent = offer(&buffer, |pieces| take(pieces, &mut half, &mut out)).unwrap_or(0);
            backlog.keep(&mut buffer, sent);
            assert_eq!((buffer.total_len(), out.len() + backlog.len()), (0, all.len()));
            rng = rng.wrapping_mul(6364136223846793005).wrapping_add(1);
            let (mut room, before) = ((rng >> 33) as usize % 900_000, out.len());
            let sent = backlog.send(|pieces| take(pieces, &mut room, &mut out));
            assert_eq!(sent.unwrap(), out.len() - before);
        }
        while backlog.len() > 0 {
            assert!(backlog.send(|pieces| take(pieces, &mut 50_000, &mut out)).unwrap() > 0);
        }
        assert!(out == all && backlog.chunks() == 0);
    }

    #[test]
    fn chunk_sizes_grow_with_the_backlog() {
        let held = |backlog: &Backlog| -> usize {
            backlog.chunks.iter().map(|chunk| if let Chunk::Copied(bytes) = chunk { bytes.capacity() } else { 0 }).sum()
        };
        let (mut backlog, mut all) = (Backlog::default(), Vec::new());
        backlog.keep(&mut replies(&[4], &mut all), 0);
        assert_eq!((backlog.chunks(), held(&backlog)), (1, CHUNK_BYTES_MIN));
        (0..100_000).for_each(|_| backlog.keep(&mut replies(&[100], &mut all), 0));
        let before = held(&backlog);
        assert!(before <= backlog.len() + CHUNK_BYTES_MAX, "{before}");
        assert!(backlog.chunks() < 10 + backlog.len() / CHUNK_BYTES_MAX, "{}", backlog.chunks());
        (0..100).for_each(|_| backlog.keep(&mut replies(&[20_001], &mut all), 0));
        assert!(held(&backlog) <= before + 101 * CHUNK_BYTES_MIN);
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
