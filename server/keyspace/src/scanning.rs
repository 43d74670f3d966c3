//! Walks over the keys of all regions: for SCAN, KEYS and RANDOMKEY, and for statistics.
//!
//! A survey visits items in memory order, which is much cheaper than hash order. Items move when others are removed, so
//! it may miss one or visit it twice while the keyspace changes.

use crate::key_map::END;
use crate::storage::arena::Ref;
use crate::store::Region;
use crate::{Keyspace, StoredItem};
use larder_base::clock::UnixMs;

impl Keyspace {
    /// Picks a key by `seed` among those not expired at `now`; `None` if there is none, or if too many expired ones
    /// were in the way. The choice is among the next few items, in hash order, after a point given by the seed. So it
    /// is nearly uniform (exactly so among up to [`Keyspace::RANDOM_WINDOW`] keys), and the same on every replica that
    /// holds the same items.
    pub fn random_key(&self, seed: u64, now: UnixMs) -> Option<&[u8]> {
        if self.others.is_empty() {
            return self.own.random_key(seed, now);
        }
        // Larger regions are chosen more often. One may hold nothing but expired items.
        let mut chosen = seed.checked_rem(self.len() as u64)? as usize;
        let first = self.all().position(|region| {
            let here = chosen < region.len();
            chosen = chosen.saturating_sub(region.len());
            here
        });
        let regions = self.others.len() + 1;
        (0..regions).find_map(|turn| self.region((first? + turn) % regions).random_key(seed, now))
    }

    /// The number of items among which [`Keyspace::random_key`] chooses with equal probability.
    pub const RANDOM_WINDOW: usize = Region::RANDOM_WINDOW;

