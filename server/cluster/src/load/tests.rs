use super::diagnosis::diagnose;
use super::meter::Gauge;
use super::*;
use crate::placement::Sizes;
use crate::placement::layout::{LOAD_SPLITS_MAX, next_plan};
use crate::planning::tests::cluster;
use crate::reconciler::wanted_targets;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{NodeNo, PartitionId};
use larder_base::layout::{Layout, Pattern};
use larder_base::random::mix;
use larder_engine::node::load::{Cause, LoadReport, LoadReports, Obstacle, PartitionLoad};
use larder_metadata::{LayoutPlan, MetadataCommand, MetadataState, Rule};
use larder_protocol::{hash_tag, slot_of};
use larder_replication::partition::profile::Work;
use larder_telemetry::Traffic;
use std::collections::{BTreeMap, BTreeSet};

const NONE: Traffic =
    Traffic { client_port: 0, cluster_port: 0, writes: 0, cross_slot: 0, distributed: 0, node_by_node: 0 };
const PLAIN: Traffic = Traffic { client_port: 5000, writes: 1000, ..NONE };
const AWARE: Traffic = Traffic { cluster_port: 5000, writes: 1000, ..NONE };

/// A cluster that executes each action at once. Its load is given as a percentage for each key.
struct Model {
    state: MetadataState,
    balancer: Balancer,
    reports: LoadReports,
}

impl Model {
    fn new(nodes: u32) -> Self {
        let state = MetadataState { level: FeatureLevel::NEWEST, ..cluster(nodes).0 };
        let mut model = Self { state, balancer: Balancer::default(), reports: LoadReports::new() };
        model.reach(None);
        model
    }

    /// Three nodes whose upgrade is not finished.
    fn switching() -> Self {
        let mut model = Self::new(3);
        model.state.level = FeatureLevel::OLDEST_LIVE;
        model
    }

    fn reach(&mut self, plan: Option<LayoutPlan>) {
        if let Some(plan) = plan {
            self.state.apply(MetadataCommand::PlanLayout(LayoutPlan { is_reached: true, ..plan })).unwrap();
        }
        for (index, target) in wanted_targets(&self.state).unwrap().into_iter().enumerate() {
            let voters =
                target.iter().filter_map(|no| self.state.replica_on(&self.state.partitions[index], *no)).collect();
            (self.state.partitions[index].voters, self.state.partitions[index].target) = (voters, target);
        }
    }

    fn partition_of(&self, key: &str) -> u16 {
        let (initial, key) = (Layout::initial(12), key.as_bytes());
        let layout = self.state.plan.as_ref().map_or(&initial, |plan| &plan.layout);
        if self.state.keys.is_bound() { 0 } else { layout.partition_of(hash_tag(key), slot_of(key)).0 }
    }

    fn set_merged(&mut self, merged: bool) {
        self.state.keys.map_epoch = self.state.keys.map_epoch.towards(merged);
    }

    fn report(&mut self, load: &[(String, usize)], traffic: Traffic) {
        let mut profiles: BTreeMap<u16, Vec<Work>> = BTreeMap::new();
        for (key, percent) in load {
            profiles.entry(self.partition_of(key)).or_default().extend(vec![Work::on_key(0, key.as_bytes()); *percent]);
        }
        let before = self.reports.remove(&NodeNo(1)).unwrap_or_default().partitions;
        let loads = profiles.into_iter().map(|(id, samples)| {
            let cause = diagnose(&samples, &self.state.affinity.rules).filter(|_| samples.len() >= 80);
            let saturated_seconds =
                cause.as_ref().map_or(0, |_| 2 + before.get(&id).map_or(0, |it| it.saturated_seconds));
            (
                id,
                PartitionLoad { percent: samples.len().min(100) as u64, is_cpu_bound: false, saturated_seconds, cause },
            )
        });
        let report = LoadReport {
            partitions: loads.collect(),
            traffic,
            has_cross_slot_commands: traffic.cross_slot > 0,
            cpu_percent: 0,
        };
        self.reports =
            self.state.nodes.keys().map(|no| (*no, LoadReport::default())).chain([(NodeNo(1), report)]).collect();
    }

