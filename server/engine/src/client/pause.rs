//! CLIENT PAUSE: which commands are held until when, on this node and in the whole cluster.
//!
//! Nodes send each other the state of the cluster's pause and merge what they receive. CLIENT UNPAUSE starts a new
//! epoch. The state of the later epoch wins; within an epoch the later deadline does, so a pause never weakens another
//! one. Deadlines are wall-clock times, as those of keys are.

use crate::bus::request::ClusterPause;
use larder_base::clock::{self, UnixMs};
use larder_base::per_core::PerCore;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Notify;

/// Longest sleep of a held command, after which it reads the wall clock again.
const SLEEP_MS_MAX: u64 = 1000;

/// Which commands CLIENT PAUSE holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PauseKind {
    /// All of them.
    All,
    /// Those that may change data.
    Writes,
}

/// The end times of a pause.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Deadlines {
    all: UnixMs,
    /// Never before `all`.
    pub(crate) writes: UnixMs,
    /// End of the period in which leaders refuse forwarded writes. It is set once no write is in flight, so it only
    /// affects nodes that missed the pause.
    pub(crate) forwarded: UnixMs,
}

#[derive(Debug, Default)]
pub(crate) struct State {
    /// The pause of this node alone.
    own: Deadlines,
    pub(crate) cluster: Deadlines,
    pub(crate) epoch: u64,
}

/// The state of CLIENT PAUSE on a node.
#[derive(Debug, Default)]
pub struct Pause {
    pub(crate) state: Mutex<State>,
    /// Whether a pause may be in force. Without one, this load is all that the check costs a command.
    is_set: AtomicBool,
    changed: Notify,
    in_flight: PerCore<AtomicU64>,
}

/// Guard that counts admitted writes as in flight until they are acknowledged.
pub struct InFlight<'a>(&'a AtomicU64);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Release);
    }
}

impl Pause {
    /// Whether a pause may be in force.
    #[inline]
    pub fn is_set(&self) -> bool {
        self.is_set.load(Ordering::SeqCst)
    }

    /// Whether writes (`is_write`) or other commands are paused. While writes are paused, no key is expired or evicted
    /// either.
    #[inline]
    pub fn holds(&self, is_write: bool) -> bool {
        self.is_set() && self.left_ms(is_write) > 0
    }

    fn left_ms(&self, is_write: bool) -> u64 {
        let (state, now) = (self.state.lock(), clock::unix_ms());
        let writes = state.own.writes.max(state.cluster.writes);
        if writes <= now {
            self.is_set.store(false, Ordering::Release);
        }
        if is_write { writes } else { state.own.all.max(state.cluster.all) }.saturating_sub(now)
    }

    /// Whether writes that other nodes forward are refused.
    #[inline]
    pub fn refuses_forwarded(&self) -> bool {
        self.is_set() && self.state.lock().cluster.forwarded > clock::unix_ms()
    }

    /// Waits until writes (`is_write`) or other commands may run.
    pub async fn until_over(&self, is_write: bool) {
        loop {
            // Registered before the check, so that an UNPAUSE in between is not missed.
            let mut changed = std::pin::pin!(self.changed.notified());
            changed.as_mut().enable();
            match self.left_ms(is_write) {
                0 => return,
                left_ms => drop(tokio::time::timeout(Duration::from_millis(left_ms.min(SLEEP_MS_MAX)), changed).await),
            }
        }
    }

    /// How many connections wait for their writes.
    pub fn writers(&self) -> u64 {
        self.in_flight.all().map(|count| count.load(Ordering::SeqCst)).sum()
    }

    /// Counts writes as in flight until the guard is dropped. A pause that began after they passed the admission checks
    /// may not have waited for them, so they wait here if `is_held` returns true. Also returns whether they waited.
    pub async fn admit(&self, is_held: impl Fn() -> bool) -> (InFlight<'_>, bool) {
        let mut has_waited = false;
        loop {
            let in_flight = InFlight(self.in_flight.here());
            in_flight.0.fetch_add(1, Ordering::SeqCst);
            if !(self.holds(true) && is_held()) {
                return (in_flight, has_waited);
            }
            drop(in_flight);
            Box::pin(self.until_over(true)).await;
            has_waited = true;
        }
    }

    pub(crate) fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        change(&mut state);
        self.is_set.store(state.own.writes.max(state.cluster.writes) > clock::unix_ms(), Ordering::SeqCst);
        drop(state);
        self.changed.notify_waiters();
    }

    pub(crate) fn hold(&self, everywhere: bool, kind: PauseKind, ms: u64) {
        // The current millisecond has partly passed.
        let until = clock::unix_ms().saturating_add(ms).saturating_add(1);
        self.change(|state| {
            let deadlines = if everywhere { &mut state.cluster } else { &mut state.own };
            deadlines.writes = deadlines.writes.max(until);
            if kind == PauseKind::All {
                deadlines.all = deadlines.all.max(until);
            }
        });
    }

    pub(crate) fn lift(&self) {
        self.change(|state| *state = State { epoch: state.epoch.saturating_add(1), ..State::default() });
    }

    pub(crate) fn cluster_state(&self) -> ClusterPause {
        let State { cluster: Deadlines { all, writes, forwarded }, epoch, .. } = *self.state.lock();
        ClusterPause { epoch, all, writes, forwarded }
    }

    /// Merges the state of another node.
    pub(crate) fn merge(&self, ClusterPause { epoch, all, writes, forwarded }: ClusterPause) {
        self.change(|state| {
            if epoch > state.epoch {
                (state.epoch, state.cluster) = (epoch, Deadlines::default());
            }
            if epoch == state.epoch {
                let known = state.cluster;
                let (all, writes) = (known.all.max(all), known.writes.max(writes));
                state.cluster = Deadlines { all, writes, forwarded: known.forwarded.max(forwarded) };
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    fn merge_into(from: &Pause, to: &Pause) {
        to.merge(from.cluster_state());
    }

    #[tokio::test]
    async fn a_pause_holds_what_it_names_and_ends() {
        let pause = Arc::new(Pause::default());
        assert!(!pause.holds(true));
        pause.hold(false, PauseKind::Writes, 600_000);
        pause.hold(false, PauseKind::All, 0);
        pause.until_over(false).await;
        assert!(pause.holds(true), "the longer one stays");
        let held = tokio::spawn({
            let pause = Arc::clone(&pause);
            async move { pause.until_over(true).await }
        });
        tokio::task::yield_now().await;
        assert!(!held.is_finished());
        pause.lift();
        held.await.unwrap();
    }

    #[test]
    fn a_node_that_missed_the_end_does_not_bring_a_pause_back() {
        let (one, other) = (Pause::default(), Pause::default());
        one.hold(false, PauseKind::All, 600_000);
        one.hold(true, PauseKind::Writes, 600_000);
        merge_into(&one, &other);
        assert_eq!((other.holds(true), other.holds(false)), (true, false));
        one.lift();
        merge_into(&other, &one);
        merge_into(&one, &other);
        assert!(!one.holds(true) && !other.holds(true));
    }
}
