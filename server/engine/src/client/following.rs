//! The follower's lease: while REPLICAOF or an import replays the writes of another server, only it may write.
//!
//! The follower renews its lease at every node. A node refuses other writes until the lease ends or runs out, so a
//! follower that dies needs no cleanup. One that was merely away learns what has happened meanwhile from the
//! [`Report`], and so erases no write of a client.

use crate::bus::request::FollowerStep;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// How long a lease lasts without renewal.
pub const LEASE: Duration = Duration::from_secs(8);
/// How long a node that has restarted under a lease waits for its renewal.
const RESTART_LEASE: Duration = Duration::from_secs(2);

/// A renewal never returns a lease to an earlier stage, so a late one does no harm.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Holding,
    Releasing,
    #[default]
    Ended,
}

#[derive(Debug, Default)]
struct Lease {
    /// The follower's id; empty if it is not known.
    id: String,
    stage: Stage,
    /// Whether a leader here has released TTLs since the follower's last full sync.
    has_released: bool,
}

/// This node's view of the lease.
#[derive(Debug, Default)]
pub struct Following {
    lease: Mutex<Lease>,
    /// The boot time at which the lease runs out.
    until_ns: AtomicU64,
    /// The number of times that a lease has run out, ended or been taken over, as of the last step.
    interruptions: AtomicU64,
    /// Whether a client's write was admitted since a follower last began.
    has_writes: AtomicBool,
    may_hold_ttls: AtomicBool,
}

/// The answer of one node, or of all, to a follower's step.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// The id of another follower that has the lease.
    pub other: Option<String>,
    /// Whether a client has written since the follower began.
    pub has_writes: bool,
    /// Whether TTLs were released since the follower's last full sync.
    pub has_released: bool,
    /// After [`FollowerStep::Release`]: the held TTLs in all replicas, and in the leaders alone.
    pub held: u64,
    pub held_at_leaders: u64,
}

impl Report {
    /// Combines the reports of two nodes.
    pub fn and(self, more: Self) -> Self {
        Self {
            other: self.other.or(more.other),
            has_writes: self.has_writes || more.has_writes,
            has_released: self.has_released || more.has_released,
            held: self.held + more.held,
            held_at_leaders: self.held_at_leaders + more.held_at_leaders,
        }
    }
}

impl Following {
    /// Whether a follower has the lease.
    #[inline]
    pub fn is_active(&self, now_ns: u64) -> bool {
        now_ns < self.until_ns.load(Ordering::Acquire)
    }

    /// Changes whenever the lease is interrupted. A follower's connection may write only while this is what it was when
    /// the connection began to: clients may have written since, and a renewal does not undo that.
    pub fn epoch(&self, now_ns: u64) -> u64 {
        let has_run_out = (1..=now_ns).contains(&self.until_ns.load(Ordering::Acquire));
        self.interruptions.load(Ordering::Acquire) + u64::from(has_run_out)
    }

    /// Notes that a client's write was admitted.
    #[inline]
    pub fn note_write(&self) {
        if !self.has_writes.load(Ordering::Relaxed) {
            self.has_writes.store(true, Ordering::Relaxed);
        }
    }

    /// Whether an expiry time in the range of held ones is a follower's. Otherwise a client may have meant it.
    #[inline]
    pub fn may_hold_ttls(&self) -> bool {
        self.may_hold_ttls.load(Ordering::Acquire)
    }

    /// Takes a step of the follower `id`. Only `Begin` takes the lease from another one.
    pub fn take(&self, step: FollowerStep, id: &str, now_ns: u64) -> Report {
        let mut lease = self.lease.lock();
        let is_other = lease.id != id && !lease.id.is_empty() && self.is_active(now_ns);
        let other = (is_other && step != FollowerStep::Begin).then(|| lease.id.clone());
        let stage = match step {
            FollowerStep::Begin | FollowerStep::Renew | FollowerStep::Resync => Stage::Holding,
            FollowerStep::Release => Stage::Releasing,
            FollowerStep::End | FollowerStep::Show => Stage::Ended,
        };
        if other.is_none() && step != FollowerStep::Show {
            let is_new = lease.id != id;
            if is_new && step == FollowerStep::Begin {
                self.has_writes.store(false, Ordering::Relaxed);
            }
            let is_cut_short = stage == Stage::Ended || is_new && !lease.id.is_empty();
            if lease.stage != Stage::Ended && (is_cut_short || !self.is_active(now_ns)) {
                self.interruptions.fetch_add(1, Ordering::AcqRel);
            }
            lease.has_released &= step != FollowerStep::Resync;
            let holds_again = step == FollowerStep::Resync && lease.stage == Stage::Releasing;
            lease.stage = if is_new || holds_again { stage } else { stage.max(lease.stage) };
            id.clone_into(&mut lease.id);
            let until_ns = if lease.stage == Stage::Ended { 0 } else { now_ns + LEASE.as_nanos() as u64 };
            self.until_ns.store(until_ns, Ordering::Release);
            self.may_hold_ttls.store(true, Ordering::Release);
        }
        let has_writes = self.has_writes.load(Ordering::Relaxed);
        Report { other, has_writes, has_released: lease.has_released, ..Report::default() }
    }

