//! Reads RDB files, item by item. [`file_writer`](super::file_writer) writes them. Values stay as they are: payloads of DUMP and RESTORE.
//!
//! ```text
//! file:    magic and version (9 bytes), records, 255, checksum (u64, from version 5 on; 0: none)
//! record:  a byte below 128: the type of an item, then its key and value; or an opcode and what belongs to it
//! ```

use super::{Malformed, Reader, crc64, packed, stream};
use std::io::{self, Read};

/// Opcodes: what a record is that is no item. The first one is of Redis Enterprise, and says how a key was used.
const ENTERPRISE_USE: u8 = 107;
pub(super) const FUNCTION: u8 = 245;
const SLOT_INFO: u8 = 244;
const MODULE_AUX: u8 = 247;
const IDLE: u8 = 248;
const FREQUENCY: u8 = 249;
const AUX: u8 = 250;
const SIZES: u8 = 251;
pub(super) const DEADLINE_MS: u8 = 252;
const DEADLINE_SECONDS: u8 = 253;
pub(super) const DATABASE: u8 = 254;
pub(super) const END: u8 = 255;
/// The type of a value that only a module can read.
const MODULE_2: u8 = 7;
/// The type of an array (Redis 8.8): its number of elements, the place where the next one is inserted if there is one, and then for
/// each element its place, a mark of its kind, and its value.
const ARRAY: u8 = 28;

/// How much is read at once.
pub(super) const READ_BYTES: usize = 1 << 20;
/// A longer record is damage: a value takes half of that at most.
const RECORD_BYTES_MAX: usize = 1 << 30;

/// An item of a file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FileItem {
    pub key: Vec<u8>,
    /// When it expires, in Unix milliseconds.
    pub deadline_ms: Option<u64>,
    /// For how many seconds nobody had used it.
    pub idle_seconds: Option<u64>,
    /// The counter of a server that evicts by frequency.
    pub frequency: Option<u8>,
    pub value: FileValue,
}

/// The value of an item.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FileValue {
    /// As DUMP writes it.
    Payload(Vec<u8>),
    /// Of a type that only that server has. Contains its name.
    Foreign(String),
}

impl Default for FileValue {
    fn default() -> Self {
        Self::Payload(Vec::new())
    }
}

/// What a file holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Record {
    /// The next items are in this database.
    Database(u64),
    Item(FileItem),
    /// The code of a library of functions.
    Library(Vec<u8>),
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
    /// It cannot be read, and does not end as files do.
    #[error("its end is missing after {0} bytes, as if it was not copied completely")]
    Short(u64),
    /// All records could be read, but some byte is not what it was.
    #[error("its checksum is wrong")]
    Checksum,
}

/// Reads a file from its beginning.
pub struct FileReader<R> {
    input: R,
    buffer: Vec<u8>,
    /// The bytes of the buffer that were read.
    read: usize,
    /// The position of the buffer in the file.
    offset: u64,
    sum: u64,
    is_at_end: bool,
    version: u16,
    is_over: bool,
}

/// A record, or the end with its checksum.
enum Next {
    Record(Record),
    /// Something that nobody needs.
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

    /// The position up to which the file was read.
    pub fn bytes_read(&self) -> u64 {
        self.offset + self.read as u64
    }

