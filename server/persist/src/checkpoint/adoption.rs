//! Records which other cluster's backup a node was restored from. Until its next checkpoint, the node restores the same
//! backup after a crash.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

const NAME: &str = "items.adopted";

/// The marker file in a data directory, which holds the id of the other cluster.
pub struct Adoption(PathBuf);

impl Adoption {
    pub fn of(data_dir: &Path) -> Self {
        Self(data_dir.join(NAME))
    }

    /// Records that the checkpoint comes from this cluster.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn note(&self, cluster: [u8; 20]) -> io::Result<()> {
        let mut file = File::create(&self.0)?;
        file.write_all(&cluster)?;
        file.sync_all()?;
        self.0.parent().map_or(Ok(()), |directory| File::open(directory)?.sync_all())
    }

    /// Whether the node was restored from a backup of this cluster.
    pub fn is_of(&self, cluster: [u8; 20]) -> bool {
        fs::read(&self.0).is_ok_and(|noted| noted == cluster)
    }

    /// Removes the marker, since there is a newer checkpoint.
    pub fn end(&self) {
        let _ = fs::remove_file(&self.0);
    }
}
