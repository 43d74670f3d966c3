//! Shadow caches: miniature simulations of two policies at several sizes, which share one table of keys.

use super::Lookups;
use crate::EvictionPolicy;
use crate::eviction::hit_density::HitModel;
use larder_base::clock::UnixMs;
use larder_base::ids::DatabaseNo;

/// The simulated sizes, as multiples of the memory limit.
pub const SCALES: [f64; 5] = [0.5, 1.0, 1.5, 2.0, 3.0];
/// The index of the real size.
const REAL: usize = 1;
/// One cache for each scale under LRU, then one for each under `allkeys-auto`.
const CACHES: usize = 2 * SCALES.len();
const ALL: u16 = (1 << CACHES) - 1;
/// At most one key in this many is sampled.
const THRESHOLD_MAX: u32 = u32::MAX / 16;
const ENTRIES_MAX: usize = 8192;
/// A cache evicts in batches, from this far above its size to this far below.
const BATCH_SHARE: f64 = 0.04;
/// No curve is given for fewer sampled reads.
const SAMPLED_READS_MIN: f64 = 500.0;

/// The lower half of a key's hash, and its database.
pub(super) type Key = (u32, DatabaseNo);

#[derive(Clone, Copy)]
pub(super) struct Value {
    pub bytes: usize,
    pub deadline: Option<UnixMs>,
}

#[derive(Clone, Copy, Default)]
struct Entry {
    hash: u32,
    database: DatabaseNo,
    /// A bit for each cache that has the key, and above these the number of its uses.
    state: u16,
    /// The caches that had the key before it was last stored.
    before: u16,
    bytes: u32,
    /// The value of `clock` at the last use.
    used: u32,
    /// In seconds.
    deadline: u32,
}

impl Entry {
    fn is_in(&self, cache: usize) -> bool {
        self.state >> cache & 1 != 0
    }

    fn uses(&self) -> u16 {
        self.state >> CACHES
    }
}

/// The hit ratio of recent reads, and what it would have been at each of [`SCALES`].
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Curve {
    pub reads: f64,
    pub hit_ratio: f64,
    pub lru: [f64; SCALES.len()],
    pub auto: [f64; SCALES.len()],
}

#[derive(Default)]
pub struct ShadowCaches {
    /// Sorted by key.
    entries: Vec<Entry>,
    entries_max: usize,
    threshold: u32,
    /// The size of the real cache, and the bytes that each shadow cache holds.
    capacity_bytes: f64,
    bytes: [u64; CACHES],
    /// The part of every size that protected items take.
    protected_bytes: f64,
    model: HitModel,
    /// Counts sampled uses.
    clock: u32,
    last_census: u32,
    /// All real reads and hits, and the sampled reads.
    reads: f64,
    hits: f64,
    sampled_reads: f64,
    /// The misses of each cache and then of the real one, extrapolated to all keys.
    misses: [f64; CACHES + 1],
}

impl ShadowCaches {
    /// Caches that take about a thousandth of this memory limit, or less.
    pub fn new(limit_bytes: usize) -> Self {
        let entries_max =
            ((limit_bytes / 1000).saturating_sub(size_of::<Self>()) / size_of::<Entry>()).clamp(512, ENTRIES_MAX);
        let entries = Vec::with_capacity(entries_max);
        Self { entries, entries_max, threshold: THRESHOLD_MAX, capacity_bytes: limit_bytes as f64, ..Self::default() }
    }

