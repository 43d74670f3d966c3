//! Selects eviction victims, and reports reads to followers so that their LRU order matches the leader's.

use super::access_log::{Access, AccessKind, AccessReport, GROUP, Horizon};
use super::deferred_reads::Sweeper;
use super::frequency::{self, SAMPLES};
use super::merged_order::victims_in_order;
use super::recency::AccessTracking;
use super::unevictable::{DRAWS, bytes_without_ttl, kept_bytes, spared_bytes};
use crate::collections::CollectionKind;
use crate::miss_ratio::shadow::ShadowCaches;
use crate::miss_ratio::{Event, Lookups, Tap};
use crate::snapshot::reader::Change;
use crate::storage::arena::Ref;
use crate::storage::heap::Heap;
use crate::storage::items::Items;
use crate::storage::order::Walk;
use crate::storage::table::Found;
use crate::store::{Region, victim};
use crate::{EvictionGroup, EvictionOrder, EvictionPolicy, Keyspace, PrefetchStep, Victim};
use larder_base::clock::{Tick, UnixMs, ms_of};
use larder_base::ids::DatabaseNo;
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::sync::Arc;

impl Keyspace {
    /// Offers victims from all databases of an eviction group to `take`, in the order of its policy, until `take`
    /// returns false or none is left. Locked keys are not offered.
    pub fn victims_of(&mut self, group: EvictionGroup, take: &mut dyn FnMut(Victim<'_>) -> bool) {
        if self.transactions.has_locks() {
            return self.unlocked_victims(take, |keyspace, take| keyspace.victims_of(group, take));
        }
        if self.others.is_empty() {
            return self.own.victims_of(group, take);
        }
        match self.policies().of_group(group).order() {
            None => {}
            Some(EvictionOrder::Recency | EvictionOrder::Deadline) => victims_in_order(self.all_mut(), group, take),
            Some(_) => self.victims_of_samples(group, take),
        }
    }

    /// Whether an eviction group would have a victim if no key were locked.
    pub fn has_victims_once_unlocked(&mut self, group: EvictionGroup) -> bool {
        let (transactions, mut has_victims) = (std::mem::take(&mut self.transactions), false);
        self.victims_of(group, &mut |_| {
            has_victims = true;
            false
        });
        self.transactions = transactions;
        has_victims
    }

    /// Keys are distributed over the regions by slot, so a sample of one region is as good as a sample of all.
    pub(super) fn victims_of_samples(&mut self, group: EvictionGroup, take: &mut dyn FnMut(Victim<'_>) -> bool) {
        let tick = self.region(self.latest).tick;
        let mut go_on = true;
        let mut left: Vec<usize> = self.all().map(|region| region.evictable_estimate(group)).collect();
        while go_on && left.iter().any(|len| *len > 0) {
            let mut chosen = self.own.random_below(left.iter().sum());
            let place = left.iter().position(|len| {
                let here = chosen < *len;
                chosen = chosen.saturating_sub(*len);
                here
            });
            let place = place.expect("it is below the sum");
            let region = self.region_mut(place);
            region.tick = region.tick.max(tick);
            // Stay in this region until it is exhausted, because a region only avoids duplicate victims within one
            // call.
            region.victims_of(group, &mut |victim| {
                go_on = take(victim);
                go_on
            });
            left[place] = 0;
        }
    }

    /// Samples the items of an eviction group, and returns about how many are evictable; 0 only if none is. Sampling
    /// policies weigh databases and regions by the latest estimate.
    pub fn estimate_evictable(&mut self, group: EvictionGroup) -> usize {
        for region in self.all_mut() {
            let databases =
                region.all_items().map(|(database, _)| database).filter(|it| region.policies.has(group, *it));
            for database in SmallVec::<_, 16>::from_iter(databases) {
                region.with_items(database, Items::sample_protection);
            }
        }
        self.all().map(|region| region.evictable_estimate(group)).sum()
    }

    /// Whether any pattern or blessing is in force, or a policy that spares keys.
    pub fn has_protection(&self) -> bool {
        self.all().flat_map(Region::all_items).any(|(_, items)| !items.heap.protection.is_empty())
    }

    /// Returns a slice of the items that patterns no longer protect to the order of eviction. False if none was left.
    pub fn revisit_unprotected(&mut self) -> bool {
        let next = self.all().enumerate().find_map(|(place, region)| {
            region
                .active_items()
                .find(|(_, items)| items.recency.is_revisiting())
                .map(|(database, _)| (place, database))
        });
        let Some((place, database)) = next else { return false };
        self.region_mut(place).with_items(database, |items| items.recency.revisit(&mut items.heap)).is_some()
    }

    /// Whether the item at `key`, expired or not, is blessed.
    pub fn is_blessed(&self, key: &[u8]) -> bool {
        crate::may_have_blessings() && self.of(key).items.heap.protection.is_blessed(|| self.hash(key))
    }

    /// Whether a key is blessed, or matches `maxmemory-protect`.
    pub fn is_protected(&self, key: &[u8]) -> bool {
        let protection = &self.of(key).items.heap.protection;
        protection.has_rules() && protection.covers(key, || self.hash(key))
    }

    /// Whether [`EvictionPolicy::CacheLru`] would spare the item at `key`, expired or not.
    pub fn is_spared(&self, key: &[u8]) -> bool {
        let items = &self.of(key).items;
        items.find(self.hash(key), key).is_some_and(|Found { at, .. }| items.heap.is_spared(at))
    }

    /// The deadline and the kind of the item at `key`, expired or not. Unlike its protection, all replicas agree on
    /// them.
    pub fn deadline_and_kind(&self, key: &[u8]) -> Option<(Option<UnixMs>, Option<CollectionKind>)> {
        let items = &self.of(key).items;
        items.find(self.hash(key), key).map(|Found { at, .. }| (items.heap.deadline(at), items.heap.kind(at)))
    }

    /// Sets or clears the blessing of the item at `key`, if there is one, and returns whether that has changed it. The
    /// caller records the notification.
    pub fn set_blessed(&mut self, key: &[u8], is_blessed: bool) -> bool {
        if self.is_blessed(key) == is_blessed {
            return false;
        }
        let (hash, region) = (self.hash(key), self.of_mut(key));
        // An earlier flush of strings has to spare the item also once it is no longer blessed.
        region.before_write(hash, key);
        let Some(Found { at, .. }) = region.items.find(hash, key) else { return false };
        region.signal_change(hash, key);
        region.save_pre_image(hash, at, Change::InPlace);
        region.change_blessing(hash, at, is_blessed);
        true
    }

    /// [`Keyspace::victims_of`] where all databases have the same policy.
    #[cfg(any(test, feature = "testing"))]
    pub fn victims(&mut self, take: &mut dyn FnMut(Victim<'_>) -> bool) {
        self.victims_of(EvictionGroup::Under(self.policies().common), take);
    }

    /// Removes the victims that [`Keyspace::victims_of`] offers, until `take` returns false; that one stays. Returns
    /// how many were removed.
    pub fn remove_victims(&mut self, group: EvictionGroup, take: &mut dyn FnMut(Victim<'_>) -> bool) -> usize {
        if self.others.is_empty() && !self.transactions.has_locks() {
            return self.own.remove_victims(group, take);
        }
        let mut keys: Vec<(DatabaseNo, Vec<u8>)> = Vec::new();
        self.victims_of(group, &mut |victim| {
            let key = (victim.database, victim.key.to_vec());
            let taken = take(victim);
            keys.extend(taken.then_some(key));
            taken
        });
        for (database, key) in &keys {
            self.select(*database);
            self.remove(key);
        }
        keys.len()
    }

    /// Follower: applies the leader's report that keys were read at these ticks, except to items that were used later.
    pub fn touch(&mut self, database: DatabaseNo, reads: &[(&[u8], Tick)]) {
        self.select(database);
        for group in reads.chunks(GROUP) {
            let located: SmallVec<_, GROUP> = group.iter().map(|(key, _)| self.locate(key)).collect();
            self.prefetch_items(located.iter().copied());
            for ((key, tick), (_, hash)) in group.iter().zip(located) {
                self.of_mut(key).touch(hash, key, *tick);
            }
        }
    }

    /// Assumes that the followers know the present order of recency; [`Keyspace::unreported_reads`] reports reads from
    /// now on.
    pub fn assume_followers_current(&mut self) {
        self.all_mut().for_each(Region::assume_followers_current);
    }

    /// Leader: passes the items that were read since the last report, with their last access, to `take`. Followers
    /// apply the report with [`Keyspace::touch`]. They learn of writes by applying them; reads soon after a write are
    /// not reported. Stops when `take` returns false, and resumes with that item on the next call. Reads are only
    /// tracked after the first call. If more than a few tens of thousands of items are read between two calls, the rest
    /// are never reported.
    pub fn unreported_reads(&mut self, mut take: impl FnMut(DatabaseNo, &[u8], Tick) -> bool) {
        // Rounds begin together, so that the first databases cannot starve the others.
        if self.all().flat_map(Region::active_items).all(|(_, items)| items.recency.round().is_empty()) {
            let begin = |region: &mut Region| region.items.recency.begin_round(&region.items.heap.uses);
            self.all_mut().for_each(|region| match region.items.recency.unreported {
                Some(_) => region.each_active_database(begin),
                None => region.each_database(begin),
            });
        }
        self.all_mut().for_each(|region| region.unreported_reads(&mut take));
    }

    /// Stops noting reads for followers.
    pub fn forget_unreported_reads(&mut self) {
        self.all_mut().for_each(|region| region.each_database(|region| region.items.recency.unreported = None));
    }

    /// Leader: decides which reports are held back, and releases those that are due. Items last used before
    /// `cold_before` are next to be evicted; that tick is 0 while memory is far from full.
    pub fn pace_read_reports(&mut self, now: Tick, cold_before: Tick) {
        let sharers = self.all().flat_map(Region::active_items).count();
        let pace = |region: &mut Region| {
            // The horizon says nothing about a database with its own quota, and other policies count each report.
            let may_hold =
                !region.policies.is_own(region.database) && region.items.heap.uses.tracking() == AccessTracking::Order;
            if let Some(reads) = &mut region.items.recency.unreported {
                reads.pace(now, if may_hold { cold_before } else { now }, sharers);
            }
        };
        self.all_mut().for_each(|region| region.each_active_database(pace));
    }

    /// Sets whether lookups that renew recency enter the access log.
    #[inline]
    pub fn record_accesses(&mut self, is_recording: bool) {
        self.access_log.is_recording = is_recording;
    }

    /// Whether the access log has more than counts.
    pub fn has_accesses(&self) -> bool {
        !self.access_log.report.accesses.is_empty()
    }

    /// Empties the access log.
    pub fn take_accesses(&mut self) -> AccessReport {
        std::mem::take(&mut *self.access_log.report)
    }

    /// Counts the reads that another replica has not logged.
    pub fn count_lookups(&mut self, Lookups { reads, hits }: Lookups) {
        let own = &mut self.own.lookups;
        *own = Lookups { reads: own.reads.saturating_add(reads), hits: own.hits.saturating_add(hits) };
    }

    /// Counts the reads of another replica as if they had happened here.
    pub fn apply_accesses(&mut self, accesses: impl IntoIterator<Item = Access>) {
        let regions = self.regions();
        let mut accesses = accesses.into_iter().filter(|access| access.region < regions).peekable();
        while accesses.peek().is_some() {
            let group: SmallVec<Access, GROUP> = accesses.by_ref().take(GROUP).collect();
            PrefetchStep::up_to_items(|step, queue| {
                group
                    .iter()
                    .for_each(|access| self.region(access.region.into()).items.prefetch(step, access.hash, queue));
            });
            group.iter().for_each(|access| self.apply_access(access));
        }
    }

    #[inline]
    fn apply_access(&mut self, &Access { hash, tick, database, region: place, kind }: &Access) {
        self.select(database);
        let region = self.region(place.into());
        let found = region.items.find_by_hash(hash).map(|Found { at, .. }| at);
        let is_read = kind != AccessKind::Deferred;
        if is_read && self.tap.samples(hash) {
            let is_late = kind == AccessKind::Miss && found.is_some();
            self.tap.send(if is_late { Event::LateMiss } else { Event::Read(ms_of(tick)) }, hash, region, found);
        }
        let Region { items, lookups, .. } = self.region_mut(place.into());
        lookups.reads += u64::from(is_read);
        lookups.hits += u64::from(kind == AccessKind::Hit);
        let Some(at) = found.filter(|_| kind != AccessKind::Miss && !items.ignores_reads) else { return };
        let before = items.heap.last_access(at);
        if is_read {
            items.recency.read(hash, before);
            items.touch(at, tick.max(before));
        } else if tick > before {
            items.recency.read(hash, before);
            items.set_last_access(at, tick);
        }
    }

    /// Leader: the miss-ratio tap needs every read of the keys for which the lower half of the hash is below this.
    pub fn tap_threshold(&self) -> u32 {
        self.tap.threshold
    }

    pub fn sweeper(&mut self) -> Sweeper<'_> {
        Sweeper(self)
    }

    /// Whether there is an item at `key` that is within the horizon.
    #[inline]
    pub fn is_within(&self, horizon: Horizon, hash: u64, key: &[u8]) -> bool {
        let items = &self.of_hashed(hash, key).items;
        let may_be = horizon.eviction > 0 || items.deadlines.len() > 0 || items.field_deadlines.len() > 0;
        may_be
            && items.find(hash, key).is_some_and(|Found { at, .. }| {
                let deadlines = [items.heap.deadline(at), items.heap.field_deadline(at)];
                deadlines.into_iter().flatten().any(|deadline| deadline <= horizon.expiry)
                    || items.heap.last_access(at) < horizon.eviction
            })
    }

    /// Whether any item or field of any database has a deadline up to `time`.
    pub fn has_deadline_by(&mut self, time: UnixMs) -> bool {
        self.all_mut().any(|region| !region.expired_keys(time, 1).is_empty())
    }

    /// The memory of the items that their database's policy does not evict. Unless that is all or none, it is
    /// estimated from a sample.
    pub fn unevictable_bytes(&self) -> usize {
        let (policies, total) = (self.policies(), self.memory_bytes().max(1));
        let databases = self.all().flat_map(|region| region.all_items());
        databases
            .map(|(database, items)| match policies.of(database) {
                EvictionPolicy::NoEviction => items.bytes(),
                EvictionPolicy::CacheLru => spared_bytes(items, (DRAWS * items.bytes()).div_ceil(total)),
                policy if policy.is_volatile() => bytes_without_ttl(items, (DRAWS * items.bytes()).div_ceil(total)),
                _ => 0,
            })
            .sum()
    }

    /// The memory that eviction could free. Values outside of chunks are all visited, and the others are estimated from
    /// `draws` of them.
    pub fn evictable_bytes(&self, draws: usize) -> usize {
        let (policies, total) = (self.policies(), self.memory_bytes().max(1));
        let kept = |(database, items): (DatabaseNo, &Items)| {
            kept_bytes(items, policies.of(database), (draws * items.bytes()).div_ceil(total))
        };
        total.saturating_sub(self.all().flat_map(Region::all_items).map(kept).sum())
    }

    /// An estimate of the memory that [`EvictionPolicy::CacheLru`] would spare if it were the common policy.
    pub fn spared_bytes(&self) -> usize {
        let (policies, total) = (self.policies(), self.memory_bytes().max(1));
        let databases = self.all().flat_map(Region::all_items).filter(|(database, _)| !policies.is_own(*database));
        databases.map(|(_, items)| spared_bytes(items, (DRAWS * items.bytes()).div_ceil(total))).sum()
    }

    /// Passes the counts of reads since the last call to the shadow caches, and connects to `caches` from now on.
    /// Returns the memory that the items would take without compression.
    pub fn feed_shadow_caches(&mut self, caches: Option<&Arc<Mutex<ShadowCaches>>>) -> usize {
        let before = self.tap.caches.take();
        for lookups in self.all_mut().map(|region| std::mem::take(&mut region.lookups)) {
            before.iter().for_each(|caches| caches.lock().count(lookups));
        }
        self.tap = Tap { threshold: caches.map_or(0, |caches| caches.lock().threshold()), caches: caches.cloned() };
        self.all().flat_map(Region::all_items).map(|(_, items)| items.bytes() + items.saved_bytes()).sum()
    }

    /// Reports a read that is about to happen, or a change that has.
    #[inline]
    pub(crate) fn trace(&self, event: Event, hash: u64, key: &[u8]) {
        if self.tap.samples(hash) {
            self.trace_sampled(event, hash, key);
        }
    }

    #[cold]
    fn trace_sampled(&self, event: Event, hash: u64, key: &[u8]) {
        let region = self.of(key);
        self.tap.send(event, hash, region, region.items.find(hash, key).map(|Found { at, .. }| at));
    }
}

impl Region {
    fn evictable_estimate(&self, group: EvictionGroup) -> usize {
        let wanted = self.all_items().filter(|(database, _)| self.policies.has(group, *database));
        wanted.map(|(_, items)| items.evictable_estimate()).sum()
    }

    /// Offers victims from all databases of an eviction group to `take`, in the order of its policy, until `take`
    /// returns false or none is left.
    pub fn victims_of(&mut self, group: EvictionGroup, take: &mut dyn FnMut(Victim<'_>) -> bool) {
        let policy = self.policies.of_group(group);
        let Some(order) = policy.order() else { return };
        if !self.others.is_empty() {
            self.victims_of_several(group, order, take);
            return;
        }
        let database = self.database;
        if !self.policies.has(group, database) {
            return;
        }
        if !matches!(order, EvictionOrder::Recency | EvictionOrder::Deadline) {
            let mut offered = SmallVec::<Ref, 64>::new();
            while let Some(at) = self.worst_of_a_sample(order, &offered) {
                offered.push(at);
                if !take(victim(database, &self.items.heap, at)) {
                    return;
                }
            }
            return;
        }
        self.items.walk(|heap, (_, at)| take(victim(database, heap, at)));
    }

    /// Removes the victims that [`Region::victims_of`] offers, until `take` returns false; that one stays. Returns how
    /// many were removed.
    pub fn remove_victims(&mut self, group: EvictionGroup, take: &mut dyn FnMut(Victim<'_>) -> bool) -> usize {
        let mut keys: Vec<(DatabaseNo, Vec<u8>)> = Vec::new();
        let mut note = |victim: Victim<'_>| {
            let key = (victim.database, victim.key.to_vec());
            let taken = take(victim);
            keys.extend(taken.then_some(key));
            taken
        };
        match self.policies.of_group(group).order() {
            Some(EvictionOrder::Recency | EvictionOrder::Deadline)
                if self.others.is_empty() && self.policies.has(group, self.database) =>
            {
                let database = self.database;
                let mut walk = Walk::default();
                while let Some(item) = self.items.next(&mut walk) {
                    if !note(victim(database, &self.items.heap, item.1)) {
                        // Those visited before are about to be removed, so only this one must be found again.
                        self.items.put_back(item);
                        break;
                    }
                }
            }
            _ => self.victims_of(group, &mut note),
        }
        for (database, key) in &keys {
            self.select(*database);
            self.remove(key);
        }
        keys.len()
    }

    /// Draws a sample without the items in `offered`, and returns the one to be evicted first. If there are few items,
    /// the sample is all of them.
    pub(crate) fn worst_of_a_sample(&mut self, order: EvictionOrder, offered: &[Ref]) -> Option<Ref> {
        if order == EvictionOrder::HitDensity {
            return self.items.least_dense(self.tick, offered);
        }
        let wanted = if order == EvictionOrder::Random { 1 } else { SAMPLES };
        let sample = self.items.uniform_sample(wanted, offered);
        let items = &self.items;
        let eviction_score = |at: Ref| {
            let Heap { arena, uses, .. } = &items.heap;
            let (last_access, count) = (uses.last_access(arena.chunk(at)), uses.count(arena.chunk(at)));
            let idle = self.tick.saturating_sub(last_access);
            match order {
                EvictionOrder::Frequency => items.lfu.eviction_score(count, idle),
                EvictionOrder::SizeAndFrequency => {
                    frequency::gdsf(count, idle, self.bytes_at(at) - items.heap.item(at).saved_bytes())
                }
                _ => 0.0,
            }
        };
        if order == EvictionOrder::Random && sample.len() > 1 {
            let chosen = self.items.random_below(sample.len());
            return Some(sample[chosen]);
        }
        sample.into_iter().max_by(|left, right| eviction_score(*left).total_cmp(&eviction_score(*right)))
    }

    /// Follower: applies the leader's report that `key` was read at `tick`, unless the item was used later.
    pub fn touch(&mut self, hash: u64, key: &[u8], tick: Tick) {
        if let Some(Found { at, .. }) = self.items.find(hash, key)
            && tick >= self.items.heap.last_access(at)
        {
            self.tick = self.tick.max(tick);
            self.items.touch(at, tick);
        }
    }

    /// Assumes that the followers know the present order of recency; [`Region::unreported_reads`] reports reads from
    /// now on.
    pub fn assume_followers_current(&mut self) {
        self.each_database(|keyspace| keyspace.items.recency.assume_followers_current(&keyspace.items.heap.uses));
    }

    /// Continues the rounds of [`Keyspace::unreported_reads`].
    fn unreported_reads(&mut self, mut take: impl FnMut(DatabaseNo, &[u8], Tick) -> bool) {
        self.each_active_database(|region| {
            while let Some(group) = region.items.recency.round().rchunks(GROUP).next() {
                PrefetchStep::up_to_items(|step, queue| {
                    group.iter().for_each(|hash| region.items.prefetch(step, *hash, queue))
                });
                let Items { heap, .. } = &region.items;
                let found = group.iter().rev().map(|hash| region.items.find_by_hash(*hash));
                let mut report = |Found { at, .. }| take(region.database, heap.key(at), heap.last_access(at));
                let taken = found.take_while(|found| found.is_none_or(&mut report)).count();
                let is_refused = taken < group.len();
                region.items.recency.unreported.iter_mut().for_each(|reads| reads.advance_round(taken));
                if is_refused {
                    break;
                }
            }
        });
    }
}
