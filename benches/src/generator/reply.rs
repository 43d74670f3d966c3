//! Counts replies without decoding them: those of RESP, and memcached's to a `get` of one key and to `set`.

use std::io::{self, ErrorKind};

/// The position in a connection's stream of replies.
#[derive(Debug, Default)]
pub struct Replies {
    /// The beginning of a line whose end has not arrived yet.
    line: Vec<u8>,
    /// Bytes of the current bulk string that are still missing, including its line end.
    skip: usize,
    /// Elements of the current array that are still missing.
    elements: u64,
    /// Number of error replies, if they are counted; `None` if an error reply ends the run.
    errors: Option<u64>,
    /// The text of the first error reply.
    first_error: Option<String>,
}

impl Replies {
    /// From now on, error replies are counted instead of ending the run.
    pub fn tolerate_errors(&mut self) {
        self.errors = Some(0);
    }

    /// The number of error replies.
    pub fn errors(&self) -> u64 {
        self.errors.unwrap_or(0)
    }

    /// The text of the first error reply.
    pub fn first_error(&self) -> Option<&str> {
        self.first_error.as_deref()
    }

    /// Called at the end of a reply or of an array's element; returns the number of replies that are complete with it.
    fn end(&mut self) -> u64 {
        self.elements = self.elements.saturating_sub(1);
        u64::from(self.elements == 0)
    }

    /// The number of replies that end in `bytes`, which continue those of the last call.
    ///
    /// # Errors
    /// If there is an error reply and these are not counted, or if the bytes are no reply.
    pub fn count(&mut self, mut bytes: &[u8]) -> io::Result<u64> {
        let mut replies = 0;
        while !bytes.is_empty() {
            if self.skip > 0 {
                let skipped = self.skip.min(bytes.len());
                self.skip -= skipped;
                bytes = &bytes[skipped..];
                if self.skip == 0 {
                    replies += self.end();
                }
                continue;
            }
            let Some(end) = bytes.iter().position(|byte| *byte == b'\n') else {
                self.line.extend_from_slice(bytes);
                break;
            };
            let (head, rest) = bytes.split_at(end + 1);
            bytes = rest;
            let follows = if self.line.is_empty() {
                self.follows(head)?
            } else {
                let mut line = std::mem::take(&mut self.line);
                line.extend_from_slice(head);
                let follows = self.follows(&line)?;
                line.clear();
                self.line = line;
                follows
            };
            match follows {
                Follows::Bytes(length) => self.skip = length + 2,
                Follows::Value(length) => (self.skip, self.elements) = (length + 2, 2),
                // The elements are counted in place of the array.
                Follows::Elements(count @ 1..) => self.elements = self.elements.saturating_sub(1) + count,
                Follows::Elements(_) | Follows::Nothing => replies += self.end(),
            }
        }
        Ok(replies)
    }

    /// What follows a line; counts it if it is an error reply and these are counted.
    fn follows(&mut self, line: &[u8]) -> io::Result<Follows> {
        match (line.first(), &mut self.errors) {
            (Some(b'-'), Some(errors)) => {
                *errors += 1;
                self.first_error.get_or_insert_with(|| String::from_utf8_lossy(line).trim_end().into());
                Ok(Follows::Nothing)
            }
            _ => follows(line),
        }
    }
}

/// What follows a line.
#[derive(Clone, Copy)]
enum Follows {
    /// The line is the whole reply.
    Nothing,
    /// A bulk string.
    Bytes(usize),
    /// A value of memcached, and the line `END`.
    Value(usize),
    /// This many elements.
    Elements(u64),
}

fn follows(line: &[u8]) -> io::Result<Follows> {
    let digits = line.iter().skip(1).take_while(|byte| byte.is_ascii_digit());
    let number = digits.fold(0u64, |number, digit| number.saturating_mul(10) + u64::from(digit - b'0'));
    match line.first() {
        Some(b'+' | b':' | b'_') => Ok(Follows::Nothing),
        Some(b'$' | b'*') if line.get(1) == Some(&b'-') => Ok(Follows::Nothing),
        Some(b'$') => Ok(Follows::Bytes(number as usize)),
        Some(b'*') => Ok(Follows::Elements(number)),
        Some(b'-') => Err(io::Error::other(String::from_utf8_lossy(line).trim().to_owned())),
        _ => follows_in_memcached(line).ok_or_else(|| {
            io::Error::new(ErrorKind::InvalidData, format!("no reply: {:?}", String::from_utf8_lossy(line)))
        }),
    }
}

fn follows_in_memcached(line: &[u8]) -> Option<Follows> {
    if let b"END\r\n" | b"STORED\r\n" = line {
        return Some(Follows::Nothing);
    }
    let header = std::str::from_utf8(line.strip_prefix(b"VALUE ")?).ok()?;
    header.trim_end().rsplit(' ').next()?.parse().ok().map(Follows::Value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_are_counted_however_they_are_cut() {
        let stream = b"+OK\r\n$5\r\na\r\nbc\r\n$-1\r\n:7\r\n$0\r\n\r\n_\r\n*2\r\n$1\r\na\r\n*2\r\n:1\r\n*0\r\n*-1\r\n*0\r\n*1\r\n:1\r\n+OK\r\n";
        for first in 0..stream.len() {
            for second in first..stream.len() {
                let mut replies = Replies::default();
                let pieces = [&stream[..first], &stream[first..second], &stream[second..]];
                let counted: u64 = pieces.iter().map(|piece| replies.count(piece).unwrap()).sum();
                assert_eq!(counted, 11, "cut at {first} and {second}");
            }
        }
    }

    #[test]
    fn error_replies_end_a_run() {
        assert_eq!(Replies::default().count(b"+OK\r\n-OOM no\r\n").unwrap_err().to_string(), "-OOM no");
        assert!(Replies::default().count(b"HTTP/1.1\r\n").is_err());
        let mut tolerant = Replies::default();
        tolerant.tolerate_errors();
        assert_eq!(tolerant.count(b"+OK\r\n-OOM").unwrap() + tolerant.count(b" no\r\n$2\r\nab\r\n").unwrap(), 3);
        assert_eq!((tolerant.errors(), tolerant.first_error().map(|error| &error[..1])), (1, Some("-")));
    }

    #[test]
    fn memcached_replies_are_counted_wherever_they_are_cut() {
        let bytes = b"STORED\r\nVALUE key:1 0 5\r\nEND\r\n\r\nEND\r\nEND\r\n";
        for step in 1..=bytes.len() {
            let mut replies = Replies::default();
            assert_eq!(bytes.chunks(step).map(|part| replies.count(part).unwrap()).sum::<u64>(), 3, "{step}");
        }
        assert!(Replies::default().count(b"SERVER_ERROR out of memory\r\n").is_err());
    }
}
