//! A cluster of several node processes.

use super::balance;
use super::node::{Node, NodeOptions, NodeSite};
use super::permit::Permit;
use super::topology::{SlotRange, leader_ranges, slot_ranges};
use super::wait::wait_until;
use std::io;
use std::net::SocketAddr;
use std::ops::{Index, IndexMut};
use std::time::Duration;
use tempfile::TempDir;

/// The longest wait for a node to become a full member.
pub(super) const READY_LIMIT: Duration = Duration::from_secs(60);
/// The longest wait for rebalancing. On a busy machine, each election delays it by up to 16 s.
const BALANCE_LIMIT: Duration = Duration::from_secs(120);

/// Nodes whose directories are in one temporary directory.
pub struct Cluster {
    nodes: Vec<Node>,
    flags: Vec<String>,
    /// The password of `default` at the start.
    password: String,
    // Declared after the nodes, so that it is dropped after them.
    directory: TempDir,
}

/// The flag for a test that fills memory with filler values, which would compress to almost nothing.
pub const NO_COMPRESSION: &str = "--compression=no";
/// The flags for a cluster that has twelve partitions from its start, however small it is.
pub const SHARDED: [&str; 2] = ["--partitions=12", "--keys=spread"];
/// The flag for a test in which load must neither split nor merge the partitions.
pub const NO_MERGES_BY_LOAD: &str = "--split-after=0";

impl Cluster {
    /// Starts `count` nodes on loopback, each with `flags`, and waits until the cluster is balanced.
    ///
    /// # Panics
    /// If that does not happen.
    pub fn start(count: usize, flags: &[&str]) -> Self {
        Self::start_at(vec![NodeSite::default(); count], flags)
    }

    /// Starts a node at each place, each with `flags`, and waits until the cluster is balanced.
    ///
    /// # Panics
    /// If that does not happen.
    pub fn start_at(places: Vec<NodeSite>, flags: &[&str]) -> Self {
        let password = flags.iter().skip_while(|flag| **flag != "--requirepass").nth(1);
        Self::start_with_password(places, flags, password.unwrap_or(&""))
    }

    /// The same for nodes that find this password of `default` in a file.
    ///
    /// # Panics
    /// If the cluster does not become balanced.
    pub fn start_with_password(places: Vec<NodeSite>, flags: &[&str], password: &str) -> Self {
        let flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
        let permits = Permit::acquire(places.len());
        let directory = tempfile::tempdir().expect("a temporary directory");
        let mut cluster = Self { nodes: Vec::new(), flags, password: password.to_owned(), directory };
        for (place, permit) in places.into_iter().zip(permits) {
            cluster.add_at(place, permit);
        }
        cluster.wait_ready();
        if cluster.len() > 1 {
            cluster.wait_balanced();
        }
        cluster
    }

    /// Starts one more node on loopback, which joins through the others, and returns its position.
    pub fn add(&mut self) -> usize {
        self.add_at(NodeSite::default(), Permit::acquire_one())
    }

    fn add_at(&mut self, place: NodeSite, permit: Permit) -> usize {
        let join = self.nodes.iter().map(Node::peer_address).collect();
        let name = format!("node-{}", self.nodes.len() + 1);
        let options = NodeOptions { join, flags: self.flags.clone(), place };
        self.nodes.push(Node::start_with(permit, &name, self.directory.path(), options));
        self.nodes.len() - 1
    }

    /// Waits until every running node is a full member.
    ///
    /// # Panics
    /// If that does not happen.
    pub fn wait_ready(&mut self) {
        for node in self.nodes.iter_mut().filter(|node| node.pid().is_some()) {
            node.wait_ready(READY_LIMIT);
        }
    }

    /// Waits until all nodes run and agree on the placement, and each holds and leads its share.
    ///
    /// # Panics
    /// If that does not happen.
    #[track_caller]
    pub fn wait_balanced(&self) {
        wait_until("the cluster is balanced", BALANCE_LIMIT, || {
            let statuses =
                self.nodes.iter().map(|node| node.status_by_http(&self.password)).collect::<io::Result<Vec<_>>>();
            balance::check(&statuses.map_err(|error| error.to_string())?)
        });
    }

    /// Number of nodes, running or not.
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Client addresses of the running nodes.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.nodes.iter().filter(|node| node.pid().is_some()).map(Node::address).collect()
    }

    /// The slot map, as `node` reports it.
    pub fn slots(&self, node: usize) -> io::Result<Vec<SlotRange>> {
        slot_ranges(&mut self.nodes[node].connect_to_cluster_port()?)
    }

    /// The leaders of the slots, as `node` reports them.
    pub fn leaders(&self, node: usize) -> io::Result<Vec<SlotRange>> {
        leader_ranges(&mut self.nodes[node].connect_to_cluster_port()?)
    }

    /// The node that leads the most slots, as node 0 reports it.
    ///
    /// # Panics
    /// If node 0 does not answer or names an unknown port.
    pub fn foremost_leader(&self) -> usize {
        let ranges = self.leaders(0).expect("the leaders");
        let led = |node: &Node| {
            let leads = |range: &&SlotRange| range.ports.first() == Some(&node.ports().cluster);
            ranges.iter().filter(leads).map(|range| u32::from(range.end - range.start) + 1).sum::<u32>()
        };
        (0..self.nodes.len()).max_by_key(|index| led(&self.nodes[*index])).expect("a node")
    }
}

impl Index<usize> for Cluster {
    type Output = Node;

    fn index(&self, index: usize) -> &Node {
        &self.nodes[index]
    }
}

impl IndexMut<usize> for Cluster {
    fn index_mut(&mut self, index: usize) -> &mut Node {
        &mut self.nodes[index]
    }
}
