//! Replica placement: a pure function of the nodes and the current placement.
//!
//! ```text
//! weights, zones --> quota: the fair share of each node (bounded loads)
//! previous       --> flow:  replicas that stay, the most that the shares allow
//! ring           --> flow:  where new replicas go first; paths repair what the ring cannot reach
//! ```
//!
//! This is consistent hashing with bounded loads (Mirrokni, Thorup, Zadimoghaddam 2018), adapted to the few partitions
//! of a cluster (decision 0002). The bound is the fair share rounded up: with 12 partitions a ring alone gives one node
//! twice the replicas of another, and a slack of ten percent is less than one replica. On a bare ring so tight a bound
//! would often move replicas. So the replicas of `previous` stay wherever the shares allow, and a minimum-cost flow
//! makes this exact: no placement within the bounds moves fewer replicas.
//!
//! Every argument is compared and sorted by value and the hashes are fixed, so all nodes compute the same answer.

mod flow;
pub mod layout;
mod leaders;
#[cfg(test)]
mod properties;
mod quota;
mod ring;
pub(crate) mod shards;
mod sizes;

use flow::Flow;
use larder_base::ids::NodeNo;
use quota::Quotas;
use ring::Ring;
use std::collections::{BTreeMap, BTreeSet};

pub use leaders::leaders;
pub use sizes::Sizes;

/// What placement needs to know of a node that may hold replicas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlacementNode {
    pub no: NodeNo,
    /// Its share of the data, in any unit that is common to all nodes (bytes of memory); 0 counts as 1.
    pub weight: u64,
    /// Replicas of a partition go to distinct zones as long as there are enough. A node without a zone counts as a zone
    /// of its own.
    pub zone: Option<String>,
}

/// Returns the nodes that hold the replicas of each partition. Within a partition, replicas that stay come first, in
/// their old order.
///
/// - A partition has `replicas` replicas, or one on each node if there are fewer nodes.
/// - Replicas of a partition are on distinct nodes, and no zone holds more of them than necessary.
/// - Each node holds its fair share of all replicas, rounded down or up. Shares are proportional to weight. But no node
///   can hold two replicas of one partition, and no zone more than its limit, so the excess of a heavy node goes to the
///   others.
/// - Among all such placements this one moves the fewest replicas from `previous`. If a node joins, the replicas that
///   it gets move; if one leaves, those that it held. In rare cases one more replica must make way for another. If
///   weights or zones differ, rounding may add one replica for each other node.
/// - `previous` may be empty or of another length: partitions without a row are new.
pub fn place(nodes: &[PlacementNode], partitions: u16, replicas: usize, previous: &[Vec<NodeNo>]) -> Vec<Vec<NodeNo>> {
    place_around(nodes, partitions, replicas, previous, &[])
}

/// Like [`place`]. Among the placements with the fewest moves, this one has the most replicas on the `homes` of their
/// partitions, so that slots need not move between the nodes that stay.
fn place_around(
    nodes: &[PlacementNode],
    partitions: u16,
    replicas: usize,
    previous: &[Vec<NodeNo>],
    homes: &[Option<NodeNo>],
) -> Vec<Vec<NodeNo>> {
    let nodes = Nodes::new(nodes);
    let partition_count = usize::from(partitions);
    let replica_count = replicas.min(nodes.list.len());
    if replica_count == 0 {
        return vec![Vec::new(); partition_count];
    }
    let previous: Vec<Vec<usize>> =
        (0..partition_count).map(|p| previous.get(p).map_or_else(Vec::new, |row| nodes.indices(row))).collect();
    let ring = Ring::new(&nodes);
    let home = |p: usize| nodes.indices(homes.get(p)?.as_slice()).pop();
    let homes: Vec<Option<usize>> = (0..partition_count).map(home).collect();
    let mut problem = Problem::new(&nodes, replica_count, &previous, &homes);
    problem.keep(&previous, &homes);
    problem.fill_along_ring(&ring);
    problem.flow.augment(i64::MAX);
    problem.answer(&nodes, &ring, &previous)
}