    /// Reads more, at least as much as there is already.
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
            match next(&mut reader, self.version) {
                Ok(next) => {
                    self.read = self.buffer.len() - reader.rest().len();
                    match next {
                        Next::Record(record) => return Ok(Some(record)),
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
            // The server was told to write none.
            Ok(0) => Ok(()),
            Ok(sum) if sum == expected => Ok(()),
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

/// Reads one record.
fn next(reader: &mut Reader<'_>, version: u16) -> Result<Next, Malformed> {
    let mut item = FileItem::default();
    loop {
        let before = reader.rest();
        match reader.byte()? {
            END => return Ok(Next::End),
            DATABASE => return Ok(Next::Record(Record::Database(reader.length()?))),
            FUNCTION => return Ok(Next::Record(Record::Library(reader.string()?.into_owned()))),
            DEADLINE_MS => item.deadline_ms = Some(reader.milliseconds()?),
            DEADLINE_SECONDS => item.deadline_ms = Some(u64::from(u32::from_le_bytes(reader.array()?)) * 1000),
            ENTERPRISE_USE => drop(reader.length()?),
            IDLE => item.idle_seconds = Some(reader.length()?),
            FREQUENCY => item.frequency = Some(reader.byte()?),
            AUX => {
                skip_strings(reader, 2)?;
                return Ok(Next::Nothing);
            }
            SIZES => {
                skip_lengths(reader, 2)?;
                return Ok(Next::Nothing);
            }
            SLOT_INFO => {
                skip_lengths(reader, 3)?;
                return Ok(Next::Nothing);
            }
            MODULE_AUX => {
                skip_lengths(reader, 3)?;
                skip_module(reader)?;
                return Ok(Next::Nothing);
            }
            type_byte => {
                item.key = reader.string()?.into_owned();
                let value = reader.rest();
                if type_byte == MODULE_2 {
                    item.value = FileValue::Foreign(module_name(reader.length()?));
                    skip_module(reader)?;
                } else if type_byte == ARRAY {
                    item.value = FileValue::Foreign("array".into());
                    skip_array(reader)?;
                } else {
                    skip_value(reader, type_byte, version)?;
                    let value = &value[..value.len() - reader.rest().len()];
                    let mut payload = Vec::with_capacity(value.len() + 11);
                    payload.push(before[0]);
                    payload.extend_from_slice(value);
                    item.value = FileValue::Payload(super::payload::footed(version, payload));
                }
                return Ok(Next::Record(Record::Item(item)));
            }
        }
    }
}

fn skip_lengths(reader: &mut Reader<'_>, count: u64) -> Result<(), Malformed> {
    (0..count).try_for_each(|_| reader.length().map(drop))
}

fn skip_strings(reader: &mut Reader<'_>, count: u64) -> Result<(), Malformed> {
    (0..count).try_for_each(|_| reader.skip_string())
}

/// The name of a module's type: nine characters of six bits, before a version of ten bits.
fn module_name(id: u64) -> String {
    const CHARACTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    (0..9).rev().map(|at| char::from(CHARACTERS[(id >> (10 + 6 * at)) as usize & 63])).collect()
}

fn skip_array(reader: &mut Reader<'_>) -> Result<(), Malformed> {
    let count = reader.length()?;
    if reader.length()? != 0 {
        reader.length()?;
    }
    for _ in 0..count {
        reader.length()?;
        match reader.byte()? {
            // A string, or a short one.
            0 | 3 => reader.skip_string()?,
            // A number: integer or floating point.
            1 | 2 => drop(reader.bytes(8)?),
            _ => return Err(Malformed),
        }
    }
    Ok(())
}

/// Skips what a module has written: each part says what it is.
fn skip_module(reader: &mut Reader<'_>) -> Result<(), Malformed> {
    loop {
        match reader.length()? {
            0 => return Ok(()),
            1 | 2 => drop(reader.length()?),
            3 => drop(reader.bytes(4)?),
            4 => drop(reader.bytes(8)?),
            5 => reader.skip_string()?,
            _ => return Err(Malformed),
        }
    }
}

/// Skips a value of a type that RESTORE knows.
fn skip_value(reader: &mut Reader<'_>, type_byte: u8, version: u16) -> Result<(), Malformed> {
    match type_byte {
        super::TYPE_STRING
        | super::TYPE_HASH_ZIPMAP..=super::TYPE_HASH_ZIPLIST
        | super::TYPE_HASH_LISTPACK
        | super::TYPE_SORTED_SET_LISTPACK
        | super::TYPE_SET_LISTPACK
        | super::TYPE_HASH_LISTPACK_EX_PRE_GA => reader.skip_string(),
        super::TYPE_LIST | super::TYPE_SET | super::TYPE_LIST_QUICKLIST_ZIPLIST => {
            let count = reader.length()?;
            skip_strings(reader, count)
        }
        super::TYPE_HASH => {
            let count = reader.length()?;
            skip_strings(reader, count.checked_mul(2).ok_or(Malformed)?)
        }
        super::TYPE_SORTED_SET_TEXT | super::TYPE_SORTED_SET => {
            let is_text = type_byte == super::TYPE_SORTED_SET_TEXT;
            for _ in 0..reader.length()? {
                reader.skip_string()?;
                if is_text {
                    reader.double_text()?
                } else {
                    reader.double()?
                };
            }
            Ok(())
        }
        super::TYPE_LIST_QUICKLIST => {
            for _ in 0..reader.length()? {
                reader.length()?;
                reader.skip_string()?;
            }
            Ok(())
        }
        super::TYPE_VALKEY_TIMED_HASH if version >= super::payload::VERSION_OF_VALKEY_9 => {
            for _ in 0..reader.length()? {
                skip_strings(reader, 2)?;
                reader.milliseconds()?;
            }
            Ok(())
        }
        super::TYPE_HASH_METADATA | super::TYPE_HASH_METADATA_PRE_GA => {
            if type_byte == super::TYPE_HASH_METADATA {
                reader.milliseconds()?;
            }
            for _ in 0..reader.length()? {
                reader.length()?;
                skip_strings(reader, 2)?;
            }
            Ok(())
        }
        super::TYPE_HASH_LISTPACK_EX => {
            reader.milliseconds()?;
            reader.skip_string()
        }
        super::TYPE_HASH_TEMPLATE_LISTPACK | super::TYPE_HASH_TEMPLATE => {
            let names = match reader.length()? {
                0 => packed::listpack(&reader.string()?)?.len() as u64,
                1 => {
                    let count = reader.length()?;
                    skip_strings(reader, count)?;
                    count
                }
                _ => return Err(Malformed),
            };
            skip_strings(reader, if type_byte == super::TYPE_HASH_TEMPLATE { names } else { 1 })
        }
        super::TYPE_STREAM
        | super::TYPE_STREAM_2
        | super::TYPE_STREAM_3
        | super::TYPE_STREAM_4
        | super::TYPE_STREAM_5 => stream::Stream::read(reader, type_byte).map(drop),
        _ => Err(Malformed),
    }
}

#[cfg(test)]
mod tests {
    use super::super::Writer;
    use super::super::file_writer::{FileWriter, Reads};
    use super::*;
    use proptest::prelude::*;
    use std::fs::{self, File};

    /// A file of redis-server 7.0 with a string, a list in database 2 that expires, and a library.
    fn sample() -> Vec<u8> {
        let mut bytes = b"REDIS0010\xfa\x03key\x05value\xfe\0\xfb\x02\0\0\x01a\xc0\x07".to_vec();
        bytes.extend_from_slice(b"\xfe\x02\xfc\x10\x27\0\0\0\0\0\0\xf8\x05\x01\x01l\x02\x01x\x01y\xf5\x04code\xff");
        let sum = crc64::continued(0, &bytes);
        bytes.extend_from_slice(&sum.to_le_bytes());
        bytes
    }

    #[test]
    fn streams_of_redis_8_8_are_read() {
        // An empty stream with a group without consumers, and what it remembers of a producer.
        let mut value = b"\0\0\x05\x01\0\0\0\0\x01\x01\x01g\x05\x01\x01\0\0\0".to_vec();
        value.extend_from_slice(b"\x40\x64\x40\x64\x01\x01p\x01\x03iid\x05\x01\x01\x02");
        let mut bytes = b"REDIS0014\xfe\0\x1b\x01s".to_vec();
        bytes.extend_from_slice(&value);
        bytes.extend_from_slice(b"\0\x01a\x01b\xff");
        let sum = crc64::continued(0, &bytes);
        bytes.extend_from_slice(&sum.to_le_bytes());
        let items = FileReader::new(&bytes[..]).unwrap().filter_map(|record| match record.unwrap() {
            Record::Item(item) => Some(item.key),
            _ => None,
        });
        assert_eq!(items.collect::<Vec<_>>(), [b"s", b"a"]);
    }

    /// Reads in steps of `step` bytes, as from a slow pipe.
    struct Slow<'a>(&'a [u8], usize);

    impl Read for Slow<'_> {
        fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
            let count = self.1.min(self.0.len()).min(out.len());
            out[..count].copy_from_slice(&self.0[..count]);
            self.0 = &self.0[count..];
            Ok(count)
        }
    }

    fn records(bytes: &[u8]) -> Result<Vec<Record>, String> {
        let reader = FileReader::new(Slow(bytes, 7)).map_err(|error| error.to_string())?;
        reader.collect::<Result<_, _>>().map_err(|error| error.to_string())
    }

    #[test]
    fn items_come_as_payloads() {
        let records = records(&sample()).unwrap();
        let number = |bytes: &[u8]| {
            let mut writer = Writer::new(bytes[0]);
            writer.raw(&bytes[1..]);
            FileValue::Payload(crate::rdb::seal(writer))
        };
        let string = FileItem { key: b"a".to_vec(), value: number(b"\0\xc0\x07"), ..FileItem::default() };
        let list = FileItem {
            key: b"l".to_vec(),
            deadline_ms: Some(10_000),
            idle_seconds: Some(5),
            value: number(b"\x01\x02\x01x\x01y"),
            frequency: None,
        };
        let expected = [
            Record::Database(0),
            Record::Item(string),
            Record::Database(2),
            Record::Item(list),
            Record::Library(b"code".to_vec()),
        ];
        assert_eq!(records, expected);
    }

    #[test]
    fn what_is_written_reads_back() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("dump.rdb");
        let mut writer = FileWriter::create(&path, Reads::Redis).unwrap();
        let records = records(&sample()).unwrap();
        for record in &records {
            match record {
                Record::Database(number) => writer.database(*number),
                Record::Library(code) => writer.library(code),
                Record::Item(FileItem { key, deadline_ms, value: FileValue::Payload(payload), .. }) => {
                    writer.item(key, *deadline_ms, payload)
                }
                Record::Item(item) => unreachable!("{item:?}"),
            }
            .unwrap();
        }
        writer.finish().unwrap();
        let read = FileReader::new(File::open(&path).unwrap()).unwrap().map(Result::unwrap);
        let without_use = |record: &Record| match record.clone() {
            Record::Item(item) => Record::Item(FileItem { idle_seconds: None, ..item }),
            record => record,
        };
        assert_eq!(read.collect::<Vec<_>>(), records.iter().map(without_use).collect::<Vec<_>>());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn damage_is_named() {
        let whole = sample();
        for length in 0..whole.len() {
            assert!(records(&whole[..length]).is_err(), "{length} bytes");
        }
        for length in [whole.len() / 2, whole.len() - 9, whole.len() - 1] {
            let error = records(&whole[..length]).unwrap_err();
            assert!(error.starts_with(&format!("its end is missing after {length} bytes")), "{error}");
        }
        let mut changed = whole.clone();
        changed[24] ^= 1;
        assert!(records(&changed).is_err());
        let mut last = whole.clone();
        *last.last_mut().unwrap() ^= 1;
        assert_eq!(records(&last).unwrap_err(), "its checksum is wrong");
        assert_eq!(records(b"REDIS is not here").unwrap_err(), "it is no RDB file");
    }

    /// The array and its bytes are of Redis 8.8, the name of the other type is that of its vector sets.
    #[test]
    fn types_that_only_the_server_has_are_named() {
        let mut bytes = b"REDIS0014\x1c\x01a\x04\x01\x01\0\x03\x01x\x01\x01\x05\0\0\0\0\0\0\0".to_vec();
        bytes.extend_from_slice(b"\x02\x02\0\0\0\0\0\0\xf8\x3f\x43\x88\0\x02qq\0\x01b\x01y\xff");
        let sum = crc64::continued(0, &bytes);
        bytes.extend_from_slice(&sum.to_le_bytes());
        let foreign = FileItem { key: b"a".to_vec(), value: FileValue::Foreign("array".into()), ..FileItem::default() };
        let records = records(&bytes).unwrap();
        assert_eq!((&records[0], records.len()), (&Record::Item(foreign), 2));
        assert_eq!(module_name(0xbde7_2da2_bb1e_b400), "vectorset");
    }

    proptest! {
        #[test]
        fn no_bytes_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = records(&[b"REDIS0012", &bytes[..]].concat());
        }
    }
}
