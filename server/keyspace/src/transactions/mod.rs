//! A partition's state in distributed transactions: locks, decisions, fences, and the keys that it owns.
//!
//! Only log entries change it, so it is the same on every replica, and is part of snapshots and of the digest. A merge
//! moves the keys but leaves this state with its partition, which has no locks then.

pub(crate) mod change_times;
pub(crate) mod participant;
pub mod pieces;
mod range_lock;
pub(crate) mod undo;

use crate::collections::limits::Limits;
use crate::key_map::{KeyMap, Ownership};
use bytes::{BufMut, Bytes};
use larder_base::byte_reader::ByteReader;
use larder_base::clock::UnixMs;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{NodeNo, PartitionId};
use larder_base::planted::{Bug, planted};
use larder_base::varint::{put_bytes, put_number};
use larder_protocol::{Slot, slot_of};
use range_lock::RangeLock;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// Fences are kept for this many incarnations of a node. Requests of older ones cannot be in flight any more.
const INCARNATIONS_MAX: usize = 8;
/// Estimated memory of a lock or a decision, and of a locked key, without their variable parts.
const RECORD_BYTES: usize = 192;
const KEY_BYTES: usize = 80;

/// Identifies one attempt of a distributed transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TransactionId {
    /// The coordinator.
    pub node: NodeNo,
    /// Differs for each start of the coordinator's process.
    pub incarnation: u64,
    pub number: u64,
}

impl TransactionId {
    const BYTES: usize = 20;

    pub fn to_bytes(self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        let mut out = &mut bytes[..];
        out.put_u32_le(self.node.0);
        out.put_u64_le(self.incarnation);
        out.put_u64_le(self.number);
        bytes
    }

    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        Self::read(&mut ByteReader::new(bytes))
    }

    fn read(reader: &mut ByteReader<'_>) -> Option<Self> {
        let node = NodeNo(u32::from_le_bytes(reader.take(4)?.try_into().ok()?));
        Some(Self { node, incarnation: reader.u64()?, number: reader.u64()? })
    }
}

/// The time and the size thresholds with which a transaction's commands run in one partition: in a dry run, at the
/// coordinator, and when they are applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Conditions {
    pub now: UnixMs,
    pub limits: Limits,
}

impl Conditions {
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.reserve(size_of::<Self>());
        out.put_u64_le(self.now);
        self.limits.words().into_iter().for_each(|word| put_number(out, word.into()));
    }

    pub fn read(reader: &mut ByteReader<'_>) -> Option<Self> {
        let (now, mut words) = (reader.u64()?, [0; Limits::COUNT]);
        for word in &mut words {
            *word = reader.varint()?.try_into().ok()?;
        }
        Some(Self { now, limits: Limits::from_words(words).at(FeatureLevel::DISTRIBUTED_TRANSACTIONS) })
    }
}

/// What a lock keeps out of its partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockMode {
    /// Commands on its keys.
    Keys = 0,
    /// All commands.
    Exclusive = 1,
    /// Other distributed transactions, but no command within the partition.
    Barrier = 2,
}

impl LockMode {
    pub fn from_byte(byte: u8) -> Option<Self> {
        [Self::Keys, Self::Exclusive, Self::Barrier].get(usize::from(byte)).copied()
    }
}

/// What one transaction has locked in a partition. A key is locked in all databases.
#[derive(Debug, Clone)]
pub struct Lock {
    /// The partition whose log decides whether the transaction commits.
    pub commit_partition: PartitionId,
    /// Those of its first PREPARE.
    pub conditions: Conditions,
    /// The commands that it has prepared.
    pub program: Bytes,
    /// The pieces of large items that a migration step has sent ahead of its program.
    pub staged: Vec<Bytes>,
    keys: Vec<Arc<[u8]>>,
}

impl Lock {
    /// The size of the program and of its pieces.
    pub fn prepared_bytes(&self) -> usize {
        self.program.len() + self.staged.iter().map(Bytes::len).sum::<usize>()
    }
}

/// The record that a transaction has committed: its participants, each with the commands that it has not prepared.
pub type Decision = Vec<(PartitionId, Bytes)>;

/// What the commit partition knows of a transaction.
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict<'a> {
    Committed(&'a Decision),
    /// It has not committed, and never will.
    Aborted,
    /// If it has committed, every participant has applied it.
    Forgotten,
}

