//! RESP2 frames that import and MIGRATE exchange with other servers, encoded and decoded by `redis-protocol`.
//!
//! That crate's decoder recurses, allocates by announced counts, and starts over while a frame is incomplete. So it
//! gets a frame only when a scan has found its end, within limits of size and depth (decision 0001).

use bytes::{Bytes, BytesMut};
use larder_protocol::scan::{self, Body, Malformed};
use redis_protocol::resp2::decode::decode_range;
use redis_protocol::resp2::encode::extend_encode_borrowed;
use redis_protocol::resp2::types::{BorrowedFrame, RangeFrame};

/// Maximum length of a reply: a line of 64 KiB and its end.
const FRAME_BYTES_MAX: usize = 64 * 1024 + 2;
/// Maximum number of nested arrays.
const DEPTH_MAX: usize = 8;

/// Encodes a command as an array of bulk strings.
pub fn encode_command(words: &[&[u8]]) -> BytesMut {
    let words: Vec<_> = words.iter().copied().map(BorrowedFrame::BulkString).collect();
    let mut bytes = BytesMut::new();
    extend_encode_borrowed(&mut bytes, &BorrowedFrame::Array(&words), false).expect("the buffer grows as needed");
    bytes
}

/// A reply of another server. Its text need not be UTF-8, since errors may quote arguments.
#[derive(Debug, PartialEq, Eq)]
pub enum Reply {
    /// A simple string, without the `+`.
    Status(Bytes),
    /// An error, without the `-`.
    Error(Bytes),
    /// An integer, bulk string, array or null.
    Other,
}

/// Decodes the replies on one connection. It keeps its position between reads, so that no element is scanned twice.
#[derive(Debug, Default)]
pub struct ReplyDecoder {
    /// How many bytes of the incomplete frame are scanned.
    scanned: usize,
    /// For each array that has begun, how many of its elements are incomplete.
    open_arrays: Vec<u64>,
}

impl ReplyDecoder {
    /// Removes the first reply from `input`. Returns `None` if it is incomplete; the caller then appends more input.
    ///
    /// # Errors
    /// If the input is not RESP2, or exceeds a limit. The connection is unusable afterwards.
    pub fn decode(&mut self, input: &mut BytesMut) -> Result<Option<Reply>, Malformed> {
        let Some(length) = self.frame_length(&input[..input.len().min(FRAME_BYTES_MAX)])? else {
            return if input.len() < FRAME_BYTES_MAX { Ok(None) } else { Err(Malformed) };
        };
        let bytes = input.split_to(length).freeze();
        let (frame, _) = decode_range(&bytes).ok().flatten().ok_or(Malformed)?;
        Ok(Some(match frame {
            RangeFrame::SimpleString((start, end)) => Reply::Status(bytes.slice(start..end)),
            RangeFrame::Error((start, end)) => Reply::Error(bytes.slice(start..end)),
            _ => Reply::Other,
        }))
    }

    /// The length of the first frame, or `None` if its end is not in `input`.
    fn frame_length(&mut self, input: &[u8]) -> Result<Option<usize>, Malformed> {
        loop {
            let rest = &input[self.scanned..];
            let Some(header) = scan::header(rest)? else { return Ok(None) };
            match header.body {
                Body::Replies(_) if self.open_arrays.len() == DEPTH_MAX => return Err(Malformed),
                Body::Replies(count) if count > FRAME_BYTES_MAX as u64 => return Err(Malformed),
                Body::Bytes(length) if length > FRAME_BYTES_MAX => return Err(Malformed),
                Body::Attributes(_) => return Err(Malformed),
                Body::Replies(count @ 1..) => {
                    self.scanned += header.length;
                    self.open_arrays.push(count);
                }
                Body::Replies(0) | Body::Bytes(_) | Body::None => {
                    let Some(length) = scan::reply_len(rest)? else { return Ok(None) };
                    self.scanned += length;
                    if self.complete_element() {
                        return Ok(Some(std::mem::take(&mut self.scanned)));
                    }
                }
            }
        }
    }

