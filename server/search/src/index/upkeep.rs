//! Background maintenance of a replica's indexes: building them, and keeping their working memory within its limits.

use super::meter::Meter;
use super::shard::{Depth, Shard};
use super::shards::{self, Shards};
use super::words::{Standing, Text};
use crate::FieldNo;
use crate::schema::{FieldKind, Schema, Totals};
use larder_base::clock::UnixMs;
use larder_base::ids::DatabaseNo;
use larder_base::search_catalog::{Catalog, IndexRecord};
use larder_base::search_memory::SearchMemory;
use larder_keyspace::{Keyspace, derived, reclaim};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Estimated cost of creating a shard, or the index of one of its TEXT fields.
const BEGIN_COST: u64 = 2000;

/// The inputs that decide which indexes a node builds and keeps.
pub struct Policy<'a> {
    pub catalog: &'a Catalog,
    /// Databases that are out of memory. Their indexes follow writes, but no build runs.
    pub full: &'a [DatabaseNo],
    /// The TEXT fields that recent queries have used, as pairs of index id and field.
    pub used: &'a BTreeSet<(u64, FieldNo)>,
    pub memory: &'a Arc<SearchMemory>,
    /// Limits on [`SearchMemory::words`] for building the index of an unused TEXT field, and of a used one.
    pub unused_bytes_max: usize,
    pub used_bytes_max: usize,
    pub now: UnixMs,
}

impl Policy<'_> {
    /// The retention class that a TEXT field's index should have in a shard. `None` if the index should not exist.
    fn standing(&self, shard: &Shard, field: FieldNo, may_build: bool) -> Option<Standing> {
        // In an index with vectors, TEXT fields are usually payload that no query searches.
        let has_vectors = || shard.schema.fields.iter().any(|it| matches!(it.kind, FieldKind::Vector(_)));
        let (standing, bytes_max) = match () {
            () if self.catalog.indexes_words(shard.id, field) => (Standing::Permanent, usize::MAX),
            () if self.used.contains(&(shard.id, field)) => (Standing::Used, self.used_bytes_max),
            () if !has_vectors() => (Standing::Unused, self.unused_bytes_max),
            () => return None,
        };
        let fits = || self.memory.words() + shard.words.need(field, shard.documents.len()) < bytes_max;
        (shard.words.whole(field).is_some() || may_build && fits()).then_some(standing)
    }

    fn is_aligned(&self, shard: &Shard, may_build: bool) -> bool {
        let has = |field| shard.words.whole(field).map(|text| text.standing);
        shard.schema.text_fields().all(|field| has(field) == self.standing(shard, field, may_build))
            && !shard.words.texts.iter().any(|text| text.has_expired(self.now))
            && !shard.memos.iter().any(|memo| memo.is_abandoned())
            && !shard.snapshots.iter().any(|snapshot| snapshot.is_abandoned(Some(self.now)))
    }

    fn align(&self, shard: &mut Shard, may_build: bool) {
        shard.drop_abandoned(Some(self.now));
        while let Some(at) = shard.words.texts.iter().position(|text| text.has_expired(self.now)) {
            shard.words.remove(at);
        }
        let schema = Arc::clone(&shard.schema);
        for field in schema.text_fields() {
            let standing = self.standing(shard, field, may_build);
            shard.words.set_standing(field, standing, &schema, &shard.documents);
        }
    }
}

/// A maintenance task, in order of priority. All shards are created before any is built, so they share one key scan.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Chore {
    Align,
    Build,
    /// Indexes changes and TEXT fields. Comes last, because it never finishes under continuous writes.
    CatchUp,
}

