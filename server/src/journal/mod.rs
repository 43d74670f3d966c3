//! A log on disk of what this node's copies are told to change, so that answered writes survive a power cut of all nodes.
//!
//! ```text
//! copies --append--> queue --[one thread]--> changes.log.N --synced--> the copies go on
//! next start: items.saved + changes.log.N, N+1, ... --(cluster::recovery)--> items.saved
//! ```
//! All copies of a node share one log, so that one sync serves them all. It is a row of files: each save of the items begins a new
//! one, and removes those whose changes it has. What a record means is up to `raft`.

mod bounds;
mod gaps;
mod noting;
mod reserve;
mod segment;
mod survey;
mod writer;

pub use bounds::remove_bounds;
pub use reserve::release_earlier;
pub use segment::{Ending, Record, RecordKind, Records, Segment, segments};
pub use survey::Survey;
pub use writer::{Done, Journal, SyncMode, remove};

use std::io;
use std::path::PathBuf;

/// Why the log cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    #[error("{}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("{} was written by a later version of Larder (format {format})", path.display())]
    Later { path: PathBuf, format: u16 },
}
