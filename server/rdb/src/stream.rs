//! Streams in RDB.
//!
//! ```text
//! count   (id, listpack) ...   length   last id   [first id   highest deleted id   entries added]   count   group ...
//! group:     name   last id   [entries read]   count   (id, delivered, deliveries) ...   count   consumer ...
//!            <count   id ...>
//! consumer:  name   seen   {active}   count   id ...
//! producers: seconds   most entries of each   count   (name   count   (name   id) ...) ...
//!            entries added   duplicates
//! ```
//! An id is written as two lengths; in front of a listpack as a string of 16 bytes, and in lists of pending entries as
//! 16 bytes, both big-endian. Times are milliseconds in eight bytes, little-endian. The parts in brackets came with
//! Redis 7.0 ([`TYPE_STREAM_2`](super::TYPE_STREAM_2)), those in braces with 7.2
//! ([`TYPE_STREAM_3`](super::TYPE_STREAM_3)), and those in angle brackets, the pending entries of no consumer, with 8.8
//! ([`TYPE_STREAM_5`](super::TYPE_STREAM_5)). Since 8.6 ([`TYPE_STREAM_4`](super::TYPE_STREAM_4)), idempotent producers
//! follow the groups.

use super::{Malformed, Reader, TYPE_STREAM, TYPE_STREAM_2, TYPE_STREAM_4, TYPE_STREAM_5, Writer};
use std::borrow::Cow;

/// An id: milliseconds and a sequence number.
pub type Id = (u64, u64);

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Stream<'a> {
    /// Listpacks without header and end mark, each with the id that the ids of its entries are relative to.
    pub blocks: Vec<(Id, Cow<'a, [u8]>)>,
    /// How many entries there are.
    pub length: u64,
    pub last_id: Id,
    /// Present since Redis 7.0.
    pub counters: Option<Counters>,
    pub groups: Vec<Group<'a>>,
    /// Written since Redis 8.6. [`Stream::write`] leaves it out.
    pub producers: Option<Producers<'a>>,
}

