//! Partitions as a node holds them, and the Raft groups that replicate them.

pub mod partition;
pub mod persistence_hooks;
pub mod raft;
