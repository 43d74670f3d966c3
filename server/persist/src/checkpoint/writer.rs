//! Writes a checkpoint in the format of [`file`](super::file).

use super::file::{END, FORMAT, FRAME_BYTES_MAX, FRAME_HEAD_BYTES, Index, MAGIC, checksum};
use super::{CheckpointError, CheckpointFile, Holding, Metadata, RaftPart, Section};
use larder_base::disk::{directory_of, free_bytes, rename_durably};
use larder_keyspace::SnapshotHead;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Bytes between syncs, so that the final sync is short.
const SYNC_BYTES: u64 = 32 * 1024 * 1024;
/// Bytes between syncs while clients are served: smaller bursts hurt their latency less.
pub(super) const SYNC_BYTES_GENTLE: u64 = 8 * 1024 * 1024;
/// Bytes per write call, which takes the kernel a few tenths of a millisecond.
const WRITE_BYTES: usize = 256 * 1024;
/// Disk space that a checkpoint leaves free: the metadata group has to write to this disk, too.
const SPACE_LEFT_BYTES: u64 = 64 * 1024 * 1024;

/// Writes a checkpoint, section by section, to a temporary file beside the one that it replaces.
pub struct CheckpointWriter {
    path: PathBuf,
    out: BufWriter<File>,
    at: u64,
    pub(super) synced: u64,
    index: Index,
    /// The head of each section.
    heads: Vec<SnapshotHead>,
    space_left: u64,
    is_gentle: bool,
    /// See [`CheckpointWriter::take_waited`].
    waited: Duration,
}

impl CheckpointWriter {
    /// Begins a file that will replace `path`.
    pub fn create(path: &Path, cluster: [u8; 20]) -> Result<Self, CheckpointError> {
        Self::create_with(path, cluster, SPACE_LEFT_BYTES)
    }

    /// [`CheckpointWriter::create`] with the disk space that must stay free.
    pub fn create_with(path: &Path, cluster: [u8; 20], space_left: u64) -> Result<Self, CheckpointError> {
        let beside = beside(path);
        let create = || -> io::Result<BufWriter<File>> {
            let mut out = BufWriter::with_capacity(WRITE_BYTES, File::create(&beside)?);
            out.write_all(MAGIC)?;
            out.write_all(&FORMAT.to_le_bytes())?;
            Ok(out)
        };
        let out = create().map_err(|source| CheckpointError::Io { path: beside.clone(), source })?;
        let index = Index { cluster, log_from: Some(0), ..Index::default() };
        let writer = Self {
            path: path.to_owned(),
            out,
            at: 8,
            synced: 0,
            index,
            heads: Vec::new(),
            space_left,
            is_gentle: false,
            waited: Duration::ZERO,
        };
        writer.check_space(0)?;
        Ok(writer)
    }

    /// Syncs in small portions, and keeps the file out of the page cache. It is as large as the node's data and will
    /// not be read soon, and finding fresh memory for it takes the kernel as long as all other work of a checkpoint.
    pub fn be_gentle(&mut self) {
        self.is_gentle = true;
    }

    /// The time spent waiting for the disk since the last call.
    pub fn take_waited(&mut self) -> Duration {
        std::mem::take(&mut self.waited)
    }

    /// Fails unless the disk has space for `bytes` more.
    pub fn check_space(&self, bytes: u64) -> Result<(), CheckpointError> {
        if free_bytes(directory_of(&self.path)) < self.space_left + bytes {
            return Err(CheckpointError::NoSpace { path: self.path.clone(), left_mib: self.space_left >> 20 });
        }
        Ok(())
    }

    fn io<T>(&self, result: io::Result<T>) -> Result<T, CheckpointError> {
        result.map_err(|source| CheckpointError::Io { path: beside(&self.path), source })
    }

    /// See [`CheckpointFile::log_from`].
    pub fn set_log_from(&mut self, segment: u64) {
        self.index.log_from = Some(segment);
    }

    pub fn set_metadata(&mut self, metadata: Metadata) {
        self.index.metadata = metadata;
    }

    /// Begins a section. Frames go to it from now on.
    pub fn begin(&mut self, section: Section) {
        self.index.sections.push(Section { offset: self.at, bytes: 0, raft: None, ..section });
        self.heads.push(SnapshotHead::default());
    }

    /// Appends a frame to the present section.
    pub fn frame(&mut self, bytes: &[u8]) -> Result<(), CheckpointError> {
        let written = self.write_frame(bytes);
        self.io(written)?;
        if let Some((section, head)) = self.index.sections.last_mut().zip(self.heads.last_mut()) {
            section.bytes = self.at - section.offset;
            head.add(bytes);
        }
        if self.at - self.synced >= if self.is_gentle { SYNC_BYTES_GENTLE } else { SYNC_BYTES } {
            self.check_space(0)?;
            let synced = self.sync();
            self.io(synced)?;
            self.synced = self.at;
        }
        Ok(())
    }

    /// Ends the present section with a Raft state, whose encoding comes in `parts`.
    pub fn raft(
        &mut self,
        raft: RaftPart,
        parts: impl Iterator<Item = impl AsRef<[u8]>>,
    ) -> Result<(), CheckpointError> {
        let begun = self.at;
        for part in parts {
            let written = part.as_ref().chunks(WRITE_BYTES).try_for_each(|frame| self.write_frame(frame));
            self.io(written)?;
        }
        if let Some(section) = self.index.sections.last_mut() {
            section.raft = Some(RaftPart { bytes: self.at - begun, ..raft });
        }
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        self.out.flush()?;
        let begun = Instant::now();
        self.out.get_ref().sync_data()?;
        self.waited += begun.elapsed();
        if self.is_gentle {
            // Only advice: the file is all right without it.
            #[cfg(target_os = "linux")]
            let _ = rustix::fs::fadvise(self.out.get_ref(), 0, None, rustix::fs::Advice::DontNeed);
        }
        Ok(())
    }

