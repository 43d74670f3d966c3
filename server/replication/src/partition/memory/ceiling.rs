//! A temporary memory limit, used after the limit was set below current usage, or fragmentation has grown. If the new
//! limit applied at once, all writes would wait for the whole surplus, and leaders would evict it out of LRU order.
//!
//! The ceiling starts just above current usage. Maintenance lowers it step by step and evicts the surplus. Writes never
//! raise it, so they evict as much as they allocate.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// In bytes; without effect once it is not above the limit.
#[derive(Debug, Default)]
pub(super) struct Ceiling(AtomicUsize);

impl Ceiling {
    pub(crate) fn set(&self, bytes: usize) {
        self.0.store(bytes, Relaxed);
    }

    /// The limit in force: the ceiling or `limit`, whichever is higher.
    pub(crate) fn above(&self, limit: usize) -> usize {
        self.0.load(Relaxed).max(limit)
    }

    /// Lowers the ceiling to `bytes`, unless it is lower already. Returns whether it is still above `limit`.
    pub(crate) fn lower(&self, bytes: usize, limit: usize) -> bool {
        self.0.load(Relaxed) > limit && self.0.fetch_min(bytes, Relaxed).min(bytes) > limit
    }
}

/// The next value of the ceiling. Most of the reserve stays free, so that writes can proceed. A tiny limit has no
/// reserve, and the ceiling must still fall.
pub(super) fn next_step(used: usize, reserve: usize) -> usize {
    (used + reserve).saturating_sub((reserve / 4).max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_step_leaves_something_to_evict() {
        assert_eq!([400, 3, 0].map(|reserve| 1000 + reserve - next_step(1000, reserve)), [100, 1, 1]);
    }

    #[test]
    fn a_ceiling_falls_until_the_limit_holds() {
        let ceiling = Ceiling::default();
        assert_eq!(ceiling.above(100), 100);
        assert!(!ceiling.lower(500, 100), "there is no ceiling");
        ceiling.set(1000);
        assert_eq!(ceiling.above(100), 1000);
        assert!(ceiling.lower(900, 100));
        assert!(ceiling.lower(950, 100));
        assert_eq!(ceiling.above(100), 900, "it never rises");
        assert!(!ceiling.lower(99, 100));
        assert_eq!(ceiling.above(100), 100);
        assert!(!ceiling.lower(0, 0));
    }
}
