//! The keyspace as commands see it: the items of one partition or, in single-partition mode, of all partitions.
//!
//! A *region* holds the items of one partition's slots; `extent` moves regions. A key's slot determines its region.
//! With a single region, the slot is not computed.

use crate::cache::Annotation;
use crate::collections::limits::Limits;
use crate::collections::{CollectionKind, Edit};
use crate::consolidation;
use crate::databases::DatabaseStats;
use crate::eviction::access_log::AccessLog;
use crate::extent::Extent;
use crate::miss_ratio::{Event, Tap};
use crate::storage::sizes::RegionSizes;
use crate::storage::table::Found;
use crate::store::Region;
use crate::transactions::Transactions;
use crate::{
    Annotated, Deadline, DetachedCollection, EvictionPolicy, ExpiryOutcome, HashSeed, HashedKey, ItemRef,
    LfuParameters, Policies, StoredItem, WatchToken, WrongKind,
};
use larder_base::clock::{Tick, UnixMs};
use larder_base::ids::{DatabaseNo, PartitionId};
use larder_base::map_epoch::PartitionMapEpoch;
use larder_base::panics::injection::{self, Stage};
use larder_protocol::{Slot, slot_of};
use std::cell::Cell;
use std::ops::Range;
use std::sync::Arc;

thread_local! {
    /// The hash and slot of the key of the command that this thread runs.
    static LOCATED: Cell<Option<(u64, Slot)>> = const { Cell::new(None) };
}

/// The items that a partition holds, in several databases. Methods work on the selected database unless they say
/// otherwise.
pub struct Keyspace {
    /// The partition's own region; empty if its keys are elsewhere.
    pub(super) own: Region,
    /// The regions of the other partitions, in order, if they are here.
    pub(super) others: Vec<Region>,
    /// How far their items have moved into the own region.
    pub(super) consolidated: consolidation::Cursor,
    pub(super) extent: Extent,
    pub(super) map_epoch: PartitionMapEpoch,
    /// Whether this is the only initial partition, which has all keys until it gets a key map.
    pub(super) is_born_alone: bool,
    /// The region that was changed last, as an index into `others` plus 1. It has the latest tick.
    pub(super) latest: usize,
    pub(super) sizes: RegionSizes,
    pub(super) transactions: Transactions,
    /// What the snapshot reader has not read yet of the state beside the items, by the kind of its parts.
    pub(super) unread_state: Vec<(u8, bytes::Bytes)>,
    pub(super) access_log: AccessLog,
    pub(super) tap: Tap,
    pub(super) panic_mark: u64,
    pub(super) digest_scan: Option<Box<crate::DigestScan>>,
}

impl Keyspace {
    /// The number of regions: one for each partition whose keys the keyspace can hold.
    pub fn regions(&self) -> u16 {
        self.others.len() as u16 + 1
    }

    #[inline]
    pub(super) fn region(&self, place: usize) -> &Region {
        if place == 0 { &self.own } else { &self.others[place - 1] }
    }

    #[inline]
    fn place(&self, slot: Slot, hash: impl FnOnce() -> u64) -> usize {
        let (place, (next, position)) = (PartitionId::of_slot(slot, self.regions()).index(), self.consolidated);
        let has_moved = place < next || place == next && position > 0 && Self::position_of(hash()) < position;
        if has_moved { 0 } else { place }
    }

    /// The region of the key with this slot and hash.
    #[inline]
    pub(super) fn of_located(&self, slot: Slot, hash: u64) -> &Region {
        if self.others.is_empty() { &self.own } else { self.region(self.place(slot, || hash)) }
    }

    #[inline]
    pub(super) fn of(&self, key: &[u8]) -> &Region {
        if self.others.is_empty() { &self.own } else { self.region(self.place_of(key)) }
    }

    #[inline(never)]
    fn place_of(&self, key: &[u8]) -> usize {
        self.place(slot_of(key), || self.hash(key))
    }