    /// Visits items, region by region and in the order of their hashes, from scan position `from` on: at least `count`
    /// of them, and at least one, unless the end comes first. Items with the same position are visited together. Those
    /// expired at `now` are not shown. Returns the position from which to continue, or 0 at the end of the last region.
    ///
    /// The lower [`Keyspace::SCAN_BITS`] bits of a position are the upper bits of a key's hash, those above are the
    /// number of the region. An item that exists from the first step to the last is visited at least once.
    pub fn scan(&self, from: u64, count: usize, now: UnixMs, visit: &mut dyn FnMut(&[u8], StoredItem<'_>)) -> u64 {
        if self.is_consolidating() {
            return self
                .scan_as_one(from, count, visit, |region, from, count, visit| region.scan(from, count, now, visit));
        }
        let (mut place, mut from) = ((from >> Self::SCAN_BITS) as usize, from & ((1 << Self::SCAN_BITS) - 1));
        let mut seen = 0;
        while place <= self.others.len() {
            let next = self.region(place).scan(from, count - seen, now, &mut |key, item| {
                seen += 1;
                visit(key, item);
            });
            let begin = |place: usize| (place as u64) << Self::SCAN_BITS;
            (place, from) = if next == 0 { (place + 1, 0) } else { (place, next) };
            if place <= self.others.len() && (from != 0 || seen >= count) {
                return begin(place) | from;
            }
        }
        0
    }

    /// [`Keyspace::scan`] for the blessed items alone.
    pub fn scan_blessed(
        &self,
        from: u64,
        count: usize,
        now: UnixMs,
        visit: &mut dyn FnMut(&[u8], StoredItem<'_>),
    ) -> u64 {
        match self.is_consolidating() {
            true => self.scan_as_one(from, count, visit, |region, from, count, visit| {
                scan_blessed([region], from, count, now, visit)
            }),
            false => scan_blessed(self.all(), from, count, now, visit),
        }
    }

    /// [`Keyspace::scan`] or its like during a consolidation: in the order of the hashes alone, which no step changes.
    fn scan_as_one(
        &self,
        from: u64,
        count: usize,
        visit: &mut dyn FnMut(&[u8], StoredItem<'_>),
        scan: impl Fn(&Region, u64, usize, &mut dyn FnMut(&[u8], StoredItem<'_>)) -> u64,
    ) -> u64 {
        // The largest region decides how far the step goes.
        let largest = self.all().max_by_key(|region| region.len()).unwrap_or(&self.own);
        let end = Some(scan(largest, from, count, visit)).filter(|end| *end != 0).unwrap_or(END);
        for region in self.all().filter(|region| !std::ptr::eq(*region, largest)) {
            let mut position = Some(from);
            while let Some(at) = position {
                let next = scan(region, at, count / 8, &mut |key, item| {
                    if Self::position_of(self.hash(key)) < end {
                        visit(key, item);
                    }
                });
                position = (1..end).contains(&next).then_some(next);
            }
        }
        end % END
    }

    /// Visits the keys of all items that have not expired at `now`.
    pub fn each_key(&self, now: UnixMs, visit: &mut dyn FnMut(&[u8])) {
        for region in self.all() {
            region.scan(0, usize::MAX, now, &mut |key, _| visit(key));
        }
    }

    /// The bits of a scan position within a region.
    pub const SCAN_BITS: u32 = Region::SCAN_BITS;

    /// The scan position of a hash within a region.
    #[inline]
    pub(crate) fn position_of(hash: u64) -> u64 {
        hash >> (u64::BITS - Self::SCAN_BITS)
    }

    /// Visits about `count` items of the database from a position on, 0 being the beginning, without those that have
    /// expired at `now`. Returns the position from which to continue; `None` at the end.
    pub fn survey(&self, from: u64, count: usize, now: UnixMs, visit: &mut Visit<'_>) -> Option<u64> {
        let (place, at) = ((from >> 32) as usize, from as Ref);
        if place > self.others.len() {
            return None;
        }
        let next = self.region(place).survey(at, count, now, visit);
        match next {
            Some(next) => Some((place as u64) << 32 | u64::from(next)),
            None => (place < self.others.len()).then_some((place as u64 + 1) << 32),
        }
    }
}

fn scan_blessed<'a>(
    regions: impl IntoIterator<Item = &'a Region>,
    from: u64,
    count: usize,
    now: UnixMs,
    visit: &mut dyn FnMut(&[u8], StoredItem<'_>),
) -> u64 {
    const SHIFT: u32 = u64::BITS - Region::SCAN_BITS;
    let (first, mut seen, mut last) = (from >> Region::SCAN_BITS, 0, None);
    for (place, Region { items, .. }) in (0..).zip(regions).skip(first as usize) {
        for hash in items.heap.protection.blessed().range(if place == first { from << SHIFT } else { 0 }..) {
            let position = place << Region::SCAN_BITS | hash >> SHIFT;
            if last.replace(position) != Some(position) && seen >= count.max(1) {
                return position;
            }
            seen += 1;
            if let Some(found) = items.find_by_hash(*hash).filter(|found| !items.heap.is_expired(found.at, now)) {
                visit(items.heap.key(found.at), items.heap.item_at(found.at, now));
            }
        }
    }
    0
}

/// A callback that receives each key, its item, and their memory usage.
pub type Visit<'a> = dyn FnMut(&[u8], StoredItem<'_>, usize) + 'a;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Deadline, HashSeed};
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn each_item_is_visited_once_with_its_size(
            lengths in proptest::collection::vec(prop_oneof![8 => 0usize..300, 1 => 300usize..40_000], 0..400),
            removed in 0usize..10,
            count in 1usize..100,
        ) {
            let mut keyspace = Keyspace::new(HashSeed([7; 16]));
            let mut expected = BTreeMap::new();
            for (number, length) in lengths.iter().enumerate() {
                let deadline = if number % 7 == 0 { Deadline::At(1) } else { Deadline::Clear };
                keyspace.set_string(format!("key{number}").as_bytes(), &vec![b'x'; *length], deadline, None);
            }
            for (number, length) in lengths.iter().enumerate() {
                let key = format!("key{number}").into_bytes();
                if number % 10 < removed {
                    keyspace.remove(&key);
                } else if number % 7 != 0 {
                    expected.insert(key, *length);
                }
            }
            let (mut from, mut found) = (Some(0), BTreeMap::new());
            while let Some(position) = from {
                from = keyspace.survey(position, count, 5, &mut |key, item, bytes| {
                    let length = if let crate::ValueRef::String(value) = item.plain().unwrap() { value.len() } else { 0 };
                    assert_eq!(Some(bytes), keyspace.item_bytes(key));
                    assert_eq!(found.insert(key.to_vec(), length), None);
                });
            }
            prop_assert_eq!(found, expected);
        }
    }
}
