//! Compares collections with naive models under random changes, while snapshots of them are read.

use super::CollectionKind;
use super::hash::HashMut;
use super::limits::Limits;
use super::list::{End, ListMut};
use super::listpack::Needle;
use super::set::SetMut;
use super::sorted_set::{Scoring, SortedSetMut};
use super::stream::tests::StreamModel;
use crate::{Deadline, HashSeed, Keyspace, SnapshotLoader, ValueRef};
use bytes::BytesMut;
use larder_base::feature_level::FeatureLevel;
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

pub(super) const KEY: &[u8] = b"collection";

/// A pseudo-random generator.
pub(super) struct TestRng(u64);

impl TestRng {
    pub(super) fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        (self.0 >> 33) as usize % bound
    }

    /// Short and long strings, numbers and others.
    pub(super) fn member(&mut self, different: usize) -> Vec<u8> {
        let number = self.below(different);
        match number % 7 {
            0 => number.to_string().into_bytes(),
            1 => format!("-{number}000000").into_bytes(),
            2 if self.below(40) == 0 => vec![b'x'; 60 + number % 300],
            3 => Vec::from([number as u8, (number >> 8) as u8, 0, 255]),
            _ => format!("member:{number}").into_bytes(),
        }
    }
}

/// The test of one type: random steps that change keyspace and model alike, and a comparison of the two.
pub(super) trait Model: Default {
    fn step(&mut self, keyspace: &mut Keyspace, rng: &mut TestRng, different: usize, growing: bool);
    fn compare(&self, value: Option<ValueRef<'_>>);
}

macro_rules! edit {
    ($keyspace:ident, $kind:ident, $mut:ident, |$name:ident| $body:expr) => {
        $keyspace
            .edit_collection(KEY, 0, CollectionKind::$kind, true, Some(1), |edit| {
                #[allow(unused_mut)]
                let mut $name = $mut(edit);
                $body
            })
            .expect("the kind is right")
            .expect("it is made")
    };
}

#[derive(Default)]
struct HashModel(BTreeMap<Vec<u8>, Vec<u8>>);

impl Model for HashModel {
    fn step(&mut self, keyspace: &mut Keyspace, rng: &mut TestRng, different: usize, growing: bool) {
        let field = rng.member(different);
        if rng.below(4) < if growing { 3 } else { 1 } {
            let value = rng.member(1000);
            let added = edit!(keyspace, Hash, HashMut, |hash| hash.set(&field, &value));
            assert_eq!(added, self.0.insert(field, value).is_none());
        } else {
            let removed = edit!(keyspace, Hash, HashMut, |hash| hash.remove(&field));
            assert_eq!(removed, self.0.remove(&field).is_some());
        }
    }

    fn compare(&self, value: Option<ValueRef<'_>>) {
        let Some(ValueRef::Hash(hash)) = value else { return assert!(self.0.is_empty() && value.is_none()) };
        assert_eq!(hash.len(), self.0.len());
        let found: BTreeMap<_, _> = hash.pairs().map(|(field, value)| (field.to_vec(), value.to_vec())).collect();
        assert_eq!(found, self.0);
        for (place, (field, value)) in hash.pairs().enumerate() {
            assert_eq!(hash.at(place), (field, value));
            assert_eq!(hash.get(&field.to_vec()), Some(value));
        }
        let (mut seen, mut next) = (BTreeSet::new(), 0);
        loop {
            next = hash.scan(next, 7, &mut |field, _| {
                seen.insert(field.to_vec());
            });
            if next == 0 {
                break;
            }
        }
        assert_eq!(seen.len(), self.0.len());
    }
}

#[derive(Default)]
struct SetModel(BTreeSet<Vec<u8>>);

impl Model for SetModel {
    fn step(&mut self, keyspace: &mut Keyspace, rng: &mut TestRng, different: usize, growing: bool) {
        // Only integers at first, so that the set passes through every form.
        let integers = self.0.len() < 100 && different.is_multiple_of(2);
        let member = if integers { rng.below(70_000).to_string().into_bytes() } else { rng.member(different) };
        if rng.below(4) < if growing { 3 } else { 1 } {
            let added = edit!(keyspace, Set, SetMut, |set| {
                set.expect(&member, 1);
                set.add(&member)
            });
            assert_eq!(added, self.0.insert(member));
        } else {
            let member = match self.0.range(member.clone()..).next().filter(|_| rng.below(2) == 0) {
                Some(there) => there.clone(),
                None => member,
            };
            let removed = edit!(keyspace, Set, SetMut, |set| set.remove(&member));
            assert_eq!(removed, self.0.remove(&member));
        }
    }

