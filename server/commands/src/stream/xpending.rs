//! XPENDING: <https://redis.io/docs/latest/commands/xpending/>

use super::ids::{self, reply_id};
use super::shapes::{no_key_or_group, reply_array};
use crate::tips;
use larder_engine::exec::number;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, Work};
use larder_keyspace::collections::stream::{Group, PendingEntry, StreamId};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static XPENDING: CommandSpec = CommandSpec {
    name: "xpending",
    id: 394,
    arity: Arity::AtLeast(3),
    flags: Flags::READONLY,
    keys: KeySpec::at(1),
    family: Family::Stream,
    since: "5.0.0",
    usage: "key group [[IDLE min-idle-time] start end count [consumer]]",
    summary: "Summarize or list the pending entries of a group.",
    complexity: "O(N), N entries in the reply, or pending with IDLE",
    tips: Some(&[tips::VARIES]),
    work: Work::Part,
    handler: Handler::Read(read),
    ..CommandSpec::BASE
};

/// The arguments of the long form, which lists entries instead of summing them up.
struct Listing<'a> {
    idle_ms_min: i64,
    start: StreamId,
    end: StreamId,
    count: usize,
    consumer: Option<&'a [u8]>,
}

impl<'a> Listing<'a> {
    fn parse(args: Args<'a>) -> Result<Option<Self>, CommandError> {
        if args.len() == 3 {
            return Ok(None);
        }
        if !(6..=9).contains(&args.len()) {
            return Err(CommandError::Syntax);
        }
        let (mut at, mut idle_ms_min) = (3, 0);
        if args[3].eq_ignore_ascii_case(b"IDLE") {
            idle_ms_min = number::integer(&args[4])?;
            if args.len() < 8 {
                return Err(CommandError::Syntax);
            }
            at = 5;
        }
        let count = usize::try_from(number::integer(&args[at + 2])?).unwrap_or(0);
        let (start, end) = (ids::start(&args[at])?, ids::end(&args[at + 1])?);
        Ok(Some(Self { idle_ms_min, start, end, count, consumer: args.get(at + 3) }))
    }
}

fn read(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let listing = Listing::parse(args)?;
    let now_ms = context.now.cast_signed();
    let group = context.read_stream(&args[1])?.and_then(|stream| stream.group(&args[2]));
    let group = group.ok_or_else(|| no_key_or_group(&args[1], &args[2], ""))?;
    match listing {
        None => summary(group, reply),
        Some(listing) => list(group, &listing, now_ms, reply),
    }
    Ok(())
}

fn summary(group: &Group, reply: &mut ReplyBuffer) {
    reply.array_header(4);
    reply.integer(group.pending_count() as i64);
    let Some((first, last)) = group.pending_ends() else {
        reply.null();
        reply.null();
        reply.null_array();
        return;
    };
    reply_id(reply, first);
    reply_id(reply, last);
    let busy = || group.consumers().map(|(_, consumer)| consumer).filter(|consumer| consumer.pending() > 0);
    reply.array_header(busy().count());
    for consumer in busy() {
        reply.array_header(2);
        reply.bulk(consumer.name());
        reply.bulk(itoa::Buffer::new().format(consumer.pending()).as_bytes());
    }
}

fn list(group: &Group, listing: &Listing<'_>, now_ms: i64, reply: &mut ReplyBuffer) {
    match listing.consumer.map(|name| group.find(name)) {
        None => show(group, group.pending_from(listing.start), listing, now_ms, reply),
        Some(Some(of)) => show(group, group.pending_of(of, listing.start), listing, now_ms, reply),
        Some(None) => reply.array_header(0),
    }
}

fn show<'a>(
    group: &Group,
    pending: impl Iterator<Item = &'a PendingEntry>,
    listing: &Listing<'_>,
    now_ms: i64,
    reply: &mut ReplyBuffer,
) {
    let idle_ms = |pending: &PendingEntry| match pending.consumer() {
        Some(_) => now_ms.saturating_sub(pending.delivered_ms()).max(0),
        None => -1,
    };
    let wanted = pending
        .take_while(|pending| pending.id <= listing.end)
        .filter(|pending| pending.consumer().is_none() || idle_ms(pending) >= listing.idle_ms_min)
        .take(listing.count);
    reply_array(reply, |reply| {
        wanted
            .map(|pending| {
                reply.array_header(4);
                reply_id(reply, pending.id);
                reply.bulk(group.owner(pending));
                reply.integer(idle_ms(pending));
                reply.integer(pending.deliveries.cast_signed());
            })
            .count()
    });
}

#[cfg(test)]
mod tests {
    use crate::stream::xgroup::CREATE;
    use crate::testing::Bench;

    #[test]
    fn pending_entries_are_listed() {
        let mut bench = Bench::new();
        bench.expect(&[("XPENDING s g", "-NOGROUP No such key 's' or consumer group 'g'|")]);
        (1..=3).for_each(|n| drop(bench.run(&format!("XADD s {n} f v"))));
        bench.call(&CREATE, "XGROUP CREATE s g 0");
        bench.run("XREADGROUP GROUP g a COUNT 2 STREAMS s >");
        bench.now += 50;
        bench.run("XREADGROUP GROUP g b STREAMS s >");
        bench.now += 1;
        bench.expect(&[
            ("XPENDING s g - + 9 b", "*1|*4|$3|3-0|$1|b|:1|:1|"),
            ("XPENDING s g (1 + 1", "*1|*4|$3|2-0|$1|a|:51|:1|"),
            ("XPENDING s g IDLE 51 - + 9", "*2|*4|$3|1-0|$1|a|:51|:1|*4|$3|2-0|$1|a|:51|:1|"),
            ("XPENDING s g IDLE 52 - + 9", "*0|"),
            ("XPENDING s g - + 9 x", "*0|"),
            ("XPENDING s g - + -9", "*0|"),
            ("XPENDING s g -", "-ERR syntax error|"),
            ("XPENDING s g IDLE 5 - +", "-ERR syntax error|"),
            ("XPENDING s g - + x", "-ERR value is not an integer or out of range|"),
        ]);
    }
}
