//! Plans the layout: how many partitions the nodes need, and which of them hold the affinity groups.

use larder_base::ids::PartitionId;
use larder_base::layout::{ADDED_PARTITIONS_MAX, Layout, SlotMap};
use larder_base::topology::NodeState;
use larder_engine::node::load::Cause;
use larder_metadata::{LayoutPlan, MetadataState};
use larder_protocol::Slot;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The most partitions for affinity groups. Further groups share them.
const GROUP_PARTITIONS_MAX: usize = 16;
/// The most ranges into which one partition splits at once.
const SPLIT_RANGES_MAX: u16 = ADDED_PARTITIONS_MAX / 2;
/// The most partitions that are split off for their load.
pub const LOAD_SPLITS_MAX: usize = 32;

/// The weights of the nodes that are to stay. One that is away counts, so that an outage changes no layout.
fn weights(state: &MetadataState) -> Vec<u64> {
    state.nodes.values().filter(|node| node.state == NodeState::Up).map(|node| node.weight.max(1)).collect()
}

/// Whether there are more nodes than one partition can use.
pub fn has_outgrown_one_partition(state: &MetadataState) -> bool {
    weights(state).len() > state.replicas()
}

/// Whether one partition is enough for the nodes, and a later split could restore the initial ones.
pub fn needs_only_one_partition(state: &MetadataState) -> bool {
    let is_reversible = state.uses_switch() || state.planned_slots().initial <= SPLIT_RANGES_MAX;
    is_reversible && !has_outgrown_one_partition(state)
}

/// The plan that should follow the current one, if that is outdated. A cluster that `is_to_merge` its keys needs one
/// partition, or the initial layout for the switch.
pub fn next_plan(state: &MetadataState, is_to_merge: bool) -> Option<LayoutPlan> {
    // A merge is never urgent, and the replicas that leave a draining node would have to catch up with its writes.
    let may_merge = state.nodes.values().all(|node| node.state != NodeState::Draining);
    revise(state, |next, free| {
        if is_to_merge {
            let partitions = if state.uses_switch() { state.initial_partitions() } else { 1 };
            *next = may_merge.then(|| initial_plan(partitions))?;
        } else {
            if next.layout.has_one_partition() && !state.uses_switch() {
                // A group would need distributed transactions while it migrates, so it stays where it is.
                next.groups =
                    state.affinity.rules.iter().map(|(_, rule)| (rule.group.clone(), PartitionId(0))).collect();
            }
            let for_load = next
                .load_splits
                .iter()
                .map(|(id, _)| *id)
                .filter(|id| next.layout.slots.range_of(*id).is_some())
                .collect();
            let base = state.base_ranges().min(SPLIT_RANGES_MAX.max(next.layout.slots.initial));
            let slots = &mut next.layout.slots;
            divide(slots, base, free);
            resize(slots, base, ranges_wanted(state), may_merge, &for_load, free);
            assign_groups(next, state, free);
        }
        Some(())
    })
}

/// The ranges that cluster clients are to be shown, unless these are the partitions' own. They are those of a sharded
/// cluster of this size without splits by load, and are never merged.
pub(super) fn shown_ranges(state: &MetadataState) -> Option<SlotMap> {
    let mut ranges = state.shards.ranges.clone().unwrap_or_else(|| SlotMap::new(state.base_ranges()));
    (ranges.count()..ranges_wanted(state)).for_each(|number| ranges.split_widest(PartitionId(number as u16)));
    (!state.uses_switch()).then_some(ranges)
}

/// The plan in which a new partition takes half of the load of a saturated one. `None` if the cause is outdated.
pub fn split(state: &MetadataState, partition: PartitionId, cause: &Cause) -> Option<LayoutPlan> {
    revise(state, |next, free| {
        // Partitions take turns on the cores, whose number is usually even.
        let new = free.find(|id| id.0 % 2 != partition.0 % 2).filter(|_| !state.is_single_partition())?;
        match cause {
            Cause::Slots(first) => {
                next.layout.slots.range_of(partition).filter(|range| range.start < *first && *first < range.end)?;
                next.layout.slots.split_at(*first, new);
            }
            Cause::Groups(groups) => {
                for group in groups {
                    *next.groups.get_mut(group).filter(|id| **id == partition)? = new;
                }
                assign_groups(next, state, free);
            }
            _ => return None,
        }
        next.load_splits.push((new, partition));
        Some(())
    })
}

/// The plan without a partition that was split off for its load.
pub fn merge(state: &MetadataState, partition: PartitionId) -> Option<LayoutPlan> {
    revise(state, |next, free| {
        let (_, into) = *next.load_splits.iter().find(|(id, _)| *id == partition)?;
        let uses = next.groups.values_mut().chain(next.load_splits.iter_mut().map(|(_, other)| other));
        uses.filter(|id| **id == partition).for_each(|id| *id = into);
        next.layout.slots.merge(partition);
        assign_groups(next, state, free);
        Some(())
    })
}

fn initial_plan(partitions: u16) -> LayoutPlan {
    let layout = Layout::initial(partitions);
    LayoutPlan { version: 0, is_reached: false, layout, groups: BTreeMap::new(), load_splits: Vec::new() }
}

/// The partitions that the current plan does not use, in order.
type Free = std::vec::IntoIter<PartitionId>;

