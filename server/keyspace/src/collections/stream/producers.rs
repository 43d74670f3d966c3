//! Idempotent producers: tracks their recent entries, so that a resent entry is not added twice.

use super::id::StreamId;
use std::collections::{HashMap, VecDeque};
use std::ops::RangeInclusive;
use std::sync::Arc;

/// The valid range of the retention time in seconds, and its default.
pub const SECONDS: RangeInclusive<u32> = 1..=86_400;
const SECONDS_DEFAULT: u32 = 100;
/// The valid range of the number of entries tracked per producer, and its default.
pub const SIZE: RangeInclusive<u32> = 1..=10_000;
const SIZE_DEFAULT: u32 = 100;

/// Memory overhead of a tracked entry and of a producer, excluding their names.
const ENTRY_BYTES: usize = 112;
const PRODUCER_BYTES: usize = 160;
/// The number of producers checked for expired entries whenever an entry is added.
const PRODUCERS_CHECKED_PER_ADD: usize = 2;

/// An entry's idempotent id, chosen by its producer, and its stream id.
pub type TrackedEntry<'a> = (&'a [u8], StreamId);

/// The idempotent producers of a stream, with their recent entries.
#[derive(Clone)]
pub struct Producers {
    /// The retention time of a tracked entry, in seconds.
    pub seconds: u32,
    /// The maximum number of entries tracked per producer.
    pub size_max: u32,
    /// The number of entries ever tracked.
    pub added: u64,
    /// The number of duplicates detected.
    pub duplicates: u64,
    /// Sorted by name.
    all: Vec<Producer>,
    /// The index of the next producer to check for expired entries.
    pub(super) next: usize,
    bytes: usize,
}

/// The recent entries of one producer.
#[derive(Clone)]
struct Producer {
    name: Box<[u8]>,
    ids: HashMap<Arc<[u8]>, StreamId>,
    /// The oldest first.
    order: VecDeque<Arc<[u8]>>,
}

impl Default for Producers {
    fn default() -> Self {
        Self {
            seconds: SECONDS_DEFAULT,
            size_max: SIZE_DEFAULT,
            added: 0,
            duplicates: 0,
            all: Vec::new(),
            next: 0,
            bytes: 0,
        }
    }
}

impl Producer {
    /// Drops entries that are too old or exceed `size_max`. Returns the bytes freed.
    fn tidy(&mut self, size_max: usize, is_old: impl Fn(StreamId) -> bool) -> usize {
        let mut freed = 0;
        while let Some(oldest) = self.order.front()
            && (self.order.len() > size_max || self.ids.get(oldest).is_none_or(|id| is_old(*id)))
        {
            self.ids.remove(oldest);
            freed += self.order.pop_front().map_or(0, |name| name.len() + ENTRY_BYTES);
        }
        freed
    }
}

impl Producers {
    fn place_of(&self, name: &[u8]) -> Result<usize, usize> {
        self.all.binary_search_by(|producer| (*producer.name).cmp(name))
    }

    /// A predicate for ids older than `seconds`. An id contains the time at which its entry was added.
    fn is_old(seconds: u32, now_ms: u64) -> impl Fn(StreamId) -> bool {
        move |id| id.ms.saturating_add(u64::from(seconds) * 1000) <= now_ms
    }

    /// The id of the entry that a producer has sent under this name, if it is remembered.
    pub fn find(&self, producer: &[u8], name: &[u8], now_ms: u64) -> Option<StreamId> {
        let id = self.all[self.place_of(producer).ok()?].ids.get(name).copied();
        id.filter(|id| !Self::is_old(self.seconds, now_ms)(*id))
    }

