//! Checkpoints of this node's replicas, and their recovery from disk after a restart.

pub mod checkpoint;
pub(crate) mod first_replica;
pub mod inspection;
pub(crate) mod replay;
pub(crate) mod restart_marker;
pub(crate) mod resume;
#[cfg(test)]
mod solo_replay_tests;
pub(crate) mod wal_replay;
