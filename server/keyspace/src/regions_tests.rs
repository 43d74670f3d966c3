//! A merged keyspace must behave like an unpartitioned one, and merging must not change the data.

use super::*;
use crate::tests::SEED;
use crate::{EvictionGroup, EvictionOrder, KeyspaceShape, Scope, SnapshotLoader};
use bytes::BytesMut;
use proptest::prelude::*;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

const PARTITIONS: u16 = 5;

#[derive(Debug, Clone)]
enum Op {
    Select { database: u16 },
    Set { key: u16, length: u16, ttl: Option<u16> },
    Get { key: u16 },
    Remove { key: u16 },
    Expect { key: u16 },
    Watch { key: u16 },
    Touched,
    RemoveExpired,
    Evict { count: usize },
    Swap { one: u16, other: u16 },
    Clear,
    ClearAll,
    Policy { policy: EvictionPolicy },
    Copy,
    Scan { count: usize },
}

fn op() -> impl Strategy<Value = Op> {
    let policies = [
        EvictionPolicy::AllKeysLru,
        EvictionPolicy::VolatileLru,
        EvictionPolicy::VolatileTtl,
        EvictionPolicy::AllKeysLfu,
        EvictionPolicy::AllKeysRandom,
        EvictionPolicy::NoEviction,
    ];
    let key = || 0..60u16;
    prop_oneof![
        8 => (0..3u16).prop_map(|database| Op::Select { database }),
        30 => (key(), 0..1200u16, prop::option::of(1..500u16)).prop_map(|(key, length, ttl)| Op::Set { key, length, ttl }),
        10 => key().prop_map(|key| Op::Get { key }),
        10 => key().prop_map(|key| Op::Remove { key }),
        6 => key().prop_map(|key| Op::Expect { key }),
        6 => key().prop_map(|key| Op::Watch { key }),
        4 => Just(Op::Touched),
        3 => Just(Op::RemoveExpired),
        3 => (0..8usize).prop_map(|count| Op::Evict { count }),
        2 => (0..3u16, 0..3u16).prop_map(|(one, other)| Op::Swap { one, other }),
        1 => Just(Op::Clear),
        1 => Just(Op::ClearAll),
        2 => prop::sample::select(policies.to_vec()).prop_map(|policy| Op::Policy { policy }),
        2 => Just(Op::Copy),
        3 => (0..30usize).prop_map(|count| Op::Scan { count }),
    ]
}

fn key_of(number: u16) -> Vec<u8> {
    format!("key:{number}").into_bytes()
}

/// Two keyspaces that get the same operations.
struct Pair {
    /// A keyspace with one region.
    one: Keyspace,
    /// A keyspace with several regions, or several keyspaces that are merged later.
    several: Vec<Keyspace>,
    tokens: Vec<(WatchToken, WatchToken)>,
    now: UnixMs,
    /// Whether all access times are exact. Under frequency-based policies, some items get the same time.
    exact: bool,
}

impl Pair {
    fn new(merged: bool) -> Self {
        let several = match merged {
            true => vec![Keyspace::of_shape(SEED, KeyspaceShape::of(PartitionMapEpoch(1), true, PARTITIONS))],
            false => (0..PARTITIONS).map(|_| Keyspace::new(SEED)).collect(),
        };
        Self { one: Keyspace::new(SEED), several, tokens: Vec::new(), now: 1000, exact: true }
    }

    fn join(&mut self) {
        if let [first, others @ ..] = &mut self.several[..]
            && !others.is_empty()
        {
            first.merge(&mut others.iter_mut().collect::<Vec<_>>(), first.map_epoch().towards(true));
            assert!(others.iter().all(|other| other.extent() == Extent::Nothing && other.total_len() == 0));
            self.several.truncate(1);
        }
        assert_eq!(self.several[0].extent(), Extent::All);
    }