/// The highest numbers of an incarnation that may no longer commit, and whose decisions may have been dropped without
/// the coordinator's consent.
#[derive(Debug, Clone, Copy, Default)]
struct Fence {
    aborted: u64,
    forgotten: u64,
}

/// The locks, decisions and fences of a partition.
#[derive(Debug, Default)]
pub struct Transactions {
    locks: BTreeMap<TransactionId, Lock>,
    owners: HashMap<Arc<[u8]>, TransactionId>,
    /// The number of locked keys in each slot that has any.
    slots: BTreeMap<Slot, usize>,
    /// The only transaction with a lock, if its mode covers the whole partition.
    whole: Option<(TransactionId, LockMode)>,
    /// `None` until the first migration: the partition then serves all keys that it is sent.
    pub(super) ownership: Option<Ownership>,
    range: Option<RangeLock>,
    /// The map under which saved keys are being restored. Until a repair, the partition has keys that it does not own.
    pub(super) restoring: Option<Arc<KeyMap>>,
    /// The staged pieces of the transaction that is being applied.
    arrived: Option<Box<std::vec::IntoIter<Bytes>>>,
    decisions: BTreeMap<TransactionId, Decision>,
    fences: BTreeMap<(NodeNo, u64), Fence>,
    bytes: usize,
    releases: u64,
}

impl Transactions {
    #[inline]
    pub fn has_locks(&self) -> bool {
        !self.locks.is_empty()
    }

    /// Whether a transaction has locked the whole partition.
    #[inline]
    pub fn is_exclusive(&self) -> bool {
        self.holder(LockMode::Exclusive).is_some()
    }

    /// The transaction that has locked the whole partition in this mode.
    #[inline]
    pub fn holder(&self, mode: LockMode) -> Option<TransactionId> {
        self.whole.filter(|(_, held)| *held == mode).map(|(id, _)| id)
    }

    /// Whether a transaction other than `own` has locked `key`.
    pub fn is_locked(&self, key: &[u8], own: Option<TransactionId>) -> bool {
        self.holder(LockMode::Exclusive)
            .or_else(|| self.owners.get(key).copied())
            .or_else(|| self.range_holder().filter(|_| self.is_in_locked_range(key)))
            .is_some_and(|owner| Some(owner) != own)
    }

    /// The map that a repair has to reach or pass, since keys were restored under it.
    pub fn restoring(&self) -> Option<&Arc<KeyMap>> {
        self.restoring.as_ref()
    }

    pub fn begin_restore(&mut self, map: Arc<KeyMap>) {
        self.restoring = Some(map);
    }

    /// The ownership as last recorded, even in single-partition mode.
    pub fn ownership(&self) -> Option<&Ownership> {
        self.ownership.as_ref()
    }

    /// Whether any key of a slot is locked.
    pub fn is_slot_locked(&self, slot: Slot) -> bool {
        self.is_exclusive() || self.slots.contains_key(&slot)
    }

    /// Whether any key is locked, other than by a range.
    pub fn has_locked_keys(&self) -> bool {
        self.is_exclusive() || !self.owners.is_empty()
    }

    pub fn locked_keys(&self) -> impl Iterator<Item = &[u8]> {
        self.owners.keys().map(|key| &**key)
    }

    pub fn lock_of(&self, id: TransactionId) -> Option<&Lock> {
        self.locks.get(&id)
    }

    /// The transactions that hold locks.
    pub fn lock_ids(&self) -> impl Iterator<Item = TransactionId> {
        self.locks.keys().copied()
    }

    pub fn decision_of(&self, id: TransactionId) -> Option<&Decision> {
        self.decisions.get(&id)
    }

    /// The committed transactions that are not forgotten yet.
    pub fn decision_ids(&self) -> impl Iterator<Item = TransactionId> {
        self.decisions.keys().copied()
    }

    /// Counts the locks that this replica has released, so that waiters can tell when to try again.
    #[inline]
    pub fn releases(&self) -> u64 {
        self.releases
    }

