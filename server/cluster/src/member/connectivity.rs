//! Detects partial network partitions: two nodes cannot reach each other, but a third one reaches both (Alfatafta et
//! al., "Toward a Generic Fault Tolerance Technique for Partial Network Partitioning", OSDI 2020).
//!
//! Every Raft group then keeps its quorum, but clients of either node cannot use the partitions that the other one
//! leads. Relaying through the third node is not safe: a write that its sender has abandoned might arrive late and out
//! of order. So the leaderships of both nodes move to fully connected nodes, if there are any, until the link recovers.
//!
//! Nodes report their unreachable peers in the clock probe (`clock_skew`).

use super::Member;
use larder_base::ids::NodeNo;
use larder_base::topology::NodeState;
use openraft::AsyncRuntime;
use std::collections::{BTreeMap, BTreeSet};

/// How long a node's report is valid.
const FRESH_NS: u64 = 3_000_000_000;
/// How long two nodes must have failed to reach each other before leaderships move. A crash that others have not
/// noticed yet looks the same for a while.
const UNREACHABLE_NS: u64 = 3_000_000_000;
/// How long the two still count as cut off after they reach each other again, so that an unstable link does not move
/// leaderships each time.
const RECOVERED_NS: u64 = 5_000_000_000;

/// The connectivity between nodes, as they have reported it.
#[derive(Debug, Default)]
pub struct Connectivity {
    /// For each node, this one included: its unreachable peers, and the boot time of the report.
    said: BTreeMap<NodeNo, (BTreeSet<NodeNo>, u64)>,
    /// Pairs of nodes of which one did not reach the other, though a third node reached both: boot times of the first
    /// and the last time that this was seen.
    pairs: BTreeMap<(NodeNo, NodeNo), (u64, u64)>,
    cut_off: BTreeSet<NodeNo>,
}

impl Connectivity {
    /// Records which peers `node` cannot reach at `boot_ns`.
    pub fn record(&mut self, node: NodeNo, unreachable_peers: BTreeSet<NodeNo>, boot_ns: u64) {
        self.said.insert(node, (unreachable_peers, boot_ns));
    }

    /// Evaluates the reports; called once a second.
    pub fn evaluate(&mut self, boot_ns: u64) {
        self.said.retain(|_, (_, at)| boot_ns.saturating_sub(*at) < FRESH_NS);
        for (node, (unreachable_peers, _)) in &self.said {
            for other in unreachable_peers {
                let reaches = |third: &NodeNo, unreachable_peers: &BTreeSet<NodeNo>| {
                    third != node
                        && third != other
                        && !unreachable_peers.contains(other)
                        && !unreachable_peers.contains(node)
                };
                if self.said.iter().any(|(third, (unreachable_peers, _))| reaches(third, unreachable_peers)) {
                    let pair = (*node.min(other), *node.max(other));
                    self.pairs.entry(pair).or_insert((boot_ns, boot_ns)).1 = boot_ns;
                }
            }
        }
        self.pairs.retain(|_, (_, until)| boot_ns.saturating_sub(*until) < RECOVERED_NS);
        let long = self.pairs.iter().filter(|(_, (since, until))| until - since >= UNREACHABLE_NS);
        self.cut_off = long.flat_map(|((one, other), _)| [*one, *other]).collect();
    }

    /// The nodes that do not reach another node which a third one reaches.
    pub fn cut_off(&self) -> &BTreeSet<NodeNo> {
        &self.cut_off
    }
}

impl<RT: AsyncRuntime> Member<RT> {
    /// The members that this node cannot reach.
    pub(crate) fn unreachable_peers(&self) -> BTreeSet<NodeNo> {
        let state = self.metadata.state();
        let members = state.nodes.values().filter(|one| matches!(one.state, NodeState::Up | NodeState::Draining));
        members.map(|record| record.no).filter(|no| *no != self.me.node && !self.is_responsive(*no)).collect()
    }

