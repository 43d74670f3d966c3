//! Whether the process is idle. An idle node sends heartbeats and polls its own state less often, since waking up with
//! cold caches is nearly all that it does. No guarantee depends on this: leases are measured by the clock.

use crate::clock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// A process is idle after this time without activity, or up to a second later.
const QUIET_NS: u64 = 2_000_000_000;
const SLACK_NS: u64 = 1_000_000_000;
/// The factor by which periods are longer then.
const SLOWDOWN: u32 = 4;

/// The boot time from which the process is idle; 0 while it starts.
static IDLE_FROM_NS: AtomicU64 = AtomicU64::new(0);

/// Notes a command, a log entry or a change in the cluster, at boot time `now_ns`.
#[inline]
pub fn note(now_ns: u64) {
    // Most calls only load the shared cache line.
    if IDLE_FROM_NS.load(Relaxed) < now_ns + QUIET_NS {
        IDLE_FROM_NS.store(now_ns + QUIET_NS + SLACK_NS, Relaxed);
    }
}

/// [`note`] for a caller that has not read the clock.
pub fn note_now() {
    note(clock::boot_ns());
}

/// `period`, or a multiple of it while the process is idle.
pub fn relaxed(period: Duration) -> Duration {
    if (1..=clock::boot_ns()).contains(&IDLE_FROM_NS.load(Relaxed)) { period * SLOWDOWN } else { period }
}
