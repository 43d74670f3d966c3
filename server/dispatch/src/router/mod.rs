//! Delivers sub-batches to the replicas that can run them.

pub mod delivery;
pub mod follower_reads;
pub mod keys_scan;
pub mod local;
