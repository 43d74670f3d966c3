//! Replicas of a node are rebuilt on others only after it was away for as long as `repair-after` says, and no partition
//! has fewer replicas for that.

use super::{Event, Invariant, Scene};
use crate::simulation::runtime::current;
use larder_base::ids::NodeNo;
use larder_base::topology::NodeState;
use larder_config::setting;
use larder_metadata::{MetadataCommand, MetadataState};
use std::collections::{BTreeMap, BTreeSet};

/// Clocks may run wrong by up to 5 %, and links are sampled every few milliseconds.
const TOLERANCE_PERCENT: u64 = 90;
/// Nodes check reachability ten times a second, so they may miss a link that is up for less than this.
const LINK_NS_MIN: u64 = 150_000_000;
/// Maximum delay between a node's proposal and the metadata group's decision.
const DECISION_NS_MAX: u64 = 11_000_000_000;

#[derive(Default)]
pub struct Repairs {
    running: BTreeSet<NodeNo>,
    /// Since when a node has a link to another one, in virtual nanoseconds.
    linked_since: BTreeMap<(NodeNo, NodeNo), u64>,
    /// When a node last had a link to another one that it cannot have missed.
    linked: BTreeMap<(NodeNo, NodeNo), u64>,
    /// For each node, the last time that some peer had been without a link to it for long.
    missed: BTreeMap<NodeNo, u64>,
    after_ns: u64,
    /// The target number of replicas of each partition.
    replicas: Vec<usize>,
}

impl Repairs {
    fn targets(&self, state: &MetadataState) -> Result<(), String> {
        let up = state.nodes.values().filter(|node| node.state == NodeState::Up).count();
        let is_thinner = |(record, before): (&larder_metadata::PartitionRecord, &usize)| {
            record.target.len() < state.replicas().min(up).min(*before)
        };
        match state.partitions.iter().zip(&self.replicas).position(is_thinner) {
            Some(partition) => {
                Err(format!("partition {partition} is to lose a replica, though {up} nodes are members"))
            }
            None => Ok(()),
        }
    }
}

impl Invariant for Repairs {
    fn name(&self) -> &'static str {
        "repairs after long absences"
    }

    fn inspect(&mut self, scene: &Scene<'_>) -> Result<(), String> {
        let now_ns = current().now_ns();
        self.running = scene.nodes.iter().map(|node| node.member.me.node).collect();
        for node in scene.nodes {
            for no in self.linked.keys().map(|(_, no)| *no).chain(self.running.iter().copied()).collect::<BTreeSet<_>>()
            {
                let pair = (node.member.me.node, no);
                if !node.member.links.is_connected(no) {
                    self.linked_since.remove(&pair);
                } else if now_ns - *self.linked_since.entry(pair).or_insert(now_ns) >= LINK_NS_MIN {
                    self.linked.insert(pair, now_ns);
                    continue;
                }
                if now_ns - *self.linked.entry(pair).or_insert(now_ns) >= self.after_ns / 100 * TOLERANCE_PERCENT {
                    self.missed.insert(no, now_ns);
                }
            }
        }
        Ok(())
    }

    fn on_event(&mut self, event: &Event<'_>) -> Result<(), String> {
        let Event::Decided { command, response, state } = event else { return Ok(()) };
        self.after_ns = state.shared_number(setting!("repair-after")) * 1_000_000_000;
        let outcome = match (command, response) {
            (MetadataCommand::SetAway { no, away: true, .. }, Ok(_)) => {
                let missed_ns = self.missed.get(no).copied();
                match missed_ns.is_some_and(|at_ns| current().now_ns() - at_ns < DECISION_NS_MAX) {
                    true => Ok(()),
                    false => Err(format!("node {no} counts as away, but no peer has missed it for long")),
                }
            }
            (MetadataCommand::SetTarget { .. }, Ok(_)) => self.targets(state),
            _ => Ok(()),
        };
        self.replicas = state.partitions.iter().map(|record| record.target.len()).collect();
        outcome
    }
}
