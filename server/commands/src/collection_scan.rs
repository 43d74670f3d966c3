//! Shared by HSCAN, SSCAN and ZSCAN.
//!
//! A small collection is visited whole in one step. A large one is walked in the order of its elements' hashes, which
//! are computed with the cluster's seed. So a cursor stays valid while elements come and go, and on every replica.

use super::generic::keys::KeyFilter;
use super::generic::scan::COUNT_DEFAULT;
use larder_base::limits::SCAN_COUNT_MAX;
use larder_engine::CommandError;
use larder_engine::exec::number;
use larder_protocol::{Args, ReplyBuffer};

const NOVALUES: CommandError = CommandError::text("ERR NOVALUES option can only be used in HSCAN");

/// Options after the cursor.
pub(super) struct ScanOptions<'a> {
    /// Which elements are returned.
    pub(super) filter: KeyFilter<'a>,
    /// How many elements a step visits.
    pub(super) count: usize,
    /// HSCAN NOVALUES: fields are returned without their values.
    pub(super) no_values: bool,
}

impl<'a> ScanOptions<'a> {
    /// Reads the options of a command; NOVALUES is accepted only for a `hash`.
    pub(super) fn parse(args: Args<'a>, hash: bool) -> Result<Self, CommandError> {
        let mut options = Self { filter: KeyFilter::all(), count: COUNT_DEFAULT, no_values: false };
        let mut words = args.iter();
        while let Some(word) = words.next() {
            if word.eq_ignore_ascii_case(b"NOVALUES") {
                if !hash {
                    return Err(NOVALUES);
                }
                options.no_values = true;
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

/// Writes the next cursor and the elements found. `step` writes the elements to the buffer that it is given, and
/// returns the cursor and the number of array elements that it wrote.
pub(super) fn reply_step(reply: &mut ReplyBuffer, step: impl FnOnce(&mut ReplyBuffer) -> (u64, usize)) {
    let mut shown = reply.nested();
    let (next, count) = step(&mut shown);
    reply.array_header(2);
    reply.bulk(itoa::Buffer::new().format(next).as_bytes());
    reply.array_header(count);
    reply.append(shown);
}

/// The reply for a key that does not exist.
pub(super) fn reply_nothing(reply: &mut ReplyBuffer) {
    reply_step(reply, |_| (0, 0));
}
