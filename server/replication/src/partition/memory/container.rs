//! The memory limit of a node's container, near which a node without `maxmemory` refuses growing writes.
//!
//! This is no `maxmemory`: nothing is evicted or compressed for it, and no other limit derives from it. The kernel goes
//! by resident memory, so that is what is measured. Between two measurements, the growth of the data counts.

use super::budget::MemoryBudget;
use crate::partition::Partition;
use std::sync::atomic::{AtomicIsize, Ordering::Relaxed};

/// An eighth of the limit stays free for what cannot be refused, such as replies and the pre-images of a checkpoint.
const MARGIN_DIVISOR: u64 = 8;
/// The least margin, unless that is more than a quarter of the limit.
const MARGIN_BYTES_MIN: u64 = 32 << 20;

/// The resident memory from which growing writes are refused in a container with this limit.
pub fn threshold_bytes(limit_bytes: u64) -> u64 {
    limit_bytes - (limit_bytes / MARGIN_DIVISOR).max(MARGIN_BYTES_MIN.min(limit_bytes / 4))
}

/// How much data and log the node may hold; `isize::MAX` without a limit.
pub(super) struct StoredMax(AtomicIsize);

impl Default for StoredMax {
    fn default() -> Self {
        Self(AtomicIsize::new(isize::MAX))
    }
}

impl MemoryBudget {
    /// Records by how much resident memory may still grow; `None` if no container limits it.
    pub fn set_container_room(&self, room: Option<isize>) {
        let stored_max = room.map_or(isize::MAX, |room| room + self.partitions.bytes_bound() as isize);
        self.stored_max.0.store(stored_max, Relaxed);
    }

    /// By how much this node's data may still grow; negative beyond the threshold.
    #[inline]
    pub fn container_room(&self) -> Option<isize> {
        let stored_max = self.stored_max.0.load(Relaxed);
        (stored_max != isize::MAX).then(|| stored_max - self.partitions.bytes_bound() as isize)
    }

    #[inline]
    pub(crate) fn fits_container(&self, bytes: usize) -> bool {
        self.container_room().is_none_or(|room| room >= bytes as isize)
    }

    pub fn is_container_full(&self) -> bool {
        !self.fits_container(0)
    }

    /// Whether an entry that costs `bytes` fits the containers of this node and of its followers in `partition`.
    pub(super) fn fits_containers(&self, partition: &Partition, bytes: usize, now_ns: u64) -> bool {
        let bytes = bytes + self.in_flight_bytes();
        self.fits_container(bytes)
            && self.least_container_room(partition, now_ns).is_none_or(|room| room >= bytes as isize)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_margin_grows_with_the_limit() {
        assert_eq!([64, 128, 256, 1024].map(|mib| threshold_bytes(mib << 20) >> 20), [48, 96, 224, 896]);
    }
}
