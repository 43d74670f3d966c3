//! CLUSTER SLOT-STATS: <https://redis.io/docs/latest/commands/cluster-slot-stats/>

use super::{CLUSTER_ROW, QUERY, shape};
use crate::connection::arguments::is;
use crate::tips;
use futures::FutureExt;
use larder_engine::exec::number::integer;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection, SlotSize};
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer, SLOTS};

pub(super) static SLOT_STATS: CommandSpec = CommandSpec {
    name: "slot-stats",
    arity: Arity::AtLeast(4),
    flags: QUERY.union(Flags::LOADING),
    since: "8.2.0",
    usage: "<SLOTSRANGE start-slot end-slot | ORDERBY metric [LIMIT limit] [ASC | DESC]>",
    summary: "Report the key count and memory use of the slots of this node.",
    complexity: "O(N), N keys in the partitions of the slots",
    differs: "Knows the metrics `key-count` and `memory-bytes`, whatever the settings.",
    tips: Some(&[tips::VARIES, tips::ALL_SHARDS]),
    handler: Handler::Connection(&OnConnection(slot_stats)),
    ..CLUSTER_ROW
};

/// The parsed arguments.
struct SlotQuery {
    first: u16,
    last: u16,
    order: Option<SlotOrder>,
    limit: usize,
}

struct SlotOrder {
    by: fn(&SlotSize) -> u64,
    descending: bool,
}

fn slot(argument: &[u8]) -> Result<u16, CommandError> {
    let slot = u16::try_from(integer(argument).unwrap_or(-1)).ok().filter(|slot| *slot < SLOTS);
    slot.ok_or(CommandError::text("ERR Invalid or out of range slot"))
}

fn parse(args: Args<'_>) -> Result<SlotQuery, CommandError> {
    if is(&args[2], "SLOTSRANGE") && args.len() == 5 {
        let (first, last) = (slot(&args[3])?, slot(&args[4])?);
        if first > last {
            let text = format!("ERR Start slot number {first} is greater than end slot number {last}");
            return Err(CommandError::repeating(&[text.as_bytes()]));
        }
        return Ok(SlotQuery { first, last, order: None, limit: usize::from(SLOTS) });
    }
    if !is(&args[2], "ORDERBY") {
        return Err(CommandError::text(
            "ERR unknown subcommand or wrong number of arguments for 'slot-stats'. Try CLUSTER HELP.",
        ));
    }
    let by: fn(&SlotSize) -> u64 = match &args[3] {
        metric if is(metric, "KEY-COUNT") => |size| size.keys,
        metric if is(metric, "MEMORY-BYTES") => |size| size.bytes,
        _ => return Err(CommandError::text("ERR Unrecognized sort metric for ORDERBY.")),
    };
    let (mut limit, mut descending) = (None, None);
    let mut words = args.from(4).iter();
    while let Some(word) = words.next() {
        let is_second = if is(word, "LIMIT") {
            let Some(number) = words.next() else { return Err(CommandError::Syntax) };
            let number = integer(number).ok().filter(|number| (1..=i64::from(SLOTS)).contains(number));
            let number = number
                .ok_or(CommandError::text("ERR Limit has to lie in between 1 and 16384 (maximum number of slots)."))?;
            limit.replace(number as usize).is_some()
        } else if is(word, "ASC") || is(word, "DESC") {
            descending.replace(is(word, "DESC")).is_some()
        } else {
            return Err(CommandError::Syntax);
        };
        if is_second {
            return Err(CommandError::text("ERR Multiple filters of the same type are disallowed."));
        }
    }
    let order = SlotOrder { by, descending: descending.unwrap_or(true) };
    Ok(SlotQuery { first: 0, last: SLOTS - 1, order: Some(order), limit: limit.unwrap_or(usize::from(SLOTS)) })
}

