//! The access log: reads at a follower, which its leader needs for eviction. Also the checks that tell a follower
//! which items to leave to the leader.

use super::recency::AccessTracking;
use larder_base::clock::{TICKS_PER_MS, Tick, UnixMs};
use larder_base::ids::DatabaseNo;

/// The most accesses that wait to be reported. Further ones are dropped.
const ACCESSES_MAX: usize = 1 << 16;
/// Without an eviction order, access times only show in OBJECT IDLETIME. An item is then reported once a second, or
/// once a minute while this many accesses wait.
const BUSY_ACCESSES: usize = 256;
const SECOND: Tick = 1000 * TICKS_PER_MS;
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
    pub is_hit: bool,
}

#[derive(Default)]
pub(crate) struct AccessLog {
    pub is_recording: bool,
    pub(super) accesses: Vec<Access>,
}

impl AccessLog {
    /// Records a read of an item whose previous access was at `before`.
    #[inline]
    pub fn note(&mut self, access: Access, before: Tick, tracking: AccessTracking) {
        let crosses = |unit: Tick| access.tick / unit != before / unit;
        let is_news = tracking != AccessTracking::Nothing
            || if self.accesses.len() < BUSY_ACCESSES { crosses(SECOND) } else { crosses(60 * SECOND) };
        if is_news && self.accesses.len() < ACCESSES_MAX {
            self.accesses.push(access);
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
            followers.iter_mut().for_each(|follower| leader.apply_accesses(follower.take_accesses()));
            prop_assert_eq!(eviction_order(leader), eviction_order(&mut model));
        }
    }
}
