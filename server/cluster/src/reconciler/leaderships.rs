//! Leader balancing: returns each leadership to the node that cluster clients see as its master. Those whose master
//! cannot lead are distributed evenly over the others.
//!
//! A leader that must not lead is replaced at once. Balancing is less urgent, and each transfer briefly interrupts a
//! partition, so it waits until leaders have been stable for a while. On a machine too busy to send heartbeats in time,
//! leaders change every few seconds, and moving them back each time would only add to the churn.
//!
//! A node that has returned from a crash gets leaderships after a delay. Clients back off before they reconnect to it,
//! and would fail a second time if they were redirected there at once.

use super::{ReconcilerNode, is_here, known};
use crate::placement::Sizes;
use crate::replicas::orders::{Order, OrderKind};
use larder_base::ids::{Incarnation, NodeNo, PartitionId, ReplicaId};
use larder_base::planted::{Bug, planted};
use larder_metadata::{MetadataError, MetadataState};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// How long leaders must have been stable before leaderships are balanced.
const CALM_NS_MIN: u64 = 2_000_000_000;
/// Upper bound of that wait, which doubles each time an election follows a transfer.
const CALM_NS_MAX: u64 = 16_000_000_000;
/// After this time without an election, the wait is reset.
const FORGOTTEN_NS: u64 = 60_000_000_000;

/// How long a node that has returned from a crash leads nothing, if another node can lead.
const RETURNED_NS: u64 = 6_000_000_000;

/// The recent history of leaders. Every node tracks it, so that the next metadata leader has it.
#[derive(Debug, Default)]
pub(crate) struct Leaderships {
    /// The last known leader and term of each partition.
    last_leaders: Vec<Option<(NodeNo, u32)>>,
    /// Boot time of the last unplanned election, if any.
    elected_ns: Option<u64>,
    /// How long leaders must be stable after that election.
    calm_ns: u64,
    /// The last ordered transfer whose new leader has not announced itself yet.
    ordered: Option<(usize, NodeNo)>,
    /// Whether a leadership was transferred since the last unplanned election.
    has_moved: bool,
    /// The latest incarnation of each node, with its start time if it followed a crash.
    starts: BTreeMap<NodeNo, (Incarnation, Option<u64>)>,
    /// The last situation in which no leadership had to move.
    balanced: Option<Situation>,
}

/// All that the choice of leaders depends on.
#[derive(Debug, PartialEq)]
struct Situation {
    sizes: Sizes,
    weights: BTreeMap<NodeNo, u64>,
    candidates: Vec<Vec<NodeNo>>,
    now: Vec<Option<NodeNo>>,
}

impl Leaderships {
    /// Records the current leaders.
    pub(crate) fn observe<N: ReconcilerNode>(&mut self, node: &N, state: &MetadataState) {
        // Replica moves change leaders, too; those are not unplanned elections.
        let is_changing = !node.work().lock().is_empty();
        self.last_leaders.resize(state.partitions.len(), None);
        for (index, last_leader) in self.last_leaders.iter_mut().enumerate() {
            let partition = PartitionId(index as u16);
            let Some(leader) = node.leader_of(partition) else { continue };
            let now = Some((leader, node.term_of(partition)));
            let before = std::mem::replace(last_leader, now);
            if before == now || before.is_none() {
                continue;
            }
            if self.ordered == Some((index, leader)) {
                self.ordered = None;
            } else if !is_changing {
                self.calm_ns = match self.has_moved {
                    true => (2 * self.calm_ns).clamp(CALM_NS_MIN, CALM_NS_MAX),
                    // Several partitions lose their leaders together.
                    false => self.calm_ns.max(CALM_NS_MIN),
                };
                (self.elected_ns, self.has_moved) = (Some(node.boot_ns()), false);
            }
        }
        if self.has_been_calm_for(FORGOTTEN_NS, node.boot_ns()) {
            (self.elected_ns, self.calm_ns) = (None, 0);
        }
        for record in state.nodes.values() {
            let start = self.starts.entry(record.no).or_insert((record.incarnation, None));
            if start.0 != record.incarnation {
                // After a clean shutdown the node's clients have reconnected to other nodes at once.
                let was_lost = state.stop_permit.is_none_or(|permit| permit.node != record.no);
                *start = (record.incarnation, was_lost.then(|| node.boot_ns()));
            }
        }
    }

    /// Whether a node has only just returned from a crash.
    fn has_just_returned(&self, no: NodeNo, boot_ns: u64) -> bool {
        let returned_ns = self.starts.get(&no).and_then(|(_, returned_ns)| *returned_ns);
        returned_ns.is_some_and(|returned_ns| boot_ns.saturating_sub(returned_ns) < RETURNED_NS)
    }

    fn has_been_calm_for(&self, time_ns: u64, boot_ns: u64) -> bool {
        self.elected_ns.is_none_or(|elected_ns| boot_ns.saturating_sub(elected_ns) >= time_ns)
    }