    pub fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.entries.capacity() * size_of::<Entry>()
    }

    /// Sets how many bytes of uncompressed items the connected keyspaces hold when the node is full, and how many
    /// of them are protected.
    pub fn set_capacity(&mut self, bytes: f64, protected_bytes: f64) {
        (self.capacity_bytes, self.protected_bytes) = (bytes, protected_bytes);
    }

    /// Weakens what was counted so far.
    pub fn decay(&mut self, factor: f64) {
        let counts = [&mut self.reads, &mut self.hits, &mut self.sampled_reads].into_iter().chain(&mut self.misses);
        counts.for_each(|count| *count *= factor);
    }

    /// Whether the sample has become too small, because items are fewer than they were.
    pub fn is_starved(&self) -> bool {
        self.threshold < THRESHOLD_MAX
            && self.entries.iter().filter(|entry| entry.state & ALL != 0).count() < self.entries_max / 8
    }

    /// The curve of a real cache under `policy`, once there are enough samples.
    pub fn curve(&self, policy: EvictionPolicy) -> Option<Curve> {
        // A few hot keys make a sample's own hit ratio unreliable. Differences in misses do not depend on those keys.
        let anchor = match policy {
            EvictionPolicy::AllKeysLru | EvictionPolicy::CacheLru => REAL,
            EvictionPolicy::AllKeysAuto => SCALES.len() + REAL,
            _ => CACHES,
        };
        let (reads, misses) = (self.reads, self.reads - self.hits);
        let scale =
            if self.misses[anchor] * self.rate() > SAMPLED_READS_MIN { misses / self.misses[anchor] } else { 1.0 };
        let ratio =
            |cache: usize| ((self.hits + scale * (self.misses[anchor] - self.misses[cache])) / reads).clamp(0.0, 1.0);
        (self.sampled_reads.min(reads) >= SAMPLED_READS_MIN).then(|| Curve {
            reads,
            hit_ratio: self.hits / reads,
            lru: std::array::from_fn(ratio),
            auto: std::array::from_fn(|scale| ratio(SCALES.len() + scale)),
        })
    }

    pub(crate) fn threshold(&self) -> u32 {
        self.threshold
    }

    fn rate(&self) -> f64 {
        f64::from(self.threshold) / f64::from(u32::MAX)
    }

    pub(crate) fn count(&mut self, lookups: Lookups) {
        (self.reads, self.hits) = (self.reads + lookups.reads as f64, self.hits + lookups.hits as f64);
    }

    fn find(&self, key: Key) -> Result<usize, usize> {
        self.entries.binary_search_by_key(&key, |entry| (entry.hash, entry.database))
    }

    /// A read that has found `value` in the real cache. Caches that miss it get it, as the application would store it.
    pub(super) fn read(&mut self, key: Key, value: Option<Value>, now: UnixMs) {
        if key.0 >= self.threshold {
            return;
        }
        let state = match self.find(key).map(|index| self.entries[index]) {
            Ok(entry) if value.is_some() || u64::from(entry.deadline) > now / 1000 => entry.state & ALL,
            // The key is older than these caches. All but the smaller ones would have it, too.
            Err(_) if value.is_some() => ALL & !(1 | 1 << SCALES.len()),
            _ => 0,
        };
        self.count_misses(state | u16::from(value.is_some()) << CACHES);
        value.into_iter().for_each(|value| self.store(key, value));
    }

    pub(super) fn late_miss(&mut self, key: Key) {
        if let Ok(index) = self.find(key) {
            self.count_misses(self.entries[index].before);
        }
    }

    /// Counts a read. `hits` has a bit for each cache, and then one for the real cache.
    fn count_misses(&mut self, hits: u16) {
        let weight = 1.0 / self.rate();
        self.sampled_reads += 1.0;
        (0..=CACHES).filter(|cache| hits >> cache & 1 == 0).for_each(|cache| self.misses[cache] += weight);
    }

    pub(super) fn write(&mut self, key: Key, value: Value) {
        if let Ok(index) = self.find(key) {
            self.entries[index].before = self.entries[index].state & ALL;
        }
        self.store(key, value);
    }

    fn store(&mut self, key: Key, value: Value) {
        if self.entries.len() == self.entries_max {
            self.make_room();
        }
        if key.0 >= self.threshold {
            return;
        }
        self.clock = self.clock.wrapping_add(1);
        let index = self.find(key).unwrap_or_else(|index| {
            self.entries.insert(index, Entry { hash: key.0, database: key.1, ..Entry::default() });
            index
        });
        let old = self.entries[index];
        if old.uses() > 0 {
            self.model.add_hit(old.uses(), self.age(&old));
        }
        let bytes = u32::try_from(value.bytes).unwrap_or(u32::MAX);
        let deadline = value.deadline.and_then(|at| u32::try_from(at / 1000).ok()).unwrap_or(u32::MAX);
        let state = ALL | (old.uses() + 1).min(u16::MAX >> CACHES) << CACHES;
        self.entries[index] = Entry { state, bytes, used: self.clock, deadline, ..old };
        if self.clock.wrapping_sub(self.last_census) as usize > (self.entries.len() / 4).max(64) {
            self.take_census();
        }
        for cache in (0..CACHES).filter(|cache| !old.is_in(*cache) || old.bytes != bytes) {
            self.bytes[cache] =
                self.bytes[cache] + u64::from(bytes) - u64::from(old.is_in(cache)) * u64::from(old.bytes);
            let capacity =
                (self.capacity_bytes * SCALES[cache % SCALES.len()] - self.protected_bytes).max(0.0) * self.rate();
            if self.bytes[cache] as f64 > capacity * (1.0 + BATCH_SHARE) {
                self.evict(cache, (capacity * (1.0 - BATCH_SHARE)) as u64);
            }
        }
    }

    pub(super) fn delete(&mut self, key: Key) {
        if let Ok(index) = self.find(key) {
            (0..CACHES).for_each(|cache| self.remove(index, cache));
        }
    }

    /// Removes the keys of one database, or of all.
    pub(super) fn flush(&mut self, database: Option<DatabaseNo>) {
        self.remove_where(|entry| database.is_none_or(|database| entry.database == database));
    }

    /// Removes the keys that have expired at `now`.
    pub fn expire(&mut self, now: UnixMs) {
        self.remove_where(|entry| u64::from(entry.deadline) < now / 1000);
    }

    fn remove_where(&mut self, is_removed: impl Fn(&Entry) -> bool) {
        for index in 0..self.entries.len() {
            if is_removed(&self.entries[index]) {
                (0..CACHES).for_each(|cache| self.remove(index, cache));
            }
        }
        self.entries.retain(|entry| !is_removed(entry));
    }

    fn remove(&mut self, index: usize, cache: usize) {
        let entry = &mut self.entries[index];
        self.bytes[cache] -= u64::from(entry.is_in(cache)) * u64::from(entry.bytes);
        entry.state &= !(1 << cache);
    }

    fn age(&self, entry: &Entry) -> u64 {
        self.clock.wrapping_sub(entry.used).into()
    }

    fn take_census(&mut self) {
        let requests = self.clock.wrapping_sub(std::mem::replace(&mut self.last_census, self.clock));
        for entry in &self.entries {
            self.model.add_exposure(entry.uses(), self.age(entry), requests as f32);
        }
        self.model.update();
    }

    fn evict(&mut self, cache: usize, bytes_max: u64) {
        let score = |entry: &Entry| match cache < SCALES.len() {
            true => self.age(entry) as u32,
            // The bits of positive numbers are in the order of the numbers.
            false => self.model.eviction_score(entry.uses(), self.age(entry), entry.bytes as usize).to_bits(),
        };
        let cached = self.entries.iter().zip(0u32..).filter(|(entry, _)| entry.is_in(cache));
        let mut victims: std::collections::BinaryHeap<_> = cached.map(|(entry, index)| (score(entry), index)).collect();
        while self.bytes[cache] > bytes_max
            && let Some((_, index)) = victims.pop()
        {
            self.remove(index as usize, cache);
        }
    }

    /// Drops the keys that no cache has. If these are few, fewer keys are sampled from now on.
    fn make_room(&mut self) {
        self.entries.retain(|entry| entry.state & ALL != 0);
        if let Some(threshold) = self.entries.get(self.entries_max / 16 * 15).map(|entry| entry.hash) {
            self.threshold = threshold.max(1);
            self.remove_where(|entry| entry.hash >= threshold);
        }
    }
}
