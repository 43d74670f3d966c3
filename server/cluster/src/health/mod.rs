//! What nodes measure about each other: clock skew, connectivity and load.

pub mod clock_skew;
pub(crate) mod connectivity;
pub(crate) mod node_lease;
pub mod stats;
