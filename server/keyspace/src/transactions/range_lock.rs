//! The range lock, which a step of a migration holds in its source and its targets.

use super::{TransactionId, Transactions};
use crate::key_map::Ownership;
use bytes::Bytes;

#[derive(Debug)]
pub(super) struct RangeLock {
    pub holder: TransactionId,
    /// The lock covers the keys that would enter or leave with this ownership.
    pub next: Ownership,
    /// See [`Transactions::depart`]. Snapshots and digests leave it out.
    pub departing_bytes: usize,
}

impl Transactions {
    /// Whether a range lock covers `key`. A transaction that has locked the key earlier keeps it.
    pub fn is_in_locked_range(&self, key: &[u8]) -> bool {
        matches!((&self.ownership, &self.range), (Some(now), Some(range)) if now.owns(key) != range.next.owns(key))
    }

    pub fn range_holder(&self) -> Option<TransactionId> {
        self.range.as_ref().map(|range| range.holder)
    }

    /// Adds a range to an open lock. Returns false if a range is locked already, or keys are being restored.
    pub fn lock_range(&mut self, id: TransactionId, next: Ownership) -> bool {
        let is_free = self.range.is_none() && self.restoring.is_none() && self.locks.contains_key(&id);
        if is_free {
            self.range = Some(RangeLock { holder: id, next, departing_bytes: 0 });
        }
        is_free
    }

    /// Releases a range lock that has no prepared items, and returns whether there was one. After a loss they may have
    /// been prepared later, and the step's decision would make the partition the owner of keys that it does not have.
    pub fn unlock_unprepared_range(&mut self) -> bool {
        let holder = self.range_holder().filter(|id| self.locks.get(id).is_some_and(|lock| lock.program.is_empty()));
        holder.and_then(|id| self.unlock(id)).is_some()
    }

    /// Stores the piece with this number for the holder of the range lock, unless it is there already. Returns false if
    /// the transaction does not hold that lock, or an earlier piece is missing.
    pub fn stage(&mut self, id: TransactionId, number: usize, piece: &[u8]) -> bool {
        let is_holder = self.range_holder() == Some(id);
        let Some(lock) = self.locks.get_mut(&id).filter(|lock| is_holder && number <= lock.staged.len()) else {
            return false;
        };
        if number == lock.staged.len() {
            self.bytes += piece.len();
            lock.staged.push(Bytes::copy_from_slice(piece));
        }
        true
    }

    /// Offers the pieces of a released lock to its program, in place of earlier ones.
    pub fn set_arrived(&mut self, pieces: Vec<Bytes>) {
        self.arrived = (!pieces.is_empty()).then(|| Box::new(pieces.into_iter()));
    }

    /// Records the memory of the items that the holder of the range lock is about to remove. Their target may store
    /// them first, and they must not count as data twice. Returns false if the transaction does not hold that lock.
    pub fn depart(&mut self, id: TransactionId, bytes: usize) -> bool {
        self.range.as_mut().filter(|range| range.holder == id).map(|range| range.departing_bytes = bytes).is_some()
    }

    /// The memory of the items that a step has prepared to import, or is about to remove.
    #[inline]
    pub fn migrating_bytes(&self) -> usize {
        let prepared = |range: &RangeLock| self.locks.get(&range.holder).map_or(0, |lock| lock.prepared_bytes());
        self.range.as_ref().map_or(0, |range| prepared(range) + range.departing_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{CONDITIONS, id};
    use super::*;
    use crate::key_map::KeyMap;
    use crate::{HashSeed, Keyspace};
    use larder_base::ids::PartitionId;
    use std::sync::Arc;

    #[test]
    fn only_a_range_lock_without_items_is_released_after_a_loss() {
        for program in [&b""[..], b"imports"] {
            let mut all = Transactions::default();
            let map = Arc::new(KeyMap::initial(2, HashSeed::default()));
            [1, 2].into_iter().for_each(|number| _ = all.begin(id(number), PartitionId(0), CONDITIONS));
            assert!(!all.unlock_unprepared_range());
            assert!(all.lock_range(id(1), Ownership { partition: PartitionId(1), map }));
            all.set_program(id(1), program);
            assert_eq!(all.unlock_unprepared_range(), program.is_empty());
            assert_eq!(all.range_holder().is_none(), program.is_empty());
            assert!(all.lock_of(id(2)).is_some());
        }
    }

    #[test]
    fn a_partition_with_restored_keys_takes_no_step_of_a_migration_before_its_repair() {
        let (mut keyspace, map) =
            (Keyspace::new(HashSeed::default()), Arc::new(KeyMap::initial(2, HashSeed::default())));
        let later = Ownership { partition: PartitionId(1), map: Arc::clone(&map) };
        let all = keyspace.transactions_mut();
        all.begin_restore(Arc::clone(&map));
        assert_eq!(Transactions::decode(&all.encode()).unwrap().restoring(), Some(&map));
        all.begin(id(1), PartitionId(0), CONDITIONS);
        assert!(!all.lock_range(id(1), later.clone()));
        keyspace.set_ownership(later.clone());
        assert!(keyspace.transactions_mut().lock_range(id(1), later));
    }

    #[test]
    fn departing_items_count_until_their_step_ends() {
        let (mut all, map) = (Transactions::default(), Arc::new(KeyMap::initial(2, HashSeed::default())));
        all.begin(id(1), PartitionId(0), CONDITIONS);
        assert!(!all.depart(id(1), 100) && all.lock_range(id(1), Ownership { partition: PartitionId(1), map }));
        assert!(all.depart(id(1), 100) && all.depart(id(1), 100) && !all.depart(id(2), 7));
        assert_eq!(all.migrating_bytes(), 100);
        all.unlock(id(1));
        assert_eq!(all.migrating_bytes(), 0);
    }
}