/// Does one slice of maintenance: creates and drops shards and TEXT indexes, and indexes keys. Returns whether work may
/// remain.
pub fn maintain(keyspace: &mut Keyspace, policy: &Policy<'_>, meter: &Meter) -> bool {
    let mut due = Vec::new();
    for region in 0..keyspace.regions() {
        shards::drop_obsolete(keyspace, region, policy.catalog);
        for record in policy.catalog.iter() {
            let may_build = !policy.full.contains(&record.database);
            let chore = match shards::find(keyspace, region, record) {
                Some((_, None)) if may_build => Chore::Align,
                Some((_, Some(shard))) if !policy.is_aligned(shard, may_build) => Chore::Align,
                Some((_, Some(shard))) if may_build && shard.is_building(Depth::Keys) => Chore::Build,
                Some((_, Some(it))) if it.has_changes() || may_build && it.is_building(Depth::Words) => Chore::CatchUp,
                _ => continue,
            };
            due.push((chore, region, record, may_build));
        }
        if due.iter().any(|(chore, ..)| *chore == Chore::Build) {
            break;
        }
    }
    due.sort_by_key(|(chore, ..)| *chore);
    let mut has_more = false;
    for (chore, region, record, may_build) in due {
        let Ok(schema) = Schema::of(record) else { continue };
        let depth = match chore {
            _ if !may_build => Depth::Changes,
            Chore::Build => Depth::Keys,
            _ => Depth::Words,
        };
        shards::update(keyspace, region, record, &schema, policy.memory, &mut |shard, items| {
            let is_new = shard.build_cursor == Some(0);
            if chore == Chore::Align {
                policy.align(shard, may_build);
                meter.spend(BEGIN_COST);
            }
            if chore != Chore::Align || !is_new {
                shard.catch_up(items, depth, meter);
            }
            has_more |= chore == Chore::Build || may_build && shard.is_building(Depth::Words);
        });
        if meter.is_spent() {
            return true;
        }
    }
    has_more
}

/// What to evict when working memory is short, in eviction order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sacrifice {
    UnusedFields,
    /// Indexes of used TEXT fields that are still being built.
    UnfinishedFields,
    UsedFields,
    IdleScans,
    /// Snapshots that have saved at least this many bytes. Their searches restart, and their cursors may fail.
    Snapshots(usize),
}

impl Sacrifice {
    fn takes(self, text: &Text) -> bool {
        match self {
            Self::UnusedFields => text.standing == Standing::Unused,
            Self::UnfinishedFields => text.standing == Standing::Used && !text.unfilled.is_empty(),
            Self::UsedFields => text.standing == Standing::Used,
            Self::IdleScans => text.is_idle_scan(),
            Self::Snapshots(_) => false,
        }
    }

    /// Evicts one text index or snapshot of this kind from the shard. Returns whether there was one.
    fn take_from(self, shard: &mut Shard) -> bool {
        if let Self::Snapshots(bytes_min) = self {
            let at = shard.snapshots.iter().position(|snapshot| snapshot.bytes() >= bytes_min);
            return at.map(|at| reclaim::later(shard.snapshots.remove(at))).is_some();
        }
        let at = shard.words.texts.iter().rposition(|text| self.takes(text));
        at.map(|at| shard.words.shed(at, shard.documents.len())).is_some()
    }
}

/// Evicts text indexes or snapshots of one kind while memory `is_short`. Returns the ids of the affected indexes.
pub fn shed(keyspace: &mut Keyspace, sacrifice: Sacrifice, is_short: &dyn Fn() -> bool) -> BTreeSet<u64> {
    let mut affected = BTreeSet::new();
    for region in 0..keyspace.regions() {
        let indexed = derived::databases::<Shards>(keyspace, region).filter_map(|(no, _, shards)| shards.map(|_| no));
        for database in Vec::from_iter(indexed) {
            derived::update(keyspace, region, database, |slot, _| {
                let Some(shards) = slot.get::<Shards>() else { return };
                for at in 0..shards.list.len() {
                    let may_have = |shard: &Shard| !shard.words.texts.is_empty() || !shard.snapshots.is_empty();
                    while may_have(&shards.list[at]) && is_short() && shards.change(at, |it| sacrifice.take_from(it)) {
                        affected.insert(shards.list[at].id);
                    }
                }
            });
        }
    }
    affected
}

/// The bytes of a TEXT field's index, and of all permanent TEXT indexes of `record`. `None` unless the field is fully
/// indexed in every region.
pub fn words_bytes(keyspace: &Keyspace, record: &IndexRecord, field: FieldNo) -> Option<(usize, usize)> {
    let mut regions = (0..keyspace.regions()).filter_map(|region| shards::find(keyspace, region, record));
    regions.try_fold((0, 0), |(own, permanent), (_, shard)| {
        let words = &shard.filter(|shard| !shard.is_building(Depth::Keys))?.words;
        let text = words.whole(field).filter(|text| text.unfilled.is_empty())?;
        Some((own + text.bytes(), permanent + words.bytes(&[Standing::Permanent])))
    })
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
