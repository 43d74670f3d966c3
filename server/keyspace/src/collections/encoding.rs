//! Encodes values as bytes, for snapshots and digests. `decoding` reads them.
//!
//! ```text
//! string, small: as it is held
//! large:         form (1 byte), count (varint), then per element, in index order:
//!   hash         field, value          (each: length (varint), bytes)
//!   timed hash   field, value, deadline (varint; 0: none)
//!   set          member
//!   sorted set   member, score (f64)
//!   list         per node: count of entries (varint), entries (length, bytes); the count above is that of the nodes
//!   stream       see `stream::encoding`; the count above is that of the blocks
//! JSON:          as a small one is held
//! Bloom filter:  form (1 byte), then see `bloom`
//! ```
//! The encoding preserves the order of elements and whether the collection is small. So random choices and iterations
//! give the same results on the replica that loads it as on the one that wrote it.
//!
//! A long value can be encoded in fragments of bounded size. A [`Position`] says where the next fragment starts; it is
//! valid until the value changes. The concatenated fragments are the whole encoding.

use super::bloom::Bloom;
use super::hash::{Body, HashRef, LargeHash};
use super::list::ListRef;
use super::set::SetRef;
use super::sorted_set::SortedSetRef;
use super::{form, json, stream};
use crate::ValueRef;
use larder_base::byte_reader::ByteReader;
use larder_base::varint;
use std::ops::ControlFlow;

/// How many elements ahead are prefetched, so that encoding a large collection does not wait for memory at each
/// element: removing the collection may have to encode all of it, under the lock.
const AHEAD: usize = 16;

/// How much of a value was encoded already.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Position {
    step: Step,
    /// How many bytes of that step were written already.
    skip: usize,
}

impl Position {
    pub(super) fn at(step: Step) -> Self {
        Self { step, skip: 0 }
    }

    /// The position as bytes, for another replica.
    pub(crate) fn encode(self) -> Vec<u8> {
        let numbers = match self.step {
            Step::Head => [0; 4],
            Step::Element(place) => [1, place as u64, 0, 0],
            Step::Stream(step) => step.to_numbers(),
        };
        numbers.into_iter().chain([self.skip as u64]).flat_map(u64::to_le_bytes).collect()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut it = ByteReader::new(bytes);
        let step = match [it.u64()?, it.u64()?, it.u64()?, it.u64()?] {
            [0, ..] => Step::Head,
            [1, place, ..] => Step::Element(place as usize),
            numbers => Step::Stream(stream::encoding::Step::from_numbers(numbers)?),
        };
        Some(Self { step, skip: it.u64()? as usize })
    }
}

/// A unit of encoding. It is only interrupted when the fragment is full.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Step {
    /// The header that precedes the elements. For values stored as plain bytes, the whole value.
    #[default]
    Head,
    /// The element, or node of a list, at this index.
    Element(usize),
    Stream(stream::encoding::Step),
}

impl Step {
    fn element(place: usize, length: usize) -> Option<Self> {
        (place < length).then_some(Self::Element(place))
    }
}

/// Receives the bytes of one step at a time. Skips bytes that earlier fragments contain, and bytes that do not fit.
pub(super) struct Sink<'a> {
    out: &'a mut Vec<u8>,
    room: usize,
    skip: usize,
    /// How many bytes of this step were written, earlier fragments included.
    taken: usize,
    is_cut: bool,
}

impl Sink<'_> {
    pub(super) fn raw(&mut self, bytes: &[u8]) {
        let skipped = self.skip.min(bytes.len());
        self.skip -= skipped;
        let bytes = &bytes[skipped..];
        let fits = bytes.len().min(self.room);
        self.out.extend_from_slice(&bytes[..fits]);
        self.room -= fits;
        self.taken += fits;
        self.is_cut |= fits < bytes.len();
    }

    pub(super) fn varint(&mut self, number: usize) {
        let (mut bytes, mut length) = ([0; varint::BYTES_MAX], 0);
        varint::write(number as u64, |byte| {
            bytes[length] = byte;
            length += 1;
        });
        self.raw(&bytes[..length]);
    }

    /// Writes the length, then the bytes.
    pub(super) fn bytes(&mut self, bytes: &[u8]) {
        self.varint(bytes.len());
        self.raw(bytes);
    }
}

/// The bytes of a string or small collection, which is stored just as it is encoded.
fn flat(value: ValueRef<'_>) -> Option<&[u8]> {
    match value {
        ValueRef::String(bytes)
        | ValueRef::List(ListRef::Compact(bytes))
        | ValueRef::Set(SetRef::Compact(bytes))
        | ValueRef::SortedSet(SortedSetRef::Compact(bytes)) => Some(bytes),
        ValueRef::Hash(hash) => match hash.body() {
            Body::Compact(bytes) | Body::Timed(bytes) => Some(bytes),
            Body::Large(_) => None,
        },
        _ => None,
    }
}

/// Appends the encoding of a value. A string is encoded as itself.
pub(crate) fn encode(value: ValueRef<'_>, out: &mut Vec<u8>) {
    encode_part(value, &mut Position::default(), usize::MAX, out);
}

/// Returns the fragment of a value that begins at `position` and fits into `room` bytes, and advances `position` to the
/// next one. Also returns whether there is a next one. Large collections are encoded into `scratch`.
pub(crate) fn part<'a>(
    value: ValueRef<'a>,
    position: &mut Position,
    room: usize,
    scratch: &'a mut Vec<u8>,
) -> (&'a [u8], bool) {
    let Some(bytes) = flat(value) else {
        let more = encode_part(value, position, room, scratch);
        return (scratch, more);
    };
    let rest = bytes.get(position.skip..).unwrap_or_default();
    let fits = rest.len().min(room);
    position.skip += fits;
    (&rest[..fits], fits < rest.len())
}

