//! The checkpoint file format, and its reader.
//!
//! ```text
//! file:   "LARDER", format (u16), frames, index (a frame with JSON), offset of the index (u64), "THE END."
//! frame:  length (u32), checksum (u64), payload: one snapshot part (`keyspace::snapshot::part`)
//! ```
//! Integers are little-endian. The index has the offset of each partition's frames, and the position of its replica. It
//! is written last, so a file without an end was not finished. Checksums are XXH3, or SipHash-1-3 in files of format 1,
//! which are still read.
//!
//! The frames of a replica's items are followed by those of its Raft state (`RaftState`), which version 0.2 skips.
//! Version 0.3 skips the retained sections.

use super::CheckpointError;
use super::replayed::ReplayedReplicas;
use larder_base::clock::UnixMs;
use larder_base::ids::{PartitionId, ReplicaId};
use larder_base::libraries::Libraries;
use larder_base::map_epoch::PartitionMapEpoch;
use larder_base::search_catalog::Catalog;
use larder_base::users::Users;
use larder_keyspace::{Extent, Keyspace, KeyspaceShape};
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;
use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use xxhash_rust::xxh3::xxh3_64;

pub(super) const MAGIC: &[u8; 6] = b"LARDER";
pub(super) const FORMAT: u16 = 2;
pub(super) const END: &[u8; 8] = b"THE END.";
pub(super) const FRAME_HEAD_BYTES: u64 = 12;
/// A longer frame is damage. A frame holds a snapshot part, which is not much longer than 64 KiB, or the index.
pub(super) const FRAME_BYTES_MAX: u32 = 256 * 1024 * 1024;

/// The position of a checkpointed replica. Of two positions, the greater one has every write that was acknowledged
/// before the other was saved.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Position {
    #[serde(rename = "layout")]
    pub map_epoch: PartitionMapEpoch,
    /// The partition's generation.
    pub generation: u32,
    /// The last entry that was applied: term, leader and index. All 0 if the node was alone.
    pub applied: (u64, u64, u64),
    /// When it was saved, by the node's clock. Only counts for a node that was alone, whose file is the only one.
    pub saved_ms: UnixMs,
    /// Whether it was written at a clean shutdown, and the replica has not run since.
    pub is_final: bool,
    /// Whether the WAL has all later changes of the replica, up to its end.
    #[serde(default)]
    pub is_logged: bool,
    /// Whether the disk lacks entries that the replica has acknowledged: it installed a snapshot after this checkpoint,
    /// its WAL is damaged or missing, or a new generation could not apply the end of its log.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_gap: bool,
    /// Whether the replica was quarantined, so that it may lack a write whose entry it has applied.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_quarantined: bool,
    /// Names the consistent cut that it belongs to, if any: a checkpoint barrier, or an instant of a single node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cut: Option<u64>,
}

impl Position {
    /// How far the replica had come in the history of its partition.
    pub fn progress(&self) -> (u32, (u64, u64, u64)) {
        (self.generation, self.applied)
    }
}

/// One partition's part of a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Section {
    pub partition: PartitionId,
    pub position: Position,
    /// The partition's clock, by which deadlines are judged.
    pub clock: UnixMs,
    /// An uncommitted entry whose speculative effects the items have: term, leader and seed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "early")]
    pub speculative: Option<(u64, u64, u64)>,
    /// `None` for a partition without a group, and in files of version 0.2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub raft: Option<RaftPart>,
    /// [`Extent`] as a number.
    pub(super) extent: u8,
    pub(super) regions: u16,
    /// Where its frames begin, and how long they are together.
    pub(super) offset: u64,
    pub bytes: u64,
}

/// The index's summary of a replica's Raft state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftPart {
    #[serde(rename = "copy")]
    pub replica: ReplicaId,
    /// The last entry that a new generation could begin with: term, leader and index.
    pub usable: (u64, u64, u64),
    /// Whether that is the end of its log.
    pub is_all_usable: bool,
    /// The length of its frames, which follow those of the items.
    pub bytes: u64,
}

/// The metadata state at the time of the checkpoint, for a new cluster that is restored from it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Metadata {
    pub libraries: Libraries,
    pub users: Users,
    #[serde(default, skip_serializing_if = "Catalog::is_default")]
    pub search_catalog: Catalog,
}

impl Section {
    /// A section without any frames yet.
    pub fn new(partition: PartitionId, position: Position, clock: UnixMs, shape: KeyspaceShape) -> Self {
        Self {
            partition,
            position,
            clock,
            speculative: None,
            raft: None,
            extent: shape.extent as u8,
            regions: shape.regions,
            offset: 0,
            bytes: 0,
        }
    }

    /// Leaves out its first frame, which has `length` bytes.
    pub fn skip_frame(&mut self, length: usize) {
        let bytes = self.bytes.min(FRAME_HEAD_BYTES + length as u64);
        (self.offset, self.bytes) = (self.offset + bytes, self.bytes - bytes);
    }

