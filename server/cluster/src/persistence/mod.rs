//! Persistence: when this node writes a checkpoint, and how it recovers its replicas after a restart.
//!
//! ```text
//! running:  checkpointer (when) --> checkpoint (what) --> items.saved, and the WAL before it is removed
//! start:    inspection --> recovery (checkpoint + WAL, by replay) --+--> resume: the replica rejoins its group
//!                                                                   +--> first_replica: it starts a new generation
//! ```
//! `startup_load` says whether a node is still loading, and `unloaded` reports data that it does not load. The files
//! and their formats are in `larder-persist`. Replicas write the WAL through `larder_replication::persistence_hooks`.

pub mod checkpoint;
pub mod checkpointer;
pub mod cut;
mod first_replica;
pub mod inspection;
mod recovery;
mod replay;
pub(crate) mod resume;
#[cfg(test)]
mod solo_replay_tests;
pub mod startup_load;
pub mod unloaded;
