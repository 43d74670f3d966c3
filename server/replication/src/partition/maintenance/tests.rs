//! Databases with limits and policies of their own, on a node without other replicas.

use super::*;
use crate::partition::Partition;
use crate::partition::PartitionTable;
use crate::partition::Role;
use larder_base::ids::{NodeNo, PartitionId};
use larder_keyspace::transactions::{Conditions, LockMode, TransactionId};
use larder_keyspace::{Deadline, HashSeed};
use std::collections::BTreeMap;

const PARTITIONS: usize = 4;
const VALUE: [u8; 200] = [b'v'; 200];

/// A node, and when each key that it was given was used last.
struct Node {
    maintenance: Arc<Maintenance>,
    partitions: Arc<[Arc<Partition>]>,
    uses: BTreeMap<(u16, u32), u64>,
    tick: u64,
}

fn quota(database: u16, limit_bytes: usize, policy: EvictionPolicy) -> Quota {
    Quota { database: DatabaseNo(database), limit_bytes, policy }
}

impl Node {
    fn new(limit_bytes: usize, quotas: &[Quota]) -> Self {
        let partition = |id| Arc::new(Partition::new(PartitionId(id as u16), HashSeed([1; 16]), Role::Solo));
        let partitions: Arc<[Arc<Partition>]> = (0..PARTITIONS).map(partition).collect();
        let maintenance = Maintenance::new(
            PartitionTable::new(&partitions[..]),
            MemoryBudget::new(&PartitionTable::new(&partitions[..])),
            Arc::new(Stats::new(0)),
        );
        let node = Self { maintenance, partitions, uses: BTreeMap::new(), tick: 0 };
        node.configure(limit_bytes, quotas);
        node
    }

    fn configure(&self, limit_bytes: usize, quotas: &[Quota]) {
        self.maintenance.set_quotas(quotas);
        self.maintenance.configure(limit_bytes, EvictionPolicy::AllKeysLru, LfuParameters::default());
        self.maintenance.run_pass();
    }

    /// Stores a key, as a client would; false if there is no memory for it.
    fn set(&mut self, database: u16, key: u32, deadline: Deadline) -> bool {
        let admitted = [self.maintenance.admit(), self.maintenance.admit_to(DatabaseNo(database), 0)];
        if admitted.contains(&Admission::Refused) {
            return false;
        }
        self.tick += 1;
        let mut state = self.partitions[key as usize % PARTITIONS].lock();
        state.keyspace.select(DatabaseNo(database));
        state.keyspace.set_string(&key.to_be_bytes(), &VALUE, deadline, Some(self.tick));
        self.uses.insert((database, key), self.tick);
        true
    }

    fn has(&self, database: u16, key: u32) -> bool {
        let mut state = self.partitions[key as usize % PARTITIONS].lock();
        state.keyspace.select(DatabaseNo(database));
        state.keyspace.peek(&key.to_be_bytes(), 0).is_some()
    }

    fn get(&mut self, database: u16, key: u32) {
        self.tick += 1;
        let mut state = self.partitions[key as usize % PARTITIONS].lock();
        state.keyspace.select(DatabaseNo(database));
        if state.keyspace.get(&key.to_be_bytes(), 0, Some(self.tick)).is_some() {
            self.uses.insert((database, key), self.tick);
        }
    }

    fn used_of(&self, database: u16) -> usize {
        let all = self.maintenance.used_of_quotas();
        all.iter().find(|(quota, _)| quota.database.0 == database).map_or(0, |(_, used)| *used)
    }

    /// The number of a database's keys that are gone. These have to be the least recently used ones.
    fn gone(&self, database: u16) -> usize {
        let mut order: Vec<(u64, u32)> =
            self.uses.iter().filter(|((at, _), _)| *at == database).map(|((_, key), tick)| (*tick, *key)).collect();
        order.sort_unstable();
        let there: Vec<bool> = order.iter().map(|(_, key)| self.has(database, *key)).collect();
        assert!(there.is_sorted(), "database {database}: a key went before one that was used earlier");
        there.iter().filter(|there| !**there).count()
    }
}

