use super::*;
use crate::collections::CollectionKind;
use crate::collections::list::{End, ListMut};
use crate::{Deadline, EvictionGroup, EvictionOrder, EvictionPolicy, HashSeed, Keyspace, Policies, SnapshotLoader};
use bytes::BytesMut;
use larder_base::ids::DatabaseNo;
use larder_base::random::SplitMix;
use proptest::prelude::*;
use std::collections::BTreeMap;

const POLICIES: [EvictionPolicy; 10] = {
    use EvictionPolicy::*;
    [
        AllKeysLru,
        CacheLru,
        AllKeysLfu,
        AllKeysRandom,
        AllKeysGdsf,
        AllKeysAuto,
        VolatileLru,
        VolatileTtl,
        VolatileLfu,
        VolatileRandom,
    ]
};

type Name = (DatabaseNo, Vec<u8>);

#[derive(Clone, Copy, Default)]
struct Item {
    used: u64,
    deadline: Option<u64>,
    is_blessed: bool,
    is_list: bool,
}

/// The first byte of the keys of queues.
const QUEUE: u8 = 3;

fn configure(keyspace: &mut Keyspace, policy: EvictionPolicy, prefixes: &[u8]) {
    let protection = ProtectionRules::new(prefixes.iter().map(|byte| ("", Pattern::prefix(&[*byte]))).collect());
    let queues = ProtectionRules::new(vec![("", Pattern::prefix(&[QUEUE]))]);
    keyspace.set_policies(&Policies { protection, queues, ..Policies::common(policy) });
}

fn victims(keyspace: &mut Keyspace, count: usize) -> Vec<Name> {
    let mut all = Vec::new();
    keyspace.victims(&mut |victim| {
        all.push((victim.database, victim.key.to_vec()));
        all.len() < count
    });
    all
}

