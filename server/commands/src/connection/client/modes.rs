//! CLIENT REPLY, NO-EVICT, NO-TOUCH, PIPELINE-ORDER, PAUSE and UNPAUSE: how connections are served.

use super::{ADMIN, CLIENT_ROW, COMMON};
use crate::connection::arguments::{is, on_or_off};
use bytes::Bytes;
use larder_config::PipelineOrder;
use larder_engine::client::PortKind;
use larder_engine::client::pause::PauseKind;
use larder_engine::exec::number::integer;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::services::cluster_pause;
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Arity, ReplyBuffer};
use std::sync::Arc;
use std::sync::atomic::Ordering;

const OK: &[u8] = b"+OK\r\n";
const UNDRAINED: &[u8] = b"-UNCERTAIN clients are paused, but writes from before the pause are still in flight\r\n";

pub(super) static REPLY: CommandSpec = CommandSpec {
    name: "reply",
    arity: Arity::Exactly(3),
    flags: COMMON,
    since: "3.2.0",
    usage: "<ON | OFF | SKIP>",
    summary: "Turn this connection's replies on or off, or skip the next one.",
    handler: Handler::Connection(&OnConnection(set_reply)),
    ..CLIENT_ROW
};

pub(super) static NO_EVICT: CommandSpec = CommandSpec {
    name: "no-evict",
    arity: Arity::Exactly(3),
    flags: ADMIN,
    since: "7.0.0",
    usage: "<ON | OFF>",
    summary: "Exempt this connection from being closed when clients use too much memory.",
    differs: "Exempts the connection from `maxmemory-clients`.",
    handler: Handler::Connection(&OnConnection(no_evict)),
    ..CLIENT_ROW
};

pub(super) static NO_TOUCH: CommandSpec = CommandSpec {
    name: "no-touch",
    arity: Arity::Exactly(3),
    flags: COMMON,
    since: "7.2.0",
    usage: "<ON | OFF>",
    summary: "Do not count this connection's commands as uses of keys, except TOUCH.",
    handler: Handler::Connection(&OnConnection(no_touch)),
    ..CLIENT_ROW
};

pub(super) static PIPELINE_ORDER: CommandSpec = CommandSpec {
    name: "pipeline-order",
    arity: Arity::Exactly(3),
    flags: COMMON,
    since: "0.3.0",
    usage: "<PER-KEY | QUEUES | STRICT | CONNECTION>",
    summary: "Override the setting pipeline-order for this connection.",
    differs: "Redis does not have it.",
    handler: Handler::Connection(&OnConnection(set_pipeline_order)),
    ..CLIENT_ROW
};

pub(super) static PAUSE: CommandSpec = CommandSpec {
    name: "pause",
    arity: Arity::AtLeast(3),
    flags: ADMIN,
    since: "3.0.0",
    usage: "timeout [WRITE | ALL]",
    summary: "Suspend clients, or only their writes, for the given number of milliseconds.",
    differs: "On the client port, covers all nodes. Subcommands of CLIENT are never suspended.",
    handler: Handler::Connection(&OnConnection(pause)),
    ..CLIENT_ROW
};

pub(super) static UNPAUSE: CommandSpec = CommandSpec {
    name: "unpause",
    arity: Arity::Exactly(2),
    flags: ADMIN,
    since: "6.2.0",
    summary: "Resume clients that CLIENT PAUSE suspended.",
    handler: Handler::Connection(&OnConnection(unpause)),
    ..CLIENT_ROW
};

