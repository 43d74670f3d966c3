//! WAL segments: the file format, and the reader.
//!
//! ```text
//! file:   "LARDLOG", format (u8), whether each record was synced before it was acknowledged (u8), boot id (16 bytes),
//!         records
//! record: length of the rest (u32), checksum of the rest (u64), kind (u8), partition (u16), generation (u32),
//!         index (u64), body
//! ```
//! Integers are little-endian. Version 0.2 knows the kinds up to `Solo`. A record of a later kind is the body of an
//! entry of partition 65,535, which that version skips.
//!
//! A crash may leave a torn tail: records that were never acknowledged as durable. An unreadable record is damage
//! instead if it lies within the length that the segment is known to have had (`bounds`), or if valid records follow
//! although there was no reboot.

use super::WalError;
use larder_base::ids::PartitionId;
use siphasher::sip::SipHasher13;
use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

const MAGIC: &[u8; 7] = b"LARDLOG";
const FORMAT: u8 = 1;
pub(super) const HEAD_BYTES: u64 = 25;
const NAME: &str = "changes.log";
/// Bytes of a record before its body, without length and checksum.
const FIXED_BYTES: usize = 15;
/// A longer record counts as damage.
const RECORD_BYTES_MAX: u32 = 2 << 30;
/// Length and checksum.
const PREFIX_BYTES: usize = 12;
/// What precedes the fixed part of a record that version 0.2 has to skip.
const ENVELOPE: [u8; FIXED_BYTES] = [RecordKind::Entry as u8, 0xff, 0xff, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
/// Bytes read at once in the search for a valid record.
const SEARCH_BYTES: usize = 1 << 20;

/// The kind of a WAL record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum RecordKind {
    /// An entry of the replica's Raft log, with this index.
    Entry = 1,
    /// A log truncation after this index.
    Truncate = 2,
    /// A generation begins here with this node's replica, at this index. The body says with which items.
    Begin = 3,
    /// The replica has installed a snapshot, whose items are not in the WAL.
    Gap = 4,
    /// The effects of a solo partition, as its entry with this index. Shorter than an `Entry`.
    Solo = 5,
    /// A replica begins to take part in its Raft group.
    Start = 6,
    /// A replica's vote.
    Vote = 7,
    /// The entries up to the one in the body are committed.
    Commit = 8,
}

impl RecordKind {
    fn from_number(number: u8) -> Option<Self> {
        [Self::Entry, Self::Truncate, Self::Begin, Self::Gap, Self::Solo, Self::Start, Self::Vote, Self::Commit]
            .into_iter()
            .find(|kind| *kind as u8 == number)
    }
}

/// One record. Its body is opaque to the WAL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record<B> {
    pub kind: RecordKind,
    pub partition: PartitionId,
    pub generation: u32,
    pub index: u64,
    pub body: B,
}

impl<B: AsRef<[u8]>> Record<B> {
    /// Appends the record to `out`.
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        let start = out.len();
        out.extend_from_slice(&[0; 12]);
        if self.kind as u8 > RecordKind::Solo as u8 {
            out.extend_from_slice(&ENVELOPE);
        }
        out.push(self.kind as u8);
        out.extend_from_slice(&self.partition.0.to_le_bytes());
        out.extend_from_slice(&self.generation.to_le_bytes());
        out.extend_from_slice(&self.index.to_le_bytes());
        out.extend_from_slice(self.body.as_ref());
        let rest = &out[start + 12..];
        let (length, sum) = (rest.len() as u32, SipHasher13::new().hash(rest));
        out[start..start + 4].copy_from_slice(&length.to_le_bytes());
        out[start + 4..start + 12].copy_from_slice(&sum.to_le_bytes());
    }
}

/// The kernel's boot id. If it is unchanged, unsynced writes were not lost.
fn boot_id() -> [u8; 16] {
    let text = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let digits: String = text.chars().filter(char::is_ascii_hexdigit).collect();
    u128::from_str_radix(&digits, 16).map_or([0; 16], u128::to_be_bytes)
}

pub(super) fn head(is_synced: bool) -> Vec<u8> {
    [&MAGIC[..], &[FORMAT, is_synced.into()], &boot_id()].concat()
}

pub(super) fn path_of(directory: &Path, number: u64) -> PathBuf {
    directory.join(format!("{NAME}.{number}"))
}

/// One file of the WAL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Segment {
    pub number: u64,
    pub path: PathBuf,
    /// The length up to which it is known to have had valid records.
    pub(super) valid_bytes: u64,
}

