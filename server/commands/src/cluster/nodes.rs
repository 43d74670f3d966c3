//! CLUSTER NODES, MYID, MYSHARDID and REPLICAS.

use super::CLUSTER_ROW;
use super::shape::{self, Server, SlotRange};
use super::slots::is_address;
use crate::connection::arguments::text;
use crate::tips;
use larder_base::ids::NodeName;
use larder_base::shards::Endpoint;
use larder_base::topology::{NodeState, Topology};
use larder_engine::client::PortKind;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, NO_CLUSTER, OnConnection};
use larder_engine::spec::InScripts;
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Arity, ReplyBuffer};
use std::fmt::Write;

pub(super) static NODES: CommandSpec = CommandSpec {
    name: "nodes",
    arity: Arity::Exactly(2),
    summary: "List the nodes with their slots, as text.",
    complexity: "O(N), N nodes",
    differs: "A cluster port and a replica port each have a line. The client port refuses it, unless `cluster-discovery` is `yes` and the client is not StackExchange.Redis.",
    tips: Some(&[tips::VARIES]),
    in_scripts: InScripts::AsOnConnection,
    handler: Handler::Connection(&OnConnection(nodes)),
    ..CLUSTER_ROW
};

pub(super) static MYID: CommandSpec = CommandSpec {
    name: "myid",
    arity: Arity::Exactly(2),
    summary: "Get this node's id.",
    in_scripts: InScripts::AsOnConnection,
    handler: Handler::Connection(&OnConnection(my_id)),
    ..CLUSTER_ROW
};

pub(super) static MYSHARDID: CommandSpec = CommandSpec {
    name: "myshardid",
    arity: Arity::Exactly(2),
    since: "7.2.0",
    summary: "Get the id of this node's shard.",
    differs: "It is the id of the node whose slots the shard has.",
    in_scripts: InScripts::AsOnConnection,
    tips: Some(&[tips::VARIES]),
    handler: Handler::Connection(&OnConnection(my_shard_id)),
    ..CLUSTER_ROW
};

pub(super) static REPLICAS: CommandSpec = CommandSpec {
    name: "replicas",
    arity: Arity::Exactly(3),
    flags: super::ADMIN,
    since: "5.0.0",
    usage: "node-id",
    summary: "List the replicas of a node.",
    differs: "Replicas are the replica ports.",
    tips: Some(&[tips::VARIES]),
    in_scripts: InScripts::AsOnConnection,
    handler: Handler::Connection(&OnConnection(replicas)),
    ..CLUSTER_ROW
};

fn nodes(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    // StackExchange.Redis takes any bulk reply for a cluster, and then refuses commands over several slots.
    if context.session.port == PortKind::Client && context.session.client.is_library("SE.Redis") {
        return Err(NO_CLUSTER);
    }
    let topology = context.node.topology();
    let here = context.session.port.endpoint(topology.me);
    if context.session.port.is_cluster() {
        context.session.sync_options.slots = Some(shape::ranges_of(&shape::ranges(&topology), here).collect());
    }
    reply.verbatim(lines(&topology, here).as_bytes());
    Ok(Flow::Done)
}

fn lines(topology: &Topology, here: Endpoint) -> String {
    let ranges = shape::ranges(topology);
    shape::servers(topology).iter().map(|server| line(topology, &ranges, server, here) + "\n").collect()
}

fn line(topology: &Topology, ranges: &[SlotRange], server: &Server<'_>, here: Endpoint) -> String {
    let (node, host, port) = (server.node, &server.address.host, server.address.port);
    let hostname = if is_address(host) { String::new() } else { format!(",{host}") };
    let myself = if server.endpoint == here { "myself," } else { "" };
    let (role, master) = match server.master.and_then(|master| Server::of(topology, master)) {
        Some(master) => ("slave", master.id().to_string()),
        None => ("master", "-".to_owned()),
    };
    let failing = match server.is_usable {
        true => "",
        false if node.state == NodeState::Down || server.master.is_some() => ",fail",
        false => ",fail?",
    };
    let link = if node.connected { "connected" } else { "disconnected" };
    let (id, bus, epoch) = (server.id(), node.peer.port, topology.epoch);
    let mut line = format!("{id} {host}:{port}@{bus}{hostname} {myself}{role}{failing} {master} 0 0 {epoch} {link}");
    for (first, last) in shape::ranges_of(ranges, server.endpoint) {
        let _ = if first == last { write!(line, " {first}") } else { write!(line, " {first}-{last}") };
    }
    line
}

