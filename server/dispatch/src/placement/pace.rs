//! How large the steps of a migration are, and how long it pauses between them.
//!
//! The clients of a core wait for each phase of a step, and a write passes several nodes. So while there are clients,
//! steps are small and take half of the time. That costs more CPU time for each key, and more round trips.

use std::time::Duration;

/// The size of a step after a full node has refused one, and the least for any node.
pub(super) const SMALL_STEP_BYTES: usize = 16 * 1024;
const PAUSE_MAX: Duration = Duration::from_millis(250);
/// With fewer commands a second in the whole cluster, few would meet a step.
const YIELDING_FROM: u64 = 100;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Pace {
    pub items: usize,
    bytes: usize,
    /// A pause takes this share of the step before it.
    pause_percent: u32,
}

impl Pace {
    pub const FULL: Self = Self { items: 1024, bytes: 1024 * 1024, pause_percent: 25 };
    const YIELDING: Self = Self { items: 256, bytes: 256 * 1024, pause_percent: 100 };

    pub fn beside(commands_a_second: u64) -> Self {
        if commands_a_second < YIELDING_FROM { Self::FULL } else { Self::YIELDING }
    }

    /// A node holds the items of a step twice until it commits, and has them in a log. That must fit into the reserve
    /// beside the writes of clients, or keys would be evicted for it.
    pub fn bytes(self, reserve_bytes: Option<usize>) -> usize {
        reserve_bytes.map_or(self.bytes, |bytes| (bytes / 4).clamp(SMALL_STEP_BYTES, self.bytes))
    }

    pub fn pause_after(self, step: Duration) -> Duration {
        (step * self.pause_percent / 100).min(PAUSE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_fit_the_reserve_and_yield_to_clients() {
        for (commands, reserve_kib, step_kib, pause_ms) in [
            (0, None, 1024, 10),
            (99, Some(8192), 1024, 10),
            (0, Some(2048), 512, 10),
            (100, Some(8192), 256, 40),
            (100, Some(512), 128, 40),
            (100, Some(1), 16, 40),
        ] {
            let pace = Pace::beside(commands);
            assert_eq!(pace.bytes(reserve_kib.map(|kib| kib * 1024)), step_kib * 1024);
            assert_eq!(pace.pause_after(Duration::from_millis(40)), Duration::from_millis(pause_ms));
            assert_eq!(pace.pause_after(Duration::from_secs(9)), PAUSE_MAX);
        }
    }
}
