//! The file `changes.bounds`: which segments the write-ahead log has, and a lower bound of each one's length. Without
//! it, a log that was truncated, emptied or deleted would look like one that ends there.
//!
//! ```text
//! "LARDEND", format (u8), checksum of the rest (u64), checkpoint (u64), incomplete below (u64), count (u8),
//! for each segment: number, synced bytes, written bytes (u64 each), closed (u8)
//! ```
//! It fits into one sector and is overwritten in place, so an update is atomic and needs no free space.

use bytes::{Buf, BufMut};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use xxhash_rust::xxh3::xxh3_64;

const MAGIC: &[u8; 8] = b"LARDEND\x01";
const SECTOR_BYTES: usize = 512;
/// The most segments that fit. If there are more, the newest are listed.
const SEGMENTS_MAX: usize = 19;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Bounds {
    /// The log continues a checkpoint that covers the segments below this number.
    pub checkpoint: u64,
    /// Segments below this number may lack acknowledged records.
    pub incomplete_below: u64,
    pub segments: BTreeMap<u64, Bound>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Bound {
    pub synced_bytes: u64,
    /// Holds only until the machine reboots.
    pub written_bytes: u64,
    /// Whether the segment was synced after its last record.
    pub is_closed: bool,
}

fn path(directory: &Path) -> PathBuf {
    directory.join("changes.bounds")
}

/// Removes the file: the log is switched off, or belongs to another cluster.
pub fn remove_bounds(directory: &Path) {
    let _ = fs::remove_file(path(directory));
}

impl Bounds {
    /// `None` if the file is missing or damaged.
    pub fn read(directory: &Path) -> Option<Self> {
        let sector = fs::read(path(directory)).ok()?;
        let mut rest = sector.strip_prefix(MAGIC)?;
        if rest.try_get_u64_le().ok()? != xxh3_64(rest) {
            return None;
        }
        let (checkpoint, incomplete_below) = (rest.try_get_u64_le().ok()?, rest.try_get_u64_le().ok()?);
        let mut segments = BTreeMap::new();
        for _ in 0..rest.try_get_u8().ok()? {
            let number = rest.try_get_u64_le().ok()?;
            let (synced_bytes, written_bytes) = (rest.try_get_u64_le().ok()?, rest.try_get_u64_le().ok()?);
            segments.insert(number, Bound { synced_bytes, written_bytes, is_closed: rest.try_get_u8().ok()? != 0 });
        }
        Some(Self { checkpoint, incomplete_below, segments })
    }

    fn encode(&self) -> Vec<u8> {
        let mut sector = MAGIC.to_vec();
        [0, self.checkpoint, self.incomplete_below].into_iter().for_each(|number| sector.put_u64_le(number));
        sector.put_u8(self.segments.len().min(SEGMENTS_MAX) as u8);
        for (number, bound) in self.segments.iter().rev().take(SEGMENTS_MAX) {
            [*number, bound.synced_bytes, bound.written_bytes].into_iter().for_each(|number| sector.put_u64_le(number));
            sector.put_u8(bound.is_closed.into());
        }
        sector.resize(SECTOR_BYTES, 0);
        let checksum = xxh3_64(&sector[16..]);
        sector[8..16].copy_from_slice(&checksum.to_le_bytes());
        sector
    }
}

/// The open file.
pub(super) struct BoundsFile {
    file: File,
    bounds: Mutex<Bounds>,
}

impl BoundsFile {
    /// Opens the file. It gets `bounds` with the first update.
    pub fn open(directory: &Path, bounds: Bounds) -> io::Result<Self> {
        let file = OpenOptions::new().write(true).create(true).truncate(false).open(path(directory))?;
        Ok(Self { file, bounds: Mutex::new(bounds) })
    }

    /// Changes the file and syncs it.
    pub fn change(&self, change: impl FnOnce(&mut Bounds)) -> io::Result<()> {
        self.write(change).and_then(|()| self.sync())
    }

    /// Raises the bounds of a segment, without a sync. If that fails, the earlier bounds still hold.
    pub fn raise(&self, number: u64, to: Bound) {
        let _ = self.write(|bounds| {
            if let Some(bound) = bounds.segments.get_mut(&number) {
                bound.synced_bytes = bound.synced_bytes.max(to.synced_bytes);
                bound.written_bytes = bound.written_bytes.max(to.written_bytes);
                bound.is_closed |= to.is_closed;
            }
        });
    }

    pub fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn write(&self, change: impl FnOnce(&mut Bounds)) -> io::Result<()> {
        let mut bounds = self.bounds.lock();
        change(&mut bounds);
        self.file.write_all_at(&bounds.encode(), 0)
    }
}
