//! XREADGROUP: <https://redis.io/docs/latest/commands/xreadgroup/>

use super::ids::{self, reply_id};
use super::read_options::{self, Of, Options};
use super::shapes::{no_key_or_group, reply_entry, reply_id_and_pairs};
use super::xread::Parts;
use larder_base::clock::UnixMs;
use larder_base::feature_level::FeatureLevel;
use larder_engine::exec::events::Event;
use larder_engine::spec::blocking::Blocking;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, KeyAccess, OrCreate, Work};
use larder_keyspace::ValueRef;
use larder_keyspace::collections::stream::{ConsumerRef, Group, PendingEntry, StreamEntry, StreamId, StreamRef};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static XREADGROUP: CommandSpec = CommandSpec {
    name: "xreadgroup",
    id: 392,
    arity: Arity::AtLeast(7),
    flags: Flags::WRITE.union(Flags::BLOCKING).union(Flags::MOVABLEKEYS),
    keys: KeySpec::Streams,
    access: &[KeyAccess::READ],
    family: Family::Stream,
    since: "5.0.0",
    usage: "GROUP group consumer [COUNT count] [BLOCK milliseconds] [CLAIM min-idle-time] [NOACK] STREAMS key ... id ...",
    summary: "Get entries that the group has not delivered yet, or those pending for this consumer.",
    differs: "CLAIM as in Redis 8.4.",
    complexity: "O(N), N entries in the reply",
    work: Work::Part,
    waits: Some(&XREADGROUP_WAITS),
    event: Event::Silent,
    handler: Handler::Write(apply),
    ..CommandSpec::BASE
};

/// How XREADGROUP waits.
pub static XREADGROUP_WAITS: Blocking = Blocking {
    timeout: |args| Ok(Options::parse(args, Of::ReadGroup)?.wait),
    keys: read_options::keys,
    worth: always,
    settle: None,
    ripens: Some(ripens),
};

/// [`Blocking::worth`] of XREADGROUP: an attempt is always worthwhile. The group is not known here, and if the key or
/// the group is gone, the client must get an error.
fn always(_: Option<ValueRef<'_>>) -> usize {
    usize::MAX
}

/// [`Blocking::ripens`] of XREADGROUP: the time at which an entry will have been idle long enough for CLAIM.
fn ripens(context: &mut Context<'_>, args: Args<'_>) -> Option<UnixMs> {
    let options = Options::parse(args, Of::ReadGroup).ok()?;
    let (claim_ms, (group, _)) = (options.claim_ms?, options.group?);
    let now_ms = context.now.cast_signed();
    // Entries delivered from now on become claimable later than that.
    let mut since_ms = now_ms;
    for (key, id) in options.keys.iter().zip(options.ids.iter()) {
        if let Ok(Some(stream)) = context.peek_stream(key)
            && let Some(group) = stream.group(group).filter(|_| id == b">")
            && let Some(oldest_ms) = group.oldest_ms(|id| stream.entry(id).is_some())
        {
            since_ms = since_ms.min(oldest_ms);
        }
    }
    Some(since_ms.saturating_add(claim_ms).cast_unsigned())
}

const LAST_HERE: CommandError = CommandError::text(
    "ERR The $ ID is meaningless in the context of XREADGROUP: > asks for new entries, an id for what is pending \
     with this consumer",
);
const LAST_ENTRY_HERE: CommandError = CommandError::text(
    "ERR The + ID is meaningless in the context of XREADGROUP: > asks for new entries, an id for what is pending \
     with this consumer",
);
/// The value of `>`. The highest possible id, written out, means the same, as in Redis.
const NEW: StreamId = StreamId::MAX;

fn apply(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    if !answer(context, args, reply)? {
        reply.null_array();
    }
    Ok(())
}

/// Records a keyspace notification if the command is about to create the consumer that it names.
pub(super) fn notify_new_consumer(
    context: &mut Context<'_>,
    key: &[u8],
    group: &[u8],
    consumer: &[u8],
) -> Result<(), CommandError> {
    if context.events.is_some()
        && let Some(stream) = context.peek_stream(key)?
        && stream.group(group).is_some_and(|group| group.find(consumer).is_none())
    {
        context.also(key, "xgroup-createconsumer");
    }
    Ok(())
}

