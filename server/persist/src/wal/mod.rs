//! The write-ahead log (WAL) of this node's replicas, so that acknowledged writes survive a power cut of all nodes.
//!
//! ```text
//! replicas --append--> queue --[writer thread]--> changes.log.N --synced--> the replicas acknowledge
//! next start: items.saved + changes.log.N, N+1, ... --(replay)--> items.saved
//! ```
//! All replicas of a node use one WAL, so that one sync serves them all. It is a sequence of segments: each checkpoint
//! starts a new one, and removes those that it covers.
//! `larder_replication::persistence_hooks::recorder` defines the content of records.

mod bounds;
mod gaps;
mod inline_write;
mod reserve;
mod segment;
mod survey;
mod writer;

pub use bounds::remove_bounds;
pub use reserve::release_earlier;
pub use segment::{Ending, Record, RecordKind, Records, Segment, segments};
pub use survey::WalSurvey;
pub use writer::{Done, SyncMode, Wal, remove};

use std::io;
use std::path::PathBuf;

/// Why the log cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum WalError {
    #[error("{}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("{} was written by a later version of Larder (format {format})", path.display())]
    Later { path: PathBuf, format: u16 },
}