    /// Tracks a new entry.
    pub fn note(&mut self, producer: &[u8], name: &[u8], id: StreamId, now_ms: u64) {
        self.added = self.added.wrapping_add(1);
        self.put(producer, name, id);
        let is_old = Self::is_old(self.seconds, now_ms);
        if let Ok(place) = self.place_of(producer) {
            self.bytes -= self.all[place].tidy(self.size_max as usize, &is_old);
        }
        for _ in 0..PRODUCERS_CHECKED_PER_ADD {
            self.next = if self.next < self.all.len() { self.next } else { 0 };
            self.bytes -= self.all[self.next].tidy(self.size_max as usize, &is_old);
            if self.all[self.next].order.is_empty() && self.all.len() > 1 {
                let gone = self.all.remove(self.next);
                self.bytes -= gone.name.len() + PRODUCER_BYTES;
            } else {
                self.next += 1;
            }
        }
    }

    fn put(&mut self, producer: &[u8], name: &[u8], id: StreamId) {
        let place = self.place_of(producer).unwrap_or_else(|place| {
            self.bytes += producer.len() + PRODUCER_BYTES;
            let new = Producer { name: producer.into(), ids: HashMap::new(), order: VecDeque::new() };
            self.all.insert(place, new);
            place
        });
        let name: Arc<[u8]> = name.into();
        let Producer { ids, order, .. } = &mut self.all[place];
        if ids.insert(Arc::clone(&name), id).is_none() {
            self.bytes += name.len() + ENTRY_BYTES;
        } else {
            order.retain(|other| *other != name);
        }
        order.push_back(name);
    }

    /// Sets the limits. If they change, all tracked entries are dropped.
    pub fn configure(&mut self, seconds: Option<u32>, size_max: Option<u32>) {
        let limits = (seconds.unwrap_or(self.seconds), size_max.unwrap_or(self.size_max));
        if limits != (self.seconds, self.size_max) {
            (self.seconds, self.size_max) = limits;
            (self.all, self.next, self.bytes) = Default::default();
        }
    }

    /// The numbers of tracked producers and entries.
    pub fn counts(&self) -> (usize, usize) {
        (self.all.len(), self.all.iter().map(|producer| producer.order.len()).sum())
    }

    pub(super) fn bytes(&self) -> usize {
        size_of::<Self>() + self.bytes
    }

    /// The name of the producer at an index, and its entries, oldest first. Used by [`encoding`](super::encoding).
    pub(super) fn at(&self, place: usize) -> Option<(&[u8], Vec<TrackedEntry<'_>>)> {
        let producer = self.all.get(place)?;
        Some((&producer.name, producer.order.iter().map(|name| (&**name, producer.ids[name])).collect()))
    }

    /// Adds a tracked entry from another replica or server.
    pub fn add(&mut self, producer: &[u8], (name, id): TrackedEntry<'_>) {
        self.put(producer, name, id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(ms: u64) -> StreamId {
        StreamId::new(ms, 0)
    }

    #[test]
    fn the_oldest_entries_are_forgotten() {
        let mut producers = Producers::default();
        producers.configure(Some(1), Some(2));
        for (name, ms) in [(b"a", 10), (b"b", 20), (b"c", 30)] {
            producers.note(b"p", name, id(ms), ms);
        }
        let found = |producers: &Producers, name: &[u8], now_ms| producers.find(b"p", name, now_ms).map(|id| id.ms);
        assert_eq!((found(&producers, b"a", 30), found(&producers, b"b", 30)), (None, Some(20)));
        assert_eq!((found(&producers, b"b", 1019), found(&producers, b"b", 1020)), (Some(20), None));
        producers.configure(Some(1), None);
        assert_eq!(found(&producers, b"c", 30), Some(30), "the limits are the same");
        producers.configure(Some(2), None);
        assert_eq!((found(&producers, b"c", 30), producers.counts()), (None, (0, 0)));
    }

    #[test]
    fn producers_that_are_gone_take_no_memory() {
        let mut producers = Producers::default();
        for n in 0..10_000u64 {
            producers.note(format!("producer {n}").as_bytes(), b"first", id(n * 1000), n * 1000);
        }
        assert!(producers.counts().0 < 400, "{:?}", producers.counts());
        let expected: usize = producers.all.iter().map(|one| one.name.len() + PRODUCER_BYTES + 5 + ENTRY_BYTES).sum();
        assert_eq!(producers.bytes, expected);
    }
}
