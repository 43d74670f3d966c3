//! The databases that SELECT chooses among.
//!
//! Each database has its own items, watches and, during a snapshot, snapshot reader. Those of the selected database are
//! stored inline in the region; those of the others are boxed. So an item of database 0 costs no extra byte, and a
//! command on it costs only a check of the selection. Swapping, flushing and counting a database take O(1). A database
//! with no items, watches or snapshot reader takes no memory.

use crate::changes::{self, ChangeKind};
use crate::eviction::merged_order::victims_in_order;
use crate::other_databases::Database;
use crate::scanning::Visit;
use crate::snapshot::reader::DatabaseSnapshotReader;
use crate::storage::arena::Ref;
use crate::storage::items::Items;
use crate::storage::table::Found;
use crate::store::{Region, item_digest, victim};
use crate::transactions::undo::DatabaseChange;
use crate::watch::Watches;
use crate::{EvictionGroup, EvictionOrder, ItemRef, Victim};
use larder_base::clock::UnixMs;
use larder_base::ids::DatabaseNo;
use larder_base::random::mix;
use smallvec::SmallVec;
use std::sync::Arc;

/// Statistics of a database, in one partition or in several.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DatabaseStats {
    /// Items, including expired ones that have not been removed yet.
    pub keys: u64,
    /// Items with a deadline.
    pub expires: u64,
    /// Hashes with a deadline on at least one field.
    pub subexpiry: u64,
    pub blessed: u64,
    /// Sum of the remaining TTLs.
    pub ttl_sum_ms: u128,
}

impl DatabaseStats {
    fn of(items: &Items, now: UnixMs) -> Self {
        let expires = items.deadlines.len() as u64;
        let held_ms = items.deadlines.held() as u128 * u128::from(larder_base::limits::HELD_EXPIRY_MS.start);
        Self {
            keys: items.table.len() as u64,
            expires,
            subexpiry: items.field_deadlines.len() as u64,
            blessed: items.heap.protection.blessed().len() as u64,
            ttl_sum_ms: (items.deadlines.sum() - held_ms).saturating_sub(u128::from(now) * u128::from(expires)),
        }
    }

    /// Adds the stats of another partition.
    pub fn add(&mut self, other: &Self) {
        self.keys += other.keys;
        self.expires += other.expires;
        self.subexpiry += other.subexpiry;
        self.blessed += other.blessed;
        self.ttl_sum_ms += other.ttl_sum_ms;
    }

    pub fn average_ttl_ms(&self) -> u64 {
        self.ttl_sum_ms.checked_div(u128::from(self.expires)).unwrap_or(0) as u64
    }
}

/// Methods that deal with databases.
impl Region {
    pub fn database(&self) -> DatabaseNo {
        self.database
    }

    /// Selects the database that methods work on from now on.
    #[inline]
    pub fn select(&mut self, database: DatabaseNo) {
        if database != self.database {
            self.switch(database);
        }
    }

    #[inline(never)]
    fn switch(&mut self, to: DatabaseNo) {
        let mut other = self.take_other(to);
        std::mem::swap(&mut self.items, &mut other.items);
        std::mem::swap(&mut self.watches, &mut other.watches);
        std::mem::swap(&mut self.snapshot_reader, &mut other.snapshot_reader);
        let from = std::mem::replace(&mut self.database, to);
        self.others.put(from, other);
    }

    fn take_other(&mut self, database: DatabaseNo) -> Box<Database> {
        let taken = self.others.take(database);
        taken.unwrap_or_else(|| {
            Box::new(Database { items: self.empty_items(database), watches: Watches::default(), snapshot_reader: None })
        })
    }

    /// Selects each database that is not idle in turn, the selected one first, and calls `visit`.
    pub(super) fn each_database(&mut self, mut visit: impl FnMut(&mut Self)) {
        visit(self);
        if !self.others.is_empty() {
            self.visit_others(self.others.iter().map(|(number, _)| number).collect(), visit);
        }
    }

    /// [`Region::each_database`] without those that have no work for a background task, or for blocked clients.
    pub(super) fn each_active_database(&mut self, mut visit: impl FnMut(&mut Self)) {
        visit(self);
        if !self.others.is_empty() {
            self.visit_others(self.others.active().map(|(number, _)| number).collect(), visit);
        }
    }