    /// Saves the next command, whose only key has this slot and hash, from computing the slot for each lookup.
    #[inline]
    pub fn note_located(&self, (slot, hash): (Slot, u64)) {
        if !self.others.is_empty() {
            LOCATED.set(Some((hash, slot)));
        }
    }

    #[inline]
    fn slot_of(&self, hash: u64, key: &[u8]) -> Slot {
        let known = LOCATED.get().filter(|(located, _)| *located == hash).map(|(_, slot)| slot);
        debug_assert!(known.is_none_or(|slot| slot == slot_of(key)), "one key, one slot");
        known.unwrap_or_else(|| slot_of(key))
    }

    #[inline]
    pub(super) fn of_hashed(&self, hash: u64, key: &[u8]) -> &Region {
        self.region(self.place_of_hashed(hash, key))
    }

    #[inline]
    pub(super) fn place_of_hashed(&self, hash: u64, key: &[u8]) -> usize {
        if self.others.is_empty() { 0 } else { self.place(self.slot_of(hash, key), || hash) }
    }

    #[inline(always)]
    pub(super) fn of_hashed_mut(&mut self, hash: u64, key: &[u8]) -> &mut Region {
        if self.others.is_empty() { &mut self.own } else { self.change(self.slot_of(hash, key), hash) }
    }

    pub(super) fn region_mut(&mut self, place: usize) -> &mut Region {
        self.sizes.note(place);
        if place == 0 { &mut self.own } else { &mut self.others[place - 1] }
    }

    /// The region of `key`, for a change. Ticks increase monotonically across all regions.
    #[inline]
    pub(super) fn of_mut(&mut self, key: &[u8]) -> &mut Region {
        if self.others.is_empty() { &mut self.own } else { self.change_at(self.place_of(key)) }
    }

    #[inline(never)]
    fn change(&mut self, slot: Slot, hash: u64) -> &mut Region {
        self.change_at(self.place(slot, || hash))
    }

    #[inline]
    pub(super) fn change_at(&mut self, place: usize) -> &mut Region {
        let tick = self.region(self.latest).tick;
        self.latest = place;
        let region = self.region_mut(place);
        region.tick = region.tick.max(tick);
        region
    }

