//! The items that a node keeps on disk, so that they are there again after all nodes were stopped at once.
//!
//! ```text
//! views of all copies --[SaveWriter]--> items.saved.new --renamed--> items.saved
//! next start: items.saved --[Kept]--> what the directory lets this node begin with
//! ```
//! After a crash, the log of changes is repeated on top of the file (`cluster::recovery`).
//!
//! The file is a snapshot of the copies that a node holds. It is complete or it does not exist: a new one replaces the old one in
//! one step. Whose items a partition begins with is decided by the directory's leader, by the [`Position`] of each node's file
//! (`cluster::reconciler`).

mod adoption;
mod file;
mod kept;
mod progress;
mod repeated;

pub use adoption::Adoption;
pub use file::{Metadata, Position, RaftPart, SaveFile, SaveWriter, Section};
pub use kept::{Kept, put_aside};
pub use progress::{Loading, Progress};

use crate::journal::JournalError;
use std::path::PathBuf;

/// The name of the file in a data directory.
pub const FILE_NAME: &str = "items.saved";

impl From<JournalError> for SaveError {
    fn from(error: JournalError) -> Self {
        match error {
            JournalError::Io { path, source } => Self::Io { path, source },
            JournalError::Later { path, format } => Self::Later { path, format },
        }
    }
}

/// Why a file of items cannot be written or read.
#[derive(Debug, thiserror::Error)]
pub enum SaveError {
    #[error("{}: {source}", path.display())]
    Io { path: PathBuf, source: std::io::Error },
    #[error("{} is damaged: {reason}", path.display())]
    Damaged { path: PathBuf, reason: String },
    #[error(
        "{} is missing, and the log of changes builds on it: put it back, or move changes.log.* away to begin without any items",
        path.display()
    )]
    Missing { path: PathBuf },
    #[error("{} was written by a later version of Larder (format {format})", path.display())]
    Later { path: PathBuf, format: u16 },
    /// The directory of the cluster has to be able to write, too.
    #[error("{}: saving would leave less than {left_mib} MiB on this disk", path.display())]
    NoRoom { path: PathBuf, left_mib: u64 },
    /// No fault: the file from before stays until that one is complete.
    #[error("saving has given way to a save that somebody waits for")]
    GaveWay,
}

impl SaveError {
    /// Whether the files may be all right, and the same may succeed later.
    pub fn may_pass(&self) -> bool {
        matches!(self, Self::Io { .. } | Self::NoRoom { .. })
    }
}
