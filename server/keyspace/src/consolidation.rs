//! Consolidation: moves the items of all regions into the first one, in single-partition mode (decision 0072).
//!
//! It is a migration within one keyspace, so the key map records how far it has come. Afterwards the other regions are
//! empty, and the map says that the first partition has all slots.

use crate::extent::Extent;
use crate::key_map::{END, KeyMap, Migration, Ownership};
use crate::store::Region;
use crate::watch::Watches;
use crate::{Deadline, DetachedCollection, Keyspace, StoredItem};
use larder_base::clock::{Tick, UnixMs};
use larder_base::ids::{DatabaseNo, PartitionId};
use larder_base::layout::Layout;
use larder_base::planted::{Bug, planted};

/// The keys of earlier regions, and those before this scan position, are in the first region.
pub(crate) type Cursor = (usize, u64);
pub(crate) const NOT_BEGUN: Cursor = (0, 0);
const DONE: Cursor = (usize::MAX, 0);

/// How far the items of several regions have moved under a key map.
fn cursor_of(map: &KeyMap) -> Cursor {
    match map.migrations.last() {
        _ if map.layout.slots.initial == 1 => DONE,
        Some(Migration { layout, cursor }) if layout.has_one_partition() => (cursor.0.index(), cursor.1).max((1, 0)),
        _ => NOT_BEGUN,
    }
}

/// An item on its way to the first region.
struct Moved {
    key: Vec<u8>,
    value: Value,
    last_access: Tick,
    frequency: Option<u8>,
}

enum Value {
    Exported(Vec<u8>),
    /// A collection changes hands without a copy.
    Collection {
        items: DetachedCollection,
        deadline: Option<UnixMs>,
        is_blessed: bool,
    },
}

impl Keyspace {
    /// Whether a consolidation has begun. Scans then take the regions for one.
    #[inline]
    pub fn is_consolidating(&self) -> bool {
        self.consolidated != NOT_BEGUN
    }

    /// Must be called when the regions or the key map have been replaced.
    pub(crate) fn locate_items_by(&mut self, ownership: Option<&Ownership>) {
        let map = ownership.filter(|_| !self.others.is_empty());
        self.consolidated = map.map_or(NOT_BEGUN, |own| cursor_of(&own.map));
    }

    /// The key map after the next step, which moves about this many `items` and `bytes` at most. `None` if no step is
    /// left. The caller sets the versions.
    pub fn next_consolidation_step(&self, items: usize, bytes: usize) -> Option<KeyMap> {
        let initial = || KeyMap::initial(self.regions(), self.seed());
        let mut map = self.transactions.ownership().map_or_else(initial, |own| KeyMap::clone(&own.map));
        let (place, from) = self.consolidated;
        match self.consolidated {
            _ if self.extent != Extent::All || self.others.is_empty() => return None,
            DONE => return None,
            NOT_BEGUN => {
                // The order of scans changes, so those in progress start over.
                map.scan_epoch = (map.scan_epoch + 1).next_multiple_of(2);
                map.migrations = vec![Migration { layout: Layout::initial(1), cursor: (PartitionId(1), 0) }];
            }
            _ if place > self.others.len() => (map.layout, map.migrations) = (Layout::initial(1), Vec::new()),
            _ => {
                let region = self.region(place);
                let saved_bytes: usize = region.all_items().map(|(_, items)| items.saved_bytes()).sum();
                let steps = (region.total_len() / items).max((region.memory_bytes() + saved_bytes) / bytes) as u64 + 1;
                let end = from + (END - from).div_ceil(steps).min(END / 4);
                let id = PartitionId(place as u16);
                map = map.advanced(if end < END { (id, end) } else { (PartitionId(id.0 + 1), 0) });
            }
        }
        Some(map)
    }