    /// Grants a short lease to the follower that this node had before its restart, whichever that was.
    pub fn resume(&self, now_ns: u64) {
        let mut lease = self.lease.lock();
        if lease.id.is_empty() {
            lease.stage = Stage::Holding;
            self.until_ns.store(now_ns + RESTART_LEASE.as_nanos() as u64, Ordering::Release);
            self.may_hold_ttls.store(true, Ordering::Release);
        }
    }

    /// Whether a leader may release TTLs now. If so, the follower is told that it has.
    pub fn permits_release(&self, now_ns: u64) -> bool {
        let mut lease = self.lease.lock();
        let is_permitted = lease.stage != Stage::Holding || !self.is_active(now_ns);
        lease.has_released |= is_permitted;
        is_permitted
    }

    /// To be called when this node has no held TTL. Returns whether that has ended [`Following::may_hold_ttls`].
    pub fn settle(&self, now_ns: u64) -> bool {
        let _lease = self.lease.lock();
        !self.is_active(now_ns) && self.may_hold_ttls.swap(false, Ordering::AcqRel)
    }
}

#[cfg(test)]
mod tests {
    use super::FollowerStep::{Begin, End, Release, Renew, Resync, Show};
    use super::*;

    const LATE: u64 = LEASE.as_nanos() as u64;

    #[test]
    fn a_follower_that_was_away_learns_what_has_happened() {
        let node = Following::default();
        node.note_write();
        assert_eq!(node.take(Begin, "a", 0), Report::default());
        assert!(node.is_active(LATE - 1) && !node.permits_release(LATE - 1) && !node.settle(LATE - 1));
        assert!(!node.is_active(LATE) && node.permits_release(LATE));
        node.note_write();
        assert_eq!(node.take(Renew, "a", LATE), Report { has_writes: true, has_released: true, ..Report::default() });
        assert_eq!(node.take(Resync, "a", LATE), Report { has_writes: true, ..Report::default() });
        assert!(node.take(Begin, "a", LATE).has_writes && !node.take(Begin, "b", LATE).has_writes);
    }

    #[test]
    fn the_epoch_changes_once_with_each_interruption() {
        let node = Following::default();
        for (step, id, now_ns, before, after) in [
            (Begin, "a", 0, 0, 0),
            (Renew, "a", 1, 0, 0),
            (Renew, "a", LATE + 1, 1, 1),
            (Begin, "b", LATE + 2, 1, 2),
            (Release, "b", LATE + 3, 2, 2),
            (End, "b", LATE + 4, 2, 3),
            (Begin, "c", 9 * LATE, 3, 3),
        ] {
            assert_eq!(node.epoch(now_ns), before, "{step:?}");
            node.take(step, id, now_ns);
            assert_eq!(node.epoch(now_ns), after, "{step:?}");
        }
    }

    #[test]
    fn late_steps_and_those_of_other_followers_change_nothing() {
        let node = Following::default();
        node.resume(0);
        assert!(node.is_active(0) && node.take(Renew, "a", 0).other.is_none());
        node.take(Begin, "b", 0);
        for step in [Renew, Release, End, Show] {
            assert_eq!(node.take(step, "a", 0).other.as_deref(), Some("b"));
            assert!(node.is_active(0) && !node.permits_release(0));
        }
        node.take(Release, "b", 0);
        node.take(Renew, "b", 0);
        assert!(node.is_active(0) && node.permits_release(0));
        assert!(!node.take(Resync, "b", 0).has_released && !node.permits_release(0));
        node.take(End, "b", 0);
        node.take(Renew, "b", 0);
        node.take(Resync, "b", 0);
        assert!(!node.is_active(0) && node.settle(0) && !node.may_hold_ttls());
    }
}
