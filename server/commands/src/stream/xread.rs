//! XREAD: <https://redis.io/docs/latest/commands/xread/>

use super::ids;
use super::read_options::{self, Of, Options};
use super::shapes::reply_entry;
use larder_base::clock::UnixMs;
use larder_engine::spec::blocking::{ArgResolver, Blocking};
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, Work};
use larder_keyspace::ValueRef;
use larder_keyspace::collections::stream::StreamId;
use larder_protocol::{Args, Arity, Flags, KeySpec, ProtocolVersion, ReplyBuffer};

pub static XREAD: CommandSpec = CommandSpec {
    name: "xread",
    id: 391,
    arity: Arity::AtLeast(4),
    flags: Flags::READONLY.union(Flags::BLOCKING).union(Flags::MOVABLEKEYS),
    keys: KeySpec::Streams,
    family: Family::Stream,
    since: "5.0.0",
    usage: "[COUNT count] [BLOCK milliseconds] STREAMS key ... id ...",
    summary: "Get the entries after an id in each stream; BLOCK waits for new ones.",
    complexity: "O(N), N entries in the reply",
    work: Work::Part,
    waits: Some(&XREAD_WAITS),
    handler: Handler::Read(read),
    ..CommandSpec::BASE
};

/// The tolerated clock skew between nodes.
const CLOCKS_DIFFER_MS: u64 = 10_000;

/// How XREAD waits.
pub static XREAD_WAITS: Blocking = Blocking {
    timeout: |args| Ok(Options::parse(args, Of::Read)?.wait),
    keys: read_options::keys,
    worth: entries,
    settle: Some(ArgResolver { now: settle, earlier: last_id_at }),
    ripens: None,
};

const NEW_HERE: CommandError = CommandError::text(
    "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.",
);

fn read(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    if !answer(context, args, reply)? {
        reply.null_array();
    }
    Ok(())
}

/// [`Blocking::worth`] of XREAD. Reading removes nothing, so one entry serves all clients that wait for it.
fn entries(value: Option<ValueRef<'_>>) -> usize {
    match value {
        Some(ValueRef::Stream(stream)) if stream.len() > 0 => usize::MAX,
        _ => 0,
    }
}

/// [`ArgResolver::now`] of XREAD: replaces `$` by the last id that the stream has when the command arrives.
fn settle(context: &mut Context<'_>, args: Args<'_>) -> Vec<(usize, Vec<u8>)> {
    let (from, to) = read_options::keys(args);
    let mut settled = Vec::new();
    for at in (from..to).filter(|at| args.get(at + to - from) == Some(b"$")) {
        // For a key of another type, the attempt will reply with the error.
        if let Ok(stream) = context.peek_stream(&args[at]) {
            let last = stream.map_or(StreamId::MIN, |stream| stream.last_id());
            settled.push((at + to - from, last.to_string().into_bytes()));
        }
    }
    settled
}

/// [`ArgResolver::earlier`] of XREAD. If the ids are timestamps, they show which entries were added since `then`.
fn last_id_at(last: &[u8], then: UnixMs, now: UnixMs) -> Vec<u8> {
    match ids::strict(last, 0) {
        Ok(id) if (then..=now.saturating_add(CLOCKS_DIFFER_MS)).contains(&id.ms) => {
            StreamId::new(then, 0).previous().unwrap_or_default().to_string().into_bytes()
        }
        _ => last.to_vec(),
    }
}