    /// Counts a complete element, and closes the arrays that end with it. Returns whether the frame is complete.
    fn complete_element(&mut self) -> bool {
        while let Some(missing) = self.open_arrays.last_mut() {
            *missing -= 1;
            if *missing > 0 {
                return false;
            }
            self.open_arrays.pop();
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// The replies in `bytes`, if these arrive in reads of `step` bytes.
    fn replies(bytes: &[u8], step: usize) -> Result<Vec<Reply>, Malformed> {
        let (mut decoder, mut input, mut replies) = (ReplyDecoder::default(), BytesMut::new(), Vec::new());
        for read in bytes.chunks(step) {
            input.extend_from_slice(read);
            while let Some(reply) = decoder.decode(&mut input)? {
                replies.push(reply);
            }
        }
        Ok(replies)
    }

    #[test]
    fn commands_are_arrays_of_bulk_strings() {
        assert_eq!(
            &encode_command(&[b"SET", b"", b"\xff\r\n"])[..],
            b"*3\r\n$3\r\nSET\r\n$0\r\n\r\n$3\r\n\xff\r\n\r\n"
        );
        for length in [9, 10, 99, 100, 999, 1000, 9999, 10_000] {
            let word = "x".repeat(length);
            assert_eq!(&encode_command(&[word.as_bytes()])[..], format!("*1\r\n${length}\r\n{word}\r\n").as_bytes());
        }
    }

    #[test]
    fn replies_may_be_cut_anywhere() {
        let bytes = b"+OK\r\n*3\r\n*0\r\n*1\r\n$2\r\n\r\n\r\n$-1\r\n-ERR \xff\r\n:7\r\n+incomplete";
        let (status, error) = (Bytes::from_static(b"OK"), Bytes::from_static(b"ERR \xff"));
        let expected = [Reply::Status(status), Reply::Other, Reply::Error(error), Reply::Other];
        for step in 1..=bytes.len() {
            assert_eq!(replies(bytes, step).unwrap(), expected, "{step}");
        }
    }

    #[test]
    fn frames_at_the_limits_are_accepted() {
        for frame in ["*1\r\n".repeat(DEPTH_MAX) + ":1\r\n", format!("+{}\r\n", "x".repeat(FRAME_BYTES_MAX - 3))] {
            assert_eq!(replies(frame.as_bytes(), 4096).unwrap().len(), 1);
        }
    }

    #[test]
    fn hostile_frames_are_refused() {
        let long = [
            "*1\r\n".repeat(DEPTH_MAX + 1) + ":1\r\n",
            "*1\r\n".repeat(1_000_000),
            "+".repeat(FRAME_BYTES_MAX),
            format!("+{}\r\n", "x".repeat(FRAME_BYTES_MAX - 2)),
            "*20000\r\n".to_owned() + &":1\r\n".repeat(20_000),
        ];
        let counts = ["*1000000000000\r\n", "$1000000000000\r\n", "*99999999999999999999\r\n", "*-2\r\n", "$-2\r\n"];
        let foreign = ["$1\r\nabc\r\n", ":x\r\n", "%1\r\n+a\r\n+b\r\n", "|1\r\n", "HTTP/1.1 400 Bad Request\r\n"];
        for frame in long.iter().map(String::as_str).chain(counts).chain(foreign) {
            for step in [7, frame.len()] {
                assert_eq!(replies(frame.as_bytes(), step), Err(Malformed), "{frame:.40}");
            }
        }
    }

    proptest! {
        #[test]
        fn no_bytes_panic(
            parts in prop::collection::vec(prop::sample::select(vec!["*", "$", "+", "-", ":", "1", "2", "\r\n"]), 0..40),
            step in 1..40usize,
        ) {
            let _ = replies(parts.concat().as_bytes(), step);
        }
    }
}
