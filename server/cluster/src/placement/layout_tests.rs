//! Layouts, replicas and leaders of clusters that grow and shrink.

use super::*;
use crate::placement::Sizes;
use crate::planning::record;
use crate::reconciler::wanted_targets;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::NodeNo;
use larder_base::layout::Pattern;
use larder_metadata::{MetadataCommand, Rule, Settings};

struct Cluster {
    state: MetadataState,
    leaders: Vec<Option<NodeNo>>,
}

impl Cluster {
    fn new(partitions: u16) -> Self {
        let mut state = MetadataState { level: FeatureLevel::NEWEST, ..MetadataState::default() };
        let settings = Settings { partitions, replicas: 3, hash_seed: [1; 16] };
        state.apply(MetadataCommand::CreateCluster { id: [1; 20], settings }).unwrap();
        Self { state, leaders: Vec::new() }
    }

    fn add(&mut self, no: u32, weight: u64, zone: Option<u32>) {
        self.state.nodes.insert(NodeNo(no), record(NodeNo(no), weight, zone.map(|zone| zone.to_string())));
    }

    /// The fraction of all slots that a partition has.
    fn size(&self, p: usize) -> f64 {
        let initial = SlotMap::new(self.state.initial_partitions());
        let slots = self.state.plan.as_ref().map_or(&initial, |plan| &plan.layout.slots);
        slots.range_of(PartitionId(p as u16)).map_or(0.0, |range| range.len() as f64 / 16384.0)
    }

    /// Returns the size of the replicas that have moved.
    fn place(&mut self) -> f64 {
        let targets = wanted_targets(&self.state).unwrap();
        let pairs =
            self.state.partitions.iter().zip(&targets).enumerate().filter(|(_, (old, _))| !old.target.is_empty());
        let moved = pairs
            .map(|(p, (old, new))| self.size(p) * new.iter().filter(|no| !old.target.contains(no)).count() as f64)
            .sum();
        self.state
            .apply(MetadataCommand::SetTarget { expected: self.state.target_epoch, targets: targets.clone() })
            .unwrap();
        assert_eq!(wanted_targets(&self.state).unwrap(), targets, "a placement is stable");
        let choose =
            |previous: &[_]| Sizes::of(&self.state).leaders(&targets, previous, &|no| self.state.nodes[&no].weight);
        let leaders = choose(&self.leaders);
        assert_eq!(choose(&leaders), leaders, "leaders are stable");
        self.leaders = leaders;
        moved
    }

    fn settle(&mut self) -> f64 {
        let moved = self.place();
        if let Some(plan) = next_plan(&self.state, false) {
            self.state.apply(MetadataCommand::PlanLayout(plan)).unwrap();
        }
        assert_eq!(next_plan(&self.state, false), None);
        moved + self.place()
    }

    /// How far a node is from its share at most, by what it holds and by what it leads.
    fn imbalance(&self) -> (f64, f64) {
        let all: u64 = self.state.nodes.values().map(|node| node.weight).sum();
        self.state.nodes.values().fold((0.0, 0.0), |(held, led), node| {
            let sum = |has: &dyn Fn(usize) -> bool| -> f64 {
                (0..self.leaders.len())
                    .filter(|p| has(*p))
                    .map(|p| self.size(p) * all as f64 / node.weight as f64)
                    .sum()
            };
            let holds = sum(&|p| self.state.partitions[p].target.contains(&node.no)) / 3.0;
            (held.max((holds - 1.0).abs()), led.max((sum(&|p| self.leaders[p] == Some(node.no)) - 1.0).abs()))
        })
    }
}

#[test]
fn every_node_holds_and_leads_its_share_whatever_the_cluster_was_founded_with() {
    for partitions in [1, 5, 12] {
        let mut cluster = Cluster::new(partitions);
        for nodes in 1..=40 {
            cluster.add(nodes, 100, None);
            let (moved, (held, led)) = (cluster.settle() * f64::from(nodes) / 3.0, cluster.imbalance());

            assert!(
                nodes < 4 || held < 0.26 && led < 0.5 && moved < 1.6,
                "{partitions}, {nodes}: {held} {led} {moved}"
            );
        }
        for nodes in (4..=40).rev() {
            cluster.state.nodes.get_mut(&NodeNo(nodes)).unwrap().state = NodeState::Draining;
            assert_eq!(next_plan(&cluster.state, nodes == 4), None, "ranges merge after the drain");
            cluster.state.nodes.remove(&NodeNo(nodes));
            cluster.settle();
            assert!(cluster.imbalance().0 < 0.26, "{partitions}, back from {nodes}: {:?}", cluster.imbalance());
        }
        assert_eq!(cluster.state.planned_slots().count(), usize::from(cluster.state.base_ranges()));
    }
}

