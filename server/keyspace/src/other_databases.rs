//! The databases of a region that are not selected.
//!
//! There may be thousands. None changes while it is here, so what eviction, expiry and the background tasks need to
//! know of it is noted when it is put back, and they visit only those that have work for them.

use crate::snapshot::reader::DatabaseSnapshotReader;
use crate::storage::items::Items;
use crate::storage::order::{Rank, Walk};
use crate::watch::Watches;
use larder_base::clock::UnixMs;
use larder_base::ids::DatabaseNo;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};

/// The memory of a database without its contents, with an estimate for its entries in the indexes.
const OWN_BYTES: usize = size_of::<Database>() + 96;

pub(crate) struct Database {
    pub items: Items,
    pub watches: Watches,
    pub snapshot_reader: Option<Box<DatabaseSnapshotReader>>,
}

impl Database {
    fn bytes(&self) -> usize {
        let reader = self.snapshot_reader.as_ref().map_or(0, |it| size_of::<DatabaseSnapshotReader>() + it.bytes());
        OWN_BYTES + self.items.bytes() + reader
    }

    /// Whether the database can be dropped: it has no items, watches or readers.
    fn is_idle(&self) -> bool {
        self.items.table.len() == 0
            && self.watches.is_empty()
            && self.snapshot_reader.is_none()
            && !crate::derived::has_readers(&self.items)
    }

    /// Whether it has blocked clients to serve, invalidations to sweep, memory to free, or reads to report.
    fn is_active(&self) -> bool {
        let Items { heap, recency, .. } = &self.items;
        self.watches.has_touched()
            || heap.pending.is_some()
            || heap.arena.frames().has_retired()
            || recency.has_work(&heap.uses)
    }
}

/// Orders databases by a lower bound of the rank of their first item. One without a bound has no such item.
#[derive(Default)]
struct Bounds {
    by_database: BTreeMap<DatabaseNo, Rank>,
    in_order: BTreeSet<(Rank, DatabaseNo)>,
}

impl Bounds {
    /// The bound of a database that may have changed.
    const UNKNOWN: Rank = 0;

    fn set(&mut self, database: DatabaseNo, bound: Option<Rank>) {
        let before = match bound {
            Some(bound) => self.by_database.insert(database, bound),
            None => self.by_database.remove(&database),
        };
        if before != bound {
            before.into_iter().for_each(|before| _ = self.in_order.remove(&(before, database)));
            self.in_order.extend(bound.map(|bound| (bound, database)));
        }
    }

    fn up_to(&self, last: Rank) -> Vec<DatabaseNo> {
        self.in_order.iter().take_while(|(bound, _)| *bound <= last).map(|(_, database)| *database).collect()
    }
}

/// The databases that are not selected and not idle.
#[derive(Default)]
pub(crate) struct Others {
    all: BTreeMap<DatabaseNo, Box<Database>>,
    bytes: usize,
    items: usize,
    index: Box<Index>,
}

#[derive(Default)]
struct Index {
    /// See [`Database::is_active`].
    active: BTreeSet<DatabaseNo>,
    /// The order of eviction, and that of the deadlines of items and fields. Both may still list the selected database.
    victims: Bounds,
    deadlines: Bounds,
}

impl Others {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    #[inline]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The number of items in all of them.
    pub fn total_len(&self) -> usize {
        self.items
    }

    pub fn get(&self, number: DatabaseNo) -> Option<&Database> {
        self.all.get(&number).map(|database| &**database)
    }

    /// In the order of their numbers, from this one on.
    pub fn iter_from(&self, first: DatabaseNo) -> impl Iterator<Item = (DatabaseNo, &Database)> {
        self.all.range(first..).map(|(number, database)| (*number, &**database))
    }

    pub fn iter(&self) -> impl Iterator<Item = (DatabaseNo, &Database)> {
        self.iter_from(DatabaseNo::FIRST)
    }

    #[inline]
    pub fn active(&self) -> impl Iterator<Item = (DatabaseNo, &Database)> {
        self.index.active.iter().filter_map(|number| Some((*number, self.get(*number)?)))
    }

    pub fn take(&mut self, number: DatabaseNo) -> Option<Box<Database>> {
        let taken = self.all.remove(&number)?;
        self.bytes -= taken.bytes();
        self.items -= taken.items.table.len();
        self.index.active.remove(&number);
        Some(taken)
    }

    /// Adds a database that is not here, unless it is idle.
    pub fn put(&mut self, number: DatabaseNo, database: Box<Database>) {
        let Items { table, deadlines, field_deadlines, .. } = &database.items;
        self.index.victims.set(number, (table.len() > 0).then_some(Bounds::UNKNOWN));
        self.index.deadlines.set(number, (deadlines.len() + field_deadlines.len() > 0).then_some(Bounds::UNKNOWN));
        if database.is_idle() {
            return;
        }
        self.bytes += database.bytes();
        self.items += table.len();
        self.index.active.extend(database.is_active().then_some(number));
        self.all.insert(number, database);
    }

    /// Lets `read` walk the orders of a database. That refines them, and so changes their memory, but no item.
    pub fn read_orders<R>(&mut self, number: DatabaseNo, read: impl FnOnce(&mut Items) -> R) -> Option<R> {
        let items = &mut self.all.get_mut(&number)?.items;
        self.bytes -= items.bytes();
        let result = read(items);
        self.bytes += items.bytes();
        Some(result)
    }

    /// The databases with a deadline up to `now`, in the order of their numbers.
    pub fn due(&mut self, now: UnixMs) -> Vec<DatabaseNo> {
        let soonest = |items: &mut Items| {
            let of_fields = items.field_deadlines.soonest_first().next().map(|(deadline, _)| deadline);
            items.soonest().into_iter().chain(of_fields).min()
        };
        for number in self.index.deadlines.up_to(Bounds::UNKNOWN) {
            let bound = self.read_orders(number, soonest).flatten();
            self.index.deadlines.set(number, bound);
        }
        let mut due = self.index.deadlines.up_to(now);
        due.retain(|number| self.all.contains_key(number));
        due.sort_unstable();
        due
    }

    /// Looks up the first victims of the databases that have changed.
    pub fn rank_victims(&mut self) {
        let first = |items: &mut Items| {
            let mut walk = Walk::default();
            let first = items.next(&mut walk);
            items.recency.end(walk);
            first.map(|(rank, _)| rank)
        };
        for number in self.index.victims.up_to(Bounds::UNKNOWN) {
            let bound = self.read_orders(number, first).flatten();
            self.index.victims.set(number, bound);
        }
    }

    /// The databases that may have victims, each with a bound of the first one's rank, in that order.
    pub fn by_victims(&self, after: Option<(Rank, DatabaseNo)>) -> impl Iterator<Item = (Rank, DatabaseNo)> {
        let later = self.index.victims.in_order.range((after.map_or(Unbounded, Excluded), Unbounded));
        later.copied().filter(|(_, number)| self.all.contains_key(number))
    }

    /// Checks the notes, and returns the memory of the databases without their contents.
    #[cfg(any(test, feature = "testing"))]
    pub fn check(&self) -> usize {
        assert_eq!(self.items, self.iter().map(|(_, database)| database.items.table.len()).sum::<usize>());
        assert!(self.iter().all(|(number, database)| !database.is_active() || self.index.active.contains(&number)));
        self.all.len() * OWN_BYTES
    }
}
