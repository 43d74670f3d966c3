//! ROLE: <https://redis.io/docs/latest/commands/role/>

use super::{SERVER, sentinel};
use larder_base::topology::HostPort;
use larder_engine::client::PortKind;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::sentinel::reported_master;
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};

pub static ROLE: CommandSpec = CommandSpec {
    name: "role",
    arity: Arity::Exactly(1),
    flags: Flags::NOSCRIPT.union(Flags::LOADING).union(Flags::STALE).union(Flags::FAST),
    since: "2.8.12",
    summary: "Get the role of this node, for Sentinel clients.",
    differs: "`master` with offset 0 and no replicas, except after REPLICAOF, at a node that SENTINEL lists as a replica (see `sentinel-replica-role`), or on a port that CLUSTER NODES shows as a replica.",
    categories: &["@admin", "@dangerous"],
    handler: Handler::Connection(&OnConnection(role)),
    ..SERVER
};

/// The master that this port is shown as a replica of, if any.
pub(crate) fn shown_master(context: &ConnectionContext<'_>) -> Option<HostPort> {
    let (node, port) = (context.node, context.session.port);
    if !port.is_cluster() {
        return reported_master(&node.clients().sentinel, node.settings());
    }
    let topology = node.topology();
    topology.address_of(topology.shards.master_above(port.endpoint(topology.me))?).cloned()
}

/// [`shown_master`], for a client that asks for the role, and so has to reconnect when that changes.
pub(crate) fn read_master(context: &ConnectionContext<'_>) -> Option<HostPort> {
    context.session.client.has_read_role.store(true, std::sync::atomic::Ordering::Relaxed);
    shown_master(context)
}

/// Raft replicates partitions, not nodes. So a master has no replication offset, and lists no replicas.
fn role(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    if context.session.port == PortKind::Sentinel {
        sentinel::port::role(context, reply);
        return Ok(Flow::Done);
    }
    let followed =
        context.node.followed().map(|source| (source.host, source.port, source.state.word(), source.repeated));
    let named = || read_master(context).map(|master| (master.host, master.port, "connected", 0));
    if let Some((host, port, state, offset)) = followed.or_else(named) {
        reply.array_header(5);
        reply.bulk(b"slave");
        reply.bulk(host.as_bytes());
        reply.integer(i64::from(port));
        reply.bulk(state.as_bytes());
        reply.integer(offset as i64);
        return Ok(Flow::Done);
    }
    reply.array_header(3);
    reply.bulk(b"master");
    reply.integer(0);
    reply.array_header(0);
    Ok(Flow::Done)
}
