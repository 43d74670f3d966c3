//! The files in which a node persists its data: the write-ahead log, the checkpoint and the restart marker.
//!
//! This crate knows their formats, and how to write them durably. When they are written and how a node recovers from
//! them is decided in `larder_cluster::replicas::recovery`.

pub mod checkpoint;
pub mod restart_marker;
pub mod wal;

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

/// Replaces a small file atomically, and syncs it.
pub fn replace_file(dir: &Path, name: &str, contents: &[u8]) -> io::Result<()> {
    let beside = dir.join(format!("{name}.new"));
    let mut file = File::create(&beside)?;
    file.write_all(contents)?;
    file.sync_all()?;
    fs::rename(&beside, dir.join(name))?;
    File::open(dir)?.sync_all()
}