/// The nodes in order of their numbers, each once, with their zones numbered.
struct Nodes {
    list: Vec<PlacementNode>,
    zone_of: Vec<usize>,
    zone_sizes: Vec<usize>,
}

impl Nodes {
    fn new(nodes: &[PlacementNode]) -> Self {
        let by_no: BTreeMap<NodeNo, &PlacementNode> = nodes.iter().map(|node| (node.no, node)).collect();
        let list: Vec<PlacementNode> = by_no.into_values().cloned().collect();
        // The first part of the key keeps named zones and single nodes distinct.
        let key = |node: &PlacementNode| match &node.zone {
            Some(zone) => (zone.clone(), NodeNo(0)),
            None => (String::new(), node.no),
        };
        let keys: Vec<_> = list.iter().map(|node| (node.zone.is_none(), key(node))).collect();
        let mut order: Vec<_> = keys.clone();
        order.sort();
        order.dedup();
        let zone_of: Vec<usize> = keys.iter().map(|key| order.binary_search(key).unwrap_or(0)).collect();
        let mut zone_sizes = vec![0; order.len()];
        zone_of.iter().for_each(|&zone| zone_sizes[zone] += 1);
        Self { list, zone_of, zone_sizes }
    }

    fn members(&self, zone: usize) -> impl Iterator<Item = usize> {
        (0..self.list.len()).filter(move |&node| self.zone_of[node] == zone)
    }

    fn weight(&self, node: usize) -> u64 {
        self.list[node].weight.max(1)
    }

    /// The positions of those nodes of `row` that still exist, each once.
    fn indices(&self, row: &[NodeNo]) -> Vec<usize> {
        let mut seen = BTreeSet::new();
        row.iter()
            .filter_map(|no| self.list.binary_search_by_key(no, |node| node.no).ok())
            .filter(|&node| seen.insert(node))
            .collect()
    }
}

/// Placement as a flow problem: each replica is a unit of flow. It costs [`MOVED`] on a node that does not hold the
/// partition now, and [`AWAY`] more on one that is not its home.
///
/// ```text
/// source -> partition -> (partition, zone) -> node -> sink          the node's share rounded down
///                                             node -> zone -> sink  the rest of the zone's share rounded down
///                                                     zone -> spare -> sink
/// ```
///
/// The edges into the sink have room for all replicas and no more, so a full flow fills each of them: every node gets
/// at least its share rounded down, and at most one replica more. The nodes that get one more are those where this
/// saves a move.
struct Problem {
    flow: Flow,
    replica_count: usize,
    /// The edge from the source, by partition.
    from_source: Vec<usize>,
    /// The edges from the partition to the node, by partition and node.
    to_node: Vec<Vec<[usize; 2]>>,
    /// The paths to the sink, by node. The first one that has room is used.
    to_sink: Vec<[Vec<usize>; 3]>,
}

const SOURCE: usize = 0;
const SINK: usize = 1;
const SPARE: usize = 2;
const AWAY: i64 = 1;
/// Outweighs any number of replicas that leave their homes.
const MOVED: i64 = 1 << 24;

