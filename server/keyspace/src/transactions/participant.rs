//! What distributed transactions need of a keyspace: locks, dry runs, the ages of keys, and values in transit.

use super::Transactions;
use super::change_times::{Age, ChangeTimes};
use crate::cache::Annotation;
use crate::collections::{decoding, encoding};
use crate::key_map::Ownership;
use crate::storage::table::Found;
use crate::store::Region;
use crate::{Deadline, DetachedCollection, Extent, Keyspace, ValueRef, Victim, WatchToken};
use larder_base::byte_reader::ByteReader;
use larder_base::clock::{Tick, UnixMs};
use larder_base::planted::{Bug, planted};
use larder_base::random::mix;
use larder_base::varint::put_bytes;

/// The first byte of an exported item.
const STRING: u8 = 0;
const COLLECTION: u8 = 1;
const ANNOTATED: u8 = 2;
/// A flag beside these, from feature level 4 on.
const BLESSED: u8 = 1 << 4;

/// What precedes the value of an exported item.
pub(super) struct Header<'a> {
    pub is_collection: bool,
    pub is_blessed: bool,
    pub deadline: Deadline,
    pub annotation: &'a [u8],
}

impl<'a> Header<'a> {
    pub fn read(reader: &mut ByteReader<'a>) -> Option<Self> {
        let (kind, deadline) = (reader.byte()?, reader.u64()?);
        let (kind, is_blessed) = (kind & !BLESSED, kind & BLESSED != 0);
        Some(Self {
            is_collection: kind == COLLECTION,
            is_blessed,
            deadline: if deadline == 0 { Deadline::Clear } else { Deadline::At(deadline) },
            annotation: if kind == ANNOTATED { Annotation::checked(reader.bytes()?)?.0 } else { &[] },
        })
    }
}

impl Keyspace {
    #[inline]
    pub fn transactions(&self) -> &Transactions {
        &self.transactions
    }

    pub fn transactions_mut(&mut self) -> &mut Transactions {
        &mut self.transactions
    }

    /// The keys that this partition owns. `None` if that need not be checked.
    #[inline]
    pub fn ownership(&self) -> Option<&Ownership> {
        self.transactions.ownership.as_ref().filter(|_| self.extent == Extent::Own)
    }

    #[inline]
    pub fn owns(&self, key: &[u8]) -> bool {
        self.ownership().is_none_or(|ownership| ownership.owns(key))
    }

    /// Replaces the ownership. Watched keys that have left count as changed, since their changes are not seen here.
    pub fn set_ownership(&mut self, ownership: Ownership) {
        self.own.each_database(|region| region.watches.signal_all(|key| !ownership.owns(key)));
        self.void_leases_of(|key| !ownership.owns(key));
        (self.transactions.ownership, self.transactions.restoring) = (Some(ownership), None);
    }

    /// Whether a change of `key` would set `token`. Not so once it has changed, also under a savepoint.
    pub fn is_watched_with(&self, key: &[u8], token: &WatchToken) -> bool {
        self.of(key).all_watches().any(|watches| watches.has_token(key, token))
    }

    /// Whether a blocked command waits for `key` of the selected database.
    pub fn is_awaited(&self, key: &[u8]) -> bool {
        self.of(key).watches.is_awaited(key)
    }

    /// Whether a transaction has locked a key that is watched with `token`. It may have committed already.
    pub fn is_watched_key_locked(&self, token: &WatchToken) -> bool {
        if planted(Bug::WatchIgnoresLocks) {
            return false;
        }
        let is_migrating = |key: &[u8]| self.transactions.is_in_locked_range(key);
        self.transactions.is_exclusive()
            || self.transactions.range_holder().is_some()
                && self.own.all_watches().any(|all| all.keys_of(token).any(is_migrating))
            || self.transactions.locked_keys().any(|key| self.own.all_watches().any(|all| all.has_token(key, token)))
    }

    /// Sets a savepoint whose changes will be undone by [`Keyspace::end_dry_run`]. Watched and awaited keys do not
    /// notice them.
    pub fn begin_dry_run(&mut self) {
        self.savepoint();
        self.all_mut().for_each(|region| region.is_dry_run = true);
    }

    pub fn is_dry_run(&self) -> bool {
        self.own.is_dry_run
    }

    pub fn end_dry_run(&mut self) {
        self.rollback();
        self.all_mut().for_each(|region| region.is_dry_run = false);
    }

