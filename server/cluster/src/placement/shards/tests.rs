//! Clusters that grow, shrink and fail, with replicas that move at once.

use super::*;
use crate::placement::layout::next_plan;
use crate::planning::record;
use crate::reconciler::wanted_targets;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{Incarnation, ReplicaId};
use larder_base::random::SplitMix;
use larder_base::topology::HostPort;
use larder_metadata::{MetadataCommand, NodeRecord, Settings};
use std::collections::BTreeMap;

struct Model {
    state: MetadataState,
    given: Circumstances,
    has_replica_ports: bool,
}

impl Model {
    fn new(nodes: u32, has_replica_ports: bool) -> Self {
        Self::born_with(12, nodes, has_replica_ports)
    }

    fn born_with(partitions: u16, nodes: u32, has_replica_ports: bool) -> Self {
        let mut state = MetadataState { level: FeatureLevel::NEWEST, ..MetadataState::default() };
        let settings = Settings { partitions, replicas: 3, hash_seed: [0; 16] };
        state.apply(MetadataCommand::CreateCluster { id: [1; 20], settings }).unwrap();
        let given = Circumstances { is_placed: true, ..Circumstances::default() };
        let mut model = Self { state, given, has_replica_ports };
        (1..=nodes).for_each(|no| drop(model.join(no)));
        model
    }

    fn join(&mut self, no: u32) -> Vec<(Endpoint, Endpoint)> {
        let replica = self.has_replica_ports.then(|| HostPort { host: "h".into(), port: 1 });
        self.state.nodes.insert(NodeNo(no), NodeRecord { replica, ..record(NodeNo(no), 1, None) });
        self.place()
    }

    fn drain(&mut self, no: u32) -> Vec<(Endpoint, Endpoint)> {
        self.state.nodes.get_mut(&NodeNo(no)).unwrap().state = NodeState::Draining;
        let moves = self.place();
        self.state.nodes.remove(&NodeNo(no));
        self.given.absent.remove(&NodeNo(no));
        moves
    }

    fn place(&mut self) -> Vec<(Endpoint, Endpoint)> {
        let targets = wanted_targets(&self.state).unwrap();
        for (record, target) in self.state.partitions.iter_mut().zip(targets) {
            record.voters = target.iter().map(|no| ReplicaId { node: *no, incarnation: Incarnation(1) }).collect();
            record.target = target;
        }
        self.step()
    }

    /// Splits or merges the partitions.
    fn migrate(&mut self, is_to_merge: bool) -> Vec<(Endpoint, Endpoint)> {
        let plan = next_plan(&self.state, is_to_merge).unwrap();
        let reached = MetadataCommand::LayoutReached(plan.version);
        self.state.apply(MetadataCommand::PlanLayout(plan)).unwrap();
        let moves = self.place();
        self.state.apply(reached).unwrap();
        [moves, self.place()].concat()
    }

    fn without(&mut self, absent: &[u32]) -> Vec<(Endpoint, Endpoint)> {
        self.given.absent = absent.iter().copied().map(NodeNo).collect();
        self.step()
    }

    /// Adopts the next shards, and returns the old and the new master of each partition that has moved.
    fn step(&mut self) -> Vec<(Endpoint, Endpoint)> {
        let Some(next) = next_shards(&self.state, &self.given) else { return Vec::new() };
        let before = std::mem::replace(&mut self.state.shards, next).masters;
        assert_eq!(next_shards(&self.state, &self.given), None, "one step is enough");
        before.into_iter().zip(self.state.shards.masters.clone()).filter(|(old, new)| old != new).collect()
    }

    fn counts(&self) -> Vec<usize> {
        let mut counts = BTreeMap::<Endpoint, usize>::new();
        self.state.shards.masters.iter().for_each(|master| *counts.entry(*master).or_default() += 1);
        counts.into_values().collect()
    }
}

fn at(no: u32) -> Endpoint {
    Endpoint::cluster_port(NodeNo(no))
}

fn beside(no: u32) -> Endpoint {
    Endpoint::replica_port(NodeNo(no))
}

#[test]
fn only_the_node_that_joins_gains_slots_and_only_the_drained_one_loses_any() {
    let mut model = Model::new(1, false);
    for no in 2..=6 {
        let moves = model.join(no);
        assert!(!moves.is_empty() && moves.iter().all(|(_, new)| *new == at(no)), "{no}: {moves:?}");
    }
    assert_eq!(model.counts(), [2; 6]);
    let mut model = Model::new(4, false);
    assert!(model.drain(2).iter().all(|(old, _)| *old == at(2)));
    assert_eq!(model.counts(), [4; 3]);
}

