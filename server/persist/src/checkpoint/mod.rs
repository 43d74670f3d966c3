//! Checkpoints: a node's items on disk, so that they survive a shutdown of all nodes.
//!
//! ```text
//! snapshots of all replicas --[`CheckpointWriter`]--> items.saved.new --renamed--> items.saved
//! next start: items.saved --[`StartupCheckpoint`]--> the partitions that the metadata leader lets start from it
//! ```
//! After a crash, the write-ahead log is replayed on top of the checkpoint (`larder_cluster::replicas::recovery`).
//!
//! A checkpoint is a snapshot of all replicas on a node. It is complete or it does not exist: a new one replaces the
//! old one atomically. The metadata leader decides from which node's checkpoint a partition starts, by their
//! [`Position`] (`cluster::reconciler`).

mod adoption;
mod file;
mod holding;
mod load;
mod progress;
mod replayed;
mod startup;
mod writer;

pub use adoption::Adoption;
pub use file::{CheckpointFile, Metadata, Position, RaftPart, Section};
pub use holding::Holding;
pub use load::{Items, Loader};
pub use progress::{CheckpointLoadProgress, Loading};
pub use startup::{StartupCheckpoint, put_aside};
pub use writer::CheckpointWriter;

use crate::wal::WalError;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

/// The name of the file in a data directory.
pub const FILE_NAME: &str = "items.saved";

/// Whether a regular file begins as a checkpoint does, whatever its name is.
pub fn is_checkpoint(path: &Path) -> bool {
    let mut magic = [0; 6];
    path.is_file() && File::open(path).and_then(|mut file| file.read_exact(&mut magic)).is_ok() && &magic == b"LARDER"
}

impl From<WalError> for CheckpointError {
    fn from(error: WalError) -> Self {
        match error {
            WalError::Io { path, source } => Self::Io { path, source },
            WalError::Later { path, format } => Self::Later { path, format },
        }
    }
}

/// Why a checkpoint cannot be written or read.
#[derive(Debug, thiserror::Error)]
pub enum CheckpointError {
    #[error("{}: {source}", path.display())]
    Io { path: PathBuf, source: std::io::Error },
    #[error("{} is damaged: {reason}", path.display())]
    Damaged { path: PathBuf, reason: String },
    #[error(
        "{} is missing, and the write-ahead log builds on it: put it back, or move changes.log.* away to start without any items",
        path.display()
    )]
    Missing { path: PathBuf },
    #[error("{} was written by a later version of Larder (format {format})", path.display())]
    Later { path: PathBuf, format: u16 },
    #[error(
        "{} is newer than directory.redb beside it: restore both from one backup, or move it away and load it with `larder restore`",
        path.display()
    )]
    Newer { path: PathBuf },
    /// The metadata group has to be able to write, too.
    #[error("{}: saving would leave less than {left_mib} MiB on this disk", path.display())]
    NoSpace { path: PathBuf, left_mib: u64 },
    /// Not a fault: the previous checkpoint stays until the other one is complete.
    #[error("the checkpoint was cancelled in favour of a more urgent one")]
    Superseded,
}

impl CheckpointError {
    /// Whether the error may be transient: the files may be intact, and a retry may succeed.
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Io { .. } | Self::NoSpace { .. })
    }
}
