//! Placement of partitions of different sizes, as they are after splits.
//!
//! Keys are distributed evenly over slots, so the size of a partition is its number of slots. The partitions of
//! affinity groups are placed separately, by count, so that they get different nodes and leaders.

use super::flow::Flow;
use super::quota::{self, Quotas};
use super::ring::Ring;
use super::{Nodes, PlacementNode, SINK, SOURCE, leaders, place_around};
use larder_base::ids::{NodeNo, PartitionId};
use larder_base::layout::SlotMap;
use larder_metadata::MetadataState;
use std::collections::{BTreeMap, BTreeSet};

/// A node's load in relation to its fair share is counted in thousandths.
const FAIR: i64 = 1000;
/// Replicas move only from or to a node whose load is further off than this.
const TOLERANCE: i64 = 180;
/// The size of a partition that has no keys. It gets no replica moved for balance.
const EMPTY: i64 = 1;

#[derive(Debug, PartialEq)]
pub struct Sizes {
    /// The size of each partition under the planned layout; `None` for those of affinity groups.
    all: Vec<Option<i64>>,
    load_splits: Vec<(PartitionId, PartitionId)>,
    homes: Vec<Option<NodeNo>>,
}

impl Sizes {
    pub fn of(state: &MetadataState) -> Self {
        let size = |id: PartitionId| match &state.plan {
            None => Some(EMPTY),
            Some(plan) if id.0 > 0 && plan.layout.has_rule_for(id) => None,
            Some(plan) => Some(size_of(&plan.layout.slots, id, state.base_ranges())),
        };
        let load_splits = state.plan.iter().flat_map(|plan| &plan.load_splits).copied().collect();
        let (slots, ids) = (state.planned_slots(), || (0..state.partitions.len() as u16).map(PartitionId));
        let homes = ids().map(|id| state.shards.homes.get(state.shards.range_of(id, &slots)?).copied()).collect();
        Self { all: ids().map(size).collect(), load_splits, homes }
    }

    /// The sizes of shown ranges.
    pub(super) fn of_ranges(ranges: &SlotMap) -> Self {
        let all = (0..ranges.count() as u16).map(|number| Some(size_of(ranges, PartitionId(number), ranges.initial)));
        Self { all: all.collect(), load_splits: Vec::new(), homes: Vec::new() }
    }

    /// Calls `solve` for the partitions of groups and for the others, and joins the results. It gets their numbers and,
    /// unless they are all alike, their sizes.
    fn by_kind<T: Clone + Default>(&self, solve: impl Fn(&[usize], Option<&[i64]>) -> Vec<T>) -> Vec<T> {
        let (sized, of_groups): (Vec<usize>, Vec<usize>) = (0..self.all.len()).partition(|at| self.all[*at].is_some());
        let sizes: Vec<i64> = self.all.iter().flatten().copied().collect();
        let (mut all, differ) = (vec![T::default(); self.all.len()], sizes.iter().any(|size| *size != sizes[0]));
        for (numbers, sizes) in [(sized, differ.then_some(&sizes[..])), (of_groups, None)] {
            if !numbers.is_empty() {
                numbers.iter().zip(solve(&numbers, sizes)).for_each(|(at, result)| all[*at] = result);
            }
        }
        all
    }

    /// Like [`place`](super::place), but a node's share is one of sizes.
    pub fn place(&self, nodes: &[PlacementNode], replicas: usize, previous: &[Vec<NodeNo>]) -> Vec<Vec<NodeNo>> {
        self.by_kind(|numbers, sizes| match sizes {
            None => place_around(
                nodes,
                numbers.len() as u16,
                replicas,
                &pick(previous, numbers),
                &pick(&self.homes, numbers),
            ),
            Some(sizes) => Balance::solve(&Nodes::new(nodes), sizes, replicas, &pick(previous, numbers)),
        })
    }

