//! Read sets: the values that a transaction has read from a replica of its commit partition, without locks.
//!
//! That replica may be behind, so COMMIT carries the values and fails unless they are current. The encoding is the
//! [`Conditions`], then each exported item with its length (varint); an absent one is empty.

use bytes::Bytes;
use larder_base::byte_reader::ByteReader;
use larder_base::clock::UnixMs;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::DatabaseNo;
use larder_base::planted::{Bug, planted};
use larder_base::varint;
use larder_keyspace::Keyspace;
use larder_keyspace::transactions::Conditions;

/// The values go into the log, so larger ones are cheaper to lock.
const BYTES_MAX: usize = 2048;

/// Keys of one database, with their values.
pub struct ReadSet {
    pub database: DatabaseNo,
    pub keys: Vec<Bytes>,
    /// The replica's clock and size thresholds.
    pub conditions: Conditions,
    /// When the first of the values changes by expiry.
    pub deadline: UnixMs,
    pub encoded: Bytes,
}

impl ReadSet {
    /// `None` if a key is locked or has tags, which a feed may hide, or the values are too large.
    pub fn read(keyspace: &mut Keyspace, now: UnixMs, database: DatabaseNo, keys: Vec<Bytes>) -> Option<Self> {
        let conditions = Conditions { now, limits: keyspace.limits().at(FeatureLevel::DISTRIBUTED_TRANSACTIONS) };
        let (mut encoded, mut deadline) = (Vec::with_capacity(128), UnixMs::MAX);
        conditions.encode(&mut encoded);
        keyspace.select(database);
        for key in &keys {
            let exported = keyspace.export_prefix(key, BYTES_MAX).unwrap_or_default();
            let needs_lock = keyspace.transactions().is_locked(key, None) || !keyspace.annotation(key).is_empty();
            if encoded.len() + exported.len() > BYTES_MAX || needs_lock {
                return None;
            }
            varint::write(exported.len() as u64, |byte| encoded.push(byte));
            encoded.extend_from_slice(&exported);
            deadline = deadline.min(keyspace.first_deadline_of(key).unwrap_or(UnixMs::MAX));
        }
        Some(Self { database, keys, conditions, deadline, encoded: encoded.into() })
    }

    /// Each key with its exported item, if it has one.
    pub fn items(&self) -> impl Iterator<Item = (&Bytes, Option<Bytes>)> {
        let mut reader = ByteReader::new(&self.encoded);
        Conditions::read(&mut reader);
        let mut next = move || reader.bytes().filter(|it| !it.is_empty()).map(|it| self.encoded.slice_ref(it));
        self.keys.iter().map(move |key| (key, next()))
    }
}

/// Returns the conditions of an encoded read set, if its keys in the selected database still have its values.
pub(super) fn validate<'a>(
    keyspace: &Keyspace,
    encoded: &[u8],
    keys: impl Iterator<Item = &'a [u8]>,
) -> Option<Conditions> {
    let mut reader = ByteReader::new(encoded);
    let conditions = Conditions::read(&mut reader)?;
    for key in keys.filter(|_| !planted(Bug::ReadSetIsNotValidated)) {
        // With its header, the prefix of a longer value is longer than what was read.
        reader.bytes().filter(|read| keyspace.export_prefix(key, read.len()).unwrap_or_default() == *read)?;
    }
    Some(conditions)
}

#[cfg(test)]
mod tests {
    use super::*;
    use larder_keyspace::{Deadline, HashSeed};
    use proptest::prelude::*;

    /// A string of zeros, by its length and deadline.
    type Item = Option<(usize, Option<UnixMs>)>;

    fn keyspace_with(item: Item) -> Keyspace {
        let mut keyspace = Keyspace::new(HashSeed::default());
        if let Some((length, deadline)) = item {
            keyspace.set_string(b"key", &vec![0; length], deadline.map_or(Deadline::Clear, Deadline::At), None);
        }
        keyspace
    }

    fn items() -> impl Strategy<Value = Item> {
        prop::option::of((prop::sample::select(vec![0, 1, 9, 10, BYTES_MAX, 9999]), prop::option::of(5..7u64)))
    }

    proptest! {
        #[test]
        fn only_the_same_item_is_valid(before in items(), after in items()) {
            let (mut keyspace, keys) = (keyspace_with(before), [&b"absent"[..], b"key"]);
            let read = ReadSet::read(&mut keyspace, 1, DatabaseNo::FIRST, keys.map(Bytes::from_static).to_vec());
            prop_assert_eq!(read.is_some(), before.is_none_or(|(length, _)| length < BYTES_MAX));
            let Some(read) = read else { return Ok(()) };
            prop_assert_eq!(read.deadline, before.and_then(|(_, deadline)| deadline).unwrap_or(UnixMs::MAX));
            prop_assert!(read.items().all(|(key, item)| item.as_deref() == keyspace.export(key).as_deref()));
            let conditions = validate(&keyspace_with(after), &read.encoded, keys.into_iter());
            prop_assert_eq!(conditions, (before == after).then_some(read.conditions));
        }
    }
}
