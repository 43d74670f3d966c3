//! Key statistics of a node: hot keys, big keys, and stats by prefix.
//!
//! Uses come from sampled commands ([`CommandSampler`]), sizes from a slow scan of the items ([`SizeScan`]). Both cover
//! only items that the node leads, so the reports of all nodes add up to that of the cluster.

mod by_prefix;
mod heavy;
mod report;
mod sampling;
mod sizes;

pub use report::{BigKey, BigSlot, HotKey, KeyName, KeyReport, PrefixStats};
pub use sampling::CommandSampler;
pub use sizes::{ScannedItem, SizeScan};

use by_prefix::{ByPrefix, Summable, prefix_of};
use heavy::HeavyHitters;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::AddAssign;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};

/// The maximum number of samples per second on a node. Each costs about a microsecond.
const SAMPLES_PER_SECOND: u32 = 1024;
/// The sampling interval for evictions.
const EVICTIONS_PER_SAMPLE: u64 = 16;
/// How many keys and prefixes a node reports.
const KEYS_REPORTED: usize = 64;
const PREFIXES_REPORTED: usize = 256;

/// Lookups and evictions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct LookupCounts {
    hits: u64,
    misses: u64,
    evicted: u64,
}

impl AddAssign for LookupCounts {
    fn add_assign(&mut self, other: Self) {
        self.hits += other.hits;
        self.misses += other.misses;
        self.evicted += other.evicted;
    }
}

impl Summable for LookupCounts {
    fn weight(&self) -> u64 {
        self.hits + self.misses + self.evicted
    }
}

#[derive(Default)]
struct SampleTotals {
    hitters: HeavyHitters,
    by_prefix: ByPrefix<LookupCounts>,
    /// The delimiter that ends a prefix.
    end: Vec<u8>,
}

/// The key statistics of a node.
pub struct KeyUse {
    sampled: Mutex<SampleTotals>,
    /// The result and time of the last size scan of each partition.
    sizes: Mutex<BTreeMap<u16, (SizeScan, u64)>>,
    samples_per_second: AtomicU32,
    evictions: AtomicU64,
}

impl Default for KeyUse {
    fn default() -> Self {
        Self {
            sampled: Mutex::default(),
            sizes: Mutex::default(),
            samples_per_second: AtomicU32::new(SAMPLES_PER_SECOND / 16),
            evictions: AtomicU64::new(0),
        }
    }
}

impl std::fmt::Debug for KeyUse {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KeyUse").finish_non_exhaustive()
    }
}

impl KeyUse {
    /// Sets the prefix delimiter (empty for no prefixes), and the number of partitions among which the samples are
    /// divided.
    pub fn configure(&self, end: &str, partitions: usize) {
        self.samples_per_second.store((SAMPLES_PER_SECOND / partitions.max(1) as u32).max(4), Relaxed);
        let mut sampled = self.sampled.lock();
        if sampled.end != end.as_bytes() {
            (sampled.end, sampled.by_prefix) = (end.into(), ByPrefix::default());
            drop(sampled);
            self.sizes.lock().clear();
        }
    }

    /// The maximum number of samples per second in one partition.
    pub fn samples_per_second(&self) -> u32 {
        self.samples_per_second.load(Relaxed)
    }

    /// Counts commands that have used `key`, which has this hash. `found` says whether a lookup has found it, if there
    /// was one.
    pub fn used(&self, database: u16, hash: u64, key: &[u8], found: Option<bool>, commands: u32, now_ns: u64) {
        let mut sampled = self.sampled.lock();
        let SampleTotals { hitters, by_prefix, end } = &mut *sampled;
        // The same key may be in several databases.
        let hash = hash ^ u64::from(database).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        hitters.add(hash, || KeyName::new(database, key), commands, now_ns);
        if let Some(found) = found {
            let (hits, misses) = if found { (commands, 0) } else { (0, commands) };
            let uses = LookupCounts { hits: u64::from(hits), misses: u64::from(misses), evicted: 0 };
            by_prefix.add(prefix_of(key, end), uses);
        }
    }

    /// Counts an eviction.
    pub fn evicted(&self, key: &[u8]) {
        if self.evictions.fetch_add(1, Relaxed) % EVICTIONS_PER_SAMPLE == EVICTIONS_PER_SAMPLE - 1 {
            let mut sampled = self.sampled.lock();
            let SampleTotals { by_prefix, end, .. } = &mut *sampled;
            by_prefix
                .add(prefix_of(key, end), LookupCounts { evicted: EVICTIONS_PER_SAMPLE, ..LookupCounts::default() });
        }
    }

    /// Starts a size scan of a partition.
    pub fn begin_sizes(&self) -> SizeScan {
        SizeScan::new(self.sampled.lock().end.clone())
    }

    /// Replaces a partition's scan result. `sizes` is `None` if this node does not lead the partition.
    pub fn set_sizes(&self, partition: u16, sizes: Option<SizeScan>, now_ns: u64) {
        let mut all = self.sizes.lock();
        match sizes {
            Some(mut sizes) => {
                sizes.finish();
                all.insert(partition, (sizes, now_ns));
            }
            None => drop(all.remove(&partition)),
        }
    }

