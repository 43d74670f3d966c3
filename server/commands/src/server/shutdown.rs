//! SHUTDOWN: <https://redis.io/docs/latest/commands/shutdown/>

use super::SERVER;
use crate::connection::arguments::is;
use futures::FutureExt;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection, ShutdownMode};
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Flags, ReplyBuffer};

pub static SHUTDOWN: CommandSpec = CommandSpec {
    name: "shutdown",
    flags: Flags::ADMIN
        .union(Flags::NOSCRIPT)
        .union(Flags::LOADING)
        .union(Flags::STALE)
        .union(Flags::NO_MULTI)
        .union(Flags::ALLOW_BUSY),
    usage: "[NOSAVE | SAVE] [NOW] [FORCE] [ABORT]",
    summary: "Transfer this node's leaderships, then shut it down.",
    differs: "Waits until the other nodes can do without this one, for `shutdown-grace` at most; NOW and FORCE do not wait, and ABORT cancels a pending shutdown.",
    handler: Handler::Connection(&OnConnection(shutdown)),
    ..SERVER
};

fn shutdown(
    context: &mut ConnectionContext<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<Flow, CommandError> {
    let mut mode = ShutdownMode::default();
    let (mut save, mut no_save, mut abort) = (false, false, false);
    for option in args.from(1).iter() {
        match option {
            word if is(word, "NOSAVE") => no_save = true,
            word if is(word, "SAVE") => save = true,
            word if is(word, "NOW") => mode.now = true,
            word if is(word, "FORCE") => mode.force = true,
            word if is(word, "ABORT") => abort = true,
            _ => return Err(CommandError::Syntax),
        }
    }
    if (abort && args.len() > 2) || (save && no_save) {
        return Err(CommandError::Syntax);
    }
    if abort {
        if !context.node.abort_shutdown() {
            return Err(CommandError::text("ERR No shutdown in progress."));
        }
        reply.ok();
        return Ok(Flow::Done);
    }
    if save || no_save {
        mode.save = Some(save);
    }
    let stopping = context.node.shutdown(mode);
    let version = reply.version();
    // As in Redis, a successful shutdown has no reply: the connection is closed.
    let refused = stopping.map(move |outcome| {
        let mut reply = ReplyBuffer::new(version);
        if let Err(reason) = outcome {
            reply.error(&reason);
        }
        reply.take()
    });
    Ok(Flow::Wait(refused.boxed()))
}

#[cfg(test)]
mod tests {
    use crate::stub_node::StubNode;
    use larder_engine::client::PortKind;

    #[test]
    fn options_are_checked_and_passed_on() {
        let node = StubNode::new();
        let mut session = node.connect(PortKind::Client);
        assert_eq!(
            node.run(&mut session, "SHUTDOWN NOSAVE NOW FORCE"),
            "-ERR ShutdownMode { now: true, force: true, save: Some(false) }\r\n"
        );
        for wrong in ["SHUTDOWN x", "SHUTDOWN SAVE NOSAVE", "SHUTDOWN ABORT NOW"] {
            assert_eq!(node.run(&mut session, wrong), "-ERR syntax error\r\n");
        }
        assert_eq!(node.run(&mut session, "SHUTDOWN ABORT"), "-ERR No shutdown in progress.\r\n");
        assert!(node.run(&mut session, "SHUTDOWN SAVE").contains("save: Some(true)"));
        assert!(node.run(&mut session, "SHUTDOWN").contains("save: None"));
    }
}
