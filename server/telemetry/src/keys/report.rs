//! The report of hot keys, big keys and prefixes, for one node or several.

use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::hash::Hash;
use std::ops::AddAssign;

/// Longer keys are truncated.
const KEY_BYTES_MAX: usize = 256;
/// The number of biggest slots that are reported.
pub(super) const SLOTS_KNOWN: usize = 16;

/// A key and its database.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct KeyName {
    pub database: u16,
    /// The key, truncated if it is long.
    pub key: Vec<u8>,
    /// The length of the whole key.
    pub length: u64,
}

impl KeyName {
    pub(super) fn new(database: u16, key: &[u8]) -> Self {
        Self::shortened(database, key, KEY_BYTES_MAX)
    }

    /// The name of a key, truncated to `bytes_max` bytes.
    pub fn shortened(database: u16, key: &[u8], bytes_max: usize) -> Self {
        Self { database, key: key[..key.len().min(bytes_max)].to_vec(), length: key.len() as u64 }
    }

    /// Whether the key is not truncated.
    pub fn is_whole(&self) -> bool {
        self.key.len() as u64 == self.length
    }
}

/// A frequently used key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct HotKey {
    pub name: KeyName,
    /// Commands per second during roughly the last minute, estimated from samples.
    pub per_second: f64,
}

/// A key that takes much memory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BigKey {
    pub name: KeyName,
    /// The type of its value.
    pub kind: String,
    /// The number of elements, or of bytes for a string.
    pub elements: u64,
    pub bytes: u64,
}

/// A slot whose keys take much memory, in all databases together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BigSlot {
    pub slot: u16,
    pub keys: u64,
    pub bytes: u64,
}

impl BigSlot {
    /// The sort key: the biggest slot comes first.
    pub(super) fn rank(&self) -> (Reverse<u64>, u16) {
        (Reverse(self.bytes), self.slot)
    }
}

/// The stats of the keys with one prefix.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrefixStats {
    /// Keys and their memory when they were last counted.
    pub keys: u64,
    pub bytes: u64,
    /// The part of `bytes` that compression saves.
    #[serde(default)]
    pub saved_bytes: u64,
    /// Lookups that found a key, lookups that found none, and evictions since the start, as estimated from samples.
    pub hits: u64,
    pub misses: u64,
    pub evicted: u64,
}

impl AddAssign for PrefixStats {
    fn add_assign(&mut self, other: Self) {
        self.keys += other.keys;
        self.bytes += other.bytes;
        self.saved_bytes += other.saved_bytes;
        self.hits += other.hits;
        self.misses += other.misses;
        self.evicted += other.evicted;
    }
}

/// Hot keys, big keys, big slots and stats by prefix.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct KeyReport {
    /// The most used keys, hottest first.
    pub hot: Vec<HotKey>,
    /// The biggest keys, biggest first.
    pub big: Vec<BigKey>,
    /// The biggest slots, biggest first.
    #[serde(default)]
    pub slots: Vec<BigSlot>,
    /// Stats by prefix, in descending order of memory usage.
    pub prefixes: Vec<(Vec<u8>, PrefixStats)>,
    /// The total of keys without a prefix.
    pub without: PrefixStats,
    /// The total of all other prefixes.
    pub rest: PrefixStats,
    /// The age of the oldest size scan; `None` if there is none yet.
    pub sizes_age_seconds: Option<u64>,
    /// The partitions that the size scans cover, in order.
    #[serde(default)]
    pub counted: Vec<u16>,
}

impl KeyReport {
    /// Merges another node's report into this one.
    pub fn add(&mut self, other: Self) {
        let hot =
            merge(self.hot.drain(..).chain(other.hot).map(|key| (key.name, key.per_second)), |sum, more| *sum += more);
        self.hot = hot.into_iter().map(|(name, per_second)| HotKey { name, per_second }).collect();
        // Two nodes can report the same key after a leader change.
        let big = merge(self.big.drain(..).chain(other.big).map(|key| (key.name.clone(), key)), |one, other| {
            if other.bytes > one.bytes {
                *one = other;
            }
        });
        self.big = big.into_values().collect();
        self.slots.extend(other.slots);
        self.counted.extend(other.counted);
        self.counted.sort_unstable();
        let prefixes = merge(self.prefixes.drain(..).chain(other.prefixes), |sum, more| *sum += more);
        self.prefixes = prefixes.into_iter().collect();
        self.without += other.without;
        self.rest += other.rest;
        self.sizes_age_seconds = self.sizes_age_seconds.max(other.sizes_age_seconds);
        self.sort();
    }

