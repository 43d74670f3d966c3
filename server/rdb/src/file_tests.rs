//! Tests of the reader of RDB files.

use super::super::Writer;
use super::super::file_writer::{FileWriter, TargetServer};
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
    // An empty stream with a group without consumers, and the state of one idempotent producer.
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
        FileValue::Payload(crate::seal(writer))
    };
    let string = FileItem { key: b"a".to_vec(), value: number(b"\0\xc0\x07"), ..FileItem::default() };
    let list = FileItem {
        key: b"l".to_vec(),
        deadline_ms: Some(10_000),
        idle_seconds: Some(5),
        value: number(b"\x01\x02\x01x\x01y"),
        ..FileItem::default()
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
    let mut writer = FileWriter::create(&path, TargetServer::Redis).unwrap();
    let records = records(&sample()).unwrap();
    for record in &records {
        match record {
            Record::Database(number) => writer.database(*number),
            Record::Library(code) => writer.library(code),
            Record::Item(FileItem { key, deadline_ms, value: FileValue::Payload(payload), .. }) => {
                writer.item(key, *deadline_ms, payload)
            }
            other => unreachable!("{other:?}"),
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
    let value = FileValue::Foreign("its type, array, is unknown here".into());
    let foreign = FileItem { key: b"a".to_vec(), value, ..FileItem::default() };
    let records = records(&bytes).unwrap();
    assert_eq!((&records[0], records.len()), (&Record::Item(foreign), 2));
    assert_eq!(TypeId(0xbde7_2da2_bb1e_b400).name(), "vectorset");
}

/// A file of Redis 8.10 without a checksum.
fn file(records: &[u8]) -> Vec<u8> {
    [b"REDIS0015", records, b"\xff", &[0; 8]].concat()
}

#[test]
fn key_metadata_is_counted_and_left_out_but_a_blessing_is_kept() {
    let with = file(b"\xfc\x10\x27\0\0\0\0\0\0\xf3\x02abcd\x02\x07\0efgh\x05\x02xy\0\0\x01a\x01x\xf1\0\x01b\x01y");
    assert_eq!(
        records(&with),
        records(&file(b"\xfc\x10\x27\0\0\0\0\0\0\0\x01a\x01x\xfa\x0elarder-blessed\x011\0\x01b\x01y"))
    );
    let mut reader = FileReader::new(&with[..]).unwrap();
    assert_eq!(
        Vec::from_iter(reader.by_ref().map(|it| matches!(it, Ok(Record::Item(item)) if item.is_blessed))),
        [false, true]
    );
    assert_eq!((reader.keys_with_metadata(), reader.bytes_read()), (1, with.len() as u64));
}

#[test]
fn what_cannot_be_skipped_is_named() {
    assert!(records(&file(b"\x22\x01a\x01x")).unwrap_err().ends_with("at byte 9: type 34 is unknown"));
    assert!(records(b"VALKEY081\x17\x01a\x01x\xff").unwrap_err().ends_with("type 23 is unknown"));
    assert!(records(b"VALKEY080\xf3\x01j\0\xff").unwrap_err().contains("slot migration"));
    assert!(records(&file(b"\x20\x01a\x05\x01x")).is_err(), "there is no template 5");
}

proptest! {
    #[test]
    fn no_bytes_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        let _ = records(&[b"REDIS0012", &bytes[..]].concat());
    }
}
