//! A region: the items of one partition's slots, with their watches, snapshot reader and eviction policies.

use crate::cache::{Feeds, Leases};
use crate::change_log::ChangeLog;
use crate::changes::{self, ChangeKind};
use crate::collections::limits::Limits;
use crate::eviction::recency::AccessTracking;
use crate::key_history::KeyHistories;
use crate::lookup::LiveItem;
use crate::miss_ratio::Lookups;
use crate::other_databases::Others;
use crate::snapshot::reader::{Change, DatabaseSnapshotReader};
use crate::storage::arena::Ref;
use crate::storage::deadlines::Deadlines;
use crate::storage::heap::Heap;
use crate::storage::items::{Content, Items};
use crate::storage::table::{Found, Table};
use crate::transactions::change_times::ChangeTimes;
use crate::transactions::undo::{DatabaseChange, UndoLog};
use crate::value_cursors::ValueCursors;
use crate::watch::Watches;
use crate::{
    Annotated, Deadline, EvictionPolicy, HashSeed, ItemRef, LfuParameters, Policies, StoredItem, ValueRef, Victim,
    WatchToken,
};
use larder_base::clock::{Tick, UnixMs};
use larder_base::ids::DatabaseNo;
use larder_base::planted::{Bug, planted};
use larder_base::random::mix;
use siphasher::sip::SipHasher13;
use smallvec::SmallVec;
use std::hash::Hasher;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;

/// The items of one partition, in several databases. Methods work on the selected database unless they say otherwise.
pub struct Region {
    seed: HashSeed,
    /// This and the next three fields belong to the selected database; `others` has those of the other databases.
    pub(super) items: Items,
    pub(super) watches: Watches,
    pub(super) snapshot_reader: Option<Box<DatabaseSnapshotReader>>,
    pub(super) database: DatabaseNo,
    pub(super) others: Others,
    /// Whether a snapshot reader is open. There is one for all databases.
    pub(super) has_open_snapshot: bool,
    pub(super) policies: Policies,
    /// The tick of the last use.
    pub(super) tick: Tick,
    /// The sizes up to which collections are stored as small ones.
    pub(super) limits: Limits,
    /// The undo log, while there is a savepoint.
    pub(super) undo: Option<Box<UndoLog>>,
    /// An empty undo log, whose buffers the next savepoint reuses.
    pub(super) spare_undo: Option<Box<UndoLog>>,
    /// Whether the savepoint will certainly be rolled back.
    pub(super) is_dry_run: bool,
    /// Set once a read of several partitions has asked for the age of keys.
    pub(super) change_times: Option<Box<ChangeTimes>>,
    /// Set while a mirror reads it.
    pub(super) change_log: Option<Box<ChangeLog>>,
    pub(super) key_histories: KeyHistories,
    pub(super) value_cursors: ValueCursors,
    pub(super) lookups: Lookups,
    pub(super) leases: Box<Leases>,
    pub(super) feeds: Feeds,
    /// How long recent computations under a lease have taken, by the hash of the key.
    pub(super) compute_ms: Option<Box<[u16; 256]>>,
}

impl Region {
    pub fn new(seed: HashSeed) -> Self {
        Self {
            seed,
            items: Items::new(seed),
            watches: Watches::default(),
            snapshot_reader: None,
            database: DatabaseNo::FIRST,
            others: Others::default(),
            has_open_snapshot: false,
            policies: Policies::default(),
            tick: 0,
            limits: Limits::DEFAULT,
            undo: None,
            spare_undo: None,
            is_dry_run: false,
            change_times: None,
            change_log: None,
            key_histories: KeyHistories::default(),
            value_cursors: ValueCursors::default(),
            lookups: Lookups::default(),
            leases: Box::default(),
            feeds: Feeds::default(),
            compute_ms: None,
        }
    }

    /// The hash of `key`: SipHash-1-3 under the seed. SCAN goes in the order of these hashes.
    #[inline]
    pub fn hash(&self, key: &[u8]) -> u64 {
        self.items.heap.hash(key)
    }

    pub fn seed(&self) -> HashSeed {
        self.seed
    }

