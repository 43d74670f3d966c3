//! Forecasts which requests that write will have replies beyond a limit, and names the errors of such limits.
//!
//! The reply of `MULTI; LRANGE; DEL; EXEC` or of LPOP is all that is left of the elements, so such a
//! [request](crate::requests) has to be answered in full or have no effect. To undo it takes a savepoint, and at a
//! leader speculative execution. So only those get one whose replies are forecast to be too long. If the forecast
//! misses one, it is answered beyond the limit of a request.

use crate::exec::cost::{self, Work};
use crate::exec::encoded_batch::{BatchReader, Confinement};
use crate::exec::number::parse_i64;
use crate::requests::requests;
use crate::{CommandError, CommandSpec, Family};
use larder_base::limits::REPLY_BYTES_MAX;
use larder_keyspace::Keyspace;
use larder_protocol::{Args, Flags, ReplyBuffer};
use std::ops::Range;

/// The beginning of the error for each command of a request that was undone.
const UNDONE: &str = "ERR nothing was changed: ";
/// What the protocol adds to an element of a reply, at most.
const ELEMENT_BYTES: u64 = 16;

/// The error of a request that was undone because of `error`.
pub fn undone(error: &str) -> CommandError {
    CommandError::repeating(&[UNDONE.as_bytes(), error.trim_start_matches("ERR ").as_bytes()])
}

/// Whether a reply is the error of a command that a limit has cut short.
#[inline]
pub fn is_over_limit(reply: &[u8]) -> bool {
    let Some(error) = reply.strip_prefix(b"-") else { return false };
    let cut = [CommandError::ReplyTooLong, CommandError::DoneReplyTooLong];
    error.starts_with(UNDONE.as_bytes()) || cut.iter().any(|cut| error.starts_with(cut.to_string().as_bytes()))
}

/// Whether a reply says that its request was undone because of the length of its replies.
#[inline]
pub fn is_undone_for_length(reply: &[u8]) -> bool {
    reply.first() == Some(&b'-') && reply == undone_by(b"")
}

/// The reply to each command of a request that is undone because `reply` is [over a limit](is_over_limit).
pub fn undone_by(reply: &[u8]) -> Vec<u8> {
    let is_undone = reply.get(1..).is_some_and(|error| error.starts_with(UNDONE.as_bytes()));
    let mut out = ReplyBuffer::default();
    if is_undone {
        out.raw(reply)
    } else {
        undone(&CommandError::ReplyTooLong.to_string()).write(&mut out)
    }
    out.as_slice().to_vec()
}

/// Whether a command is a read, or returns a single value. With those whose cost depends on their keys, these are the
/// commands that can have long replies.
#[inline]
pub fn returns_data(spec: &CommandSpec) -> bool {
    spec.returns_value || spec.flags.contains(Flags::READONLY)
}

/// Whether a write replies with stored data that it removes or hands out.
pub fn takes_data(spec: &CommandSpec) -> bool {
    let takes_from_collection = || {
        matches!(spec.name, "lpop" | "rpop" | "lmpop" | "blmpop" | "spop" | "zpopmin" | "zpopmax" | "zmpop" | "bzmpop")
            || matches!(spec.name, "hgetdel" | "hgetex" | "xreadgroup" | "xclaim" | "xautoclaim")
    };
    spec.flags.contains(Flags::WRITE) && (spec.returns_value || takes_from_collection())
}