/// The name of the node that `topology` was made on.
pub(crate) fn my_name(topology: &Topology) -> NodeName {
    topology.node(topology.me).map(|node| node.name).unwrap_or_default()
}

fn my_id(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let topology = context.node.topology();
    let id = topology.node(topology.me).map(|me| me.id_of(context.session.port.endpoint(me.no)));
    reply.bulk(id.unwrap_or_default().to_string().as_bytes());
    Ok(Flow::Done)
}

fn my_shard_id(
    context: &mut ConnectionContext<'_>,
    _: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<Flow, CommandError> {
    let topology = context.node.topology();
    let (shards, here) = (&topology.shards, context.session.port.endpoint(topology.me));
    let master = shards.master_above(here).unwrap_or(here);
    // A shard keeps its id when a replica port takes it over.
    let taken = shards.masters.iter().zip(&shards.homes).find(|(other, _)| **other == master && master.is_replica_port);
    let home = topology.node(taken.map_or(master.node, |(_, home)| *home));
    reply.bulk(home.map(|home| home.name).unwrap_or_default().to_string().as_bytes());
    Ok(Flow::Done)
}

fn replicas(
    context: &mut ConnectionContext<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<Flow, CommandError> {
    let (topology, wanted) = (context.node.topology(), text(&args[2]));
    let (servers, here) = (shape::servers(&topology), context.session.port.endpoint(topology.me));
    let master = match servers.iter().find(|server| server.id().to_string() == wanted) {
        None => return Err(CommandError::Other(format!("ERR Unknown node {wanted}").into())),
        Some(Server { master: Some(_), .. }) => {
            return Err(CommandError::text("ERR The specified node is not a master"));
        }
        Some(master) => master.endpoint,
    };
    reply.array_header(shape::replicas(&servers, master).count());
    shape::replicas(&servers, master).for_each(|replica| reply.bulk(line(&topology, &[], replica, here).as_bytes()));
    Ok(Flow::Done)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stub_node::{StubNode, topology};
    use std::sync::Arc;

    #[test]
    fn lines_have_the_form_of_redis() {
        let mut topology = topology(3, &[1, 2, 1, 2]);
        topology.nodes[1].connected = false;
        topology.nodes[2].cluster.host = "cache-3.example".into();
        let lines = lines(&topology, Endpoint::cluster_port(topology.me));
        let lines: Vec<&str> = lines.lines().collect();
        let id = |no: u8| NodeName([no; 20]);
        assert_eq!(
            lines[0],
            format!("{} 127.0.0.1:7379@16379 myself,master - 0 0 3 connected 0-4095 8192-12287", id(1))
        );
        assert!(lines[1].contains(" master,fail? - 0 0 3 disconnected 4096-8191 12288-16383"), "{}", lines[1]);
        assert!(
            lines[2].contains("cache-3.example:7381@16381,cache-3.example master - 0 0 3 connected"),
            "{}",
            lines[2]
        );
        assert!(lines[2].ends_with("connected"));
    }

    #[test]
    fn stack_exchange_sees_no_cluster_on_the_client_port() {
        let node = StubNode::new();
        *node.topology.lock() = Arc::new(topology(1, &[1]));
        node.run(&mut node.connect(PortKind::Client), "CONFIG SET cluster-discovery yes");
        for labelled in ["CLIENT SETINFO LIB-NAME SE.Redis", "CLIENT SETNAME web1(SE.Redis-v2.8.0)"] {
            let mut session = node.connect(PortKind::Client);
            assert!(node.run(&mut session, "CLUSTER NODES").starts_with('$'));
            node.run(&mut session, labelled);
            let refused = "-ERR This instance has cluster support disabled\r\n";
            assert_eq!(node.run(&mut session, "CLUSTER NODES"), refused);
            session.port = PortKind::Cluster;
            assert!(node.run(&mut session, "CLUSTER NODES").starts_with('$'));
        }
        let mut session = node.connect(PortKind::Client);
        assert_eq!(node.run(&mut session, "CLUSTER MYID"), format!("$40\r\n{}\r\n", "01".repeat(20)));
        assert_eq!(node.run(&mut session, "CLUSTER REPLICAS x"), "-ERR Unknown node x\r\n");
        assert_eq!(node.run(&mut session, &format!("CLUSTER REPLICAS {}", "01".repeat(20))), "*0\r\n");
    }
}
