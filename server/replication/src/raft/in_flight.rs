//! The in-flight window: how many log entries of a group may be in flight at once (decision 0017).
//!
//! On a fast network one is best: writes that arrive meanwhile fill the next entry. With a slow round trip to the
//! replicas or the disk, a write would wait nearly a whole round trip before it is sent. So the window grows with
//! latency, but never allows more entries a second than a fast network carries.

use parking_lot::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};

/// The window grows by one entry for each multiple of this latency.
const LATENCY_PER_ENTRY_NS: u64 = 500_000;
/// The most entries in flight.
pub(super) const ENTRIES_MAX: u32 = 8;
/// The minimum time for which a latency sample is remembered.
const WINDOW_NS: u64 = 2_000_000_000;

/// The entries of a group that are in flight.
#[derive(Debug)]
pub(super) struct InFlightWindow {
    in_flight: AtomicU32,
    entries_max: AtomicU32,
    fastest: Mutex<Fastest>,
}

/// The minimum latency of recent entries: a busy CPU delays most entries, but not all.
#[derive(Debug)]
struct Fastest {
    window_begun_ns: u64,
    in_this_window_ns: u64,
    in_last_window_ns: u64,
}

impl Default for InFlightWindow {
    fn default() -> Self {
        let fastest = Fastest { window_begun_ns: 0, in_this_window_ns: u64::MAX, in_last_window_ns: u64::MAX };
        Self { in_flight: AtomicU32::new(0), entries_max: AtomicU32::new(1), fastest: Mutex::new(fastest) }
    }
}

impl InFlightWindow {
    /// Whether no entry is in flight.
    pub fn is_empty(&self) -> bool {
        self.in_flight.load(Ordering::Acquire) == 0
    }

    /// Whether the window allows another entry.
    pub fn has_room(&self) -> bool {
        self.in_flight.load(Ordering::Acquire) < self.entries_max.load(Ordering::Relaxed)
    }

    /// Counts an entry as in flight.
    pub fn begin(&self) {
        self.in_flight.fetch_add(1, Ordering::AcqRel);
    }

    /// Undoes `begin` for an entry that was not sent.
    pub fn cancel(&self) {
        self.in_flight.fetch_sub(1, Ordering::AcqRel);
    }

    /// Finishes an entry that was sent at `begun_ns`, whatever its outcome, and resizes the window.
    pub fn end(&self, begun_ns: u64, now_ns: u64) {
        let fastest_ns = self.fastest.lock().note(now_ns.saturating_sub(begun_ns), now_ns);
        let entries = (fastest_ns / LATENCY_PER_ENTRY_NS).clamp(1, ENTRIES_MAX.into()) as u32;
        self.entries_max.store(entries, Ordering::Relaxed);
        self.in_flight.fetch_sub(1, Ordering::AcqRel);
    }
}

impl Fastest {
    fn note(&mut self, took_ns: u64, now_ns: u64) -> u64 {
        if now_ns.saturating_sub(self.window_begun_ns) > WINDOW_NS {
            self.window_begun_ns = now_ns;
            self.in_last_window_ns = std::mem::replace(&mut self.in_this_window_ns, u64::MAX);
        }
        self.in_this_window_ns = self.in_this_window_ns.min(took_ns);
        self.in_this_window_ns.min(self.in_last_window_ns)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    /// The window size after an entry with this latency.
    fn after(window: &InFlightWindow, now_ns: &mut u64, took_ns: u64) -> u32 {
        let begun_ns = *now_ns;
        *now_ns += took_ns;
        window.begin();
        window.end(begun_ns, *now_ns);
        let mut entries = 0;
        while window.has_room() {
            window.begin();
            entries += 1;
        }
        (0..entries).for_each(|_| window.end(*now_ns, *now_ns + took_ns));
        entries
    }

    #[test]
    fn high_latency_widens_the_window() {
        let (window, mut now_ns) = (InFlightWindow::default(), 10_000 * MS);
        assert!(window.is_empty() && window.has_room());
        let mut settled = |took_ns| (0..5000 * MS / took_ns + 3).map(|_| after(&window, &mut now_ns, took_ns)).last();
        assert_eq!(settled(MS / 10), Some(1));
        assert_eq!(settled(2 * MS), Some(4));
        assert_eq!(settled(100 * MS), Some(ENTRIES_MAX));
        assert_eq!(settled(MS / 10), Some(1));
        assert!(window.is_empty());
    }

    #[test]
    fn a_busy_cpu_does_not_widen_the_window() {
        let (window, mut now_ns) = (InFlightWindow::default(), 10_000 * MS);
        for round in 0..2000 {
            let took_ns = if round % 100 == 0 { MS / 5 } else { 5 * MS };
            assert_eq!(after(&window, &mut now_ns, took_ns), 1, "round {round}");
        }
    }
}