    /// The number of items in the database, including expired ones that have not been removed yet.
    pub fn len(&self) -> usize {
        self.items.table.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    #[cfg(test)]
    pub fn expires(&self) -> usize {
        self.items.deadlines.len()
    }

    /// The memory usage of all databases: pages, hash table, orders and snapshot readers. Exact except for rounding to
    /// size classes.
    #[inline]
    pub fn memory_bytes(&self) -> usize {
        let snapshot_reader = self
            .snapshot_reader
            .as_ref()
            .map_or(0, |snapshot_reader| size_of::<DatabaseSnapshotReader>() + snapshot_reader.bytes());
        let readers =
            snapshot_reader + self.change_log.as_deref().map_or(0, ChangeLog::bytes) + self.value_cursors.bytes();
        size_of::<Self>() + self.items.bytes() + readers + self.others.bytes() + self.leases.bytes()
    }

    /// The memory usage of a database's items. Exact, except for the overhead of empty databases.
    pub fn bytes_of(&self, database: DatabaseNo) -> usize {
        self.items_of(database).map_or(0, Items::bytes)
    }

    /// The memory usage of one item, including its part of the hash table (MEMORY USAGE); `None` if there is no such
    /// item.
    pub fn item_bytes(&self, key: &[u8]) -> Option<usize> {
        let Found { at, .. } = self.items.find(self.hash(key), key)?;
        Some(self.bytes_at(at))
    }

    /// An item's memory usage as if it were not compressed.
    pub(super) fn bytes_at(&self, at: Ref) -> usize {
        let heap = &self.items.heap;
        let fields = if heap.field_deadline(at).is_some() { Deadlines::ENTRY_BYTES } else { 0 };
        heap.plain_item_bytes(at) + Table::ITEM_BYTES + fields
    }

    /// Looks `key` up. Items and hash fields that have expired at `now` are not found. `touch` makes the item the most
    /// recently used one.
    #[cfg(test)]
    pub fn get(&mut self, key: &[u8], now: UnixMs, touch: Option<Tick>) -> Option<ItemRef<'_>> {
        self.get_hashed(self.hash(key), key, now, touch)
    }