#[test]
fn a_cluster_of_one_partition_shows_all_nodes_and_moves_slots_only_for_them() {
    let mut model = Model::born_with(1, 3, true);
    assert_eq!(model.counts(), [4; 3]);
    assert_eq!([model.migrate(false), model.migrate(true)], [[], []]);
    assert_eq!(model.without(&[2]), [(at(2), beside(3)); 4]);
    model.without(&[]);
    assert_eq!(model.join(4), []);
    assert_eq!(Vec::from_iter(model.migrate(false).into_iter().map(|(_, new)| new)), [at(4); 3]);
    assert_eq!(Vec::from_iter(model.drain(2).into_iter().map(|(old, _)| old)), [at(2); 3]);
    assert_eq!((model.migrate(true), model.counts()), (Vec::new(), vec![4; 3]));
}

#[test]
fn nodes_without_keys_get_slots_while_the_keys_stay_together() {
    let mut model = Model::born_with(1, 3, false);
    model.state.keys.stay_merged = true;
    assert_eq!(Vec::from_iter(model.join(4).into_iter().map(|(_, new)| new)), [at(4); 3]);
}

#[test]
fn slots_stay_while_replicas_move_and_when_leaders_change() {
    let mut model = Model::new(3, false);
    model.given.leaders = vec![Some(NodeNo(1)); 12];
    assert_eq!(model.step(), []);
    model.given.is_placed = false;
    assert_eq!(model.join(4), []);
    model.given.is_placed = true;
    assert_eq!(model.step().len(), 3);
}

#[test]
fn nodes_without_replicas_keep_their_slots_while_keys_are_together() {
    let mut model = Model::new(5, false);
    for is_together in [true, false] {
        model.state.keys.colocating = is_together;
        assert_eq!(model.place(), [], "together: {is_together}");
    }
}

#[test]
fn a_drained_node_gives_up_the_slots_of_an_absent_one_too() {
    let mut model = Model::new(4, true);
    model.without(&[1]);
    model.drain(2);
    assert!(!model.state.shards.has_master_on(NodeNo(2)));
}

#[test]
fn a_restart_is_a_failover_to_the_shown_replica_and_back() {
    let mut model = Model::new(3, true);
    assert_eq!(model.state.shards.replicas, [(beside(2), at(1)), (beside(3), at(2)), (beside(1), at(3))]);
    assert_eq!(model.without(&[3]), [(at(3), beside(1)); 4]);
    assert_eq!(model.state.shards.master_above(at(3)), Some(beside(1)));
    model.given.recovering.insert(NodeNo(3));
    assert_eq!(model.without(&[]), [], "it has only just returned");
    let moves = model.without(&[1]);
    assert_eq!(BTreeSet::from_iter(moves), BTreeSet::from([(beside(1), at(3)), (at(1), beside(2))]));
}

#[test]
fn without_replica_ports_the_other_nodes_share_the_slots_until_the_home_is_back() {
    let mut model = Model::new(3, false);
    let before = model.state.shards.masters.clone();
    assert!(model.without(&[2]).iter().all(|(old, _)| *old == at(2)));
    assert_eq!((model.counts(), model.state.shards.replicas.len()), (vec![6, 6], 0));
    assert_eq!(model.without(&[1, 2, 3]), [], "nobody could take over");
    model.without(&[]);
    assert_eq!(model.state.shards.masters, before);
}

#[test]
fn a_shown_replica_takes_all_slots_of_its_master_or_none() {
    for seed in 0..200 {
        let (mut random, mut last) = (SplitMix::new(seed), 3);
        let mut model = Model::new(last, seed % 4 != 0);
        for _ in 0..20 {
            let (before, nodes) = (model.state.shards.clone(), Vec::from_iter(model.state.nodes.keys().map(|no| no.0)));
            let [choice, one, other] = [(); 3].map(|()| random.next_u64() as usize);
            let [one, other] = [one, other].map(|number| nodes[number % nodes.len()]);
            let moves = match choice % 8 {
                0 if nodes.len() < 6 && before.absent.is_empty() => {
                    last += 1;
                    model.join(last)
                }
                1 if nodes.len() > 3 && before.absent.is_empty() => model.drain(one),
                2 => model.without(&[one, other]),
                3..6 => model.without(&[one]),
                _ => model.without(&[]),
            };
            for (replica, master) in &before.replicas {
                let taken = moves.iter().filter(|pair| **pair == (*master, *replica)).count();
                let owned = before.masters.iter().filter(|other| *other == master).count();
                assert!(taken == 0 || taken == owned, "seed {seed}: {replica:?} takes {taken} of {owned}");
            }
            let shards = &model.state.shards;
            assert!(shards.masters.iter().all(|master| !shards.absent.contains(&master.node)), "seed {seed}");
            let is_master = |no: &NodeNo| shards.absent.contains(no) || shards.masters.contains(&at(no.0));
            assert!(model.state.nodes.keys().all(is_master), "seed {seed}: a healthy node has no slots");
        }
    }
}
