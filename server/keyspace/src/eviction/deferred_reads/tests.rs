//! A leader and two followers against one server that gets all commands.

use super::{LeaderView, SECOND, SWEEP_PERIOD};
use crate::miss_ratio::{Lookups, ShadowCaches};
use crate::{AccessKind, Deadline, EvictionPolicy, HashSeed, Horizon, Keyspace};
use larder_base::clock::Tick;
use larder_base::ids::DatabaseNo;
use larder_base::random::SplitMix;
use parking_lot::Mutex;
use std::sync::Arc;

const COMMANDS_PER_SECOND: usize = 10_000;
const COMMANDS_PER_EXCHANGE: usize = 8;
const MODEL: usize = 3;

struct Cluster {
    /// The leader, the followers, and the model.
    nodes: [Keyspace; 4],
    capacity: usize,
    now: Tick,
    commands: usize,
    /// The keys below this one were written.
    next_key: usize,
    cold_before: Tick,
    rng: SplitMix,
    has_sweeps: bool,
    /// One in so many reports that have only deferred reads is lost.
    loss_period: Option<usize>,
    follower_reads: usize,
    reported: usize,
    wrong_victims: usize,
}

impl Cluster {
    fn new(seed: u64, policy: EvictionPolicy, capacity: usize, keys: usize) -> Self {
        let mut cluster = Self {
            nodes: std::array::from_fn(|_| Keyspace::new(HashSeed([seed as u8; 16]))),
            capacity,
            now: 1000 * SECOND,
            commands: 0,
            next_key: 0,
            cold_before: 0,
            rng: SplitMix::new(seed),
            has_sweeps: true,
            loss_period: None,
            follower_reads: 0,
            reported: 0,
            wrong_victims: 0,
        };
        cluster.nodes.iter_mut().for_each(|node| node.set_policy(policy));
        cluster.nodes[1..MODEL].iter_mut().for_each(|follower| follower.record_accesses(true));
        (0..keys).for_each(|_| cluster.write());
        cluster
    }

    fn step(&mut self) {
        self.now += SECOND / COMMANDS_PER_SECOND as u64;
        self.commands += 1;
        if self.commands.is_multiple_of(COMMANDS_PER_EXCHANGE) {
            self.exchange();
        }
    }

    fn exchange(&mut self) {
        let is_full = self.nodes[0].len() > self.capacity / 8 * 7;
        let oldest = if is_full { order(&mut self.nodes[0], 1)[0].1 } else { 0 };
        self.cold_before = if is_full { oldest + (self.now - oldest) / 8 } else { 0 };
        let [leader, followers @ .., _] = &mut self.nodes;
        for follower in followers {
            let mut report = follower.take_accesses();
            let may_be_lost = report.accesses.is_empty();
            for _ in 0..follower.sweeper().slices() * usize::from(self.has_sweeps) {
                follower.sweeper().sweep(&mut report.accesses);
            }
            leader.count_lookups(report.unlogged);
            if may_be_lost && self.loss_period.is_some_and(|period| self.rng.below(period) == 0) {
                follower.sweeper().settle_report(None);
                continue;
            }
            self.reported += report.accesses.len();
            leader.apply_accesses(report.accesses);
            let tap_threshold = Some(leader.tap_threshold());
            follower.sweeper().settle_report(Some(LeaderView {
                now: self.now,
                cold_before: self.cold_before,
                tap_threshold,
            }));
        }
    }

    fn read(&mut self, key: usize) {
        self.step();
        let (key, node) = (key.to_le_bytes(), self.rng.below(MODEL));
        let horizon = Horizon { expiry: 0, eviction: self.cold_before };
        let node = if self.nodes[node].is_within(horizon, self.nodes[node].hash(&key), &key) { 0 } else { node };
        self.follower_reads += usize::from(node > 0);
        for node in [node, MODEL] {
            self.nodes[node].get(&key, 0, Some(self.now));
        }
    }

    /// Reads one of the keys that were written last.
    fn read_among(&mut self, keys: usize) {
        let back = self.rng.below(keys.min(self.next_key));
        self.read(self.next_key - 1 - back);
    }

    /// Adds a key, and evicts the model's victim if there is no room.
    fn write(&mut self) {
        self.step();
        if self.nodes[MODEL].len() == self.capacity {
            let [victim, expected] = [0, MODEL].map(|node| order(&mut self.nodes[node], 1).remove(0).0);
            self.wrong_victims += usize::from(victim != expected);
            self.nodes.iter_mut().for_each(|node| assert!(node.remove(&expected)));
        }
        let key = self.next_key.to_le_bytes();
        self.nodes.iter_mut().for_each(|node| node.set_string(&key, b"v", Deadline::Clear, Some(self.now)));
        self.next_key += 1;
    }

    /// Most reads are of recent keys, some of any key, and some miss. Now and then, a burst of writes replaces up to
    /// all keys.
    fn run_mixed_load(&mut self) {
        for _ in 0..3 {
            for _ in 0..4 * COMMANDS_PER_SECOND {
                match self.rng.below(100) {
                    0 => self.write(),
                    1 => self.read_among(2 * self.capacity),
                    _ => self.read_among(self.capacity / 8),
                }
            }
            (0..self.rng.below(self.capacity)).for_each(|_| self.write());
        }
    }

    fn read_for(&mut self, seconds: usize) {
        (0..seconds * COMMANDS_PER_SECOND).for_each(|_| self.read_among(usize::MAX));
    }

    fn leader_has_the_order(&mut self) -> bool {
        self.exchange();
        order(&mut self.nodes[0], usize::MAX) == order(&mut self.nodes[MODEL], usize::MAX)
    }