    /// Like [`leaders`], but a node's share is one of sizes. The parts of a split by load get different leaders.
    pub fn leaders(
        &self,
        placement: &[Vec<NodeNo>],
        previous: &[Option<NodeNo>],
        weight: &dyn Fn(NodeNo) -> u64,
    ) -> Vec<Option<NodeNo>> {
        let mut placement = placement.to_vec();
        let mut led: BTreeMap<NodeNo, usize> = BTreeMap::new();
        for p in BTreeSet::from_iter(self.load_splits.iter().flat_map(|(id, other)| [id.index(), other.index()])) {
            let partners = self.load_splits.iter().filter(|(id, other)| id.max(other).index() == p);
            let taken: Vec<NodeNo> =
                partners.filter_map(|(id, other)| placement[id.min(other).index()].first().copied()).collect();
            let rank = |no: &NodeNo| (taken.contains(no), led.get(no).copied(), previous.get(p) != Some(&Some(*no)));
            placement[p] = placement[p].iter().copied().min_by_key(rank).into_iter().collect();
            placement[p].iter().for_each(|no| *led.entry(*no).or_default() += 1);
        }
        let placement = &placement;
        self.by_kind(|numbers, sizes| match sizes {
            None => leaders(&pick(placement, numbers), &pick(previous, numbers)),
            Some(sizes) => leaders_by_size(sizes, &pick(placement, numbers), pick(previous, numbers), weight),
        })
    }
}

/// Most ranges are halves of halves of the `base` ones. Rounding to a power of two makes those of one depth equal.
fn size_of(slots: &SlotMap, id: PartitionId, base: u16) -> i64 {
    let Some(range) = slots.range_of(id) else { return EMPTY };
    let size = range.len() * usize::from(base);
    match (size * 3 / 4).next_power_of_two() {
        power if power.abs_diff(size) <= base.into() => power as i64,
        _ => size as i64,
    }
}

fn pick<T: Clone + Default>(all: &[T], numbers: &[usize]) -> Vec<T> {
    numbers.iter().map(|at| all.get(*at).cloned().unwrap_or_default()).collect()
}

/// A local search for the placement with the least sum of squared loads.
struct Balance<'a> {
    nodes: &'a Nodes,
    sizes: &'a [i64],
    zone_replicas_max: Vec<usize>,
    shares: Vec<i64>,
    loads: Vec<i64>,
    rows: Vec<Vec<usize>>,
}

impl<'a> Balance<'a> {
    fn solve(nodes: &'a Nodes, sizes: &'a [i64], replicas: usize, previous: &[Vec<NodeNo>]) -> Vec<Vec<NodeNo>> {
        let replicas = replicas.min(nodes.list.len());
        let zone_replicas_max = quota::zone_replicas_max(&nodes.zone_sizes, replicas);
        let quotas = Quotas::new(nodes, sizes.iter().sum::<i64>() as usize, replicas, &zone_replicas_max);
        let shares = quotas.nodes.iter().map(|quota| i64::from(quota.whole()).max(1)).collect();
        let (loads, rows) = (vec![0; nodes.list.len()], vec![Vec::new(); sizes.len()]);
        let mut this = Self { nodes, sizes, zone_replicas_max, shares, loads, rows };
        for (p, row) in previous.iter().enumerate() {
            for node in nodes.indices(row) {
                if this.rows[p].len() < replicas && this.may_hold(p, node, None) {
                    this.add(p, node);
                }
            }
        }
        let mut ring = None;
        for (p, size) in sizes.iter().enumerate() {
            for _ in this.rows[p].len()..replicas {
                let free =
                    ring.get_or_insert_with(|| Ring::new(nodes)).walk(p).filter(|node| this.may_hold(p, *node, None));
                let emptiest = free.min_by_key(|node| this.load(*node, size / 2));
                emptiest.into_iter().for_each(|node| this.add(p, node));
            }
        }
        while let Some((p, from, to)) = this.best_move() {
            this.rows[p].retain(|node| *node != from);
            this.loads[from] -= sizes[p];
            this.add(p, to);
        }
        this.rows.iter().map(|row| row.iter().map(|node| nodes.list[*node].no).collect()).collect()
    }

