//! Consolidation: moves the items of all regions into the first one, in single-partition mode (decision 0072).
//!
//! It is a migration within one keyspace, so the key map records how far it has come. Afterwards the other regions are
//! empty, and the map says that the first partition has all slots.

use crate::extent::Extent;
use crate::key_map::{END, KeyMap, Migration, Ownership};
use crate::store::Region;
use crate::watch::Watches;
use crate::{Deadline, DetachedCollection, Keyspace};
use larder_base::clock::{Tick, UnixMs};
use larder_base::ids::{DatabaseNo, PartitionId};
use larder_base::layout::Layout;
use larder_base::planted::{Bug, planted};

/// The keys of earlier regions, and those before this scan position, are in the first region.
pub(crate) type Cursor = (usize, u64);
pub(crate) const NOT_BEGUN: Cursor = (0, 0);
const DONE: Cursor = (usize::MAX, 0);

/// How far the items of several regions have moved under a key map.
pub(crate) fn cursor_of(map: &KeyMap) -> Cursor {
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

/// The key map after the next step, which moves about this many `items` and `bytes` at most. `None` if no step is
/// left. The caller sets the versions.
pub fn next_step(keyspace: &Keyspace, items: usize, bytes: usize) -> Option<KeyMap> {
    let initial = || KeyMap::initial(keyspace.regions(), keyspace.seed());
    let mut map = keyspace.transactions.ownership().map_or_else(initial, |own| KeyMap::clone(&own.map));
    let (place, from) = keyspace.consolidated;
    match keyspace.consolidated {
        _ if keyspace.extent != Extent::All || keyspace.others.is_empty() => return None,
        DONE => return None,
        NOT_BEGUN => {
            // The order of scans changes, so those in progress start over.
            map.scan_epoch = (map.scan_epoch + 1).next_multiple_of(2);
            map.migrations = vec![Migration { layout: Layout::initial(1), cursor: (PartitionId(1), 0) }];
        }
        _ if place > keyspace.others.len() => (map.layout, map.migrations) = (Layout::initial(1), Vec::new()),
        _ => {
            let region = keyspace.region(place);
            let saved_bytes: usize = region.all_items().map(|(_, items)| items.saved_bytes()).sum();
            let steps = (region.total_len() / items).max((region.memory_bytes() + saved_bytes) / bytes) as u64 + 1;
            let end = from + (END - from).div_ceil(steps).min(END / 4);
            let id = PartitionId(place as u16);
            map = map.advanced(if end < END { (id, end) } else { (PartitionId(id.0 + 1), 0) });
        }
    }
    Some(map)
}

/// Adopts the result of [`next_step`], and moves the items that it concerns. Returns their
/// number. An item keeps its deadline, its recency and the clients that watch or await it. Its lease ends.
pub fn advance(keyspace: &mut Keyspace, next: Ownership, touch: Option<Tick>) -> usize {
    let ((place, from), after) = (keyspace.consolidated, cursor_of(&next.map));
    let mut count = 0;
    if (1..=keyspace.others.len()).contains(&place) {
        // No key comes or goes, as far as KEYS and DBSIZE are concerned.
        let histories = [0, place].map(|place| std::mem::take(&mut keyspace.region_mut(place).key_histories));
        let (selected, end) = (keyspace.database(), if after.0 == place { after.1 } else { END });
        let is_moving = |key: &[u8]| (from..end).contains(&next.map.position(key));
        for (database, watches, keys) in release(keyspace.region_mut(place), from, end, is_moving) {
            keyspace.select(database);
            keyspace.consolidated = (place, from);
            let moved: Vec<Moved> = keys.into_iter().filter_map(|key| take_item(keyspace, key)).collect();
            keyspace.consolidated = after;
            count += moved.len();
            moved.into_iter().for_each(|item| put_item(keyspace, item, touch));
            if !planted(Bug::ConsolidationDropsWaiters) {
                keyspace.region_mut(0).watches.absorb(watches);
            }
        }
        keyspace.select(selected);
        [0, place].into_iter().zip(histories).for_each(|(place, it)| keyspace.region_mut(place).key_histories = it);
    }
    (keyspace.consolidated, keyspace.transactions.ownership) = (after, Some(next));
    count
}

fn take_item(keyspace: &mut Keyspace, key: Vec<u8>) -> Option<Moved> {
    let (last_access, is_blessed) = (keyspace.peek(&key, 0)?.last_access, keyspace.is_blessed(&key));
    let frequency = keyspace.frequency(&key, last_access);
    let value = match keyspace.take_collection(&key) {
        Some((items, deadline)) => Value::Collection { items, deadline, is_blessed },
        None => Value::Exported(keyspace.export(&key)?),
    };
    keyspace.remove(&key);
    Some(Moved { key, value, last_access, frequency })
}

fn put_item(keyspace: &mut Keyspace, Moved { key, value, last_access, frequency }: Moved, touch: Option<Tick>) {
    match value {
        Value::Exported(bytes) => keyspace.import(&key, &bytes, touch).expect("it was exported a moment ago"),
        Value::Collection { items, deadline, is_blessed } => {
            keyspace.store_collection(&key, items, deadline.map_or(Deadline::Clear, Deadline::At), touch);
            keyspace.set_blessed(&key, is_blessed);
        }
    }
    frequency.into_iter().for_each(|counter| keyspace.set_frequency(&key, counter));
    keyspace.set_last_access(&key, last_access);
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