    /// Lets time pass without commands, until all sweeps are complete.
    fn rest(&mut self, mut between_exchanges: impl FnMut(&mut Self)) {
        for _ in 0..200 {
            self.now += SECOND / 40;
            self.exchange();
            between_exchanges(self);
        }
        assert!(self.nodes.iter_mut().all(|node| !node.sweeper().has_deferred_reads()));
    }
}

/// The first victims, with their last accesses.
fn order(keyspace: &mut Keyspace, count: usize) -> Vec<(Vec<u8>, Tick)> {
    let mut order = Vec::new();
    keyspace.victims(&mut |victim| {
        order.push((victim.key.to_vec(), victim.last_access));
        order.len() < count
    });
    order
}

fn far_from_full(keys: usize) -> Cluster {
    Cluster::new(1, EvictionPolicy::AllKeysLru, usize::MAX, keys)
}

#[test]
fn the_same_keys_are_evicted_as_on_one_server_with_far_fewer_accesses_than_reads() {
    for seed in 0..8 {
        let mut cluster = Cluster::new(seed, EvictionPolicy::AllKeysLru, 300, 40 + 30 * seed as usize);
        cluster.run_mixed_load();
        let Cluster { wrong_victims, reported, follower_reads, .. } = cluster;
        assert_eq!(wrong_victims, 0, "seed {seed}");
        assert!(reported * 2 < follower_reads, "seed {seed}: {reported} accesses for {follower_reads} reads");
    }
}

#[test]
fn without_sweeps_other_keys_are_evicted() {
    let mut cluster = Cluster::new(0, EvictionPolicy::AllKeysLru, 300, 40);
    cluster.has_sweeps = false;
    cluster.run_mixed_load();
    assert!(cluster.wrong_victims > 0);
}

#[test]
fn far_from_full_few_reads_are_reported_and_all_are_counted_once() {
    let mut cluster = far_from_full(500);
    let caches = Arc::new(Mutex::new(ShadowCaches::new(1 << 30)));
    cluster.nodes[0].feed_shadow_caches(Some(&caches));
    cluster.read_for(2);
    (cluster.reported, cluster.follower_reads) = (0, 0);
    cluster.read_for(4);
    assert!(cluster.reported * 5 < cluster.follower_reads, "{} of {}", cluster.reported, cluster.follower_reads);
    (0..100).for_each(|key| cluster.read(1000 + key));
    cluster.rest(|_| {});
    assert!(cluster.leader_has_the_order());
    assert_eq!(cluster.nodes[0].own.lookups, Lookups { reads: 60_100, hits: 60_000 });
}

#[test]
fn sampled_keys_are_always_logged_and_so_are_all_for_a_leader_that_needs_them() {
    let mut cluster = far_from_full(100);
    cluster.read_for(2);
    let (now, follower) = (cluster.now, &mut cluster.nodes[1]);
    for tap_threshold in [Some(u32::MAX / 2), None] {
        follower.sweeper().settle_report(Some(LeaderView { now, cold_before: 0, tap_threshold }));
        let keys = (0..200usize).map(usize::to_le_bytes);
        keys.clone().for_each(|key| _ = follower.get(&key, 0, Some(now)));
        let logged = follower.take_accesses().accesses;
        let hashes = keys.map(|key| follower.hash(&key));
        for hash in hashes.filter(|hash| tap_threshold.is_none_or(|threshold| (*hash as u32) < threshold)) {
            assert!(logged.iter().any(|access| access.hash == hash && access.kind != AccessKind::Deferred));
        }
    }
}

#[test]
fn a_sweep_begins_after_a_minute_under_steady_load() {
    let mut cluster = far_from_full(100);
    cluster.read_for(2);
    let (now, follower) = (cluster.now, &mut cluster.nodes[1]);
    assert_eq!(follower.sweeper().slices(), 0);
    follower.access_log.deferral.hits = 1_000_000;
    follower.sweeper().settle_report(Some(LeaderView {
        now: now + SWEEP_PERIOD,
        cold_before: 0,
        tap_threshold: Some(0),
    }));
    assert!(follower.access_log.deferral.young_since.is_some());
    assert_eq!(follower.sweeper().slices(), 1);
}

#[test]
fn a_sweep_survives_lost_reports_moving_items_and_swapped_databases() {
    let mut cluster = far_from_full(5000);
    cluster.read_for(3);
    assert!(!cluster.leader_has_the_order());
    cluster.loss_period = Some(3);
    cluster.rest(|cluster| {
        let (keys, database) = (cluster.next_key, cluster.nodes[0].database());
        let removed: Vec<_> = (0..20).map(|_| cluster.rng.below(keys).to_le_bytes()).collect();
        for node in &mut cluster.nodes {
            removed.iter().for_each(|key| _ = node.remove(key));
            node.swap_databases(database, DatabaseNo(1 - database.0));
            node.select(DatabaseNo(1 - database.0));
        }
    });
    assert!(cluster.leader_has_the_order());
}

#[test]
fn nothing_is_deferred_where_it_would_not_pay_or_uses_are_counted() {
    let mut light = far_from_full(100);
    for _ in 0..2000 {
        light.now += SECOND / 500;
        light.read_among(100);
    }
    let mut uniform = Cluster::new(1, EvictionPolicy::AllKeysLru, 1000, 1000);
    let mut counting = Cluster::new(1, EvictionPolicy::AllKeysLfu, usize::MAX, 100);
    [&mut uniform, &mut counting].into_iter().for_each(|cluster| cluster.read_for(3));
    for mut cluster in [light, uniform, counting] {
        cluster.exchange();
        assert_eq!(cluster.reported, cluster.follower_reads);
    }
}