    #[inline]
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Opens the lock of a transaction, without keys, unless it has one. Returns the lock's conditions.
    pub fn begin(&mut self, id: TransactionId, commit_partition: PartitionId, conditions: Conditions) -> Conditions {
        let lock = self.locks.entry(id).or_insert_with(|| {
            self.bytes += RECORD_BYTES;
            Lock { commit_partition, conditions, program: Bytes::new(), staged: Vec::new(), keys: Vec::new() }
        });
        lock.conditions
    }

    /// Adds a key to an open lock. No other transaction may have locked it.
    pub fn lock_key(&mut self, id: TransactionId, key: &[u8]) {
        let Some(lock) = self.locks.get_mut(&id).filter(|_| !self.owners.contains_key(key)) else { return };
        *self.slots.entry(slot_of(key)).or_default() += 1;
        self.bytes += KEY_BYTES + key.len();
        let key: Arc<[u8]> = key.into();
        lock.keys.push(Arc::clone(&key));
        self.owners.insert(key, id);
    }

    /// Extends an open lock to the whole partition, if its mode says so. There must then be no other lock.
    pub fn lock_all(&mut self, id: TransactionId, mode: LockMode) {
        if mode != LockMode::Keys {
            self.whole = Some((id, mode));
        }
    }

    /// Stores the commands of an open lock.
    pub fn set_program(&mut self, id: TransactionId, program: &[u8]) {
        if let Some(lock) = self.locks.get_mut(&id) {
            self.bytes = self.bytes + program.len() - lock.program.len();
            lock.program = Bytes::copy_from_slice(program);
        }
    }

