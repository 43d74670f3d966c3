//! Memory accounting for a node's partitions: limits, quotas, and entries that wait for memory.

pub(crate) mod account;
pub mod address_space;
pub(crate) mod budget;
pub(super) mod capacity;
pub(crate) mod ceiling;
pub(crate) mod container;
pub(crate) mod demand;
mod eviction_fence;
pub(crate) mod footprint;
mod fragmentation;
mod log_limits;
pub(crate) mod peers;
pub(crate) mod quota;
pub(crate) mod report;
pub(crate) mod reservation;
pub(crate) mod wait;

impl super::PartitionState {
    /// The limit for the replies of a command, a transaction or a sub-batch.
    pub fn reply_bytes_max(&self) -> usize {
        self.scripts.as_ref().map_or(larder_base::limits::REPLY_BYTES_MAX, |scripts| scripts.request_bytes_max())
    }
}
