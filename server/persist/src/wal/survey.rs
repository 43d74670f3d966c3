//! Inspects the write-ahead log at startup, by the segments' headers and lengths alone.

use super::WalError;
use super::bounds::{Bound, Bounds};
use super::segment::{HEAD_BYTES, Segment, path_of, segments};
use std::path::{Path, PathBuf};

/// The state of the WAL that earlier runs left.
#[derive(Debug, Clone)]
pub struct WalSurvey {
    pub(super) directory: PathBuf,
    /// Oldest first.
    pub segments: Vec<Segment>,
    /// Whether it has every record that was acknowledged, unless reading it finds damage.
    pub is_complete: bool,
    /// Descriptions of missing data that neither a crash nor a power cut explains.
    pub problems: Vec<String>,
    /// Whether it continues a checkpoint, as far as is known.
    pub has_checkpoint: Option<bool>,
    /// The number of the next segment.
    pub(super) next: u64,
    checkpoint: u64,
}

impl WalSurvey {
    /// `checkpoint` is the first segment that the node's checkpoint does not cover: 0 without a checkpoint or log, and
    /// `None` for a checkpoint of version 0.2. `has_logged` says whether the last start of the node had a log, if that
    /// is known.
    ///
    /// # Errors
    /// If the directory or a segment cannot be read.
    pub fn take(directory: &Path, checkpoint: Option<u64>, has_logged: Option<bool>) -> Result<Self, WalError> {
        let mut segments = segments(directory)?;
        let headers = segments.iter().map(Segment::header).collect::<Result<Vec<_>, _>>()?;
        let mut bounds = Bounds::read(directory);
        let listed = bounds.as_ref().and_then(|bounds| bounds.segments.keys().last().copied()).unwrap_or(0);
        let next = segments.last().map_or(0, |last| last.number).max(listed).max(checkpoint.unwrap_or(0)) + 1;
        let mut problems = Vec::new();
        // A segment is listed before it gets a record. Version 0.2 lists none, and removes segments without a note.
        let mut unlisted = segments.iter().zip(&headers).filter(|(segment, _)| segment.number > listed);
        if unlisted.any(|(_, header)| header.file_bytes > HEAD_BYTES || checkpoint.is_none()) {
            bounds = None;
        }
        match &bounds {
            Some(bounds) => {
                let missing = bounds.segments.keys().filter(|number| !segments.iter().any(|it| it.number == **number));
                problems.extend(missing.map(|number| format!("{} is missing", path_of(directory, *number).display())));
                match checkpoint.unwrap_or(0) {
                    covered if covered < bounds.checkpoint => {
                        problems.push("the checkpoint that it continues is missing, or was replaced".into())
                    }
                    covered if covered > listed => problems.push("it is older than the checkpoint".into()),
                    _ => {}
                }
            }
            None if segments.is_empty() && has_logged == Some(true) => problems.push("its files are missing".into()),
            None => {}
        }
        let mut is_complete = has_logged != Some(false)
            && bounds.as_ref().map_or(!segments.is_empty(), |bounds| bounds.incomplete_below <= bounds.checkpoint);
        for (segment, header) in segments.iter_mut().zip(headers) {
            // One that is not listed is too old for the list, or was never used.
            let unlisted = Bound { is_closed: bounds.is_some(), ..Bound::default() };
            let bound = bounds.as_ref().and_then(|all| all.segments.get(&segment.number).copied()).unwrap_or(unlisted);
            segment.valid_bytes = bound.synced_bytes.max(if header.is_of_this_boot { bound.written_bytes } else { 0 });
            if header.file_bytes < segment.valid_bytes {
                let (file, has, had) = (segment.path.display(), header.file_bytes, segment.valid_bytes);
                problems.push(format!("{file} has {has} bytes, but had at least {had}"));
            }
            is_complete &= bound.is_closed || header.is_synced || header.is_of_this_boot;
        }
        is_complete &= problems.is_empty();
        // Without its bounds, nothing says that a log of this version is complete.
        is_complete &= bounds.is_some() || has_logged.is_none() || checkpoint.is_none();
        let (checkpoint, has_checkpoint) = (checkpoint.unwrap_or(0), bounds.map(|bounds| bounds.checkpoint > 0));
        Ok(Self { directory: directory.to_owned(), segments, is_complete, problems, has_checkpoint, next, checkpoint })
    }

