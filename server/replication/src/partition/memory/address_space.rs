//! How much more memory this process may map before a resource limit (`ulimit -v` or `-d`) makes an allocation fail,
//! which would end it. Replicas report that to their leader, which lets no entry make a longer value.

use larder_base::ids::NodeNo;
use larder_base::os;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

/// Values up to this length are always allowed.
const BYTES_MIN: u64 = 1 << 20;
/// No value is longer than this, so more headroom is as good as no limit.
const BYTES_MAX: u64 = 1 << 30;
/// What must be left for everything else.
const SPARE_BYTES: u64 = 64 << 20;
/// The margin above a container's ceiling has room for a result of this length, so reads go on at the ceiling.
const CONTAINER_BYTES_MIN: isize = 32 << 20;
/// The limit of a replica that has left or failed ends after this time.
const REPORT_AGE_MAX_NS: u64 = 10_000_000_000;

/// The longest value that a node can allocate; 0 is no limit.
#[derive(Debug, Default)]
pub struct Headroom(AtomicU32);

impl Headroom {
    /// Measures it, for a process that calls this periodically, and whose container has this much room.
    pub fn measure(&self, container_room: Option<isize>) {
        let in_container = container_room.map(|room| room.max(CONTAINER_BYTES_MIN) as u64 + SPARE_BYTES);
        self.0.store(value_bytes_max(os::unmapped_bytes_allowed().into_iter().chain(in_container).min()), Relaxed);
    }

    #[inline]
    pub(crate) fn get(&self) -> u32 {
        self.0.load(Relaxed)
    }
}

/// The limits that the other replicas of a partition have reported, each with the boot time of its report.
#[derive(Debug, Default)]
pub(crate) struct ReplicaHeadroom {
    reports: Mutex<Vec<(NodeNo, u32, u64)>>,
    /// The lowest of them.
    least: Headroom,
}

impl ReplicaHeadroom {
    #[inline]
    pub fn note(&self, node: NodeNo, bytes: u32, now_ns: u64) {
        if bytes != 0 || self.get() != 0 {
            let mut reports = self.reports.lock();
            reports.retain(|(other, _, at_ns)| *other != node && now_ns.saturating_sub(*at_ns) < REPORT_AGE_MAX_NS);
            reports.push((node, bytes, now_ns));
            self.least.0.store(reports.iter().map(|(_, bytes, _)| *bytes).fold(0, lower_limit), Relaxed);
        }
    }

    #[inline]
    pub fn get(&self) -> u32 {
        self.least.get()
    }
}

fn value_bytes_max(unmapped_bytes: Option<u64>) -> u32 {
    let bytes = unmapped_bytes.map(|bytes| bytes.saturating_sub(SPARE_BYTES).max(BYTES_MIN));
    bytes.filter(|bytes| *bytes < BYTES_MAX).unwrap_or(0) as u32
}

/// The lower of two limits, of which 0 is none.
#[inline]
pub(crate) fn lower_limit(one: u32, other: u32) -> u32 {
    one.wrapping_sub(1).min(other.wrapping_sub(1)).wrapping_add(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_near_limit_bounds_values() {
        let unmapped = [None, Some(0), Some(300 << 20), Some(1 << 40)];
        assert_eq!(unmapped.map(value_bytes_max), [0, 1 << 20, 236 << 20, 0]);
        assert_eq!([(0, 0), (0, 5), (5, 0), (7, 5)].map(|(one, other)| lower_limit(one, other)), [0, 5, 5, 5]);
    }
}
