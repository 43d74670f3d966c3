//! The servers that cluster clients are shown, with their slots.

use larder_base::ids::NodeName;
use larder_base::shards::Endpoint;
use larder_base::topology::{HostPort, NodeInfo, Topology};

/// An endpoint, as one server of a Redis Cluster.
#[derive(Debug, Clone, Copy)]
pub(super) struct Server<'a> {
    pub endpoint: Endpoint,
    pub node: &'a NodeInfo,
    pub address: &'a HostPort,
    /// Its master, if it is a replica.
    pub master: Option<Endpoint>,
    /// Whether clients may use it.
    pub is_usable: bool,
}

impl<'a> Server<'a> {
    pub fn of(topology: &'a Topology, endpoint: Endpoint) -> Option<Self> {
        let (node, address) = (topology.node(endpoint.node)?, topology.address_of(endpoint)?);
        let exists = |master: &Endpoint| topology.address_of(*master).is_some();
        let is_master = topology.shards.masters.contains(&endpoint);
        // A replica port that has no role yet waits beside its cluster port.
        let beside = endpoint.is_replica_port.then(|| Endpoint::cluster_port(node.no));
        let master = topology.shards.master_above(endpoint).filter(exists).or(beside).filter(|_| !is_master);
        let is_usable = node.is_healthy() && (master.is_none() || !topology.is_leaving(node.no));
        Some(Self { endpoint, node, address, master, is_usable })
    }

    pub fn id(&self) -> NodeName {
        self.node.id_of(self.endpoint)
    }
}

/// All servers, by node.
pub(super) fn servers(topology: &Topology) -> Vec<Server<'_>> {
    let endpoints = topology.nodes.iter().flat_map(|it| [Endpoint::cluster_port(it.no), Endpoint::replica_port(it.no)]);
    endpoints.filter_map(|endpoint| Server::of(topology, endpoint)).collect()
}

/// The replicas of a master.
pub(super) fn replicas<'a>(servers: &'a [Server<'a>], master: Endpoint) -> impl Iterator<Item = &'a Server<'a>> {
    servers.iter().filter(move |server| server.master == Some(master))
}

/// Slots `first..=last` and their master.
#[derive(Debug, Clone, Copy)]
pub(super) struct SlotRange {
    pub first: u16,
    pub last: u16,
    pub master: Endpoint,
}

/// All slots in order, adjacent ranges of one master joined.
pub(super) fn ranges(topology: &Topology) -> Vec<SlotRange> {
    let mut ranges: Vec<SlotRange> = Vec::new();
    for (slots, _) in topology.shown().ranges() {
        let (first, last, master) = (slots.start, slots.end - 1, topology.master_of_slot(slots.start));
        match ranges.last_mut() {
            Some(range) if range.master == master => range.last = last,
            _ => ranges.push(SlotRange { first, last, master }),
        }
    }
    ranges
}

/// The ranges of one master.
pub(super) fn ranges_of(ranges: &[SlotRange], master: Endpoint) -> impl Iterator<Item = (u16, u16)> {
    ranges.iter().filter(move |range| range.master == master).map(|range| (range.first, range.last))
}

#[cfg(test)]
mod tests {
    use crate::stub_node::{StubNode, topology};
    use larder_base::ids::NodeNo;
    use larder_base::shards::Endpoint;
    use larder_base::topology::HostPort;
    use larder_engine::client::PortKind;
    use larder_engine::node::NodePort;
    use std::sync::Arc;

    /// Node 2 has failed over to the replica port of node 1. That of node 2 is the replica of node 1.
    fn after_a_failover() -> Arc<StubNode> {
        let (node, mut topology) = (StubNode::new(), topology(2, &[1, 1]));
        for node in &mut topology.nodes {
            node.replica = Some(HostPort { port: node.cluster.port + 100, ..node.cluster.clone() });
        }
        let [at, beside] = [Endpoint::cluster_port, Endpoint::replica_port].map(|port| move |no| port(NodeNo(no)));
        topology.shards.masters = vec![at(1), beside(1)];
        topology.shards.replicas = vec![(beside(2), at(1)), (at(2), beside(1))];
        *node.topology.lock() = Arc::new(topology);
        node
    }

    #[test]
    fn each_port_is_a_server_with_one_role() {
        let node = after_a_failover();
        let [one, other, two, last] = ["01", "fe", "02", "fd"].map(|byte| byte.repeat(20));
        let mut session = node.connect(PortKind::Replica);
        let nodes = node.run(&mut session, "CLUSTER NODES");
        let expected = [
            format!("{one} 127.0.0.1:7379@16379 master - 0 0 3 connected 0-8191"),
            format!("{other} 127.0.0.1:7479@16379 myself,master - 0 0 3 connected 8192-16383"),
            format!("{two} 127.0.0.1:7380@16380 slave {other} 0 0 3 connected"),
            format!("{last} 127.0.0.1:7480@16380 slave {one} 0 0 3 connected"),
        ];
        assert_eq!(nodes.lines().skip(1).take(4).collect::<Vec<_>>(), expected);
        assert!(node.run(&mut session, "CLUSTER MYID").contains(&other));
        assert!(node.run(&mut session, &format!("CLUSTER REPLICAS {other}")).contains(&expected[2]));
        assert_eq!(
            node.run(&mut session, &format!("CLUSTER REPLICAS {two}")),
            "-ERR The specified node is not a master\r\n"
        );
        let shards = node.run(&mut session, "CLUSTER SHARDS");
        assert_eq!(["\nslots\r", "\nmaster\r", "\nreplica\r"].map(|word| shards.matches(word).count()), [2; 3]);
        assert!(node.run(&mut session, "ROLE").contains("master"));
    }

    #[test]
    fn a_replica_says_so_and_is_not_offered_while_its_node_is_absent() {
        let node = after_a_failover();
        let mut topology = node.topology.lock().as_ref().clone();
        topology.me = NodeNo(2);
        *node.topology.lock() = Arc::new(topology.clone());
        let mut session = node.connect(PortKind::Cluster);
        assert!(node.run(&mut session, "ROLE").starts_with("*5\r\n$5\r\nslave\r\n$9\r\n127.0.0.1\r\n:7479\r\n"));
        assert!(node.run(&mut session, "INFO replication").contains("role:slave"));
        assert!(node.run(&mut node.connect(PortKind::Client), "INFO replication").contains("role:master"));
        assert!(node.run(&mut session, "CLUSTER SLOTS").contains(":7480\r\n"));
        topology.shards.absent.insert(NodeNo(2));
        *node.topology.lock() = Arc::new(topology);
        assert!(!node.run(&mut session, "CLUSTER SLOTS").contains("80\r\n"));
        assert_eq!(node.run(&mut session, "CLUSTER NODES").matches("slave,fail ").count(), 2);
    }

    #[test]
    fn only_jedis_finds_a_master_that_is_stopping() {
        let node = after_a_failover();
        let mut topology = node.topology.lock().as_ref().clone();
        let mut earlier = topology.clone();
        earlier.shards.masters[1] = Endpoint::cluster_port(NodeNo(2));
        topology.shards.absent.insert(NodeNo(2));
        topology.succeed(&earlier, (node.env().boot_ns)());
        *node.topology.lock() = Arc::new(topology);
        let mut session = node.connect(PortKind::Cluster);
        assert!(!node.run(&mut session, "CLUSTER SLOTS").contains(":7380\r\n"));
        node.run(&mut session, "CLIENT SETINFO LIB-NAME jedis");
        assert!(node.run(&mut session, "CLUSTER SLOTS").contains(":7380\r\n"));
    }
}
