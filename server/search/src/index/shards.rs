//! The shards of one database in one region, as the keyspace knows them.

use super::SLICE;
use super::shard::{Depth, Shard};
use crate::schema::{Schema, Totals};
use larder_base::ids::DatabaseNo;
use larder_base::search_catalog::{Catalog, IndexRecord};
use larder_keyspace::collections::CollectionKind;
use larder_keyspace::derived::{self, Derived, View};
use larder_keyspace::{Keyspace, reclaim};
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The cost of beginning a shard.
const BEGIN_COST: u64 = 2000;

#[derive(Default)]
pub struct Shards {
    /// Sorted by id.
    list: Vec<Shard>,
    /// The prefixes of all shards by their lengths, each with its id, sorted.
    prefixes: BTreeMap<usize, Vec<(Vec<u8>, u64)>>,
    bytes: usize,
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
        self.list.insert(at, shard);
    }

    /// The positions of the shards that have a prefix of the key.
    fn covering(&self, key: &[u8]) -> SmallVec<[usize; 4]> {
        let mut found = SmallVec::new();
        for (head, alike) in self.prefixes.iter().map_while(|(length, alike)| Some((key.get(..*length)?, alike))) {
            let later = alike[alike.partition_point(|(prefix, _)| **prefix < *head)..].iter();
            found.extend(later.take_while(|(prefix, _)| prefix == head).filter_map(|(_, id)| self.position(*id).ok()));
        }
        found.sort_unstable();
        found.dedup();
        found
    }

    /// Takes the builds that were at the same place along with one that has advanced. After a load, any number of
    /// indexes thus cost two passes over the keys.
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

    fn change<R>(&mut self, at: usize, work: impl FnOnce(&mut Shard) -> R) -> R {
        self.bytes -= self.list[at].bytes();
        let result = work(&mut self.list[at]);
        self.bytes += self.list[at].bytes();
        result
    }
}

impl Derived for Shards {
    fn note_change(&mut self, items: View<'_>, key: &[u8], kind: Option<CollectionKind>) {
        for at in self.covering(key) {
            self.change(at, |shard| shard.note_change(items, items.hashed(key), kind));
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

/// The items of an index's database in a region, unless there are none, and its shard if that is begun.
pub fn find<'a>(keyspace: &'a Keyspace, region: u16, record: &IndexRecord) -> Option<(View<'a>, Option<&'a Shard>)> {
    let (_, items, shards) = derived::databases::<Shards>(keyspace, region).find(|(no, ..)| *no == record.database)?;
    let shard = shards.and_then(|shards| Some(&shards.list[shards.position(record.id).ok()?]));
    (items.count() > 0).then_some((items, shard))
}

/// Works on a shard, which this begins if necessary. `None` if its database has no items in the region.
pub fn update<R>(
    keyspace: &mut Keyspace,
    region: u16,
    record: &IndexRecord,
    schema: &Arc<Schema>,
    work: &mut dyn FnMut(&mut Shard, View<'_>) -> R,
) -> Option<R> {
    find(keyspace, region, record)?;
    derived::update(keyspace, region, record.database, |slot, items| {
        let shards = slot.attach::<Shards>(&schema.prefixes);
        let at = shards.position(record.id).unwrap_or_else(|at| {
            shards.add(at, Shard::new(record.id, Arc::clone(schema)));
            at
        });
        let start = shards.list[at].build_cursor;
        let result = shards.change(at, |shard| work(shard, items));
        shards.follow_build(items, start, shards.list[at].build_cursor);
        result
    })
}

/// Drops the shards of indexes that are gone, or that SWAPDB has taken to another database.
fn drop_obsolete(keyspace: &mut Keyspace, region: u16, catalog: &Catalog) {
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

/// Does one slice of background work: begins and drops shards, and indexes keys. Returns whether more may be left.
/// Nothing is built in the databases that are `full`.
pub fn maintain(keyspace: &mut Keyspace, catalog: &Catalog, full: &[DatabaseNo]) -> bool {
    let (mut budget, mut due) = (SLICE, Vec::new());
    for region in 0..keyspace.regions() {
        drop_obsolete(keyspace, region, catalog);
        for record in catalog.iter() {
            let depth = if full.contains(&record.database) { Depth::Changes } else { Depth::Words };
            // Shards are begun before any is built, so that they share the scan. Changes may never end.
            let rank = match find(keyspace, region, record) {
                Some((_, None)) if depth > Depth::Changes => 0,
                Some((_, Some(shard))) if shard.is_building(depth) => 1,
                Some((_, Some(shard))) if shard.has_changes() => 2,
                _ => continue,
            };
            due.push((rank, region, record, depth));
        }
        if due.iter().any(|(rank, ..)| *rank == 1) {
            break;
        }
    }
    due.sort_by_key(|(rank, ..)| *rank);
    let mut has_more = false;
    for (rank, region, record, depth) in due {
        let Ok(schema) = Schema::of(record) else { continue };
        update(keyspace, region, record, &schema, &mut |shard, items| match rank {
            0 => budget = budget.saturating_sub(BEGIN_COST),
            _ => shard.catch_up(items, depth, &mut budget),
        });
        if budget == 0 {
            return true;
        }
        has_more |= rank < 2;
    }
    has_more
}

/// Begins to index the TEXT fields that are in use according to the catalog, except in `full` databases. Returns the
/// indexes whose TEXT fields a query has used here, and which the catalog lacks.
pub fn align_words(keyspace: &mut Keyspace, catalog: &Catalog, full: &[DatabaseNo]) -> Vec<u64> {
    let mut unrecorded = Vec::new();
    for record in catalog.iter().filter(|record| !full.contains(&record.database)) {
        for region in 0..keyspace.regions() {
            let Some((_, Some(shard))) = find(keyspace, region, record) else { continue };
            match (shard.is_built(Depth::Words), catalog.indexes_words(record.id)) {
                (true, false) => unrecorded.push(record.id),
                (false, true) => {
                    let schema = Arc::clone(&shard.schema);
                    update(keyspace, region, record, &schema, &mut |shard, _| shard.require(Depth::Words));
                }
                _ => {}
            }
        }
    }
    unrecorded
}

/// The totals of each index, by its id. They include expired keys that are not removed yet.
pub fn usage(keyspace: &Keyspace) -> Vec<(u64, Totals)> {
    let mut all = BTreeMap::<u64, Totals>::new();
    for (_, items, shards) in (0..keyspace.regions()).flat_map(|region| derived::databases::<Shards>(keyspace, region))
    {
        for shard in shards.iter().flat_map(|shards| &shards.list) {
            all.entry(shard.id).or_default().add(&shard.totals(items));
        }
    }
    all.into_iter().collect()
}
