//! SENTINEL, as far as clients use it: <https://redis.io/docs/latest/develop/reference/sentinel-clients/>

mod instances;
pub(crate) mod port;

use super::SERVER;
use crate::help;
use larder_config::setting;
use larder_engine::bus::message::Topic;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::sentinel::RECONFIGURE_CHANNEL;
use larder_engine::sentinel::View;
use larder_engine::{CommandError, CommandSpec, Family, Handler};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};
use std::sync::Arc;

pub static SENTINEL: CommandSpec = CommandSpec {
    name: "sentinel",
    arity: Arity::AtLeast(2),
    since: "2.8.4",
    summary: "Find a healthy node, for clients of Redis Sentinel.",
    differs: "Every node answers, for any master name. The subcommands that configure a Sentinel do not exist.",
    handler: Handler::Container(&[
        &CKQUORUM,
        &MASTER_ADDRESS,
        &PRIMARY_ADDRESS,
        &HELP,
        &MASTER,
        &MASTERS,
        &MYID,
        &PRIMARIES,
        &PRIMARY,
        &REPLICAS,
        &SENTINELS,
        &SLAVES,
    ]),
    ..SERVER
};

/// What the subcommands have in common. A Sentinel is a process of its own, which neither CLIENT PAUSE nor a script
/// holds up.
const ROW: CommandSpec = CommandSpec {
    arity: Arity::Exactly(3),
    flags: Flags::ADMIN.union(Flags::NOSCRIPT).union(Flags::LOADING).union(Flags::STALE),
    since: "2.8.4",
    usage: "master-name",
    passes_pause: true,
    is_discovery: true,
    ..SERVER
};

static HELP: CommandSpec = CommandSpec { is_discovery: true, ..help::row(Family::Server, "6.2.0") };

static MASTER_ADDRESS: CommandSpec = CommandSpec {
    name: "get-master-addr-by-name",
    summary: "Get the host and port of the node that clients should use.",
    differs: "Null while this node is cut off, or knows no node that serves.",
    handler: Handler::Connection(&OnConnection(address)),
    ..ROW
};

static PRIMARY_ADDRESS: CommandSpec = CommandSpec {
    name: "get-primary-addr-by-name",
    since: "8.0.0",
    summary: "Valkey's name for GET-MASTER-ADDR-BY-NAME.",
    handler: Handler::Connection(&OnConnection(address)),
    ..ROW
};

static MASTER: CommandSpec = CommandSpec {
    name: "master",
    summary: "Describe the node that clients should use.",
    handler: Handler::Connection(&OnConnection(master)),
    ..ROW
};

static PRIMARY: CommandSpec = CommandSpec {
    name: "primary",
    since: "8.0.0",
    summary: "Valkey's name for MASTER.",
    handler: Handler::Connection(&OnConnection(master)),
    ..ROW
};

static MASTERS: CommandSpec = CommandSpec {
    name: "masters",
    arity: Arity::Exactly(2),
    usage: "",
    summary: "Describe the node that clients should use, once for each of `sentinel-master-names`.",
    complexity: "O(N), N names",
    handler: Handler::Connection(&OnConnection(masters)),
    ..ROW
};

static PRIMARIES: CommandSpec = CommandSpec {
    name: "primaries",
    since: "8.0.0",
    summary: "Valkey's name for MASTERS.",
    handler: Handler::Connection(&OnConnection(masters)),
    ..MASTERS
};

static REPLICAS: CommandSpec = CommandSpec {
    name: "replicas",
    since: "5.0.0",
    summary: "Describe all nodes but the one that clients should use.",
    complexity: "O(N), N nodes",
    differs: "They accept writes, and their reads are never stale.",
    handler: Handler::Connection(&OnConnection(replicas)),
    ..ROW
};

static SLAVES: CommandSpec = CommandSpec {
    name: "slaves",
    since: "2.8.0",
    summary: "The older name for REPLICAS.",
    handler: Handler::Connection(&OnConnection(replicas)),
    ..REPLICAS
};

static SENTINELS: CommandSpec = CommandSpec {
    name: "sentinels",
    summary: "Describe the other nodes as Sentinels.",
    complexity: "O(N), N nodes",
    differs: "The Sentinel port lists their Sentinel ports; other ports list their client ports.",
    handler: Handler::Connection(&OnConnection(sentinels)),
    ..ROW
};

