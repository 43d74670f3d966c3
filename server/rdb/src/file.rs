//! Reads RDB files, item by item. [`file_writer`](super::file_writer) writes them. Values are not decoded, but returned
//! as DUMP payloads.
//!
//! ```text
//! file:    magic and version (9 bytes), records, 255, checksum (u64, from version 5 on; 0: none)
//! record:  a byte below 128: the type of an item, then its key and value; or an opcode and what belongs to it
//! ```

use super::module::{self, TypeId};
use super::module_aux::ModuleData;
use super::payload::VERSION_OF_VALKEY_9;
use super::skip::{skip_array, skip_key_metadata, skip_lengths, skip_value};
use super::templates::{self, Template, Templates};
use super::{KEY_METADATA, Malformed, Reader, crc64};
use std::io::{self, Read};

/// Opcodes of the records that are not items. The first is from Redis Enterprise, and carries a key's usage data.
const ENTERPRISE_USE: u8 = 107;
/// The next key is protected from eviction (after Redis 8.10). The opcode has no operands.
const NO_EVICTION: u8 = 241;
const HASH_TEMPLATE: u8 = 242;
/// In Valkey, the opcode of key metadata marks a slot import in progress.
const VALKEY_SLOT_IMPORT: u8 = 243;
pub(super) const FUNCTION: u8 = 245;
const SLOT_INFO: u8 = 244;
const MODULE_AUX: u8 = 247;
const IDLE: u8 = 248;
const FREQUENCY: u8 = 249;
/// An auxiliary field: a name and a value, which readers skip unless they know the name.
pub(super) const AUX: u8 = 250;
/// The auxiliary field with the memcached flags of the next item.
pub(super) const FLAGS_FIELD: &[u8] = b"larder-flags";
/// The auxiliary field that marks the next item as blessed.
pub(super) const BLESSED_FIELD: &[u8] = b"larder-blessed";
const SIZES: u8 = 251;
pub(super) const DEADLINE_MS: u8 = 252;
const DEADLINE_SECONDS: u8 = 253;
pub(super) const DATABASE: u8 = 254;
pub(super) const END: u8 = 255;
/// The type of an array (Redis 8.8): the number of elements, the optional insert position, and then for each element
/// its index, a type tag and its value.
const ARRAY: u8 = 28;

/// The size of one read from the file.
pub(super) const READ_BYTES: usize = 1 << 20;
/// A longer record is treated as corruption: a value takes at most half of this.
const RECORD_BYTES_MAX: usize = 1 << 30;

/// An item of a file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FileItem {
    pub key: Vec<u8>,
    /// When it expires, in Unix milliseconds.
    pub deadline_ms: Option<u64>,
    /// The key's idle time.
    pub idle_seconds: Option<u64>,
    /// The LFU counter.
    pub frequency: Option<u8>,
    /// The flags that a memcached client has stored with it.
    pub flags: u32,
    pub is_blessed: bool,
    pub value: FileValue,
}

/// The value of an item.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FileValue {
    /// A DUMP payload.
    Payload(Vec<u8>),
    /// A value of a type or version that Larder does not support. Contains the reason.
    Foreign(String),
}

impl Default for FileValue {
    fn default() -> Self {
        Self::Payload(Vec::new())
    }
}

/// A record of an RDB file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Record {
    /// The next items are in this database.
    Database(u64),
    Item(FileItem),
    /// The code of a library of functions.
    Library(Vec<u8>),
    /// What a module keeps outside keys.
    ModuleData(ModuleData),
}

/// Why a file cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("it is no RDB file")]
    Foreign,
    #[error("it is damaged, or newer than this program, at byte {0}")]
    Malformed(u64),
    /// A record of an unknown type. Records have no lengths, so the rest of the file cannot be read.
    #[error("it is damaged, or newer than this program, at byte {at}: type {type_byte} is unknown")]
    Unknown { type_byte: u8, at: u64 },
    #[error("it was written during a slot migration, so some slots are incomplete")]
    SlotImport,
    /// The file is truncated: a record cannot be read, and there is no end marker.
    #[error("its end is missing after {0} bytes, as if it was not copied completely")]
    Short(u64),
    /// All records could be read, but the checksum does not match.
    #[error("its checksum is wrong")]
    Checksum,
}

/// Reads a file from its beginning.
pub struct FileReader<R> {
    input: R,
    buffer: Vec<u8>,
    /// The number of bytes of the buffer that have been parsed.
    read: usize,
    /// The position of the buffer in the file.
    offset: u64,
    sum: u64,
    is_at_end: bool,
    version: u16,
    is_over: bool,
    templates: Templates,
    keys_with_metadata: u64,
    stream_database: u64,
}

