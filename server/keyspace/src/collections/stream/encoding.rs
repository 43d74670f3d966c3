//! Encodes streams as bytes, for snapshots and digests, and decodes them incrementally.
//!
//! ```text
//! stream:    count (varint), block ..., last id, highest deleted id, entries added (u64), count (varint), group ...,
//!            [producers]
//! block:     id, bytes (length (varint), bytes)
//! group:     name, last id, entries read (i64, -1: unknown), count, consumer ..., count, pending ...
//! consumer:  name, seen (i64), active (i64)                                        by name
//! pending:   id, number of its consumer (varint; that of the consumers: none), delivered (i64), deliveries (u64)
//! producers: seconds, size (u32), entries added, duplicates (u64), next to check, count (varint), producer ...
//! producer:  name, count (varint), (name of an entry, id) ...
//! ```
//! A bit in the number of groups says whether producers follow. An id is two `u64`. Integers are little-endian. Each
//! step of the encoding is a block, a consumer, a pending entry, or the fields between two lists.

use super::block::Block;
use super::group::{ConsumerRef, Group};
use super::id::StreamId;
use super::producers::Producers;
use super::sequence::Keyed;
use super::{LargeStream, StreamRef};
use crate::collections::encoding::Sink;
use larder_base::byte_reader::ByteReader;

/// A flag added to the number of groups if producers follow them.
const WITH_PRODUCERS: usize = 1 << 40;

/// A unit of encoding, as in `collections::encoding`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::collections) enum Step {
    /// The first block whose id is not below this one.
    Block(StreamId),
    /// Last id, highest deleted id, entries added, and the number of groups.
    Counters,
    /// The group with this number: all but its consumers and pending entries.
    Group(usize),
    /// A consumer, by the numbers of its group and of itself.
    Consumer(usize, usize),
    /// The number of pending entries in a group.
    PendingCount(usize),
    /// A group's first pending entry whose id is not below this one.
    Pending(usize, StreamId),
    /// The settings and counters common to all producers, and the number of producers.
    Producers,
    /// The producer with this number, and its entries.
    Producer(usize),
}

impl Step {
    /// Its kind, counted from 2 since those of other collections come first, and its fields.
    pub(in crate::collections) fn to_numbers(self) -> [u64; 4] {
        match self {
            Self::Block(id) => [2, 0, id.ms, id.sequence],
            Self::Counters => [3, 0, 0, 0],
            Self::Group(group) => [4, group as u64, 0, 0],
            Self::Consumer(group, consumer) => [5, group as u64, consumer as u64, 0],
            Self::PendingCount(group) => [6, group as u64, 0, 0],
            Self::Pending(group, id) => [7, group as u64, id.ms, id.sequence],
            Self::Producers => [8, 0, 0, 0],
            Self::Producer(producer) => [9, producer as u64, 0, 0],
        }
    }

    pub(in crate::collections) fn from_numbers([kind, number, first, second]: [u64; 4]) -> Option<Self> {
        let (number, id) = (number as usize, StreamId::new(first, second));
        Some(match kind {
            2 => Self::Block(id),
            3 => Self::Counters,
            4 => Self::Group(number),
            5 => Self::Consumer(number, first as usize),
            6 => Self::PendingCount(number),
            7 => Self::Pending(number, id),
            8 => Self::Producers,
            9 => Self::Producer(number),
            _ => return None,
        })
    }

    /// The first step of a stream, after the number of its blocks.
    pub(in crate::collections) fn first(StreamRef(stream): StreamRef<'_>) -> Self {
        if stream.blocks.is_empty() { Self::Counters } else { Self::Block(StreamId::MIN) }
    }
}

/// The id of the first block that is not below `id`.
pub(in crate::collections) fn block_from(StreamRef(stream): StreamRef<'_>, id: StreamId) -> Option<StreamId> {
    stream.blocks.from(id).map(|place| stream.blocks.at(place).id())
}

pub(in crate::collections) fn last_block(StreamRef(stream): StreamRef<'_>) -> Option<StreamId> {
    stream.blocks.last().map(Keyed::id)
}

fn put_id(sink: &mut Sink<'_>, id: StreamId) {
    sink.raw(&id.ms.to_le_bytes());
    sink.raw(&id.sequence.to_le_bytes());
}

