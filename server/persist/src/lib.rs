//! The files in which a node persists its data: the write-ahead log, the checkpoint and the restart marker.
//!
//! This crate knows their formats, and how to write them durably. When they are written and how a node recovers from
//! them is decided in `larder_cluster::replicas::recovery`.

pub mod checkpoint;
pub mod restart_marker;
pub mod wal;
