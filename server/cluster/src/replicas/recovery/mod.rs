//! How this node gets its replicas back after a restart.
//!
//! ```text
//! inspection --> stored (checkpoint + WAL, by replay) --> plan --+--> resume
//!                                                                +--> new_generation
//! ```
//! The files and their formats are in `larder-persist`. Replicas write the WAL through
//! `larder_replication::persistence_hooks`.

pub mod inspection;
mod load;
mod new_generation;
pub(crate) mod plan;
mod replay;
mod resume;
#[cfg(test)]
mod solo_replay_tests;
pub mod stored;