    fn visit_others(&mut self, others: SmallVec<DatabaseNo, 16>, mut visit: impl FnMut(&mut Self)) {
        let selected = self.database;
        for database in others {
            self.select(database);
            visit(self);
        }
        self.select(selected);
    }

    pub(super) fn all_watches(&self) -> impl Iterator<Item = &Watches> {
        std::iter::once(&self.watches).chain(self.others.iter().map(|(_, database)| &database.watches))
    }

    pub(super) fn all_items(&self) -> impl Iterator<Item = (DatabaseNo, &Items)> {
        let others = self.others.iter().map(|(number, database)| (number, &database.items));
        std::iter::once((self.database, &self.items)).chain(others)
    }

    /// The items of the databases that [`Region::each_active_database`] visits.
    pub(super) fn active_items(&self) -> impl Iterator<Item = (DatabaseNo, &Items)> {
        let others = self.others.active().map(|(number, database)| (number, &database.items));
        std::iter::once((self.database, &self.items)).chain(others)
    }

    /// Lets `read` walk the orders of a database, without selecting it. It must change no item.
    #[inline]
    pub(super) fn read_orders<R>(&mut self, database: DatabaseNo, read: impl FnOnce(&mut Items) -> R) -> Option<R> {
        if database == self.database { Some(read(&mut self.items)) } else { self.others.read_orders(database, read) }
    }

    /// Calls `work` with the items of a database, without selecting it.
    pub(super) fn with_items<R>(&mut self, database: DatabaseNo, work: impl FnOnce(&mut Items) -> R) -> Option<R> {
        if database == self.database {
            return Some(work(&mut self.items));
        }
        let mut taken = self.others.take(database)?;
        let result = work(&mut taken.items);
        self.others.put(database, taken);
        Some(result)
    }

    /// A pseudo-random number below `end`.
    pub(super) fn random_below(&mut self, end: usize) -> usize {
        self.items.random_below(end)
    }

    /// Whether the open snapshot reader has more data.
    pub(super) fn has_unread(&self) -> bool {
        !self.unread_snapshots().is_empty()
    }

    pub(super) fn items_of(&self, database: DatabaseNo) -> Option<&Items> {
        if database == self.database { Some(&self.items) } else { self.others.get(database).map(|other| &other.items) }
    }

    pub fn total_len(&self) -> usize {
        self.len() + self.others.total_len()
    }

    pub fn len_of(&self, database: DatabaseNo) -> usize {
        self.items_of(database).map_or(0, |items| items.table.len())
    }

    /// The databases that have items, with their statistics.
    pub fn stats(&self, now: UnixMs) -> impl Iterator<Item = (DatabaseNo, DatabaseStats)> {
        let some = self.all_items().filter(|(_, items)| items.table.len() > 0);
        some.map(move |(database, items)| (database, DatabaseStats::of(items, now)))
    }

    /// The number of items, and of hashes with field deadlines, whose expiry times are [held](crate::held).
    pub fn held_expiries(&self) -> usize {
        let held = larder_base::limits::HELD_EXPIRY_MS;
        let hashes = |items: &Items| {
            items.field_deadlines.expired_count(held.end - 1) - items.field_deadlines.expired_count(held.start - 1)
        };
        self.all_items().map(|(_, items)| items.deadlines.held() + hashes(items)).sum()
    }

    /// Whether `key` of a database holds an item whose deadline has passed at `now`.
    pub fn is_expired_in(&self, database: DatabaseNo, key: &[u8], now: UnixMs) -> bool {
        self.items_of(database).is_some_and(|items| {
            items.find(items.heap.hash(key), key).is_some_and(|Found { at, .. }| items.heap.is_expired(at, now))
        })
    }