    /// Advances the tick of all regions to at least `tick`, so that later uses get later ticks.
    pub(super) fn advance_tick(&mut self, tick: Tick) {
        self.all_mut().for_each(|region| region.tick = region.tick.max(tick));
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Region> {
        std::iter::once(&self.own).chain(&self.others)
    }

    pub(super) fn all_mut(&mut self) -> impl Iterator<Item = &mut Region> {
        self.sizes.note_all();
        std::iter::once(&mut self.own).chain(&mut self.others)
    }

    /// The hash of `key`: SipHash-1-3 under the seed. SCAN goes in the order of these hashes, region by region.
    #[inline]
    pub fn hash(&self, key: &[u8]) -> u64 {
        self.own.hash(key)
    }

    /// Slot and hash of `key`, for the prefetch methods. With a single region the slot is not needed, and is 0.
    #[inline]
    pub fn locate(&self, key: &[u8]) -> (Slot, u64) {
        (if self.others.is_empty() { 0 } else { slot_of(key) }, self.hash(key))
    }

    pub fn seed(&self) -> HashSeed {
        self.own.seed()
    }

    /// The number of items in the database, including expired ones that have not been removed yet.
    pub fn len(&self) -> usize {
        self.all().map(Region::len).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.all().all(Region::is_empty)
    }

    /// The memory usage of all databases: pages, hash table, orders and snapshot readers. Exact except for rounding to
    /// size classes.
    #[inline]
    pub fn memory_bytes(&self) -> usize {
        let own = self.own.memory_bytes() + self.transactions.bytes();
        if self.others.is_empty() { own } else { own + self.others.iter().map(Region::memory_bytes).sum::<usize>() }
    }

    /// The same as [`Keyspace::memory_bytes`], but looks only at regions that may have changed since the last call.
    #[inline]
    pub fn measure(&mut self) -> usize {
        let items = if self.others.is_empty() { self.own.memory_bytes() } else { self.measure_several() };
        items + self.transactions.bytes()
    }

    #[inline(never)]
    fn measure_several(&mut self) -> usize {
        let (own, others) = (&self.own, &self.others);
        let region = |place: usize| if place == 0 { own } else { &others[place - 1] };
        self.sizes.sum(others.len() + 1, |place| region(place).memory_bytes())
    }

    /// The memory that a database's items hold.
    pub fn bytes_of(&self, database: DatabaseNo) -> usize {
        self.all().map(|region| region.bytes_of(database)).sum()
    }

    /// What [`Keyspace::bytes_of`] would be without compression.
    pub fn plain_bytes_of(&self, database: DatabaseNo) -> usize {
        self.all().filter_map(|region| region.items_of(database)).map(|items| items.bytes() + items.saved_bytes()).sum()
    }

    /// The memory that compression saves in all databases.
    pub fn saved_bytes(&self) -> usize {
        self.all().flat_map(Region::all_items).map(|(_, items)| items.saved_bytes()).sum()
    }

    /// The memory usage of one item, including its part of the hash table (MEMORY USAGE); `None` if there is no such
    /// item.
    pub fn item_bytes(&self, key: &[u8]) -> Option<usize> {
        self.of(key).item_bytes(key)
    }

    /// Looks `key` up. Items and hash fields that have expired at `now` are not found. `touch` makes the item the most
    /// recently used one.
    #[inline]
    pub fn get(&mut self, key: &[u8], now: UnixMs, touch: Option<Tick>) -> Option<ItemRef<'_>> {
        self.get_hashed(self.hash(key), key, now, touch)
    }