fn set_reply(
    context: &mut ConnectionContext<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<Flow, CommandError> {
    let session = &mut *context.session;
    match &args[2] {
        word if is(word, "ON") => {
            session.reply_mode.turn_on();
            reply.ok();
        }
        word if is(word, "OFF") => session.reply_mode.turn_off(),
        word if is(word, "SKIP") => session.reply_mode.skip_next(),
        _ => return Err(CommandError::Syntax),
    }
    Ok(Flow::Done)
}

fn no_evict(
    context: &mut ConnectionContext<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<Flow, CommandError> {
    // A client of the Sentinel port may have given no password, so the limit on the memory of clients holds for it.
    let is_exempt = on_or_off(&args[2])? && context.session.port != PortKind::Sentinel;
    context.session.client.no_evict.store(is_exempt, Ordering::Relaxed);
    reply.ok();
    Ok(Flow::Done)
}

fn set_pipeline_order(
    context: &mut ConnectionContext<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<Flow, CommandError> {
    context.session.pipeline_order = Some(PipelineOrder::named(&args[2]).ok_or(CommandError::Syntax)?);
    reply.ok();
    Ok(Flow::Done)
}

fn no_touch(
    context: &mut ConnectionContext<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<Flow, CommandError> {
    context.session.no_touch = on_or_off(&args[2])?;
    context.session.client.no_touch.store(context.session.no_touch, Ordering::Relaxed);
    reply.ok();
    Ok(Flow::Done)
}

fn pause(context: &mut ConnectionContext<'_>, args: Args<'_>, _: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let kind = match (args.len(), args.get(3)) {
        (3, _) => PauseKind::All,
        (4, Some(word)) if is(word, "ALL") => PauseKind::All,
        (4, Some(word)) if is(word, "WRITE") => PauseKind::Writes,
        _ => return Err(CommandError::text("ERR CLIENT PAUSE mode must be WRITE or ALL")),
    };
    let timeout = integer(&args[2]).map_err(|_| CommandError::text("ERR timeout is not an integer or out of range"))?;
    let timeout = u64::try_from(timeout).map_err(|_| CommandError::text("ERR timeout is negative"))?;
    let (node, port, in_exec) = (Arc::clone(context.node), context.session.port, context.session.in_exec);
    // A transaction may be a write in flight itself.
    context.session.paused_in_exec = in_exec;
    Ok(Flow::Wait(Box::pin(async move {
        cluster_pause::begin(&*node, port, kind, timeout).await;
        Bytes::from_static(if in_exec || cluster_pause::drain(&*node, port).await { OK } else { UNDRAINED })
    })))
}

fn unpause(context: &mut ConnectionContext<'_>, _: Args<'_>, _: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let node = Arc::clone(context.node);
    Ok(Flow::Wait(Box::pin(async move {
        cluster_pause::end(&*node).await;
        Bytes::from_static(OK)
    })))
}

#[cfg(test)]
mod tests {
    use crate::stub_node::StubNode;
    use larder_engine::client::PortKind;

    #[test]
    fn modes_are_set_and_checked() {
        let node = StubNode::new();
        let mut session = node.connect(PortKind::Client);
        assert_eq!(node.run(&mut session, "CLIENT REPLY SKIP"), "");
        assert!(!session.reply_mode.is_silent() && !session.reply_mode.is_on());
        session.reply_mode.end_command();
        assert!(session.reply_mode.is_silent());
        session.reply_mode.end_command();
        assert!(session.reply_mode.is_on());
        assert_eq!(node.run(&mut session, "CLIENT REPLY OFF"), "");
        node.run(&mut session, "CLIENT REPLY SKIP");
        session.reply_mode.end_command();
        assert!(session.reply_mode.is_silent());
        assert_eq!(node.run(&mut session, "CLIENT REPLY ON"), "+OK\r\n");
        assert_eq!(node.run(&mut session, "CLIENT NO-TOUCH ON"), "+OK\r\n");
        assert_eq!(node.run(&mut session, "CLIENT NO-EVICT x"), "-ERR syntax error\r\n");
        assert!(node.run(&mut session, "CLIENT INFO").contains(" flags=T "));
        assert_eq!(node.run(&mut session, "CLIENT PAUSE 100000 WRITE"), "+OK\r\n");
        assert!(node.clients.pause.holds(true) && !node.clients.pause.holds(false));
        assert_eq!(node.run(&mut session, "CLIENT UNPAUSE"), "+OK\r\n");
        assert!(!node.clients.pause.holds(true));
        assert_eq!(node.run(&mut session, "CLIENT PAUSE -1"), "-ERR timeout is negative\r\n");
        assert_eq!(node.run(&mut session, "CLIENT PAUSE 1 x"), "-ERR CLIENT PAUSE mode must be WRITE or ALL\r\n");
        assert!(node.run(&mut session, "CLIENT PAUSE 9223372036854775807").starts_with(['+', '-']));
    }
}