/// Estimates the length of a command's reply in the selected database, as if all elements of a key were equally long.
pub fn reply_bytes(spec: &CommandSpec, args: Args<'_>, keyspace: &Keyspace) -> u64 {
    if spec.reads_by_pattern.is_some_and(|reads| reads(args)) {
        return u64::MAX;
    }
    let asked = match spec.work {
        Work::Little => args.len().saturating_sub(2).max(1) as u64,
        Work::Script | Work::Own(_) | Work::Pending => u64::MAX,
        _ => cost::used_elements(spec, args, keyspace).0,
    };
    // HMGET and SRANDMEMBER may return an element several times.
    let repeats = matches!(spec.work, Work::Little | Work::Number(_)) && !spec.flags.contains(Flags::WRITE);
    let of_key = |key: &[u8]| {
        let (item, bytes) = (keyspace.peek(key, 0)?, keyspace.item_bytes(key)? as u64);
        let length = item.length().max(1) as u64;
        Some(match item.is_measured_in_bytes() {
            true => bytes,
            false => (bytes / length + ELEMENT_BYTES).saturating_mul(if repeats { asked } else { asked.min(length) }),
        })
    };
    let listed = if spec.work == Work::Items { asked * 4 * ELEMENT_BYTES } else { 0 };
    cost::keys(spec, args).filter_map(of_key).fold(listed, u64::saturating_add)
}

/// The estimated length of the replies to a sub-batch.
#[derive(Default)]
pub struct Forecast {
    all: u64,
    /// The replies of the current request that count against its limit, and the longest single value among them.
    limited: u64,
    longest_value: u64,
    /// The longest value that the commands so far may have stored.
    stored: u64,
}

impl Forecast {
    /// Adds a command of the current request, in the selected database.
    pub fn add(&mut self, spec: &CommandSpec, args: Args<'_>, keyspace: &Keyspace) {
        let writes = spec.flags.contains(Flags::WRITE);
        if !writes || takes_data(spec) {
            let bytes = reply_bytes(spec, args, keyspace).saturating_add(self.stored);
            self.all = self.all.saturating_add(bytes);
            self.limited = self.limited.saturating_add(if writes && !spec.returns_value { 0 } else { bytes });
            self.longest_value = self.longest_value.max(if spec.returns_value { bytes } else { 0 });
        }
        if spec.flags.contains(Flags::DENYOOM) {
            let offset = args.get(2).filter(|_| spec.name == "setrange").and_then(parse_i64).unwrap_or(0);
            self.stored = self.stored.max(args.span_bytes() as u64).max(offset.unsigned_abs());
        }
    }

    /// Ends the current request. Returns whether its replies may exceed a limit.
    pub fn end_request(&mut self, bytes_max: usize) -> bool {
        let limited = std::mem::take(&mut self.limited) - std::mem::take(&mut self.longest_value);
        limited > bytes_max as u64 || self.all > REPLY_BYTES_MAX as u64
    }
}

/// The offsets of the requests of a sub-batch that write, and whose replies may exceed `bytes_max` or the hard limit.
pub fn needing_savepoints(batch: &[u8], keyspace: &mut Keyspace, bytes_max: usize) -> Vec<Range<usize>> {
    let mut forecast = Forecast::default();
    let needs_savepoint = |request: &Range<usize>| {
        let (mut writes, mut only_scripts, mut may_have_one) = (false, true, true);
        let mut reader = BatchReader::new(&batch[request.clone()]);
        while let Ok(Some(command)) = reader.next_command() {
            keyspace.select(command.options.database);
            forecast.add(command.spec, command.args, keyspace);
            writes |= command.spec.handler.data().is_some_and(|(_, writes)| writes);
            only_scripts &= command.spec.runs_scripts;
            may_have_one &=
                command.spec.family != Family::Transactions && command.options.confinement != Confinement::Tentative;
        }
        // A script has a savepoint of its own, and none can undo a step of a distributed transaction.
        forecast.end_request(bytes_max) && writes && !only_scripts && may_have_one
    };
    requests(batch).filter(needs_savepoint).collect()
}

/// Whether the command at `offset` of a sub-batch belongs to a request that writes.
#[cold]
pub fn is_in_write(batch: &[u8], offset: usize) -> bool {
    let request = requests(batch).find(|request| request.contains(&offset)).unwrap_or_default();
    let mut reader = BatchReader::new(&batch[request]);
    std::iter::from_fn(|| reader.next_command().ok()??.spec.handler.data()).any(|(_, writes)| writes)
}
