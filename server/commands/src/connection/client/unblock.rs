//! CLIENT UNBLOCK.

use super::{ADMIN, CLIENT_ROW, remote};
use crate::connection::arguments::is;
use larder_engine::client::Unblock;
use larder_engine::exec::number::integer;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, NodePort, OnConnection};
use larder_engine::services::exchange::numbers;
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Arity, ReplyBuffer};

pub(super) static UNBLOCK: CommandSpec = CommandSpec {
    name: "unblock",
    arity: Arity::AtLeast(3),
    flags: ADMIN,
    since: "5.0.0",
    usage: "client-id [TIMEOUT | ERROR]",
    summary: "End the blocking command of another connection; that command then replies null or an error.",
    handler: Handler::Connection(&OnConnection(unblock)),
    ..CLIENT_ROW
};

fn unblock(context: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    match unblock_here(&**context.node, args)? {
        0 => Ok(remote::ask(context, args, reply, |others, reply| {
            reply.integer(others.into_iter().flat_map(numbers).sum::<u64>() as i64);
        })),
        unblocked => {
            reply.integer(unblocked as i64);
            Ok(Flow::Done)
        }
    }
}

/// Unblocks a client of this node. Returns 1 if it was blocked, else 0.
pub(super) fn unblock_here(node: &dyn NodePort, args: Args<'_>) -> Result<u64, CommandError> {
    let how = match (args.len(), args.get(3)) {
        (3, _) => Unblock::Timeout,
        (4, Some(word)) if is(word, "TIMEOUT") => Unblock::Timeout,
        (4, Some(word)) if is(word, "ERROR") => Unblock::Error,
        (4, _) => return Err(CommandError::text("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")),
        _ => return Err(CommandError::Arity("client|unblock".into())),
    };
    let number = integer(&args[2])?;
    let client = u64::try_from(number).ok().and_then(|number| node.clients().numbered(number));
    Ok(u64::from(client.is_some_and(|client| client.unblock(how))))
}

#[cfg(test)]
mod tests {
    use crate::stub_node::StubNode;
    use larder_engine::client::PortKind;

    #[tokio::test]
    async fn only_a_blocked_client_is_unblocked_and_only_once() {
        let node = StubNode::new();
        let mut session = node.connect(PortKind::Client);
        let other = node.connect(PortKind::Client);
        assert_eq!(node.run(&mut session, "CLIENT UNBLOCK 2"), ":0\r\n");
        other.client.set_blocked(true);
        assert!(node.run(&mut session, "CLIENT LIST ID 2").contains("flags=b "));
        assert_eq!(node.run(&mut session, "CLIENT UNBLOCK 2 error"), ":1\r\n");
        assert_eq!(node.run(&mut session, "CLIENT UNBLOCK 2"), ":0\r\n");
        assert_eq!(other.client.until_unblocked().await, super::Unblock::Error);
        for (line, error) in [
            ("CLIENT UNBLOCK x", "ERR value is not an integer or out of range"),
            ("CLIENT UNBLOCK 2 x", "ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR"),
        ] {
            assert_eq!(node.run(&mut session, line), format!("-{error}\r\n"));
        }
    }
}
