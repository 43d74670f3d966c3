//! SAVE, BGSAVE, BGREWRITEAOF and LASTSAVE: <https://redis.io/docs/latest/commands/save/>

use super::SERVER;
use crate::connection::arguments::is;
use crate::tips;
use futures::FutureExt;
use larder_engine::client::PortKind;
use larder_engine::flow::Flow;
use larder_engine::node::{CheckpointRequest, ConnectionContext, OnConnection};
use larder_engine::spec::{InScripts, table};
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};
use larder_telemetry::Stats;

pub static SAVE: CommandSpec = CommandSpec {
    name: "save",
    arity: Arity::Exactly(1),
    flags: Flags::ADMIN.union(Flags::NOSCRIPT).union(Flags::NO_MULTI),
    summary: "Write a checkpoint of all items, and wait until it is on disk.",
    differs: "Clients are served meanwhile. On the client port all nodes save their items, on the cluster port only this one.",
    handler: Handler::Connection(&OnConnection(save)),
    ..SERVER
};

pub static BGSAVE: CommandSpec = CommandSpec {
    name: "bgsave",
    arity: Arity::AtLeast(1),
    flags: Flags::ADMIN.union(Flags::NOSCRIPT),
    usage: "[SCHEDULE]",
    summary: "Write a checkpoint of all items in the background.",
    differs: "On the client port all nodes save their items, on the cluster port only this one.",
    handler: Handler::Connection(&OnConnection(bgsave)),
    ..SERVER
};

pub static BGREWRITEAOF: CommandSpec = CommandSpec {
    name: "bgrewriteaof",
    arity: Arity::Exactly(1),
    flags: Flags::ADMIN.union(Flags::NOSCRIPT),
    summary: "Write a checkpoint in the background, which compacts the write-ahead log.",
    differs: "It does the same as BGSAVE SCHEDULE.",
    handler: Handler::Connection(&OnConnection(bgrewriteaof)),
    ..SERVER
};

pub static LASTSAVE: CommandSpec = CommandSpec {
    name: "lastsave",
    arity: Arity::Exactly(1),
    flags: Flags::LOADING.union(Flags::STALE).union(Flags::FAST),
    summary: "Get the Unix time of this node's last checkpoint.",
    categories: &["@admin", "@dangerous"],
    tips: Some(&[tips::VARIES]),
    in_scripts: InScripts::AsOnConnection,
    handler: Handler::Connection(&OnConnection(lastsave)),
    ..SERVER
};

/// Successful commands that may have changed data.
pub fn writes(stats: &Stats) -> u64 {
    let entries = table::named().iter().enumerate().filter(|(_, (_, spec))| spec.flags.contains(Flags::WRITE));
    let counters = entries.map(|(ordinal, _)| stats.command(ordinal));
    counters.map(|counters| counters.calls.get().saturating_sub(counters.failed_calls.get())).sum()
}

fn save(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    begin(context, CheckpointRequest::Wait, reply, |reply, _| reply.ok())
}

fn bgsave(context: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    if args.len() > 2 || args.get(1).is_some_and(|word| !is(word, "SCHEDULE")) {
        return Err(CommandError::Syntax);
    }
    let order = if args.len() == 2 { CheckpointRequest::Queue } else { CheckpointRequest::Begin };
    begin(context, order, reply, |reply, begun| {
        reply.simple(if begun { "Background saving started" } else { "Background saving scheduled" });
    })
}

fn bgrewriteaof(
    context: &mut ConnectionContext<'_>,
    _: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<Flow, CommandError> {
    begin(context, CheckpointRequest::Queue, reply, |reply, begun| {
        let state = if begun { "started" } else { "scheduled" };
        reply.simple(&format!("Background append only file rewriting {state}"));
    })
}

fn begin(
    context: &ConnectionContext<'_>,
    order: CheckpointRequest,
    reply: &ReplyBuffer,
    done: fn(&mut ReplyBuffer, bool),
) -> Result<Flow, CommandError> {
    let (saving, version) = (context.node.save(order, context.session.port == PortKind::Client), reply.version());
    let reply = saving.map(move |outcome| {
        let mut reply = ReplyBuffer::new(version);
        match outcome {
            Ok(begun) => done(&mut reply, begun),
            Err(reason) => reply.error(&reason),
        }
        reply.take()
    });
    Ok(Flow::Wait(reply.boxed()))
}

fn lastsave(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    reply.integer((context.persistence_stats().last_ms / 1000) as i64);
    Ok(Flow::Done)
}

#[cfg(test)]
mod tests {
    use crate::stub_node::StubNode;
    use larder_engine::client::PortKind;

    #[test]
    fn saving_is_passed_on_and_answered_as_in_redis() {
        let node = StubNode::new();
        for (port, everywhere) in [(PortKind::Client, true), (PortKind::Cluster, false)] {
            let mut session = node.connect(port);
            let refused = |order| format!("-ERR saves: {order}, everywhere {everywhere}\r\n");
            assert_eq!(node.run(&mut session, "SAVE"), refused("Wait"));
            assert_eq!(node.run(&mut session, "BGSAVE"), refused("Begin"));
            assert_eq!(node.run(&mut session, "BGSAVE schedule"), refused("Queue"));
            assert_eq!(node.run(&mut session, "BGREWRITEAOF"), refused("Queue"));
            assert_eq!(node.run(&mut session, "BGSAVE now"), "-ERR syntax error\r\n");
            assert_eq!(node.run(&mut session, "LASTSAVE"), ":7\r\n");
        }
    }
}
