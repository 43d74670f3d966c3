//! Dry run of adding or draining a node: estimates how much data would move, and how long that would take.

use crate::placement::layout::{has_outgrown_one_partition, next_plan};
use crate::reconciler::wanted_targets;
use crate::stats::{AllStats, PeerStats, partition_bytes, unevictable_bytes};
use larder_base::ids::{Incarnation, NodeName, NodeNo, PartitionId};
use larder_base::map_epoch::KeyPlan;
use larder_base::topology::{HostPort, NodeState};
use larder_config::setting;
use larder_engine::node::plan::{Change, Plan, PlannedNode};
use larder_metadata::{MetadataCommand, MetadataState, NodeRecord};
use larder_replication::raft::REPAIR_RATE_FACTOR;
use std::collections::{BTreeMap, BTreeSet};

/// Assumed transfer rates in bytes per second until one has been measured: unthrottled, and throttled on idle and on
/// busy nodes (`benches -- operate`).
const SPEED: u64 = 200 << 20;
const SPEED_IF_IDLE: u64 = 50 << 20;
const SPEED_IF_BUSY: u64 = 10 << 20;
/// The same for keys that migrate between partitions, on idle and on busy nodes (`benches -- resize`).
const MIGRATION_SPEED_IF_IDLE: u64 = 40 << 20;
const MIGRATION_SPEED_IF_BUSY: u64 = 8 << 20;
/// CPU utilization from which a node counts as busy.
const BUSY_PERCENT: u64 = 5;

/// Estimates the effect of `change`. `drained` is the node that it names, if any.
///
/// # Errors
/// If the change is impossible.
pub fn plan(state: &MetadataState, stats: &AllStats, change: &Change, drained: Option<NodeNo>) -> Result<Plan, String> {
    let (then, newcomer) = state_after(state, stats, change, drained)?;
    let Some(targets) = wanted_targets(&then) else {
        return Err("ERR the last node cannot be drained: there is no other to take its data".into());
    };
    let mut plan = Plan::default();
    let mut nodes: BTreeMap<NodeNo, PlannedNode> = BTreeMap::new();
    let mut coming: BTreeMap<NodeNo, IncomingBytes> = BTreeMap::new();
    let mut unevictable_then: BTreeMap<NodeNo, u64> = BTreeMap::new();
    let replicas_then = then.replicas().min(then.hosts().len());
    let (is_sharding, slots) = (state.is_single_partition() && !then.is_single_partition(), then.planned_slots());
    for (index, target) in targets.iter().enumerate() {
        // The keys of a range that is split off come from the first partition.
        let spreads = is_sharding && slots.range_of(PartitionId(index as u16)).is_some();
        let Some(record) = state.partitions.get(if spreads { 0 } else { index }) else { continue };
        let [bytes, unevictable] = [partition_bytes, unevictable_bytes].map(|size| match spreads {
            true => size(stats, PartitionId(0)) / slots.count() as u64,
            false => size(stats, PartitionId(index as u16)),
        });
        target.iter().for_each(|no| *unevictable_then.entry(*no).or_default() += unevictable);
        let (now, then): (BTreeSet<_>, BTreeSet<_>) = (record.target.iter().collect(), target.iter().collect());
        for no in now.union(&then) {
            let (holds, will) = (now.contains(*no), then.contains(*no));
            let node = nodes.entry(**no).or_insert_with(|| planned(state, stats, **no));
            node.replicas += usize::from(holds);
            node.replicas_then += usize::from(will);
            match (holds, will) {
                (false, true) => {
                    node.used_bytes_then += bytes;
                    coming.entry(**no).or_default().add(bytes, now.len() < replicas_then);
                    plan.replicas += 1;
                }
                (true, false) => node.used_bytes_then = node.used_bytes_then.saturating_sub(bytes),
                _ => {}
            }
        }
    }
    for (no, node) in &mut nodes {
        node.evicts &= unevictable_then.get(no).is_none_or(|bytes| *bytes <= node.budget_bytes);
    }
    plan.bytes = coming.values().map(IncomingBytes::bytes).sum();
    plan.seconds = seconds(state, stats, &coming);
    if is_sharding {
        // All ranges but the first migrate, one after the other, also between the nodes that keep them.
        let bytes = partition_bytes(stats, PartitionId(0));
        plan.seconds = plan.seconds.max((bytes - bytes / slots.count() as u64).div_ceil(migration_speed(stats)));
    }
    if let Some((no, budget_bytes)) = newcomer
        && let Some(node) = nodes.get_mut(&no)
    {
        node.budget_bytes = budget_bytes;
    }
    nodes.retain(|_, node| node.replicas != node.replicas_then);
    for (no, node) in &mut nodes {
        node.replicas = state.partitions.iter().filter(|record| record.target.contains(no)).count();
    }
    let is_too_small = newcomer.is_some_and(|(no, _)| !has_share_after_splits(&then, no))
        && nodes.is_empty()
        && !then.is_single_partition()
        && state.hosts().len() >= state.replicas();
    plan.has_memory = !is_too_small && nodes.values().all(PlannedNode::has_memory);
    plan.notes = notes(state, &then, stats, &nodes, newcomer.map(|(no, _)| no));
    if is_too_small {
        plan.notes
            .insert(0, "beside the others' memory, that of the new node is too small for a single replica".to_owned());
    }
    plan.nodes = nodes.into_values().collect();
    Ok(plan)
}

