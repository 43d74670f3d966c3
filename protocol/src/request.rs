//! Decodes client requests: arrays of bulk strings, and inline commands.
//!
//! ```text
//!            consumed              the command that is still arriving
//!   [ command ][ command ][ *3 $3 SET $5 he| ...
//!                          ^ the buffer begins here at the next call
//!   CommandBatch: ranges    RequestDecoder: how far this one was read, its ranges so far
//! ```
//!
//! The decoder never copies an argument and allocates nothing for a command that arrives in one piece. For a command
//! that is still arriving it remembers its position between calls, so the time for a large command is proportional to
//! its length, however small the reads are. Limits are checked as soon as a length is read, before any memory is
//! reserved for it. `docs/internals/decisions/0001-request-decoder.md` says why this is not `redis-protocol`'s decoder.

mod batch;
mod error;
mod inline;

pub use batch::{Args, CommandBatch};
pub use error::ProtocolError;

/// Longest argument that an unauthenticated client may send.
const UNAUTHENTICATED_BULK_BYTES: u32 = 16_384;
/// Most arguments of a command from an unauthenticated client.
const UNAUTHENTICATED_ARGS: u32 = 10;
/// Up to this number, ranges are copied from the decoder to the batch; more of them are moved.
const RANGES_COPIED: usize = 1024;

/// Limits for the requests of one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Longest argument, `proto-max-bulk-len`: 512 MiB.
    pub bulk_bytes_max: u32,
    /// Most arguments of one command: 2^31 - 1, as in Redis. `command_bytes_max` bounds the memory that they take.
    pub args_max: u32,
    /// Longest inline command, and longest line that holds a count: 64 KiB.
    pub inline_bytes_max: u32,
    /// Longest command in its encoded form, `client-query-buffer-limit`: 1 GiB. This must be below 4 GiB, so that 32
    /// bits hold any position within a command.
    pub command_bytes_max: u32,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            bulk_bytes_max: 512 << 20,
            args_max: i32::MAX as u32,
            inline_bytes_max: 64 << 10,
            command_bytes_max: 1 << 30,
        }
    }
}

/// Decoding progress of a command that has not arrived completely. Positions count from its first byte.
#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    /// Everything before this position is decoded.
    at: usize,
    /// There is no end of the line that begins at `at` before this position.
    searched: usize,
    /// Arguments that are still to come, once the array's header is read.
    args: Option<u32>,
    /// Length of the argument at `at`, once its header is read.
    bulk: Option<u32>,
}

/// Result of decoding one command.
enum Step {
    /// The command is decoded, or it was empty. The next one begins at this position.
    Next(usize),
    /// The rest of the command has not arrived.
    Incomplete(Progress),
}

/// Result of reading a line that holds a count.
enum Count {
    /// The count, and where the next line begins.
    Is(i64, usize),
    /// The end of the line has not arrived; it was searched for up to this position.
    Incomplete(usize),
    /// The line is longer than the limit.
    TooLong,
    /// The line does not hold a count.
    Invalid,
}

/// Decodes requests from a growing buffer.
#[derive(Debug)]
pub struct RequestDecoder {
    limits: Limits,
    authenticated: bool,
    /// Progress of the command at the beginning of the buffer, if that has not arrived completely.
    progress: Progress,
    /// Arguments of that command so far.
    ranges: Vec<(u32, u32)>,
    /// Bytes that the argument that is arriving still needs.
    missing_bytes: usize,
    /// Once set, nothing more is decoded.
    failed: Option<ProtocolError>,
}

impl Default for RequestDecoder {
    fn default() -> Self {
        Self::new(Limits::default())
    }
}

impl RequestDecoder {
    /// A decoder for a connection that needs no authentication or is authenticated already.
    pub fn new(limits: Limits) -> Self {
        Self {
            limits,
            authenticated: true,
            progress: Progress::default(),
            ranges: Vec::new(),
            missing_bytes: 0,
            failed: None,
        }
    }

    /// Sets whether the client is authenticated. An unauthenticated client may only send 10 arguments of 16,384 bytes,
    /// as in Redis, so that it cannot make the server hold much memory. Applies to lengths that are read from now on.
    pub fn set_authenticated(&mut self, authenticated: bool) {
        self.authenticated = authenticated;
    }

    /// Changes the limits, for example after CONFIG SET. Applies to lengths that are read from now on.
    pub fn set_limits(&mut self, limits: Limits) {
        self.limits = limits;
    }

