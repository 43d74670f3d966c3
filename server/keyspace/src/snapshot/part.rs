//! The format of a snapshot part.
//!
//! ```text
//! part:   version (1 byte), [database (varint)], items: all of one database
//! item:   kind (1 byte: type, blessing, which optional fields follow, whether the value is whole), last access (u64),
//!         [deadline (varint)], [annotation length (varint), annotation], key length (varint), value length (varint),
//!         key, value: a string, or a collection in the format of `encoding`
//! rest:   kind, key length, value length, key, the next fragment of the value
//! ```
//! Integers are little-endian; varints are LEB128. Version 1 implies database 0; version 2 names the database.
//!
//! A long value is split into fragments: an item with the start of the value, then one or more continuations in order,
//! the last of which is marked as such. Other items, and boundaries between snapshot parts, may come between them.

use crate::cache::{Annotation, Metadata};
use crate::collections::encoding::{self, Position};
use crate::key_map::KeyMap;
use crate::transactions::Transactions;
use crate::{ItemRef, MalformedPart, ValueRef};
use bytes::BufMut;
use larder_base::byte_reader::ByteReader;
use larder_base::clock::{Tick, UnixMs};
use larder_base::ids::DatabaseNo;
use larder_base::varint;

/// The first byte of a snapshot part that belongs to database 0.
pub(super) const VERSION: u8 = 1;
/// The first byte of a snapshot part that names its database.
const VERSION_DATABASE: u8 = 2;

/// The first byte of a snapshot part that holds no items, but the next fragment of the state of transactions.
pub(super) const TRANSACTIONS: u8 = 3;
/// The same for the state of leases and feeds.
pub(super) const CACHE: u8 = 4;

const KIND_STRING: u8 = 0;
const KIND_COLLECTION: u8 = 1;
const WITH_DEADLINE: u8 = 1 << 7;
/// More of the value follows.
const UNFINISHED: u8 = 1 << 6;
/// This fragment continues a value that started earlier.
const CONTINUED: u8 = 1 << 5;
/// From feature level 4 on.
const BLESSED: u8 = 1 << 4;
/// A string with an annotation, in place of its kind.
const KIND_ANNOTATED: u8 = 2;

fn write_varint(out: &mut impl BufMut, number: u64) {
    varint::write(number, |byte| out.put_u8(byte));
}

/// Writes the header of a snapshot part. All of its items belong to `database`.
pub(super) fn write_header(out: &mut impl BufMut, database: DatabaseNo) {
    if database == DatabaseNo::FIRST {
        out.put_u8(VERSION);
    } else {
        out.put_u8(VERSION_DATABASE);
        write_varint(out, u64::from(database.0));
    }
}

