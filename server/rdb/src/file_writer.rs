//! Writes RDB files, item by item.

use super::file::{AUX, DATABASE, DEADLINE_MS, END, FUNCTION, READ_BYTES};
use super::module::{self, TypeId};
use super::{Reader, Writer, crc64, json, valkey};
use larder_base::disk::{directory_of, rename_durably};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// The length of the magic word and the version.
const HEAD_BYTES: usize = 9;

/// The value of the auxiliary field `name`, if the file that begins with `bytes` has it as its first record.
pub fn first_aux_field(bytes: &[u8], name: &[u8]) -> Option<Vec<u8>> {
    let mut reader = Reader::new(bytes.get(HEAD_BYTES..)?.strip_prefix(&[AUX])?);
    if *reader.string().ok()? != *name {
        return None;
    }
    Some(reader.string().ok()?.into_owned())
}

/// The file that a symbolic link names. A rename would replace the link itself.
fn target_of(path: &Path) -> PathBuf {
    let followed = |path: &PathBuf| Some(directory_of(path).join(fs::read_link(path).ok()?));
    // As many links as Linux follows.
    std::iter::successors(Some(path.to_owned()), followed).take(40).last().unwrap_or_default()
}

/// The server that the file is written for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TargetServer {
    /// Redis, and Valkey if no field of a hash expires.
    Redis,
    /// Valkey from version 9 on.
    Valkey,
}

enum Target {
    /// `part` is the path of the temporary file.
    File { path: PathBuf, part: PathBuf },
    /// The length and the checksum of what was written.
    Stream { bytes: u64, sum: u64 },
}

/// Writes an RDB file from DUMP payloads. The data goes to a temporary file next to the target, which is renamed when
/// complete and removed otherwise; or to a stream, which lacks its checksum until it is complete.
pub struct FileWriter {
    target: Target,
    out: BufWriter<File>,
    reads: TargetServer,
    version: u16,
    /// The names of the module types among its items.
    module_types: BTreeSet<String>,
    database: u64,
    /// The databases and keys of the documents that are too deep for Redis, if they are looked for.
    too_deep: Option<BTreeSet<(u64, Vec<u8>)>>,
    is_complete: bool,
}

impl Drop for FileWriter {
    fn drop(&mut self) {
        if let (Target::File { part, .. }, false) = (&self.target, self.is_complete) {
            let _ = fs::remove_file(part);
        }
    }
}

impl FileWriter {
    /// Creates a file that only its owner may read. Its temporary name is unique, so two writers do not mix their data.
    pub fn create(path: &Path, reads: TargetServer) -> io::Result<Self> {
        let path = &target_of(path);
        let is_other = fs::metadata(path).is_ok_and(|found| !found.is_file());
        let name =
            path.file_name().filter(|_| !is_other).ok_or_else(|| io::Error::other("it is not a regular file"))?;
        let mut prefix = name.to_owned();
        prefix.push(".");
        let (file, part) =
            tempfile::Builder::new().prefix(&prefix).suffix(".part").tempfile_in(directory_of(path))?.keep()?;
        Self::begin(file, Target::File { path: path.clone(), part }, reads)
    }

    /// Writes a file for Redis to a pipe. Its header has the highest version that an item may need.
    pub fn stream(out: File) -> io::Result<Self> {
        Self::begin(out, Target::Stream { bytes: 0, sum: 0 }, TargetServer::Redis)
    }

    fn begin(file: File, target: Target, reads: TargetServer) -> io::Result<Self> {
        let head = match (reads, &target) {
            // The version is known at the end.
            (TargetServer::Redis, Target::File { .. }) => "REDIS0000".to_owned(),
            (TargetServer::Redis, Target::Stream { .. }) => format!("REDIS{:04}", super::VERSION_OF_TIMED_HASHES),
            (TargetServer::Valkey, _) => "VALKEY080".to_owned(),
        };
        let (out, version) = (BufWriter::with_capacity(READ_BYTES, file), super::VERSION_WRITTEN);
        let mut writer = Self {
            target,
            out,
            reads,
            version,
            module_types: BTreeSet::new(),
            database: 0,
            too_deep: None,
            is_complete: false,
        };
        writer.put(head.as_bytes())?;
        Ok(writer)
    }

    fn put(&mut self, data: &[u8]) -> io::Result<()> {
        if let Target::Stream { bytes, sum } = &mut self.target {
            (*bytes, *sum) = (*bytes + data.len() as u64, crc64::continued(*sum, data));
        }
        self.out.write_all(data)
    }

    fn write(&mut self, opcode: u8, write: impl FnOnce(&mut Writer)) -> io::Result<()> {
        let mut writer = Writer::new(opcode);
        write(&mut writer);
        self.put(&writer.into_bytes())
    }

    /// The number of bytes written so far.
    pub fn position(&mut self) -> io::Result<u64> {
        match self.target {
            Target::File { .. } => self.out.stream_position(),
            Target::Stream { bytes, .. } => Ok(bytes),
        }
    }

