//! The points at which partitions and their Raft groups meet the disk.
//!
//! The files are those of `larder-persist`. When to write a checkpoint, and how to recover, is decided in
//! `larder_cluster::replicas::recovery`. This module has only what must run inside a group or under a partition's lock:
//!
//! | hook | called when | does |
//! |-|-|-|
//! | `recorder` | the Raft log changes | writes entries and votes to the WAL |
//! | `solo_log` | a solo partition's lock is released | writes its changes to the WAL |
//! | `write_gate` | an entry is proposed | refuses writes that could not be made durable |
//! | `checkpoint_reader`, `raft_state` | a checkpoint is written | provide a replica's items and its Raft state |
//! | `durable_quorum` | voters change | waits until every majority has the items on a disk |
//! | `witness` | a replica resumes | detects a disk that was rolled back |

pub mod checkpoint_reader;
pub(crate) mod durable_quorum;
pub mod raft_state;
pub mod recorder;
pub mod solo_log;
pub(crate) mod witness;
pub mod write_gate;
