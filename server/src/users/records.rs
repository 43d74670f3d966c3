//! The records of users, in a map that is cheap to clone, change and compare.
//!
//! Every change of the cluster's metadata clones its state and compares it with the one before. So the records are spread over
//! shards that versions share, and all of this touches only the shards that differ.

use super::UserRecord;
use crate::text::Text;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use siphasher::sip::SipHasher13;
use std::collections::BTreeMap;
use std::sync::Arc;

type Shard = BTreeMap<Vec<u8>, UserRecord>;

/// Records by name. They are stored as one map in the order of the names.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Records {
    /// No shard is empty.
    shards: Arc<BTreeMap<u8, Arc<Shard>>>,
    bytes: usize,
}

fn shard_of(name: &[u8]) -> u8 {
    SipHasher13::new().hash(name) as u8
}

impl Records {
    pub fn get(&self, name: &[u8]) -> Option<&UserRecord> {
        self.shards.get(&shard_of(name))?.get(name)
    }

    pub fn insert(&mut self, name: Text, record: UserRecord) {
        self.remove(&name.0);
        self.bytes += name.0.len() + record.rules.0.len();
        let shard = Arc::make_mut(&mut self.shards).entry(shard_of(&name.0)).or_default();
        Arc::make_mut(shard).insert(name.0, record);
    }

    pub fn remove(&mut self, name: &[u8]) -> Option<UserRecord> {
        self.get(name)?;
        let shards = Arc::make_mut(&mut self.shards);
        let shard = Arc::make_mut(shards.get_mut(&shard_of(name))?);
        let record = shard.remove(name)?;
        if shard.is_empty() {
            shards.remove(&shard_of(name));
        }
        self.bytes -= name.len() + record.rules.0.len();
        Some(record)
    }

    /// All records, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = (Text, &UserRecord)> {
        self.shards.values().flat_map(|shard| shard.iter()).map(|(name, record)| (Text(name.clone()), record))
    }

    /// The length of all names and rules.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The records that differ from those `before`; `None` for one that is gone.
    pub fn changes_from(&self, before: &Self) -> Vec<(Text, Option<UserRecord>)> {
        let changed = self.not_shared_with(before).filter(|(name, record)| before.get(name) != Some(record));
        let gone = before.not_shared_with(self).filter(|(name, _)| self.get(name).is_none());
        let changed = changed.map(|(name, record)| (Text(name.clone()), Some(record.clone())));
        changed.chain(gone.map(|(name, _)| (Text(name.clone()), None))).collect()
    }

    fn not_shared_with<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = (&'a Vec<u8>, &'a UserRecord)> {
        let own = self.shards.iter().filter(|(number, shard)| other.shards.get(number) != Some(shard));
        own.flat_map(|(_, shard)| shard.iter())
    }
}

impl Serialize for Records {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.iter().collect::<BTreeMap<_, _>>().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Records {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut records = Self::default();
        BTreeMap::deserialize(deserializer)?.into_iter().for_each(|(name, record)| records.insert(name, record));
        Ok(records)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::UserNo;

    #[test]
    fn a_change_shares_most_records_with_the_version_before() {
        let record = |rules: &str| UserRecord { no: UserNo(1), rules: Text(rules.into()) };
        let mut before = Records::default();
        (1000..6000).for_each(|number| before.insert(Text(format!("u{number}").into()), record("on")));
        assert_eq!(before.bytes(), 5000 * 7);
        let mut after = before.clone();
        after.insert(Text("u1000".into()), record("off"));
        assert_eq!(after.remove(b"u1001"), Some(record("on")));
        let changes = [(Text("u1000".into()), Some(record("off"))), (Text("u1001".into()), None)];
        assert_eq!(after.changes_from(&before), changes);
        assert_eq!(after.bytes(), 4999 * 7 + 1);
        assert!(after.not_shared_with(&before).count() < 100);
        before.iter().for_each(|(name, _)| drop(after.remove(&name.0)));
        assert_eq!(after, Records::default());
    }
}