    /// Splits the keyspace again. All watched keys count as changed.
    fn split(&mut self) {
        self.one.abandon_watches();
        let first = &mut self.several[0];
        let map_epoch = first.map_epoch().towards(false);
        let mut others: Vec<Keyspace> = (1..PARTITIONS)
            .map(|_| {
                let mut empty = Keyspace::of_shape(SEED, KeyspaceShape::of(first.map_epoch(), false, PARTITIONS));
                empty.inherit_settings(first);
                empty.select(first.database());
                empty
            })
            .collect();
        first.split(others.iter_mut().map(Some).collect(), map_epoch, Extent::Returned, map_epoch.before());
        for other in &mut others {
            assert!(other.extent() == Extent::Returned && !other.serves(Scope::Own) && other.open(map_epoch));
        }
        self.several.extend(others);
        let spread = KeyspaceShape::of(map_epoch, false, PARTITIONS);
        assert!(self.several.iter().all(|each| each.shape() == spread && each.serves(Scope::Own)));
    }

    fn of(&mut self, key: &[u8]) -> &mut Keyspace {
        let count = self.several.len() as u16;
        &mut self.several[PartitionId::of_slot(slot_of(key), count).index()]
    }

    fn step(&mut self, number: usize, op: &Op) {
        let (now, tick) = (self.now, 100 * (number as u64 + 1));
        self.now += 7;
        match *op {
            Op::Select { database } => {
                self.one.select(DatabaseNo(database));
                self.several.iter_mut().for_each(|keyspace| keyspace.select(DatabaseNo(database)));
            }
            Op::Set { key, length, ttl } => {
                let (key, value) = (key_of(key), vec![number as u8; length.into()]);
                let deadline = ttl.map_or(Deadline::Clear, |ttl| Deadline::At(now + u64::from(ttl)));
                self.one.set_string(&key, &value, deadline, Some(tick));
                self.of(&key).set_string(&key, &value, deadline, Some(tick));
            }
            Op::Get { key } => {
                let key = key_of(key);
                let count = self.several.len() as u16;
                let other = &mut self.several[PartitionId::of_slot(slot_of(&key), count).index()];
                let found = [self.one.get(&key, now, Some(tick)), other.get(&key, now, Some(tick))];
                let [one, other] = found.map(|item| item.map(|item| (item.value, item.deadline, item.last_access)));
                assert_eq!(one, other);
            }
            Op::Remove { key } => {
                let key = key_of(key);
                assert_eq!(self.one.remove(&key), self.of(&key).remove(&key));
            }
            Op::Expect { key } => {
                let key: Arc<[u8]> = key_of(key).into();
                self.one.expect(&key);
                self.of(&key).expect(&key);
            }
            Op::Watch { key } => {
                let tokens = (WatchToken::default(), WatchToken::default());
                self.one.watch(&key_of(key), &tokens.0);
                self.of(&key_of(key)).watch(&key_of(key), &tokens.1);
                self.tokens.push(tokens);
            }
            Op::Policy { policy } => {
                self.exact &= policy != EvictionPolicy::AllKeysLfu;
                self.one.set_policy(policy);
                self.several.iter_mut().for_each(|keyspace| keyspace.set_policy(policy));
            }
            Op::Swap { one, other } => {
                self.one.swap_databases(DatabaseNo(one), DatabaseNo(other));
                self.several.iter_mut().for_each(|each| each.swap_databases(DatabaseNo(one), DatabaseNo(other)));
            }
            // The remaining operations need all keys in one keyspace.
            _ if self.several.len() == 1 => self.step_for_all(op),
            _ => {}
        }
        assert!(self.tokens.iter().all(|(one, other)| one.load(Ordering::Relaxed) == other.load(Ordering::Relaxed)));
    }