/// A segment's header and length.
#[derive(Debug, Clone, Copy)]
pub(super) struct Header {
    pub file_bytes: u64,
    pub is_valid: bool,
    /// Whether each record was synced before it was acknowledged.
    pub is_synced: bool,
    pub is_of_this_boot: bool,
}

/// How a segment ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    /// After a record.
    Clean,
    /// In a torn tail, which a crash has left of unsynced writes.
    Torn {
        /// Whether records that were acknowledged may be among them.
        is_lossy: bool,
    },
    /// At a record that was valid once.
    Damaged,
}

/// The WAL segments in a data directory, oldest first.
///
/// # Errors
/// If the directory cannot be read.
pub fn segments(directory: &Path) -> Result<Vec<Segment>, WalError> {
    let io = |source| WalError::Io { path: directory.to_owned(), source };
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).map_err(io)? {
        let path = entry.map_err(io)?.path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let number = name.strip_prefix(NAME).and_then(|rest| rest.strip_prefix('.')).and_then(|n| n.parse().ok());
        if let Some(number) = number {
            found.push(Segment { number, path, valid_bytes: 0 });
        }
    }
    found.sort_by_key(|segment| segment.number);
    Ok(found)
}

/// Reads the records of one file.
pub struct Records {
    path: PathBuf,
    input: BufReader<File>,
    /// Where the next record begins.
    at: u64,
    header: Header,
    valid_bytes: u64,
    /// Whether the last record that was tried goes beyond the end of the file.
    is_partial: bool,
    ending: Option<Ending>,
}

impl Segment {
    /// Renames the segment, so that it is no longer part of the WAL.
    ///
    /// # Errors
    /// If that fails.
    pub fn put_aside(&self) -> Result<(), WalError> {
        let aside = self.path.with_added_extension("unread");
        tracing::warn!(file = %aside.display(), "a segment of an earlier write-ahead log is kept under this name");
        fs::rename(&self.path, &aside).map_err(|source| WalError::Io { path: self.path.clone(), source })
    }

    /// Syncs the segment.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn sync(&self) -> Result<(), WalError> {
        let synced = File::open(&self.path).and_then(|file| file.sync_data());
        synced.map_err(|source| WalError::Io { path: self.path.clone(), source })
    }

    pub(super) fn header(&self) -> Result<Header, WalError> {
        let io = |source| WalError::Io { path: self.path.clone(), source };
        let file = File::open(&self.path).map_err(io)?;
        let file_bytes = file.metadata().map_err(io)?.len();
        let mut head = [0; HEAD_BYTES as usize];
        if file_bytes >= HEAD_BYTES {
            file.read_exact_at(&mut head, 0).map_err(io)?;
        }
        let is_valid = &head[..7] == MAGIC;
        if is_valid && head[7] != FORMAT {
            return Err(WalError::Later { path: self.path.clone(), format: head[7].into() });
        }
        // A system without a boot id cannot distinguish a crash from a power cut.
        let is_of_this_boot = is_valid && head[9..] == boot_id() && head[9..] != [0; 16];
        Ok(Header { file_bytes, is_valid, is_synced: is_valid && head[8] == 1, is_of_this_boot })
    }

    /// Opens the file for reading.
    ///
    /// # Errors
    /// If it cannot be read, or has another format.
    pub fn records(&self) -> Result<Records, WalError> {
        let io = |source| WalError::Io { path: self.path.clone(), source };
        let header = self.header()?;
        let mut input = BufReader::with_capacity(1 << 20, File::open(&self.path).map_err(io)?);
        let at = if header.is_valid { HEAD_BYTES } else { 0 };
        input.seek_relative(at as i64).map_err(io)?;
        let (path, valid_bytes) = (self.path.clone(), self.valid_bytes);
        Ok(Records { path, input, at, header, valid_bytes, is_partial: false, ending: None })
    }
}

/// The length and the checksum of the rest of a record.
fn prefix(bytes: &[u8]) -> (u32, u64) {
    (number(&bytes[..4]) as u32, number(&bytes[4..PREFIX_BYTES]))
}