/// Appends the fragment that [`part`] returns.
pub(crate) fn encode_part(value: ValueRef<'_>, position: &mut Position, room: usize, out: &mut Vec<u8>) -> bool {
    let mut sink = Sink { out, room, skip: position.skip, taken: position.skip, is_cut: false };
    loop {
        let next = write(value, position.step, &mut sink);
        if sink.is_cut {
            position.skip = sink.taken;
            return true;
        }
        let Some(next) = next else { return false };
        *position = Position { step: next, skip: 0 };
        if sink.room == 0 {
            return true;
        }
        (sink.skip, sink.taken) = (0, 0);
    }
}

/// Appends the rest of the step at `position`, and returns the next step.
pub(super) fn finish_step(value: ValueRef<'_>, position: Position, out: &mut Vec<u8>) -> Option<Step> {
    write(value, position.step, &mut Sink { out, room: usize::MAX, skip: position.skip, taken: 0, is_cut: false })
}

/// Appends a field of a large hash, with its deadline if `is_timed`.
pub(super) fn encode_field(hash: HashRef<'_>, place: usize, is_timed: bool, out: &mut Vec<u8>) {
    if let Body::Large(hash) = hash.body() {
        write_field(hash, place, is_timed, &mut Sink { out, room: usize::MAX, skip: 0, taken: 0, is_cut: false });
    }
}

fn write_field(hash: &LargeHash, place: usize, is_timed: bool, sink: &mut Sink<'_>) -> Option<()> {
    hash.prefetch_memory(place + AHEAD);
    // Includes expired fields, because only a log entry removes them.
    let (field, value, deadline) = hash.element(place)?;
    sink.bytes(field);
    sink.bytes(value);
    if is_timed {
        sink.varint(deadline.unwrap_or(0) as usize);
    }
    Some(())
}

/// Writes one step of a value and returns the next. A step beyond the end writes nothing; that only happens if the
/// value was changed meanwhile.
fn write(value: ValueRef<'_>, step: Step, sink: &mut Sink<'_>) -> Option<Step> {
    if let Some(bytes) = flat(value) {
        sink.raw(bytes);
        return None;
    }
    let mut head = |form: u8, count: usize, length: usize| {
        sink.raw(&[form | form::LARGE]);
        sink.varint(count);
        Step::element(0, length)
    };
    match (value, step) {
        (ValueRef::Hash(hash), step) => match (hash.body(), step) {
            (Body::Large(hash), Step::Head) => {
                let form = if hash.is_timed() { form::TIMED_HASH } else { form::HASH };
                head(form, hash.len(), hash.len())
            }
            (Body::Large(hash), Step::Element(place)) => {
                write_field(hash, place, hash.is_timed(), sink)?;
                Step::element(place + 1, hash.len())
            }
            _ => None,
        },
        (ValueRef::Set(SetRef::Large(set)), Step::Head) => head(form::SET, set.len(), set.len()),
        (ValueRef::Set(SetRef::Large(set)), Step::Element(place)) => {
            set.prefetch_memory(place + AHEAD);
            sink.bytes(set.member(place)?);
            Step::element(place + 1, set.len())
        }
        (ValueRef::SortedSet(SortedSetRef::Large(set)), Step::Head) => head(form::SORTED_SET, set.len(), set.len()),
        (ValueRef::SortedSet(SortedSetRef::Large(set)), Step::Element(place)) => {
            set.prefetch_memory(place + AHEAD);
            let (member, score) = set.member(place)?;
            sink.bytes(member);
            sink.raw(&score.to_bits().to_le_bytes());
            Step::element(place + 1, set.len())
        }
        (ValueRef::List(ListRef::Large(list)), Step::Head) => {
            let form = form::LIST | if list.is_listpack() { form::LISTPACK } else { 0 };
            head(form, list.node_count(), list.node_count())
        }
        (ValueRef::List(ListRef::Large(list)), Step::Element(number)) => {
            let (count, entries) = list.node(number)?;
            sink.varint(count);
            sink.bytes(entries);
            Step::element(number + 1, list.node_count())
        }
        (ValueRef::Stream(stream), Step::Head) => {
            head(form::STREAM, stream.blocks().0, 0);
            Some(Step::Stream(stream::encoding::Step::first(stream)))
        }
        (ValueRef::Stream(stream), Step::Stream(step)) => stream::encoding::write(stream, step, sink).map(Step::Stream),
        (ValueRef::Json(root), _) => write_json(root, sink),
        (ValueRef::Bloom(filter), _) => write_bloom(filter, sink),
        _ => None,
    }
}

/// A document is one step. Skipping what earlier fragments have takes time for each page, not for each byte.
fn write_json(root: json::JsonRef<'_>, sink: &mut Sink<'_>) -> Option<Step> {
    sink.raw(&json::HEAD);
    let _ = root.pieces(&mut |piece| {
        sink.raw(piece);
        if sink.is_cut { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
    None
}

fn write_bloom(filter: &Bloom, sink: &mut Sink<'_>) -> Option<Step> {
    sink.raw(&[form::BLOOM]);
    sink.raw(&filter.header());
    filter.layers.iter().for_each(|layer| sink.raw(&layer.bits));
    None
}
