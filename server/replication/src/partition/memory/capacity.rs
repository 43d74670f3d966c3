//! Decides, before anything is evicted for a large value, whether eviction could make room for it.

use super::account::Room;
use super::budget::MemoryBudget;
use super::peers::Peer;
use crate::partition::Partition;
use std::sync::Arc;

/// The size of the sample from which the unevictable part of a node's data is estimated.
const DRAWS: usize = 4096;
/// That estimate is taken to be too high by 1/32 of the data, which is four standard deviations. So a value below this
/// size always gets its evictions.
const ERROR_DIVISOR: usize = 32;
/// A value must leave this many reserves free. With less than one, it would be the next victim.
const RESERVES: usize = 2;

/// The part of a replica's memory that stays whatever is evicted. None of it is certain to while the replica is busy,
/// or locked for a flush.
fn kept_bytes(partition: &Partition, draws: usize) -> usize {
    let state = partition.enter().filter(|state| !state.keyspace.transactions().is_exclusive());
    state.map_or(0, |state| state.keyspace.memory_bytes().saturating_sub(state.keyspace.evictable_bytes(draws)))
}

/// Whether this node and `followers` could all keep `bytes` more. The caller must hold no partition's lock.
pub(in crate::partition) fn could_keep(
    budget: &MemoryBudget,
    followers: &[Arc<Peer>],
    bytes: usize,
    now_ns: u64,
) -> bool {
    // Compression may yet shrink what cannot be evicted, so the replicas of a node that compresses are not `measured`.
    let fits = |room: Room, data_bytes: usize, measured: &dyn Fn(&Partition) -> bool| {
        let (wanted, error) = (bytes + RESERVES * room.reserve, data_bytes / ERROR_DIVISOR);
        if room.fits(wanted) || bytes < error {
            return true;
        }
        let replicas = || budget.partitions.iter().filter(|partition| measured(partition));
        let own_bytes: usize = replicas().map(|partition| partition.memory_bytes()).sum();
        let draws = |partition: &Partition| (DRAWS * partition.memory_bytes()).div_ceil(own_bytes.max(1)).min(DRAWS);
        let kept: usize = replicas().map(|partition| kept_bytes(partition, draws(partition))).sum();
        // All that a follower has saved by compression may be of these items.
        let kept = kept.saturating_sub(own_bytes.saturating_sub(data_bytes) + error);
        Room { free: room.free.saturating_add_unsigned(data_bytes.saturating_sub(kept)), ..room }.fits(wanted)
    };
    let fits_here = |room: Room| {
        // A reservation gives way to a write.
        let lowered = budget.limit_bytes().saturating_sub(budget.allowed_bytes());
        let room = Room { free: room.free.saturating_add_unsigned(lowered), ..room };
        fits(room, budget.account().data, &|_| !budget.awaits_compression())
    };
    let fits_peer = |peer: &Arc<Peer>| {
        let data_bytes = peer.data_bytes(&budget.partitions, now_ns).max(0) as usize;
        let measured = |partition: &Partition| peer.holds(partition.id()) && !peer.is_compressing(now_ns);
        fits(peer.room(budget, now_ns), data_bytes, &measured)
    };
    // Without eviction, a value only has to fit.
    !budget.may_be_freed() || budget.room().is_none_or(fits_here) && followers.iter().all(fits_peer)
}