    /// [`Region::get`] for callers that know the key's hash already.
    #[inline]
    pub fn get_hashed(&mut self, hash: u64, key: &[u8], now: UnixMs, touch: Option<Tick>) -> Option<ItemRef<'_>> {
        self.lookups.reads += u64::from(touch.is_some());
        let live = self.find_live(hash, key, now)?;
        let LiveItem { found, deadline, last_access, .. } = live;
        if let Some(tick) = touch {
            self.count_hit(hash, found.at, last_access, tick);
        }
        if !live.parts.is_compressed() {
            return self.uncompressed(live, now);
        }
        // If reads leave no access time, every one may be that of a hot value.
        let idle = touch.map(|tick| if self.items.ignores_reads { 0 } else { tick.saturating_sub(last_access) });
        Some(ItemRef {
            value: self.items.read_compressed(hash, found, idle),
            deadline,
            last_access,
            is_lendable: false,
        })
    }

    /// The tick for the next use, `touch` being the clock's. Ticks always increase, so they give the order of uses even
    /// if several uses share a tick of the clock, or the clock was set back.
    #[inline]
    pub(super) fn use_at(&mut self, touch: Option<Tick>) -> Tick {
        self.tick = (self.tick + 1).max(touch.unwrap_or(0));
        self.tick
    }

    /// Whether `key` holds an item that has expired at `now`, and so is hidden.
    pub fn is_expired(&self, key: &[u8], now: UnixMs) -> bool {
        self.items.find(self.hash(key), key).is_some_and(|Found { at, .. }| self.items.heap.is_expired(at, now))
    }

    /// Stores a string, replacing any existing item. The caller must have removed an expired item first, because
    /// [`Deadline::Keep`] keeps the stored deadline even if it has passed. `touch: None` keeps the recency of an
    /// existing item; a new item becomes the most recent one.
    ///
    /// With `None` for the annotation, that of an existing string stays.
    pub fn store_string(
        &mut self,
        hash: u64,
        key: &[u8],
        Annotated { value, annotation }: Annotated<'_, &[u8]>,
        deadline: Deadline,
        touch: Option<Tick>,
    ) {
        self.before_write(hash, key);
        if let Some(annotation) = annotation.filter(|it| !it.is_empty()) {
            self.exempt(hash, key, annotation);
        }
        self.signal(hash, key);
        let tick = self.use_at(touch);
        let Some(Found { place, at }) = self.items.find(hash, key) else {
            changes::note(self.database, key, ChangeKind::Added);
            let deadline = if let Deadline::At(at) = deadline { Some(at) } else { None };
            if let Some(snapshot_reader) = &mut self.snapshot_reader {
                snapshot_reader.added(hash, key);
            }
            if let Some(log) = &mut self.undo {
                log.before_insert((self.database, hash, key));
            }
            self.note_added(key);
            self.items.insert_annotated(
                hash,
                key,
                Content::Value(value),
                annotation.unwrap_or_default(),
                deadline,
                tick,
            );
            return;
        };
        changes::note(self.database, key, ChangeKind::Changed);
        self.save_pre_image(hash, at, Change::Any);
        let deadline = match deadline {
            Deadline::Keep => self.items.heap.deadline(at),
            Deadline::Clear => None,
            Deadline::At(at) => Some(at),
        };
        if let Some(log) = &mut self.undo {
            log.before_discard((self.database, hash, key), &mut self.items, at);
        }
        let content = Annotated { value: Content::Value(value), annotation };
        self.items.write_annotated(Found { place, at }, key, content, deadline, touch.map(|_| tick), |_| {});
    }

    /// Changes the string at `key` in place: makes it `length` bytes long (cut, or padded with zeros), then passes it
    /// to `edit`, which may change the bytes in `range`. The deadline stays. The key must exist and hold a string.
    ///
    /// # Panics
    /// If the key is absent: callers look it up first.
    pub fn edit_string_range(
        &mut self,
        key: &[u8],
        length: usize,
        range: Range<usize>,
        touch: Option<Tick>,
        edit: impl FnOnce(&mut [u8]),
    ) {
        let hash = self.hash(key);
        self.before_write(hash, key);
        let Found { place, at } = self.items.find(hash, key).expect("the caller has looked the key up");
        changes::note_edit(self.database, key);
        self.signal(hash, key);
        let touch = touch.map(|tick| self.use_at(Some(tick)));
        self.save_pre_image(hash, at, Change::Any);
        let at = self.items.make_editable(Found { place, at });
        let deadline = self.items.heap.deadline(at);
        if let Some(log) = &mut self.undo {
            log.before_patch((self.database, hash, key), &self.items, at, length, range);
        }
        // The write is completed even if `edit` panics.
        let mut edited = Ok(());
        let edit = |bytes: &mut [u8]| edited = catch_unwind(AssertUnwindSafe(|| edit(bytes)));
        self.items.write(Found { place, at }, key, Content::Resized(length), deadline, touch, edit);
        edited.unwrap_or_else(|panic| resume_unwind(panic));
    }

    /// [`Region::edit_string_range`] for the whole string.
    pub fn edit_string(&mut self, key: &[u8], length: usize, touch: Option<Tick>, edit: impl FnOnce(&mut [u8])) {
        self.edit_string_range(key, length, 0..length, touch, edit);
    }

    /// Sets or removes an item's deadline; returns false if there is no such item. Its recency stays.
    pub fn set_deadline(&mut self, key: &[u8], deadline: Option<UnixMs>) -> bool {
        let hash = self.hash(key);
        self.before_write(hash, key);
        let Some(Found { place, at }) = self.items.find(hash, key) else { return false };
        changes::note(self.database, key, ChangeKind::Changed);
        self.signal(hash, key);
        self.save_pre_image(hash, at, Change::InPlace);
        if let Some(log) = &mut self.undo {
            log.before_deadline((self.database, hash, key), &self.items, at);
        }
        self.items.write(Found { place, at }, key, Content::Kept, deadline, None, |_| {});
        true
    }

    /// Sets the time of an item's last use, at most to that of the latest use of any item (RESTORE's IDLETIME).
    pub fn set_last_access(&mut self, key: &[u8], tick: Tick) {
        if let Some(Found { at, .. }) = self.items.find(self.hash(key), key) {
            self.items.set_last_access(at, tick.min(self.tick));
        }
    }

    /// Removes an item, expired or not; returns false if there is none.
    pub fn remove(&mut self, key: &[u8]) -> bool {
        let hash = self.hash(key);
        self.void_lease(hash, key);
        self.remove_as(hash, key, |_, _| ChangeKind::Removed)
    }

    /// [`Region::remove`] for an item that has expired at `now`. Its lease stays: the holder is refreshing it.
    pub fn expire(&mut self, key: &[u8], now: UnixMs) {
        self.remove_as(self.hash(key), key, |heap, at| {
            let is_by_fields = heap.parts(at).1.is_collection() && !is_expired(heap.deadline(at), now);
            if is_by_fields
                && changes::records_fields()
                && let Some(ValueRef::Hash(hash)) = heap.item(at).plain()
                && hash.len() <= changes::EXPIRED_FIELDS_LISTED_MAX
            {
                hash.pairs().for_each(|(field, _)| changes::note_field(field.bytes(&mut Default::default())));
            }
            if is_by_fields { ChangeKind::FieldsExpired } else { ChangeKind::Expired }
        });
    }

    pub(super) fn remove_hashed(&mut self, hash: u64, key: &[u8], now: UnixMs) -> bool {
        let mut was_alive = false;
        self.void_lease(hash, key);
        self.remove_as(hash, key, |heap, at| {
            was_alive = !heap.is_expired(at, now);
            ChangeKind::Removed
        });
        was_alive
    }

    fn remove_as(&mut self, hash: u64, key: &[u8], how: impl FnOnce(&Heap, Ref) -> ChangeKind) -> bool {
        if self.items.heap.pending.is_some() {
            self.before_write(hash, key);
        }
        let Some(Found { place, at }) = self.items.find(hash, key) else { return false };
        if self.items.heap.annotated > 0 && self.items.heap.annotation(at).is_stale() {
            // Its expiry was published already. An event without a name only reaches client-side caches.
            changes::note(self.database, key, ChangeKind::Named(""));
        } else {
            changes::note(self.database, key, how(&self.items.heap, at));
            self.signal_change(hash, key);
        }
        self.save_pre_image(hash, at, Change::Any);
        if let Some(log) = &mut self.undo {
            log.before_discard((self.database, hash, key), &mut self.items, at);
        }
        self.remove_item(hash, Found { place, at });
        true
    }

    /// Empties the database in O(1). Returns its former content, which the caller should drop after releasing the lock.
    /// Every watched key that existed counts as changed.
    pub fn clear(&mut self) -> impl Send + use<> {
        changes::note(self.database, b"", ChangeKind::Cleared);
        self.change_times.iter_mut().for_each(|times| times.note_all());
        self.change_log.iter_mut().for_each(|log| log.add_prefix(self.database, b""));
        self.value_cursors = ValueCursors::default();
        self.key_histories.clear();
        self.void_leases();
        let empty = self.empty_items(self.database);
        let old = std::mem::replace(&mut self.items, empty);
        old.heap.compression.iter().for_each(|state| state.close());
        self.watches.signal_all(|key| old.find(old.heap.hash(key), key).is_some());
        let old = match &mut self.snapshot_reader {
            Some(snapshot_reader) => snapshot_reader.keep(old),
            None => Some(old),
        };
        let Some(log) = &mut self.undo else { return old };
        log.close(DatabaseChange::Flush(self.database, old.map(Box::new)));
        None
    }

    /// Picks a key by `seed` among those not expired at `now`; `None` if there is none, or if too many expired ones
    /// were in the way. The choice is among the next few items, in hash order, after a point given by the seed. So it
    /// is nearly uniform (exactly so among up to [`Region::RANDOM_WINDOW`] keys), and the same on every replica that
    /// holds the same items.
    pub fn random_key(&self, seed: u64, now: UnixMs) -> Option<&[u8]> {
        const VISITED_MAX: usize = 1024;
        let start = mix(seed);
        let mut window: SmallVec<Ref, { Self::RANDOM_WINDOW }> = SmallVec::new();
        let mut visited = 0;
        let mut visit = |at: Ref| {
            visited += 1;
            if !self.items.heap.is_expired(at, now) {
                window.push(at);
            }
            window.len() < Self::RANDOM_WINDOW && visited < VISITED_MAX
        };
        if self.in_order(start, |_, at| visit(at)) {
            // At the end of the hashes, continue from the beginning up to the starting point.
            self.in_order(0, |hash, at| hash < start && visit(at));
        }
        let chosen = mix(start ^ seed).checked_rem(window.len() as u64)?;
        Some(self.items.heap.key(window[chosen as usize]))
    }

    /// The number of items among which [`Region::random_key`] chooses with equal probability.
    pub const RANDOM_WINDOW: usize = 32;

    /// Visits items in the order of their hashes, from the hash `from` on, until `visit` returns false. Returns true if
    /// it reached the end.
    fn in_order(&self, from: u64, mut visit: impl FnMut(u64, Ref) -> bool) -> bool {
        let mut range = Vec::with_capacity(32);
        let mut next = Some(from);
        while let Some(from) = next {
            range.clear();
            next = self.items.collect(from, &mut range);
            for (hash, at) in &range {
                if !visit(*hash, *at) {
                    return false;
                }
            }
        }
        true
    }

    /// Visits items in the order of their hashes, from scan position `from` on: at least `count` of them, and at least
    /// one, unless the end comes first. Items with the same position are visited together. Those expired at `now` count
    /// but are not shown. Returns the position from which to continue, or 0 at the end.
    ///
    /// A position is the upper [`Region::SCAN_BITS`] bits of a key's hash; larger ones are beyond the end. An item that
    /// exists from the first step to the last is visited at least once.
    pub fn scan(&self, from: u64, count: usize, now: UnixMs, visit: &mut dyn FnMut(&[u8], StoredItem<'_>)) -> u64 {
        const SHIFT: u32 = 64 - Region::SCAN_BITS;
        if from >> Self::SCAN_BITS != 0 {
            return 0;
        }
        let mut seen = 0;
        let mut last = None;
        let mut next = 0;
        self.in_order(from << SHIFT, |hash, at| {
            let position = hash >> SHIFT;
            if seen >= count.max(1) && last != Some(position) {
                next = position;
                return false;
            }
            last = Some(position);
            seen += 1;
            if !self.items.heap.is_expired(at, now) {
                visit(self.items.heap.key(at), self.items.heap.item_at(at, now));
            }
            true
        });
        next
    }

    pub const SCAN_BITS: u32 = 49;

    /// Sets the policies, which determine what [`Region::victims_of`] offers. May visit every item once: to build the
    /// order of recency, or because chunks then record uses in another way. Afterwards, the order is as exact as the
    /// policy allows.
    pub fn set_policies(&mut self, policies: &Policies) {
        self.policies = policies.clone();
        self.each_database(Self::update_access_tracking);
    }

    /// [`Region::set_policies`] with the same one for all databases.
    #[cfg(test)]
    pub fn set_policy(&mut self, policy: EvictionPolicy) {
        self.set_policies(&Policies::common(policy));
    }

    /// Sets the selected database's access tracking to what its policy needs.
    pub(super) fn update_access_tracking(&mut self) {
        self.items.keep(&self.policies, self.database);
    }

    /// The items of an empty database, under its policy.
    pub(super) fn empty_items(&self, database: DatabaseNo) -> Items {
        let mut items = Items::new(self.seed);
        items.keep(&self.policies, database);
        items.lfu = self.items.lfu;
        items.recency.report_like(&self.items.recency);
        items.heap.feeds = self.feeds.of(database).cloned();
        items
    }

    /// Copies the eviction policies and parameters from `other`, which this keyspace is about to replace.
    pub fn inherit_settings(&mut self, other: &Self) {
        let protection = other.policies.protection.clone().filter(|_| !planted(Bug::SnapshotDropsProtection));
        self.set_policies(&Policies { protection, ..other.policies.clone() });
        self.set_lfu(other.items.lfu);
        self.limits = other.limits;
    }

    /// The sizes up to which collections are stored as small ones.
    pub fn limits(&self) -> &Limits {
        &self.limits
    }

    /// Sets the sizes up to which collections are small, for those that change from now on. Returns the former limits.
    /// All replicas must apply an entry under the same limits.
    pub fn set_limits(&mut self, limits: Limits) -> Limits {
        std::mem::replace(&mut self.limits, limits)
    }

    pub fn set_lfu(&mut self, lfu: LfuParameters) {
        self.each_database(|keyspace| keyspace.items.lfu = lfu);
    }

    /// Sets an item's LFU counter, if the policy keeps one (RESTORE's FREQ).
    pub fn set_frequency(&mut self, key: &[u8], counter: u8) {
        if self.items.heap.uses.tracking() == AccessTracking::Counter
            && let Some(Found { at, .. }) = self.items.find(self.hash(key), key)
        {
            let last_access = self.items.heap.last_access(at);
            self.items.heap.write_use(at, last_access, u16::from(counter));
        }
    }

    /// An item's LFU counter at `now`, if the policy keeps one. Does not count as a use.
    pub fn frequency(&self, key: &[u8], now: Tick) -> Option<u8> {
        let Found { at, .. } = self.items.find(self.hash(key), key)?;
        let Heap { arena, uses, .. } = &self.items.heap;
        let chunk = arena.chunk(at);
        let idle = now.saturating_sub(uses.last_access(chunk));
        (uses.tracking() == AccessTracking::Counter).then(|| self.items.lfu.counter(uses.count(chunk), idle))
    }

    /// The policy of the selected database.
    pub fn policy(&self) -> EvictionPolicy {
        self.policies.of(self.database)
    }

    /// Sets `token` when `key` is next changed or removed, for whatever reason.
    pub fn watch(&mut self, key: &[u8], token: &WatchToken) {
        self.watches.add(key, token);
    }

    /// Undoes [`Region::watch`].
    pub fn unwatch(&mut self, key: &[u8], token: &WatchToken) {
        self.watches.remove(key, token);
    }

    /// Marks `key` as awaited by a blocking command such as BLPOP. From now on, touches of `key` are recorded.
    pub fn expect(&mut self, key: &Arc<[u8]>) {
        self.watches.expect(key);
    }

    /// Undoes [`Region::expect`], when no client waits for `key` any more.
    pub fn remove_awaited(&mut self, key: &[u8]) {
        self.watches.remove_awaited(key);
    }

    /// Treats every watched key as changed, since this keyspace is about to be replaced by another.
    pub fn abandon_watches(&mut self) {
        self.each_database(|keyspace| keyspace.watches.signal_all(|_| true));
    }
}