    fn compare(&self, value: Option<ValueRef<'_>>) {
        let Some(ValueRef::Set(set)) = value else { return assert!(self.0.is_empty() && value.is_none()) };
        let found: BTreeSet<_> = set.members().map(|member| member.to_vec()).collect();
        assert_eq!((set.len(), &found), (self.0.len(), &self.0));
        for (place, member) in set.members().enumerate() {
            assert_eq!(set.at(place), member);
            assert!(set.contains(&member.to_vec()));
        }
        assert!(!set.contains(b"none"));
    }
}

#[derive(Default)]
struct SortedSetModel(BTreeMap<Vec<u8>, i64>);

impl SortedSetModel {
    fn in_order(&self) -> Vec<(Vec<u8>, f64)> {
        let mut all: Vec<_> = self.0.iter().map(|(member, score)| (*score, member.clone())).collect();
        all.sort();
        all.into_iter().map(|(score, member)| (member, score as f64 / 4.0)).collect()
    }
}

impl Model for SortedSetModel {
    fn step(&mut self, keyspace: &mut Keyspace, rng: &mut TestRng, different: usize, growing: bool) {
        let member = rng.member(different);
        match rng.below(8) {
            0 if !growing => {
                let from = rng.below(self.0.len() + 1);
                let count = rng.below(4).min(self.0.len() - from);
                edit!(keyspace, SortedSet, SortedSetMut, |set| set.remove_ranks(from, count));
                for (member, _) in self.in_order().into_iter().skip(from).take(count) {
                    self.0.remove(&member);
                }
            }
            choice if choice < if growing { 6 } else { 2 } => {
                let score = rng.below(200) as i64 - 100;
                let done = edit!(keyspace, SortedSet, SortedSetMut, |set| set.set(&member, score as f64 / 4.0));
                let expected = match self.0.insert(member, score) {
                    None => Scoring::Added,
                    Some(old) if old == score => Scoring::Same,
                    Some(_) => Scoring::Updated,
                };
                assert_eq!(done, expected);
            }
            _ => {
                let removed = edit!(keyspace, SortedSet, SortedSetMut, |set| set.remove(&member));
                assert_eq!(removed, self.0.remove(&member).is_some());
            }
        }
    }

