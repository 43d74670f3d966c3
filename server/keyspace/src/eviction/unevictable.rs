//! Estimates the memory that no eviction can free.

use super::byte_sampler::ByteSampler;
use crate::EvictionPolicy;
use crate::storage::arena::Ref;
use crate::storage::items::Items;
use crate::storage::overflow::OverflowValue;
use larder_base::random::mix;

/// The size of the sample for a whole keyspace. Each database gets a part in proportion to its memory.
pub(super) const DRAWS: usize = 256;

pub(super) fn bytes_without_ttl(items: &Items, draws: usize) -> usize {
    if items.deadlines.len() == items.table.len() {
        return 0;
    }
    if items.deadlines.len() == 0 {
        return items.bytes();
    }
    items.bytes() - bytes_where(items, draws, |at| items.heap.deadline(at).is_some())
}

/// The memory of the items that [`CacheLru`](crate::EvictionPolicy::CacheLru) spares, or would spare.
pub(super) fn spared_bytes(items: &Items, draws: usize) -> usize {
    if items.table.len() == 0 { 0 } else { bytes_where(items, draws, |at| items.heap.is_spared(at)) }
}

/// The memory that `policy` does not evict, also because of protection. A sample would miss a large overflow value
/// among many small ones, so those are summed.
pub(super) fn kept_bytes(items: &Items, policy: EvictionPolicy, draws: usize) -> usize {
    let heap = &items.heap;
    if policy == EvictionPolicy::NoEviction {
        return items.bytes();
    }
    if !policy.is_volatile() && heap.protection.is_empty() {
        return 0;
    }
    let is_kept = |at| policy.is_volatile() && heap.deadline(at).is_none() || heap.is_protected(at);
    let overflows = (0..heap.overflows.len() as u32).map(|name| heap.overflows.get(name));
    let in_overflows: usize = overflows.filter(|value| is_kept(value.owner)).map(OverflowValue::bytes).sum();
    in_overflows + bytes_where(items, draws, |at| heap.overflow(at).is_none() && is_kept(at))
}

fn bytes_where(items: &Items, draws: usize, is_meant: impl Fn(Ref) -> bool) -> usize {
    let mut sampler = ByteSampler::default();
    let sample = (1..=draws as u64).filter_map(|draw| sampler.draw(&items.heap, mix(draw)));
    items.bytes() * sample.filter(|at| is_meant(*at)).count() / draws.max(1)
}

#[cfg(test)]
mod tests {
    use crate::EvictionPolicy;
    use crate::Keyspace;
    use crate::{Deadline, HashSeed};

    /// The unevictable share in percent, with so many items of so many bytes without a TTL and with one.
    fn percent(policy: EvictionPolicy, without_ttl: (usize, usize), with_ttl: (usize, usize)) -> usize {
        let mut keyspace = Keyspace::new(HashSeed([7; 16]));
        keyspace.set_policy(policy);
        for (name, (count, length), deadline) in [("a", without_ttl, Deadline::Clear), ("b", with_ttl, Deadline::At(9))]
        {
            for number in 0..count {
                keyspace.set_string(format!("{name}{number}").as_bytes(), &vec![b'x'; length], deadline, None);
            }
        }
        100 * keyspace.unevictable_bytes() / keyspace.memory_bytes()
    }

    #[test]
    fn the_policy_decides_what_cannot_be_evicted() {
        let some = (5_000, 200);
        assert_eq!(percent(EvictionPolicy::AllKeysLru, some, some), 0);
        assert!(percent(EvictionPolicy::NoEviction, some, some) >= 98);
        assert_eq!(percent(EvictionPolicy::VolatileLru, (0, 0), some), 0);
        assert!(percent(EvictionPolicy::VolatileLru, some, (0, 0)) >= 98);
    }

    #[test]
    fn items_count_by_their_size() {
        let (large, small) = ((30, 100_000), (5_000, 180));
        for (without_ttl, with_ttl, expected) in [(small, small, 50), (large, small, 75), (small, large, 25)] {
            let estimate = percent(EvictionPolicy::VolatileLru, without_ttl, with_ttl);
            assert!(estimate.abs_diff(expected) <= 8, "{estimate} % of {without_ttl:?} and {with_ttl:?}");
        }
    }

    #[test]
    fn one_large_value_among_many_that_stay_counts_as_evictable() {
        let mut keyspace = Keyspace::new(HashSeed([7; 16]));
        keyspace.set_policy(EvictionPolicy::VolatileLru);
        for (number, length) in [20_000, 500].repeat(200).into_iter().enumerate() {
            keyspace.set_string(&number.to_le_bytes(), &vec![b'x'; length], Deadline::Clear, None);
        }
        keyspace.set_string(b"report", &vec![b'x'; 4 << 20], Deadline::At(9), None);
        let bytes = keyspace.evictable_bytes(4096);
        assert!((4_100_000..4_400_000).contains(&bytes), "{bytes}");
    }
}
