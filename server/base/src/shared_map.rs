//! A map that is cheap to clone, change and compare, for users and function libraries.
//!
//! Every change of the cluster's metadata clones its state and compares it with the one before. So the entries are kept
//! in shards that are shared between versions, and all of this touches only the shards that differ.

use crate::text::Text;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use siphasher::sip::SipHasher13;
use std::collections::BTreeMap;
use std::sync::Arc;

type Shard<V> = BTreeMap<Vec<u8>, V>;

/// A value of a [`SharedMap`].
pub trait Footprint {
    /// The bytes that an entry with this value counts for.
    fn bytes(&self, name: &[u8]) -> usize;
}

impl<T: Footprint> Footprint for Arc<T> {
    fn bytes(&self, name: &[u8]) -> usize {
        T::bytes(self, name)
    }
}

/// The entries in which one version differs from another; `None` for one that is gone.
pub type Changes<V> = Vec<(Text, Option<V>)>;

/// Values by name. They are stored as one map in the order of the names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedMap<V: Eq> {
    /// No shard is empty.
    shards: Arc<BTreeMap<u8, Arc<Shard<V>>>>,
    count: usize,
    bytes: usize,
}

impl<V: Eq> Default for SharedMap<V> {
    fn default() -> Self {
        Self { shards: Arc::default(), count: 0, bytes: 0 }
    }
}

fn shard_of(name: &[u8]) -> u8 {
    SipHasher13::new().hash(name) as u8
}

// `Arc` skips the comparison of shared contents only if these are `Eq`.
impl<V: Footprint + Clone + Eq> SharedMap<V> {
    pub fn get(&self, name: &[u8]) -> Option<&V> {
        self.shards.get(&shard_of(name))?.get(name)
    }

    pub fn insert(&mut self, name: Text, value: V) {
        self.remove(&name.0);
        (self.count, self.bytes) = (self.count + 1, self.bytes + value.bytes(&name.0));
        let shard = Arc::make_mut(&mut self.shards).entry(shard_of(&name.0)).or_default();
        Arc::make_mut(shard).insert(name.0, value);
    }

    pub fn remove(&mut self, name: &[u8]) -> Option<V> {
        self.get(name)?;
        let shards = Arc::make_mut(&mut self.shards);
        let shard = Arc::make_mut(shards.get_mut(&shard_of(name))?);
        let value = shard.remove(name)?;
        if shard.is_empty() {
            shards.remove(&shard_of(name));
        }
        (self.count, self.bytes) = (self.count - 1, self.bytes - value.bytes(name));
        Some(value)
    }

    /// All entries, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = (Text, &V)> {
        self.shards.values().flat_map(|shard| shard.iter()).map(|(name, value)| (Text(name.clone()), value))
    }

    pub fn len(&self) -> usize {
        self.count
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// The sum of all [footprints](Footprint).
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn changes_from(&self, before: &Self) -> Changes<V> {
        let changed = self.not_shared_with(before).filter(|(name, value)| before.get(name) != Some(value));
        let gone = before.not_shared_with(self).filter(|(name, _)| self.get(name).is_none());
        let changed = changed.map(|(name, value)| (Text(name.clone()), Some(value.clone())));
        changed.chain(gone.map(|(name, _)| (Text(name.clone()), None))).collect()
    }

    pub fn apply(&mut self, changes: Changes<V>) {
        for (name, value) in changes {
            match value {
                Some(value) => self.insert(name, value),
                None => drop(self.remove(&name.0)),
            }
        }
    }

    /// Whether applying `changes` would change nothing.
    pub fn has(&self, changes: &Changes<V>) -> bool {
        changes.iter().all(|(name, value)| self.get(&name.0) == value.as_ref())
    }

    fn not_shared_with<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = (&'a Vec<u8>, &'a V)> {
        let own = self.shards.iter().filter(|(number, shard)| other.shards.get(number) != Some(shard));
        own.flat_map(|(_, shard)| shard.iter())
    }
}

impl<V: Footprint + Clone + Eq + Serialize> Serialize for SharedMap<V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.iter().collect::<BTreeMap<_, _>>().serialize(serializer)
    }
}

impl<'de, V: Footprint + Clone + Eq + Deserialize<'de>> Deserialize<'de> for SharedMap<V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut map = Self::default();
        BTreeMap::deserialize(deserializer)?.into_iter().for_each(|(name, value)| map.insert(name, value));
        Ok(map)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Footprint for usize {
        fn bytes(&self, name: &[u8]) -> usize {
            name.len() + self
        }
    }

    #[test]
    fn a_change_shares_most_entries_with_the_version_before() {
        let mut before = SharedMap::<usize>::default();
        (1000..6000).for_each(|number| before.insert(Text(format!("u{number}").into()), 2));
        assert_eq!(before.bytes(), 5000 * 7);
        let mut after = before.clone();
        after.insert(Text("u1000".into()), 3);
        assert_eq!(after.remove(b"u1001"), Some(2));
        let changes = after.changes_from(&before);
        assert_eq!(changes, [(Text("u1000".into()), Some(3)), (Text("u1001".into()), None)]);
        assert_eq!((after.len(), after.bytes()), (4999, 4999 * 7 + 1));
        assert!(after.not_shared_with(&before).count() < 100);
        assert!(after.has(&changes) && !before.has(&changes));
        before.apply(changes);
        assert_eq!(before, after);
        before.iter().for_each(|(name, _)| _ = after.remove(&name.0));
        assert_eq!(after, SharedMap::default());
    }
}