    fn step_for_all(&mut self, op: &Op) {
        let (now, database) = (self.now, self.one.database());
        let (one, all) = (&mut self.one, &mut self.several[0]);
        match *op {
            Op::Touched => {
                assert_eq!(one.has_touched(), all.has_touched());
                let [touched, same] = [one, all].map(|each| each.take_touched().into_iter().collect::<BTreeSet<_>>());
                assert_eq!(touched, same);
            }
            Op::RemoveExpired => {
                let [expired, same] = [&mut *one, &mut *all].map(|keyspace| {
                    let expired = keyspace.expired_keys(now, usize::MAX);
                    for (database, key) in &expired {
                        keyspace.select(*database);
                        assert_ne!(keyspace.remove_expired(key, now), ExpiryOutcome::Nothing);
                    }
                    expired.into_iter().collect::<BTreeSet<_>>()
                });
                assert_eq!(expired, same);
            }
            Op::Evict { count } => {
                let order = one.policy().order();
                let [victims, same] = [&mut *one, &mut *all].map(|keyspace| {
                    let mut victims = Vec::new();
                    keyspace.victims(&mut |victim| {
                        victims.push(match order {
                            Some(EvictionOrder::Recency) => victim.last_access,
                            Some(EvictionOrder::Deadline) => victim.deadline.unwrap_or(0),
                            // Random order.
                            _ => 0,
                        });
                        victims.len() < count
                    });
                    victims
                });
                assert_eq!(victims, same);
                // All access times differ, so both evict the same items.
                if order == Some(EvictionOrder::Recency) && self.exact {
                    let [removed, same] = [&mut *one, &mut *all].map(|keyspace| {
                        let mut left = count;
                        keyspace.remove_victims(EvictionGroup::Under(EvictionPolicy::default()), &mut |_| {
                            left = left.saturating_sub(1);
                            left > 0
                        })
                    });
                    assert_eq!(removed, same);
                }
            }
            Op::Clear => {
                drop(one.clear());
                drop(all.clear());
            }
            Op::ClearAll => {
                drop(one.clear_all());
                drop(all.clear_all());
            }
            Op::Copy => self.copy(),
            Op::Scan { count } => {
                let [keys, same] = [&*one, &*all].map(|keyspace| {
                    let (mut found, mut position) = (Vec::new(), 0);
                    loop {
                        position = keyspace.scan(position, count, now, &mut |key, _| found.push(key.to_vec()));
                        if position == 0 {
                            break;
                        }
                    }
                    found.sort();
                    found
                });
                assert_eq!(keys, same);
                assert_eq!(all.random_key(now, now).is_some(), !keys.is_empty());
            }
            _ => {}
        }
        // Callers select a database before they use it.
        self.one.select(database);
        self.several[0].select(database);
    }

    /// Takes a snapshot while some items change, and continues with the loaded keyspace.
    fn copy(&mut self) {
        let all = &mut self.several[0];
        let digest = all.digest();
        let mut arriving =
            SnapshotLoader::into(Keyspace::of_shape(SEED, KeyspaceShape::of(PartitionMapEpoch(1), true, PARTITIONS)));
        all.open_snapshot();
        loop {
            let mut snapshot_part = BytesMut::new();
            let more = all.read_snapshot_part(300, &mut snapshot_part);
            arriving.load(&snapshot_part, u64::MAX >> 16).unwrap();
            all.set_deadline(&key_of(7), Some(u64::MAX));
            if !more {
                break;
            }
        }
        drop(all.close_snapshot());
        let copy = arriving.finish().unwrap();
        assert_eq!((copy.digest(), copy.extent()), (digest, Extent::All));
        self.one.set_deadline(&key_of(7), Some(u64::MAX));
    }

    fn compare(&mut self) {
        // The TTL sum saturates at 0 for each region, so expired items would make the sums differ.
        self.step_for_all(&Op::RemoveExpired);
        self.one.select(DatabaseNo::FIRST);
        self.several[0].select(DatabaseNo::FIRST);
        let (one, all) = (&mut self.one, &mut self.several[0]);
        all.check_invariants();
        assert_eq!(one.digest(), all.digest());
        assert_eq!((one.len(), one.total_len(), one.is_empty()), (all.len(), all.total_len(), all.is_empty()));
        let [stats, same] = [&*one, &*all].map(|keyspace| {
            let mut stats = keyspace.stats(self.now);
            stats.sort_by_key(|(database, _)| *database);
            stats
        });
        assert_eq!(stats, same);
    }
}

