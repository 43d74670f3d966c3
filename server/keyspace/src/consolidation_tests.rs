use super::*;
use crate::collections::CollectionKind;
use crate::collections::list::{End, ListMut};
use crate::key_history::{self, Cut};
use crate::tests::SEED;
use crate::{KeyspaceShape, Scope, StoredItem};
use larder_base::map_epoch::PartitionMapEpoch;
use std::collections::BTreeSet;
use std::sync::Arc;

const PARTITIONS: u16 = 4;
const KEYS: usize = 300;

fn key_of(number: usize) -> Vec<u8> {
    format!("key:{number}").into_bytes()
}

/// Strings and lists with deadlines, of which every third is blessed.
fn filled() -> Keyspace {
    let mut keyspace = Keyspace::of_shape(SEED, KeyspaceShape::of(PartitionMapEpoch(1), true, PARTITIONS));
    for number in 0..KEYS {
        let (key, tick) = (key_of(number), Some(number as Tick + 1));
        if number % 2 == 0 {
            keyspace.set_string(&key, &vec![b'v'; number * 50], Deadline::Clear, tick);
        } else {
            let push = |edit: &mut crate::collections::Edit<'_>| {
                (0..number * 3).for_each(|element| ListMut(edit).push(End::Left, &key_of(element)));
            };
            keyspace.edit_collection(&key, 0, CollectionKind::List, true, tick, push).expect("there was none");
        }
        keyspace.set_deadline(&key, Some(1000 + number as u64));
        keyspace.set_blessed(&key, number % 3 == 0);
    }
    keyspace
}

/// Takes a step of about ten items, if one is left.
pub(crate) fn step(keyspace: &mut Keyspace) -> bool {
    let Some(map) = next_step(keyspace, 10, usize::MAX) else { return false };
    let map = Arc::new(KeyMap { version: map.version + 1, ..map });
    advance(keyspace, Ownership { partition: PartitionId(0), map }, Some(1));
    true
}

#[test]
fn items_arrive_as_they_were() {
    let facts = |keyspace: &Keyspace| {
        let of = |key: Vec<u8>| (keyspace.export(&key), keyspace.peek(&key, 0).map(|item| item.last_access));
        Vec::from_iter((0..KEYS).map(key_of).map(of))
    };
    let mut keyspace = filled();
    let before = facts(&keyspace);
    while step(&mut keyspace) {
        assert!(facts(&keyspace) == before);
        keyspace.check_invariants();
    }
    assert_eq!(keyspace.own.len(), KEYS);
}

#[test]
fn a_scan_meets_each_key_once_while_keys_move() {
    for (count, is_blessed) in [(1, false), (7, false), (1, true), (7, true)] {
        let (mut keyspace, mut found, mut position) = (filled(), Vec::new(), 0);
        loop {
            step(&mut keyspace);
            let visit = &mut |key: &[u8], _: StoredItem<'_>| found.push(key.to_vec());
            position = match is_blessed {
                true => keyspace.scan_blessed(position, count, 0, visit),
                false => keyspace.scan(position, count, 0, visit),
            };
            if position == 0 {
                break;
            }
        }
        let wanted = BTreeSet::from_iter((0..KEYS).filter(|number| !is_blessed || number % 3 == 0).map(key_of));
        assert_eq!((found.len(), BTreeSet::from_iter(found)), (wanted.len(), wanted));
    }
}

#[test]
fn a_key_history_has_the_writes_around_a_move_in_order() {
    let mut keyspace = filled();
    key_history::open(&mut keyspace, 1, 0);
    (0..20).for_each(|number| assert!(keyspace.remove(&key_of(number))));
    while step(&mut keyspace) {}
    (0..10).for_each(|number| keyspace.set_string(&key_of(number), b"", Deadline::Clear, None));
    key_history::mark(&mut keyspace, 1);
    let history = key_history::read(&keyspace, 1, 0).expect("it is open");
    let cut = Cut::of([&history[..]].into_iter()).expect("it is marked");
    assert_eq!((cut.len, cut.changed.len()), (KEYS as u64 - 10, 20));
    assert!((0..20).all(|number| cut.changed[&key_of(number)[..]] == (number < 10)));
}

#[test]
fn after_a_split_at_any_step_each_partition_has_the_keys_that_it_owns() {
    for steps in 1.. {
        let (mut first, epoch) = (filled(), PartitionMapEpoch(2));
        let is_done = !(0..steps).all(|_| step(&mut first));
        let mut others = Vec::from_iter((1..PARTITIONS).map(|_| Keyspace::new(SEED)));
        first.split(others.iter_mut().map(Some).collect(), epoch, Extent::Own, epoch);
        for key in (0..KEYS).map(key_of) {
            let has = |it: &&Keyspace| it.owns(&key) || it.peek(&key, 0).is_some();
            let holders = Vec::from_iter(others.iter().chain([&first]).filter(has));
            assert!(matches!(holders[..], [it] if it.owns(&key) && it.peek(&key, 0).is_some()), "after {steps} steps");
        }
        if is_done {
            return assert!(first.serves(Scope::All) && first.len() == KEYS);
        }
    }
}
