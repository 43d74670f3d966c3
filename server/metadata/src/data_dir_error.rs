//! The errors of a data directory, which holds the metadata file and the node's identity.

use std::io;
use std::path::{Path, PathBuf};

/// Why a data directory cannot be used. Each of these errors stops the node before it serves.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    #[error("{} is in use by another process", path.display())]
    InUse { path: PathBuf },
    #[error("{} cannot be written: {source}", path.display())]
    ReadOnly { path: PathBuf, source: io::Error },
    /// The disk or the quota is full.
    #[error("no space left for {}: {source}", path.display())]
    Full { path: PathBuf, source: io::Error },
    #[error("{} was written by another version of Larder ({found})", path.display())]
    OtherVersion { path: PathBuf, found: String },
    /// The data directory has the state of a cluster member, but no `identity`.
    #[error(
        "{} has a cluster's metadata, directory.redb, but not the file identity, which identifies this node: restore \
         that file, or empty the data directory to start as a new node",
        path.display()
    )]
    IdentityMissing { path: PathBuf },
    /// The `identity` is that of a cluster member, but its metadata file is missing.
    #[error(
        "{} belongs to a cluster member, but its file directory.redb is missing, which has this node's Raft vote and \
         log for the metadata group: without them it cannot vote safely. Restore the file, or empty the data \
         directory to join as a new node",
        path.display()
    )]
    MetadataMissing { path: PathBuf },
    /// The metadata log on disk ends before an entry that this node has acknowledged.
    #[error(
        "{} has been restored from a backup, or its disk has lost what was written: the metadata log ends at entry \
         {last} here, but this node has acknowledged entry {confirmed}. Empty the data directory to join as a new \
         node",
        path.display()
    )]
    MetadataOutdated {
        path: PathBuf,
        /// The last entry of the log on disk.
        last: u64,
        /// The last entry that the node has acknowledged.
        confirmed: u64,
    },
    #[error("{} is a file: --data-dir wants a directory", path.display())]
    IsFile { path: PathBuf },
    #[error("{} is damaged: {reason}", path.display())]
    Damaged { path: PathBuf, reason: String },
    /// Any other error of the system.
    #[error("{}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
}

impl DataDirError {
    pub fn from_io(path: &Path, source: io::Error) -> Self {
        let path = path.to_owned();
        match source.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Self::Full { path, source },
            io::ErrorKind::ReadOnlyFilesystem | io::ErrorKind::PermissionDenied => Self::ReadOnly { path, source },
            io::ErrorKind::InvalidData => Self::Damaged { path, reason: source.to_string() },
            _ => Self::Io { path, source },
        }
    }
}
