//! CLUSTER SLOTS and CLUSTER SHARDS.

use super::{CLUSTER_ROW, shape};
use crate::tips;
use larder_base::topology::NodeInfo;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::spec::InScripts;
use larder_engine::{CommandError, CommandSpec, Deprecated, Handler};
use larder_protocol::{Args, Arity, ReplyBuffer};

pub(super) static SLOTS: CommandSpec = CommandSpec {
    name: "slots",
    arity: Arity::Exactly(2),
    summary: "List ranges of slots with the node that serves each.",
    complexity: "O(N), N partitions",
    differs: "Names the leader of each range with its cluster port, then the replicas on nodes that lead nothing.",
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
    differs: "One shard per node, with the slots that it leads.",
    tips: Some(&[tips::VARIES]),
    in_scripts: InScripts::AsOnConnection,
    handler: Handler::Connection(&OnConnection(shards)),
    ..CLUSTER_ROW
};

fn slots(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let topology = context.node.topology();
    let ranges = shape::ranges(&topology);
    reply.array_header(ranges.len());
    for range in &ranges {
        let replicas: Vec<&NodeInfo> = shape::replicas(&topology, &ranges, range).collect();
        reply.array_header(3 + replicas.len());
        reply.integer(i64::from(range.first));
        reply.integer(i64::from(range.last));
        for node in std::iter::once(range.node).chain(replicas) {
            reply.array_header(4);
            reply.bulk(node.cluster.host.as_bytes());
            reply.integer(i64::from(node.cluster.port));
            reply.bulk(node.name.to_string().as_bytes());
            // Further addresses of the node: it has none.
            reply.map_header(0);
        }
    }
    Ok(Flow::Done)
}

fn shards(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let topology = context.node.topology();
    let ranges = shape::ranges(&topology);
    reply.array_header(topology.nodes.len());
    for node in &topology.nodes {
        let own: Vec<_> = shape::ranges_of(&ranges, node.no).collect();
        reply.map_header(2);
        reply.bulk(b"slots");
        reply.array_header(own.len() * 2);
        for (first, last) in own {
            reply.integer(i64::from(first));
            reply.integer(i64::from(last));
        }
        reply.bulk(b"nodes");
        reply.array_header(1);
        describe(node, reply);
    }
    Ok(Flow::Done)
}

fn describe(node: &NodeInfo, reply: &mut ReplyBuffer) {
    let named = !is_address(&node.cluster.host);
    reply.map_header(7 + usize::from(named) + usize::from(node.zone.is_some()));
    let name = node.name.to_string();
    let host = node.cluster.host.as_str();
    let texts = |reply: &mut ReplyBuffer, field: &str, value: &str| {
        reply.bulk(field.as_bytes());
        reply.bulk(value.as_bytes());
    };
    texts(reply, "id", &name);
    reply.bulk(b"port");
    reply.integer(i64::from(node.cluster.port));
    texts(reply, "ip", host);
    texts(reply, "endpoint", host);
    if named {
        texts(reply, "hostname", host);
    }
    texts(reply, "role", "master");
    reply.bulk(b"replication-offset");
    reply.integer(0);
    texts(reply, "health", if node.is_healthy() { "online" } else { "fail" });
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
        let mut session = node.connect(PortKind::Client);
        let slots = node.run(&mut session, "CLUSTER SLOTS");
        let first = format!(
            "*4\r\n*3\r\n:0\r\n:4095\r\n*4\r\n$9\r\n127.0.0.1\r\n:7379\r\n$40\r\n{}\r\n*0\r\n",
            "01".repeat(20)
        );
        assert!(slots.starts_with(&first), "{slots}");
        // A client that has lost the leader needs to know another node.
        let mut one_leads = topology(3, &[1, 1, 1, 1]);
        one_leads.owners.iter_mut().for_each(|owners| owners.replicas = [1, 2, 3].map(NodeNo).to_vec());
        *node.topology.lock() = Arc::new(one_leads);
        let slots = node.run(&mut session, "CLUSTER SLOTS");
        assert!(slots.starts_with("*1\r\n*5\r\n:0\r\n:16383\r\n*4\r\n"), "{slots}");
        assert_eq!([":7379", ":7380", ":7381"].map(|port| slots.matches(port).count()), [1, 1, 1], "{slots}");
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