/// Idempotent producers and their recent entries.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Producers<'a> {
    /// The retention time of tracked entries in seconds, and their maximum number per producer.
    pub seconds: u64,
    pub size_max: u64,
    /// The number of entries ever tracked, and of duplicates.
    pub added: u64,
    pub duplicates: u64,
    /// For each tracked entry: the producer's name and the idempotent id, and the stream id.
    pub sent: Vec<([Cow<'a, [u8]>; 2], Id)>,
}

impl<'a> Producers<'a> {
    fn read(reader: &mut Reader<'a>) -> Result<Self, Malformed> {
        let mut producers = Self { seconds: reader.length()?, size_max: reader.length()?, ..Self::default() };
        for _ in 0..reader.length()? {
            let name = reader.string()?;
            for _ in 0..reader.length()? {
                producers.sent.push(([name.clone(), reader.string()?], read_id(reader)?));
            }
        }
        (producers.added, producers.duplicates) = (reader.length()?, reader.length()?);
        Ok(producers)
    }

    fn write(&self, writer: &mut Writer) {
        let by_producer = || self.sent.chunk_by(|one, other| one.0[0] == other.0[0]);
        [self.seconds, self.size_max, by_producer().count() as u64].into_iter().for_each(|it| writer.length(it));
        for sent in by_producer() {
            writer.string(&sent[0].0[0]);
            writer.length(sent.len() as u64);
            for ([_, name], id) in sent {
                writer.string(name);
                write_id(writer, *id);
            }
        }
        writer.length(self.added);
        writer.length(self.duplicates);
    }
}

/// Counters that Redis writes since 7.0.
#[derive(Debug, Default, PartialEq, Eq, Clone, Copy)]
pub struct Counters {
    /// The id of the first entry.
    pub first_id: Id,
    /// The highest id that was deleted.
    pub max_deleted_id: Id,
    /// How many entries were ever added.
    pub entries_added: u64,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Group<'a> {
    pub name: Cow<'a, [u8]>,
    /// The last id that was delivered.
    pub last_id: Id,
    /// How many entries it has read; -1 if that is not known. Valid only together with [`Stream::counters`].
    pub entries_read: i64,
    /// Pending entries: id, time of the last delivery, number of deliveries.
    pub pending: Vec<(Id, i64, u64)>,
    pub consumers: Vec<Consumer<'a>>,
    /// Entries that are pending for no consumer (XNACK).
    pub released: Vec<Id>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Consumer<'a> {
    pub name: Cow<'a, [u8]>,
    /// When it was seen last.
    pub seen_ms: i64,
    /// When it last received an entry, if that is known.
    pub active_ms: Option<i64>,
    /// The ids of its pending entries.
    pub pending: Vec<Id>,
}

const HEADER_BYTES: usize = 6;
const END: u8 = 0xFF;

fn key_of(id: Id) -> [u8; 16] {
    (u128::from(id.0) << 64 | u128::from(id.1)).to_be_bytes()
}

fn id_of(key: [u8; 16]) -> Id {
    let bits = u128::from_be_bytes(key);
    ((bits >> 64) as u64, bits as u64)
}

impl<'a> Stream<'a> {
    /// Reads a value whose type byte has been read. The content of its listpacks is not checked. Memory is in
    /// proportion to the bytes.
    pub fn read(reader: &mut Reader<'a>, type_byte: u8) -> Result<Self, Malformed> {
        let mut stream = Self::default();
        for _ in 0..reader.length()? {
            let key = reader.string()?;
            let id = id_of(key[..].try_into().map_err(|_| Malformed)?);
            stream.blocks.push((id, entries(reader.string()?)?));
        }
        stream.length = reader.length()?;
        stream.last_id = read_id(reader)?;
        let with_counters = type_byte != TYPE_STREAM;
        if with_counters {
            let (first_id, max_deleted_id) = (read_id(reader)?, read_id(reader)?);
            stream.counters = Some(Counters { first_id, max_deleted_id, entries_added: reader.length()? });
        }
        for _ in 0..reader.length()? {
            let (name, last_id) = (reader.string()?, read_id(reader)?);
            let entries_read = if with_counters { reader.length()?.cast_signed() } else { -1 };
            let mut group = Group { name, last_id, entries_read, ..Group::default() };
            for _ in 0..reader.length()? {
                let id = id_of(reader.array()?);
                group.pending.push((id, i64::from_le_bytes(reader.array()?), reader.length()?));
            }
            for _ in 0..reader.length()? {
                let (name, seen_ms) = (reader.string()?, i64::from_le_bytes(reader.array()?));
                let active_ms = match type_byte {
                    TYPE_STREAM | TYPE_STREAM_2 => None,
                    _ => Some(i64::from_le_bytes(reader.array()?)),
                };
                let mut pending = Vec::new();
                for _ in 0..reader.length()? {
                    pending.push(id_of(reader.array()?));
                }
                group.consumers.push(Consumer { name, seen_ms, active_ms, pending });
            }
            let released = if type_byte == TYPE_STREAM_5 { reader.length()? } else { 0 };
            for _ in 0..released {
                group.released.push(id_of(reader.array()?));
            }
            stream.groups.push(group);
        }
        if matches!(type_byte, TYPE_STREAM_4 | TYPE_STREAM_5) {
            stream.producers = Some(Producers::read(reader)?);
        }
        Ok(stream)
    }

    /// Writes the value that follows the type byte [`TYPE_STREAM_2`](super::TYPE_STREAM_2): with counters, without the
    /// times when consumers were last active. `elements` returns the number of elements in a listpack.
    pub fn write(&self, writer: &mut Writer, elements: impl Fn(&[u8]) -> usize) {
        self.write_as(TYPE_STREAM_2, writer, elements);
    }

    /// The same for any type of stream. What that type cannot hold is left out.
    pub fn write_as(&self, type_byte: u8, writer: &mut Writer, elements: impl Fn(&[u8]) -> usize) {
        let with_counters = type_byte != TYPE_STREAM;
        writer.length(self.blocks.len() as u64);
        for (id, entries) in &self.blocks {
            writer.string(&key_of(*id));
            let count = u16::try_from(elements(entries)).unwrap_or(u16::MAX);
            let mut listpack = Vec::with_capacity(entries.len() + HEADER_BYTES + 1);
            listpack.extend_from_slice(&((entries.len() + HEADER_BYTES + 1) as u32).to_le_bytes());
            listpack.extend_from_slice(&count.to_le_bytes());
            listpack.extend_from_slice(entries);
            listpack.push(END);
            writer.string(&listpack);
        }
        writer.length(self.length);
        write_id(writer, self.last_id);
        if with_counters {
            let counters = self.counters.unwrap_or_default();
            write_id(writer, counters.first_id);
            write_id(writer, counters.max_deleted_id);
            writer.length(counters.entries_added);
        }
        writer.length(self.groups.len() as u64);
        for group in &self.groups {
            writer.string(&group.name);
            write_id(writer, group.last_id);
            if with_counters {
                writer.length(group.entries_read.cast_unsigned());
            }
            writer.length(group.pending.len() as u64);
            for (id, delivered_ms, deliveries) in &group.pending {
                writer.raw(&key_of(*id));
                writer.raw(&delivered_ms.to_le_bytes());
                writer.length(*deliveries);
            }
            writer.length(group.consumers.len() as u64);
            for consumer in &group.consumers {
                writer.string(&consumer.name);
                writer.raw(&consumer.seen_ms.to_le_bytes());
                if type_byte > TYPE_STREAM_2 {
                    writer.raw(&consumer.active_ms.unwrap_or(consumer.seen_ms).to_le_bytes());
                }
                write_ids(writer, &consumer.pending);
            }
            if type_byte == TYPE_STREAM_5 {
                write_ids(writer, &group.released);
            }
        }
        if matches!(type_byte, TYPE_STREAM_4 | TYPE_STREAM_5) {
            self.producers.as_ref().unwrap_or(&Producers::default()).write(writer);
        }
    }
}

fn write_id(writer: &mut Writer, id: Id) {
    writer.length(id.0);
    writer.length(id.1);
}

fn write_ids(writer: &mut Writer, ids: &[Id]) {
    writer.length(ids.len() as u64);
    ids.iter().for_each(|id| writer.raw(&key_of(*id)));
}

fn read_id(reader: &mut Reader<'_>) -> Result<Id, Malformed> {
    Ok((reader.length()?, reader.length()?))
}

/// A listpack without its header and end mark.
fn entries(listpack: Cow<'_, [u8]>) -> Result<Cow<'_, [u8]>, Malformed> {
    let total = listpack.first_chunk::<4>().map(|total| u32::from_le_bytes(*total));
    if listpack.len() <= HEADER_BYTES || total.map(|total| total as usize) != Some(listpack.len()) {
        return Err(Malformed);
    }
    if listpack.last() != Some(&END) {
        return Err(Malformed);
    }
    let inside = HEADER_BYTES..listpack.len() - 1;
    Ok(match listpack {
        Cow::Borrowed(bytes) => Cow::Borrowed(&bytes[inside]),
        Cow::Owned(bytes) => Cow::Owned(bytes[inside].to_vec()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{PayloadVersions, TYPE_STREAM_3, TYPE_STREAM_4, open, seal};
    use proptest::prelude::*;

    fn sample() -> Stream<'static> {
        let name = |name: &'static str| Cow::Borrowed(name.as_bytes());
        let consumer = |text, pending| Consumer { name: name(text), seen_ms: 9, active_ms: None, pending };
        Stream {
            blocks: vec![((1, u64::MAX), Cow::Borrowed(&[7; 300])), ((2, 0), Cow::Borrowed(b"\x01\x01"))],
            length: 3,
            last_id: (u64::MAX, 5),
            counters: Some(Counters { first_id: (1, 2), max_deleted_id: (0, 1), entries_added: 1 << 40 }),
            groups: vec![Group {
                name: name("group"),
                last_id: (3, 3),
                entries_read: -1,
                pending: vec![((1, 2), -5, 1), ((2, 2), i64::MAX, u64::MAX)],
                consumers: vec![consumer("one", vec![(1, 2)]), consumer("two", vec![(2, 2)])],
                released: Vec::new(),
            }],
            producers: None,
        }
    }

    fn body() -> Vec<u8> {
        let mut writer = Writer::new(TYPE_STREAM_2);
        sample().write(&mut writer, |entries| entries.len());
        open(&seal(writer), PayloadVersions::UpToRedis74).expect("a payload").body[1..].to_vec()
    }

    #[test]
    fn what_is_written_is_read() {
        let body = body();
        let mut reader = Reader::new(&body);
        assert_eq!(Stream::read(&mut reader, TYPE_STREAM_2), Ok(sample()));
        assert!(reader.rest().is_empty());

        let mut latest = sample();
        latest.groups[0].released.push((2, 3));
        latest.groups[0].consumers.iter_mut().for_each(|consumer| consumer.active_ms = Some(4));
        let sent = [[b"p", b"a"], [b"p", b"b"], [b"q", b"a"]].map(|names| (names.map(|it| Cow::from(&it[..])), (1, 2)));
        latest.producers = Some(Producers { seconds: 1, size_max: 2, added: 3, duplicates: 4, sent: sent.into() });
        let mut writer = Writer::empty();
        latest.write_as(TYPE_STREAM_5, &mut writer, |entries| entries.len());
        assert_eq!(Stream::read(&mut Reader::new(&writer.into_bytes()), TYPE_STREAM_5), Ok(latest));
    }

    proptest! {
        #[test]
        fn changed_bytes_do_no_harm(
            changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..5),
            cut in any::<prop::sample::Index>(),
            type_byte in prop::sample::select(&[TYPE_STREAM, TYPE_STREAM_2, TYPE_STREAM_3, TYPE_STREAM_4, TYPE_STREAM_5][..])
        ) {
            let mut body = body();
            for (at, byte) in changes {
                let at = at.index(body.len());
                body[at] = byte;
            }
            let _ = Stream::read(&mut Reader::new(&body), type_byte);
            body.truncate(cut.index(body.len()));
            let _ = Stream::read(&mut Reader::new(&body), type_byte);
        }
    }
}
