//! Fragmentation: resident memory beyond the limit that no account explains (decision 0016). After the sizes of values
//! have changed, pages remain that hold a single old value, and only eviction empties them.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

/// Resident memory may exceed the limit by 1/64 of it before the excess counts.
const SLACK_DIVISOR: usize = 64;
/// The minimum slack, so that a small node does not evict because of noise.
const SLACK_BYTES_MIN: usize = 2 * 1024 * 1024;
/// The excess that counts changes by at most 1/64 of the limit per measurement, since freed memory returns to the
/// system only a moment later.
const STEP_DIVISOR: usize = 64;
/// Consecutive measurements that may show an excess before it counts. The allocator returns memory within four.
const TOO_LARGE_MAX: usize = 6;
/// The measurements that are skipped for a surplus that does not shrink, as under writes that outrun eviction.
const STALLED_MAX: usize = 25;
/// The measurements after a large search in which no excess counts: at least a second.
const SEARCH_MEASUREMENTS: usize = 100;
/// What searches may leave behind beyond the share. The fixed part of a container's headroom has room for it.
const SEARCH_RESIDUE_MAX: usize = 32 * 1024 * 1024;

/// What each further Raft group of a node leaves in the allocator's partly used pages, and all of them at most.
const GROUP_BYTES: usize = 1024 * 1024;
const GROUPS_BYTES_MAX: usize = 12 * GROUP_BYTES;

/// The resident memory that a node needs for its `replicas` beyond the first. It is working memory, so that a split
/// displaces no keys.
pub(super) fn bytes_of_groups(replicas: usize, share: usize) -> usize {
    (replicas.saturating_sub(1) * GROUP_BYTES).min(GROUPS_BYTES_MAX).min(share / 2)
}

#[derive(Default)]
pub(super) struct Fragmentation {
    bytes: AtomicUsize,
    /// How many measurements in a row found too much resident memory.
    too_large: AtomicUsize,
    /// The surplus at the last measurement, and how many in a row found it unchanged.
    surplus: AtomicUsize,
    stalled: AtomicUsize,
    /// How many more measurements may include the rows of a large search, which no account has.
    excused: AtomicUsize,
    /// The most working memory that searches have held. Its small blocks share pages with those that stay.
    search_peak: AtomicUsize,
    is_migrating: AtomicBool,
}

impl Fragmentation {
    #[inline]
    pub fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    pub fn note_search_memory(&self, bytes: usize) {
        self.search_peak.fetch_max(bytes, Relaxed);
    }

    pub fn note_large_search(&self) {
        self.excused.store(SEARCH_MEASUREMENTS, Relaxed);
    }

    pub fn set_migrating(&self, is_migrating: bool) {
        self.is_migrating.store(is_migrating, Relaxed);
    }

    /// The resident memory that is due to working memory, of which `held` bytes are counted. What searches have left
    /// behind belongs to that, and displaces no key.
    pub fn working_bytes(&self, held: usize, share: usize) -> usize {
        held.max((2 * self.search_peak.load(Relaxed)).min(share + SEARCH_RESIDUE_MAX))
    }

    /// Whether to skip a measurement, since a surplus is being evicted: resident memory then trails the data.
    pub fn awaits(&self, surplus: usize) -> bool {
        let stalled = if self.surplus.swap(surplus, Relaxed) == surplus { self.stalled.load(Relaxed) + 1 } else { 0 };
        self.stalled.store(stalled, Relaxed);
        surplus > 0 && stalled < STALLED_MAX
    }

    /// Takes a measurement, and counts at most `bytes_max` from now on. Returns true if freed memory should be
    /// returned to the system at once. `unused_share` is what is left of the share of working memory.
    pub fn record(&self, resident: usize, limit: usize, bytes_max: usize, unused_share: usize) -> bool {
        let (slack, step) = ((limit / SLACK_DIVISOR).max(SLACK_BYTES_MIN), limit / STEP_DIVISOR);
        // The buffers of a migration are in no account, and nor are the pages that its source has yet to give up.
        let passing = if self.is_migrating.load(Relaxed) { unused_share } else { 0 };
        // Hysteresis: nothing changes between the two bounds. Eviction frees a page only when it empties it, so
        // resident memory follows late and not in proportion.
        let (least, most) = (limit.saturating_add(slack / 2), limit.saturating_add(slack + passing));
        let is_excused = self.excused.try_update(Relaxed, Relaxed, |left| left.checked_sub(1)).is_ok();
        let too_large = if resident > most && !is_excused { self.too_large.load(Relaxed) + 1 } else { 0 };
        self.too_large.store(too_large, Relaxed);
        let bytes = match too_large > TOO_LARGE_MAX {
            true => self.bytes() + (resident - most).min(step),
            false => self.bytes().saturating_sub(least.saturating_sub(resident).min(step)),
        };
        self.bytes.store(bytes.min(bytes_max), Relaxed);
        resident > least
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_migration_may_use_the_share_of_working_memory() {
        let (fragmentation, limit) = (Fragmentation::default(), 256 << 20);
        let counted = |excess_mib: usize| {
            (0..50).for_each(|_| assert!(fragmentation.record(limit + (excess_mib << 20), limit, limit / 8, 32 << 20)));
            fragmentation.bytes() >> 20
        };
        fragmentation.set_migrating(true);
        assert_eq!(counted(30), 0);
        fragmentation.set_migrating(false);
        assert_eq!(counted(30), 32);
    }

    #[test]
    fn a_lasting_excess_counts_until_it_is_given_back() {
        let (fragmentation, limit) = (Fragmentation::default(), 256 << 20);
        let after = |times: usize, resident| {
            let results: Vec<_> = (0..times).map(|_| fragmentation.record(resident, limit, limit / 8, 0)).collect();
            (results.contains(&true), fragmentation.bytes())
        };
        assert_eq!(after(100, limit + limit / SLACK_DIVISOR), (true, 0), "that much is allowed");
        assert_eq!(after(TOO_LARGE_MAX, 2 * limit), (true, 0), "it may be given back in a moment");
        assert_eq!(after(1, 2 * limit), (true, limit / STEP_DIVISOR));
        assert_eq!(after(100, 2 * limit), (true, limit / 8));
        assert_eq!(after(100, limit + limit / SLACK_DIVISOR / 2), (false, limit / 8), "between the bounds");
        assert_eq!(after(100, limit), (false, 0));
    }

    #[test]
    fn a_large_search_displaces_nothing() {
        let (fragmentation, limit) = (Fragmentation::default(), 256 << 20);
        assert_eq!(fragmentation.working_bytes(5, 100), 5);
        fragmentation.note_search_memory(50);
        fragmentation.note_large_search();
        (0..SEARCH_MEASUREMENTS + TOO_LARGE_MAX)
            .for_each(|_| assert!(fragmentation.record(2 * limit, limit, limit / 8, 0)));
        assert_eq!((fragmentation.bytes(), fragmentation.working_bytes(5, 100)), (0, 100));
        fragmentation.record(2 * limit, limit, limit / 8, 0);
        assert!(fragmentation.bytes() > 0);
    }
}
