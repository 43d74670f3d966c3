//! Preallocates disk space for the WAL.
//!
//! ```text
//! changes.log.N: | records | preallocated, without changing the length |
//! ```
//! A full disk is thus noticed while the writes in flight still fit. New writes are refused from then on, and no
//! admitted write waits for space. Space that an earlier run preallocated is released, so a node can start on a full
//! disk.

use super::segment::segments;
use super::writer::{Tail, Wal, is_full};
use larder_base::disk;
use std::fs::{File, OpenOptions};
use std::io;
use std::path::Path;
use std::sync::atomic::Ordering;

/// Bytes preallocated at once.
const RESERVED_BYTES: u64 = 4 << 20;
/// More is preallocated when less than this is left.
const LEAST_BYTES: u64 = RESERVED_BYTES / 2;
/// The part that client writes must leave free, for votes and the first entries of new leaders.
const RAFT_BYTES: u64 = 256 * 1024;

#[cfg(target_os = "linux")]
fn allocate_from(file: &File, offset: u64) -> io::Result<()> {
    use rustix::fs::{FallocateFlags, fallocate};
    Ok(rustix::io::retry_on_intr(|| fallocate(file, FallocateFlags::KEEP_SIZE, offset, RESERVED_BYTES))?)
}

#[cfg(not(target_os = "linux"))]
fn allocate_from(_: &File, _: u64) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

impl Tail {
    fn has_room(&self) -> bool {
        self.reserved_up_to >= self.length + LEAST_BYTES
    }

    fn reserve(&mut self) -> io::Result<()> {
        match allocate_from(&self.file, self.length) {
            Ok(()) => self.reserved_up_to = self.length + RESERVED_BYTES,
            Err(error) if is_full(&error) => return Err(error),
            // This file system cannot preallocate. A full disk shows only when a write fails.
            Err(_) => self.reserved_up_to = u64::MAX,
        }
        Ok(())
    }
}

impl Wal {
    /// Preallocates space for the next records, and updates whether the disk counts as full.
    #[inline]
    pub(super) fn preallocate(&self, tail: &mut Tail) {
        if !tail.has_room() || self.is_full() {
            self.find_space(tail);
        }
        self.headroom_bytes.store(tail.reserved_up_to.saturating_sub(tail.length), Ordering::Relaxed);
    }

    /// Whether `bytes` of writes can be logged without waiting for space, during which no replica would answer
    /// heartbeats.
    #[inline]
    pub fn has_space_for(&self, bytes: usize) -> bool {
        let lacking = (bytes as u64 + RAFT_BYTES).saturating_sub(self.headroom_bytes.load(Ordering::Relaxed));
        lacking == 0 || !self.is_full() && self.free_bytes() >= lacking
    }

    /// Records that a write of `bytes` was refused. The disk counts as full until it has that much space.
    pub fn note_refusal(&self, bytes: usize) {
        self.refused_bytes.store(bytes as u64, Ordering::Relaxed);
        self.note_full(&io::ErrorKind::StorageFull.into());
    }

    #[cold]
    fn free_bytes(&self) -> u64 {
        disk::free_bytes(&self.directory)
    }

    #[cold]
    fn find_space(&self, tail: &mut Tail) {
        match if tail.has_room() { Ok(()) } else { tail.reserve() } {
            Ok(()) if self.free_bytes() < self.refused_bytes.load(Ordering::Relaxed) => {}
            Ok(()) => {
                self.refused_bytes.store(0, Ordering::Relaxed);
                self.note_space_available();
            }
            Err(error) => self.note_full(&error),
        }
    }
}

/// Releases the preallocated space of a segment that gets no more records.
pub(super) fn release(file: &File) {
    // Truncating to the same length releases the space beyond the end.
    if let Err(error) = file.metadata().and_then(|data| file.set_len(data.len())) {
        larder_base::debug!(%error, "cannot release the space preallocated for the write-ahead log");
    }
}

/// Releases the space that earlier runs of the node preallocated. No other process may write to these segments.
pub fn release_earlier(directory: &Path) {
    for segment in segments(directory).unwrap_or_default() {
        if let Ok(file) = OpenOptions::new().write(true).open(&segment.path) {
            release(&file);
        }
    }
}