    /// How long keys of the selected database have been unchanged, at boot time `now_ns`. Expiry is a change. Changes
    /// are tracked from the first call on; `seed` must be random.
    pub fn age<'a>(
        &mut self,
        keys: impl Iterator<Item = &'a [u8]> + Clone,
        now: UnixMs,
        now_ns: u64,
        seed: u64,
    ) -> Age {
        let (hash_seed, expired) = (self.seed(), keys.clone().filter(|key| self.is_expired(key, now)).count());
        let times = self.own.change_times.get_or_insert_with(|| ChangeTimes::new(mix(seed ^ now_ns)));
        let age = times.age(keys.map(|key| hash_seed.hash(key)), now_ns);
        if expired == 0 { age } else { Age { ns: 0, version: mix(age.version ^ expired as u64) } }
    }

    /// Notes that all changes so far lie before boot time `now_ns`, so that keys age although nobody asks.
    pub fn date_changes(&mut self, now_ns: impl FnOnce() -> u64) {
        if let Some(times) = &mut self.own.change_times {
            times.end_epoch(now_ns());
        }
    }

    /// Encodes the value and the metadata at `key`, for [`Keyspace::import`]. `None` if there is no item.
    pub fn export(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.export_prefix(key, usize::MAX)
    }

    /// [`Keyspace::export`], but a longer value is cut off after `value_bytes_max`. Equal on all replicas.
    pub fn export_prefix(&self, key: &[u8], value_bytes_max: usize) -> Option<Vec<u8>> {
        let (items, mut buffer, mut out) = (&self.of(key).items, Vec::new(), Vec::with_capacity(64));
        let Found { at, .. } = items.find(self.hash(key), key)?;
        let (item, metadata) = (items.heap.item_at(at, 0).read(&mut buffer), items.heap.metadata(at));
        out.push(match item.value {
            ValueRef::String(_) if metadata.bytes.is_empty() => STRING,
            ValueRef::String(_) => ANNOTATED,
            _ => COLLECTION,
        });
        out[0] |= if metadata.is_blessed { BLESSED } else { 0 };
        out.extend_from_slice(&metadata.deadline.unwrap_or(0).to_le_bytes());
        if !metadata.bytes.is_empty() {
            put_bytes(&mut out, &metadata.bytes);
        }
        encoding::encode_part(item.value, &mut encoding::Position::default(), value_bytes_max, &mut out);
        Some(out)
    }

    /// When an exported item expires. `None` for one with an annotation, which an invalidation may end earlier.
    pub fn deadline_of_export(exported: &[u8]) -> Option<UnixMs> {
        let mut reader = ByteReader::new(exported);
        let (kind, deadline) = (reader.byte()?, reader.u64()?);
        (kind & !BLESSED != ANNOTATED).then_some(if deadline == 0 { UnixMs::MAX } else { deadline })
    }

    /// When the item at `key`, or the first of its hash fields, expires or has expired.
    pub fn first_deadline_of(&self, key: &[u8]) -> Option<UnixMs> {
        let items = &self.of(key).items;
        let Found { at, .. } = items.find(self.hash(key), key)?;
        items.heap.metadata(at).deadline.into_iter().chain(items.heap.field_deadline(at)).min()
    }

    /// Stores an exported item in place of what is at `key`. `None`, with nothing done, if the bytes are malformed.
    pub fn import(&mut self, key: &[u8], exported: &[u8], touch: Option<Tick>) -> Option<()> {
        let mut reader = ByteReader::new(exported);
        let Header { is_collection, is_blessed, deadline, annotation } = Header::read(&mut reader)?;
        if is_collection {
            let stored = decoding::decode(reader.rest(), self.seed())?;
            self.store_collection(key, DetachedCollection(stored), deadline, touch);
        } else {
            self.set_annotated(key, reader.rest(), annotation, deadline, touch);
        }
        self.set_blessed(key, is_blessed && !planted(Bug::MigrationDropsBlessing));
        Some(())
    }

    /// Lets `offer` choose victims, and passes on those that are not locked.
    pub(crate) fn unlocked_victims(
        &mut self,
        take: &mut dyn FnMut(Victim<'_>) -> bool,
        offer: impl FnOnce(&mut Self, &mut dyn FnMut(Victim<'_>) -> bool),
    ) {
        if self.transactions.is_exclusive() {
            return;
        }
        let transactions = std::mem::take(&mut self.transactions);
        offer(self, &mut |victim| transactions.is_locked(victim.key, None) || take(victim));
        self.transactions = transactions;
    }

    /// Begins to record changes, until [`Keyspace::release`] or [`Keyspace::rollback`]. The caller must hold the lock
    /// until then, and must not move regions or read from a snapshot reader.
    ///
    /// # Panics
    /// If there is a savepoint already.
    pub fn savepoint(&mut self) {
        for region in self.all_mut() {
            assert!(region.undo.is_none(), "savepoints do not nest");
            region.undo = Some(region.spare_undo.take().unwrap_or_default());
            region.leases.savepoint();
            region.change_log.iter_mut().for_each(|log| log.savepoint());
            region.value_cursors.savepoint();
        }
    }

    pub fn has_savepoint(&self) -> bool {
        self.own.undo.is_some()
    }

    /// Keeps the changes since the savepoint, and sets the tokens of the watched keys among them.
    pub fn release(&mut self) {
        self.all_mut().for_each(Region::release);
    }

    /// Undoes the changes since the savepoint. Only recency, memory usage and touches of awaited keys may differ from
    /// those of a keyspace that never had these changes. The selected database stays selected.
    ///
    /// A large collection whose edit has panicked stays absent, which adds to the [panic mark](Keyspace::panic_mark).
    pub fn rollback(&mut self) {
        let marks = self.all().filter_map(|region| Some(region.undo.as_ref()?.panic_mark));
        self.add_panic_mark(marks.fold(0, u64::wrapping_add));
        self.all_mut().for_each(Region::rollback);
    }

    /// The *panic mark* sums up the panics by which a keyspace may differ from those of other replicas. Replicas in
    /// which the same commands have panicked get the same mark. The partition takes it over.
    #[inline]
    pub fn panic_mark(&self) -> u64 {
        self.panic_mark
    }

    pub fn add_panic_mark(&mut self, mark: u64) {
        self.panic_mark = self.panic_mark.wrapping_add(mark);
    }

    pub fn take_panic_mark(&mut self) -> u64 {
        std::mem::take(&mut self.panic_mark)
    }
}
