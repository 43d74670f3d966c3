//! A cluster of several node processes.

use super::node::{Node, NodeOptions, NodeSite};
use super::topology::{SlotRange, leader_ranges, slot_ranges};
use super::wait::wait_until;
use larder_protocol::SLOTS;
use parking_lot::{Condvar, Mutex};
use std::io;
use std::net::SocketAddr;
use std::ops::{Index, IndexMut};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tempfile::TempDir;

/// The longest wait for a node to become a full member.
pub(super) const READY_LIMIT: Duration = Duration::from_secs(60);

/// Nodes whose directories are in one temporary directory.
pub struct Cluster {
    nodes: Vec<Node>,
    flags: Vec<String>,
    // Declared after the nodes, so that it is dropped after them.
    directory: TempDir,
    _turn: Turn,
}

/// The flag for a test that fills memory with filler values, which would compress to almost nothing.
pub const NO_COMPRESSION: &str = "--compression=no";
/// The flag for a test that needs leaders on all nodes after many writes, for which a small cluster merges its keys.
pub const NO_MERGES_BY_LOAD: &str = "--split-after=0";

/// Number of clusters running in this process.
static AT_WORK: Mutex<usize> = Mutex::new(0);
static CHANGED: Condvar = Condvar::new();
/// See [`Cluster::allow_two_at_once`].
static ALLOWS_TWO: AtomicBool = AtomicBool::new(false);

/// A permit to run a cluster. Test machines have few cores, and a node that gets no CPU time looks dead to the others.
/// So clusters run one after another, but in `tests/nodes`, where they mostly wait, two at a time.
struct Turn;

impl Turn {
    fn wait() -> Self {
        let program = std::env::args().next().unwrap_or_default();
        let name = Path::new(&program).file_name().unwrap_or_default().to_string_lossy();
        let most = if name.starts_with("nodes-") || ALLOWS_TWO.load(Relaxed) { 2 } else { 1 };
        let mut at_work = AT_WORK.lock();
        while *at_work >= most {
            CHANGED.wait(&mut at_work);
        }
        *at_work += 1;
        Self
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        *AT_WORK.lock() -= 1;
        CHANGED.notify_one();
    }
}

impl Cluster {
    /// For benchmarks that compare two clusters: the second starts without waiting for the end of the first.
    pub fn allow_two_at_once() {
        ALLOWS_TWO.store(true, Relaxed);
    }

    /// Starts `count` nodes on loopback, each with `flags`, and waits until all are full members.
    ///
    /// # Panics
    /// If that does not happen.
    pub fn start(count: usize, flags: &[&str]) -> Self {
        Self::start_at(vec![NodeSite::default(); count], flags)
    }

    /// Starts a node at each place, each with `flags`, and waits until all are full members.
    ///
    /// # Panics
    /// If that does not happen.
    pub fn start_at(places: Vec<NodeSite>, flags: &[&str]) -> Self {
        let flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
        let turn = Turn::wait();
        let directory = tempfile::tempdir().expect("a temporary directory");
        let mut cluster = Self { nodes: Vec::new(), flags, directory, _turn: turn };
        for place in places {
            cluster.add_at(place);
        }
        cluster.wait_ready();
        cluster
    }

    /// Starts one more node on loopback, which joins through the others, and returns its position.
    pub fn add(&mut self) -> usize {
        self.add_at(NodeSite::default())
    }

    fn add_at(&mut self, place: NodeSite) -> usize {
        let join = self.nodes.iter().map(Node::peer_address).collect();
        let name = format!("node-{}", self.nodes.len() + 1);
        let options = NodeOptions { join, flags: self.flags.clone(), place };
        self.nodes.push(Node::start(&name, self.directory.path(), options));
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

    /// Waits until all nodes run, agree on the leaders, and each leads its share of the slots.
    ///
    /// # Panics
    /// If that does not happen.
    pub fn wait_even(&self) {
        let led = |ranges: &[SlotRange], port: u16| -> usize {
            let led = ranges.iter().filter(|range| range.ports.first() == Some(&port));
            led.map(|range| usize::from(range.end - range.start) + 1).sum()
        };
        wait_until("leaders are spread", READY_LIMIT, || {
            let all = (0..self.len()).map(|node| self.slots(node)).collect::<io::Result<Vec<_>>>();
            let all = all.map_err(|error| error.to_string())?;
            let leaders = |ranges: &[SlotRange]| -> Vec<_> {
                ranges.iter().map(|range| (range.start, range.ports.first().copied())).collect()
            };
            let agreed = all.iter().all(|ranges| leaders(ranges) == leaders(&all[0]));
            // With three nodes, each must lead more than a quarter of the slots.
            let least = self.nodes.iter().map(|node| led(&all[0], node.ports().cluster)).min().unwrap_or(0);
            if agreed && least > usize::from(SLOTS) / (self.len() + 1) { Ok(()) } else { Err(format!("{all:?}")) }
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
        slot_ranges(&mut self.nodes[node].connect()?)
    }

    /// The leaders of the slots, as `node` reports them.
    pub fn leaders(&self, node: usize) -> io::Result<Vec<SlotRange>> {
        leader_ranges(&mut self.nodes[node].connect()?)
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