    /// Swaps the items of two databases. A watched or awaited key of either counts as changed if it exists in one of
    /// them. An open snapshot reader moves with its items.
    pub fn swap_databases(&mut self, one: DatabaseNo, other: DatabaseNo) {
        if one == other {
            return;
        }
        self.undo.iter_mut().for_each(|log| log.close(DatabaseChange::Swap(one, other)));
        changes::note(one, b"", ChangeKind::Cleared);
        self.change_times.iter_mut().for_each(|times| times.note_all());
        if let Some(log) = &mut self.change_log {
            log.add_prefix(one, b"");
            log.add_prefix(other, b"");
        }
        self.value_cursors = Default::default();
        self.key_histories.clear();
        let selected = self.database;
        for database in [other, one] {
            self.select(database);
            self.void_leases();
        }
        let mut taken = self.take_other(other);
        let there = |key: &[u8]| {
            [&self.items, &taken.items].iter().any(|items| items.find(items.heap.hash(key), key).is_some())
        };
        self.watches.signal_all(there);
        taken.watches.signal_all(there);
        [&self.items, &taken.items].iter().flat_map(|items| &items.heap.compression).for_each(|state| state.close());
        std::mem::swap(&mut self.items, &mut taken.items);
        std::mem::swap(&mut self.snapshot_reader, &mut taken.snapshot_reader);
        self.others.put(other, taken);
        if self.feeds.of(one) != self.feeds.of(other) {
            self.attach_feeds();
        }
        // Eviction policies belong to database numbers, so they are not swapped.
        if self.policies.of(one) != self.policies.of(other) {
            self.update_access_tracking();
            self.select(other);
            self.update_access_tracking();
        }
        self.select(selected);
    }

    /// [`Region::clear`] for all databases.
    pub fn clear_all(&mut self) -> impl Send + use<> {
        let mut held = Vec::new();
        self.each_database(|keyspace| held.push(keyspace.clear()));
        // Those of idle databases are left.
        self.leases.void_where(|_, _| true);
        held
    }

    /// Returns up to `limit` keys, from all databases, that [`Region::remove_expired`] has work for at `now`: first
    /// expired items, earliest deadline first, then hashes with expired fields.
    pub fn expired_keys(&mut self, now: UnixMs, limit: usize) -> Vec<(DatabaseNo, Vec<u8>)> {
        let due = if self.others.is_empty() { Vec::new() } else { self.others.due(now) };
        let (several, databases) = (!due.is_empty(), std::iter::once(self.database).chain(due.iter().copied()));
        let mut found: Vec<(UnixMs, DatabaseNo, Vec<u8>)> = Vec::new();
        for database in databases.clone() {
            let before = found.len();
            self.read_orders(database, |items| {
                items.walk_expired(now, |heap, (deadline, at)| {
                    let more = found.len() - before < limit;
                    if more {
                        found.push((deadline, database, heap.key(at).to_vec()));
                    }
                    more
                });
            });
        }
        let order = |found: &mut Vec<(UnixMs, DatabaseNo, Vec<u8>)>, limit| {
            if several {
                found.sort_by_key(|(deadline, ..)| *deadline);
                found.truncate(limit);
            }
        };
        order(&mut found, limit);
        let left = limit - found.len();
        let mut fields = Vec::new();
        for (database, items) in databases.filter_map(|database| Some((database, self.items_of(database)?))) {
            let expired = items.field_deadlines.soonest_first().take(left).take_while(|(deadline, _)| *deadline <= now);
            fields.extend(expired.map(|(deadline, at)| (deadline, database, items.heap.key(at).to_vec())));
        }
        order(&mut fields, left);
        found.into_iter().chain(fields).map(|(_, database, key)| (database, key)).collect()
    }

    #[cfg(any(test, feature = "testing"))]
    pub fn next_deadline(&mut self) -> Option<UnixMs> {
        let fields = |items: &Items| items.field_deadlines.soonest_first().next().map(|(deadline, _)| deadline);
        let all = Vec::from_iter(self.all_items().map(|(database, _)| database));
        all.into_iter()
            .filter_map(|it| self.read_orders(it, |items| [items.soonest(), fields(items)]))
            .flatten()
            .flatten()
            .min()
    }