#[test]
fn a_database_pushes_out_only_its_own_oldest_keys() {
    let (cache, jobs) = (256 << 10, 128 << 10);
    let quotas = [quota(1, cache, EvictionPolicy::AllKeysLru), quota(2, jobs, EvictionPolicy::NoEviction)];
    let mut node = Node::new(0, &quotas);
    let mut refused = 0;
    for key in 0..3_000 {
        assert!(node.set(0, key, Deadline::Clear) && node.set(1, key, Deadline::Clear));
        node.get(1, key * 7 % 3_000);
        refused += u32::from(!node.set(2, key, Deadline::Clear));
        assert!(node.used_of(1) <= cache && node.used_of(2) <= jobs + 4096, "{:?}", node.maintenance.used_of_quotas());
    }
    assert_eq!((node.gone(0), node.gone(2)), (0, 0));
    let gone = node.gone(1);
    assert!((1_500..2_500).contains(&gone) && (2_200..2_800).contains(&refused), "{gone} gone, {refused} refused");
    assert!(node.used_of(1) > cache / 8 * 7, "no more goes than has to");
    // Deleting keys frees memory again.
    node.partitions.iter().for_each(|partition| {
        let mut state = partition.lock();
        state.keyspace.select(DatabaseNo(2));
        drop(state.keyspace.clear());
    });
    assert!(node.set(2, 9_999, Deadline::Clear));
}

#[test]
fn a_full_node_spares_databases_by_their_policies() {
    let quotas = [quota(1, 0, EvictionPolicy::NoEviction), quota(2, 0, EvictionPolicy::VolatileLru)];
    let mut node = Node::new(0, &quotas);
    for key in 0..500 {
        assert!((0..3).all(|database| node.set(database, key, Deadline::At(1 << 42))));
    }
    node.configure(node.maintenance.used_bytes() + (64 << 10), &quotas);
    let mut key = 500;
    while node.gone(2) == 0 {
        assert!(node.set(1, key, Deadline::Clear));
        key += 1;
    }
    assert_eq!((node.gone(0), node.gone(1)), (500, 0), "the cache gives first");
    while node.set(1, key, Deadline::Clear) {
        key += 1;
    }
    // Counting selects other databases, which frees those that are empty.
    assert!(!node.set(0, 0, Deadline::Clear));
    assert_eq!((node.gone(2), node.gone(1)), (500, 0), "nothing is left that may go");
}

#[test]
fn a_lowered_limit_takes_effect_in_slices() {
    let mut node = Node::new(0, &[quota(1, 8 << 20, EvictionPolicy::AllKeysLru)]);
    for key in 0..20_000 {
        assert!(node.set(1, key, Deadline::Clear));
    }
    let before = node.used_of(1);
    node.configure(0, &[quota(1, 1 << 20, EvictionPolicy::AllKeysLru)]);
    assert!(node.used_of(1) <= before);
    let mut polls = 0;
    while node.maintenance.run_pass() {
        polls += 1;
        assert!(node.set(1, polls, Deadline::Clear), "writes go on meanwhile");
    }
    assert!(node.used_of(1) <= 1 << 20 && node.gone(1) > 10_000);
    // Without a limit nothing goes any more.
    let gone = node.gone(1);
    node.configure(0, &[]);
    for key in 20_000..30_000 {
        assert!(node.set(1, key, Deadline::Clear));
    }
    assert_eq!(node.gone(1), gone);
}

#[test]
fn eviction_waits_for_a_transaction_only_if_it_has_locked_victims() {
    for (deadline, progress) in
        [(Deadline::Clear, EvictionProgress::Nothing), (Deadline::At(1 << 50), EvictionProgress::Pending)]
    {
        let mut node = Node::new(0, &[]);
        (0..4000).for_each(|key| assert!(node.set(0, key, deadline)));
        for partition in node.partitions.iter() {
            let id = TransactionId { node: NodeNo(1), incarnation: 1, number: 1 };
            let mut state = partition.lock();
            let conditions = Conditions { now: 0, limits: *state.keyspace.limits() };
            state.keyspace.transactions_mut().begin(id, PartitionId(0), conditions);
            state.keyspace.transactions_mut().lock_all(id, LockMode::Exclusive);
        }
        node.maintenance.configure(400_000, EvictionPolicy::VolatileLru, LfuParameters::default());
        node.maintenance.run_pass();
        assert_eq!(node.maintenance.evict(), progress);
    }
}
