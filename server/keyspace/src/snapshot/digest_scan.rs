//! Computes a digest of all items in steps of bounded cost, while the keyspace keeps changing.
//!
//! Where a step ends depends on the items alone, not on how they are stored. So replicas that take each step at the
//! same log position get the same digest exactly if each step has met the same items.

use crate::collections::encoding::{self, Position};
use crate::memory::prefetch::prefetch;
use crate::storage::items::Items;
use larder_base::ids::DatabaseNo;
use siphasher::sip::SipHasher13;
use std::hash::Hasher;

/// The cost of finding an item, in bytes that could be hashed in that time.
const ITEM_COST: usize = 256;

/// A digest in progress.
#[derive(Debug, Clone)]
pub struct DigestScan {
    /// Tells scans apart.
    pub id: u64,
    pub keys: u64,
    pub(super) hasher: SipHasher13,
    /// `None` at the end.
    pub(super) next: Option<Cursor>,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Cursor {
    pub(super) region: usize,
    pub(super) database: DatabaseNo,
    pub(super) hash: u64,
    /// How much was read of the item with this hash.
    pub(super) position: Position,
}

impl DigestScan {
    pub fn has_ended(&self) -> bool {
        self.next.is_none()
    }

    /// The digest of the steps so far. Replicas with more items than their leader have not ended with its last step,
    /// and may still be the ones that are right.
    pub fn digest(&self) -> u64 {
        self.hasher.finish() ^ u64::from(self.has_ended())
    }

    /// Reads items until `budget` is spent. Returns true if it has reached the end of the database instead.
    pub(super) fn read(&mut self, items: &Items, cursor: &mut Cursor, budget: &mut usize) -> bool {
        let (mut range, mut buffer, mut scratch) = (Vec::new(), Vec::new(), Vec::new());
        let mut from = Some(cursor.hash);
        while let Some(start) = from {
            range.clear();
            from = items.collect(start, &mut range);
            range.iter().for_each(|(_, at)| prefetch(items.heap.arena.chunk(*at)));
            for &(hash, at) in &range {
                if hash != cursor.hash {
                    (cursor.hash, cursor.position) = (hash, Position::default());
                }
                if *budget == 0 {
                    return false;
                }
                if cursor.position == Position::default() {
                    let metadata = items.heap.metadata(at);
                    self.keys += 1;
                    // The hash stands for the key, which may be long.
                    [hash, cursor.database.0.into(), metadata.deadline.unwrap_or(u64::MAX)]
                        .into_iter()
                        .for_each(|word| self.hasher.write_u64(word));
                    self.hasher.write(&metadata.bytes);
                    self.hasher.write_u8(metadata.is_blessed.into());
                }
                scratch.clear();
                let value = items.heap.item(at).read(&mut buffer).value;
                self.hasher.write_u8(matches!(value, crate::ValueRef::String(_)).into());
                let (fragment, more) = encoding::part(value, &mut cursor.position, *budget, &mut scratch);
                self.hasher.write(fragment);
                *budget = budget.saturating_sub(ITEM_COST + fragment.len());
                if more {
                    return false;
                }
                cursor.position = Position::default();
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Keyspace;
    use crate::collections::CollectionKind;
    use crate::collections::list::{End, ListMut};
    use crate::{Deadline, HashSeed};
    use proptest::prelude::*;

    /// A database, a key, and the length of a string or, from 1,000 on, of a list.
    type Write = (u16, u8, usize);

    fn write(keyspace: &mut Keyspace, (database, key, length): Write) {
        keyspace.select(DatabaseNo(database));
        keyspace.remove(&[key]);
        if length < 1000 {
            return keyspace.set_string(&[key], &vec![key; length], Deadline::Clear, None);
        }
        let fill = |edit: &mut crate::collections::Edit<'_>| {
            (0..length).for_each(|_| ListMut(edit).push(End::Right, b"an element"));
        };
        keyspace.edit_collection(&[key], 0, CollectionKind::List, true, None, fill).unwrap();
    }

    /// The digest and the number of steps, with one of `meanwhile` written after each step.
    fn scan(keyspace: &mut Keyspace, budget: usize, meanwhile: &[Write]) -> (u64, usize) {
        keyspace.begin_digest_scan(7);
        for step in 0.. {
            keyspace.advance_digest_scan(7, budget);
            if let Some(digest) = keyspace.digest_scan(7).filter(|scan| scan.has_ended()).map(DigestScan::digest) {
                return (digest, step + 1);
            }
            meanwhile.get(step).into_iter().for_each(|one| write(keyspace, *one));
        }
        unreachable!()
    }

    fn writes() -> impl Strategy<Value = Vec<Write>> {
        prop::collection::vec((0u16..3, 0u8..40, prop_oneof![9 => 0usize..1000, 1 => 1000usize..1500]), 0..60)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn the_digest_depends_on_the_items_alone(items in writes(), meanwhile in writes(), budget in 100usize..3000) {
            let [mut one, mut other] = [0, 1].map(|_| Keyspace::new(HashSeed([3; 16])));
            // The other has had a larger table, and further databases.
            let junk = || (0..2000u16).map(|number| (DatabaseNo(number % 5), number.to_le_bytes()));
            for (database, key) in junk() {
                other.select(database);
                other.set_string(&key, b"junk", Deadline::Clear, None);
            }
            items.iter().for_each(|item| [&mut one, &mut other].into_iter().for_each(|it| write(it, *item)));
            for (database, key) in junk() {
                other.select(database);
                other.remove(&key);
            }
            prop_assert_eq!(scan(&mut one, budget, &meanwhile), scan(&mut other, budget, &meanwhile));
            let before = scan(&mut one, budget, &[]).0;
            prop_assert_eq!(one.digest_scan(7).unwrap().keys as usize, one.total_len());
            write(&mut one, (1, 41, 5));
            prop_assert_ne!(scan(&mut one, budget, &[]).0, before);
        }
    }

    #[test]
    fn a_long_value_takes_several_steps_and_counts_to_its_end() {
        let mut keyspace = Keyspace::new(HashSeed::default());
        keyspace.set_string(b"k", &[0; 10_000], Deadline::Clear, None);
        let (before, steps) = scan(&mut keyspace, 1000, &[]);
        assert_eq!(steps, 10);
        keyspace.edit_string(b"k", 10_000, None, |bytes| bytes[9_999] = 1);
        let changed = scan(&mut keyspace, 1000, &[]).0;
        keyspace.set_deadline(b"k", Some(5));
        assert!(changed != before && scan(&mut keyspace, 1000, &[]).0 != changed);
    }
}
