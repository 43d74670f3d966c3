//! MONITOR: <https://redis.io/docs/latest/commands/monitor/>

use super::SERVER;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};

pub static MONITOR: CommandSpec = CommandSpec {
    name: "monitor",
    arity: Arity::Exactly(1),
    flags: Flags::ADMIN.union(Flags::NOSCRIPT).union(Flags::LOADING).union(Flags::STALE),
    summary: "See every command that runs from now on.",
    differs: "On the client port, covers all nodes; commands at different nodes come in no certain order.",
    handler: Handler::Connection(&OnConnection(monitor)),
    ..SERVER
};

fn monitor(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    if context.session.in_exec {
        return Err(CommandError::text("ERR MONITOR isn't allowed for DENY BLOCKING client"));
    }
    let pending = context.node.clients().monitor(&context.session.client);
    Ok(pending.confirm(reply, ReplyBuffer::ok))
}
