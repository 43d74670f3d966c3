//! A wall clock that tests can set for a single node: libfaketime, preloaded before the C library.
//!
//! Monotonic time and boot time, which leases use, are left alone. So only the wall clock jumps, as if an operator set
//! the machine's time.

use super::node::NodeSite;
use std::fs;
use std::path::{Path, PathBuf};

/// Where Debian and its derivatives, Fedora and Arch install libraries.
const METADATA_GROUPS: [&str; 4] = ["/usr/lib", "/usr/lib64", "/usr/local/lib", "/lib"];
/// The variant for programs with several threads.
const LIBRARY: &str = "faketime/libfaketimeMT.so.1";

/// The wall clock of one node.
pub struct WallClock {
    /// The file from which libfaketime reads how far the clock is off.
    file: PathBuf,
}

impl WallClock {
    /// Gives the node at `place` a clock that is set through the file `clock-NUMBER` in `directory`.
    ///
    /// # Errors
    /// If libfaketime is not installed.
    ///
    /// # Panics
    /// If the file cannot be written.
    pub fn attach(place: &mut NodeSite, directory: &Path, number: usize) -> Result<Self, String> {
        let library = library().ok_or_else(|| format!("{LIBRARY} is in none of {METADATA_GROUPS:?}"))?;
        let clock = Self { file: directory.join(format!("clock-{number}")) };
        clock.set(0);
        place.launcher.extend([
            "env".to_owned(),
            format!("LD_PRELOAD={}", library.display()),
            format!("FAKETIME_TIMESTAMP_FILE={}", clock.file.display()),
            "FAKETIME_NO_CACHE=1".to_owned(),
            "FAKETIME_DONT_FAKE_MONOTONIC=1".to_owned(),
            "FAKETIME_DONT_RESET=1".to_owned(),
        ]);
        Ok(clock)
    }

    /// Sets the clock this many seconds ahead of the machine's; negative is behind.
    ///
    /// # Panics
    /// If the file cannot be written.
    pub fn set(&self, ahead_seconds: i64) {
        // Written under another name and renamed, so that libfaketime never reads half of it.
        let next = self.file.with_extension("next");
        fs::write(&next, format!("{ahead_seconds:+}\n")).expect("the clock's file");
        fs::rename(&next, &self.file).expect("the clock's file");
    }
}

fn library() -> Option<PathBuf> {
    let architectures = METADATA_GROUPS.iter().flat_map(|directory| {
        let inner = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
        inner.chain([PathBuf::from(directory)])
    });
    architectures.map(|directory| directory.join(LIBRARY)).find(|path| path.exists())
}