/// The node that joins, and its memory.
type Newcomer = Option<(NodeNo, u64)>;

fn state_after(
    state: &MetadataState,
    stats: &AllStats,
    change: &Change,
    drained: Option<NodeNo>,
) -> Result<(MetadataState, Newcomer), String> {
    let mut then = state.clone();
    let mut newcomer = None;
    match (change, drained) {
        (Change::Join { memory_bytes, zone }, _) => {
            let last = state.nodes.values().rfind(|node| node.state == NodeState::Up);
            let weight = memory_bytes.or(last.map(|node| node.weight)).unwrap_or(1);
            let record = record(NodeNo(state.last_node.0 + 1), weight, zone.clone());
            let like_last = || last.and_then(|node| stats.get(&node.no)).map_or(0, |one| one.budget_bytes);
            newcomer = Some((record.no, memory_bytes.unwrap_or_else(like_last)));
            then.nodes.insert(record.no, record);
        }
        (Change::Drain { .. }, Some(no)) => {
            let node = then.nodes.get_mut(&no).ok_or("ERR Unknown node")?;
            if node.state.is_gone() {
                return Err("ERR this node holds nothing any more".into());
            }
            node.state = NodeState::Draining;
        }
        (Change::Drain { node }, None) => return Err(format!("ERR Unknown node {node}")),
    }
    if has_outgrown_one_partition(&then) && !then.stays_single_partition() {
        then.keys = KeyPlan::default();
        if then.is_single_partition() {
            next_plan(&then, false).into_iter().for_each(|plan| _ = then.apply(MetadataCommand::PlanLayout(plan)));
        }
    }
    Ok((then, newcomer))
}

/// Whether keys will migrate between partitions, besides the moves of replicas.
fn changes_layout(state: &MetadataState, then: &MetadataState) -> bool {
    let merges = !then.uses_switch() && !has_outgrown_one_partition(then) && !then.keys.stay_spread;
    then.plan != state.plan || !then.is_single_partition() && (merges || next_plan(then, false).is_some())
}

/// Whether the layout will change, and a node's share of the replicas is then at least one.
fn has_share_after_splits(then: &MetadataState, no: NodeNo) -> bool {
    let Some((plan, node)) = next_plan(then, false).zip(then.nodes.get(&no)) else { return false };
    let replicas = BTreeSet::from_iter(plan.layout.partitions()).len() * then.replicas();
    let total: u128 = then.hosts().iter().map(|host| u128::from(host.weight)).sum();
    u128::from(node.weight) * replicas as u128 >= total
}

/// Whether the others can take the replicas of a node without refusing writes.
pub(crate) fn can_spare(state: &MetadataState, stats: &AllStats, no: NodeNo) -> bool {
    let without = plan(state, stats, &Change::Drain { node: String::new() }, Some(no));
    without.is_ok_and(|plan| plan.nodes.iter().all(|node| node.evicts || node.has_memory()))
}

/// The bytes that a node has to receive.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct IncomingBytes {
    /// Bytes of replicas that are only rebalanced.
    moved: u64,
    /// Bytes of replicas for under-replicated partitions.
    missing: u64,
}

impl IncomingBytes {
    pub fn add(&mut self, bytes: u64, is_missing: bool) {
        *if is_missing { &mut self.missing } else { &mut self.moved } += bytes;
    }

    pub fn bytes(&self) -> u64 {
        self.moved + self.missing
    }