/// A record, or the end with its checksum.
enum Next {
    Record(Record),
    Item {
        item: FileItem,
        has_metadata: bool,
    },
    Template(Template),
    StreamDatabase(u64),
    Unknown(u8),
    SlotImport,
    /// A record that is skipped.
    Nothing,
    End,
}

impl<R: Read> FileReader<R> {
    pub fn new(input: R) -> Result<Self, FileError> {
        let mut reader = Self {
            input,
            buffer: Vec::new(),
            read: 0,
            offset: 0,
            sum: 0,
            is_at_end: false,
            version: 0,
            is_over: false,
            templates: Templates::default(),
            keys_with_metadata: 0,
            stream_database: 0,
        };
        reader.fill()?;
        let head = reader.buffer.get(..9).ok_or(FileError::Foreign)?;
        // Valkey writes one digit less.
        let digits = head.strip_prefix(b"REDIS").or(head.strip_prefix(b"VALKEY")).ok_or(FileError::Foreign)?;
        let digits = std::str::from_utf8(digits).ok().and_then(|digits| digits.parse().ok());
        reader.version = digits.ok_or(FileError::Foreign)?;
        reader.read = 9;
        Ok(reader)
    }

    /// How many of the items so far had metadata, which is left out.
    pub fn keys_with_metadata(&self) -> u64 {
        self.keys_with_metadata
    }

    /// The database that is selected at the start of the replication stream that follows this file.
    pub fn stream_database(&self) -> u64 {
        self.stream_database
    }

    /// The number of bytes parsed so far. After the last record, this includes the checksum.
    pub fn bytes_read(&self) -> u64 {
        self.offset + self.read as u64
    }

    /// Reads more input, at least doubling the unparsed part of the buffer.
    fn fill(&mut self) -> io::Result<()> {
        self.sum = crc64::continued(self.sum, &self.buffer[..self.read]);
        self.offset += self.read as u64;
        self.buffer.drain(..self.read);
        self.read = 0;
        let wanted = self.buffer.len().max(READ_BYTES) as u64;
        let read = self.input.by_ref().take(wanted).read_to_end(&mut self.buffer)?;
        self.is_at_end = (read as u64) < wanted;
        Ok(())
    }

    fn next_record(&mut self) -> Result<Option<Record>, FileError> {
        while !self.is_over {
            let mut reader = Reader::new(&self.buffer[self.read..]);
            match next(&mut reader, self.version, &self.templates) {
                Ok(next) => {
                    let at = self.bytes_read();
                    self.read = self.buffer.len() - reader.rest().len();
                    match next {
                        Next::Record(record) => return Ok(Some(record)),
                        Next::Item { item, has_metadata } => {
                            self.keys_with_metadata += u64::from(has_metadata);
                            return Ok(Some(Record::Item(item)));
                        }
                        Next::Template(template) => {
                            self.templates.add(template).map_err(|Malformed| FileError::Malformed(at))?;
                        }
                        Next::StreamDatabase(number) => self.stream_database = number,
                        Next::Unknown(type_byte) => return Err(FileError::Unknown { type_byte, at }),
                        Next::SlotImport => return Err(FileError::SlotImport),
                        Next::Nothing => {}
                        Next::End => self.end()?,
                    }
                }
                Err(Malformed) if !self.is_at_end && self.buffer.len() - self.read < RECORD_BYTES_MAX => self.fill()?,
                Err(Malformed) => return Err(self.unreadable()),
            }
        }
        Ok(None)
    }

    /// Why the next record cannot be read.
    fn unreadable(&self) -> FileError {
        let checksum_bytes = if self.version < 5 { 0 } else { 8 };
        match self.is_at_end && self.buffer[self.read..].iter().nth_back(checksum_bytes) != Some(&END) {
            true => FileError::Short(self.offset + self.buffer.len() as u64),
            false => FileError::Malformed(self.bytes_read()),
        }
    }

    fn end(&mut self) -> Result<(), FileError> {
        self.is_over = true;
        if self.version < 5 {
            return Ok(());
        }
        if self.buffer.len() < self.read + 8 {
            self.fill()?;
        }
        let expected = crc64::continued(self.sum, &self.buffer[..self.read]);
        let found = Reader::new(&self.buffer[self.read..]).milliseconds();
        match found {
            // 0 means that the server had checksums disabled.
            Ok(sum) if sum == 0 || sum == expected => {
                self.read += 8;
                Ok(())
            }
            Ok(_) => Err(FileError::Checksum),
            Err(Malformed) => Err(FileError::Short(self.offset + self.buffer.len() as u64)),
        }
    }
}