    /// Returns the seconds at which there were actions.
    fn run(&mut self, seconds: u64, load: &[(String, usize)], traffic: Traffic) -> Vec<u64> {
        let has_action = |_: &u64| {
            self.report(load, traffic);
            match self.balancer.observe(&self.state, &self.reports, Facts { split_seconds: 30, ..Facts::default() }) {
                None => return false,
                Some(Action::Split(_, plan) | Action::Merge(_, plan)) => {
                    self.reach(Some(plan));
                    assert_eq!(next_plan(&self.state, false), None, "the planner keeps it");
                }
                Some(Action::SetBusy(is_busy)) => {
                    self.state.keys.is_busy = is_busy;
                    self.set_merged(false);
                }
                Some(action) => self.set_merged(action == Action::MergeKeys),
            }
            true
        };
        (2..=seconds).step_by(2).filter(has_action).collect()
    }

    fn obstacle(&self) -> Option<Obstacle> {
        hot_spots(&self.state, &self.reports, 30)[0].obstacle
    }
}

/// Keys of one initial partition.
fn neighbors(partition: u16, count: usize, percent: usize) -> Vec<(String, usize)> {
    let is_in = |key: &String| PartitionId::of_slot(slot_of(key.as_bytes()), 12).0 == partition;
    (0..).map(|number| format!("key:{number}")).filter(is_in).take(count).map(|key| (key, percent)).collect()
}

fn scattered(percent: usize) -> Vec<(String, usize)> {
    (0..percent).map(|number| (format!("key:{number}"), 1)).collect()
}

#[test]
fn a_saturated_range_splits_at_its_median_onto_other_leaders_and_merges_when_idle() {
    let (mut model, load) = (Model::new(5), neighbors(7, 4, 60));
    assert_eq!(model.run(600, &load, PLAIN), [30, 60, 90]);
    let targets = wanted_targets(&model.state).unwrap();
    let choose = |previous: &[_]| Sizes::of(&model.state).leaders(&targets, previous, &|_| 1);
    let leaders = choose(&[]);
    assert_eq!(choose(&leaders), leaders);
    assert!(BTreeSet::from_iter(load.iter().map(|(key, _)| leaders[usize::from(model.partition_of(key))])).len() >= 3);
    assert!(model.run(3600, &neighbors(7, 4, 20), PLAIN).is_empty());
    assert_eq!(model.run(600, &[], NONE), [300, 330, 360]);
    assert!(model.state.has_initial_layout());
}

#[test]
fn the_busiest_partition_splits_first() {
    let mut model = Model::new(5);
    assert_eq!(model.run(30, &[neighbors(1, 2, 41), neighbors(7, 2, 50)].concat(), PLAIN), [30]);
    assert_eq!(model.state.plan.unwrap().load_splits[0].1, PartitionId(7));
}

#[test]
fn bursts_cause_no_split_and_a_load_that_comes_and_goes_causes_one() {
    for (seconds, expected) in [(20, 0), (60, 1)] {
        let mut model = Model::new(5);
        let cycle = |_| [model.run(seconds, &neighbors(0, 2, 50), PLAIN), model.run(seconds, &[], NONE)].concat();
        assert_eq!((0..30).flat_map(cycle).count(), expected);
    }
}

#[test]
fn a_wandering_load_leaves_nothing_behind() {
    for seed in 0..8 {
        let mut model = Model::new(8);
        model.reach(next_plan(&model.state, false));
        let before = model.state.plan.clone().unwrap().layout;
        for random in (0..60).map(|minute| mix(seed << 8 | minute)) {
            model.run(60, &neighbors((random % 12) as u16, (random >> 60) as usize, 30), PLAIN);
            // A split skips a free number of the wrong parity.
            assert!(model.state.partitions.len() <= 16 + 2 * LOAD_SPLITS_MAX, "seed {seed}");
        }
        model.run(1800, &[], NONE);
        assert_eq!(model.state.plan.unwrap().layout, before, "seed {seed}");
    }
}

#[test]
fn busy_groups_that_share_a_partition_are_separated() {
    let mut model = Model::new(5);
    let names = || (0..10).map(|number| number.to_string());
    names().for_each(|group| {
        model.state.affinity.insert(Pattern::prefix(group.as_bytes()), Rule { group, evidence: None })
    });
    model.reach(next_plan(&model.state, false));
    let before = model.state.plan.clone().unwrap().layout;
    let load: Vec<_> = names().filter(|name| model.partition_of(name) == 12).map(|name| (name, 90)).collect();
    assert_eq!(model.run(600, &load, PLAIN), [30]);
    let causes = hot_spots(&model.state, &model.reports, 30).into_iter().map(|spot| spot.cause);
    assert!(causes.eq(load.into_iter().map(|(name, _)| Cause::Group(name))));
    assert_eq!(model.run(600, &[], NONE), [300]);
    assert_eq!(model.state.plan.unwrap().layout, before);
}