/// Makes one random change to both. Some keys are too long for a chunk.
fn change(keyspace: &mut Keyspace, model: &mut BTreeMap<Name, Item>, rng: &mut SplitMix, used: u64) {
    let (database, number) = (DatabaseNo((rng.below(8) == 0).into()), rng.below(80) as u8);
    let key = [vec![rng.below(4) as u8, number], vec![0; if number == 0 { 9000 } else { 0 }]].concat();
    let name = (database, key.clone());
    keyspace.select(database);
    match rng.below(8) {
        0 => assert_eq!(keyspace.remove(&key), model.remove(&name).is_some()),
        1..4 => {
            let is_blessed = rng.below(3) > 0;
            let before = model.get_mut(&name).map(|item| std::mem::replace(&mut item.is_blessed, is_blessed));
            assert_eq!(keyspace.set_blessed(&key, is_blessed), before == Some(!is_blessed));
        }
        _ => {
            let deadline = (rng.below(2) == 0).then(|| 1 + rng.next_u64() % (1 << 40));
            let (value, at) = (vec![0; [1, 1, 1, 300, 20_000][rng.below(5)]], deadline.map(Deadline::At));
            let is_list = rng.below(3) == 0;
            if is_list {
                let list = keyspace.build(CollectionKind::List, |edit| ListMut(edit).push(End::Left, &value));
                keyspace.store_collection(&key, list, at.unwrap_or(Deadline::Clear), Some(used));
            } else {
                keyspace.set_string(&key, &value, at.unwrap_or(Deadline::Clear), Some(used));
            }
            let item = model.entry(name).or_default();
            (item.used, item.deadline, item.is_list) = (used, deadline, is_list);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn the_tree_matches_as_its_patterns_do(
        patterns in prop::collection::vec((any::<bool>(), "[ab]{1,4}"), 1..9),
        keys in prop::collection::vec("[ab]{0,5}", 40),
    ) {
        let rule = |(is_prefix, text): &(bool, String)| Pattern { is_prefix: *is_prefix, bytes: text.clone().into() };
        let tree = ProtectionRules::new(patterns.iter().map(|it| (&*it.1, rule(it))).collect()).unwrap();
        for key in keys {
            let matching = patterns.iter().filter(|it| rule(it).matches(key.as_bytes()));
            prop_assert_eq!(tree.rule_of(key.as_bytes()), matching.map(|it| &*it.1).min());
        }
    }

    #[test]
    fn the_victims_are_the_unprotected_items(seed: u64, policy in prop::sample::select(&POLICIES[..])) {
        let (mut keyspace, mut model) = (Keyspace::new(HashSeed::default()), BTreeMap::new());
        let (mut rng, mut prefixes) = (SplitMix::new(seed), Vec::new());
        for round in 0..40 {
            if round % 8 == 0 {
                prefixes = (0..4).filter(|_| rng.below(2) == 0).collect();
                configure(&mut keyspace, policy, &prefixes);
            }
            (0..30).for_each(|step| change(&mut keyspace, &mut model, &mut rng, 1000 * round + step + 1));
            keyspace.estimate_evictable(EvictionGroup::Under(policy));
            let is_evictable = |((_, key), item): &(&Name, &Item)| {
                let is_spared = match policy {
                    EvictionPolicy::CacheLru => key[0] == QUEUE || item.is_list && item.deadline.is_none(),
                    _ => policy.is_volatile() && item.deadline.is_none(),
                };
                !item.is_blessed && !prefixes.contains(&key[0]) && !is_spared
            };
            let mut expected: Vec<Name> = model.iter().filter(is_evictable).map(|(name, _)| name.clone()).collect();
            let mut offered = victims(&mut keyspace, usize::MAX);
            match policy.order() {
                Some(EvictionOrder::Recency) => expected.sort_by_key(|name| model[name].used),
                Some(EvictionOrder::Deadline) => expected.sort_by_key(|name| model[name].deadline),
                _ => offered.sort(),
            }
            prop_assert_eq!(offered, expected);
            keyspace.check_invariants();
        }
    }

    #[test]
    fn rollbacks_snapshots_and_exports_keep_blessings(seed: u64) {
        let (mut keyspace, mut model) = (Keyspace::new(HashSeed::default()), BTreeMap::new());
        let mut rng = SplitMix::new(seed);
        keyspace.set_policy(EvictionPolicy::AllKeysLru);
        (1..500).for_each(|step| change(&mut keyspace, &mut model, &mut rng, step));
        let (digest, mut later) = (keyspace.digest(), model.clone());
        keyspace.open_snapshot();
        keyspace.savepoint();
        (500..900).for_each(|step| change(&mut keyspace, &mut later, &mut rng, step));
        keyspace.rollback();
        keyspace.check_invariants();
        prop_assert_eq!(keyspace.digest(), digest);
        let (mut loader, mut later, mut more) = (SnapshotLoader::new(keyspace.seed()), model.clone(), true);
        while more {
            change(&mut keyspace, &mut later, &mut rng, 1000);
            let mut part = BytesMut::new();
            more = keyspace.read_snapshot_part(3000, &mut part);
            loader.load(&part, 1000).unwrap();
        }
        let mut copy = loader.finish().unwrap();
        prop_assert_eq!(copy.digest(), digest);
        for ((database, key), item) in model {
            copy.select(database);
            keyspace.import(b"imported", &copy.export(&key).unwrap(), None).unwrap();
            prop_assert_eq!([copy.is_blessed(&key), keyspace.is_blessed(b"imported")], [item.is_blessed; 2]);
        }
    }
}

#[test]
fn a_few_victims_are_found_among_many_pages_and_all_after_the_pattern_has_gone() {
    for policy in POLICIES {
        let mut keyspace = Keyspace::new(HashSeed::default());
        configure(&mut keyspace, policy, b"p");
        for number in 0..30_000 {
            let key = format!("{}{number}", if number % 10_000 == 7 { 'c' } else { 'p' });
            keyspace.set_string(key.as_bytes(), &[0; 1000], Deadline::At(9), None);
        }
        assert_eq!(keyspace.remove_victims(EvictionGroup::Under(policy), &mut |_| true), 3, "{policy:?}");
        assert_eq!(victims(&mut keyspace, 1), []);
        configure(&mut keyspace, policy, b"q");
        while let Some((_, key)) = victims(&mut keyspace, 1).pop() {
            keyspace.remove(&key);
        }
        assert_eq!(keyspace.len(), 0, "{policy:?}");
    }
}

#[test]
fn a_spared_list_is_a_victim_once_it_has_a_deadline_is_a_string_or_the_policy_has_changed() {
    let changes: [fn(&mut Keyspace); 3] = [
        |keyspace| assert!(keyspace.set_deadline(b"jobs", Some(9))),
        |keyspace| keyspace.set_string(b"jobs", b"12345", Deadline::Clear, None),
        |keyspace| configure(keyspace, EvictionPolicy::AllKeysLru, b""),
    ];
    for change in changes {
        let mut keyspace = Keyspace::new(HashSeed::default());
        configure(&mut keyspace, EvictionPolicy::CacheLru, b"");
        let list = keyspace.build(CollectionKind::List, |edit| ListMut(edit).push(End::Left, b"job"));
        keyspace.store_collection(b"jobs", list, Deadline::Clear, Some(1));
        assert_eq!(victims(&mut keyspace, 1), []);
        assert!(keyspace.is_spared(b"jobs") && keyspace.unevictable_bytes() > 0);
        change(&mut keyspace);
        assert_eq!(victims(&mut keyspace, 1), [(DatabaseNo(0), b"jobs".to_vec())]);
        assert_eq!(keyspace.unevictable_bytes(), 0);
    }
}

#[test]
fn a_blessing_counts_as_memory_and_ends_with_its_key() {
    let mut keyspace = Keyspace::new(HashSeed::default());
    let list = keyspace.build(CollectionKind::List, |edit| ListMut(edit).push(End::Left, b"job"));
    keyspace.store_collection(b"queue", list, Deadline::Clear, None);
    let (digest, bytes) = (keyspace.digest(), keyspace.memory_bytes());
    assert!(keyspace.set_blessed(b"queue", true));
    assert!(keyspace.digest() != digest && keyspace.memory_bytes() > bytes);
    keyspace.take_collection(b"queue");
    assert!(!keyspace.is_blessed(b"queue"));
}