/// The next version of the plan, if `edit` succeeds and changes the layout or the groups.
fn revise(state: &MetadataState, edit: impl FnOnce(&mut LayoutPlan, &mut Free) -> Option<()>) -> Option<LayoutPlan> {
    if state.tolerates_loss() {
        return None;
    }
    let initial = initial_plan(state.initial_partitions());
    let current = state.plan.as_ref().unwrap_or(&initial);
    let first = current.layout.slots.initial;
    let (mut next, used) = (current.clone(), BTreeSet::from_iter(current.layout.partitions()));
    let free = (first..first + ADDED_PARTITIONS_MAX).map(PartitionId).filter(|id| !used.contains(id));
    edit(&mut next, &mut Vec::from_iter(free).into_iter())?;
    let (slots, used) = (&next.layout.slots, BTreeSet::from_iter(next.layout.partitions()));
    next.load_splits.retain_mut(|(id, other)| {
        *other = slots.range_of(*id).map_or(*other, |range| slots.partition_of(range.start - 1));
        used.contains(id) && used.contains(other)
    });
    let has_changed = next.layout != current.layout || next.groups != current.groups;
    has_changed.then_some(LayoutPlan { version: current.version + 1, is_reached: false, ..next })
}

fn ranges_wanted(state: &MetadataState) -> usize {
    if !has_outgrown_one_partition(state) {
        return 0;
    }
    // Nodes of different sizes need finer ranges, up to twice as many.
    let weights = weights(state);
    let lightest = weights.iter().copied().min().unwrap_or(1) as f64;
    let nodes =
        (weights.iter().map(|weight| *weight as f64 / lightest).sum::<f64>().round() as usize).min(2 * weights.len());
    let base = usize::from(state.base_ranges());
    // Some sizes need fewer ranges than smaller ones do. A cluster that grows merges none for that.
    let ranges = (state.replicas() + 1..=nodes).map(|nodes| fewest_ranges(base, nodes)).max().unwrap_or(base);
    ranges.min(usize::from(state.planned_slots().initial) + usize::from(ADDED_PARTITIONS_MAX) - GROUP_PARTITIONS_MAX)
}

/// The fewest slot ranges with which every node leads one, and none more than a quarter above its share. Each range has
/// a Raft log, and more logs make smaller entries of the same writes.
fn fewest_ranges(initial: usize, nodes: usize) -> usize {
    // The widest ranges are halved first, so there are only whole ones and halves at any time.
    let mut halves = 2 * initial;
    loop {
        let halves_per_node = halves * 5 / (4 * nodes);
        if nodes * halves_per_node >= halves {
            let whole = (nodes * (halves_per_node / 2)).min(halves / 2);
            return (halves - whole).max(nodes);
        }
        halves *= 2;
    }
}

/// Whether one of `base` equal ranges begins at a slot.
fn is_base_boundary(first: Slot, base: u16) -> bool {
    PartitionId::of_slot(first, base).first_slot(base) == first
}

/// Splits at the boundaries of `base` equal ranges, so that each key migrates once, straight to its final partition.
fn divide(slots: &mut SlotMap, base: u16, free: &mut Free) {
    let firsts = BTreeSet::from_iter(slots.ranges().into_iter().map(|(range, _)| range.start));
    let missing = (0..base).map(|number| PartitionId(number).first_slot(base)).filter(|first| !firsts.contains(first));
    missing.rev().zip(free).for_each(|(first, new)| slots.split_at(first, new));
}

/// Splits the widest ranges until there are enough. Merges the narrowest while there are more than half as many again,
/// so that a node that comes and goes causes no migration. Ranges that were split off `for_load` do not count.
fn resize(
    slots: &mut SlotMap,
    base: u16,
    wanted: usize,
    may_merge: bool,
    for_load: &BTreeSet<PartitionId>,
    free: &mut Free,
) {
    let count = |slots: &SlotMap| slots.count() - for_load.len();
    free.take(wanted.saturating_sub(count(slots))).for_each(|new| slots.split_widest(new));
    while may_merge && count(slots) > wanted * 3 / 2 {
        let ranges = slots.ranges();
        // The split that divides the narrowest range: the one that is deepest in the halving of its base range.
        let depth = |first: u16| {
            let number = PartitionId::of_slot(first, base);
            let mut range = number.first_slot(base)..PartitionId(number.0 + 1).first_slot(base);
            (0..u16::BITS).find(|_| {
                let middle = range.start.midpoint(range.end);
                range = if first < middle { range.start..middle } else { middle..range.end };
                first == middle
            })
        };
        let split_off =
            ranges.iter().filter(|(range, id)| !is_base_boundary(range.start, base) && !for_load.contains(id));
        let Some((_, last)) = split_off.max_by_key(|(range, partition)| (depth(range.start), *partition)) else {
            break;
        };
        slots.merge(*last);
    }
}

/// Gives each new group a partition of its own while there are fewer of those than nodes, and otherwise the one with
/// the fewest groups.
fn assign_groups(plan: &mut LayoutPlan, state: &MetadataState, free: &mut Free) {
    let (rules, partitions_max) = (&state.affinity.rules, weights(state).len().clamp(1, GROUP_PARTITIONS_MAX));
    plan.groups.retain(|group, _| rules.iter().any(|(_, rule)| rule.group == *group));
    for (_, rule) in rules {
        if !plan.groups.contains_key(&rule.group) {
            let used: BTreeSet<PartitionId> = plan.groups.values().copied().collect();
            let groups_in = |id: &PartitionId| Reverse(plan.groups.values().filter(|other| *other == id).count());
            let own = if used.len() < partitions_max { free.next() } else { None };
            let chosen = own.or_else(|| used.into_iter().max_by_key(groups_in));
            plan.groups.extend(chosen.map(|partition| (rule.group.clone(), partition)));
        }
    }
    let placed = rules.iter().filter_map(|(pattern, rule)| Some((pattern.clone(), *plan.groups.get(&rule.group)?)));
    plan.layout.rules = placed.collect();
}

#[cfg(test)]
#[path = "layout_tests.rs"]
mod tests;
