//! Records the backup that a node was restored from: a checkpoint of another cluster, or one that is newer than the
//! rest of the data directory. Until its next checkpoint, the node restores the same backup after a crash.

use super::CheckpointFile;
use larder_base::disk::replace_file;
use std::path::{Path, PathBuf};
use std::{fs, io};

const NAME: &str = "items.adopted";

/// The marker file in a data directory, which holds the id of the other cluster, or the checksum of the file.
pub struct Adoption(PathBuf);

impl Adoption {
    pub fn of(data_dir: &Path) -> Self {
        Self(data_dir.join(NAME))
    }

    /// Records that `backup` is adopted by the cluster `by`.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn note(&self, backup: &CheckpointFile, by: [u8; 20]) -> io::Result<()> {
        replace_file(&self.0, &mark(backup, by))
    }

    /// Whether the cluster `by` was restored from `backup`.
    pub fn is_of(&self, backup: &CheckpointFile, by: [u8; 20]) -> bool {
        fs::read(&self.0).is_ok_and(|noted| noted == mark(backup, by))
    }

    /// Whether no checkpoint has replaced the backup yet.
    pub fn is_pending(&self) -> bool {
        self.0.exists()
    }

    /// Removes the marker, since there is a newer checkpoint.
    pub fn end(&self) {
        let _ = fs::remove_file(&self.0);
    }
}

fn mark(backup: &CheckpointFile, by: [u8; 20]) -> Vec<u8> {
    if backup.cluster() == by { backup.checksum().to_le_bytes().into() } else { backup.cluster().into() }
}