/// Writes one step of a stream and returns the next.
pub(in crate::collections) fn write(StreamRef(stream): StreamRef<'_>, step: Step, sink: &mut Sink<'_>) -> Option<Step> {
    let producers = stream.producers.as_deref();
    let group_step = |number: usize| match number < stream.groups.len() {
        true => Some(Step::Group(number)),
        false => producers.map(|_| Step::Producers),
    };
    match step {
        Step::Block(from) => {
            let place = stream.blocks.from(from)?;
            let block = stream.blocks.at(place);
            put_id(sink, block.id());
            sink.bytes(block.bytes());
            let next = stream.blocks.after(place).map(|next| Step::Block(stream.blocks.at(next).id()));
            Some(next.unwrap_or(Step::Counters))
        }
        Step::Counters => {
            put_id(sink, stream.last_id);
            put_id(sink, stream.max_deleted_id);
            sink.raw(&stream.entries_added.to_le_bytes());
            sink.varint(stream.groups.len() + producers.map_or(0, |_| WITH_PRODUCERS));
            group_step(0)
        }
        Step::Group(number) => {
            let group = stream.groups.get(number)?;
            sink.bytes(group.name());
            put_id(sink, group.last_id);
            sink.raw(&group.entries_read.unwrap_or(-1).to_le_bytes());
            sink.varint(group.consumers().len());
            Some(if group.consumers().len() > 0 { Step::Consumer(number, 0) } else { Step::PendingCount(number) })
        }
        Step::Consumer(number, place) => {
            let group = stream.groups.get(number)?;
            let consumer = group.consumer_at(place)?;
            sink.bytes(consumer.name());
            sink.raw(&consumer.seen_ms.to_le_bytes());
            sink.raw(&consumer.active_ms.to_le_bytes());
            let is_last = place + 1 == group.consumers().len();
            Some(if is_last { Step::PendingCount(number) } else { Step::Consumer(number, place + 1) })
        }
        Step::PendingCount(number) => {
            let pending = stream.groups.get(number)?.pending_count();
            sink.varint(pending);
            if pending > 0 { Some(Step::Pending(number, StreamId::MIN)) } else { group_step(number + 1) }
        }
        Step::Pending(number, from) => {
            let group = stream.groups.get(number)?;
            let mut rest = group.pending_from(from);
            let pending = rest.next()?;
            put_id(sink, pending.id);
            sink.varint(pending.consumer().map_or(group.consumers().len(), |of| group.place_of(of)));
            sink.raw(&pending.age().to_le_bytes());
            sink.raw(&pending.deliveries.to_le_bytes());
            match rest.next() {
                Some(next) => Some(Step::Pending(number, next.id)),
                None => group_step(number + 1),
            }
        }
        Step::Producers => write_producers(producers?, sink),
        Step::Producer(number) => write_producer(producers?, number, sink),
    }
}

/// Writes [`Step::Producers`].
fn write_producers(producers: &Producers, sink: &mut Sink<'_>) -> Option<Step> {
    sink.raw(&producers.seconds.to_le_bytes());
    sink.raw(&producers.size_max.to_le_bytes());
    sink.raw(&producers.added.to_le_bytes());
    sink.raw(&producers.duplicates.to_le_bytes());
    sink.varint(producers.next);
    sink.varint(producers.counts().0);
    producers.at(0).map(|_| Step::Producer(0))
}

/// Writes a [`Step::Producer`].
fn write_producer(producers: &Producers, number: usize, sink: &mut Sink<'_>) -> Option<Step> {
    let (name, sent) = producers.at(number)?;
    sink.bytes(name);
    sink.varint(sent.len());
    for (name, id) in sent {
        sink.bytes(name);
        put_id(sink, id);
    }
    producers.at(number + 1).map(|_| Step::Producer(number + 1))
}

fn id(reader: &mut ByteReader<'_>) -> Option<StreamId> {
    Some(StreamId::new(reader.u64()?, reader.u64()?))
}

/// Decodes a stream step by step.
pub(crate) struct StreamDecoder {
    builder: StreamBuilder,
    next: NextStep,
    /// How many groups are still to come.
    groups_left: usize,
    /// Whether producers follow the groups.
    has_producers: bool,
    /// The index of the latest group.
    group: usize,
    /// The consumers of that group.
    consumers: Vec<ConsumerRef>,
}

