//! memcached's text, meta and binary protocols, translated to commands and back (decision 0048). There is no I/O.
//!
//! ```text
//! input --decode--> commands --executor--> RESP2 replies --encode--> output
//!          \                                              /
//!           +----------------- answers ------------------+
//! ```
//! An *answer* says how to respond to a request, or to one key of it. Most wait for the reply to one command.

mod binary;
mod command;
mod counters;
mod meta;
mod reply;
mod stats;
#[cfg(test)]
mod tests;
mod text;

pub use counters::{Counters, Counts};

use bytes::BytesMut;
use counters::Counted;
use larder_protocol::CommandBatch;
use reply::Reply;
use std::collections::VecDeque;
use std::ops::Range;

/// The version of memcached whose protocols these are.
const VERSION: &str = "1.6.18";
const KEY_BYTES_MAX: usize = 250;
/// The longest credentials.
const LOGIN_BYTES_MAX: usize = 4096;
/// A batch ends once it has so many answers, or so much input.
const BATCH_ANSWERS_MAX: usize = 1024;
const BATCH_BYTES_MAX: usize = 256 << 10;
/// A connection keeps room for at least so many answers.
const ANSWERS_KEPT: usize = 32;

/// What a connection may send.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    pub is_authenticated: bool,
    pub item_bytes_max: usize,
}

/// How a connection goes on after [`Translator::encode`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    /// The batch needs more replies.
    Pending,
    /// The batch is over, and so much input is answered. Any rest was only read, and must be decoded again.
    Done(usize),
    Close,
}

/// The state of one connection. Its first byte chooses the protocol.
#[derive(Default)]
pub struct Translator {
    is_binary: Option<bool>,
    rest: Rest,
    answers: Vec<(Answer, Counted)>,
    /// How many of them are encoded.
    encoded: usize,
    consumed: usize,
    missing_bytes: usize,
    /// Whether the next batch has a lookup that must get a lease.
    claims: bool,
    /// What each `mg` that is being repeated has found at first. Its second run sees the first as an earlier read.
    first_runs: VecDeque<Option<meta::EarlierReads>>,
    /// Whether the retrieval that is being answered has ended with an error.
    has_failed: bool,
    flush_delay: Option<u64>,
}

/// The part of a request that is still to be read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Rest {
    #[default]
    Nothing,
    /// Bytes of a value that is refused.
    Bytes(usize),
    /// The end of a line that is refused.
    Line,
    Keys(text::Retrieval),
}

enum Answer {
    Text(text::Answer),
    Meta(meta::Answer),
    Binary(binary::Answer),
    /// A line that needs no command; none if it is empty.
    Line(&'static str),
    Close,
}

impl Answer {
    #[inline]
    fn needs_reply(&self) -> bool {
        match self {
            Self::Text(answer) => answer.needs_reply(),
            Self::Binary(answer) => answer.needs_reply(),
            Self::Meta(_) => true,
            Self::Line(_) | Self::Close => false,
        }
    }
}

/// How a batch goes on after a request.
enum Flow {
    Next,
    /// The batch ends here.
    End,
}

/// The decoding of one batch.
struct Decoder<'a> {
    state: &'a mut Translator,
    input: &'a [u8],
    /// The beginning of the next request.
    at: usize,
    limits: Limits,
    batch: &'a mut CommandBatch,
    /// Whether the batch has a lookup that may have to be repeated. Only reads may follow it.
    has_probe: bool,
    /// What the next answer counts as.
    counted: Counted,
}

impl Decoder<'_> {
    fn answer(&mut self, answer: Answer) -> Flow {
        let flow = if matches!(answer, Answer::Close) { Flow::End } else { Flow::Next };
        self.state.answers.push((answer, std::mem::take(&mut self.counted)));
        flow
    }

    /// Whether the input reaches `end`; if not, records how much is missing.
    fn has_arrived(&mut self, end: usize) -> bool {
        self.state.missing_bytes = end.saturating_sub(self.input.len());
        self.state.missing_bytes == 0
    }

    /// Where a part of the input is.
    fn range_of(&self, part: &[u8]) -> Range<usize> {
        let start = part.as_ptr().addr() - self.input.as_ptr().addr();
        start..start + part.len()
    }

    /// Ends the batch with a `flush_all`.
    fn flush(&mut self, exptime: i64, answer: Answer) -> Flow {
        self.batch.push(&[b"FLUSHDB", b"ASYNC"]);
        self.state.flush_delay = Some(exptime.max(0) as u64);
        self.counted = Counted::Flush;
        self.answer(answer);
        Flow::End
    }

    fn next(&mut self) -> Flow {
        let available = &self.input[self.at..];
        match self.state.rest {
            Rest::Nothing if *self.state.is_binary.get_or_insert(available[0] == binary::REQUEST) => self.binary(),
            Rest::Nothing => self.text(),
            Rest::Keys(retrieval) => self.keys(retrieval),
            Rest::Bytes(bytes) => {
                self.at += bytes.min(available.len());
                self.state.rest =
                    if bytes > available.len() { Rest::Bytes(bytes - available.len()) } else { Rest::Nothing };
                Flow::Next
            }
            Rest::Line => {
                let end = memchr::memchr(b'\n', available);
                self.at += end.map_or(available.len(), |end| end + 1);
                self.state.rest = if end.is_some() { Rest::Nothing } else { Rest::Line };
                Flow::Next
            }
        }
    }
}

