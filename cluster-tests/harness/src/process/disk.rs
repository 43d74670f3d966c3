//! A small disk that can be filled.

use super::netns::run;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use tempfile::TempDir;

/// Size of the writes that fill the disk; smaller ones follow, down to a single byte.
const PIECE_BYTES: usize = 64 * 1024;

/// A file system in memory of limited size. It is unmounted when dropped.
pub struct SmallDisk {
    directory: TempDir,
}

impl SmallDisk {
    /// Mounts a new one, which needs root.
    ///
    /// # Errors
    /// If that is not allowed.
    pub fn mount(bytes: u64) -> Result<Self, String> {
        let directory = tempfile::tempdir().map_err(|error| error.to_string())?;
        let path = directory.path().to_string_lossy().into_owned();
        run(&["mount", "-t", "tmpfs", "-o", &format!("size={bytes}"), "larder-test", &path])?;
        Ok(Self { directory })
    }

    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    fn ballast(&self) -> PathBuf {
        self.path().join("ballast")
    }

    /// Fills all free space and returns the number of bytes that this took.
    ///
    /// # Panics
    /// On any error other than a full disk.
    pub fn fill(&self) -> u64 {
        let mut file = File::create(self.ballast()).expect("a file");
        let (mut length, mut written) = (PIECE_BYTES, 0);
        while length > 0 {
            match file.write(&vec![b'x'; length]) {
                Ok(count) if count > 0 => written += count as u64,
                Ok(_) => length /= 2,
                Err(error) if error.kind() == io::ErrorKind::StorageFull => length /= 2,
                Err(error) => panic!("the disk cannot be filled: {error}"),
            }
        }
        written
    }

    /// Keeps the disk full while `work` runs, by taking every byte that others free; then frees them all.
    ///
    /// # Panics
    /// On any error other than a full disk, or if `work` panics.
    pub fn while_full<T>(&self, work: impl FnOnce() -> T) -> T {
        let path = self.path().join("more-ballast");
        let done = AtomicBool::new(false);
        self.fill();
        let result = thread::scope(|scope| {
            scope.spawn(|| {
                let mut file = File::create(&path).expect("a file");
                while !done.load(Ordering::Relaxed) {
                    match file.write(&[b'x'; 4096]) {
                        Ok(_) => {}
                        Err(error) if error.kind() == io::ErrorKind::StorageFull => thread::yield_now(),
                        Err(error) => panic!("the disk cannot be filled: {error}"),
                    }
                }
            });
            let _done = Done(&done);
            work()
        });
        fs::remove_file(&path).expect("the ballast goes");
        self.free();
        result
    }

    /// Frees the space taken by [`SmallDisk::fill`].
    ///
    /// # Panics
    /// If the file cannot be removed.
    pub fn free(&self) {
        fs::remove_file(self.ballast()).expect("the ballast goes");
    }
}

/// Sets the flag when dropped, also if the work panics.
struct Done<'a>(&'a AtomicBool);

impl Drop for Done<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Lazily, because a node that was killed a moment ago may still have files open.
        let _ = run(&["umount", "-l", &self.path().to_string_lossy()]);
    }
}
