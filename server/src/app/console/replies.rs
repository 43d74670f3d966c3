//! Cuts replies to a size that a web page can show.
//!
//! The result is RESP2 with two additions. The line `&LENGTH` precedes a string that was cut, and gives its full
//! length. The line `.` stands for all the rest of a reply, however many arrays are open.

use larder_protocol::scan::{self, Body};

/// The limit for the replies of one request.
const BYTES_MAX: usize = 2 << 20;
/// The limit for one string, unless the request asks for less.
const STRING_BYTES_MAX: usize = 256 << 10;
/// A reply of this length is kept even beyond the limit, so that no error is lost.
const SHORT_BYTES: usize = 256;

pub(super) struct Replies {
    bytes: Vec<u8>,
    string_bytes_max: usize,
    string_offset: usize,
}

impl Replies {
    pub fn new(string_bytes_max: Option<usize>, string_offset: usize) -> Self {
        let string_bytes_max = string_bytes_max.unwrap_or(usize::MAX).min(STRING_BYTES_MAX);
        Self { bytes: Vec::new(), string_bytes_max, string_offset }
    }

    pub fn push(&mut self, mut reply: &[u8]) {
        let bytes_max = BYTES_MAX.max(self.bytes.len() + SHORT_BYTES);
        while !reply.is_empty() {
            match self.push_part(reply, bytes_max) {
                Some(rest) => reply = rest,
                None => return self.bytes.extend_from_slice(b".\r\n"),
            }
        }
    }

    /// Appends the first line or string of `reply` if it fits, and returns what follows it.
    fn push_part<'a>(&mut self, reply: &'a [u8], bytes_max: usize) -> Option<&'a [u8]> {
        let header = scan::header(reply).ok()??;
        let mut append = |parts: &[&[u8]]| {
            let fits = self.bytes.len() + parts.iter().map(|part| part.len()).sum::<usize>() <= bytes_max;
            fits.then(|| parts.iter().for_each(|part| self.bytes.extend_from_slice(part)))
        };
        let length = if let Body::Bytes(length) = header.body { Some(length) } else { None };
        let (part, rest) = reply.split_at_checked(header.length + length.map_or(0, |length| length + 2))?;
        match length.filter(|length| *length > self.string_bytes_max || self.string_offset > 0) {
            Some(length) => {
                let skipped = self.string_offset.min(length);
                let kept = self.string_bytes_max.min(length - skipped);
                let text = &part[header.length + skipped..][..kept];
                append(&[format!("&{length}\r\n${kept}\r\n").as_bytes(), text, b"\r\n"])?;
            }
            None => append(&[part])?,
        }
        Some(rest)
    }

    pub fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_begin_at_the_offset() {
        let mut replies = Replies::new(Some(3), 4);
        replies.push(b"*3\r\n$8\r\nabcdefgh\r\n$5\r\nhello\r\n$1\r\nx\r\n");
        assert_eq!(replies.into_bytes(), b"*3\r\n&8\r\n$3\r\nefg\r\n&5\r\n$1\r\no\r\n&1\r\n$0\r\n\r\n");
    }

    #[test]
    fn long_strings_are_cut_at_any_depth() {
        let mut replies = Replies::new(Some(3), 0);
        replies.push(b"*3\r\n$3\r\n\xff\r\n\r\n*1\r\n$5\r\nhello\r\n$-1\r\n");
        replies.push(b"-ERR whole\r\n");
        assert_eq!(replies.into_bytes(), b"*3\r\n$3\r\n\xff\r\n\r\n*1\r\n&5\r\n$3\r\nhel\r\n$-1\r\n-ERR whole\r\n");
    }

    #[test]
    fn a_long_reply_ends_early_and_a_later_error_is_kept() {
        let mut replies = Replies::new(None, 0);
        replies.push(format!("*1000000\r\n{}", ":12345\r\n".repeat(1_000_000)).as_bytes());
        replies.push(b"-ERR later\r\n");
        let bytes = replies.into_bytes();
        assert!(bytes.len() < BYTES_MAX + SHORT_BYTES && bytes.ends_with(b":12345\r\n.\r\n-ERR later\r\n"));
    }
}
