//! The access log: reads at a follower, which its leader needs for eviction. Also the checks that tell a follower
//! which items to leave to the leader.

use super::deferred_reads::Deferral;
use super::recency::AccessTracking;
use crate::miss_ratio::Lookups;
use crate::store::Region;
use larder_base::clock::{TICKS_PER_MS, Tick, UnixMs};
use larder_base::ids::DatabaseNo;

/// The most accesses that wait to be reported. Further ones are dropped.
const ACCESSES_MAX: usize = 1 << 16;
/// Without an eviction order, access times only show in OBJECT IDLETIME. An item is then reported once a second, or
/// once a minute while this many accesses wait.
const BUSY_ACCESSES: usize = 256;
pub(super) const SECOND: Tick = 1000 * TICKS_PER_MS;
/// The number of accesses whose items are prefetched together.
pub(super) const GROUP: usize = 32;

/// One read of an item.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Access {
    /// The hash of the key, which is the same on all replicas.
    pub hash: u64,
    pub tick: Tick,
    pub database: DatabaseNo,
    pub region: u16,
    pub kind: AccessKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AccessKind {
    Miss = 0,
    Hit = 1,
    /// The last access of an item, from a sweep. It does not count as a read.
    Deferred = 2,
}

/// What a follower tells its leader about its reads.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct AccessReport {
    pub accesses: Vec<Access>,
    /// The reads that are not among the accesses: deferred ones, and those that leave the LRU order as it is.
    pub unlogged: Lookups,
}

#[derive(Default)]
pub(crate) struct AccessLog {
    pub is_recording: bool,
    pub(super) report: Box<AccessReport>,
    pub(super) deferral: Box<Deferral>,
}

impl AccessLog {
    /// Logs, defers or only counts a read in the region with the number `place`. `look_up` makes the read, and returns
    /// the item with its previous access.
    #[inline]
    pub fn read<'a, T>(
        &mut self,
        region: &'a mut Region,
        place: u16,
        hash: u64,
        tick: Tick,
        look_up: impl FnOnce(&'a mut Region) -> Option<(Tick, T)>,
    ) -> Option<T> {
        let (database, tracking) = (region.database, region.items.heap.uses.tracking());
        let ignores_reads = region.items.ignores_reads;
        // The leader's horizon says nothing about a database with its own quota.
        let young_since = self.deferral.young_since.filter(|_| !region.policies.is_own(database));
        if let Some(young_since) = young_since {
            region.items.recency.deferred_reads.get_or_insert_default().expect(tick, young_since);
        }
        let (before, item) = look_up(region).unzip();
        self.deferral.hits += u64::from(item.is_some());
        if tracking == AccessTracking::Order
            && self.deferral.tap_threshold.is_some_and(|threshold| hash as u32 >= threshold)
            && before.is_none_or(|before| ignores_reads || young_since.is_some_and(|young| before >= young))
        {
            self.report.unlogged.reads += 1;
            self.report.unlogged.hits += u64::from(item.is_some());
        } else {
            // The leader's shadow caches need the misses, too.
            let kind = if item.is_some() { AccessKind::Hit } else { AccessKind::Miss };
            self.note(Access { hash, tick, database, region: place, kind }, before.unwrap_or(tick), tracking);
        }
        item
    }

    /// Records a read of an item whose previous access was at `before`.
    #[inline]
    fn note(&mut self, access: Access, before: Tick, tracking: AccessTracking) {
        let accesses = &mut self.report.accesses;
        let crosses = |unit: Tick| access.tick / unit != before / unit;
        let is_news = tracking != AccessTracking::Nothing
            || if accesses.len() < BUSY_ACCESSES { crosses(SECOND) } else { crosses(60 * SECOND) };
        if is_news && accesses.len() < ACCESSES_MAX {
            accesses.push(access);
        }
    }
}

/// The items that the leader may soon remove.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Horizon {
    /// Those with a deadline up to this time, on the item or on a field.
    pub expiry: UnixMs,
    /// Those last accessed before this tick.
    pub eviction: Tick,
}

#[cfg(test)]
mod tests {
    use crate::Keyspace;
    use crate::{Deadline, EvictionGroup, EvictionPolicy, HashSeed};
    use proptest::prelude::*;

    fn replica() -> Keyspace {
        let mut keyspace = Keyspace::new(HashSeed::default());
        keyspace.set_policy(EvictionPolicy::AllKeysLru);
        (0..20).for_each(|key| keyspace.set_string(&[key], b"v", Deadline::Clear, Some(u64::from(key) + 1)));
        keyspace
    }

    fn eviction_order(keyspace: &mut Keyspace) -> Vec<u8> {
        let mut order = Vec::new();
        keyspace.victims_of(EvictionGroup::Under(EvictionPolicy::AllKeysLru), &mut |victim| {
            order.push(victim.key[0]);
            true
        });
        order
    }

    proptest! {
        #[test]
        fn reported_reads_give_the_order_of_one_server(reads in prop::collection::vec((0..25u8, 0..3usize), 0..100)) {
            let (mut model, mut replicas) = (replica(), [replica(), replica(), replica()]);
            for (tick, (key, at)) in (100..).zip(reads) {
                replicas[at].record_accesses(at > 0);
                replicas[at].get(&[key], 0, Some(tick));
                model.get(&[key], 0, Some(tick));
            }
            let [leader, followers @ ..] = &mut replicas;
            followers.iter_mut().for_each(|follower| leader.apply_accesses(follower.take_accesses().accesses));
            prop_assert_eq!(eviction_order(leader), eviction_order(&mut model));
        }
    }
}
