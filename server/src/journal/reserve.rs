//! Room on the disk that the log has before it needs it.
//!
//! ```text
//! changes.log.N: | records | reserved, without changing the length |
//! ```
//! So a disk that becomes full is noticed while what is under way can still be written. New writes are refused from then on, and
//! nobody who was let in has to wait for room. What an earlier start of the node had reserved is given back, so a node can start on a
//! full disk.

use super::segment::segments;
use super::writer::{Journal, Tail, is_full};
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::io::retry_on_intr;
use std::fs::{File, OpenOptions};
use std::io;
use std::path::Path;
use std::sync::atomic::Ordering;

/// How much is reserved at once.
const RESERVED_BYTES: u64 = 4 << 20;
/// With less than that, more is reserved.
const LEAST_BYTES: u64 = RESERVED_BYTES / 2;
/// What writes leave of it, for votes and the first entries of new leaders.
const RAFT_BYTES: u64 = 256 * 1024;

impl Tail {
    fn has_room(&self) -> bool {
        self.reserved_up_to >= self.length + LEAST_BYTES
    }

    fn reserve(&mut self) -> io::Result<()> {
        let reserve = || fallocate(&self.file, FallocateFlags::KEEP_SIZE, self.length, RESERVED_BYTES);
        match retry_on_intr(reserve).map_err(io::Error::from) {
            Ok(()) => self.reserved_up_to = self.length + RESERVED_BYTES,
            Err(error) if is_full(&error) => return Err(error),
            // This file system reserves nothing. That it is full shows when something is written.
            Err(_) => self.reserved_up_to = u64::MAX,
        }
        Ok(())
    }
}

impl Journal {
    /// Sees to it that there is room for the next records, and takes note if there is none.
    #[inline]
    pub(super) fn keep_room(&self, tail: &mut Tail) {
        if !tail.has_room() || self.is_full() {
            self.find_room(tail);
        }
        self.headroom_bytes.store(tail.reserved_up_to.saturating_sub(tail.length), Ordering::Relaxed);
    }

    /// Whether so many bytes of writes can be logged without a wait for room, during which no replica would answer heartbeats.
    #[inline]
    pub fn has_room_for(&self, bytes: usize) -> bool {
        let lacking = (bytes as u64 + RAFT_BYTES).saturating_sub(self.headroom_bytes.load(Ordering::Relaxed));
        lacking == 0 || !self.is_full() && self.free_bytes() >= lacking
    }

    /// Notes that so many bytes were refused. The disk counts as full until it has room for them.
    pub fn note_refusal(&self, bytes: usize) {
        self.refused_bytes.store(bytes as u64, Ordering::Relaxed);
        self.note_full(&io::ErrorKind::StorageFull.into());
    }

    #[cold]
    fn free_bytes(&self) -> u64 {
        statvfs(&self.directory).map_or(u64::MAX, |disk| disk.f_bavail.saturating_mul(disk.f_frsize))
    }

    #[cold]
    fn find_room(&self, tail: &mut Tail) {
        match if tail.has_room() { Ok(()) } else { tail.reserve() } {
            Ok(()) if self.free_bytes() < self.refused_bytes.load(Ordering::Relaxed) => {}
            Ok(()) => {
                self.refused_bytes.store(0, Ordering::Relaxed);
                self.note_room();
            }
            Err(error) => self.note_full(&error),
        }
    }
}

/// Gives back what is reserved behind the records of a file that nobody appends to any more.
pub(super) fn release(file: &File) {
    // A file system gives back what lies behind the end even if the length stays.
    if let Err(error) = file.metadata().and_then(|data| file.set_len(data.len())) {
        tracing::debug!(%error, "room that is reserved for the log is not given back");
    }
}

/// Gives back what earlier starts of the node had reserved. Nobody else may write there.
pub fn release_earlier(directory: &Path) {
    for segment in segments(directory).unwrap_or_default() {
        if let Ok(file) = OpenOptions::new().write(true).open(&segment.path) {
            release(&file);
        }
    }
}