/// Replies with the entries that were found. Returns false, and writes nothing, if there are none.
fn answer(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<bool, CommandError> {
    let options = Options::parse(args, Of::Read)?;
    let after = resolve(context, &options)?;
    let mut parts = Parts::new(reply);
    for (key, after) in options.keys.iter().zip(after) {
        let Some(stream) = context.peek_stream(key)? else { continue };
        let Some(start) = stream.last_entry_id().filter(|last| *last > after).and_then(|_| after.next()) else {
            continue;
        };
        parts.begin(key);
        for entry in stream.range(start..=StreamId::MAX).take(options.count) {
            parts.entry(|reply| reply_entry(reply, &entry));
        }
    }
    Ok(parts.finish(reply))
}

/// The ids after which entries are wanted. `$` and `+` are replaced by ids from the streams as they are now.
fn resolve(context: &mut Context<'_>, options: &Options<'_>) -> Result<Vec<StreamId>, CommandError> {
    let mut after = Vec::with_capacity(options.ids.len());
    for (key, id) in options.keys.iter().zip(options.ids.iter()) {
        let stream = context.read_stream(key)?;
        after.push(match id {
            b"$" => stream.map_or(StreamId::MIN, |stream| stream.last_id()),
            // `+` asks for the last entry itself, so reading starts at the id before it.
            b"+" => stream.and_then(|stream| stream.last_entry_id()?.previous()).unwrap_or_default(),
            b">" => return Err(NEW_HERE),
            id => ids::strict(id, 0)?,
        });
    }
    Ok(after)
}

/// A reply that is built stream by stream.
pub(super) struct Parts<'a> {
    entries: ReplyBuffer,
    /// Key, number of entries, and the end of the entries in the buffer, where those of the next stream begin.
    streams: Vec<(&'a [u8], usize, usize)>,
}

impl<'a> Parts<'a> {
    pub(super) fn new(reply: &ReplyBuffer) -> Self {
        Self { entries: reply.nested(), streams: Vec::new() }
    }

    /// Begins the part of the stream at `key`.
    pub(super) fn begin(&mut self, key: &'a [u8]) {
        self.streams.push((key, 0, self.entries.len()));
    }

    /// Adds an entry to the current stream.
    pub(super) fn entry(&mut self, write: impl FnOnce(&mut ReplyBuffer)) {
        write(&mut self.entries);
        if let Some((_, count, end)) = self.streams.last_mut() {
            *count += 1;
            *end = self.entries.len();
        }
    }

    /// Writes the reply. Returns false, and writes nothing, if no stream was begun.
    pub(super) fn finish(self, reply: &mut ReplyBuffer) -> bool {
        if self.streams.is_empty() {
            return false;
        }
        let nested = reply.version() == ProtocolVersion::Resp2;
        if nested {
            reply.array_header(self.streams.len());
        } else {
            reply.map_header(self.streams.len());
        }
        let (entries, mut start) = (reply.unnest(self.entries), 0);
        for (key, count, end) in self.streams {
            if nested {
                reply.array_header(2);
            }
            reply.bulk(key);
            reply.array_header(count);
            reply.raw(&entries[start..end]);
            start = end;
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;
    use larder_protocol::ProtocolVersion;

    #[test]
    fn what_comes_after_is_read() {
        let mut bench = Bench::new();
        bench.expect(&[
            ("XREAD STREAMS s 0", "*-1|"),
            ("XADD s 1 a 1", "$3|1-0|"),
            ("XADD s 2 a 2", "$3|2-0|"),
            ("XADD t 5 b 1", "$3|5-0|"),
            (
                "XREAD COUNT 1 STREAMS s t u 0 0 0",
                "*2|*2|$1|s|*1|*2|$3|1-0|*2|$1|a|$1|1|*2|$1|t|*1|*2|$3|5-0|*2|$1|b|$1|1|",
            ),
            ("XREAD STREAMS s $", "*-1|"),
            ("XREAD STREAMS s +", "*1|*2|$1|s|*1|*2|$3|2-0|*2|$1|a|$1|2|"),
            ("XREAD BLOCK 0 STREAMS s 2", "*-1|"),
            ("XREAD BLOCK -1 STREAMS s 2", "-ERR timeout is negative|"),
            ("XREAD BLOCK 1.5 STREAMS s 2", "-ERR timeout is not an integer or out of range|"),
            ("XREAD BLOCK 9223372036854775807 STREAMS s 2", "-ERR timeout is out of range|"),
            (
                "XREAD STREAMS s t 2",
                "-ERR Unbalanced 'xread' list of streams: for each stream key an ID, '+', or '$' must be specified.|",
            ),
            ("XREAD COUNT 1 BLOCK 2 STREAMS", "-ERR syntax error|"),
            (
                "XREAD GROUP g c STREAMS s 2",
                "-ERR The GROUP option is only supported by XREADGROUP. You called XREAD instead.|",
            ),
        ]);
        bench.version = ProtocolVersion::Resp3;
        bench.expect(&[("XREAD STREAMS t 0", "%1|$1|t|*1|*2|$3|5-0|*2|$1|b|$1|1|"), ("XREAD STREAMS t 9", "_|")]);
    }
}