    /// Releases and returns the lock of a transaction, if it has one.
    pub fn unlock(&mut self, id: TransactionId) -> Option<Lock> {
        let lock = self.locks.remove(&id)?;
        self.whole.take_if(|(owner, _)| *owner == id);
        self.range.take_if(|range| range.holder == id);
        for key in &lock.keys {
            self.owners.remove(key);
            self.bytes -= KEY_BYTES + key.len();
            let slot = slot_of(key);
            match self.slots.get_mut(&slot) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(self.slots.remove(&slot)),
            }
        }
        if self.owners.capacity() > 1024 && self.owners.len() < self.owners.capacity() / 8 {
            self.owners.shrink_to_fit();
        }
        self.bytes -= RECORD_BYTES + lock.prepared_bytes();
        self.releases += 1;
        Some(lock)
    }

    /// Records that a transaction commits. Returns false if it is fenced.
    pub fn commit(&mut self, id: TransactionId, decision: Decision) -> bool {
        let is_fenced = self.fences.get(&(id.node, id.incarnation)).is_some_and(|fence| id.number <= fence.aborted);
        if is_fenced || self.decisions.contains_key(&id) {
            return false;
        }
        self.add_decision(id, decision);
        true
    }

    fn add_decision(&mut self, id: TransactionId, decision: Decision) {
        self.bytes += decision_bytes(&decision);
        self.decisions.insert(id, decision);
    }

    /// The fate of a transaction. If it is still open, it is fenced, together with the earlier ones of its coordinator.
    pub fn resolve(&mut self, id: TransactionId) -> Verdict<'_> {
        if self.decisions.contains_key(&id) {
            return Verdict::Committed(&self.decisions[&id]);
        }
        let fence = self.fence(id);
        if !planted(Bug::ResolveSetsNoFence) {
            fence.aborted = fence.aborted.max(id.number);
        }
        if id.number <= fence.forgotten { Verdict::Forgotten } else { Verdict::Aborted }
    }

    /// Drops a decision that all participants have applied. Unless the coordinator knows the outcome, a later
    /// [`Transactions::resolve`] must not take the transaction for aborted.
    pub fn forget(&mut self, id: TransactionId, coordinator_knows: bool) {
        let Some(decision) = self.decisions.remove(&id) else { return };
        self.bytes -= decision_bytes(&decision);
        if !coordinator_knows {
            let fence = self.fence(id);
            fence.forgotten = fence.forgotten.max(id.number);
        }
    }

    fn fence(&mut self, id: TransactionId) -> &mut Fence {
        let (own, of_node) = ((id.node, id.incarnation), (id.node, 0)..=(id.node, u64::MAX));
        if !self.fences.contains_key(&own)
            && let Some((&oldest, _)) = self.fences.range(of_node).nth_back(INCARNATIONS_MAX - 1)
        {
            self.fences.remove(&oldest);
        }
        self.fences.entry(own).or_default()
    }

    /// The replicated state as bytes; none if there is none.
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let has_maps = self.ownership.is_some() || self.restoring.is_some();
        if self.locks.is_empty() && self.decisions.is_empty() && self.fences.is_empty() && !has_maps {
            return out;
        }
        put_number(&mut out, self.locks.len() as u64);
        for (id, lock) in &self.locks {
            out.put_slice(&id.to_bytes());
            put_number(&mut out, lock.commit_partition.0.into());
            lock.conditions.encode(&mut out);
            out.put_u8(self.whole.map_or(LockMode::Keys, |(_, mode)| mode) as u8);
            put_bytes(&mut out, &lock.program);
            put_number(&mut out, lock.keys.len() as u64);
            lock.keys.iter().for_each(|key| put_bytes(&mut out, key));
        }
        put_number(&mut out, self.decisions.len() as u64);
        for (id, decision) in &self.decisions {
            out.put_slice(&id.to_bytes());
            encode_decision(decision, &mut out);
        }
        put_number(&mut out, self.fences.len() as u64);
        for (&(node, incarnation), fence) in &self.fences {
            out.put_slice(&TransactionId { node, incarnation, number: fence.aborted }.to_bytes());
            put_number(&mut out, fence.forgotten);
        }
        put_number(&mut out, self.ownership.iter().len() as u64);
        self.ownership.iter().for_each(|ownership| put_bytes(&mut out, &ownership.encode()));
        // The number counts the range lock and its pieces.
        let staged = self.range_holder().and_then(|id| self.locks.get(&id)).map_or(&[][..], |lock| &lock.staged);
        put_number(&mut out, (self.range.iter().len() + staged.len()) as u64);
        if let Some(RangeLock { holder, next, .. }) = &self.range {
            out.put_slice(&holder.to_bytes());
            put_bytes(&mut out, &next.encode());
            staged.iter().for_each(|piece| put_bytes(&mut out, piece));
        }
        self.restoring.iter().for_each(|map| put_bytes(&mut out, &map.encode()));
        out
    }

    /// The inverse of [`Transactions::encode`].
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (mut all, reader) = (Self::default(), &mut ByteReader::new(bytes));
        if bytes.is_empty() {
            return Some(all);
        }
        for _ in 0..reader.length()? {
            let id = TransactionId::read(reader)?;
            all.begin(id, read_partition(reader)?, Conditions::read(reader)?);
            all.lock_all(id, LockMode::from_byte(reader.byte()?)?);
            all.set_program(id, reader.bytes()?);
            for _ in 0..reader.length()? {
                all.lock_key(id, reader.bytes()?);
            }
        }
        for _ in 0..reader.length()? {
            all.add_decision(TransactionId::read(reader)?, read_decision(reader)?);
        }
        for _ in 0..reader.length()? {
            let TransactionId { node, incarnation, number } = TransactionId::read(reader)?;
            all.fences.insert((node, incarnation), Fence { aborted: number, forgotten: reader.varint()? });
        }
        if reader.varint()? > 0 {
            all.ownership = Some(Ownership::decode(reader.bytes()?)?);
        }
        if let Some(pieces) = reader.length()?.checked_sub(1) {
            let id = TransactionId::read(reader)?;
            all.range = Some(RangeLock { holder: id, next: Ownership::decode(reader.bytes()?)?, departing_bytes: 0 });
            (0..pieces).try_for_each(|number| all.stage(id, number, reader.bytes()?).then_some(()))?;
        }
        if !reader.is_empty() {
            all.restoring = Some(Arc::new(KeyMap::decode(reader.bytes()?)?));
        }
        reader.is_empty().then_some(all)
    }
}

fn decision_bytes(decision: &Decision) -> usize {
    RECORD_BYTES + decision.iter().map(|(_, program)| size_of::<(PartitionId, Bytes)>() + program.len()).sum::<usize>()
}

pub fn encode_decision(decision: &Decision, out: &mut Vec<u8>) {
    put_number(out, decision.len() as u64);
    for (partition, program) in decision {
        put_number(out, partition.0.into());
        put_bytes(out, program);
    }
}

pub fn read_decision(reader: &mut ByteReader<'_>) -> Option<Decision> {
    reader.list(|reader| Some((read_partition(reader)?, Bytes::copy_from_slice(reader.bytes()?))))
}