    /// The shape of the partition's keyspace.
    pub fn shape(&self) -> Option<KeyspaceShape> {
        Some(KeyspaceShape { extent: self.extent()?, map_epoch: self.position.map_epoch, regions: self.regions })
    }

    /// The keys that the section holds.
    pub fn extent(&self) -> Option<Extent> {
        Extent::from_number(self.extent)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Index {
    /// The cluster's id.
    pub cluster: [u8; 20],
    pub sections: Vec<Section>,
    /// See [`CheckpointFile::retained`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub retained: Vec<Section>,
    /// See [`CheckpointFile::log_from`].
    #[serde(default)]
    pub log_from: Option<u64>,
    #[serde(default)]
    pub metadata: Metadata,
}

pub(super) fn checksum(format: u16, bytes: &[u8]) -> u64 {
    if format == 1 { SipHasher13::new().hash(bytes) } else { xxh3_64(bytes) }
}

/// A complete checkpoint: a file, or replicas in memory that stand in for one.
#[derive(Debug)]
pub struct CheckpointFile {
    path: PathBuf,
    content: Content,
    index: Index,
    /// Whether it comes from another cluster.
    is_adopted: bool,
    checksum: u64,
}

#[derive(Debug)]
enum Content {
    /// A file and its format number.
    File(File, u16),
    Memory(ReplayedReplicas),
}

impl CheckpointFile {
    /// Opens a file and reads its index. `None` if there is no file.
    pub fn open(path: &Path) -> Result<Option<Self>, CheckpointError> {
        let io = |source| CheckpointError::Io { path: path.to_owned(), source };
        let mut file = match File::open(path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(io(error)),
        };
        let damaged = |reason: &str| CheckpointError::Damaged { path: path.to_owned(), reason: reason.to_owned() };
        let mut head = [0; 8];
        file.read_exact(&mut head).map_err(|_| damaged("it has no beginning"))?;
        if &head[..6] != MAGIC {
            return Err(damaged("it is not a checkpoint file"));
        }
        let format = u16::from_le_bytes([head[6], head[7]]);
        if !(1..=FORMAT).contains(&format) {
            return Err(CheckpointError::Later { path: path.to_owned(), format });
        }
        let length = file.metadata().map_err(io)?.len();
        let mut end = [0; 16];
        file.seek(SeekFrom::Start(length.saturating_sub(16))).map_err(io)?;
        file.read_exact(&mut end).map_err(|_| damaged("its end is missing"))?;
        if &end[8..] != END {
            return Err(damaged("its end is missing"));
        }
        let (offset, _) = end.split_at(8);
        let offset = u64::from_le_bytes(offset.try_into().unwrap_or_default());
        let index =
            FileFrames::new(&file, format, path, offset, length.saturating_sub(16 + offset)).map_err(io)?.next();
        let index = index.ok_or_else(|| damaged("its index is missing"))??;
        let checksum = xxh3_64(&index);
        let index: Index = serde_json::from_slice(&index).map_err(|error| damaged(&error.to_string()))?;
        Ok(Some(Self {
            path: path.to_owned(),
            content: Content::File(file, format),
            index,
            is_adopted: false,
            checksum,
        }))
    }

    /// An in-memory checkpoint of these replicas, which stands in for the file at `path`.
    pub fn of_replicas(path: &Path, cluster: [u8; 20], replicas: Vec<(Section, Keyspace)>) -> Self {
        let sections = replicas.iter().map(|(section, _)| section.clone()).collect();
        let index = Index { cluster, sections, ..Index::default() };
        let replicas = replicas.into_iter().map(|(section, keyspace)| (section.partition, keyspace));
        let content = Content::Memory(ReplayedReplicas::new(replicas));
        Self { path: path.to_owned(), content, index, is_adopted: false, checksum: 0 }
    }

    pub fn is_in_memory(&self) -> bool {
        self.replayed().is_some()
    }

    /// The replicas, if they are in memory.
    pub(super) fn replayed(&self) -> Option<&ReplayedReplicas> {
        match &self.content {
            Content::File(..) => None,
            Content::Memory(repeated) => Some(repeated),
        }
    }

    /// Marks it as the backup that a new cluster is restored from: older than any state of that cluster.
    pub fn adopt(&mut self) {
        self.is_adopted = true;
        for section in self.index.sections.iter_mut().chain(&mut self.index.retained) {
            (section.position, section.raft) = Default::default();
        }
    }

    /// Notes that replicas have run since it was written.
    pub fn mark_outlived(&mut self) {
        self.index.sections.iter_mut().for_each(|section| section.position.is_final = false);
    }

    /// A checksum that identifies this checkpoint.
    pub fn checksum(&self) -> u64 {
        self.checksum
    }

    /// The segment of the write-ahead log that was begun with this checkpoint: 0 without a log, `None` in files of
    /// version 0.2.
    pub fn log_from(&self) -> Option<u64> {
        self.index.log_from
    }

    pub fn metadata(&self) -> &Metadata {
        &self.index.metadata
    }

    /// The encoded Raft state of a section, if it has one.
    pub fn raft_bytes(&self, section: &Section) -> Result<Option<Vec<u8>>, CheckpointError> {
        let Some(raft) = section.raft else { return Ok(None) };
        let part =
            Section { offset: section.offset.saturating_add(section.bytes), bytes: raft.bytes, ..section.clone() };
        let mut bytes = Vec::new();
        self.frames(&part)?.try_for_each(|frame| frame.map(|frame| bytes.extend(frame)))?;
        Ok(Some(bytes))
    }

    /// Records in all positions whether the WAL is complete, and whether a part of it is known to be missing.
    pub fn mark_logged(&mut self, is_whole: bool, has_gap: bool) {
        for Section { position, .. } in &mut self.index.sections {
            position.has_gap |= has_gap && !position.is_final;
            // Version 0.2 does not note whether it had a log.
            position.is_logged = is_whole && !position.has_gap && (position.is_logged || self.index.log_from.is_none());
        }
    }

    /// Whether it is a backup of another cluster that this one was restored from.
    pub fn is_adopted(&self) -> bool {
        self.is_adopted
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The id of the cluster whose items these are.
    pub fn cluster(&self) -> [u8; 20] {
        self.index.cluster
    }

    pub fn sections(&self) -> &[Section] {
        &self.index.sections
    }

    /// What is left of sections of earlier checkpoints: keys that have moved to other partitions, and may not be saved
    /// there yet.
    pub fn retained(&self) -> &[Section] {
        &self.index.retained
    }

    pub(super) fn damage(&self, reason: &impl ToString) -> CheckpointError {
        CheckpointError::Damaged { path: self.path.clone(), reason: reason.to_string() }
    }

    pub fn section(&self, partition: PartitionId) -> Option<&Section> {
        self.index.sections.iter().find(|section| section.partition == partition)
    }

    /// Reads the frames of a section, in order.
    pub fn frames(&self, section: &Section) -> Result<Frames, CheckpointError> {
        let io = |source| CheckpointError::Io { path: self.path.clone(), source };
        match &self.content {
            Content::File(file, format) => {
                Ok(Box::new(FileFrames::new(file, *format, &self.path, section.offset, section.bytes).map_err(io)?))
            }
            Content::Memory(repeated) => {
                let parts = repeated.parts(section.partition).map_err(io)?;
                Ok(Box::new(parts.into_iter().map(Ok)))
            }
        }
    }
}

/// The frames of a section, in order.
pub type Frames = Box<dyn Iterator<Item = Result<Vec<u8>, CheckpointError>>>;

/// An iterator over the frames in a file. Ends after the first damaged one.
struct FileFrames {
    path: PathBuf,
    format: u16,
    input: BufReader<Part>,
    left: u64,
}

/// A range of a file, read without moving the file offset, which other readers use, too.
struct Part {
    file: File,
    at: u64,
}

impl Read for Part {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let read = std::os::unix::fs::FileExt::read_at(&self.file, bytes, self.at)?;
        self.at += read as u64;
        Ok(read)
    }
}

impl FileFrames {
    fn new(file: &File, format: u16, path: &Path, offset: u64, bytes: u64) -> io::Result<Self> {
        let part = Part { file: file.try_clone()?, at: offset };
        Ok(Self { path: path.to_owned(), format, input: BufReader::with_capacity(1 << 20, part), left: bytes })
    }

    fn read(&mut self) -> io::Result<Vec<u8>> {
        let damaged = |reason: &str| io::Error::new(io::ErrorKind::InvalidData, reason);
        let mut head = [0; FRAME_HEAD_BYTES as usize];
        self.input.read_exact(&mut head)?;
        let (length, sum) = head.split_at(4);
        let length = u32::from_le_bytes(length.try_into().unwrap_or_default());
        let sum = u64::from_le_bytes(sum.try_into().unwrap_or_default());
        let rest = self.left.checked_sub(FRAME_HEAD_BYTES + u64::from(length));
        self.left = rest.filter(|_| length <= FRAME_BYTES_MAX).ok_or_else(|| damaged("a length is wrong"))?;
        let mut bytes = vec![0; length as usize];
        self.input.read_exact(&mut bytes)?;
        if checksum(self.format, &bytes) == sum { Ok(bytes) } else { Err(damaged("a checksum is wrong")) }
    }
}

impl Iterator for FileFrames {
    type Item = Result<Vec<u8>, CheckpointError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.left == 0 {
            return None;
        }
        Some(self.read().map_err(|source| {
            self.left = 0;
            let path = self.path.clone();
            match source.kind() {
                io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => {
                    CheckpointError::Damaged { path, reason: source.to_string() }
                }
                _ => CheckpointError::Io { path, source },
            }
        }))
    }
}

#[cfg(test)]
#[path = "file_tests.rs"]
mod tests;
