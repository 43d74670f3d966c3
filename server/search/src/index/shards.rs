//! The shards of one database in one region, as the keyspace knows them.

use super::SLICE;
use super::shard::Shard;
use crate::schema::{Schema, Totals};
use larder_base::search_catalog::{Catalog, IndexRecord};
use larder_keyspace::collections::CollectionKind;
use larder_keyspace::derived::{self, Derived, View};
use larder_keyspace::{Keyspace, reclaim};
use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Default)]
pub struct Shards {
    /// Sorted by id.
    list: Vec<Shard>,
    bytes: usize,
}

impl Shards {
    fn position(&self, id: u64) -> Result<usize, usize> {
        self.list.binary_search_by_key(&id, |shard| shard.id)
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
        for at in 0..self.list.len() {
            if self.list[at].schema.covers(key) {
                self.change(at, |shard| shard.note_change(items, items.hashed(key), kind));
            }
        }
    }

    fn note_invalidation(&mut self, prefix: &[u8]) {
        self.list.iter_mut().for_each(|shard| shard.note_invalidation(prefix));
    }

    fn bytes(&self) -> usize {
        self.bytes
    }

    fn bytes_of(&self, key: &[u8], kind: CollectionKind) -> usize {
        let shards = self.list.iter().filter(|shard| shard.kind() == kind && shard.schema.covers(key));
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
            shards.list.insert(at, Shard::new(record.id, Arc::clone(schema)));
            shards.bytes += shards.list[at].bytes();
            at
        });
        shards.change(at, |shard| work(shard, items))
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
            shards.bytes = shards.list.iter().map(Shard::bytes).sum();
            if shards.list.is_empty() {
                slot.clear();
            }
        });
    }
}

/// Does one slice of background work: begins and drops shards, and indexes keys. Returns whether more may be left.
pub fn maintain(keyspace: &mut Keyspace, catalog: &Catalog, may_build: bool) -> bool {
    let mut budget = SLICE;
    (0..keyspace.regions()).for_each(|region| drop_obsolete(keyspace, region, catalog));
    for record in catalog.iter() {
        for region in 0..keyspace.regions() {
            let Some((_, shard)) = find(keyspace, region, record) else { continue };
            if (shard.is_some_and(Shard::has_changes) || may_build && shard.is_none_or(Shard::is_building))
                && let Ok(schema) = Schema::of(record)
            {
                update(keyspace, region, record, &schema, &mut |it, items| it.catch_up(items, may_build, &mut budget));
            }
            if budget == 0 {
                return true;
            }
        }
    }
    false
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
