//! Persistence: when this node writes a checkpoint, and how it recovers its replicas after a restart.
//!
//! ```text
//! running:  checkpointer (when) --> checkpoint (what) --> items.saved, and the WAL before it is removed
//! start:    inspection --> recovery (checkpoint + WAL, by replay) --> plan --+--> resume
//!                                                                            +--> new_generation
//! moves:    retention (what this node keeps) <-- handover (until it is saved elsewhere); moved_keys (restores it)
//! ```
//! `startup_load` says whether a node is still loading, and `unloaded` reports data that it does not load. The files
//! and their formats are in `larder-persist`. Replicas write the WAL through `larder_replication::persistence_hooks`.

pub mod checkpoint;
pub mod checkpointer;
pub mod cut;
pub(crate) mod handover;
pub mod inspection;
mod load;
pub mod moved_keys;
mod new_generation;
pub(crate) mod plan;
mod recovery;
mod replay;
mod resume;
pub mod retention;
#[cfg(test)]
mod solo_replay_tests;
pub mod startup_load;
pub mod unloaded;