static CKQUORUM: CommandSpec = CommandSpec {
    name: "ckquorum",
    summary: "Check that enough nodes are reachable to name another one.",
    handler: Handler::Connection(&OnConnection(check_quorum)),
    ..ROW
};

static MYID: CommandSpec = CommandSpec {
    name: "myid",
    arity: Arity::Exactly(2),
    since: "6.2.0",
    usage: "",
    summary: "Get the id of this node.",
    handler: Handler::Connection(&OnConnection(my_id)),
    ..ROW
};

/// Clients ask the next Sentinel after this error. After a master with the flag `s_down`, some keep asking this one.
const NO_MASTER: CommandError = CommandError::text(
    "ERR No such master with that name: this node is cut off from the others, or knows no node that serves",
);

/// The view from which to answer a client that uses the master name `name`.
fn view_for(context: &ConnectionContext<'_>, name: &[u8]) -> Arc<View> {
    let sentinel = &context.node.clients().sentinel;
    sentinel.remember(name);
    note_client(context);
    sentinel.view()
}

/// Records a client of this Sentinel that goes by the roles of the nodes, so that status can advise on them.
pub(crate) fn note_client(context: &ConnectionContext<'_>) {
    let client = &context.session.client;
    // StackExchange.Redis does not name itself to a Sentinel, but subscribes to its own channel.
    let listens = client.inbox().is_some_and(|inbox| inbox.has(Topic::Channel, RECONFIGURE_CHANNEL.as_bytes()));
    if listens || client.is_library("SE.Redis") {
        context.node.clients().sentinel.has_role_reader.store(true, std::sync::atomic::Ordering::Relaxed);
    }
}

fn configured_names(context: &ConnectionContext<'_>) -> Vec<String> {
    context.node.settings().words(setting!("sentinel-master-names"))
}

fn address(context: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    match view_for(context, &args[2]).master() {
        Some(master) => {
            reply.array_header(2);
            reply.bulk(master.client.host.as_bytes());
            reply.bulk(master.client.port.to_string().as_bytes());
        }
        None => reply.null_array(),
    }
    Ok(Flow::Done)
}

fn master(context: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let view = view_for(context, &args[2]);
    instances::master(&view, view.master().ok_or(NO_MASTER)?, &args[2], context.session.port, reply);
    Ok(Flow::Done)
}

fn masters(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let (names, sentinel) = (configured_names(context), &context.node.clients().sentinel);
    names.iter().for_each(|name| sentinel.remember(name.as_bytes()));
    let view = sentinel.view();
    match view.master() {
        Some(master) => {
            reply.array_header(names.len());
            names
                .iter()
                .for_each(|name| instances::master(&view, master, name.as_bytes(), context.session.port, reply));
        }
        None => reply.array_header(0),
    }
    Ok(Flow::Done)
}

fn replicas(
    context: &mut ConnectionContext<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<Flow, CommandError> {
    let view = view_for(context, &args[2]);
    let master = view.master().ok_or(NO_MASTER)?;
    reply.array_header(view.replicas().count());
    view.replicas().for_each(|replica| instances::replica(&view, replica, master, reply));
    Ok(Flow::Done)
}

fn sentinels(
    context: &mut ConnectionContext<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<Flow, CommandError> {
    let (view, port) = (view_for(context, &args[2]), context.session.port);
    reply.array_header(view.sentinels(port).count());
    view.sentinels(port).for_each(|(node, address)| instances::sentinel(node, address, reply));
    Ok(Flow::Done)
}

fn check_quorum(
    context: &mut ConnectionContext<'_>,
    _: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<Flow, CommandError> {
    let view = context.node.clients().sentinel.view();
    let usable = 1 + view.nodes.iter().filter(|node| node.no != view.me && !node.is_down).count();
    if view.named.is_some() && usable >= view.quorum {
        reply.simple(&format!("OK {usable} usable Sentinels. Quorum and failover authorization can be reached"));
    } else {
        reply.error(&format!(
            "NOQUORUM {usable} usable Sentinels. Not enough available Sentinels to reach the majority and authorize a \
             failover"
        ));
    }
    Ok(Flow::Done)
}

fn my_id(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let topology = context.node.topology();
    let me = topology.node(topology.me).ok_or(CommandError::text("ERR this node is not a member of a cluster"))?;
    reply.bulk(me.name.to_string().as_bytes());
    Ok(Flow::Done)
}