    /// Adopts the result of [`Keyspace::next_consolidation_step`], and moves the items that it concerns. Returns their
    /// number. An item keeps its deadline, its recency and the clients that watch or await it. Its lease ends.
    pub fn consolidate(&mut self, next: Ownership, touch: Option<Tick>) -> usize {
        let ((place, from), after) = (self.consolidated, cursor_of(&next.map));
        let mut count = 0;
        if (1..=self.others.len()).contains(&place) {
            // No key comes or goes, as far as KEYS and DBSIZE are concerned.
            let histories = [0, place].map(|place| std::mem::take(&mut self.region_mut(place).key_histories));
            let (selected, end) = (self.database(), if after.0 == place { after.1 } else { END });
            let is_moving = |key: &[u8]| (from..end).contains(&next.map.position(key));
            for (database, watches, keys) in release(self.region_mut(place), from, end, is_moving) {
                self.select(database);
                self.consolidated = (place, from);
                let moved: Vec<Moved> = keys.into_iter().filter_map(|key| self.take_item(key)).collect();
                self.consolidated = after;
                count += moved.len();
                moved.into_iter().for_each(|item| self.put_item(item, touch));
                if !planted(Bug::ConsolidationDropsWaiters) {
                    self.region_mut(0).watches.absorb(watches);
                }
            }
            self.select(selected);
            [0, place].into_iter().zip(histories).for_each(|(place, it)| self.region_mut(place).key_histories = it);
        }
        (self.consolidated, self.transactions.ownership) = (after, Some(next));
        count
    }

    fn take_item(&mut self, key: Vec<u8>) -> Option<Moved> {
        let (last_access, is_blessed) = (self.peek(&key, 0)?.last_access, self.is_blessed(&key));
        let frequency = self.frequency(&key, last_access);
        let value = match self.take_collection(&key) {
            Some((items, deadline)) => Value::Collection { items, deadline, is_blessed },
            None => Value::Exported(self.export(&key)?),
        };
        self.remove(&key);
        Some(Moved { key, value, last_access, frequency })
    }

    fn put_item(&mut self, Moved { key, value, last_access, frequency }: Moved, touch: Option<Tick>) {
        match value {
            Value::Exported(bytes) => self.import(&key, &bytes, touch).expect("it was exported a moment ago"),
            Value::Collection { items, deadline, is_blessed } => {
                self.store_collection(&key, items, deadline.map_or(Deadline::Clear, Deadline::At), touch);
                self.set_blessed(&key, is_blessed);
            }
        }
        frequency.into_iter().for_each(|counter| self.set_frequency(&key, counter));
        self.set_last_access(&key, last_access);
    }

    /// [`Keyspace::scan`] or its like during a consolidation: in the order of the hashes alone, which no step changes.
    pub(crate) fn scan_as_one(
        &self,
        scan: impl Fn(&Region, &mut dyn FnMut(&[u8], StoredItem<'_>)) -> u64,
        visit: &mut dyn FnMut(&[u8], StoredItem<'_>),
    ) -> u64 {
        let ends = self.all().map(|region| scan(region, &mut |_, _| {}));
        let end = ends.filter(|end| *end != 0).min().unwrap_or(END);
        for region in self.all() {
            scan(region, &mut |key, item| {
                if Self::position_of(self.hash(key)) < end {
                    visit(key, item);
                }
            });
        }
        end % END
    }
}

/// Ends the leases of a region's keys between two scan positions. Returns, by database, their watches and those of the
/// keys that exist.
fn release(
    region: &mut Region,
    from: u64,
    end: u64,
    is_moving: impl Fn(&[u8]) -> bool,
) -> Vec<(DatabaseNo, Watches, Vec<Vec<u8>>)> {
    const SCANNED_ITEMS: usize = 64;
    region.leases.void_where(|_, key| is_moving(key));
    let mut all = Vec::new();
    region.each_database(|region| {
        let (mut keys, mut position) = (Vec::new(), Some(from));
        while let Some(at) = position {
            let next =
                region.scan(at, SCANNED_ITEMS, 0, &mut |key, _| keys.extend(is_moving(key).then(|| key.to_vec())));
            position = (1..end).contains(&next).then_some(next);
        }
        let watches = region.watches.take_where(&is_moving);
        if watches.has_keys() || !keys.is_empty() {
            all.push((region.database(), watches, keys));
        }
    });
    all
}

#[cfg(test)]
#[path = "consolidation_tests.rs"]
pub(crate) mod tests;