/// Replies with the entries that were found. Returns false, and writes nothing, if there are none. Consumers are
/// created and marked as seen in either case.
fn answer(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<bool, CommandError> {
    let options = Options::parse(args, Of::ReadGroup)?;
    if options.claim_ms.is_some() && context.level < FeatureLevel::LATER_COMMANDS {
        return Err(CommandError::Syntax);
    }
    let (group, consumer) = options.group.expect("it was asked for");
    let after = resolve(context, &options, group)?;
    let now_ms = context.now.cast_signed();
    let mut parts = Parts::new(reply);
    for (key, after) in options.keys.iter().zip(after) {
        notify_new_consumer(context, key, group, consumer)?;
        context.edit_stream(key, OrCreate::No, |stream| {
            stream.edit_group(group, |group, stream| {
                let Options { count, no_ack, claim_ms, .. } = options;
                let reading = GroupRead { now_ms, count, no_ack, claim_ms, consumer };
                reading.serve(group, stream, after, key, &mut parts);
            });
            Ok(())
        })?;
    }
    Ok(parts.finish(reply))
}

/// The ids after which entries are wanted.
fn resolve(context: &mut Context<'_>, options: &Options<'_>, group: &[u8]) -> Result<Vec<StreamId>, CommandError> {
    let mut after = Vec::with_capacity(options.ids.len());
    for (key, id) in options.keys.iter().zip(options.ids.iter()) {
        if context.peek_stream(key)?.is_none_or(|stream| stream.group(group).is_none()) {
            return Err(no_key_or_group(key, group, " in XREADGROUP with GROUP option"));
        }
        after.push(match id {
            b"$" => return Err(LAST_HERE),
            b"+" => return Err(LAST_ENTRY_HERE),
            b">" => NEW,
            id => ids::strict(id, 0)?,
        });
    }
    Ok(after)
}

/// Writes an entry in the reply format of CLAIM.
fn reply_claimed(reply: &mut ReplyBuffer, entry: &StreamEntry<'_>, idle_ms: i64, deliveries: u64) {
    reply.array_header(4);
    reply_id_and_pairs(reply, entry);
    reply.integer(idle_ms);
    reply.integer(deliveries.cast_signed());
}

/// The parameters of one consumer's read.
struct GroupRead<'a> {
    now_ms: i64,
    count: usize,
    no_ack: bool,
    claim_ms: Option<i64>,
    consumer: &'a [u8],
}