impl Translator {
    /// Begins a batch with the complete requests in `input`, and returns how many bytes they take. The caller runs the
    /// commands, and calls [`Translator::encode`] until the batch is over, even if there are none.
    pub fn decode(&mut self, input: &[u8], limits: Limits, batch: &mut CommandBatch) -> usize {
        batch.clear();
        self.missing_bytes = 0;
        let mut decoder =
            Decoder { state: self, input, at: 0, limits, batch, has_probe: false, counted: Counted::Nothing };
        while decoder.at < input.len().min(BATCH_BYTES_MAX) && decoder.state.answers.len() < BATCH_ANSWERS_MAX {
            // A login lifts the limits for the requests after it.
            if matches!(decoder.next(), Flow::End) || !limits.is_authenticated {
                break;
            }
        }
        (self.consumed, self.claims) = (decoder.at, false);
        self.consumed
    }

    /// How many more bytes the value that is arriving needs; 0 if that is not known.
    pub fn missing_bytes(&self) -> usize {
        self.missing_bytes
    }

    /// The expiry time of the `flush_all` that ends the batch, if one does. Its command is FLUSHDB, which the caller
    /// has to limit to cached strings, and to delay unless the time is 0.
    pub fn take_flush(&mut self) -> Option<u64> {
        self.flush_delay.take()
    }

    /// Appends the responses for the next `replies` of the batch, which are whole. `input` is that of `decode`.
    pub fn encode(
        &mut self,
        input: &[u8],
        replies: &[u8],
        counters: &mut dyn Counters,
        out: &mut BytesMut,
    ) -> Progress {
        let mut counts = Counts::default();
        let progress = self.respond(input, replies, counters, &mut counts, out);
        counters.add(&counts);
        progress
    }

    /// Makes the next batch begin with the current answer's request, at `start`. `replies` begin with its reply.
    fn repeat_from(&mut self, start: usize, mut replies: &[u8]) {
        (self.consumed, self.rest, self.claims, self.missing_bytes) = (start, Rest::Nothing, true, 0);
        let answers = self.answers[self.encoded..].iter().map(|(answer, _)| answer).filter(|it| it.needs_reply());
        let lookups = answers
            .zip(std::iter::from_fn(|| Reply::take(&mut replies)))
            .filter(|(answer, _)| matches!(answer, Answer::Meta(_)));
        self.first_runs = lookups.map(|(_, reply)| meta::EarlierReads::of(&reply)).collect();
    }

    /// A `stats` is always the first request of its batch, so it finds all earlier ones in `counters`.
    fn respond(
        &mut self,
        input: &[u8],
        mut replies: &[u8],
        counters: &dyn Counters,
        counts: &mut Counts,
        out: &mut BytesMut,
    ) -> Progress {
        while let Some((answer, counted)) = self.answers.get(self.encoded) {
            let (needs_reply, unread) = (answer.needs_reply(), replies);
            if needs_reply && replies.is_empty() {
                return Progress::Pending;
            }
            let Some(reply) = (if needs_reply { Reply::take(&mut replies) } else { Some(Reply::Null) }) else {
                return Progress::Close;
            };
            match answer {
                Answer::Text(answer) => answer.write(input, &reply, &mut self.has_failed, counters, out),
                Answer::Binary(answer) => answer.write(input, &reply, counters, out),
                Answer::Meta(answer) if reply.is_claim() => {
                    self.repeat_from(answer.start, unread);
                    break;
                }
                Answer::Meta(answer) => match self.first_runs.pop_front().flatten() {
                    Some(earlier) => answer.write(input, &earlier.applied_to(&reply), out),
                    None => answer.write(input, &reply, out),
                },
                Answer::Line(line) => text::write_line(line.as_bytes(), out),
                Answer::Close => return Progress::Close,
            }
            counted.count(&reply, counts);
            self.encoded += 1;
        }
        let used = std::mem::take(&mut self.encoded);
        self.answers.clear();
        self.answers.shrink_to(ANSWERS_KEPT.max(2 * used));
        Progress::Done(self.consumed)
    }
}