impl<R: Read> Iterator for FileReader<R> {
    type Item = Result<Record, FileError>;

    fn next(&mut self) -> Option<Self::Item> {
        let next = self.next_record();
        self.is_over |= next.is_err();
        next.transpose()
    }
}

/// Whether an item of this type can be skipped. From 22 on, Valkey's types differ from Redis's.
fn is_known(type_byte: u8, version: u16) -> bool {
    let last = if version >= VERSION_OF_VALKEY_9 { super::TYPE_VALKEY_TIMED_HASH } else { templates::TYPE_LAST };
    type_byte <= last && !matches!(type_byte, 6 | 8)
}

/// Reads one record. `Malformed` may only mean that its end is not in the buffer yet.
fn next(reader: &mut Reader<'_>, version: u16, templates: &Templates) -> Result<Next, Malformed> {
    let (mut item, mut has_metadata) = (FileItem::default(), false);
    let is_valkey = version >= VERSION_OF_VALKEY_9;
    loop {
        match reader.byte()? {
            END => return Ok(Next::End),
            DATABASE => return Ok(Next::Record(Record::Database(reader.length()?))),
            FUNCTION => return Ok(Next::Record(Record::Library(reader.string()?.into_owned()))),
            DEADLINE_MS => item.deadline_ms = Some(reader.milliseconds()?),
            DEADLINE_SECONDS => item.deadline_ms = Some(u64::from(u32::from_le_bytes(reader.array()?)) * 1000),
            ENTERPRISE_USE => drop(reader.length()?),
            IDLE => item.idle_seconds = Some(reader.length()?),
            FREQUENCY => item.frequency = Some(reader.byte()?),
            VALKEY_SLOT_IMPORT if is_valkey => return Ok(Next::SlotImport),
            KEY_METADATA => {
                skip_key_metadata(reader)?;
                has_metadata = true;
            }
            NO_EVICTION if !is_valkey => item.is_blessed = true,
            HASH_TEMPLATE if !is_valkey => return Template::read(reader).map(Next::Template),
            AUX => {
                let name = reader.string()?;
                if *name == *BLESSED_FIELD {
                    item.is_blessed = *reader.string()? == *b"1";
                    continue;
                }
                if *name != *b"repl-stream-db" && *name != *FLAGS_FIELD {
                    return reader.skip_string().map(|()| Next::Nothing);
                }
                let number: Option<u64> = std::str::from_utf8(&reader.string()?).ok().and_then(|it| it.parse().ok());
                if *name != *FLAGS_FIELD {
                    return Ok(number.map_or(Next::Nothing, Next::StreamDatabase));
                }
                item.flags = number.and_then(|flags| flags.try_into().ok()).ok_or(Malformed)?;
            }
            SIZES => return skip_lengths(reader, 2).map(|()| Next::Nothing),
            SLOT_INFO => return skip_lengths(reader, 3).map(|()| Next::Nothing),
            MODULE_AUX => {
                return Ok(ModuleData::read(reader)?.map(Record::ModuleData).map_or(Next::Nothing, Next::Record));
            }
            type_byte if !is_known(type_byte, version) => return Ok(Next::Unknown(type_byte)),
            type_byte => {
                item.key = reader.string()?.into_owned();
                item.value = value(reader, type_byte, version, templates)?;
                return Ok(Next::Item { item, has_metadata });
            }
        }
    }
}

/// Reads the value of an item.
fn value(reader: &mut Reader<'_>, type_byte: u8, version: u16, templates: &Templates) -> Result<FileValue, Malformed> {
    if type_byte == module::TYPE
        && let Some(reason) = TypeId(reader.clone().length()?).refusal()
    {
        return skip_value(reader, type_byte, version).map(|()| FileValue::Foreign(reason));
    }
    let payload = match type_byte {
        ARRAY => return skip_array(reader).map(|()| FileValue::Foreign(module::unknown_type("array"))),
        templates::TYPE_LISTPACK_REFERENCE => templates.inline_listpack(reader)?,
        templates::TYPE_REFERENCE => templates.inline(reader)?,
        _ => {
            let value = reader.rest();
            skip_value(reader, type_byte, version)?;
            let value = &value[..value.len() - reader.rest().len()];
            let mut payload = Vec::with_capacity(value.len() + 11);
            payload.push(type_byte);
            payload.extend_from_slice(value);
            payload
        }
    };
    Ok(FileValue::Payload(super::payload::with_footer(version, payload)))
}

#[cfg(test)]
#[path = "file_tests.rs"]
mod tests;