    /// [`Region::victims_of`] for several databases.
    pub(super) fn victims_of_several(
        &mut self,
        group: EvictionGroup,
        order: EvictionOrder,
        take: &mut dyn FnMut(Victim<'_>) -> bool,
    ) {
        match order {
            EvictionOrder::Recency | EvictionOrder::Deadline => victims_in_order(std::iter::once(self), group, take),
            _ => self.victims_of_samples(group, order, take),
        }
    }

    /// Takes each victim from a randomly chosen database, weighted by the number of candidates there.
    fn victims_of_samples(
        &mut self,
        group: EvictionGroup,
        order: EvictionOrder,
        take: &mut dyn FnMut(Victim<'_>) -> bool,
    ) {
        let selected = self.database;
        let wanted = self.all_items().filter(|(database, _)| self.policies.has(group, *database));
        let mut databases: Vec<(DatabaseNo, usize, SmallVec<Ref, 16>)> =
            wanted.map(|(database, items)| (database, items.evictable_estimate(), SmallVec::new())).collect();
        loop {
            let total: usize = databases.iter().map(|(_, left, _)| left).sum();
            if total == 0 {
                break;
            }
            let mut chosen = self.items.random_below(total);
            let found = databases.iter_mut().find(|(_, left, _)| {
                let here = chosen < *left;
                chosen = chosen.saturating_sub(*left);
                here
            });
            let Some((database, left, offered)) = found else { break };
            self.select(*database);
            let Some(at) = self.worst_of_a_sample(order, offered) else {
                *left = 0;
                continue;
            };
            *left = (*left - 1).max(1);
            offered.push(at);
            if !take(victim(*database, &self.items.heap, at)) {
                break;
            }
        }
        self.select(selected);
    }

    /// Whether an awaited key of any database was touched: changed, stored or removed.
    #[inline]
    pub fn has_touched(&self) -> bool {
        self.watches.has_touched()
            || !self.others.is_empty() && self.others.active().any(|(_, other)| other.watches.has_touched())
    }

    /// Returns the awaited keys that were touched since the last call, with the numbers of their first touches.
    pub fn take_touched(&mut self) -> Vec<(u64, DatabaseNo, Arc<[u8]>)> {
        let mut touched = Vec::new();
        self.each_active_database(|keyspace| {
            let database = keyspace.database;
            touched.extend(keyspace.watches.take_touched().into_iter().map(|(turn, key)| (turn, database, key)));
        });
        touched
    }

    pub(super) fn snapshot_readers(&self) -> impl Iterator<Item = &DatabaseSnapshotReader> {
        let others = self.others.iter().map(|(_, database)| &database.snapshot_reader);
        std::iter::once(&self.snapshot_reader).chain(others).filter_map(|snapshot_reader| snapshot_reader.as_deref())
    }

    /// The databases whose snapshot readers have more data, each with the size of its backlog.
    pub(super) fn unread_snapshots(&self) -> SmallVec<(DatabaseNo, usize), 16> {
        let others = self.others.iter().map(|(number, database)| (number, &database.snapshot_reader));
        let all = std::iter::once((self.database, &self.snapshot_reader)).chain(others);
        let snapshot_readers = all.filter_map(|(number, snapshot_reader)| Some((number, snapshot_reader.as_deref()?)));
        snapshot_readers
            .filter(|(_, snapshot_reader)| snapshot_reader.has_more())
            .map(|(number, snapshot_reader)| (number, snapshot_reader.backlog_bytes()))
            .collect()
    }

    /// A digest of all items (databases, keys, values, deadlines) that does not depend on their order. Equal on
    /// replicas that applied the same entries.
    pub fn digest(&self) -> u64 {
        self.all_items().fold(0, |sum, (database, items)| {
            let of_item = |at: Ref| {
                let (metadata, mut buffer) = (items.heap.metadata(at), Vec::new());
                let item = ItemRef { deadline: metadata.deadline, ..items.heap.item(at).read(&mut buffer) };
                let blessing = if metadata.is_blessed { mix(items.heap.hash_at(at)) } else { 0 };
                match (database, item_digest(items.heap.key(at), item, &metadata.bytes) ^ blessing) {
                    (DatabaseNo::FIRST, digest) => digest,
                    (DatabaseNo(number), digest) => mix(digest ^ mix(u64::from(number))),
                }
            };
            items.table.items().fold(sum, |sum: u64, at| sum.wrapping_add(of_item(at)))
        })
    }

    pub(crate) fn survey(&self, mut from: Ref, count: usize, now: UnixMs, visit: &mut Visit<'_>) -> Option<Ref> {
        let heap = &self.items.heap;
        let mut seen = 0;
        while let Some(page) = heap.arena.page_from(from) {
            if seen >= count {
                return Some(page);
            }
            for (at, _) in heap.arena.page(page) {
                seen += 1;
                if !heap.is_expired(at, now) {
                    visit(heap.key(at), heap.item_at(at, now), self.bytes_at(at));
                }
            }
            from = page + 1;
        }
        None
    }
}

#[cfg(test)]
#[path = "databases_tests.rs"]
mod tests;