    /// Records that the checkpoint is complete, so that these segments are not needed.
    pub fn cover(&mut self) {
        self.is_complete = true;
        self.problems.clear();
        self.segments.iter_mut().for_each(|segment| segment.valid_bytes = 0);
    }

    /// Syncs the segments, and returns the bounds with which the log goes on.
    pub(super) fn close(&self) -> Result<Bounds, WalError> {
        let incomplete_below = if self.is_complete { 0 } else { self.next };
        let mut bounds = Bounds { checkpoint: self.checkpoint, incomplete_below, ..Bounds::default() };
        for segment in &self.segments {
            segment.sync()?;
            let synced_bytes = segment.valid_bytes;
            bounds.segments.insert(segment.number, Bound { synced_bytes, written_bytes: 0, is_closed: true });
        }
        Ok(bounds)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::{Record, RecordKind, SyncMode, Wal, remove_bounds};
    use larder_base::ids::PartitionId;
    use std::fs;

    /// A log of two segments, which continues a checkpoint that covers segment 1.
    fn logged(mode: SyncMode) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        let mut survey = WalSurvey::take(dir.path(), Some(0), None).unwrap();
        survey.cover();
        let wal = Wal::open_after(&survey, mode, false).unwrap();
        wal.forget(wal.rotate().unwrap(), |_, _, _| true);
        for index in 1..3 {
            let (kind, partition) = (RecordKind::Entry, PartitionId(0));
            wal.append([Record { kind, partition, generation: 1, index, body: [7; 50] }], None);
            wal.write();
            (index == 1).then(|| wal.rotate());
        }
        dir
    }

    fn take(directory: &Path, checkpoint: u64) -> (bool, usize) {
        let survey = WalSurvey::take(directory, Some(checkpoint), Some(true)).unwrap();
        (survey.is_complete, survey.problems.len())
    }

    fn reboot(directory: &Path) {
        for segment in segments(directory).unwrap() {
            let mut bytes = fs::read(&segment.path).unwrap();
            bytes[9] ^= 1;
            fs::write(&segment.path, bytes).unwrap();
        }
    }

    #[test]
    fn a_reboot_leaves_only_a_synced_log_complete() {
        for (mode, is_complete) in [(SyncMode::Always, true), (SyncMode::EverySecond, false)] {
            let dir = logged(mode);
            assert_eq!(take(dir.path(), 2), (true, 0));
            reboot(dir.path());
            assert_eq!(take(dir.path(), 2), (is_complete, 0));
            // The next start does not change that, but its checkpoint does.
            let survey = WalSurvey::take(dir.path(), Some(2), Some(true)).unwrap();
            let wal = Wal::open_after(&survey, mode, false).unwrap();
            assert_eq!(take(dir.path(), 2), (is_complete, 0));
            let next = wal.rotate().unwrap();
            wal.forget(next, |_, _, _| true);
            assert_eq!(take(dir.path(), next), (true, 0));
        }
    }

    #[test]
    fn missing_data_is_reported() {
        for number in [2, 3] {
            for length in [None, Some(0), Some(HEAD_BYTES)] {
                let dir = logged(SyncMode::Always);
                let path = path_of(dir.path(), number);
                match length {
                    None => fs::remove_file(path).unwrap(),
                    Some(length) => fs::File::options().write(true).open(path).unwrap().set_len(length).unwrap(),
                }
                assert_eq!(take(dir.path(), 2), (false, 1), "segment {number}, {length:?}");
            }
        }
        let dir = logged(SyncMode::Always);
        assert_eq!([0, 1, 4].map(|checkpoint| take(dir.path(), checkpoint)), [(false, 1); 3], "another checkpoint");
        remove_bounds(dir.path());
        assert_eq!(take(dir.path(), 2), (false, 0));
    }
}