/// The kind of step that the decoder expects next, and how many of them remain.
enum NextStep {
    Blocks(usize),
    Counters,
    Group,
    Consumers(usize),
    PendingCount,
    Pending(usize),
    Producers,
    Producer(usize),
    Nothing,
}

impl StreamDecoder {
    /// Creates a decoder for a stream with `blocks` blocks.
    pub(crate) fn new(blocks: usize) -> Self {
        let next = if blocks > 0 { NextStep::Blocks(blocks) } else { NextStep::Counters };
        Self {
            builder: StreamBuilder::default(),
            next,
            groups_left: 0,
            has_producers: false,
            group: 0,
            consumers: Vec::new(),
        }
    }

    /// Decodes the next step. Returns `None` if it is incomplete, which changes nothing, or invalid. Never panics.
    pub(crate) fn element(&mut self, reader: &mut ByteReader<'_>) -> Option<()> {
        self.next = match self.next {
            NextStep::Blocks(left) => {
                let id = id(reader)?;
                self.builder.block(id, reader.bytes()?)?;
                if left > 1 { NextStep::Blocks(left - 1) } else { NextStep::Counters }
            }
            NextStep::Counters => {
                let ids = (id(reader)?, id(reader)?);
                let (entries_added, groups) = (reader.u64()?, reader.length()?);
                (self.builder.last_id, self.builder.max_deleted_id) = ids;
                (self.builder.entries_added, self.groups_left) = (entries_added, groups % WITH_PRODUCERS);
                self.has_producers = groups >= WITH_PRODUCERS;
                self.next_group()
            }
            NextStep::Group => {
                let (name, last_id) = (reader.bytes()?, id(reader)?);
                let read = reader.u64()?.cast_signed();
                let consumers = reader.length()?;
                self.group = self.builder.stream.place_of(name).err()?;
                self.builder.group(name, last_id, (read != -1).then_some(read))?;
                self.groups_left -= 1;
                self.consumers.clear();
                if consumers > 0 { NextStep::Consumers(consumers) } else { NextStep::PendingCount }
            }
            NextStep::Consumers(left) => {
                let name = reader.bytes()?;
                let (seen_ms, active_ms) = (reader.u64()?.cast_signed(), reader.u64()?.cast_signed());
                let group = self.group();
                let of = group.create(name, seen_ms)?;
                group.set_active(of, active_ms);
                self.consumers.push(of);
                if left > 1 { NextStep::Consumers(left - 1) } else { NextStep::PendingCount }
            }
            NextStep::PendingCount => match reader.length()? {
                0 => self.next_group(),
                count => NextStep::Pending(count),
            },
            NextStep::Pending(left) => {
                let (id, consumer) = (id(reader)?, reader.length()?);
                let (delivered_ms, deliveries) = (reader.u64()?.cast_signed(), reader.u64()?);
                let of = self.consumers.get(consumer).copied();
                let is_released = consumer == self.consumers.len();
                let group = self.group();
                match of {
                    _ if group.pending(id).is_some() => return None,
                    Some(of) => group.assign(id, of, delivered_ms, deliveries),
                    None if is_released && delivered_ms < 0 => group.add_released(id, delivered_ms, deliveries),
                    None => return None,
                }
                if left > 1 { NextStep::Pending(left - 1) } else { self.next_group() }
            }
            NextStep::Producers => self.read_producers(reader)?,
            NextStep::Producer(left) => self.read_producer(reader, left)?,
            NextStep::Nothing => return None,
        };
        Some(())
    }

    /// Decodes [`Step::Producers`].
    fn read_producers(&mut self, reader: &mut ByteReader<'_>) -> Option<NextStep> {
        let limits = reader.u64()?;
        let (seconds, size_max) = (limits as u32, (limits >> 32) as u32);
        let (added, duplicates) = (reader.u64()?, reader.u64()?);
        let (next, count) = (reader.length()?, reader.length()?);
        let producers = self.builder.producers();
        (producers.seconds, producers.size_max) = (seconds, size_max);
        (producers.added, producers.duplicates, producers.next) = (added, duplicates, next);
        Some(if count > 0 { NextStep::Producer(count) } else { NextStep::Nothing })
    }

