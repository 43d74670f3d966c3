//! Tracks the uses of items, and selects the victims of each eviction policy.

pub(crate) mod access_log;
pub(crate) mod byte_sampler;
mod candidates;
pub(crate) mod deferred_reads;
pub(crate) mod frequency;
pub(crate) mod hit_density;
#[cfg(test)]
pub(crate) mod look_aside;
pub(crate) mod merged_order;
pub(crate) mod policies;
pub(crate) mod protection;
pub(crate) mod recency;
mod unevictable;
mod unreported_reads;
pub(crate) mod victims;
