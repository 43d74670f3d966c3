//! Shared by HSCAN, SSCAN and ZSCAN.
//!
//! A small collection is visited whole in one step. A large one is walked in the order of its elements' hashes, which
//! are computed with the cluster's seed. So a cursor stays valid while elements come and go, and on every replica.

use super::generic::keys::KeyFilter;
use super::generic::scan::{self, COUNT_DEFAULT};
use larder_base::limits::SCAN_COUNT_MAX;
use larder_engine::CommandError;
use larder_engine::exec::number;
use larder_protocol::{Args, ReplyBuffer};

/// The option that leaves out the second half of each element.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NamesOnly {
    NoValues,
    NoScores,
}

impl NamesOnly {
    pub(super) fn parse(word: &[u8]) -> Option<Self> {
        let is = |name: &[u8]| word.eq_ignore_ascii_case(name);
        is(b"NOVALUES").then_some(Self::NoValues).or(is(b"NOSCORES").then_some(Self::NoScores))
    }

    /// The error of the commands that do not have this option.
    pub(super) fn refusal(self) -> CommandError {
        CommandError::text(match self {
            Self::NoValues => "ERR NOVALUES option can only be used in HSCAN",
            Self::NoScores => "ERR NOSCORES option can only be used in ZSCAN",
        })
    }
}

/// Options after the cursor.
pub(super) struct ScanOptions<'a> {
    /// Which elements are returned.
    pub(super) filter: KeyFilter<'a>,
    /// How many elements a step visits.
    pub(super) count: usize,
    /// NOVALUES or NOSCORES was given.
    pub(super) names_only: bool,
}

impl<'a> ScanOptions<'a> {
    /// Reads the options of a command, which may have one that leaves out values.
    pub(super) fn parse(args: Args<'a>, accepted: Option<NamesOnly>) -> Result<Self, CommandError> {
        let mut options = Self { filter: KeyFilter::all(), count: COUNT_DEFAULT, names_only: false };
        let mut words = args.iter();
        while let Some(word) = words.next() {
            if let Some(option) = NamesOnly::parse(word) {
                if accepted != Some(option) {
                    return Err(option.refusal());
                }
                options.names_only = true;
                continue;
            }
            let Some(value) = words.next() else { return Err(CommandError::Syntax) };
            if word.eq_ignore_ascii_case(b"COUNT") {
                let count = number::integer(value)?;
                let count = usize::try_from(count).ok().filter(|count| *count > 0).ok_or(CommandError::Syntax)?;
                options.count = count.min(SCAN_COUNT_MAX);
            } else if word.eq_ignore_ascii_case(b"MATCH") {
                options.filter = KeyFilter::new(value);
            } else {
                return Err(CommandError::Syntax);
            }
        }
        Ok(options)
    }
}

/// Reads a cursor, also as Lua's `tostring` writes one of 15 digits.
pub(super) fn parse_cursor(text: &[u8]) -> Result<u64, CommandError> {
    scan::parse_cursor(text).or_else(|error| {
        let number = std::str::from_utf8(text).ok().filter(|it| it.ends_with("e+14")).and_then(|it| it.parse().ok());
        number.filter(|number: &f64| (1e14..1e15).contains(number)).map(|number| number as u64).ok_or(error)
    })
}

/// Writes the next cursor and the elements found. `step` writes the elements from a position on to the buffer that it
/// is given, and returns the next position and the number of array elements that it wrote.
///
/// A position has up to 15 digits, of which Lua's `tostring` and `cjson` keep 14. So the cursor is rounded down.
pub(super) fn reply_step(
    reply: &mut ReplyBuffer,
    from: u64,
    mut step: impl FnMut(u64, &mut ReplyBuffer) -> (u64, usize),
) {
    let mut shown = reply.nested();
    let (mut next, mut count) = step(from, &mut shown);
    while next != 0 && next - next % 10 <= from {
        let more = step(next, &mut shown);
        (next, count) = (more.0, count + more.1);
    }
    reply.array_header(2);
    reply.bulk(itoa::Buffer::new().format(next - next % 10).as_bytes());
    reply.array_header(count);
    reply.append(shown);
}

/// The reply for a key that does not exist.
pub(super) fn reply_nothing(reply: &mut ReplyBuffer) {
    reply_step(reply, 0, |_, _| (0, 0));
}