/// Appends as much of an item, from `position` on, as fits into about `room` bytes, and advances `position` to the
/// rest. Returns whether there is a rest. `metadata` has the deadline that counts.
pub(super) fn write_item(
    out: &mut impl BufMut,
    key: &[u8],
    (item, metadata): (ItemRef<'_>, &Metadata),
    position: &mut Position,
    room: usize,
) -> bool {
    let is_continued = *position != Position::default();
    let mut scratch = Vec::new();
    let (value, more) = encoding::part(item.value, position, room, &mut scratch);
    let mut kind = if matches!(item.value, ValueRef::String(_)) { KIND_STRING } else { KIND_COLLECTION };
    if more {
        kind |= UNFINISHED;
    }
    if is_continued {
        out.put_u8(kind | CONTINUED);
    } else {
        kind |= if metadata.bytes.is_empty() { 0 } else { KIND_ANNOTATED };
        kind |= if metadata.is_blessed { BLESSED } else { 0 };
        out.put_u8(kind | if metadata.deadline.is_some() { WITH_DEADLINE } else { 0 });
        out.put_u64_le(item.last_access);
        if let Some(deadline) = metadata.deadline {
            write_varint(out, deadline);
        }
        if !metadata.bytes.is_empty() {
            write_varint(out, metadata.bytes.len() as u64);
            out.put_slice(&metadata.bytes);
        }
    }
    write_pair(out, key, value);
    more
}

/// Appends a later fragment of a collection.
pub(super) fn write_continuation(out: &mut impl BufMut, key: &[u8], fragment: &[u8], more: bool) {
    out.put_u8(KIND_COLLECTION | CONTINUED | if more { UNFINISHED } else { 0 });
    write_pair(out, key, fragment);
}

fn write_pair(out: &mut impl BufMut, key: &[u8], value: &[u8]) {
    write_varint(out, key.len() as u64);
    write_varint(out, value.len() as u64);
    out.put_slice(key);
    out.put_slice(value);
}

/// An item, or a fragment of one, read from a snapshot part.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct PartItem<'a> {
    pub(crate) key: &'a [u8],
    pub(super) value: &'a [u8],
    pub(super) collection: bool,
    /// Whether earlier fragments came before. If so, deadline and last access are not set.
    pub(crate) continued: bool,
    /// Whether more fragments follow.
    pub(super) unfinished: bool,
    pub(super) deadline: Option<UnixMs>,
    pub(super) annotation: Annotation<'a>,
    pub(super) is_blessed: bool,
    pub(super) last_access: Tick,
}

/// Reads the items of a snapshot part; ends after the first that is malformed.
pub(crate) struct PartReader<'a> {
    items: ByteReader<'a>,
    pub(super) database: DatabaseNo,
}

impl<'a> PartReader<'a> {
    pub(crate) fn new(snapshot_part: &'a [u8]) -> Result<Self, MalformedPart> {
        let mut items = ByteReader::new(snapshot_part);
        let database = match items.byte() {
            Some(VERSION) => Some(DatabaseNo::FIRST),
            Some(VERSION_DATABASE) => items.varint().and_then(|number| u16::try_from(number).ok()).map(DatabaseNo),
            _ => None,
        };
        Ok(Self { items, database: database.ok_or(MalformedPart)? })
    }

    fn item(&mut self) -> Option<PartItem<'a>> {
        let items = &mut self.items;
        let kind = items.byte()?;
        let (continued, unfinished) = (kind & CONTINUED != 0, kind & UNFINISHED != 0);
        let (collection, is_annotated) = match kind & !WITH_DEADLINE & !CONTINUED & !UNFINISHED & !BLESSED {
            KIND_STRING => (false, false),
            KIND_COLLECTION => (true, false),
            KIND_ANNOTATED if !continued => (false, true),
            _ => return None,
        };
        let (mut deadline, mut last_access) = (None, 0);
        if !continued {
            last_access = items.u64()?;
            deadline = if kind & WITH_DEADLINE == 0 { None } else { Some(items.varint()?) };
        } else if kind & (WITH_DEADLINE | BLESSED) != 0 {
            return None;
        }
        let annotation = if is_annotated { Annotation::checked(items.bytes()?)? } else { Annotation::default() };
        let (key, value) = (usize::try_from(items.varint()?).ok()?, usize::try_from(items.varint()?).ok()?);
        let (key, value) = (items.take(key)?, items.take(value)?);
        let is_blessed = kind & BLESSED != 0;
        Some(PartItem { key, value, collection, continued, unfinished, deadline, annotation, is_blessed, last_access })
    }
}

/// The part with only the items whose keys are `wanted`. `None` if no item is left.
///
/// # Errors
/// If the bytes are not a valid snapshot part.
pub fn filter_items(part: &[u8], wanted: impl Fn(&[u8]) -> bool) -> Result<Option<Vec<u8>>, MalformedPart> {
    if let [TRANSACTIONS | CACHE, ..] = part {
        return Ok(None);
    }
    let mut reader = PartReader::new(part)?;
    let header = part.len() - reader.items.rest().len();
    let (mut kept, mut rest) = (part[..header].to_vec(), reader.items.rest());
    while let Some(item) = reader.next() {
        let encoded;
        (encoded, rest) = rest.split_at(rest.len() - reader.items.rest().len());
        if wanted(item?.key) {
            kept.extend_from_slice(encoded);
        }
    }
    Ok((kept.len() > header).then_some(kept))
}

