//! CLUSTER SLOTS and CLUSTER SHARDS.

use super::CLUSTER_ROW;
use super::shape::{self, Server};
use crate::tips;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::spec::InScripts;
use larder_engine::{CommandError, CommandSpec, Deprecated, Handler};
use larder_protocol::{Args, Arity, ReplyBuffer};

/// How long Jedis finds an absent former master in CLUSTER SLOTS as a replica: Redis's `cluster-node-timeout`. It never
/// again sends a command without keys to a master that it has once missed there. Other libraries would read from it.
const LISTED_NS: u64 = 15_000_000_000;

pub(super) static SLOTS: CommandSpec = CommandSpec {
    name: "slots",
    arity: Arity::Exactly(2),
    summary: "List ranges of slots with the node that serves each.",
    complexity: "O(N), N partitions",
    differs: "The client port refuses it, unless `cluster-discovery` is `yes`. Replicas are the replica ports.",
    deprecated: Some(Deprecated { since: "7.0.0", replaced_by: "`CLUSTER SHARDS`" }),
    tips: Some(&[tips::VARIES]),
    in_scripts: InScripts::AsOnConnection,
    handler: Handler::Connection(&OnConnection(slots)),
    ..CLUSTER_ROW
};

pub(super) static SHARDS: CommandSpec = CommandSpec {
    name: "shards",
    arity: Arity::Exactly(2),
    since: "7.0.0",
    summary: "List the shards with their slots and nodes.",
    complexity: "O(N), N nodes",
    differs: "The client port refuses it, unless `cluster-discovery` is `yes`. One shard per node, whose replica is a replica port.",
    tips: Some(&[tips::VARIES]),
    in_scripts: InScripts::AsOnConnection,
    handler: Handler::Connection(&OnConnection(shards)),
    ..CLUSTER_ROW
};

fn slots(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let (topology, now_ns) = (context.node.topology(), (context.node.env().boot_ns)());
    let (servers, ranges) = (shape::servers(&topology), shape::ranges(&topology));
    let ranges: Vec<_> =
        ranges.iter().filter_map(|range| Some((range, Server::of(&topology, range.master)?))).collect();
    let listed_ns = if context.session.client.is_library("jedis") { LISTED_NS } else { 0 };
    reply.array_header(ranges.len());
    for (range, master) in &ranges {
        let is_listed =
            |it: &&Server<'_>| it.is_usable || topology.had_slot(it.endpoint, range.first, listed_ns, now_ns);
        let replicas: Vec<&Server<'_>> = shape::replicas(&servers, range.master).filter(is_listed).collect();
        reply.array_header(3 + replicas.len());
        reply.integer(i64::from(range.first));
        reply.integer(i64::from(range.last));
        for server in std::iter::once(master).chain(replicas) {
            reply.array_header(4);
            reply.bulk(server.address.host.as_bytes());
            reply.integer(i64::from(server.address.port));
            reply.bulk(server.id().to_string().as_bytes());
            // Further addresses of the node: it has none.
            reply.map_header(0);
        }
    }
    Ok(Flow::Done)
}

fn shards(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let topology = context.node.topology();
    let (servers, ranges) = (shape::servers(&topology), shape::ranges(&topology));
    let masters = || servers.iter().filter(|server| server.master.is_none());
    reply.array_header(masters().count());
    for master in masters() {
        let own: Vec<_> = shape::ranges_of(&ranges, master.endpoint).collect();
        reply.map_header(2);
        reply.bulk(b"slots");
        reply.array_header(own.len() * 2);
        for (first, last) in own {
            reply.integer(i64::from(first));
            reply.integer(i64::from(last));
        }
        reply.bulk(b"nodes");
        reply.array_header(1 + shape::replicas(&servers, master.endpoint).count());
        std::iter::once(master).chain(shape::replicas(&servers, master.endpoint)).for_each(|it| describe(it, reply));
    }
    Ok(Flow::Done)
}

fn describe(server: &Server<'_>, reply: &mut ReplyBuffer) {
    let (node, named) = (server.node, !is_address(&server.address.host));
    reply.map_header(7 + usize::from(named) + usize::from(node.zone.is_some()));
    let name = server.id().to_string();
    let host = server.address.host.as_str();
    let texts = |reply: &mut ReplyBuffer, field: &str, value: &str| {
        reply.bulk(field.as_bytes());
        reply.bulk(value.as_bytes());
    };
    texts(reply, "id", &name);
    reply.bulk(b"port");
    reply.integer(i64::from(server.address.port));
    texts(reply, "ip", host);
    texts(reply, "endpoint", host);
    if named {
        texts(reply, "hostname", host);
    }
    texts(reply, "role", if server.master.is_some() { "replica" } else { "master" });
    reply.bulk(b"replication-offset");
    reply.integer(0);
    texts(reply, "health", if server.is_usable { "online" } else { "fail" });
    if let Some(zone) = &node.zone {
        texts(reply, "availability-zone", zone);
    }
}

/// Whether a host is an address rather than a name.
pub(super) fn is_address(host: &str) -> bool {
    host.parse::<std::net::IpAddr>().is_ok()
}

#[cfg(test)]
mod tests {
    use crate::stub_node::{StubNode, topology};
    use larder_base::ids::NodeNo;
    use larder_engine::client::PortKind;
    use std::sync::Arc;

    #[test]
    fn slots_and_shards_show_the_cluster_port() {
        let node = StubNode::new();
        *node.topology.lock() = Arc::new(topology(3, &[1, 2, 1, 2]));
        let mut session = node.connect(PortKind::Cluster);
        let slots = node.run(&mut session, "CLUSTER SLOTS");
        let first = format!(
            "*4\r\n*3\r\n:0\r\n:4095\r\n*4\r\n$9\r\n127.0.0.1\r\n:7379\r\n$40\r\n{}\r\n*0\r\n",
            "01".repeat(20)
        );
        assert!(slots.starts_with(&first), "{slots}");
        // A node without slots is no replica: it will take only a part of them.
        let mut one_leads = topology(3, &[1, 1, 1, 1]);
        one_leads.owners.iter_mut().for_each(|owners| owners.replicas = [1, 2, 3].map(NodeNo).to_vec());
        *node.topology.lock() = Arc::new(one_leads);
        let slots = node.run(&mut session, "CLUSTER SLOTS");
        assert!(slots.starts_with("*1\r\n*3\r\n:0\r\n:16383\r\n*4\r\n"), "{slots}");
        assert_eq!([":7379", ":7380", ":7381"].map(|port| slots.matches(port).count()), [1, 0, 0], "{slots}");
        *node.topology.lock() = Arc::new(topology(3, &[1, 2, 1, 2]));
        let shards = node.run(&mut session, "CLUSTER SHARDS");
        assert!(
            shards.starts_with(
                "*3\r\n*4\r\n$5\r\nslots\r\n*4\r\n:0\r\n:4095\r\n:8192\r\n:12287\r\n$5\r\nnodes\r\n*1\r\n*14\r\n"
            ),
            "{shards}"
        );
        assert!(shards.contains("slots\r\n*0\r\n"), "node 3 leads nothing");
    }
}
