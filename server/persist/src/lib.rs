//! Persistence on disk: the write-ahead log and the checkpoint.

pub mod checkpoint;
pub mod wal;
