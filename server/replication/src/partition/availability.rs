//! Whether a partition is known to be down, so that its commands fail at once instead of waiting for a leader.
//!
//! A leader with a majority announces itself to all nodes. Each counts the time since the last such sign, as far as it
//! has run itself: a node that was paused knows nothing of the others.

use larder_base::planted::{Bug, planted};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

/// After a failed search for a leader that announces itself, further searches are brief for this long.
const FAILED_SEARCH_COUNTS_NS: u64 = 2_000_000_000;

#[derive(Default)]
pub struct Availability {
    is_down: AtomicBool,
    silent_ns: AtomicU64,
    /// Boot time of the last failed search for the leader; 0 if it has been found since.
    search_failed_ns: AtomicU64,
}

impl Availability {
    /// Whether no leader with a majority has been heard of for several seconds.
    #[inline]
    pub fn is_down(&self) -> bool {
        self.is_down.load(Relaxed) && !planted(Bug::OutageIsIgnored)
    }

    /// Notes a sign of a leader with a majority.
    pub fn note_majority(&self) {
        self.silent_ns.store(0, Relaxed);
        if self.is_down.load(Relaxed) {
            self.is_down.store(false, Relaxed);
            self.note_leader_found();
        }
    }

    /// Adds time in which this node has run. The partition is down after `silent_ns_max` without a sign.
    pub fn pass(&self, time_ns: u64, silent_ns_max: u64) {
        if self.silent_ns.fetch_add(time_ns, Relaxed) + time_ns > silent_ns_max {
            self.is_down.store(true, Relaxed);
        }
    }

    pub fn note_search_failed(&self, now_ns: u64) {
        self.search_failed_ns.store(now_ns, Relaxed);
    }

    /// Whether a search for the leader failed too recently to try for long again.
    #[inline]
    pub fn has_search_failed(&self, now_ns: u64) -> bool {
        let failed_ns = self.search_failed_ns.load(Relaxed);
        failed_ns != 0 && now_ns.saturating_sub(failed_ns) < FAILED_SEARCH_COUNTS_NS
    }

    #[inline]
    pub fn note_leader_found(&self) {
        if self.search_failed_ns.load(Relaxed) != 0 {
            self.search_failed_ns.store(0, Relaxed);
        }
    }
}