/// The first parts of a snapshot, which have its key map.
#[derive(Debug, Clone, Default)]
pub struct SnapshotHead(Vec<Vec<u8>>);

impl SnapshotHead {
    /// Takes the next part, and returns whether it belongs to the head.
    pub fn add(&mut self, part: &[u8]) -> bool {
        let belongs = part.first() == Some(&TRANSACTIONS);
        self.0.extend(belongs.then(|| part.to_vec()));
        belongs
    }

    pub fn parts(&self) -> &[Vec<u8>] {
        &self.0
    }

    /// `None` if the partition has not taken part in a migration.
    ///
    /// # Errors
    /// If the parts do not decode.
    pub fn key_map(&self) -> Result<Option<KeyMap>, MalformedPart> {
        let state: Vec<u8> = self.0.iter().flat_map(|part| &part[1..]).copied().collect();
        Ok(Transactions::decode(&state).ok_or(MalformedPart)?.ownership().map(|own| KeyMap::clone(&own.map)))
    }
}

impl<'a> Iterator for PartReader<'a> {
    type Item = Result<PartItem<'a>, MalformedPart>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.items.is_empty() {
            return None;
        }
        let item = self.item().ok_or(MalformedPart);
        if item.is_err() {
            self.items = ByteReader::new(&[]);
        }
        Some(item)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn items_read_back(
            items in prop::collection::vec((any::<Vec<u8>>(), any::<Vec<u8>>(), any::<Option<u64>>(), any::<u64>()), 0..8),
            database in any::<u16>(),
        ) {
            let mut snapshot_part = Vec::new();
            write_header(&mut snapshot_part, DatabaseNo(database));
            for (key, value, deadline, last_access) in &items {
                let item = ItemRef { value: ValueRef::String(value), deadline: *deadline, last_access: *last_access, is_lendable: false };
                let item = (item, &Metadata { deadline: *deadline, bytes: Default::default(), is_blessed: false });
                prop_assert!(!write_item(&mut snapshot_part, key, item, &mut Position::default(), usize::MAX));
            }
            prop_assert_eq!(PartReader::new(&snapshot_part).unwrap().database, DatabaseNo(database));
            let read: Result<Vec<_>, _> = PartReader::new(&snapshot_part).unwrap().collect();
            let expected: Vec<_> = items.iter().map(|(key, value, deadline, last_access)| {
                PartItem {
                    key, value, collection: false, continued: false, unfinished: false, is_blessed: false,
                    deadline: *deadline, annotation: Annotation::default(), last_access: *last_access
                }
            }).collect();
            prop_assert_eq!(read.unwrap(), expected);
        }

        #[test]
        fn any_bytes_are_read_or_refused(bytes in any::<Vec<u8>>()) {
            for version in [VERSION, VERSION_DATABASE] {
                let snapshot_part = [&[version], &bytes[..]].concat();
                if let Ok(reader) = PartReader::new(&snapshot_part) {
                    reader.for_each(drop);
                }
            }
        }
    }

    #[test]
    fn a_number_of_more_than_64_bits_is_refused() {
        let mut snapshot_part = vec![VERSION, WITH_DEADLINE, 0, 0, 0, 0];
        snapshot_part.extend([0xFF; 9]);
        snapshot_part.push(0x02);
        assert_eq!(PartReader::new(&snapshot_part).unwrap().next(), Some(Err(MalformedPart)));
        assert!(PartReader::new(&[]).is_err() && PartReader::new(&[9]).is_err());
    }
}