/// Blocked clients are served in this order.
#[test]
fn awaited_keys_are_reported_in_touch_order() {
    let mut keyspace = Keyspace::of_shape(SEED, KeyspaceShape::of(PartitionMapEpoch(1), true, PARTITIONS));
    let keys: Vec<Arc<[u8]>> = (0..40).map(|number| key_of(number * 7 % 40).into()).collect();
    keys.iter().for_each(|key| keyspace.expect(key));
    keys.iter().for_each(|key| keyspace.set_string(key, b"value", Deadline::Clear, None));
    let touched: Vec<_> = keyspace.take_touched().into_iter().map(|(_, key)| key).collect();
    assert_eq!(touched, keys);
}

proptest! {
    #[test]
    fn several_regions_are_like_one(ops in prop::collection::vec(op(), 1..300)) {
        let mut pair = Pair::new(true);
        for (number, op) in ops.iter().enumerate() {
            pair.step(number, op);
        }
        pair.compare();
    }

    #[test]
    fn consolidation_changes_nothing(ops in prop::collection::vec((op(), prop::bool::weighted(0.15)), 1..300)) {
        let mut pair = Pair::new(true);
        for (number, (op, consolidates)) in ops.iter().enumerate() {
            pair.step(number, op);
            if *consolidates {
                pair.step_for_all(&Op::Touched);
                consolidation::tests::step(&mut pair.several[0]);
                // Clients that await a moved key are woken once.
                pair.several[0].take_touched();
            }
        }
        pair.several[0].transactions = Transactions::default();
        pair.compare();
    }

    #[test]
    fn merging_changes_nothing(before in prop::collection::vec(op(), 0..150), after in prop::collection::vec(op(), 1..150)) {
        let mut pair = Pair::new(false);
        for (number, op) in before.iter().enumerate() {
            pair.step(number, op);
        }
        pair.join();
        pair.compare();
        for (number, op) in after.iter().enumerate() {
            pair.step(before.len() + number, op);
        }
        pair.compare();
    }

    #[test]
    fn splitting_changes_nothing(
        before in prop::collection::vec(op(), 0..100),
        between in prop::collection::vec(op(), 0..100),
        after in prop::collection::vec(op(), 0..100),
    ) {
        let mut pair = Pair::new(false);
        let mut number = 0;
        let mut run = |pair: &mut Pair, ops: &[Op]| {
            for op in ops {
                pair.step(number, op);
                number += 1;
            }
        };
        run(&mut pair, &before);
        pair.join();
        run(&mut pair, &between);
        pair.split();
        run(&mut pair, &after);
        pair.join();
        pair.compare();
        prop_assert_eq!(pair.several[0].map_epoch(), PartitionMapEpoch(3));
    }
}

/// Pre-images do not pile up in regions and databases that the snapshot has not reached yet.
#[test]
fn the_snapshot_backlog_is_read_first() {
    let mut all = Keyspace::of_shape(SEED, KeyspaceShape::of(PartitionMapEpoch(1), true, PARTITIONS));
    let write = |all: &mut Keyspace, number: u32| {
        all.select(DatabaseNo(number as u16 % 3));
        all.set_string(format!("key:{number}").as_bytes(), &[b'v'; 100], Deadline::Clear, Some(1));
    };
    (0..6000).for_each(|number| write(&mut all, number));
    all.open_snapshot();
    let (mut most, mut next) = (0, 0);
    let mut snapshot_part = BytesMut::new();
    while all.read_snapshot_part(2000, &mut snapshot_part) {
        snapshot_part.clear();
        // In another order than that of their hashes.
        (next..next + 4).for_each(|number| write(&mut all, number * 7 % 6000));
        next += 4;
        most = most.max(all.snapshot_backlog_bytes());
    }
    assert!((400..4000).contains(&most), "{most}");
}