#[test]
fn one_partition_becomes_four_equal_ones_until_the_upgrade_is_finished() {
    let mut cluster = Cluster::new(1);
    cluster.state.level = FeatureLevel::FIFTH;
    for nodes in 1..=4 {
        cluster.add(nodes, 100, None);
        cluster.settle();
    }
    assert_eq!((cluster.state.partitions.len(), cluster.imbalance()), (4, (0.0, 0.0)));
}

#[test]
fn a_hundred_unequal_nodes_survive_the_loss_of_a_zone() {
    let mut cluster = Cluster::new(12);
    (1..=100).for_each(|no| cluster.add(no, 100 + 50 * u64::from(no % 2), Some(no % 5)));
    for _ in 0..2 {
        cluster.settle();
        assert!(cluster.imbalance().0 < 0.26, "{:?}", cluster.imbalance());
        for record in &cluster.state.partitions {
            assert_eq!(BTreeSet::from_iter(record.target.iter().map(|no| no.0 % 5)).len(), 3);
        }
        cluster.state.nodes.retain(|no, _| no.0 % 5 != 0);
    }
}

#[test]
fn a_node_that_comes_and_goes_causes_one_split() {
    let mut cluster = Cluster::new(12);
    (1..=8).for_each(|no| cluster.add(no, 100, None));
    cluster.settle();
    cluster.state.nodes.remove(&NodeNo(8));
    assert_eq!((cluster.state.partitions.len(), next_plan(&cluster.state, false)), (16, None));
}

#[test]
fn ranges_split_only_when_a_node_would_lead_too_much() {
    let ranges = |initial| Vec::from_iter((4..=12).map(|nodes| fewest_ranges(initial, nodes)));
    assert_eq!(ranges(12), [12, 12, 12, 12, 16, 15, 14, 26, 12]);
    assert_eq!(ranges(5), [6, 5, 6, 13, 12, 22, 10, 11, 12]);
}

#[test]
fn groups_get_different_leaders_until_there_are_more_than_nodes() {
    let mut cluster = Cluster::new(12);
    (1..=5).for_each(|no| cluster.add(no, 100, None));
    for group in (0..7).map(|number| number.to_string()) {
        cluster.state.affinity.insert(Pattern::prefix(group.as_bytes()), Rule { group, evidence: None });
        cluster.settle();
        let leaders = &cluster.leaders[12..];
        assert_eq!(BTreeSet::from_iter(leaders).len(), cluster.state.affinity.rules.len().min(5), "{leaders:?}");
    }
    assert!(next_plan(&cluster.state, true).unwrap().layout.is_initial());
}

#[test]
fn one_partition_splits_into_equal_ranges_and_keeps_its_groups() {
    let mut cluster = Cluster::new(1);
    (1..=3).for_each(|no| cluster.add(no, 1, None));
    cluster.place();
    cluster.state.affinity.insert(Pattern::prefix(b"queue:"), Rule { group: "queue".into(), evidence: None });
    assert_eq!(next_plan(&cluster.state, true), None);
    cluster.add(4, 1, None);
    assert_eq!(cluster.settle(), 0.0, "the partition that has all keys stays on its nodes");
    let layout = cluster.state.plan.clone().unwrap().layout;
    let ranges = |slots: &SlotMap| Vec::from_iter(slots.ranges().into_iter().map(|(range, _)| range));
    assert_eq!(ranges(&layout.slots), ranges(&SlotMap::new(12)));
    assert_eq!(layout.rules, [(Pattern::prefix(b"queue:"), PartitionId(0))]);
    assert!(cluster.imbalance() < (0.01, 0.01), "{:?}", cluster.imbalance());
    for no in 5..=20 {
        cluster.add(no, 1, None);
        cluster.settle();
        assert_eq!(ranges(&cluster.state.planned_slots()), ranges(&shown_ranges(&cluster.state).unwrap()), "{no}");
    }
    cluster.state.nodes.retain(|no, _| no.0 <= 4);
    cluster.settle();
    assert!((12..=18).contains(&cluster.state.planned_slots().count()));
    assert!(next_plan(&cluster.state, true).unwrap().layout.has_one_partition());
}
