//! Durable replacement of files, and the free space of a disk.
//!
//! ```text
//! write a temporary file -> sync it -> rename it over the old one -> sync the directory
//! ```
//! Without the last step, a power failure can bring the old file back.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// Replaces a small file atomically and durably. It may hold passwords, so it keeps only the permissions of its owner
/// and group, and a new one is private.
///
/// # Errors
/// On an I/O error. The file is then whole, in its old or its new state.
pub fn replace_file(path: &Path, contents: &[u8]) -> io::Result<()> {
    let mut temporary = tempfile::Builder::new().suffix(".tmp").tempfile_in(directory_of(path))?;
    if let Ok(old) = fs::metadata(path) {
        temporary.as_file().set_permissions(fs::Permissions::from_mode(old.permissions().mode() & 0o770))?;
    }
    temporary.as_file_mut().write_all(contents)?;
    rename_durably(temporary.path(), path)?;
    temporary.disable_cleanup(true);
    Ok(())
}

/// Gives the completely written file `from` the name `to`, in the same directory. Both its contents and its name are on
/// disk when this returns.
///
/// # Errors
/// On an I/O error.
pub fn rename_durably(from: &Path, to: &Path) -> io::Result<()> {
    File::open(from)?.sync_all()?;
    fs::rename(from, to)?;
    sync_directory(directory_of(to))
}

/// Makes the names in a directory durable.
///
/// # Errors
/// On an I/O error. A file system that cannot sync directories is none.
pub fn sync_directory(directory: &Path) -> io::Result<()> {
    match File::open(directory)?.sync_all() {
        Err(error) if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported) => Ok(()),
        synced => synced,
    }
}

/// The directory that holds a file.
pub fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// The bytes that can still be written to the file system of `path`. Some FUSE and network file systems report no size.
/// Their space counts as unlimited, so that a write is tried.
pub fn free_bytes(path: &Path) -> u64 {
    let disk = rustix::fs::statvfs(path).ok().filter(|disk| disk.f_blocks > 0 && disk.f_frsize > 0);
    disk.map_or(u64::MAX, |disk| disk.f_bavail.saturating_mul(disk.f_frsize))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replaced_file_is_closed_to_others_and_a_failure_leaves_nothing_behind() {
        let directory = tempfile::tempdir().unwrap();
        let (path, in_the_way) = (directory.path().join("file"), directory.path().join("directory"));
        let mode = || fs::metadata(&path).unwrap().permissions().mode() & 0o777;
        replace_file(&path, b"old").unwrap();
        assert_eq!(mode(), 0o600);
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        replace_file(&path, b"new").unwrap();
        assert_eq!((mode(), fs::read(&path).unwrap()), (0o640, b"new".to_vec()));
        fs::create_dir(&in_the_way).unwrap();
        assert!(replace_file(&in_the_way, b"").is_err());
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 2);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn a_file_system_without_a_size_is_not_full() {
        assert_eq!(free_bytes(Path::new("/proc")), u64::MAX);
        assert!(sync_directory(Path::new("/proc")).is_ok());
    }
}