    /// Drops what was written after a [position](FileWriter::position). Returns false if that has gone to a stream.
    pub fn truncate(&mut self, position: u64) -> io::Result<bool> {
        if let Target::Stream { bytes, .. } = self.target {
            return Ok(bytes == position);
        }
        self.out.seek(SeekFrom::Start(position))?;
        self.out.get_ref().set_len(position).map(|()| true)
    }

    /// Adds an auxiliary field.
    pub fn aux_field(&mut self, name: &[u8], value: &[u8]) -> io::Result<()> {
        self.write(AUX, |writer| {
            writer.string(name);
            writer.string(value);
        })
    }

    /// The items that follow are in this database.
    pub fn database(&mut self, number: u64) -> io::Result<()> {
        self.database = number;
        self.write(DATABASE, |writer| writer.length(number))
    }

    /// Adds a library of functions.
    pub fn library(&mut self, code: &[u8]) -> io::Result<()> {
        self.write(FUNCTION, |writer| writer.string(code))
    }

    /// Whether it has a value of this module type, so that only a server with that module loads it.
    pub fn has_module_type(&self, name: &str) -> bool {
        self.module_types.contains(name)
    }

    /// From now on, notes the JSON documents for which Redis would refuse the file.
    pub fn watch_depth(&mut self) {
        self.too_deep = (self.reads == TargetServer::Redis).then(BTreeSet::new);
    }

    /// Names the keys of those documents.
    pub fn too_deep(&self) -> impl Iterator<Item = String> {
        self.too_deep.iter().flatten().map(|(database, key)| format!("{} in database {database}", key.escape_ascii()))
    }

    /// Marks the next item as blessed, if it is. Other servers skip the mark.
    pub fn blessing(&mut self, is_blessed: bool) -> io::Result<()> {
        if is_blessed { self.aux_field(super::file::BLESSED_FIELD, b"1") } else { Ok(()) }
    }

    /// Gives the next item memcached flags, unless they are 0. Other servers skip them.
    pub fn flags(&mut self, flags: u32) -> io::Result<()> {
        if flags == 0 { Ok(()) } else { self.aux_field(super::file::FLAGS_FIELD, flags.to_string().as_bytes()) }
    }

    /// Adds an item, given its DUMP payload.
    pub fn item(&mut self, key: &[u8], deadline_ms: Option<u64>, payload: &[u8]) -> io::Result<()> {
        let malformed = || io::Error::new(io::ErrorKind::InvalidData, "invalid DUMP payload");
        let (value, _checksum) = payload.split_last_chunk::<8>().ok_or_else(malformed)?;
        let (value, version) = value.split_last_chunk::<2>().ok_or_else(malformed)?;
        let translated = match self.reads {
            TargetServer::Redis => None,
            TargetServer::Valkey => valkey::translated(value).map_err(|_| malformed())?,
        };
        let value = translated.as_deref().unwrap_or(value);
        let (type_byte, value) = value.split_first().ok_or_else(malformed)?;
        if *type_byte == module::TYPE {
            self.module_types.insert(TypeId(Reader::new(value).length().map_err(|_| malformed())?).name());
        }
        if let Some(keys) = self.too_deep.as_mut().filter(|_| json::depth(payload) > Some(json::REDIS_DEPTH_MAX)) {
            keys.insert((self.database, key.to_vec()));
        }
        self.version = self.version.max(u16::from_le_bytes(*version));
        if let Some(deadline_ms) = deadline_ms {
            self.write(DEADLINE_MS, |writer| writer.raw(&deadline_ms.to_le_bytes()))?;
        }
        self.write(*type_byte, |writer| writer.string(key))?;
        self.put(value)
    }

    /// Whether only Redis from version 7.4 on can read it, because fields of hashes expire.
    pub fn has_timed_fields(&self) -> bool {
        self.reads == TargetServer::Redis && self.version >= super::VERSION_OF_TIMED_HASHES
    }

    /// Completes the file and renames it to the target. The data and the rename are synced when this returns.
    pub fn finish(mut self) -> io::Result<()> {
        self.put(&[END])?;
        let (path, part) = match &self.target {
            Target::File { path, part } => (path, part),
            Target::Stream { sum, .. } => {
                return self.out.write_all(&sum.to_le_bytes()).and_then(|()| self.out.flush());
            }
        };
        self.out.flush()?;
        if self.reads == TargetServer::Redis {
            self.out.get_ref().write_all_at(format!("{:04}", self.version).as_bytes(), 5)?;
        }
        let (mut sum, mut written, mut buffer) = (0, File::open(part)?, vec![0; READ_BYTES]);
        loop {
            let read = written.read(&mut buffer)?;
            if read == 0 {
                break;
            }
            sum = crc64::continued(sum, &buffer[..read]);
        }
        self.out.write_all(&sum.to_le_bytes())?;
        self.out.flush()?;
        rename_durably(part, path)?;
        self.is_complete = true;
        Ok(())
    }
}
