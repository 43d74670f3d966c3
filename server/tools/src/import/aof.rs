//! Reads the commands of an append-only file (AOF) of Redis or Valkey.
//!
//! ```text
//! file:   [an RDB file: the preamble]  commands as arrays of bulk strings, and lines that begin with #
//! ```
//! The request decoder is not used: it treats any line as an inline command, and so would mistake corruption for
//! commands.

use bytes::Bytes;
use std::io::{self, BufRead, Read};

/// Maximum line length. Lines hold a length or an annotation, so a longer one is corruption.
const LINE_BYTES_MAX: u64 = 4096;
/// Maximum command length; a longer command is corruption.
const COMMAND_BYTES_MAX: u64 = 2 << 30;

/// Why the commands cannot be read. Positions are those of the first byte of a command.
#[derive(Debug, thiserror::Error)]
pub(super) enum AofError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("it is damaged at byte {0}, where no valid command begins")]
    Damaged(u64),
    #[error("it is truncated: the command at byte {0} is incomplete. `redis-check-aof --fix` removes that one")]
    Truncated(u64),
    #[error("it is truncated: the transaction at byte {0} has no EXEC. `redis-check-aof --fix` removes that one")]
    OpenTransaction(u64),
}

/// The commands of a file.
pub(super) struct AofReader<R> {
    input: R,
    /// How far the file was read, and its length.
    pub position: u64,
    end: u64,
    /// Start offsets of the current command and of the open transaction.
    start: u64,
    transaction: Option<u64>,
}

impl<R: BufRead> AofReader<R> {
    /// Reads from `position`, where `input` stands, to `end`. A running server may append more.
    pub fn new(input: R, position: u64, end: u64) -> Self {
        Self { input, position, end, start: position, transaction: None }
    }

    /// The next command; `None` at the end.
    pub fn next(&mut self) -> Result<Option<Vec<Bytes>>, AofError> {
        let count = loop {
            self.start = self.position;
            if self.position >= self.end {
                return self.transaction.map_or(Ok(None), |at| Err(AofError::OpenTransaction(at)));
            }
            let line = self.line(b"*#")?;
            if line[0] == b'*' {
                break self.number(&line)?;
            }
        };
        let command = (0..count).map(|_| self.argument()).collect::<Result<Vec<_>, _>>()?;
        let name = command.first().ok_or(AofError::Damaged(self.start))?;
        if name.eq_ignore_ascii_case(b"MULTI") {
            self.transaction = Some(self.start);
        } else if name.eq_ignore_ascii_case(b"EXEC") {
            self.transaction = None;
        }
        Ok(Some(command))
    }

    /// Reads a line that begins with one of `marks`.
    fn line(&mut self, marks: &[u8]) -> Result<Vec<u8>, AofError> {
        let mut line = Vec::new();
        let limit = LINE_BYTES_MAX.min(self.end - self.position);
        self.position += self.input.by_ref().take(limit).read_until(b'\n', &mut line)? as u64;
        match (line.first().is_none_or(|first| marks.contains(first)), line.ends_with(b"\n")) {
            (true, true) => Ok(line),
            (true, false) if (line.len() as u64) < LINE_BYTES_MAX => Err(AofError::Truncated(self.start)),
            _ => Err(AofError::Damaged(self.start)),
        }
    }

    fn number(&self, line: &[u8]) -> Result<u64, AofError> {
        let digits = line[1..].strip_suffix(b"\r\n").and_then(|digits| std::str::from_utf8(digits).ok());
        digits.and_then(|digits| digits.parse().ok()).ok_or(AofError::Damaged(self.start))
    }

    fn argument(&mut self) -> Result<Bytes, AofError> {
        let line = self.line(b"$")?;
        let length = self.number(&line)?;
        if length.saturating_add(self.position - self.start) > COMMAND_BYTES_MAX {
            return Err(AofError::Damaged(self.start));
        }
        if length + 2 > self.end - self.position {
            return Err(AofError::Truncated(self.start));
        }
        let mut argument = vec![0; length as usize + 2];
        self.input.read_exact(&mut argument)?;
        self.position += length + 2;
        if !argument.ends_with(b"\r\n") {
            return Err(AofError::Damaged(self.start));
        }
        argument.truncate(length as usize);
        Ok(argument.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn count(bytes: &[u8]) -> Result<usize, String> {
        let mut reader = AofReader::new(bytes, 0, bytes.len() as u64);
        let commands = std::iter::from_fn(|| reader.next().transpose());
        commands.collect::<Result<Vec<_>, _>>().map(|all| all.len()).map_err(|error| error.to_string())
    }

    #[test]
    fn only_a_cut_between_transactions_goes_unnoticed() {
        let whole = b"#TS:1\r\n*1\r\n$5\r\nMULTI\r\n*2\r\n$3\r\nDEL\r\n$2\r\n\r\n\r\n*1\r\n$4\r\nexec\r\n";
        assert_eq!((count(whole), count(&whole[..7])), (Ok(3), Ok(0)));
        for length in (1..whole.len()).filter(|length| *length != 7) {
            assert!(count(&whole[..length]).unwrap_err().starts_with("it is truncated"), "{length}");
        }
    }

    #[test]
    fn damage_is_named_with_its_position() {
        for damage in ["\0\0\0", "DEL a\r\n", "*0\r\n", "*-1\r\n", "*1\r\n$1\r\nab\r\n", "*1\r\n$99999999999\r\n"] {
            let error = count(format!("*1\r\n$1\r\na\r\n{damage}").as_bytes()).unwrap_err();
            assert!(error.starts_with("it is damaged at byte 11"), "{damage:?}: {error}");
        }
    }

    proptest! {
        #[test]
        fn no_bytes_panic(bytes in prop::collection::vec(prop::sample::select(b"*$#012\r\n".to_vec()), 0..40)) {
            let _ = count(&bytes);
        }
    }
}