    /// Decodes the first of the `left` producers that remain.
    fn read_producer(&mut self, reader: &mut ByteReader<'_>, left: usize) -> Option<NextStep> {
        let (name, count) = (reader.bytes()?, reader.length()?);
        let mut sent = Vec::new();
        for _ in 0..count {
            sent.push((reader.bytes()?, id(reader)?));
        }
        let producers = self.builder.producers();
        sent.into_iter().for_each(|sent| producers.add(name, sent));
        Some(if left > 1 { NextStep::Producer(left - 1) } else { NextStep::Nothing })
    }

    fn group(&mut self) -> &mut Group {
        &mut self.builder.stream.groups[self.group]
    }

    fn next_group(&self) -> NextStep {
        match self.groups_left {
            0 if self.has_producers => NextStep::Producers,
            0 => NextStep::Nothing,
            _ => NextStep::Group,
        }
    }

    /// Returns the stream, or `None` if it is incomplete or invalid.
    pub(crate) fn finish(self) -> Option<LargeStream> {
        if matches!(self.next, NextStep::Nothing) { self.builder.finish() } else { None }
    }
}

impl<'a> StreamRef<'a> {
    /// The blocks as listpack entries, each with its id.
    pub fn packed(&self) -> impl ExactSizeIterator<Item = (StreamId, &'a [u8])> + use<'a> {
        let StreamRef(stream) = *self;
        let mut place = stream.blocks.first_place();
        (0..stream.blocks.len()).map(move |_| {
            let block = stream.blocks.at(place.expect("the block count is exact"));
            place = place.and_then(|place| stream.blocks.after(place));
            (block.id(), block.bytes())
        })
    }
}

/// Builds a stream from untrusted components.
#[derive(Default)]
pub struct StreamBuilder {
    stream: LargeStream,
    pub last_id: StreamId,
    /// The highest id of a deleted entry.
    pub max_deleted_id: StreamId,
    /// How many entries were ever added.
    pub entries_added: u64,
}

impl StreamBuilder {
    /// Appends a block, given by its id and its listpack entries. Returns `None` if these are invalid, or the block
    /// does not belong after the previous one.
    pub fn block(&mut self, id: StreamId, bytes: &[u8]) -> Option<()> {
        let block = Block::from_bytes(id, bytes)?;
        if self.stream.blocks.last().is_some_and(|last| last.last_id() >= id) {
            return None;
        }
        self.stream.length += block.live();
        self.stream.blocks.insert(block).then_some(())
    }

    #[expect(clippy::len_without_is_empty, reason = "no caller needs it")]
    pub fn len(&self) -> usize {
        self.stream.length
    }

    /// Adds an empty group, which the caller fills; returns `None` if the name exists already.
    pub fn group(&mut self, name: &[u8], last_id: StreamId, entries_read: Option<i64>) -> Option<&mut Group> {
        let place = self.stream.place_of(name).err()?;
        self.stream.groups.insert(place, Group::new(name, last_id, entries_read));
        Some(&mut self.stream.groups[place])
    }

    /// The state of idempotent producers.
    pub fn producers(&mut self) -> &mut Producers {
        self.stream.producers.get_or_insert_default()
    }

    /// Derives from the entries how many of them each group has read, for formats that do not contain these numbers.
    pub fn estimate_progress(&mut self) {
        self.set_counters();
        for place in 0..self.stream.groups.len() {
            let read = self.stream.added_up_to(self.stream.groups[place].last_id);
            self.stream.groups[place].entries_read = read;
        }
    }

    fn set_counters(&mut self) {
        let stream = &mut self.stream;
        stream.find_first_id();
        (stream.last_id, stream.max_deleted_id) = (self.last_id, self.max_deleted_id);
        stream.entries_added = self.entries_added;
    }

    /// Returns the stream, or `None` if its last id is below that of an entry.
    pub fn finish(mut self) -> Option<LargeStream> {
        self.set_counters();
        self.stream.group_bytes = self.stream.groups.iter().map(Group::bytes).sum();
        let sound = self.stream.blocks.last().is_none_or(|last| last.last_id() <= self.last_id);
        sound.then_some(self.stream)
    }
}