impl GroupRead<'_> {
    fn serve<'k>(
        &self,
        group: &mut Group,
        stream: StreamRef<'_>,
        after: StreamId,
        key: &'k [u8],
        parts: &mut Parts<'k>,
    ) {
        let consumer = group.get_or_create_consumer(self.consumer, self.now_ms);
        if after != NEW {
            parts.begin(key);
            self.history(group, stream, after, consumer, parts);
            return;
        }
        let idle = self.claim_ms.map_or_else(Vec::new, |idle_ms_min| self.idle(group, stream, idle_ms_min));
        let has_new = stream.last_entry_id().is_some_and(|last| last > group.last_id) && idle.len() < self.count;
        if has_new || !idle.is_empty() {
            parts.begin(key);
        }
        for pending in &idle {
            self.claim(group, stream, consumer, pending, parts);
        }
        if has_new {
            self.new_entries(group, stream, consumer, self.count - idle.len(), parts);
        }
    }

    /// The pending entries that have been idle for long enough, oldest first.
    fn idle(&self, group: &mut Group, stream: StreamRef<'_>, idle_ms_min: i64) -> Vec<PendingEntry> {
        let is_idle = |pending: &&PendingEntry| self.now_ms.saturating_sub(pending.delivered_ms()) >= idle_ms_min;
        let idle = group.oldest().take_while(is_idle);
        idle.filter(|pending| stream.entry(pending.id).is_some()).take(self.count).copied().collect()
    }

    /// Takes over a pending entry, and writes it with its idle time and the number of its deliveries so far.
    fn claim(
        &self,
        group: &mut Group,
        stream: StreamRef<'_>,
        consumer: ConsumerRef,
        pending: &PendingEntry,
        parts: &mut Parts<'_>,
    ) {
        let Some(entry) = stream.entry(pending.id) else { return };
        let idle_ms = self.now_ms.saturating_sub(pending.delivered_ms()).max(0);
        parts.entry(|reply| reply_claimed(reply, &entry, idle_ms, pending.deliveries));
        group.assign(pending.id, consumer, self.now_ms, pending.deliveries + 1);
        group.set_active(consumer, self.now_ms);
    }

    /// Writes the entries that are pending for the consumer. Those deleted meanwhile appear without fields.
    fn history(
        &self,
        group: &mut Group,
        stream: StreamRef<'_>,
        after: StreamId,
        consumer: ConsumerRef,
        parts: &mut Parts<'_>,
    ) {
        let Some(start) = after.next() else { return };
        let pending: Vec<_> = group.pending_of(consumer, start).take(self.count).map(|pending| pending.id).collect();
        for id in pending {
            match stream.entry(id) {
                Some(entry) => {
                    parts.entry(|reply| reply_entry(reply, &entry));
                    group.delivered_again(id, self.now_ms);
                }
                None => parts.entry(|reply| {
                    reply.array_header(2);
                    reply_id(reply, id);
                    reply.null_array();
                }),
            }
        }
    }

    fn new_entries(
        &self,
        group: &mut Group,
        stream: StreamRef<'_>,
        consumer: ConsumerRef,
        count: usize,
        parts: &mut Parts<'_>,
    ) {
        let Some(start) = group.last_id.next() else { return };
        for entry in stream.range(start..=StreamId::MAX).take(count) {
            group.advance(entry.id, stream);
            parts.entry(|reply| match self.claim_ms {
                Some(_) => reply_claimed(reply, &entry, 0, 0),
                None => reply_entry(reply, &entry),
            });
            if !self.no_ack {
                // The entry may be pending already, since XGROUP SETID can move a group back.
                group.assign(entry.id, consumer, self.now_ms, 1);
                group.set_active(consumer, self.now_ms);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::stream::xgroup::CREATE;
    use crate::testing::Bench;
    use larder_protocol::ProtocolVersion;

    #[test]
    fn idle_entries_come_before_new_ones() {
        let mut bench = Bench::new();
        (1..=4).for_each(|n| drop(bench.run(&format!("XADD s {n} f v"))));
        bench.call(&CREATE, "XGROUP CREATE s g 0");
        bench.run("XREADGROUP GROUP g a COUNT 1 STREAMS s >");
        bench.now += 50;
        bench.run("XREADGROUP GROUP g a COUNT 2 STREAMS s >");
        bench.now += 50;
        let entry = |id, rest| format!("*4|$3|{id}-0|*2|$1|f|$1|v|{rest}");
        let first = format!("*1|*2|$1|s|*2|{}{}", entry(1, ":100|:1|"), entry(4, ":0|:0|"));
        let all = format!("*1|*2|$1|s|*2|{}{}", entry(2, ":50|:1|"), entry(3, ":50|:1|"));
        let most = "9223372036854775807";
        bench.expect(&[
            ("XREADGROUP GROUP g b CLAIM 51 STREAMS s >", first.as_str()),
            ("XREADGROUP GROUP g b CLAIM 51 STREAMS s >", "*-1|"),
            ("XREADGROUP GROUP g b CLAIM 50 COUNT 2 NOACK STREAMS s >", all.as_str()),
            ("XPENDING s g", "*4|:4|$3|1-0|$3|4-0|*1|*2|$1|b|$1|4|"),
            ("XREADGROUP GROUP g b CLAIM 0 COUNT 1 STREAMS s 0", "*1|*2|$1|s|*1|*2|$3|1-0|*2|$1|f|$1|v|"),
            (&format!("XREADGROUP GROUP g b CLAIM {most} STREAMS s >"), "*-1|"),
            ("XREADGROUP GROUP g b CLAIM -1 STREAMS s >", "-ERR min-idle-time must be a positive integer|"),
            ("XREADGROUP GROUP g b CLAIM x STREAMS s >", "-ERR min-idle-time is not an integer or out of range|"),
            (
                "XREAD CLAIM 5 STREAMS s 0",
                "-ERR The CLAIM option is only supported by XREADGROUP. You called XREAD instead.|",
            ),
        ]);
    }

    #[test]
    fn new_entries_are_divided_among_consumers() {
        let mut bench = Bench::new();
        for n in 1..=3 {
            bench.run(&format!("XADD s {n} f v"));
        }
        assert_eq!(bench.call(&CREATE, "XGROUP CREATE s g 0"), "+OK|");
        bench.expect(&[
            ("XREADGROUP GROUP g a COUNT 1 STREAMS s >", "*1|*2|$1|s|*1|*2|$3|1-0|*2|$1|f|$1|v|"),
            ("XREADGROUP GROUP g b COUNT 1 STREAMS s >", "*1|*2|$1|s|*1|*2|$3|2-0|*2|$1|f|$1|v|"),
            ("XREADGROUP GROUP g a STREAMS s 0", "*1|*2|$1|s|*1|*2|$3|1-0|*2|$1|f|$1|v|"),
            ("XDEL s 1", ":1|"),
            ("XREADGROUP GROUP g a STREAMS s 0", "*1|*2|$1|s|*1|*2|$3|1-0|*-1|"),
            ("XREADGROUP GROUP g a STREAMS s 1", "*1|*2|$1|s|*0|"),
            ("XREADGROUP GROUP g c NOACK STREAMS s >", "*1|*2|$1|s|*1|*2|$3|3-0|*2|$1|f|$1|v|"),
            ("XREADGROUP GROUP g c BLOCK 0 STREAMS s >", "*-1|"),
            ("XPENDING s g", "*4|:2|$3|1-0|$3|2-0|*2|*2|$1|a|$1|1|*2|$1|b|$1|1|"),
            (
                "XREADGROUP GROUP x a STREAMS s >",
                "-NOGROUP No such key 's' or consumer group 'x' in XREADGROUP with GROUP option|",
            ),
            ("XREADGROUP STREAMS s 1 1 1 1 1", "-ERR Missing GROUP option for XREADGROUP|"),
        ]);
        bench.version = ProtocolVersion::Resp3;
        bench.expect(&[("XREADGROUP GROUP g a STREAMS s 0", "%1|$1|s|*1|*2|$3|1-0|_|")]);
    }
}
