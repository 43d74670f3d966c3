//! The shards of one database in one region, attached to the keyspace as derived state.

use super::shard::Shard;
use crate::schema::Schema;
use larder_base::planted::{Bug, planted};
use larder_base::search_catalog::{Catalog, IndexRecord};
use larder_base::search_memory::{SearchCharge, SearchMemory};
use larder_keyspace::collections::CollectionKind;
use larder_keyspace::derived::{self, Derived, View};
use larder_keyspace::{HashedKey, Keyspace, reclaim};
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Default)]
pub struct Shards {
    /// Sorted by id.
    pub list: Vec<Shard>,
    /// The key prefixes of all shards, grouped by length. Each group is a sorted list of prefixes with shard ids.
    prefixes: BTreeMap<usize, Vec<(Vec<u8>, u64)>>,
    bytes: usize,
    snapshots: usize,
}

impl Shards {
    fn position(&self, id: u64) -> Result<usize, usize> {
        self.list.binary_search_by_key(&id, |shard| shard.id)
    }

    fn add(&mut self, at: usize, shard: Shard) {
        for entry in shard.schema.prefixes.iter().map(|prefix| (prefix.clone(), shard.id)) {
            let alike = self.prefixes.entry(entry.0.len()).or_default();
            alike.insert(alike.partition_point(|other| *other < entry), entry);
        }
        self.bytes += shard.bytes();
        self.snapshots += shard.snapshots.len();
        self.list.insert(at, shard);
    }

    /// The positions of the shards that have a prefix of the key.
    fn covering(&self, key: &[u8]) -> SmallVec<usize, 4> {
        let mut found = SmallVec::new();
        for (head, alike) in self.prefixes.iter().map_while(|(length, alike)| Some((key.get(..*length)?, alike))) {
            let later = alike[alike.partition_point(|(prefix, _)| **prefix < *head)..].iter();
            found.extend(later.take_while(|(prefix, _)| prefix == head).filter_map(|(_, id)| self.position(*id).ok()));
        }
        found.sort_unstable();
        found.dedup();
        found
    }

    /// After one build has scanned from `start` to `end`, advances all other builds that are at `start`. After a load,
    /// any number of indexes thus cost only two passes over the keys.
    fn follow_build(&mut self, items: View<'_>, start: Option<u64>, end: Option<u64>) {
        if start == end || self.list.iter().all(|shard| shard.build_cursor != start) {
            return;
        }
        let mut cursor = start;
        while let Some(from) = cursor.filter(|_| cursor != end) {
            cursor = items.scan(from, &mut |key, kind| {
                for at in self.covering(key.key) {
                    if self.list[at].build_cursor == start {
                        self.change(at, |shard| shard.discover(key, kind));
                    }
                }
            });
        }
        self.list.iter_mut().filter(|shard| shard.build_cursor == start).for_each(|shard| shard.build_cursor = end);
    }

    pub fn change<R>(&mut self, at: usize, work: impl FnOnce(&mut Shard) -> R) -> R {
        let shard = &mut self.list[at];
        self.bytes -= shard.bytes();
        self.snapshots -= shard.snapshots.len();
        let result = work(shard);
        self.bytes += shard.bytes();
        self.snapshots += shard.snapshots.len();
        shard.recharge();
        result
    }
}

impl Derived for Shards {
    fn note_change(&mut self, items: View<'_>, key: &[u8], kind: Option<CollectionKind>) {
        for at in self.covering(key) {
            self.change(at, |shard| shard.note_change(items, items.hashed(key), kind));
        }
    }

    fn has_readers(&self) -> bool {
        self.snapshots > 0 && !planted(Bug::SearchReadsLaterRows)
    }

    fn before_change(&mut self, items: View<'_>, key: HashedKey<'_>) {
        for at in self.covering(key.key) {
            self.change(at, |shard| shard.documents.find(key).into_iter().for_each(|no| shard.preserve(items, no)));
        }
    }

    fn note_invalidation(&mut self, prefix: &[u8]) {
        self.list.iter_mut().for_each(|shard| shard.note_invalidation(prefix));
    }

    fn bytes(&self) -> usize {
        self.bytes
    }

    fn bytes_of(&self, key: &[u8], kind: CollectionKind) -> usize {
        let shards = self.covering(key).into_iter().map(|at| &self.list[at]).filter(|shard| shard.kind() == kind);
        shards.filter_map(|shard| shard.bytes().checked_div(shard.documents.len() as usize)).sum()
    }
}

/// The items of an index's database in a region, and its shard if that exists. `None` if there is nothing to read.
pub fn find<'a>(keyspace: &'a Keyspace, region: u16, record: &IndexRecord) -> Option<(View<'a>, Option<&'a Shard>)> {
    let (_, items, shards) = derived::databases::<Shards>(keyspace, region).find(|(no, ..)| *no == record.database)?;
    let shard = shards.and_then(|shards| Some(&shards.list[shards.position(record.id).ok()?]));
    (items.count() > 0 || shard.is_some_and(|shard| !shard.snapshots.is_empty())).then_some((items, shard))
}

/// Runs `work` on a shard, creating the shard if necessary. `None` if there is nothing to read in the region.
pub fn update<R>(
    keyspace: &mut Keyspace,
    region: u16,
    record: &IndexRecord,
    schema: &Arc<Schema>,
    memory: &Arc<SearchMemory>,
    work: &mut dyn FnMut(&mut Shard, View<'_>) -> R,
) -> Option<R> {
    find(keyspace, region, record)?;
    derived::update(keyspace, region, record.database, |slot, items| {
        let shards = slot.attach::<Shards>(&schema.prefixes);
        let at = shards.position(record.id).unwrap_or_else(|at| {
            shards.add(at, Shard::new(record.id, Arc::clone(schema), SearchCharge::to(memory)));
            at
        });
        let start = shards.list[at].build_cursor;
        let result = shards.change(at, |shard| work(shard, items));
        shards.follow_build(items, start, shards.list[at].build_cursor);
        result
    })
}

/// Drops the shards of indexes that are gone, or that SWAPDB has taken to another database.
pub fn drop_obsolete(keyspace: &mut Keyspace, region: u16, catalog: &Catalog) {
    let is_obsolete = |database, shard: &Shard| catalog.by_id(shard.id).is_none_or(|it| it.database != database);
    let affected = derived::databases::<Shards>(keyspace, region)
        .filter_map(|(no, _, shards)| shards?.list.iter().any(|shard| is_obsolete(no, shard)).then_some(no));
    for database in affected.collect::<Vec<_>>() {
        derived::update(keyspace, region, database, |slot, _| {
            let Some(shards) = slot.get::<Shards>() else { return };
            reclaim::later(Vec::from_iter(shards.list.extract_if(.., |shard| is_obsolete(database, shard))));
            std::mem::take(shards).list.into_iter().enumerate().for_each(|(at, shard)| shards.add(at, shard));
            if shards.list.is_empty() {
                slot.clear();
            }
        });
    }
}
