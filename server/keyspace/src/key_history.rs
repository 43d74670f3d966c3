//! Key histories: the keys that come and go while KEYS or DBSIZE reads several partitions, or one in slices.
//!
//! The reader opens a history in each partition, marks each, and closes each: three rounds, of which none begins before
//! the last has ended. Marking and closing wait for the transactions that hold locks then, but nothing waits for the
//! reader. From the histories it computes a [`Cut`], which has each command whole or not at all.
//!
//! A history is a sequence of *groups*. One begins with the COMMIT or the APPLY of a distributed transaction, and
//! another after each APPLY. A command that writes several solo partitions under their locks counts as a transaction.
//! So a group holds whole commands, or one partition's share of a transaction. The cut has
//!
//! 1. the groups that begin before their history's mark, and so all that was acknowledged before the reader began;
//! 2. with a group, the other groups of its transaction;
//! 3. with a group, the earlier groups that change one of its keys.
//!
//! All these transactions have committed before the last mark, so each partition has applied them when it is closed.
//! One that a partition has applied before its history was open is applied everywhere before the marks.
//!
//! Histories belong to one replica, and are no replicated state.

use crate::Keyspace;
use crate::transactions::TransactionId;
use larder_base::byte_reader::ByteReader;
use larder_base::clock::UnixMs;
use larder_base::ids::DatabaseNo;
use larder_base::varint::{put_bytes, put_number};
use std::collections::{BTreeMap, HashMap};

/// A longer history of a region is dropped, and so is an older one: its reader may be gone.
const BYTES_MAX: usize = 2 << 20;
const LIFE_NS: u64 = 120_000_000_000;

/// The first byte of a record. A key or a transaction's id follows, with its length; then a removed key's deadline.
const ADDED: u8 = 0;
const REMOVED: u8 = 1;
const GROUP: u8 = 2;
const MARK: u8 = 3;

/// The history of one reader in one region.
pub(crate) struct KeyHistory {
    id: u64,
    database: DatabaseNo,
    opened_ns: u64,
    records: Vec<u8>,
}

impl KeyHistory {
    fn put(&mut self, kind: u8, bytes: &[u8]) {
        self.records.push(kind);
        put_bytes(&mut self.records, bytes);
    }
}

/// The open histories of a region.
#[derive(Default)]
pub(crate) struct KeyHistories(Vec<KeyHistory>);

impl KeyHistories {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Notes that a key is added, or removed with this deadline (0: none).
    #[cold]
    pub fn note(&mut self, database: DatabaseNo, key: &[u8], removed_deadline: Option<UnixMs>) {
        for history in self.0.iter_mut().filter(|history| history.database == database) {
            history.put(if removed_deadline.is_some() { REMOVED } else { ADDED }, key);
            removed_deadline.into_iter().for_each(|deadline| put_number(&mut history.records, deadline));
        }
        self.0.retain(|history| history.records.len() <= BYTES_MAX);
    }

    /// Must be called when whole databases change. The readers then start again.
    pub fn clear(&mut self) {
        self.0.clear();
    }
}

/// Opens a history of the selected database at boot time `now_ns`.
pub fn open(keyspace: &mut Keyspace, id: u64, now_ns: u64) {
    let database = keyspace.database();
    for KeyHistories(all) in keyspace.all_mut().map(|region| &mut region.key_histories) {
        all.retain(|history| history.id != id);
        all.push(KeyHistory { id, database, opened_ns: now_ns, records: Vec::new() });
    }
}

pub fn mark(keyspace: &mut Keyspace, id: u64) {
    let histories = keyspace.all_mut().flat_map(|region| &mut region.key_histories.0);
    histories.filter(|history| history.id == id).for_each(|history| history.put(MARK, b""));
}

/// Whether any reader has a history here.
#[inline]
pub fn is_open(keyspace: &Keyspace) -> bool {
    !keyspace.own.key_histories.is_empty()
}

/// Begins a group, with the id of its transaction if it has one.
#[inline]
pub fn begin_group(keyspace: &mut Keyspace, transaction: Option<TransactionId>) {
    for history in &mut keyspace.own.key_histories.0 {
        history.put(GROUP, transaction.map(TransactionId::to_bytes).as_ref().map_or(&[], |id| id));
    }
}

/// The number of keys, the time and the history of each region, for [`Cut::of`]. `None` if a history was dropped.
pub fn read(keyspace: &Keyspace, id: u64, now: UnixMs) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    put_number(&mut out, keyspace.len() as u64);
    put_number(&mut out, now);
    // A consolidation moves keys into the own region, which thus has their later changes.
    for region in keyspace.others.iter().chain([&keyspace.own]) {
        put_bytes(&mut out, &region.key_histories.0.iter().find(|history| history.id == id)?.records);
    }
    Some(out)
}