    /// Marks the scan results as still current.
    pub fn confirm_sizes(&self, now_ns: u64) {
        self.sizes.lock().values_mut().for_each(|(_, found_ns)| *found_ns = now_ns);
    }

    /// Forgets all uses (CONFIG RESETSTAT).
    pub fn reset(&self) {
        let mut sampled = self.sampled.lock();
        sampled.hitters = HeavyHitters::default();
        sampled.by_prefix = ByPrefix::default();
    }

    /// The key report of this node. `now_ns` must come from the same clock as for samples and sizes.
    pub fn report(&self, now_ns: u64) -> KeyReport {
        let mut report = KeyReport::default();
        let mut prefixes = ByPrefix::<PrefixStats>::default();
        {
            let sampled = self.sampled.lock();
            report.hot = sampled.hitters.top(KEYS_REPORTED, now_ns);
            collect(&mut prefixes, &sampled.by_prefix, |LookupCounts { hits, misses, evicted }| PrefixStats {
                hits,
                misses,
                evicted,
                ..PrefixStats::default()
            });
        }
        for (partition, (sizes, found_ns)) in self.sizes.lock().iter() {
            report.counted.push(*partition);
            let age = now_ns.saturating_sub(*found_ns) / 1_000_000_000;
            report.sizes_age_seconds = report.sizes_age_seconds.max(Some(age));
            report.big.extend(sizes.big.iter().cloned());
            report.slots.extend(&sizes.slots);
            collect(&mut prefixes, &sizes.by_prefix, |size| PrefixStats {
                keys: size.keys,
                bytes: size.bytes,
                saved_bytes: size.saved_bytes,
                ..PrefixStats::default()
            });
        }
        (report.without, report.rest) = (prefixes.without, prefixes.rest);
        report.prefixes = prefixes.named.into_iter().map(|(name, stats)| (name.into(), stats)).collect();
        report.sort();
        report.shorten(KEYS_REPORTED, PREFIXES_REPORTED);
        report
    }
}

impl Summable for PrefixStats {
    fn weight(&self) -> u64 {
        self.bytes + self.hits + self.misses + self.evicted
    }
}

fn collect<F: Copy>(all: &mut ByPrefix<PrefixStats>, some: &ByPrefix<F>, shown: fn(F) -> PrefixStats) {
    for (name, stats) in &some.named {
        *all.named.entry(name.clone()).or_default() += shown(*stats);
    }
    all.without += shown(some.without);
    all.rest += shown(some.rest);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item<'a>(key: &'a [u8], bytes: u64) -> ScannedItem<'a> {
        ScannedItem { saved_bytes: 0, database: 0, key, kind: "string", elements: 1, bytes }
    }

    #[test]
    fn uses_and_sizes_of_a_prefix_are_in_one_row() {
        let keys = KeyUse::default();
        keys.configure(":", 1);
        for (key, found) in [("user:1", Some(true)), ("user:2", Some(false)), ("plain", Some(true)), ("user:1", None)] {
            let hash = key.bytes().map(u64::from).sum();
            keys.used(0, hash, key.as_bytes(), found, 1, 0);
        }
        (0..32).for_each(|_| keys.evicted(b"old:1"));
        let mut sizes = keys.begin_sizes();
        for (key, bytes) in [(&b"user:1"[..], 100), (b"user:3", 50), (b"plain", 70)] {
            sizes.add(&item(key, bytes));
        }
        keys.set_sizes(3, Some(sizes), 0);
        let report = keys.report(5_000_000_000);
        assert_eq!((report.hot[0].name.key.clone(), report.hot.len()), (b"user:1".to_vec(), 3));
        assert_eq!((report.big[0].bytes, report.sizes_age_seconds), (100, Some(5)));
        let user = PrefixStats { keys: 2, bytes: 150, hits: 1, misses: 1, evicted: 0, saved_bytes: 0 };
        let old = PrefixStats { evicted: 32, ..PrefixStats::default() };
        assert_eq!(report.prefixes, [(b"user".to_vec(), user), (b"old".to_vec(), old)]);
        assert_eq!(report.without, PrefixStats { keys: 1, bytes: 70, hits: 1, misses: 0, evicted: 0, saved_bytes: 0 });
        keys.confirm_sizes(4_000_000_000);
        assert_eq!(keys.report(5_000_000_000).sizes_age_seconds, Some(1));
        // Another node leads the partition now.
        keys.set_sizes(3, None, 0);
        keys.reset();
        assert_eq!(keys.report(0), KeyReport::default());
    }

    #[test]
    fn changing_the_delimiter_resets_the_prefixes() {
        let keys = KeyUse::default();
        keys.configure(":", 1);
        keys.used(0, 1, b"a:b/c", Some(true), 1, 0);
        keys.configure("/", 1);
        assert!(keys.report(0).prefixes.is_empty());
        keys.used(0, 1, b"a:b/c", Some(true), 1, 0);
        assert_eq!(keys.report(0).prefixes[0].0, b"a:b");
        keys.configure("", 1);
        keys.used(0, 1, b"a:b/c", Some(true), 1, 0);
        assert_eq!(keys.report(0).without.hits, 1);
    }
}
