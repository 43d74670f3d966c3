//! REPLICAOF and its old name SLAVEOF: <https://redis.io/docs/latest/commands/replicaof/>

use super::SERVER;
use crate::connection::arguments::is;
use futures::FutureExt;
use larder_engine::bus::request::PeerRequest;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::{CommandError, CommandSpec, Deprecated, Handler};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};

const FOLLOW: CommandSpec = CommandSpec {
    name: "replicaof",
    arity: Arity::Exactly(3),
    flags: Flags::ADMIN.union(Flags::NOSCRIPT).union(Flags::STALE),
    usage: "<host port | NO ONE>",
    summary: "Start or stop replicating from another server.",
    differs: "The whole cluster replicates through this node, until it is stopped. Clients may write meanwhile.",
    handler: Handler::Connection(&OnConnection(replicaof)),
    ..SERVER
};

pub static REPLICAOF: CommandSpec = FOLLOW;
pub static SLAVEOF: CommandSpec = CommandSpec {
    name: "slaveof",
    deprecated: Some(Deprecated { since: "5.0.0", replaced_by: "`REPLICAOF`" }),
    ..FOLLOW
};

fn replicaof(
    context: &mut ConnectionContext<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<Flow, CommandError> {
    if context.session.port.is_cluster() {
        return Err(CommandError::text("ERR REPLICAOF not allowed in cluster mode."));
    }
    let source = if is(&args[1], "no") && is(&args[2], "one") {
        None
    } else {
        let port = std::str::from_utf8(&args[2]).ok().and_then(|port| port.parse().ok());
        let port: u16 = port.ok_or_else(|| CommandError::text("ERR Invalid master port"))?;
        Some((String::from_utf8_lossy(&args[1]).into_owned(), port))
    };
    // An unreachable source is retried, because its password may have been set since.
    let followed = context.node.followed().filter(|followed| followed.trouble.is_none());
    if followed.is_some_and(|followed| Some((followed.host, followed.port)) == source) {
        reply.simple("OK Already connected to specified master");
        return Ok(Flow::Done);
    }
    // The cluster follows one server at most.
    let replies = context.node.ask_other_nodes(&PeerRequest::StopReplicating);
    context.node.follow(source, context.session.user_name()).map_err(|reason| CommandError::Other(reason.into()))?;
    let Some(replies) = replies else {
        reply.ok();
        return Ok(Flow::Done);
    };
    Ok(Flow::Wait(replies.map(|_| bytes::Bytes::from_static(b"+OK\r\n")).boxed()))
}

#[cfg(test)]
mod tests {
    use crate::stub_node::StubNode;
    use larder_engine::client::PortKind;

    #[test]
    fn what_makes_no_sense_is_refused() {
        let node = StubNode::new();
        let ask = |line: &str, port| node.run(&mut node.connect(port), line);
        assert_eq!(ask("REPLICAOF NO ONE", PortKind::Client), "+OK\r\n");
        assert_eq!(ask("REPLICAOF host 65536", PortKind::Client), "-ERR Invalid master port\r\n");
        assert_eq!(ask("SLAVEOF host 6379", PortKind::Cluster), "-ERR REPLICAOF not allowed in cluster mode.\r\n");
    }
}