pub(super) fn victim(database: DatabaseNo, heap: &Heap, at: Ref) -> Victim<'_> {
    let derived = heap.derived.as_ref().and_then(|it| Some(it.data.bytes_of(heap.key(at), heap.kind(at)?)));
    let bytes = heap.item_bytes(at) + Table::ITEM_BYTES + derived.unwrap_or(0);
    Victim {
        database,
        key: heap.key(at),
        last_access: heap.last_access(at),
        deadline: heap.deadline(at),
        bytes,
        kind: heap.kind(at),
    }
}

pub(super) fn is_expired(deadline: Option<UnixMs>, now: UnixMs) -> bool {
    deadline.is_some_and(|deadline| crate::held::seen(deadline) <= now)
}

/// An item's contribution to [`Region::digest`].
pub(super) fn item_digest(key: &[u8], item: ItemRef<'_>, annotation: &[u8]) -> u64 {
    let mut hasher = SipHasher13::new();
    hasher.write(annotation);
    hasher.write_u64(key.len() as u64);
    hasher.write(key);
    match item.value {
        ValueRef::String(value) => hasher.write(value),
        collection => {
            hasher.write_u8(1);
            hasher.write(&collection.encoded());
        }
    }
    hasher.write_u64(item.deadline.unwrap_or(u64::MAX));
    hasher.finish()
}

