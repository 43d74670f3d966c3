//! The two halves of a read: prefetching and finding the item, which changes nothing, and recording the access.
//!
//! Readers that share a keyspace do only the first half, and leave a [`PendingRead`] for the second. The next holder of
//! the exclusive lock applies those before anything else. So no item has moved meanwhile, and the LRU order is the same
//! as if the readers had taken turns.

use crate::miss_ratio::Event;
use crate::storage::arena::Ref;
use crate::storage::chunk::Parts;
use crate::storage::table::Found;
use crate::store::{Region, is_expired};
use crate::{ItemRef, Keyspace, PrefetchQueue, PrefetchStep, ValueRef, held};
use larder_base::clock::{Tick, UnixMs, ms_of};
use larder_base::planted::{Bug, planted};
use larder_protocol::Slot;
use smallvec::SmallVec;

/// An item that has not expired.
#[derive(Clone, Copy)]
pub(crate) struct LiveItem {
    pub found: Found,
    pub parts: Parts,
    pub deadline: Option<UnixMs>,
    pub last_access: Tick,
}

/// A read that is not recorded yet.
#[derive(Clone, Copy)]
pub struct PendingRead {
    hash: u64,
    tick: Tick,
    /// `None` for a miss.
    at: Option<Ref>,
    region: u16,
}

/// What the lookups of one reader leave behind.
#[derive(Default)]
pub struct SharedLookups {
    pub reads: SmallVec<PendingRead, 4>,
    /// Set by a lookup that would have to change the keyspace. It reports a miss, so its command must run again.
    pub needs_exclusive: bool,
}

impl Region {
    #[inline(always)]
    pub(crate) fn find_live(&self, hash: u64, key: &[u8], now: UnixMs) -> Option<LiveItem> {
        let (place, (at, chunk, parts)) = self.items.find_chunk(hash, key)?;
        let heap = &self.items.heap;
        let (deadline, last_access) =
            (parts.deadline(chunk, heap.window).map(held::seen), heap.uses.last_access(chunk));
        let is_hidden =
            is_expired(deadline, now) || (parts.is_collection() || heap.may_hide(parts)) && heap.is_expired(at, now);
        let live = LiveItem { found: Found { place, at }, parts, deadline, last_access };
        (!is_hidden || planted(Bug::ExpiredIsVisible)).then_some(live)
    }

    /// Makes the item at `at`, which was last used at `before`, the most recently used one.
    #[inline(always)]
    pub(crate) fn count_hit(&mut self, hash: u64, at: Ref, before: Tick, tick: Tick) {
        self.lookups.hits += 1;
        if !self.items.ignores_reads && !planted(Bug::ReadDoesNotTouch) {
            let tick = self.use_at(Some(tick));
            self.items.recency.read(hash, before);
            self.items.touch(at, tick);
        }
    }

    #[inline(always)]
    pub(crate) fn uncompressed(&self, live: LiveItem, now: UnixMs) -> Option<ItemRef<'_>> {
        let (LiveItem { found: Found { at, .. }, parts, deadline, last_access }, heap) = (live, &self.items.heap);
        if parts.is_plain() {
            let value = ValueRef::String(parts.value(heap.arena.chunk(at)));
            return Some(ItemRef { value, deadline, last_access, is_lendable: false });
        }
        let is_lendable = !parts.is_collection() && heap.is_lendable(at);
        Some(ItemRef { value: heap.item_at(at, now).plain()?, deadline, last_access, is_lendable })
    }

    /// Returns the previous access of the item, unless the read was a miss.
    #[inline(always)]
    fn apply_read(&mut self, read: &PendingRead, tick: Tick) -> Option<Tick> {
        self.lookups.reads += 1;
        let at = read.at?;
        let before = self.items.heap.last_access(at);
        self.count_hit(read.hash, at, before, tick);
        Some(before)
    }
}

impl Keyspace {
    /// Queues one step for a key of this slot and hash.
    #[inline(always)]
    pub fn prefetch(&self, step: PrefetchStep, (slot, hash): (Slot, u64), queue: &mut PrefetchQueue) {
        self.of_located(slot, hash).items.prefetch(step, hash, queue);
    }

    /// Prefetches the items of keys with these slots and hashes.
    #[inline]
    pub fn prefetch_items(&self, keys: impl Iterator<Item = (Slot, u64)> + Clone) {
        PrefetchStep::up_to_items(
            #[inline(always)]
            |step, queue| {
                for key in keys.clone() {
                    self.prefetch(step, key, queue);
                }
            },
        );
    }

    /// Prefetches the given members, or fields, of a large collection. It follows [`PrefetchStep::Value`].
    pub fn prefetch_members<'a>(&self, slot: Slot, hash: u64, members: impl Iterator<Item = &'a [u8]> + Clone) {
        self.of_located(slot, hash).items.prefetch_members(hash, members);
    }

    /// [`Keyspace::get_hashed`] for a reader that shares the keyspace. The item's `last_access` lacks pending reads.
    #[inline]
    pub fn get_shared(
        &self,
        hash: u64,
        key: &[u8],
        now: UnixMs,
        touch: Option<Tick>,
        lookups: &mut SharedLookups,
    ) -> Option<ItemRef<'_>> {
        let place = self.place_of_hashed(hash, key);
        let live = self.region(place).find_live(hash, key, now);
        if live.is_some_and(|live| live.parts.is_compressed()) {
            lookups.needs_exclusive = true;
            return None;
        }
        if let Some(tick) = touch {
            lookups.reads.push(PendingRead { hash, tick, at: live.map(|live| live.found.at), region: place as u16 });
        }
        self.region(place).uncompressed(live?, now)
    }

    /// Records reads, in a follower's access log too if `is_recording`. The keyspace must not have changed since they
    /// were made.
    pub fn apply_reads(&mut self, reads: &[PendingRead], is_recording: bool) {
        for read in reads {
            let place = usize::from(read.region);
            if self.tap.samples(read.hash) {
                self.tap.send(Event::Read(ms_of(read.tick)), read.hash, self.region(place), read.at);
            }
            let region = if self.others.is_empty() { &mut self.own } else { self.change_at(place) };
            if !is_recording {
                region.apply_read(read, read.tick);
                continue;
            }
            let tick = read.tick.max(region.tick + 1);
            let region = if place == 0 { &mut self.own } else { &mut self.others[place - 1] };
            let apply = |region: &mut Region| region.apply_read(read, tick).map(|before| (before, ()));
            self.access_log.read(region, read.region, read.hash, tick, apply);
        }
    }

    /// Renews the recency of an item that a write has looked up, unless the policy counts uses, or only changes.
    pub fn renew(&mut self, hash: u64, key: &[u8], touch: Option<Tick>) {
        let region = self.of_hashed_mut(hash, key);
        if touch.is_some()
            && !(region.items.ignores_reads || region.items.heap.uses.tracking().counts())
            && let Some(found) = region.items.find(hash, key)
        {
            let tick = region.use_at(touch);
            region.items.set_last_access(found.at, tick);
        }
    }
}