#[test]
fn what_no_split_divides_is_named() {
    let beside_others = |hot: fn(usize) -> Work| {
        let others = (0..20).map(|number| Work::on_key(0, &[number]));
        diagnose(&Vec::from_iter((0..80).map(hot).chain(others)), &[]).unwrap()
    };
    assert!(
        matches!(beside_others(|_| Work::on_key(3, b"hot")), Cause::Key(name) if name.key == b"hot" && name.database == 3)
    );
    assert!(matches!(beside_others(|number| Work::on_key(0, format!("{{a}}{number}").as_bytes())), Cause::Slot(_)));
    assert_eq!(beside_others(|_| Work::Command("keys")), Cause::Command("KEYS".to_owned()));
    assert_eq!(diagnose(&[Work::Internal], &[]), None);
    assert!(Model::new(5).run(600, &neighbors(0, 1, 100), PLAIN).is_empty());
}

#[test]
fn a_small_cluster_has_the_logs_that_its_load_needs() {
    let mut model = Model::switching();
    for (percent, traffic, actions, is_merged) in [
        (0, NONE, &[][..], false),
        (70, PLAIN, &[], false),
        (20, PLAIN, &[4], true),
        (70, PLAIN, &[], true),
        (120, PLAIN, &[30], false),
        (40, PLAIN, &[], false),
        (20, PLAIN, &[300, 304], true),
        (20, Traffic { cross_slot: 1, ..AWARE }, &[], true),
        (20, AWARE, &[4], false),
        (20, PLAIN, &[302], true),
    ] {
        assert_eq!(model.run(600, &scattered(percent), traffic), actions, "{percent} % of {traffic:?}");
        assert_eq!(model.state.keys.is_bound(), is_merged);
    }
}

#[test]
fn merged_keys_are_not_spread_where_that_would_be_slower() {
    let (mut model, load) = (Model::new(3), scattered(100));
    model.set_merged(true);
    assert!(model.run(600, &load, Traffic { cross_slot: 500, ..PLAIN }).is_empty());
    assert_eq!(model.obstacle(), Some(Obstacle::CrossSlotCommands));
    model.reports.values_mut().flat_map(|report| report.partitions.values_mut()).for_each(|it| it.is_cpu_bound = true);
    assert_eq!(model.obstacle(), Some(Obstacle::Connections));
    model.reports.values_mut().for_each(|report| report.cpu_percent = 90);
    assert_eq!(model.obstacle(), Some(Obstacle::NoSpareCpu));
    // A mistake is undone, and not repeated for an hour.
    assert_eq!(model.run(32, &load, Traffic { distributed: 1000, ..PLAIN }), [2, 32]);
    model.set_merged(true);
    assert_eq!(model.run(3600, &load, PLAIN), [3600]);
}

#[test]
fn a_small_cluster_does_not_fight_its_clients_and_settings() {
    let mut model = Model::switching();
    assert!(model.run(600, &[], Traffic { node_by_node: 1, ..PLAIN }).is_empty());
    for expected in [1, 0] {
        model.set_merged(true);
        assert_eq!(model.run(600, &[], AWARE).len(), expected);
    }
    assert_eq!(model.run(600, &scattered(100), PLAIN), [30]);
    model.state.shared_settings.insert("notify-keyspace-stream".to_owned(), "events".to_owned());
    assert_eq!(model.run(600, &neighbors(0, 2, 50), PLAIN), [2]);
    assert!(!model.state.keys.is_busy);
}

#[test]
fn holds_that_outlast_a_round_saturate_a_partition_but_one_of_them_does_not() {
    let seconds = |held: fn(u64) -> u64| {
        let mut gauge = Gauge::default();
        let round = |round| {
            gauge.count(held(round), 1000);
            gauge.assess(0, 0).saturated_seconds
        };
        (0..30).map(round).max().unwrap()
    };
    assert!(seconds(|round| round / 3 * 3000) > 50);
    assert!(seconds(|_| 60_000) < 10);
}
