//! Chooses the size of snapshot parts.
//!
//! While a part is read or stored, the clients of that core wait. So rebalancing uses small parts while the CPUs or the
//! network are busy. Load is detected by comparing a part's duration with the fastest one of its size, which is
//! independent of the latency between the nodes.

/// About a thousand small items, so that neither end is busy with it for longer than a millisecond.
const USUAL_BYTES: usize = 64 * 1024;
/// Parts of urgent transfers grow up to this size, as long as they are read within `READ_NS`.
const URGENT_BYTES_MAX: usize = 1024 * 1024;
const READ_NS: u64 = 300_000;
/// The part sizes of a transfer that uses spare capacity.
const YIELDING_BYTES: [usize; 3] = [24 * 1024, 48 * 1024, 96 * 1024];
/// Consecutive undelayed parts after which the next size is tried.
const QUICK_IN_A_ROW: u32 = 8;

/// The priority of a snapshot transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Urgency {
    /// At full speed.
    Urgent,
    /// At the rate that an operator has set.
    Rated,
    /// With spare capacity only.
    Yielding,
}

/// The parts of one transfer.
#[derive(Debug)]
pub(super) struct PartSizer {
    bytes: usize,
    /// For each of [`YIELDING_BYTES`], the shortest time that a part has taken.
    quickest_ns: [u64; 3],
    quick_in_a_row: u32,
}

impl PartSizer {
    pub fn new() -> Self {
        Self { bytes: USUAL_BYTES, quickest_ns: [u64::MAX; 3], quick_in_a_row: 0 }
    }

    /// The size of the next part.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether other load has delayed the last parts.
    pub fn are_held_up(&self) -> bool {
        self.bytes == YIELDING_BYTES[0]
    }

    /// Records how long a part took to be read, and until it was acknowledged.
    pub fn sent(&mut self, urgency: Urgency, read_ns: u64, took_ns: u64) {
        self.bytes = match urgency {
            Urgency::Urgent if read_ns < READ_NS / 2 => (2 * self.bytes).min(URGENT_BYTES_MAX),
            Urgency::Urgent if read_ns < READ_NS => self.bytes,
            Urgency::Urgent | Urgency::Rated => (self.bytes / 2).max(USUAL_BYTES),
            Urgency::Yielding => YIELDING_BYTES[self.next_step(read_ns, took_ns)],
        };
    }

    fn next_step(&mut self, read_ns: u64, took_ns: u64) -> usize {
        let Some(step) = YIELDING_BYTES.iter().position(|bytes| *bytes == self.bytes) else { return 0 };
        let quickest_ns = &mut self.quickest_ns[step];
        *quickest_ns = took_ns.min(*quickest_ns);
        if took_ns > 3 * *quickest_ns || read_ns > READ_NS {
            self.quick_in_a_row = 0;
            return step.saturating_sub(1);
        }
        self.quick_in_a_row = (self.quick_in_a_row + 1) % QUICK_IN_A_ROW;
        (step + usize::from(self.quick_in_a_row == 0)).min(YIELDING_BYTES.len() - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The size in KiB after `count` parts, which take these times by turns.
    fn after(sizer: &mut PartSizer, urgency: Urgency, count: usize, took_us: &[u64]) -> usize {
        took_us.iter().cycle().take(count).for_each(|took_us| sizer.sent(urgency, 50_000, took_us * 1000));
        sizer.bytes() / 1024
    }

    #[test]
    fn delayed_parts_shrink_at_any_latency() {
        for distance_us in [100, 20_000] {
            let mut sizer = PartSizer::new();
            assert_eq!(after(&mut sizer, Urgency::Yielding, 30, &[distance_us, 2 * distance_us]), 96);
            assert_eq!(after(&mut sizer, Urgency::Yielding, 30, &[distance_us, distance_us, 4 * distance_us]), 24);
            assert_eq!(after(&mut sizer, Urgency::Yielding, 30, &[distance_us]), 96);
        }
    }

    #[test]
    fn urgent_parts_grow_while_they_are_read_quickly() {
        let mut sizer = PartSizer::new();
        assert_eq!(after(&mut sizer, Urgency::Urgent, 10, &[100_000]), 1024);
        sizer.sent(Urgency::Urgent, READ_NS, READ_NS);
        assert_eq!(sizer.bytes(), 512 * 1024);
        assert_eq!(after(&mut sizer, Urgency::Rated, 10, &[100]), 64);
    }
}