pub(crate) fn read_partition(reader: &mut ByteReader<'_>) -> Option<PartitionId> {
    reader.varint()?.try_into().ok().map(PartitionId)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{HashSeed, Keyspace, SnapshotLoader};

    pub(super) const CONDITIONS: Conditions = Conditions { now: 7, limits: Limits::DEFAULT };

    pub(super) fn id(number: u64) -> TransactionId {
        TransactionId { node: NodeNo(1), incarnation: 5, number }
    }

    #[test]
    fn a_lock_excludes_other_transactions_until_it_is_released() {
        let mut all = Transactions::default();
        all.begin(id(1), PartitionId(3), CONDITIONS);
        [&b"{t}a"[..], b"{t}a", b"{t}b"].into_iter().for_each(|key| all.lock_key(id(1), key));
        all.set_program(id(1), b"program");
        assert!(all.is_locked(b"{t}a", None) && all.is_locked(b"{t}a", Some(id(2))));
        assert!(!all.is_locked(b"{t}a", Some(id(1))) && !all.is_locked(b"{t}c", None));
        assert!(all.is_slot_locked(slot_of(b"t")) && !all.is_slot_locked(slot_of(b"u")));
        all.lock_all(id(1), LockMode::Barrier);
        assert!(!all.is_locked(b"other", None));
        assert_eq!(Transactions::decode(&all.encode()).unwrap().holder(LockMode::Barrier), Some(id(1)));
        all.lock_all(id(1), LockMode::Exclusive);
        assert!(all.is_locked(b"other", None));
        assert!(all.unlock(id(1)).is_some() && all.unlock(id(1)).is_none());
        assert!(!all.is_locked(b"{t}a", None) && !all.is_slot_locked(slot_of(b"t")));
        assert_eq!((all.bytes(), all.releases(), all.encode()), (0, 1, Vec::new()));
    }

    #[test]
    fn a_resolved_transaction_keeps_its_fate() {
        let mut all = Transactions::default();
        assert!(all.commit(id(1), Vec::new()) && all.commit(id(2), Vec::new()));
        assert_eq!(all.resolve(id(4)), Verdict::Aborted);
        assert!(!all.commit(id(4), Vec::new()) && !all.commit(id(3), Vec::new()) && all.commit(id(5), Vec::new()));
        assert_eq!(all.resolve(id(1)), Verdict::Committed(&Vec::new()));
        all.forget(id(2), false);
        assert_eq!(all.resolve(id(2)), Verdict::Forgotten);
        assert_eq!(all.resolve(id(3)), Verdict::Aborted);
    }

    #[test]
    fn only_the_fences_of_the_oldest_incarnations_are_dropped() {
        let mut all = Transactions::default();
        let of = |incarnation| TransactionId { incarnation, ..id(1) };
        (0..100).for_each(|incarnation| assert_eq!(all.resolve(of(incarnation)), Verdict::Aborted));
        assert_eq!(all.fences.len(), INCARNATIONS_MAX);
        assert!((92..100).all(|incarnation| !all.commit(of(incarnation), Vec::new())));
    }

    #[test]
    fn a_snapshot_has_the_state_at_which_it_was_opened() {
        let mut keyspace = Keyspace::new(HashSeed::default());
        let empty = keyspace.digest();
        let all = keyspace.transactions_mut();
        all.begin(id(1), PartitionId(3), CONDITIONS);
        all.lock_key(id(1), b"a");
        all.set_program(id(1), &[9; 1000]);
        all.commit(id(2), vec![(PartitionId(1), Bytes::from_static(b"program"))]);
        all.resolve(id(3));
        let (digest, bytes) = (keyspace.digest(), keyspace.transactions().bytes());
        assert_ne!(digest, empty);
        keyspace.open_snapshot();
        keyspace.transactions_mut().unlock(id(1));
        let (mut loader, mut more) = (SnapshotLoader::new(HashSeed::default()), true);
        while more {
            let mut part = bytes::BytesMut::new();
            more = keyspace.read_snapshot_part(100, &mut part);
            loader.load(&part, 0).unwrap();
        }
        let loaded = loader.finish().unwrap();
        assert_eq!((loaded.digest(), loaded.transactions().bytes()), (digest, bytes));
        assert!(loaded.transactions().is_locked(b"a", None));
    }
}