    /// Sorts all lists. The result does not depend on the order in which reports were merged.
    pub(super) fn sort(&mut self) {
        self.hot
            .sort_by(|one, other| other.per_second.total_cmp(&one.per_second).then_with(|| one.name.cmp(&other.name)));
        self.big.sort_by(|one, other| other.bytes.cmp(&one.bytes).then_with(|| one.name.cmp(&other.name)));
        self.slots.sort_by_key(BigSlot::rank);
        let mut known = HashSet::new();
        self.slots.retain(|one| known.len() < SLOTS_KNOWN && known.insert(one.slot));
        let weight = |stats: &PrefixStats| (stats.bytes, stats.hits + stats.misses, stats.evicted);
        self.prefixes.sort_by(|one, other| weight(&other.1).cmp(&weight(&one.1)).then_with(|| one.0.cmp(&other.0)));
    }

    /// Truncates the key lists to `keys` entries and the prefixes to `prefixes`. The other prefixes are added to
    /// `rest`.
    pub fn shorten(&mut self, keys: usize, prefixes: usize) {
        self.hot.truncate(keys);
        self.big.truncate(keys);
        let beyond = self.prefixes.split_off(prefixes.min(self.prefixes.len()));
        beyond.into_iter().for_each(|(_, stats)| self.rest += stats);
    }
}

fn merge<K: Eq + Hash, V>(all: impl Iterator<Item = (K, V)>, add: impl Fn(&mut V, V)) -> HashMap<K, V> {
    let mut merged = HashMap::new();
    for (key, value) in all {
        match merged.get_mut(&key) {
            Some(sum) => add(sum, value),
            None => drop(merged.insert(key, value)),
        }
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_of_several_nodes_make_one() {
        let name = |key: &str| KeyName::new(0, key.as_bytes());
        let big = |key: &str, bytes| BigKey { name: name(key), kind: "list".into(), elements: 3, bytes };
        let stats = |keys| PrefixStats { keys, bytes: 10 * keys, hits: 1, ..PrefixStats::default() };
        let mut one = KeyReport {
            hot: vec![HotKey { name: name("a"), per_second: 2.0 }],
            big: vec![big("x", 50), big("y", 40)],
            prefixes: vec![(b"user".to_vec(), stats(3)), (b"old".to_vec(), stats(1))],
            sizes_age_seconds: Some(3),
            ..KeyReport::default()
        };
        one.add(KeyReport {
            hot: vec![HotKey { name: name("b"), per_second: 3.0 }, HotKey { name: name("a"), per_second: 2.0 }],
            big: vec![big("y", 60)],
            prefixes: vec![(b"user".to_vec(), stats(4)), (b"new".to_vec(), stats(2))],
            ..KeyReport::default()
        });
        let hot: Vec<_> = one.hot.iter().map(|key| (&key.name.key[..], key.per_second)).collect();
        assert_eq!(hot, [(&b"a"[..], 4.0), (b"b", 3.0)]);
        assert_eq!(one.big, [big("y", 60), big("x", 50)]);
        one.shorten(1, 1);
        assert_eq!((one.hot.len(), one.big.len(), one.sizes_age_seconds), (1, 1, Some(3)));
        assert_eq!(one.prefixes[0], (b"user".to_vec(), PrefixStats { keys: 7, bytes: 70, hits: 2, ..stats(0) }));
        assert_eq!(one.rest, PrefixStats { keys: 3, bytes: 30, hits: 2, ..stats(0) });
    }

    #[test]
    fn of_long_keys_the_beginning_is_known() {
        let long = KeyName::new(0, &[b'x'; 1000]);
        assert!(!long.is_whole() && long.key.len() == KEY_BYTES_MAX && long.length == 1000);
        assert!(KeyName::new(0, b"k").is_whole());
    }
}