    /// [`Keyspace::get`] for callers that know the key's hash already.
    #[inline(always)]
    pub fn get_hashed(&mut self, hash: u64, key: &[u8], now: UnixMs, touch: Option<Tick>) -> Option<ItemRef<'_>> {
        if touch.is_some() {
            self.trace(Event::Read(now), hash, key);
        }
        match touch {
            Some(tick) if self.access_log.is_recording => self.get_recorded(hash, key, now, tick),
            _ => self.of_hashed_mut(hash, key).get_hashed(hash, key, now, touch),
        }
    }

    #[inline(never)]
    fn get_recorded(&mut self, hash: u64, key: &[u8], now: UnixMs, tick: Tick) -> Option<ItemRef<'_>> {
        let tick = tick.max(self.of_hashed_mut(hash, key).tick + 1);
        let place = if self.others.is_empty() { 0 } else { self.latest };
        let region = if place == 0 { &mut self.own } else { &mut self.others[place - 1] };
        self.access_log.read(region, place as u16, hash, tick, |region| {
            region.get_hashed(hash, key, now, Some(tick)).map(|item| (item.last_access, item))
        })
    }

    /// The value of an item that a lookup has found [lendable](ItemRef::is_lendable), without a copy. It does not
    /// change with the item, and may be read without the lock.
    pub fn lend_string(&mut self, hash: u64, key: &[u8]) -> Option<bytes::Bytes> {
        let items = &mut self.of_hashed_mut(hash, key).items;
        let Found { at, .. } = items.find(hash, key)?;
        items.heap.lend(at)
    }

    /// Frees the memory of removed strings that are no longer lent. To be called regularly.
    pub fn free_returned_strings(&mut self) {
        if self.all().flat_map(Region::active_items).any(|(_, items)| items.heap.arena.frames().has_retired()) {
            let free = |region: &mut Region| region.items.heap.arena.frames_mut().free_retired();
            self.all_mut().for_each(|region| region.each_active_database(free));
        }
    }

    /// Looks `key` up without side effects, so that several items can be borrowed at once. An item that has expired at
    /// `now` is not found.
    pub fn peek(&self, key: &[u8], now: UnixMs) -> Option<StoredItem<'_>> {
        self.peek_hashed(self.hash(key), key, now)
    }

    /// [`Keyspace::peek`] for callers that know the key's hash already.
    pub fn peek_hashed(&self, hash: u64, key: &[u8], now: UnixMs) -> Option<StoredItem<'_>> {
        self.of_hashed(hash, key).peek_hashed(hash, key, now)
    }

    /// Whether `key` holds an item that has expired at `now`, and so is hidden.
    pub fn is_expired(&self, key: &[u8], now: UnixMs) -> bool {
        self.of(key).is_expired(key, now)
    }

    /// [`Keyspace::is_expired`] for any database.
    pub fn is_expired_in(&self, database: DatabaseNo, key: &[u8], now: UnixMs) -> bool {
        self.of(key).is_expired_in(database, key, now)
    }

    /// Stores a string, replacing any existing item. The caller must have removed an expired item first, because
    /// [`Deadline::Keep`] keeps the stored deadline even if it has passed. `touch: None` keeps the recency of an
    /// existing item; a new item becomes the most recent one. The annotation stays if the deadline does.
    #[inline]
    pub fn set_string(&mut self, key: &[u8], value: &[u8], deadline: Deadline, touch: Option<Tick>) {
        let annotation = (deadline != Deadline::Keep).then(Annotation::default);
        self.store_string(self.hash(key), key, Annotated { value, annotation }, deadline, touch);
    }

    /// [`Keyspace::set_string`] for callers that know the key's hash already. It always drops the annotation.
    #[inline]
    pub fn set_string_hashed(&mut self, hash: u64, key: &[u8], value: &[u8], deadline: Deadline, touch: Option<Tick>) {
        self.store_string(hash, key, Annotated { value, annotation: Some(Annotation::default()) }, deadline, touch);
    }

    /// [`Keyspace::set_string_hashed`] with the new annotation, or `None` to keep that of an existing string.
    pub fn store_string(
        &mut self,
        hash: u64,
        key: &[u8],
        value: Annotated<'_, &[u8]>,
        deadline: Deadline,
        touch: Option<Tick>,
    ) {
        injection::reach_here(Stage::Store);
        self.of_hashed_mut(hash, key).store_string(hash, key, value, deadline, touch);
        self.trace(Event::Write, hash, key);
    }

    /// Changes the string at `key` in place: makes it `length` bytes long (cut, or padded with zeros), then passes it
    /// to `edit`. The deadline stays. The key must exist and hold a string.
    ///
    /// # Panics
    /// If the key is absent: callers look it up first.
    pub fn edit_string(&mut self, key: &[u8], length: usize, touch: Option<Tick>, edit: impl FnOnce(&mut [u8])) {
        self.of_mut(key).edit_string(key, length, touch, edit);
    }

    /// [`Keyspace::edit_string`] for an `edit` that changes no byte outside of `range`. Under a savepoint only those
    /// bytes are saved, rather than the whole string.
    pub fn edit_string_range(
        &mut self,
        key: &[u8],
        length: usize,
        range: Range<usize>,
        touch: Option<Tick>,
        edit: impl FnOnce(&mut [u8]),
    ) {
        self.of_mut(key).edit_string_range(key, length, range, touch, edit);
    }

    /// Calls `edit` to change the collection at `key`, and removes it if it is empty afterwards. An item that has
    /// expired at `now` is removed first. If there is no item, `edit` gets an empty collection if `create` is set;
    /// otherwise the result is `None`.
    ///
    /// # Errors
    /// If the key holds a value of another type.
    pub fn edit_collection<R>(
        &mut self,
        key: &[u8],
        now: UnixMs,
        kind: CollectionKind,
        create: bool,
        touch: Option<Tick>,
        edit: impl FnOnce(&mut Edit<'_>) -> R,
    ) -> Result<Option<R>, WrongKind> {
        self.edit_collection_hashed(HashedKey { hash: self.hash(key), key }, now, kind, create, touch, edit)
    }

    /// [`Keyspace::edit_collection`] for callers that know the key's hash already.
    ///
    /// # Errors
    /// If the key holds a value of another type.
    pub fn edit_collection_hashed<R>(
        &mut self,
        key: HashedKey<'_>,
        now: UnixMs,
        kind: CollectionKind,
        create: bool,
        touch: Option<Tick>,
        edit: impl FnOnce(&mut Edit<'_>) -> R,
    ) -> Result<Option<R>, WrongKind> {
        let result = self.of_hashed_mut(key.hash, key.key).edit_collection_hashed(key, now, kind, create, touch, edit);
        self.trace(Event::Write, key.hash, key.key);
        result
    }

    /// Builds a collection that is not in the keyspace.
    pub fn build(&self, kind: CollectionKind, edit: impl FnOnce(&mut Edit<'_>)) -> DetachedCollection {
        self.own.build(kind, edit)
    }

    /// Stores a collection, replacing any existing item. An empty collection removes the item.
    pub fn store_collection(&mut self, key: &[u8], built: DetachedCollection, deadline: Deadline, touch: Option<Tick>) {
        self.of_mut(key).store_collection(key, built, deadline, touch);
    }

    /// Removes a collection, and returns it with its deadline.
    pub fn take_collection(&mut self, key: &[u8]) -> Option<(DetachedCollection, Option<UnixMs>)> {
        self.of_mut(key).take_collection(key)
    }

    /// A copy of a collection, with its deadline.
    pub fn clone_collection(&self, key: &[u8]) -> Option<(DetachedCollection, Option<UnixMs>)> {
        self.of(key).clone_collection(key)
    }

    /// Sets or removes an item's deadline; returns false if there is no such item. Its recency stays.
    pub fn set_deadline(&mut self, key: &[u8], deadline: Option<UnixMs>) -> bool {
        self.of_mut(key).set_deadline(key, deadline)
    }

    /// Must be called after a command has changed only the deadline of an item, at `touch`.
    pub fn note_deadline_change(&mut self, hash: u64, key: &[u8], touch: Option<Tick>) {
        self.trace(Event::Write, hash, key);
        if self.own.items.ignores_reads && touch.is_some() {
            let region = self.of_mut(key);
            let tick = region.use_at(touch);
            region.set_last_access(key, tick);
        }
    }

    /// Sets the time of an item's last use, at most to that of the latest use of any item (RESTORE's IDLETIME).
    pub fn set_last_access(&mut self, key: &[u8], tick: Tick) {
        self.of_mut(key).set_last_access(key, tick);
    }

    /// Sets an item's LFU counter, if the policy keeps one (RESTORE's FREQ).
    pub fn set_frequency(&mut self, key: &[u8], counter: u8) {
        self.of_mut(key).set_frequency(key, counter);
    }

    /// An item's LFU counter at `now`, if the policy keeps one. Does not count as a use.
    pub fn frequency(&self, key: &[u8], now: Tick) -> Option<u8> {
        self.of(key).frequency(key, now)
    }

    /// Removes an item, expired or not; returns false if there is none.
    pub fn remove(&mut self, key: &[u8]) -> bool {
        self.of_mut(key).remove(key)
    }

    /// [`Keyspace::remove`] by the key's hash. Returns false for an item that had expired at `now`.
    pub fn remove_hashed(&mut self, hash: u64, key: &[u8], now: UnixMs) -> bool {
        self.trace(Event::Delete, hash, key);
        self.of_hashed_mut(hash, key).remove_hashed(hash, key, now)
    }

    /// [`Keyspace::remove`] for an item that has expired.
    pub fn expire(&mut self, key: &[u8], now: UnixMs) {
        self.of_mut(key).expire(key, now);
    }

    /// Removes the item if it has expired at `now`, or else up to [`Keyspace::EXPIRED_FIELDS_MAX`] expired hash fields.
    pub fn remove_expired(&mut self, key: &[u8], now: UnixMs) -> ExpiryOutcome {
        self.of_mut(key).remove_expired(key, now)
    }

    /// See [`Keyspace::remove_expired`].
    pub const EXPIRED_FIELDS_MAX: usize = Region::EXPIRED_FIELDS_MAX;

    /// Empties the database in O(1). Returns its former content, which the caller should drop after releasing the lock.
    /// Every watched key that existed counts as changed.
    pub fn clear(&mut self) -> impl Send + use<> {
        self.tap.clear(Some(self.database()));
        self.all_mut().map(Region::clear).collect::<Vec<_>>()
    }

    /// [`Keyspace::clear`] for all databases.
    pub fn clear_all(&mut self) -> impl Send + use<> {
        self.tap.clear(None);
        self.all_mut().map(Region::clear_all).collect::<Vec<_>>()
    }

    /// Sets the policies, which determine what [`Keyspace::victims_of`] offers. May visit every item once: to build the
    /// order of recency, or because chunks then record uses in another way. Afterwards, the order is as exact as the
    /// policy allows.
    pub fn set_policies(&mut self, policies: &Policies) {
        self.all_mut().for_each(|region| region.set_policies(policies));
    }

    /// [`Keyspace::set_policies`] with the same one for all databases.
    #[cfg(any(test, feature = "testing"))]
    pub fn set_policy(&mut self, policy: EvictionPolicy) {
        self.set_policies(&Policies::common(policy));
    }

    pub fn policies(&self) -> &Policies {
        &self.own.policies
    }

    /// The policy of the selected database.
    pub fn policy(&self) -> EvictionPolicy {
        self.own.policy()
    }

    /// Copies the eviction policies and parameters from `other`, which this keyspace is about to replace.
    pub fn inherit_settings(&mut self, other: &Self) {
        self.all_mut().for_each(|region| region.inherit_settings(&other.own));
        self.is_born_alone = other.is_born_alone;
    }

    /// The sizes up to which collections are stored as small ones.
    pub fn limits(&self) -> &Limits {
        self.own.limits()
    }

    /// Sets the sizes up to which collections are small, for those that change from now on. Returns the former limits.
    /// All replicas must apply an entry under the same limits.
    pub fn set_limits(&mut self, limits: Limits) -> Limits {
        for region in &mut self.others {
            region.set_limits(limits);
        }
        self.own.set_limits(limits)
    }

    pub fn set_lfu(&mut self, lfu: LfuParameters) {
        self.all_mut().for_each(|region| region.set_lfu(lfu));
    }

    /// Sets `token` when `key` is next changed or removed, for whatever reason.
    pub fn watch(&mut self, key: &[u8], token: &WatchToken) {
        self.of_mut(key).watch(key, token);
    }

    /// Undoes [`Keyspace::watch`].
    pub fn unwatch(&mut self, key: &[u8], token: &WatchToken) {
        self.of_mut(key).unwatch(key, token);
    }

    /// Marks `key` as awaited by a blocking command such as BLPOP. From now on, touches of `key` are recorded.
    pub fn expect(&mut self, key: &Arc<[u8]>) {
        self.of_mut(key).expect(key);
    }

    /// Undoes [`Keyspace::expect`], when no client waits for `key` any more.
    pub fn remove_awaited(&mut self, key: &[u8]) {
        self.of_mut(key).remove_awaited(key);
    }

    /// Whether an awaited key of any database was touched: changed, stored or removed.
    #[inline]
    pub fn has_touched(&self) -> bool {
        self.own.has_touched() || self.others.iter().any(Region::has_touched)
    }

    /// Returns the awaited keys that were touched since the last call, in the order of their first touch.
    pub fn take_touched(&mut self) -> Vec<(DatabaseNo, Arc<[u8]>)> {
        let mut touched: Vec<_> = self.all_mut().flat_map(Region::take_touched).collect();
        touched.sort_by_key(|(turn, ..)| *turn);
        touched.into_iter().map(|(_, database, key)| (database, key)).collect()
    }

    /// Treats every watched key as changed, since this keyspace is about to be replaced by another.
    pub fn abandon_watches(&mut self) {
        self.all_mut().for_each(Region::abandon_watches);
    }

    pub fn database(&self) -> DatabaseNo {
        self.own.database()
    }

    /// Selects the database that methods work on from now on.
    #[inline]
    pub fn select(&mut self, database: DatabaseNo) {
        if database != self.own.database() {
            self.all_mut().for_each(|region| region.select(database));
        }
    }

    /// The number of items in all databases.
    pub fn total_len(&self) -> usize {
        self.all().map(Region::total_len).sum()
    }

    pub fn len_of(&self, database: DatabaseNo) -> usize {
        self.all().map(|region| region.len_of(database)).sum()
    }

    /// The databases that have items, with their statistics.
    pub fn stats(&self, now: UnixMs) -> Vec<(DatabaseNo, DatabaseStats)> {
        let mut all = Vec::from_iter(self.all().flat_map(|region| region.stats(now)));
        all.sort_by_key(|(database, _)| *database);
        all.dedup_by(|(database, stats), (known, sum)| (database == known).then(|| sum.add(stats)).is_some());
        all
    }

    /// The number of items, and of hashes with field deadlines, whose expiry times are [held](crate::held).
    pub fn held_expiries(&self) -> usize {
        self.own.held_expiries() + self.others.iter().map(|region| region.held_expiries()).sum::<usize>()
    }

    /// Swaps the items of two databases. A watched or awaited key of either counts as changed if it exists in one of
    /// them. An open snapshot reader moves with its items.
    pub fn swap_databases(&mut self, one: DatabaseNo, other: DatabaseNo) {
        self.all_mut().for_each(|region| region.swap_databases(one, other));
    }

    /// Returns up to `limit` keys, from all databases, that [`Keyspace::remove_expired`] has work for at `now`: first
    /// expired items, earliest deadline first, then hashes with expired fields. Regions take turns at being searched
    /// first. Locked keys are left out.
    pub fn expired_keys(&mut self, now: UnixMs, limit: usize) -> Vec<(DatabaseNo, Vec<u8>)> {
        let regions = self.others.len() + 1;
        let mut expired = Vec::new();
        for turn in 0..regions {
            let left = limit - expired.len();
            if left == 0 {
                break;
            }
            expired.extend(self.region_mut((turn + now as usize) % regions).expired_keys(now, left));
        }
        expired.extend(self.lapsed_leases(now, limit - expired.len()));
        if self.transactions.has_locks() {
            expired.retain(|(_, key)| !self.transactions.is_locked(key, None));
        }
        expired
    }

    /// A digest of all items (databases, keys, values, deadlines) that does not depend on their order, and of the state
    /// of transactions, leases and feeds. Equal on replicas that applied the same entries.
    pub fn digest(&self) -> u64 {
        let transactions = [self.transactions.encode(), self.encode_cache_state()].concat();
        let transactions = if transactions.is_empty() { 0 } else { HashSeed::default().hash(&transactions) };
        self.all().fold(transactions, |sum, region| sum.wrapping_add(region.digest()))
    }
}

#[cfg(any(test, feature = "testing"))]
impl Keyspace {
    /// Checks that all structures agree, and that the memory accounting equals its recomputed value.
    ///
    /// # Panics
    /// If they do not.
    pub fn check_invariants(&mut self) {
        assert_eq!(self.measure(), self.memory_bytes());
        self.all_mut().for_each(Region::check_invariants);
    }

    #[cfg(any(test, feature = "testing"))]
    pub fn next_deadline(&mut self) -> Option<UnixMs> {
        self.all_mut().filter_map(Region::next_deadline).min()
    }
}

#[cfg(test)]
#[path = "regions_tests.rs"]
mod tests;