impl Problem {
    fn new(nodes: &Nodes, replica_count: usize, previous: &[Vec<usize>], homes: &[Option<usize>]) -> Self {
        let zone_count = nodes.zone_sizes.len();
        let node_count = nodes.list.len();
        let zone_replicas_max = quota::zone_replicas_max(&nodes.zone_sizes, replica_count);
        let quotas = Quotas::new(nodes, previous.len(), replica_count, &zone_replicas_max);
        let zone_at = |zone: usize| SPARE + 1 + zone;
        let node_at = |node: usize| zone_at(zone_count) + node;
        let partition_at = |p: usize| node_at(node_count) + p * (1 + zone_count);
        let mut flow = Flow::new(partition_at(previous.len()));

        let wholes: u32 = quotas.zones.iter().map(|fair_quota| fair_quota.whole()).sum();
        let spare = flow.edge(SPARE, SINK, (previous.len() * replica_count) as u32 - wholes, 0);
        let mut zone_ways = Vec::with_capacity(zone_count);
        for (zone, fair_quota) in quotas.zones.iter().enumerate() {
            let of_members: u32 = nodes.members(zone).map(|node| quotas.nodes[node].whole()).sum();
            let rest = flow.edge(zone_at(zone), SINK, fair_quota.whole() - of_members, 0);
            let rounded_up = flow.edge(zone_at(zone), SPARE, u32::from(fair_quota.has_fraction()), 0);
            zone_ways.push((rest, rounded_up));
        }
        let mut to_sink = Vec::with_capacity(node_count);
        for (node, fair_quota) in quotas.nodes.iter().enumerate() {
            let zone = nodes.zone_of[node];
            let whole = flow.edge(node_at(node), SINK, fair_quota.whole(), 0);
            let rounded_up = flow.edge(node_at(node), zone_at(zone), u32::from(fair_quota.has_fraction()), 0);
            let (zone_rest, zone_rounded_up) = zone_ways[zone];
            to_sink.push([vec![whole], vec![rounded_up, zone_rest], vec![rounded_up, zone_rounded_up, spare]]);
        }
        let mut from_source = Vec::with_capacity(previous.len());
        let mut to_node = Vec::with_capacity(previous.len());
        for (p, held) in previous.iter().enumerate() {
            let at = partition_at(p);
            from_source.push(flow.edge(SOURCE, at, replica_count as u32, 0));
            let to_zone: Vec<usize> =
                (0..zone_count).map(|zone| flow.edge(at, at + 1 + zone, zone_replicas_max[zone] as u32, 0)).collect();
            let edges_to = |node: usize| {
                let zone = nodes.zone_of[node];
                let cost = if held.contains(&node) { 0 } else { MOVED } + AWAY * i64::from(homes[p] != Some(node));
                [to_zone[zone], flow.edge(at + 1 + zone, node_at(node), 1, cost)]
            };
            to_node.push((0..node_count).map(edges_to).collect());
        }
        Self { flow, replica_count, from_source, to_node, to_sink }
    }

    /// Puts a replica of `p` on `node` if there is room.
    fn put(&mut self, p: usize, node: usize) -> bool {
        let [to_zone, to_node] = self.to_node[p][node];
        self.to_sink[node].iter().any(|way| {
            let path: Vec<usize> =
                [self.from_source[p], to_zone, to_node].into_iter().chain(way.iter().copied()).collect();
            self.flow.push(&path)
        })
    }

    /// Keeps as many replicas where they are as the shares allow.
    fn keep(&mut self, previous: &[Vec<usize>], homes: &[Option<usize>]) {
        for (p, (home, held)) in homes.iter().zip(previous).enumerate() {
            if let Some(home) = home.filter(|home| held.contains(home)) {
                self.put(p, home);
            }
        }
        self.flow.augment(0);
        for (p, held) in previous.iter().enumerate() {
            for &node in held {
                self.put(p, node);
            }
        }
        // A node that must give up replicas may have kept the wrong ones. This reroutes them until as many as possible
        // stay, and then puts missing ones on their homes.
        self.flow.augment(MOVED);
    }

    /// Puts each partition's missing replicas on the first nodes after its place on the ring that have room. Such a
    /// path costs [`MOVED`] and [`AWAY`], and after `keep` none costs less, so the flow stays one of the least cost.
    fn fill_along_ring(&mut self, ring: &Ring) {
        for p in 0..self.to_node.len() {
            let mut missing = self.replica_count - self.flow.used(self.from_source[p]) as usize;
            for node in ring.walk(p) {
                if missing == 0 {
                    break;
                }
                missing -= usize::from(self.put(p, node));
            }
        }
    }

    fn answer(&self, nodes: &Nodes, ring: &Ring, previous: &[Vec<usize>]) -> Vec<Vec<NodeNo>> {
        let holds = |p: usize, node: usize| self.flow.used(self.to_node[p][node][1]) == 1;
        (0..self.to_node.len())
            .map(|p| {
                let kept = previous[p].iter().copied();
                let new = ring.walk(p).filter(|node| !previous[p].contains(node));
                kept.chain(new).filter(|&node| holds(p, node)).map(|node| nodes.list[node].no).collect()
            })
            .collect()
    }
}