    /// Moves one leadership, if any should move and no membership change is in progress.
    pub(crate) async fn balance<N: ReconcilerNode>(
        &mut self,
        node: &Arc<N>,
        state: &MetadataState,
    ) -> Result<(), MetadataError> {
        if !node.work().lock().is_empty() || state.stop_permit.is_some() || state.nodes.len() < 2 {
            return Ok(());
        }
        let fit = fit_to_lead(node, state);
        let now: Vec<Option<NodeNo>> =
            (0..state.partitions.len() as u16).map(|index| node.leader_of(PartitionId(index))).collect();
        if now.iter().any(Option::is_none) {
            return Ok(());
        }
        let weights = state.nodes.values().map(|node| (node.no, node.weight)).collect();
        let situation = Situation { sizes: Sizes::of(state), weights, candidates: prefer_masters(state, &fit), now };
        if self.balanced.as_ref() == Some(&situation) {
            return Ok(());
        }
        let Situation { sizes, weights, candidates, now } = &situation;
        let wanted = sizes.leaders(candidates, now, &|no| weights.get(&no).copied().unwrap_or(1));
        if wanted == *now {
            self.balanced = Some(situation);
            return Ok(());
        }
        let boot_ns = node.boot_ns();
        let is_calm = self.has_been_calm_for(self.calm_ns, boot_ns);
        let is_early = |from, to| self.has_just_returned(to, boot_ns) && !self.has_just_returned(from, boot_ns);
        // One transfer per pass: the next pass shows whether it worked. An unreachable leader cannot take orders.
        let next = (0..now.len()).find_map(|index| {
            let (from, to) = (now[index]?, wanted[index]?);
            let is_due = is_calm && !is_early(from, to) || !fit[index].contains(&from);
            // An avoided node hands over by itself, and two transfers at once could split the votes.
            let hands_over = node.is_avoided(from) && !node.is_avoided(to);
            (from != to && is_due && !hands_over && is_here(&**node, from)).then_some((index, from, to))
        });
        let Some((index, from, to)) = next else { return Ok(()) };
        let (record, partition) = (&state.partitions[index], PartitionId(index as u16));
        let Some(to) = record.voters.iter().find(|replica| replica.node == to).copied() else { return Ok(()) };
        let metadata_term = node.confirm_leadership().await?;
        let term = known(node.term_of(partition));
        tracing::info!(%partition, term, %from, to = %to.node, "moving leadership");
        (self.ordered, self.has_moved) = (Some((index, to.node)), true);
        let kind = OrderKind::Transfer { to };
        node.send_order(from, Order { partition, generation: record.generation, metadata_term, kind }).await;
        Ok(())
    }
}

/// For each partition, the nodes that may lead it. If any of them is fully connected, only those qualify, and of
/// them those that are not avoided.
fn fit_to_lead<N: ReconcilerNode>(node: &Arc<N>, state: &MetadataState) -> Vec<Vec<NodeNo>> {
    let unfit: BTreeSet<NodeNo> = state.nodes.keys().copied().filter(|no| node.must_not_lead(*no)).collect();
    let fit = |record| {
        let usable = |replica: &&ReplicaId| {
            is_here(&**node, replica.node) && !state.is_dead(record, **replica) && !unfit.contains(&replica.node)
        };
        let usable: Vec<NodeNo> = record.voters.iter().filter(usable).map(|replica| replica.node).collect();
        let prefer = |all: Vec<NodeNo>, is_worse: &dyn Fn(NodeNo) -> bool| {
            let better: Vec<NodeNo> = all.iter().copied().filter(|no| !is_worse(*no)).collect();
            if better.is_empty() { all } else { better }
        };
        prefer(prefer(usable, &|no| node.is_cut_off(no)), &|no| node.is_avoided(no))
    };
    state.partitions.iter().map(fit).collect()
}

/// For each partition the master of its slots, if that is one node among the `fit` nodes, and otherwise all of those.
fn prefer_masters(state: &MetadataState, fit: &[Vec<NodeNo>]) -> Vec<Vec<NodeNo>> {
    let slots = state.planned_slots();
    // The parts of a split by load share a master, and would gain no other node's CPU.
    let splits = state.plan.iter().flat_map(|plan| &plan.load_splits).filter(|_| state.shards.ranges.is_some());
    let split_off = BTreeSet::from_iter(splits.map(|(id, other)| id.max(other).0));
    let candidates = |(id, fit): (u16, &Vec<NodeNo>)| match state.shards.sole_master(PartitionId(id), &slots) {
        _ if split_off.contains(&id) => fit.clone(),
        Some(master) if fit.contains(&master.node) && !planted(Bug::LeadersStayAway) => vec![master.node],
        _ => fit.clone(),
    };
    (0..).zip(fit).map(candidates).collect()
}