fn slot_stats(
    context: &mut ConnectionContext<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<Flow, CommandError> {
    let SlotQuery { first, last, order, limit } = parse(args)?;
    let topology = context.node.topology();
    let ranges = shape::ranges(&topology);
    let here = context.session.port.endpoint(topology.me);
    let own = shape::ranges_of(&ranges, topology.shards.master_above(here).unwrap_or(here))
        .flat_map(|(from, to)| from.max(first)..=to.min(last));
    let version = reply.version();
    let found = context.node.slot_sizes(context.session.database, own.collect()).map(move |mut sizes| {
        if let Some(SlotOrder { by, descending }) = order {
            // Among equals, the lower slot comes first either way.
            sizes.sort_by(|(_, one), (_, other)| match descending {
                true => by(other).cmp(&by(one)),
                false => by(one).cmp(&by(other)),
            });
        }
        sizes.truncate(limit);
        let mut reply = ReplyBuffer::new(version);
        reply.array_header(sizes.len());
        for (slot, SlotSize { keys, bytes }) in sizes {
            reply.array_header(2);
            reply.integer(i64::from(slot));
            reply.map_header(2);
            for (metric, value) in [("key-count", keys), ("memory-bytes", bytes)] {
                reply.bulk(metric.as_bytes());
                reply.integer(value as i64);
            }
        }
        reply.take()
    });
    Ok(Flow::Wait(found.boxed()))
}

#[cfg(test)]
mod tests {
    use crate::stub_node::{StubNode, topology};
    use larder_engine::client::PortKind;
    use std::sync::Arc;

    /// The slots in a reply, in order.
    fn slots(reply: &str) -> Vec<u16> {
        let entries = reply.split("*2\r\n:").skip(1);
        entries.map(|entry| entry.split("\r\n").next().unwrap().parse().unwrap()).collect()
    }

    #[test]
    fn slots_are_shown_in_the_order_that_is_asked_for() {
        let node = StubNode::new();
        // The other half belongs to another node.
        *node.topology.lock() = Arc::new(topology(2, &[1, 2]));
        let mut session = node.connect(PortKind::Cluster);
        let mut run = |line: &str| node.run(&mut session, line);
        assert_eq!(
            run("CLUSTER SLOT-STATS SLOTSRANGE 12 12"),
            "*1\r\n*2\r\n:12\r\n*4\r\n$9\r\nkey-count\r\n:2\r\n$12\r\nmemory-bytes\r\n:12\r\n"
        );
        assert_eq!(slots(&run("CLUSTER SLOT-STATS SLOTSRANGE 8190 8200")), [8190, 8191]);
        assert_eq!(run("CLUSTER SLOT-STATS SLOTSRANGE 9000 9001"), "*0\r\n");
        for (order, expected) in [
            ("key-count LIMIT 3", [9, 19, 29]),
            ("KEY-COUNT ASC limit 3", [0, 10, 20]),
            ("memory-bytes LIMIT 3 DESC", [8191, 8190, 8189]),
        ] {
            assert_eq!(slots(&run(&format!("CLUSTER SLOT-STATS ORDERBY {order}"))), expected, "{order}");
        }
        assert_eq!(slots(&run("CLUSTER SLOT-STATS ORDERBY key-count")).len(), 8192);
    }

    #[test]
    fn wrong_arguments_are_refused() {
        let node = StubNode::new();
        let mut session = node.connect(PortKind::Cluster);
        for (line, error) in [
            ("SLOTSRANGE 0 16384", "Invalid or out of range slot"),
            ("SLOTSRANGE x 1", "Invalid or out of range slot"),
            ("SLOTSRANGE 5 4", "Start slot number 5 is greater than end slot number 4"),
            ("SLOTSRANGE 5", "unknown subcommand or wrong number of arguments for 'slot-stats'. Try CLUSTER HELP."),
            ("ORDERBY cpu-usec", "Unrecognized sort metric for ORDERBY."),
            ("ORDERBY key-count LIMIT 0", "Limit has to lie in between 1 and 16384 (maximum number of slots)."),
            ("ORDERBY key-count LIMIT", "syntax error"),
            ("ORDERBY key-count UP", "syntax error"),
            ("ORDERBY key-count ASC DESC", "Multiple filters of the same type are disallowed."),
        ] {
            let reply = node.run(&mut session, &format!("CLUSTER SLOT-STATS {line}"));
            assert_eq!(reply, format!("-ERR {error}\r\n"), "{line}");
        }
    }
}
