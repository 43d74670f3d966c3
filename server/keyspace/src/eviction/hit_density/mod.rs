//! The policy `allkeys-auto`: evicts the item of a sample that promises the fewest hits per byte.
//!
//! The promise is learned from the traffic (`model`), so the policy acts like LRU where recency predicts hits, and like
//! LFU where frequency does. A key that returns soon after its removal gets its use count back.

mod model;
#[cfg(test)]
mod tests;

pub(crate) use model::HitModel;

use super::byte_sampler::ByteSampler;
use super::frequency::SAMPLES;
use crate::memory::prefetch::prefetch;
use crate::storage::arena::Ref;
use crate::storage::items::Items;
use crate::storage::table::Table;
use larder_base::clock::Tick;
use smallvec::SmallVec;

/// Ages are in units of this many ticks, the resolution of the access time.
const AGE_TICKS: Tick = 256;
/// One item is sampled for the exposure after this many requests, and after more in a large region.
const CENSUS_PERIODS: (usize, usize) = (4, 32);
/// The model is updated after half as many requests as there are items, and at least this many.
const UPDATE_PERIOD_MIN: usize = 500;
/// The lower bits of an entry of the history have the use count, and the others a fingerprint of the key.
pub(crate) const HISTORY_USES_MAX: u16 = 0xf;

#[derive(Default)]
pub(crate) struct DensityPolicy {
    model: HitModel,
    sampler: ByteSampler,
    /// The use counts of removed keys, by hash. A later key overwrites an earlier one.
    history: Vec<u16>,
    requests_since_census: usize,
    requests_since_update: usize,
}

impl DensityPolicy {
    pub fn bytes(&self) -> usize {
        size_of::<Self>() + self.history.capacity() * size_of::<u16>()
    }

    /// The entry of the history for a key, and the key's fingerprint.
    fn history_entry(&mut self, hash: u64) -> Option<(&mut u16, u16)> {
        let index = ((u128::from(hash) * self.history.len() as u128) >> 64) as usize;
        Some((self.history.get_mut(index)?, hash as u16 & !HISTORY_USES_MAX))
    }
}

impl Items {
    fn density(&mut self) -> &mut DensityPolicy {
        self.density.get_or_insert_default()
    }

    fn uses_and_age(&self, at: Ref, now: Tick) -> (u16, u64) {
        let (chunk, uses) = (self.heap.arena.chunk(at), &self.heap.uses);
        (uses.count(chunk), now.saturating_sub(uses.last_access(chunk)) / AGE_TICKS)
    }

    pub(crate) fn learn_from_hit(&mut self, uses: u16, idle: Tick, now: Tick) {
        self.density().model.add_hit(uses, idle / AGE_TICKS);
        self.count_request(now);
    }

    /// Returns the use count of the new item.
    pub(crate) fn learn_from_insert(&mut self, hash: u64, now: Tick) -> u16 {
        self.count_request(now);
        match self.density().history_entry(hash) {
            Some((entry, fingerprint)) if *entry & !HISTORY_USES_MAX == fingerprint => (*entry & HISTORY_USES_MAX) + 1,
            _ => 1,
        }
    }

    fn count_request(&mut self, now: Tick) {
        let count = self.table.len();
        let policy = self.density();
        policy.requests_since_census += 1;
        if policy.requests_since_census < (count / 1024).clamp(CENSUS_PERIODS.0, CENSUS_PERIODS.1) {
            return;
        }
        let (requests, random) = (std::mem::take(&mut policy.requests_since_census), self.next_random());
        let sampled = self.table.sample(random).map(|at| self.uses_and_age(at, now));
        let policy = self.density();
        if let Some((uses, age)) = sampled {
            policy.model.add_exposure(uses, age, (requests * count) as f32);
        }
        policy.requests_since_update += requests;
        if policy.requests_since_update >= (count / 2).max(UPDATE_PERIOD_MIN) {
            policy.requests_since_update = 0;
            policy.model.update();
        }
    }

    /// Adds an item that is about to be removed to the history.
    pub(crate) fn remember_uses(&mut self, hash: u64, at: Ref) {
        // About 4 bytes an item. For small items, the memory would bring more hits as cache.
        let wanted = (2 * self.table.len()).min(self.content_bytes() / 128);
        let uses = self.heap.uses.count(self.heap.arena.chunk(at));
        let policy = self.density();
        if !(wanted / 2..=wanted + wanted / 3).contains(&policy.history.len()) {
            policy.history = vec![0; wanted];
        }
        if let Some((entry, fingerprint)) = policy.history_entry(hash) {
            *entry = fingerprint | uses.min(HISTORY_USES_MAX);
        }
    }

    /// The next victim that is not in `offered`.
    pub(crate) fn least_dense(&mut self, now: Tick, offered: &[Ref]) -> Option<Ref> {
        if self.table.len() <= offered.len() {
            return None;
        }
        let mut policy = self.density.take().unwrap_or_default();
        let mut sample = SmallVec::<Ref, SAMPLES>::new();
        for _ in 1..self.direct_draws(SAMPLES) {
            let random = self.next_random();
            sample.extend(policy.sampler.draw(&self.heap, random));
        }
        // One huge item might be all that is drawn by size, however hot it is.
        let random = self.next_random();
        sample.extend(self.table.sample(random));
        sample.iter().for_each(|at| prefetch(&self.heap.arena.chunk(*at)[..8]));
        self.keep_evictable(&mut sample, SAMPLES, offered);
        let mut worst = (-1.0, None);
        for at in sample {
            let (uses, age) = self.uses_and_age(at, now);
            let score = policy.model.eviction_score(uses, age, self.heap.item_bytes(at) + Table::ITEM_BYTES);
            if score > worst.0 && !offered.contains(&at) {
                worst = (score, Some(at));
            }
        }
        self.density = Some(policy);
        worst.1.or_else(|| self.first_evictable(1, offered).pop())
    }
}