    fn write_frame(&mut self, bytes: &[u8]) -> io::Result<()> {
        let length = u32::try_from(bytes.len()).ok().filter(|length| *length <= FRAME_BYTES_MAX);
        let length = length.ok_or_else(|| io::Error::other("a snapshot part is too long"))?;
        self.out.write_all(&length.to_le_bytes())?;
        self.out.write_all(&checksum(FORMAT, bytes).to_le_bytes())?;
        self.out.write_all(bytes)?;
        self.at += FRAME_HEAD_BYTES + u64::from(length);
        Ok(())
    }

    /// Appends a section of an earlier checkpoint unchanged.
    pub fn copy(&mut self, file: &CheckpointFile, section: &Section) -> Result<(), CheckpointError> {
        self.begin(section.clone());
        for frame in file.frames(section)? {
            self.frame(&frame?)?;
        }
        section.raft.map_or(Ok(()), |raft| self.raft(raft, file.raft_bytes(section)?.into_iter()))
    }

    /// Removes the current section from the index, and returns it.
    pub fn take_back(&mut self) -> Option<Section> {
        self.heads.pop();
        self.index.sections.pop()
    }

    /// Appends the items of the `previous` checkpoint that no later section owns: their keys have moved, and may be in
    /// no other file. To be called after the last section. Sections that are `released` are left out, and so is what
    /// is damaged. `initial` is the number of partitions that the cluster was founded with.
    pub fn retain(
        &mut self,
        previous: &CheckpointFile,
        initial: u16,
        is_released: impl Fn(&Section) -> bool,
    ) -> Result<(), CheckpointError> {
        let holding =
            |(section, head): (_, &SnapshotHead)| Some(Holding::new(section, head.key_map().ok()?, Some(initial)));
        let current: Vec<Holding> = self.index.sections.iter().zip(&self.heads).filter_map(holding).collect();
        let count = current.iter().filter_map(|it| Some(it.map.as_ref()?.partition_count())).max();
        let has_all = current.iter().any(Holding::is_single_partition) || Some(current.len()) >= count.map(usize::from);
        for old in previous.holdings(Some(initial)) {
            let later: Vec<Holding> = current.iter().filter(|it| it.rank() >= old.rank()).cloned().collect();
            if old.is_emptied() || is_released(&old.section) || later.iter().any(|it| it.has_keys_of(&old)) {
                continue;
            }
            self.begin(old.section.clone());
            let copied = self.copy_items(previous, &old.section, |key| old.is_latest(key, &later))?;
            let section = self.take_back();
            match copied {
                // Even without items it shows that keys were deleted, which an older section elsewhere may still have.
                Ok(has_items) => self.index.retained.extend(section.filter(|_| has_items || !has_all)),
                Err(error) if error.is_transient() => return Err(error),
                Err(error) => tracing::warn!(%error, "saved keys that have moved cannot be retained"),
            }
        }
        Ok(())
    }

    /// Appends the head of a section and its `wanted` items, and returns whether there are any. The inner error is one
    /// of `file`.
    fn copy_items(
        &mut self,
        file: &CheckpointFile,
        section: &Section,
        wanted: impl Fn(&[u8]) -> bool,
    ) -> Result<Result<bool, CheckpointError>, CheckpointError> {
        let (head, frames) = match file.head(section).and_then(|head| Ok((head, file.frames(section)?))) {
            Ok(opened) => opened,
            Err(error) => return Ok(Err(error)),
        };
        head.parts().iter().try_for_each(|part| self.frame(part))?;
        let mut has_items = false;
        for frame in frames {
            match frame.and_then(|frame| file.filter(&frame, &wanted)) {
                Ok(Some(part)) => {
                    has_items = true;
                    self.frame(&part)?;
                }
                Ok(None) => {}
                Err(error) => return Ok(Err(error)),
            }
        }
        Ok(Ok(has_items))
    }

    /// The sections so far.
    pub fn sections(&self) -> &[Section] {
        &self.index.sections
    }

    /// Ends the file, and puts it in the place of the old one. It is on disk when this returns. Returns its length.
    pub fn finish(mut self) -> Result<u64, CheckpointError> {
        let finished = self.write_end();
        self.io(finished)?;
        Ok(self.at)
    }

    fn write_end(&mut self) -> io::Result<()> {
        let offset = self.at;
        let index = serde_json::to_vec(&self.index).map_err(io::Error::other)?;
        self.write_frame(&index)?;
        self.out.write_all(&offset.to_le_bytes())?;
        self.out.write_all(END)?;
        self.out.flush()?;
        rename_durably(&beside(&self.path), &self.path)
    }
}

impl Drop for CheckpointWriter {
    /// Leaves nothing of a file that was not finished. After [`CheckpointWriter::finish`] there is nothing under this
    /// name.
    fn drop(&mut self) {
        let _ = fs::remove_file(beside(&self.path));
    }
}

fn beside(path: &Path) -> PathBuf {
    path.with_added_extension("new")
}
