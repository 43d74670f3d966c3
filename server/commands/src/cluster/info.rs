//! CLUSTER INFO.

use super::CLUSTER_ROW;
use crate::tips;
use larder_base::topology::Topology;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::spec::InScripts;
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Arity, ReplyBuffer};

pub(super) static INFO: CommandSpec = CommandSpec {
    name: "info",
    arity: Arity::Exactly(2),
    summary: "Report whether all slots are served, and by how many nodes.",
    differs: "The client port refuses it, unless `cluster-discovery` is `yes`.",
    tips: Some(&[tips::VARIES]),
    in_scripts: InScripts::AsOnConnection,
    handler: Handler::Connection(&OnConnection(info)),
    ..CLUSTER_ROW
};

fn info(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let (sent, received) = context.node.peer_messages();
    let messages = format!("cluster_stats_messages_sent:{sent}\r\ncluster_stats_messages_received:{received}\r\n");
    reply.verbatim((fields(&context.node.topology()) + &messages).as_bytes());
    Ok(Flow::Done)
}

/// Redis's fields. Slots are `ok` while their partition takes writes, `fail` while it has no known leader, and `pfail`
/// otherwise.
fn fields(topology: &Topology) -> String {
    let (mut ok, mut suspect, mut failed) = (0u32, 0u32, 0u32);
    for (slots, partition) in topology.slots.ranges() {
        let (slots, owners) = (slots.len() as u32, &topology.owners[partition.index()]);
        match owners.leader {
            _ if topology.is_served(owners) => ok += slots,
            Some(_) => suspect += slots,
            None => failed += slots,
        }
    }
    let ranges = super::shape::ranges(topology);
    let masters = std::collections::BTreeSet::from_iter(ranges.iter().map(|range| range.master));
    // A node that does not belong to a cluster yet knows no slots.
    let state = if failed + suspect == 0 && ok > 0 { "ok" } else { "fail" };
    [
        format!("cluster_state:{state}"),
        format!("cluster_slots_assigned:{}", ok + suspect + failed),
        format!("cluster_slots_ok:{ok}"),
        format!("cluster_slots_pfail:{suspect}"),
        format!("cluster_slots_fail:{failed}"),
        format!("cluster_known_nodes:{}", super::shape::servers(topology).len()),
        format!("cluster_size:{}", masters.len()),
        format!("cluster_current_epoch:{}", topology.epoch),
        format!("cluster_my_epoch:{}", topology.epoch),
        String::new(),
    ]
    .join("\r\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stub_node::{StubNode, topology};
    use larder_engine::client::PortKind;

    #[test]
    fn peer_message_counts_are_reported() {
        let node = StubNode::new();
        let info = node.run(&mut node.connect(PortKind::Cluster), "CLUSTER INFO");
        let end = "cluster_stats_messages_sent:7\r\ncluster_stats_messages_received:5\r\n\r\n";
        assert!(info.ends_with(end), "{info}");
    }

    #[test]
    fn slots_are_counted_by_the_state_of_their_leaders() {
        let mut topology = topology(3, &[1, 2, 1, 2]);
        let text = fields(&topology);
        assert!(
            text.starts_with("cluster_state:ok\r\ncluster_slots_assigned:16384\r\ncluster_slots_ok:16384\r\n"),
            "{text}"
        );
        assert!(text.contains("cluster_known_nodes:3\r\ncluster_size:2\r\n"), "{text}");
        topology.nodes[1].connected = false;
        topology.owners[0].leader = None;
        let text = fields(&topology);
        assert!(text.contains("state:fail") && text.contains("_pfail:8192") && text.contains("_fail:4096"), "{text}");
        // Two of three replicas cannot be reached: there is a leader, but no slot takes writes.
        topology.nodes[2].connected = false;
        let replicas: Vec<_> = topology.nodes.iter().map(|node| node.no).collect();
        for owners in &mut topology.owners {
            (owners.leader, owners.replicas) = (Some(topology.me), replicas.clone());
        }
        let text = fields(&topology);
        assert!(text.contains("state:fail") && text.contains("slots_ok:0\r\n"), "{text}");
    }
}