fn number(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// Decodes what follows the prefix. `None` if it is not valid.
fn decode(mut rest: Vec<u8>, sum: u64) -> Option<Record<Vec<u8>>> {
    if SipHasher13::new().hash(&rest) != sum {
        return None;
    }
    let start = if rest.starts_with(&ENVELOPE) { FIXED_BYTES } else { 0 };
    let fixed = rest.get(start..start + FIXED_BYTES)?;
    let (kind, partition) = (RecordKind::from_number(fixed[0])?, PartitionId(number(&fixed[1..3]) as u16));
    let (generation, index) = (number(&fixed[3..7]) as u32, number(&fixed[7..]));
    Some(Record { kind, partition, generation, index, body: rest.split_off(start + FIXED_BYTES) })
}

impl Records {
    /// Where the next record would begin; 0 if the file has no valid header.
    pub fn at(&self) -> u64 {
        self.at
    }

    /// How the segment ends, once all records were read.
    pub fn ending(&self) -> Ending {
        self.ending.unwrap_or(Ending::Damaged)
    }

    fn read(&mut self) -> io::Result<Option<Record<Vec<u8>>>> {
        let left = self.header.file_bytes - self.at;
        self.is_partial = left < (PREFIX_BYTES + FIXED_BYTES) as u64;
        if self.is_partial || !self.header.is_valid {
            return Ok(None);
        }
        let mut head = [0; PREFIX_BYTES];
        self.input.read_exact(&mut head)?;
        let (length, sum) = prefix(&head);
        self.is_partial = PREFIX_BYTES as u64 + u64::from(length) > left;
        if self.is_partial || length > RECORD_BYTES_MAX {
            return Ok(None);
        }
        let mut rest = vec![0; length as usize];
        self.input.read_exact(&mut rest)?;
        Ok(decode(rest, sum).inspect(|_| self.at += PREFIX_BYTES as u64 + u64::from(length)))
    }

    /// Distinguishes a torn tail from damage. No valid record begins at `at`.
    fn judge(&self) -> io::Result<Ending> {
        let Header { file_bytes, is_valid, is_synced, is_of_this_boot } = self.header;
        if self.at == file_bytes {
            return Ok(Ending::Clean);
        }
        let is_followed = self.is_followed()?;
        // A file that was truncated is reported by its length, and keeps no node from starting.
        let was_valid = self.at < self.valid_bytes && (file_bytes >= self.valid_bytes || is_followed);
        // Only a power cut writes later pages without earlier ones, and the header is synced before any record.
        if was_valid || is_followed && (is_of_this_boot || !is_valid) {
            return Ok(Ending::Damaged);
        }
        Ok(Ending::Torn { is_lossy: is_followed || is_valid && !is_synced && !self.is_partial })
    }

    /// Whether a valid record begins anywhere after `at`.
    fn is_followed(&self) -> io::Result<bool> {
        const LEAST_BYTES: usize = PREFIX_BYTES + FIXED_BYTES;
        let (file, end) = (self.input.get_ref(), self.header.file_bytes);
        for start in (self.at + 1..end).step_by(SEARCH_BYTES) {
            let mut chunk = vec![0; (end - start).min((SEARCH_BYTES + LEAST_BYTES) as u64) as usize];
            file.read_exact_at(&mut chunk, start)?;
            for (at, head) in (start + PREFIX_BYTES as u64..).zip(chunk.windows(LEAST_BYTES)) {
                let fixed = &head[PREFIX_BYTES..];
                // Generations stay below 2^24 and indexes below 2^48. That spares almost all checksums.
                if fixed[6] != 0 || fixed[13..] != [0, 0] || RecordKind::from_number(fixed[0]).is_none() {
                    continue;
                }
                let (length, sum) = prefix(head);
                // Small integers in a user's value look like a prefix, but are hardly ever a checksum.
                if sum >> 32 != 0 && length <= RECORD_BYTES_MAX && at + u64::from(length) <= end {
                    let mut rest = vec![0; length as usize];
                    file.read_exact_at(&mut rest, at)?;
                    if decode(rest, sum).is_some() {
                        return Ok(true);
                    }
                }
            }
        }
        Ok(false)
    }
}

impl Iterator for Records {
    type Item = Result<Record<Vec<u8>>, WalError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.ending.is_some() {
            return None;
        }
        let ending = match self.read() {
            Ok(Some(record)) => return Some(Ok(record)),
            Ok(None) => self.judge(),
            Err(error) => Err(error),
        };
        self.ending = Some(*ending.as_ref().unwrap_or(&Ending::Damaged));
        ending.err().map(|source| Err(WalError::Io { path: self.path.clone(), source }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(index: u64, bytes: usize) -> Record<Vec<u8>> {
        let kind = if index.is_multiple_of(5) { RecordKind::Truncate } else { RecordKind::Entry };
        Record { kind, partition: PartitionId(index as u16 % 3), generation: 7, index, body: vec![index as u8; bytes] }
    }

    fn write(directory: &Path, records: &[Record<Vec<u8>>]) -> Segment {
        let mut bytes = head(false);
        records.iter().for_each(|record| record.write(&mut bytes));
        let segment = Segment { number: 3, path: path_of(directory, 3), valid_bytes: 0 };
        fs::write(&segment.path, bytes).unwrap();
        segment
    }

    fn read(segment: &Segment) -> (Vec<Record<Vec<u8>>>, bool) {
        let mut records = segment.records().unwrap();
        let read = records.by_ref().collect::<Result<_, _>>().unwrap();
        (read, records.ending() == Ending::Damaged)
    }

    /// Wherever the file ends, the whole records before are read, and nothing is called damaged.
    #[test]
    fn a_torn_tail_ends_the_log() {
        let dir = tempfile::tempdir().unwrap();
        let records: Vec<_> = (0..6).map(|index| record(index, index as usize * 7)).collect();
        let segment = write(dir.path(), &records);
        assert_eq!(read(&segment), (records.clone(), false));
        let whole = fs::read(&segment.path).unwrap();
        let (mut ends, mut at) = (Vec::new(), HEAD_BYTES as usize);
        for record in &records {
            at += 12 + FIXED_BYTES + record.body.len();
            ends.push(at);
        }
        assert_eq!(at, whole.len());
        for length in 0..whole.len() {
            let count = ends.iter().filter(|end| **end <= length).count();
            for rest in if length < HEAD_BYTES as usize { [0, 0] } else { [0, 40] } {
                fs::write(&segment.path, [&whole[..length], &vec![0; rest]].concat()).unwrap();
                // Zeros that complete a record by chance are its own.
                let (found, is_damaged) = read(&segment);
                assert!(found.len() >= count && found[..count] == records[..count], "{length} bytes");
                assert!(!is_damaged, "{length} bytes");
            }
        }
    }

    #[test]
    fn a_changed_byte_is_damage_if_records_follow_or_the_record_was_synced() {
        let dir = tempfile::tempdir().unwrap();
        let records: Vec<_> = (0..4).map(|index| record(index, 20)).collect();
        let segment = write(dir.path(), &records);
        let whole = fs::read(&segment.path).unwrap();
        let synced = Segment { valid_bytes: whole.len() as u64, ..segment.clone() };
        for at in HEAD_BYTES as usize..whole.len() {
            let mut bytes = whole.clone();
            bytes[at] ^= 0x41;
            fs::write(&segment.path, &bytes).unwrap();
            let place = (at - HEAD_BYTES as usize) / 47;
            assert_eq!(read(&segment), (records[..place].to_vec(), place < 3), "byte {at}");
            // After a reboot, unsynced pages may be missing anywhere.
            bytes[9] ^= 1;
            fs::write(&segment.path, &bytes).unwrap();
            assert_eq!((read(&segment).1, read(&synced).1), (false, true), "byte {at}");
        }
        fs::write(&segment.path, [&[0; 60], &whole[60..]].concat()).unwrap();
        assert_eq!(read(&segment), (Vec::new(), true), "without a header");
    }

    #[test]
    fn later_kinds_look_like_entries_of_no_partition() {
        let dir = tempfile::tempdir().unwrap();
        let records = vec![Record { kind: RecordKind::Vote, ..record(1, 9) }];
        let segment = write(dir.path(), &records);
        assert_eq!(read(&segment), (records, false));
        assert_eq!(fs::read(&segment.path).unwrap()[HEAD_BYTES as usize + PREFIX_BYTES..][..3], [1, 0xff, 0xff]);
    }

    #[test]
    fn files_are_found_in_order_and_a_later_format_is_named() {
        let dir = tempfile::tempdir().unwrap();
        for number in [10, 9, 1] {
            fs::write(path_of(dir.path(), number), head(true)).unwrap();
        }
        fs::write(dir.path().join("changes.log.5.unread"), "").unwrap();
        let found = segments(dir.path()).unwrap();
        assert_eq!(found.iter().map(|segment| segment.number).collect::<Vec<_>>(), [1, 9, 10]);
        found[0].put_aside().unwrap();
        assert_eq!(segments(dir.path()).unwrap().len(), 2);
        let mut bytes = head(true);
        bytes[7] = 2;
        fs::write(&found[1].path, bytes).unwrap();
        assert!(matches!(found[1].records(), Err(WalError::Later { format: 2, .. })));
    }
}
