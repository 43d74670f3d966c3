//! ROLE: <https://redis.io/docs/latest/commands/role/>

use super::SERVER;
use larder_engine::node::{ConnectionContext, Flow};
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};

pub static ROLE: CommandSpec = CommandSpec {
    name: "role",
    arity: Arity::Exactly(1),
    flags: Flags::NOSCRIPT.union(Flags::LOADING).union(Flags::STALE).union(Flags::FAST),
    since: "2.8.12",
    summary: "Get the role of this node, for Sentinel clients.",
    differs: "`master` with offset 0 and no replicas, except after REPLICAOF: Larder replicates partitions, not nodes.",
    categories: &["@admin", "@dangerous"],
    handler: Handler::Connection(role),
    ..SERVER
};

/// Every node takes writes, so every node is a master. Raft replicates partitions, not nodes: there is no replication
/// offset and no replica that a client could read from, so the offset is 0 and the list empty.
fn role(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    if let Some(followed) = context.node.followed() {
        reply.array_header(5);
        reply.bulk(b"slave");
        reply.bulk(followed.host.as_bytes());
        reply.integer(i64::from(followed.port));
        reply.bulk(followed.state.word().as_bytes());
        reply.integer(followed.repeated as i64);
        return Ok(Flow::Done);
    }
    reply.array_header(3);
    reply.bulk(b"master");
    reply.integer(0);
    reply.array_header(0);
    Ok(Flow::Done)
}