    fn compare(&self, value: Option<ValueRef<'_>>) {
        let Some(ValueRef::SortedSet(set)) = value else { return assert!(self.0.is_empty() && value.is_none()) };
        let expected = self.in_order();
        let mut found = Vec::new();
        set.visit(0, set.len(), false, &mut |member, score| found.push((member.to_vec(), score)));
        assert_eq!(found, expected);
        for (rank, (member, score)) in expected.iter().enumerate() {
            assert_eq!(set.rank(member), Some((rank, *score)));
            assert_eq!(set.score(member), Some(*score));
        }
        for bound in [-30.0, 0.0, 3.25] {
            let before = expected.iter().filter(|(_, score)| *score < bound).count();
            assert_eq!(set.count_before(&|score, _| score < bound), before);
        }
        let from = set.len() * 2 / 3;
        found.clear();
        set.visit(from, 10, true, &mut |member, score| found.push((member.to_vec(), score)));
        let backwards: Vec<_> = expected[..=from].iter().rev().take(10).cloned().collect();
        assert_eq!(found, backwards);
    }
}

#[derive(Default)]
struct ListModel(Vec<Vec<u8>>);

impl Model for ListModel {
    fn step(&mut self, keyspace: &mut Keyspace, rng: &mut TestRng, different: usize, growing: bool) {
        let element = rng.member(different);
        let (end, length) = (if rng.below(2) == 0 { End::Left } else { End::Right }, self.0.len());
        let choice = if length == 0 { 0 } else { rng.below(if growing { 14 } else { 10 }) };
        edit!(keyspace, List, ListMut, |list| match choice {
            0 | 10.. => {
                list.expect(1, element.len());
                list.push(end, &element);
                self.0.insert(if end == End::Left { 0 } else { length }, element);
            }
            1..=3 => {
                let popped = list.pop(end, |element| element.to_vec());
                assert_eq!(popped, self.0.remove(if end == End::Left { 0 } else { length - 1 }));
                list.shrunk();
            }
            4 => {
                let index = rng.below(length);
                list.set(index, &element);
                self.0[index] = element;
            }
            5 | 6 => {
                let index = rng.below(length + 1);
                list.insert(index, &element);
                self.0.insert(index, element);
            }
            7 => {
                let index = rng.below(length);
                let count = rng.below(length - index + 1).min(if growing { 3 } else { 40 });
                list.remove(index, count);
                self.0.drain(index..index + count);
                list.shrunk();
            }
            _ => {
                let element = self.0[rng.below(length)].clone();
                let limit = 1 + rng.below(3);
                let removed = list.remove_equal(&Needle::new(&element), limit, end);
                let mut left = limit;
                let mut keep = |other: &Vec<u8>| {
                    let goes = left > 0 && *other == element;
                    left -= usize::from(goes);
                    !goes
                };
                if end == End::Right {
                    self.0.reverse();
                }
                self.0.retain(&mut keep);
                if end == End::Right {
                    self.0.reverse();
                }
                assert_eq!(removed, limit - left);
            }
        });
    }