#[cfg(any(test, feature = "testing"))]
impl Region {
    #[cfg(test)]
    pub fn set_string(&mut self, key: &[u8], value: &[u8], deadline: Deadline, touch: Option<Tick>) {
        self.store_string(
            self.hash(key),
            key,
            Annotated { value, annotation: Some(Default::default()) },
            deadline,
            touch,
        );
    }

    /// Checks that all structures agree, and that the memory accounting equals its recomputed value.
    ///
    /// # Panics
    /// If they do not.
    pub fn check_invariants(&mut self) {
        let mut bytes = self.change_log.as_deref().map_or(0, ChangeLog::bytes) + self.value_cursors.bytes();
        // An empty selected database is recreated, with less memory, once another one has been selected. Trigger that
        // before measuring.
        self.each_database(|_| {});
        self.each_database(|keyspace| {
            let snapshot_reader = keyspace
                .snapshot_reader
                .as_mut()
                .map_or(0, |snapshot_reader| size_of::<DatabaseSnapshotReader>() + snapshot_reader.check());
            bytes += keyspace.items.check() + snapshot_reader;
        });
        assert_eq!(self.memory_bytes(), size_of::<Self>() + bytes + self.others.check() + self.leases.bytes());
    }

    /// Keys of the items that may be evicted, with their last access, least recently used first. Empty if the policy
    /// does not use recency.
    #[cfg(test)]
    pub(super) fn recency_order(&mut self) -> Vec<(Vec<u8>, Tick)> {
        let mut order = Vec::new();
        self.items.walk(|heap, (_, at)| {
            order.push((heap.key(at).to_vec(), heap.last_access(at)));
            true
        });
        if self.items.heap.uses.tracking() == AccessTracking::Order { order } else { Vec::new() }
    }
}