    /// How many more bytes the argument that is arriving needs, including its line end; 0 if that is not known.
    ///
    /// A reader that reserves this much avoids the copies of a buffer that doubles. It is at most `bulk_bytes_max + 2`.
    pub fn missing_bytes(&self) -> usize {
        self.missing_bytes
    }

    /// Bytes of memory held, for the memory account of a connection.
    pub fn memory_bytes(&self) -> usize {
        self.ranges.capacity() * size_of::<(u32, u32)>()
    }

    /// Decodes every complete command in `buffer`, at most `limit`, into `batch`, and returns how many bytes they took.
    /// Earlier contents of `batch` are cleared.
    ///
    /// After handling the commands, the caller removes exactly the consumed bytes from the front of `buffer` and calls
    /// again, until the batch stays empty. Only then does it read more. An error ends the connection. If complete
    /// commands precede the error, they are returned first, and the next call returns the error.
    pub fn decode(&mut self, buffer: &[u8], batch: &mut CommandBatch, limit: usize) -> Result<usize, ProtocolError> {
        batch.clear();
        if let Some(error) = self.failed {
            return Err(error);
        }
        self.missing_bytes = 0;
        // Ranges are u32. A reader that respects the limits never has that much unhandled input.
        let buffer = &buffer[..buffer.len().min(u32::MAX as usize)];
        let mut start = 0;
        while start < buffer.len() && batch.len() < limit {
            let step = if start == 0 && self.progress.at + self.progress.searched > 0 {
                self.resume(buffer, batch)
            } else {
                self.fresh(buffer, start, batch)
            };
            match step {
                Ok(Step::Next(next)) => start = next,
                Ok(Step::Incomplete(_)) if buffer.len() - start > self.limits.command_bytes_max as usize => {
                    return self.fail(ProtocolError::TooBigRequest, start, batch);
                }
                Ok(Step::Incomplete(progress)) => {
                    self.missing_bytes = progress
                        .bulk
                        .map_or(0, |bulk| (progress.at + bulk as usize + 2).saturating_sub(buffer.len() - start));
                    self.progress = progress;
                    break;
                }
                Err(error) => return self.fail(error, start, batch),
            }
        }
        Ok(start)
    }

    /// Skips the incomplete array at the beginning of `buffer`, in place of [`RequestDecoder::decode`]. Returns how
    /// many bytes the caller removes from the front of `buffer`, and whether the command ends there. Until it does, the
    /// caller reads more and calls this again.
    pub fn discard(&mut self, buffer: &[u8]) -> Result<(usize, bool), ProtocolError> {
        let mut progress = std::mem::take(&mut self.progress);
        (self.ranges, self.missing_bytes) = (Vec::new(), 0);
        let is_complete = self.array(buffer, 0, &mut progress, &mut Vec::new());
        if is_complete.inspect_err(|error| self.failed = Some(*error))? {
            return Ok((progress.at, true));
        }
        let arrived = progress.bulk.map_or(0, |length| (length as usize).min(buffer.len() - progress.at));
        let bulk = progress.bulk.map(|length| length - arrived as u32);
        self.progress = Progress { at: 0, searched: 0, args: progress.args, bulk };
        Ok((progress.at + arrived, false))
    }

    /// Stores an error. Returns it at once only if no complete command precedes it.
    #[cold]
    fn fail(
        &mut self,
        error: ProtocolError,
        consumed: usize,
        batch: &mut CommandBatch,
    ) -> Result<usize, ProtocolError> {
        self.failed = Some(error);
        self.ranges = Vec::new();
        batch.ranges.truncate(batch.commands.last().map_or(0, |command| command.ranges_end as usize));
        if batch.is_empty() { Err(error) } else { Ok(consumed) }
    }

    /// Decodes the command that begins at `start`, no part of which was seen before.
    fn fresh(&mut self, buffer: &[u8], start: usize, batch: &mut CommandBatch) -> Result<Step, ProtocolError> {
        if buffer[start] != b'*' {
            return self.inline(buffer, start, 0, batch);
        }
        let mut progress = Progress { at: start, searched: start, args: None, bulk: None };
        let first = batch.ranges.len();
        if self.array(buffer, start, &mut progress, &mut batch.ranges)? {
            if batch.ranges.len() > first {
                batch.end_command(false);
            }
            return Ok(Step::Next(progress.at));
        }
        // The rest comes with later reads. By then the buffer begins with this command.
        let offset = start as u32;
        self.ranges.extend(batch.ranges.drain(first..).map(|(from, to)| (from - offset, to - offset)));
        progress.at -= start;
        progress.searched -= start;
        Ok(Step::Incomplete(progress))
    }