pub fn close(keyspace: &mut Keyspace, id: u64) {
    keyspace.all_mut().for_each(|region| region.key_histories.0.retain(|history| history.id != id));
}

/// Drops the histories whose readers have not come back.
pub fn drop_abandoned(keyspace: &mut Keyspace, now_ns: impl FnOnce() -> u64) {
    if keyspace.all().any(|region| !region.key_histories.is_empty()) {
        let now_ns = now_ns();
        let is_alive = |history: &KeyHistory| now_ns < history.opened_ns + LIFE_NS;
        keyspace.all_mut().for_each(|region| region.key_histories.0.retain(is_alive));
    }
}

/// A key that was added or removed.
struct Change<'a> {
    key: &'a [u8],
    is_added: bool,
    /// Whether KEYS would have listed the key before.
    was_listed: bool,
    /// The group of the key's last change before this one.
    follows: Option<usize>,
}

#[derive(Default)]
struct Group<'a> {
    transaction: &'a [u8],
    is_before_mark: bool,
    changes: Vec<Change<'a>>,
}

/// A state of all partitions in which each command has taken effect whole or not at all.
#[derive(Debug, Default)]
pub struct Cut<'a> {
    /// The number of keys.
    pub len: u64,
    /// The keys that came or went while the histories were open, and whether each exists. Others were there all the
    /// time or never.
    pub changed: BTreeMap<&'a [u8], bool>,
}

impl<'a> Cut<'a> {
    /// Combines what was [read] from each partition. `None` if that is malformed, or a mark is missing.
    pub fn of(partitions: impl Iterator<Item = &'a [u8]>) -> Option<Self> {
        let (mut cut, mut groups) = (Self::default(), Vec::new());
        for partition in partitions {
            let mut reader = ByteReader::new(partition);
            cut.len += reader.varint()?;
            let now = reader.varint()?;
            while !reader.rest().is_empty() {
                read_groups(reader.bytes()?, now, &mut groups)?;
            }
        }
        for (group, is_included) in groups.iter().zip(included(&groups)) {
            for Change { key, is_added, was_listed, .. } in &group.changes {
                if is_included {
                    cut.changed.insert(key, *is_added);
                } else {
                    cut.changed.entry(key).or_insert(*was_listed);
                    cut.len = cut.len.wrapping_add_signed(if *is_added { -1 } else { 1 });
                }
            }
        }
        Some(cut)
    }
}

fn read_groups<'a>(records: &'a [u8], now: UnixMs, groups: &mut Vec<Group<'a>>) -> Option<()> {
    let (mut reader, mut last_groups, mut is_before_mark) = (ByteReader::new(records), HashMap::new(), true);
    groups.push(Group { is_before_mark, ..Group::default() });
    while let Some(kind) = reader.byte() {
        match (kind, reader.bytes()?) {
            (MARK, _) => is_before_mark = false,
            (GROUP, transaction) => groups.push(Group { transaction, is_before_mark, changes: Vec::new() }),
            (_, key) => {
                let was_listed = kind == REMOVED && !(1..=now).contains(&reader.varint()?);
                let follows = last_groups.insert(key, groups.len() - 1);
                groups.last_mut()?.changes.push(Change { key, is_added: kind == ADDED, was_listed, follows });
            }
        }
    }
    (!is_before_mark).then_some(())
}