    fn add(&mut self, p: usize, node: usize) {
        self.rows[p].push(node);
        self.loads[node] += self.sizes[p];
    }

    /// The relative load of a node that holds `more`.
    fn load(&self, node: usize, more: i64) -> i64 {
        FAIR * (self.loads[node] + more) / self.shares[node]
    }

    fn may_hold(&self, p: usize, node: usize, in_place_of: Option<usize>) -> bool {
        let zone = self.nodes.zone_of[node];
        let beside =
            self.rows[p].iter().filter(|other| Some(**other) != in_place_of && self.nodes.zone_of[**other] == zone);
        !self.rows[p].contains(&node) && beside.count() < self.zone_replicas_max[zone]
    }

    /// The partition, source and target of the move that helps most.
    fn best_move(&self) -> Option<(usize, usize, usize)> {
        let sized = (0..self.rows.len()).filter(|p| self.sizes[*p] > EMPTY);
        let replicas = sized.flat_map(|p| self.rows[p].iter().map(move |from| (p, *from)));
        let moves = replicas.flat_map(|(p, from)| (0..self.loads.len()).map(move |to| (p, from, to)));
        let gain = |&(p, from, to): &(usize, usize, usize)| {
            self.load(from, -self.sizes[p] / 2) - self.load(to, self.sizes[p] / 2)
        };
        moves
            .filter(|(_, from, to)| self.load(*from, 0) > FAIR + TOLERANCE || self.load(*to, 0) < FAIR - TOLERANCE)
            .filter(|one @ (p, from, to)| gain(one) > TOLERANCE / 10 && self.may_hold(*p, *to, Some(*from)))
            .max_by_key(|one| gain(one) * self.sizes[one.0])
    }
}

/// Chooses the leaders of the largest partitions first, each size by a minimum-cost flow with convex costs. Until a
/// partition has its leader, its replicas count as sharing it.
fn leaders_by_size(
    sizes: &[i64],
    placement: &[Vec<NodeNo>],
    mut chosen: Vec<Option<NodeNo>>,
    weight: &dyn Fn(NodeNo) -> u64,
) -> Vec<Option<NodeNo>> {
    let nodes: BTreeSet<NodeNo> = placement.iter().flatten().copied().collect();
    let heaviest = nodes.iter().map(|no| weight(*no)).max().unwrap_or(0).max(1);
    let vertices: BTreeMap<NodeNo, usize> = nodes.into_iter().zip(2 + sizes.len()..).collect();
    for size in BTreeSet::from_iter(sizes.iter().copied()).into_iter().rev() {
        let mut flow = Flow::new(2 + sizes.len() + vertices.len());
        for (no, vertex) in &vertices {
            let held = || (0..sizes.len()).filter(|p| placement[*p].contains(no));
            let others =
                held().filter(|p| sizes[*p] != size && sizes[*p].min(size) > EMPTY).map(|p| match sizes[p] > size {
                    true => sizes[p] * i64::from(chosen[p] == Some(*no)),
                    false => sizes[p] / placement[p].len() as i64,
                });
            let (load, scale) = (others.sum::<i64>(), (heaviest as f64 / weight(*no).max(1) as f64).min(1e3));
            for led in 0..held().filter(|p| sizes[*p] == size).count() as i64 {
                flow.edge(*vertex, SINK, 1, ((2 * load + (2 * led + 1) * size) as f64 * scale) as i64);
            }
        }
        let mut choices = Vec::new();
        for p in (0..sizes.len()).filter(|p| sizes[*p] == size) {
            flow.edge(SOURCE, 2 + p, 1, 0);
            let before = chosen[p].take();
            choices.extend(
                placement[p]
                    .iter()
                    .map(|no| (p, *no, flow.edge(2 + p, vertices[no], 1, i64::from(before != Some(*no))))),
            );
        }
        flow.augment(i64::MAX);
        choices.into_iter().filter(|(.., edge)| flow.used(*edge) == 1).for_each(|(p, no, _)| chosen[p] = Some(no));
    }
    chosen
}