    /// The nodes on either side of a partial partition: they do not reach another node that a third one reaches.
    pub(crate) fn update_cut_off(&self) -> BTreeSet<NodeNo> {
        let (unreachable_peers, boot_ns) = (self.unreachable_peers(), (self.env.boot_ns)());
        let mut reach = self.reach.lock();
        let before = reach.cut_off().contains(&self.me.node);
        reach.record(self.me.node, unreachable_peers, boot_ns);
        reach.evaluate(boot_ns);
        let cut_off = reach.cut_off().clone();
        drop(reach);
        match (before, cut_off.contains(&self.me.node)) {
            (false, true) => {
                let unreachable: Vec<String> = self.unreachable_peers().into_iter().map(|no| self.label(no)).collect();
                tracing::warn!(
                    unreachable = unreachable.join(", "),
                    "partial network partition: others reach a node that this one does not; leaderships move to \
                     fully connected nodes"
                );
            }
            (true, false) => tracing::info!("the partial network partition has healed"),
            _ => {}
        }
        cut_off
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND_NS: u64 = 1_000_000_000;

    fn nos(all: &[u32]) -> BTreeSet<NodeNo> {
        all.iter().map(|no| NodeNo(*no)).collect()
    }

    /// Three nodes repeat the same reports for some seconds.
    fn say(reach: &mut Connectivity, seconds: std::ops::RangeInclusive<u64>, said: &[(u32, &[u32])]) {
        for second in seconds {
            for (node, unreachable_peers) in said {
                reach.record(NodeNo(*node), nos(unreachable_peers), second * SECOND_NS);
            }
            reach.evaluate(second * SECOND_NS);
        }
    }

    #[test]
    fn two_that_a_third_one_reaches_are_cut_off_and_for_a_while_after() {
        let mut reach = Connectivity::default();
        say(&mut reach, 10..=12, &[(1, &[2]), (3, &[])]);
        assert_eq!(*reach.cut_off(), nos(&[]), "too soon");
        say(&mut reach, 13..=13, &[(1, &[2]), (3, &[])]);
        assert_eq!(*reach.cut_off(), nos(&[1, 2]));
        say(&mut reach, 14..=17, &[(1, &[]), (3, &[])]);
        assert_eq!(*reach.cut_off(), nos(&[1, 2]));
        say(&mut reach, 18..=18, &[(1, &[]), (3, &[])]);
        assert_eq!(*reach.cut_off(), nos(&[]));
    }

    #[test]
    fn a_fully_unreachable_node_is_no_partial_partition() {
        let mut reach = Connectivity::default();
        say(&mut reach, 10..=20, &[(1, &[2]), (3, &[2])]);
        assert_eq!(*reach.cut_off(), nos(&[]));
    }

    #[test]
    fn reports_of_other_nodes_count_and_expire() {
        let mut reach = Connectivity::default();
        say(&mut reach, 10..=14, &[(1, &[]), (2, &[3]), (3, &[2])]);
        assert_eq!(*reach.cut_off(), nos(&[2, 3]));
        // Node 2 reports nothing any more. Its last report has expired, and the other two do not say that one of them
        // reaches it.
        say(&mut reach, 15..=30, &[(1, &[2]), (3, &[2])]);
        assert_eq!(*reach.cut_off(), nos(&[]));
    }

    #[test]
    fn a_third_node_must_reach_both() {
        let mut reach = Connectivity::default();
        say(&mut reach, 10..=14, &[(1, &[2, 3]), (3, &[1, 2]), (4, &[1, 2])]);
        assert_eq!(*reach.cut_off(), nos(&[]), "no other node reaches two, and four does not reach one");
        say(&mut reach, 15..=20, &[(1, &[2, 3]), (3, &[1, 2]), (4, &[2])]);
        assert_eq!(*reach.cut_off(), nos(&[1, 3]));
    }
}