    /// Continues the command at the beginning of `buffer`.
    fn resume(&mut self, buffer: &[u8], batch: &mut CommandBatch) -> Result<Step, ProtocolError> {
        let mut progress = std::mem::take(&mut self.progress);
        if buffer[0] != b'*' {
            return self.inline(buffer, 0, progress.searched, batch);
        }
        let mut ranges = std::mem::take(&mut self.ranges);
        if !self.array(buffer, 0, &mut progress, &mut ranges)? {
            self.ranges = ranges;
            return Ok(Step::Incomplete(progress));
        }
        // The batch is empty, since this is the first command in the buffer. Usual numbers of ranges are copied, so
        // that both vectors keep their capacity and a command that arrives in two reads allocates nothing.
        if ranges.len() <= RANGES_COPIED {
            batch.ranges.extend_from_slice(&ranges);
            ranges.clear();
            self.ranges = ranges;
        } else {
            batch.ranges = ranges;
        }
        if !batch.ranges.is_empty() {
            batch.end_command(false);
        }
        Ok(Step::Next(progress.at))
    }

    /// Reads an array of bulk strings as far as it has arrived. Returns whether it is complete. `start` is the position
    /// of the array; positions and ranges count from the beginning of `buffer`.
    #[inline(always)]
    fn array(
        &self,
        buffer: &[u8],
        start: usize,
        progress: &mut Progress,
        ranges: &mut Vec<(u32, u32)>,
    ) -> Result<bool, ProtocolError> {
        let mut args = match progress.args {
            Some(args) => args,
            None => match self.count(buffer, progress.at, progress.searched) {
                Count::Is(count, next) => {
                    progress.at = next;
                    if count <= 0 {
                        return Ok(true);
                    }
                    self.check_args(count)?
                }
                Count::Incomplete(searched) => {
                    progress.searched = searched;
                    return Ok(false);
                }
                Count::TooLong => return Err(ProtocolError::TooBigMultibulkCount),
                Count::Invalid => return Err(ProtocolError::InvalidMultibulkLength),
            },
        };
        let mut bulk = progress.bulk;
        let complete = loop {
            let length = match bulk {
                Some(length) => length,
                None => match self.count(buffer, progress.at, progress.searched.max(progress.at)) {
                    Count::Is(count, next) => {
                        // Redis, too, looks for the end of the line before it checks the first byte.
                        if buffer[progress.at] != b'$' {
                            return Err(ProtocolError::ExpectedBulk(buffer[progress.at]));
                        }
                        let length = self.check_bulk(count, next - start)?;
                        progress.at = next;
                        bulk = Some(length);
                        length
                    }
                    Count::Incomplete(searched) => {
                        progress.searched = searched;
                        break false;
                    }
                    Count::TooLong => return Err(ProtocolError::TooBigBulkCount),
                    Count::Invalid => {
                        return Err(match buffer[progress.at] {
                            b'$' => ProtocolError::InvalidBulkLength,
                            other => ProtocolError::ExpectedBulk(other),
                        });
                    }
                },
            };
            // As in Redis, the two bytes after an argument are not checked.
            let end = progress.at + length as usize;
            if buffer.len() < end + 2 {
                break false;
            }
            ranges.push((progress.at as u32, end as u32));
            progress.at = end + 2;
            bulk = None;
            args -= 1;
            if args == 0 {
                break true;
            }
        };
        progress.args = Some(args);
        progress.bulk = bulk;
        Ok(complete)
    }

    /// Checks a positive number of arguments against the limits.
    fn check_args(&self, count: i64) -> Result<u32, ProtocolError> {
        if count > i64::from(self.limits.args_max) {
            return Err(ProtocolError::InvalidMultibulkLength);
        }
        if !self.authenticated && count > i64::from(UNAUTHENTICATED_ARGS) {
            return Err(ProtocolError::UnauthenticatedMultibulk);
        }
        Ok(count as u32)
    }

    /// Checks the length of an argument that begins at position `at` of its command.
    #[inline]
    fn check_bulk(&self, length: i64, at: usize) -> Result<u32, ProtocolError> {
        if length < 0 || length > i64::from(self.limits.bulk_bytes_max) {
            return Err(ProtocolError::InvalidBulkLength);
        }
        if !self.authenticated && length > i64::from(UNAUTHENTICATED_BULK_BYTES) {
            return Err(ProtocolError::UnauthenticatedBulk);
        }
        if at as u64 + length as u64 + 2 > u64::from(self.limits.command_bytes_max) {
            return Err(ProtocolError::TooBigRequest);
        }
        Ok(length as u32)
    }