    /// The transfer time at this rate.
    fn seconds_at(&self, rate: u64) -> u64 {
        self.moved.div_ceil(rate).max(self.missing.div_ceil(rate.saturating_mul(REPAIR_RATE_FACTOR)))
    }
}

fn is_busy(stats: &AllStats) -> bool {
    stats.values().any(|one| one.busy_percent >= BUSY_PERCENT)
}

fn migration_speed(stats: &AllStats) -> u64 {
    if is_busy(stats) { MIGRATION_SPEED_IF_BUSY } else { MIGRATION_SPEED_IF_IDLE }
}

/// Estimates the transfer time. A node receives one replica at a time, at its measured rate. The setting `move-rate`
/// limits what each node sends.
pub(crate) fn seconds(state: &MetadataState, stats: &AllStats, coming: &BTreeMap<NodeNo, IncomingBytes>) -> u64 {
    let rate = state.shared_number(setting!("move-rate"));
    let moving = match is_busy(stats) {
        _ if rate > 0 => SPEED,
        // Receiving nodes also send, and both directions compete for the same time budget.
        true if coming.len() > 1 => SPEED_IF_BUSY / 2,
        true => SPEED_IF_BUSY,
        false => SPEED_IF_IDLE,
    };
    let arriving = coming.iter().map(|(no, coming)| {
        let throttled = if rate > 0 { coming.seconds_at(rate) } else { 0 };
        throttled.max(match stats.get(no).map_or(0, |one| one.speed) {
            0 => (coming.moved * (SPEED / moving) + coming.missing).div_ceil(SPEED),
            speed => coming.bytes().div_ceil(speed),
        })
    });
    let arriving = arriving.max().unwrap_or(0);
    if rate == 0 {
        return arriving;
    }
    let senders = state.hosts().len().max(1) as u64;
    let all = coming.values().fold(IncomingBytes::default(), |all, one| IncomingBytes {
        moved: all.moved + one.moved,
        missing: all.missing + one.missing,
    });
    arriving.max(all.seconds_at(rate.saturating_mul(senders)))
}

/// The record of a hypothetical node.
pub(crate) fn record(no: NodeNo, weight: u64, zone: Option<String>) -> NodeRecord {
    let nowhere = || HostPort { host: String::new(), port: 0 };
    NodeRecord {
        no,
        name: NodeName([0; 20]),
        incarnation: Incarnation(1),
        token: 0,
        state: NodeState::Up,
        client: nowhere(),
        cluster: nowhere(),
        replica: None,
        peer: nowhere(),
        weight,
        zone,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        replaced: false,
        away: false,
        resuming: false,
        stopped: false,
        cordoned: false,
        lease: Default::default(),
    }
}

fn planned(state: &MetadataState, stats: &AllStats, no: NodeNo) -> PlannedNode {
    let PeerStats { used_bytes, budget_bytes, evicts, .. } = stats.get(&no).cloned().unwrap_or_default();
    let client = state.nodes.get(&no).map_or_else(|| "new".to_owned(), |node| node.client.to_string());
    PlannedNode { client, used_bytes, used_bytes_then: used_bytes, budget_bytes, evicts, ..PlannedNode::default() }
}