/// For each group, whether it is in the cut.
fn included(groups: &[Group<'_>]) -> Vec<bool> {
    let mut shares: HashMap<&[u8], Vec<usize>> = HashMap::new();
    for (number, group) in groups.iter().enumerate().filter(|(_, group)| !group.transaction.is_empty()) {
        shares.entry(group.transaction).or_default().push(number);
    }
    let mut is_included = vec![false; groups.len()];
    let mut needed: Vec<usize> = (0..groups.len()).filter(|number| groups[*number].is_before_mark).collect();
    while let Some(number) = needed.pop() {
        if !std::mem::replace(&mut is_included[number], true) {
            needed.extend(shares.remove(groups[number].transaction).into_iter().flatten());
            needed.extend(groups[number].changes.iter().filter_map(|change| change.follows));
        }
    }
    is_included
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Deadline, HashSeed};
    use larder_base::ids::NodeNo;
    use larder_base::random::SplitMix;

    /// Keys that move between partitions. The new name is stored at the commit, and the old one stays locked until a
    /// later APPLY removes it, or the other way round.
    struct Renames {
        partitions: Vec<Keyspace>,
        /// Each key with its partition, and whether it is locked.
        keys: Vec<(usize, Vec<u8>, bool)>,
        unapplied: Vec<(TransactionId, usize, Vec<u8>, bool)>,
        rng: SplitMix,
        count: u64,
    }

    impl Renames {
        fn change(&mut self, id: TransactionId, partition: usize, key: &[u8], is_added: bool) {
            begin_group(&mut self.partitions[partition], Some(id));
            match is_added {
                true => self.partitions[partition].set_string(key, b"", Deadline::Clear, None),
                false => assert!(self.partitions[partition].remove(key)),
            }
        }

        fn apply(&mut self, at: usize) {
            let (id, partition, key, is_added) = self.unapplied.remove(at);
            self.change(id, partition, &key, is_added);
            begin_group(&mut self.partitions[partition], None);
            self.keys.iter_mut().filter(|it| it.1 == key).for_each(|it| it.2 = false);
        }

        fn go_on(&mut self) {
            for _ in 0..self.rng.below(12) {
                let (at, to, adds_first) = (self.rng.below(8), self.rng.below(3), self.rng.below(2) == 0);
                if at < self.unapplied.len() {
                    self.apply(at);
                } else if let Some((from, old, false)) = self.keys.get(at % 4).cloned() {
                    self.count += 1;
                    let id = TransactionId { node: NodeNo(1), incarnation: 1, number: self.count };
                    let new = self.count.to_string().into_bytes();
                    self.keys[at % 4] = (to, new.clone(), !adds_first);
                    let (first, last) = if adds_first { ((to, new), (from, old)) } else { ((from, old), (to, new)) };
                    self.change(id, first.0, &first.1, adds_first);
                    self.unapplied.push((id, last.0, last.1, !adds_first));
                }
            }
        }

        /// Visits each partition once it has released its present locks.
        fn round<T>(&mut self, mut visit: impl FnMut(&mut Keyspace) -> T) -> Vec<T> {
            let visit_one = |partition| {
                self.go_on();
                while let Some(at) = self.unapplied.iter().position(|it| it.1 == partition) {
                    self.apply(at);
                }
                visit(&mut self.partitions[partition])
            };
            (0..3).map(visit_one).collect()
        }
    }

    #[test]
    fn a_cut_has_each_renamed_key_once() {
        let mut torn = 0;
        for seed in 0..500 {
            let mut partitions: Vec<_> = (0..3).map(|_| Keyspace::new(HashSeed::default())).collect();
            let keys: Vec<_> = (0..4).map(|number| (0, vec![b'a' + number], false)).collect();
            keys.iter().for_each(|it| partitions[0].set_string(&it.1, b"", Deadline::Clear, None));
            let mut renames = Renames { partitions, keys, unapplied: Vec::new(), rng: SplitMix::new(seed), count: 0 };
            let mut listed = Vec::new();
            renames.round(|keyspace| open(keyspace, 7, 0));
            renames.round(|keyspace| {
                mark(keyspace, 7);
                keyspace.each_key(0, &mut |key| listed.push(key.to_vec()));
            });
            let histories = renames.round(|keyspace| read(keyspace, 7, 0).unwrap());
            let cut = Cut::of(histories.iter().map(Vec::as_slice)).unwrap();
            let unchanged = listed.iter().filter(|key| !cut.changed.contains_key(&key[..])).count();
            assert_eq!((cut.len, unchanged + cut.changed.values().filter(|it| **it).count()), (4, 4), "seed {seed}");
            torn += usize::from(listed.len() != 4);
        }
        assert!(torn > 100, "only {torn} listings needed a correction");
    }

    #[test]
    fn a_history_is_dropped_by_a_flush_by_its_length_and_by_its_age() {
        let drops: [fn(&mut Keyspace); 3] = [
            |keyspace| drop(keyspace.clear()),
            |keyspace| keyspace.set_string(&vec![0; BYTES_MAX], b"", Deadline::Clear, None),
            |keyspace| drop_abandoned(keyspace, || LIFE_NS),
        ];
        for drop_it in drops {
            let mut keyspace = Keyspace::new(HashSeed::default());
            open(&mut keyspace, 7, 0);
            assert!(read(&keyspace, 7, 0).is_some());
            drop_it(&mut keyspace);
            assert_eq!(read(&keyspace, 7, 0), None);
        }
    }
}