    /// Reads the count in the line at `at`, which follows the first byte. `searched` is as in [`Progress`].
    #[inline(always)]
    fn count(&self, buffer: &[u8], at: usize, searched: usize) -> Count {
        match short_count(buffer, at) {
            Some((count, next)) => Count::Is(i64::from(count), next),
            None => self.long_count(buffer, at, searched),
        }
    }

    /// The slow path of [`Self::count`].
    #[cold]
    fn long_count(&self, buffer: &[u8], at: usize, searched: usize) -> Count {
        let end_max = buffer.len().min(at + self.limits.inline_bytes_max as usize + 1);
        let from = searched.clamp(at, end_max);
        match memchr::memchr(b'\r', &buffer[from..end_max]).map(|found| from + found) {
            // The line feed has to have arrived, though its value is not checked, as in Redis.
            Some(end) if end + 1 >= buffer.len() => Count::Incomplete(end),
            Some(end) => match buffer.get(at + 1..end).and_then(integer) {
                Some(count) => Count::Is(count, end + 2),
                None => Count::Invalid,
            },
            None if buffer.len() - at > self.limits.inline_bytes_max as usize => Count::TooLong,
            None => Count::Incomplete(end_max),
        }
    }

    /// Decodes the inline command at `start`, whose first `searched` bytes contain no line end.
    fn inline(
        &self,
        buffer: &[u8],
        start: usize,
        searched: usize,
        batch: &mut CommandBatch,
    ) -> Result<Step, ProtocolError> {
        let rest = &buffer[start..];
        let end_max = rest.len().min(self.limits.inline_bytes_max as usize + 1);
        let from = searched.min(end_max);
        match memchr::memchr(b'\n', &rest[from..end_max]).map(|found| from + found) {
            Some(end) => {
                let line = &rest[..end];
                inline::split(line.strip_suffix(b"\r").unwrap_or(line), start, batch)?;
                Ok(Step::Next(start + end + 1))
            }
            None if rest.len() > self.limits.inline_bytes_max as usize => Err(ProtocolError::TooBigInline),
            None => Ok(Step::Incomplete(Progress { searched: end_max, ..Progress::default() })),
        }
    }
}

/// The fast path for a count of up to nine digits. Returns the count and the position of the next line.
#[inline(always)]
fn short_count(buffer: &[u8], at: usize) -> Option<(u32, usize)> {
    let line = buffer.get(at + 1..)?;
    match *line {
        [ones @ b'0'..=b'9', b'\r', _, ..] => return Some((u32::from(ones - b'0'), at + 4)),
        [tens @ b'1'..=b'9', ones @ b'0'..=b'9', b'\r', _, ..] => {
            return Some((u32::from(tens - b'0') * 10 + u32::from(ones - b'0'), at + 5));
        }
        _ => {}
    }
    let mut count = u32::from(line.first()?.wrapping_sub(b'0'));
    if count > 9 {
        return None;
    }
    let mut length = 1;
    loop {
        let digit = u32::from(line.get(length)?.wrapping_sub(b'0'));
        if digit > 9 {
            break;
        }
        // Redis does not accept leading zeros.
        if count == 0 || length == 9 {
            return None;
        }
        count = count * 10 + digit;
        length += 1;
    }
    (line[length] == b'\r' && line.len() > length + 1).then_some((count, at + length + 3))
}

/// Parses an integer like Redis's `string2ll`: no plus sign, leading zeros or blanks, and nothing that does not fit.
pub(crate) fn integer(text: &[u8]) -> Option<i64> {
    let (digits, negative) = match text {
        [b'-', digits @ ..] => (digits, true),
        digits => (digits, false),
    };
    match digits {
        [b'0'] if !negative => return Some(0),
        [b'1'..=b'9', ..] if digits.len() <= 19 => {}
        _ => return None,
    }
    let mut value = 0i64;
    for &digit in digits {
        let digit = i64::from(digit.wrapping_sub(b'0'));
        if digit > 9 {
            return None;
        }
        value = value.checked_mul(10)?;
        value = if negative { value.checked_sub(digit)? } else { value.checked_add(digit)? };
    }
    Some(value)
}

#[cfg(test)]
mod tests;