fn notes(
    state: &MetadataState,
    then: &MetadataState,
    stats: &AllStats,
    nodes: &BTreeMap<NodeNo, PlannedNode>,
    newcomer: Option<NodeNo>,
) -> Vec<String> {
    let mut notes = Vec::new();
    for node in nodes.values().filter(|node| !node.has_memory()) {
        let what = if node.evicts { "evicts keys" } else { "refuses writes" };
        notes.push(format!("{} has no room for what it gets, and {what} then", node.client));
    }
    for (_, node) in nodes.iter().filter(|(no, _)| Some(**no) != newcomer && !stats.contains_key(no)) {
        let wait = match node.replicas_then > node.replicas {
            true => ", and the replicas assigned to it have to wait",
            false if newcomer.is_some() => ", and the new node may get no replica until it is back or was removed",
            false => "",
        };
        notes.push(format!("{} does not answer, so its memory is not known{wait}", node.client));
    }
    // Replicas on unreachable nodes add no redundancy.
    let answers =
        |node: &&NodeRecord| node.state == NodeState::Up && (stats.contains_key(&node.no) || Some(node.no) == newcomer);
    let up = |state: &MetadataState| state.nodes.values().filter(answers).count();
    if up(then) < up(state) && up(then) < state.replicas() {
        notes.push(format!("each partition has {} replicas then, not {}", up(then), state.replicas()));
    }
    let (followers, wanted) =
        (up(then).min(state.replicas()).saturating_sub(1), state.shared_number(setting!("min-replicas-to-write")));
    if up(then) < up(state) && (followers as u64) < wanted {
        notes.push(format!(
            "writes get NOREPLICAS then: min-replicas-to-write is {wanted}, and the number of followers is {followers}"
        ));
    }
    if changes_layout(state, then) {
        notes.push("partitions also split or merge, so keys migrate besides these moves".to_owned());
    }
    if then.is_single_partition() && newcomer.is_some() && nodes.is_empty() {
        notes.push("keys are together, so a further node holds none: see larder keys spread".to_owned());
    }
    if state.partitions.iter().any(|record| record.planned.is_some()) {
        notes.push("rebalancing is already in progress, which this estimate leaves out".to_owned());
    }
    notes
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use larder_metadata::Settings;

    /// `count` nodes with a limit of 1000 bytes; each of the 12 partitions has 100 bytes.
    pub fn cluster(count: u32) -> (MetadataState, AllStats) {
        born_with(12, count)
    }

    fn born_with(partitions: u16, count: u32) -> (MetadataState, AllStats) {
        let mut state = MetadataState::default();
        let settings = Settings { partitions, replicas: 3, hash_seed: [1; 16] };
        state.apply(MetadataCommand::CreateCluster { id: [9; 20], settings }).unwrap();
        for no in 1..=count {
            state.nodes.insert(NodeNo(no), record(NodeNo(no), 1000, None));
        }
        state.last_node = NodeNo(count);
        let targets = wanted_targets(&state).unwrap();
        let mut stats = AllStats::new();
        for (partition, target) in targets.iter().enumerate() {
            for no in target {
                let one = stats.entry(*no).or_insert_with(|| PeerStats { budget_bytes: 2000, ..PeerStats::default() });
                one.used_bytes += 100;
                one.held.insert(partition as u16, 100);
            }
        }
        state.apply(MetadataCommand::SetTarget { expected: 0, targets }).unwrap();
        (state, stats)
    }

    #[test]
    fn a_node_that_would_get_nothing_has_no_room() {
        let (state, stats) = cluster(3);
        let join = |bytes| plan(&state, &stats, &Change::Join { memory_bytes: Some(bytes), zone: None }, None).unwrap();
        assert!(join(1000).has_memory);
        assert!(!join(1).has_memory && join(1).notes[0].contains("too small for a single replica"), "{}", join(1));
    }

    #[test]
    fn a_join_names_the_node_that_it_may_wait_for() {
        let (state, mut stats) = cluster(3);
        stats.remove(&NodeNo(2));
        let join = plan(&state, &stats, &Change::Join { memory_bytes: None, zone: None }, None).unwrap();
        assert!(join.notes.iter().any(|note| note.ends_with("until it is back or was removed")), "{join}");
    }

    #[test]
    fn replicas_are_expected_later_where_clients_are_busy() {
        let (state, mut stats) = cluster(4);
        let coming = |is_missing| {
            let mut coming = IncomingBytes::default();
            coming.add(1000 << 20, is_missing);
            BTreeMap::from([(NodeNo(1), coming)])
        };
        assert_eq!([false, true].map(|is_missing| seconds(&state, &stats, &coming(is_missing))), [20, 5]);
        stats.get_mut(&NodeNo(2)).unwrap().busy_percent = 30;
        assert_eq!([false, true].map(|is_missing| seconds(&state, &stats, &coming(is_missing))), [100, 5]);
    }

    fn drain(state: &MetadataState, stats: &AllStats, no: u32) -> Plan {
        plan(state, stats, &Change::Drain { node: String::new() }, Some(NodeNo(no))).unwrap()
    }

    #[test]
    fn a_joining_node_gets_its_quota() {
        let (state, stats) = cluster(3);
        let change = Change::Join { memory_bytes: None, zone: None };
        let plan = plan(&state, &stats, &change, None).unwrap();
        assert_eq!((plan.replicas, plan.bytes, plan.has_memory), (9, 900, true));
        let new = plan.nodes.iter().find(|node| node.client == "new").unwrap();
        assert_eq!((new.replicas, new.replicas_then, new.used_bytes_then), (0, 9, 900));
    }

    #[test]
    fn a_fourth_node_gets_its_share_of_the_only_partition() {
        let (mut state, mut stats) = born_with(1, 3);
        state.level = larder_base::feature_level::FeatureLevel::NEWEST;
        stats.values_mut().for_each(|one| (one.used_bytes, one.held) = (1200, [(0, 1200)].into()));
        let plan = plan(&state, &stats, &Change::Join { memory_bytes: None, zone: None }, None).unwrap();
        assert_eq!((plan.bytes, plan.has_memory), (900, true));
        let nodes = Vec::from_iter(plan.nodes.iter().map(|it| (it.replicas, it.replicas_then, it.used_bytes_then)));
        assert_eq!(nodes, [(1, 9, 900), (1, 9, 900), (1, 9, 900), (0, 9, 900)]);
        assert!(plan.notes.iter().any(|note| note.contains("keys migrate")), "{plan}");
    }

    #[test]
    fn a_split_takes_as_long_as_its_migration() {
        let (mut state, mut stats) = born_with(1, 3);
        state.level = larder_base::feature_level::FeatureLevel::NEWEST;
        for (busy_percent, speed) in [(0, MIGRATION_SPEED_IF_IDLE), (30, MIGRATION_SPEED_IF_BUSY)] {
            for one in stats.values_mut() {
                (one.held, one.busy_percent, one.speed) = ([(0, 12 * speed)].into(), busy_percent, SPEED);
            }
            let join = Change::Join { memory_bytes: None, zone: None };
            assert_eq!(plan(&state, &stats, &join, None).unwrap().seconds, 11);
        }
    }

    #[test]
    fn a_drain_needs_memory_on_the_other_nodes() {
        let (state, mut stats) = cluster(4);
        let plan = drain(&state, &stats, 4);
        assert_eq!((plan.replicas, plan.bytes, plan.has_memory), (9, 900, true));
        stats.get_mut(&NodeNo(2)).unwrap().budget_bytes = 1000;
        let plan = drain(&state, &stats, 4);
        assert!(!plan.has_memory && plan.notes[0].contains("refuses writes"), "{plan}");
    }

    #[test]
    fn a_node_is_spared_only_if_the_others_can_evict_enough() {
        let (state, mut stats) = cluster(4);
        // Each of the three that stay would hold 1,200 bytes.
        for (unevictable, can) in [(0, true), (80, true), (90, false)] {
            for one in stats.values_mut() {
                (one.budget_bytes, one.evicts) = (1000, true);
                one.unevictable = one.held.keys().map(|partition| (*partition, unevictable)).collect();
            }
            assert_eq!(can_spare(&state, &stats, NodeNo(4)), can, "{unevictable}");
            assert_eq!(drain(&state, &stats, 4).notes[0].contains("evicts keys"), can);
        }
    }

    #[test]
    fn fewer_replicas_are_named_and_the_last_node_stays() {
        let (state, stats) = cluster(3);
        let plan = drain(&state, &stats, 3);
        assert_eq!((plan.replicas, plan.notes), (0, vec!["each partition has 2 replicas then, not 3".to_owned()]));
        let (state, mut stats) = cluster(4);
        stats.remove(&NodeNo(1));
        let notes = drain(&state, &stats, 4).notes;
        assert_eq!(notes.last().unwrap(), "each partition has 2 replicas then, not 3", "one node does not answer");
        let (state, stats) = cluster(1);
        assert!(super::plan(&state, &stats, &Change::Drain { node: String::new() }, Some(NodeNo(1))).is_err());
    }

    #[test]
    fn the_slowest_node_counts_and_the_rate_of_moves() {
        let (mut state, mut stats) = cluster(4);
        stats.get_mut(&NodeNo(1)).unwrap().speed = 10;
        let coming = |is_missing| {
            let coming = [(NodeNo(1), 300), (NodeNo(2), 600)].map(|(no, bytes)| {
                let mut coming = IncomingBytes::default();
                coming.add(bytes, is_missing);
                (no, coming)
            });
            BTreeMap::from(coming)
        };
        assert_eq!(seconds(&state, &stats, &coming(false)), 30);
        state.shared_settings.insert("move-rate".into(), "5".into());
        assert_eq!(seconds(&state, &stats, &coming(false)), 120);
        assert_eq!(seconds(&state, &stats, &coming(true)), 30, "missing replicas may take more");
    }
}