    fn compare(&self, value: Option<ValueRef<'_>>) {
        let Some(ValueRef::List(list)) = value else { return assert!(self.0.is_empty() && value.is_none()) };
        assert_eq!(list.len(), self.0.len());
        assert!(list.from(0).map(|element| element.to_vec()).eq(self.0.iter().cloned()));
        let last = list.len() - 1;
        assert!(list.back_from(last).map(|element| element.to_vec()).eq(self.0.iter().rev().cloned()));
        for index in [0, last / 3, last / 2, last] {
            assert_eq!(list.at(index).map(|element| element.to_vec()).as_ref(), self.0.get(index));
            assert!(list.from(index).map(|element| element.to_vec()).eq(self.0[index..].iter().cloned()));
            let before = self.0[..=index].iter().rev().cloned();
            assert!(list.back_from(index).map(|element| element.to_vec()).eq(before));
        }
        assert!(list.at(list.len()).is_none());
    }
}

/// Grows and shrinks one collection next to some strings. A snapshot is started at some point and read while the
/// collection changes.
pub(super) fn run<M: Model>(seed: u64, steps: usize, different: usize) {
    let (mut keyspace, mut model, mut rng) = (Keyspace::new(HashSeed([5; 16])), M::default(), TestRng(seed | 1));
    keyspace.set_limits(Limits::DEFAULT.at(FeatureLevel(1 + seed as u8 % 2)));
    (0..50u32).for_each(|n| keyspace.set_string(&n.to_le_bytes(), b"v", Deadline::Clear, Some(0)));
    let snapshot_at = rng.below(steps);
    let (mut digest, mut parts, mut more) = (0, Vec::new(), false);
    for step in 0..steps {
        if step == snapshot_at {
            digest = keyspace.digest();
            keyspace.open_snapshot();
            more = true;
        }
        model.step(&mut keyspace, &mut rng, different, step < steps * 2 / 3);
        if more && rng.below(20) == 0 {
            let mut snapshot_part = BytesMut::new();
            more = keyspace.read_snapshot_part(100, &mut snapshot_part);
            parts.push(snapshot_part);
        }
        if step % (steps / 12 + 1) == 0 {
            keyspace.check_invariants();
            model.compare(keyspace.peek(KEY, 0).and_then(|item| item.plain()));
        }
        if step == steps / 2 && keyspace.peek(KEY, 0).is_some() {
            keyspace.set_deadline(KEY, Some(1 << 50));
            let copy = keyspace.clone_collection(KEY).expect("it is there").0;
            keyspace.store_collection(b"copy", copy, Deadline::Clear, Some(3));
            let (moved, deadline) = keyspace.take_collection(KEY).expect("it is there");
            assert_eq!(deadline, Some(1 << 50));
            keyspace.store_collection(KEY, moved, Deadline::Clear, Some(3));
            let values = [KEY, b"copy"].map(|key| keyspace.peek(key, 0).and_then(|item| item.plain()));
            assert_eq!(values[0], values[1]);
        }
    }
    while more {
        let mut snapshot_part = BytesMut::new();
        more = keyspace.read_snapshot_part(1000, &mut snapshot_part);
        parts.push(snapshot_part);
    }
    drop(keyspace.close_snapshot());
    let mut copy = SnapshotLoader::new(HashSeed([5; 16]));
    parts.iter().for_each(|snapshot_part| copy.load(snapshot_part, 9).expect("a sound piece"));
    let mut copy = copy.finish().expect("all parts are there");
    assert_eq!(copy.digest(), digest);
    copy.check_invariants();
    model.compare(keyspace.peek(KEY, 0).and_then(|item| item.plain()));
    let value = keyspace.peek(KEY, 0).and_then(|item| item.plain());
    assert!(value.is_none() || keyspace.item_bytes(KEY).is_some());
    keyspace.check_invariants();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn hashes_are_maps(seed in any::<u64>(), steps in 1..3000usize, different in 1..1500usize) {
        run::<HashModel>(seed, steps, different);
    }

    #[test]
    fn sets_are_sets(seed in any::<u64>(), steps in 1..2500usize, different in 1..1500usize) {
        run::<SetModel>(seed, steps, different);
    }

    #[test]
    fn sorted_sets_are_sorted(seed in any::<u64>(), steps in 1..1500usize, different in 1..800usize) {
        run::<SortedSetModel>(seed, steps, different);
    }

    #[test]
    fn lists_are_lists(seed in any::<u64>(), steps in 1..2500usize, different in 1..200usize) {
        run::<ListModel>(seed, steps, different);
    }

    #[test]
    fn streams_are_logs(seed in any::<u64>(), steps in 1..2500usize, different in 1..400usize) {
        run::<StreamModel>(seed, steps, different);
    }

    /// Corrupt encodings are refused or load as something else, without a panic.
    #[test]
    fn corrupt_encodings_do_not_panic(
        seed in any::<u64>(), steps in 1..400usize,
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..4)
    ) {
        fn tamper<M: Model>(seed: u64, steps: usize, changes: &[(prop::sample::Index, u8)]) {
            let (mut keyspace, mut model, mut rng) = (Keyspace::new(HashSeed([5; 16])), M::default(), TestRng(seed | 1));
            keyspace.set_limits(Limits::DEFAULT.at(FeatureLevel::NEWEST));
            (0..steps).for_each(|_| model.step(&mut keyspace, &mut rng, 300, true));
            let Some(value) = keyspace.peek(KEY, 0).and_then(|item| item.plain()) else { return };
            let mut bytes = value.encoded();
            for (index, byte) in changes {
                let at = index.index(bytes.len());
                bytes[at] ^= byte;
            }
            if let Some(stored) = super::decoding::decode(&bytes, HashSeed([5; 16])) {
                keyspace.store_collection(KEY, crate::DetachedCollection(stored), Deadline::Clear, None);
                keyspace.check_invariants();
            }
        }
        tamper::<HashModel>(seed, steps, &changes);
        tamper::<SetModel>(seed, steps, &changes);
        tamper::<SortedSetModel>(seed, steps, &changes);
        tamper::<ListModel>(seed, steps, &changes);
        tamper::<StreamModel>(seed, steps, &changes);
    }
}

/// An element that is too long for Redis's listpacks does not turn a collection of a few hundred bytes into a hash
/// table.
#[test]
fn small_collections_with_long_elements_are_lean() {
    let long = [b'x'; 70];
    let encoding = |keyspace: &Keyspace| match keyspace.peek(KEY, 0).and_then(|item| item.plain()) {
        Some(ValueRef::Hash(hash)) => hash.encoding(),
        Some(ValueRef::Set(set)) => set.encoding(),
        Some(ValueRef::SortedSet(set)) => set.encoding(),
        _ => "",
    };
    let bytes = |level: FeatureLevel, fill: &dyn Fn(&mut Keyspace)| {
        let mut keyspace = Keyspace::new(HashSeed([5; 16]));
        keyspace.set_limits(Limits::DEFAULT.at(level));
        fill(&mut keyspace);
        keyspace.check_invariants();
        (encoding(&keyspace), keyspace.item_bytes(KEY).expect("it is there"))
    };
    let session = |keyspace: &mut Keyspace| {
        edit!(keyspace, Hash, HashMut, |hash| {
            assert!(hash.set(b"user", b"1") && hash.set(b"ip", b"10.0.0.1") && hash.set(b"agent", &long));
        });
    };
    let tag = |keyspace: &mut Keyspace| assert!(edit!(keyspace, Set, SetMut, |set| set.add(&long)));
    let rank = |keyspace: &mut Keyspace| {
        assert_eq!(edit!(keyspace, SortedSet, SortedSetMut, |set| set.set(&long, 1.0)), Scoring::Added);
    };
    for (fill, name, most) in
        [(&session as &dyn Fn(&mut Keyspace), "hashtable", 190), (&tag, "hashtable", 150), (&rank, "skiplist", 150)]
    {
        let (now, before) = (bytes(FeatureLevel::NEWEST, fill), bytes(FeatureLevel::FIRST, fill));
        assert_eq!((now.0, before.0), (name, name));
        assert!(now.1 <= most && before.1 <= 1700, "{name}: {} and {} bytes", now.1, before.1);
    }
    // It becomes a hash table when it outgrows the limit, but not from repeated replacement of a value.
    let grown = |fields: u8| {
        bytes(FeatureLevel::NEWEST, &|keyspace| {
            edit!(keyspace, Hash, HashMut, |hash| {
                (0..fields).for_each(|field| assert!(hash.set(&[b'f', field], &[b'y'; 1000])));
                assert!(!hash.set(b"f\0", &[b'z'; 1000]));
            });
        })
    };
    assert!(grown(1).1 < 1150 && grown(3).1 > 3400, "{:?} {:?}", grown(1), grown(3));
}

/// Upper bounds of the memory for each element of large collections, with names of ten bytes.
#[test]
fn large_collections_are_lean() {
    const COUNT: usize = 100_000;
    let name = |number: usize| format!("m{number:09}").into_bytes();
    let bytes = |fill: &dyn Fn(&mut Keyspace)| {
        let mut keyspace = Keyspace::new(HashSeed([5; 16]));
        fill(&mut keyspace);
        keyspace.check_invariants();
        keyspace.item_bytes(KEY).expect("it is there") as f64 / COUNT as f64
    };
    let hash = bytes(&|keyspace| {
        edit!(keyspace, Hash, HashMut, |hash| (0..COUNT).for_each(|n| assert!(hash.set(&name(n), &name(n)))));
    });
    let set = bytes(&|keyspace| {
        edit!(keyspace, Set, SetMut, |set| (0..COUNT).for_each(|n| assert!(set.add(&name(n)))));
    });
    let sorted = bytes(&|keyspace| {
        edit!(keyspace, SortedSet, SortedSetMut, |set| (0..COUNT)
            .for_each(|n| assert_eq!(set.set(&name(n), (n * 7919 % COUNT) as f64), Scoring::Added)));
    });
    let list = bytes(&|keyspace| {
        edit!(keyspace, List, ListMut, |list| (0..COUNT).for_each(|n| list.push(End::Right, &name(n))));
    });
    assert!(hash < 58.0 && set < 39.0 && sorted < 80.0 && list < 13.0, "{hash} {set} {sorted} {list}");
}
