//! The pre-image of a large collection: its encoding as of an earlier instant, read while the collection changes.
//!
//! An encoding is a sequence of units: elements by index, the nodes of a list, or the blocks of a stream. Only units
//! that change before they are read are saved; the others are read from the collection. So a write costs what it
//! changes. The consumer groups of a stream, which follow its blocks, are saved at once.

use super::encoding::{self, Position, Step};
use super::hash::Body;
use super::list::ListRef;
use super::set::SetRef;
use super::sorted_set::SortedSetRef;
use super::stream::StreamId;
use super::stream::encoding::{Step as StreamStep, block_from, last_block};
use crate::ValueRef;
use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;

/// The estimated memory overhead of a saved unit.
const UNIT_BYTES: usize = 64;

/// The index that a unit had, or the id of a block.
type UnitNo = u128;

fn number_of(id: StreamId) -> UnitNo {
    UnitNo::from(id.ms) << 64 | UnitNo::from(id.sequence)
}

fn id_of(number: UnitNo) -> StreamId {
    StreamId::new((number >> 64) as u64, number as u64)
}

/// Units that are still adjacent. Only the nodes of a list move without being saved.
#[derive(Clone, Copy)]
struct Run {
    old_index: usize,
    index: usize,
    length: usize,
}

#[derive(Default)]
pub(crate) struct PreImage {
    /// The bytes that are read next.
    encoded: VecDeque<u8>,
    /// The units after those. Without any, the pre-image no longer depends on its collection.
    unread: Option<RangeInclusive<UnitNo>>,
    /// The encodings of unread units that have changed. That of a block which was added since is empty.
    saved: BTreeMap<UnitNo, Box<[u8]>>,
    saved_bytes: usize,
    runs: Vec<Run>,
    /// Whether the fields of a hash are encoded with deadlines.
    is_timed: bool,
    /// The bytes after the last unit.
    tail: Vec<u8>,
}

impl PreImage {
    /// Whether a value consists of units.
    pub(crate) fn suits(value: ValueRef<'_>) -> bool {
        last_unit(value).is_some()
    }

    /// The encoding of `value` from `position` on. The value must [suit](Self::suits).
    pub(crate) fn new(value: ValueRef<'_>, position: Position) -> Self {
        let (mut image, mut encoded, last) = (Self::default(), Vec::new(), last_unit(value).unwrap_or(0));
        match encoding::finish_step(value, position, &mut encoded) {
            Some(Step::Element(index)) => {
                image.unread = Some(index as UnitNo..=last);
                image.runs.push(Run { old_index: 0, index: 0, length: last as usize + 1 });
            }
            Some(Step::Stream(StreamStep::Block(id))) => {
                image.unread = Some(number_of(id)..=last);
                let counters = &mut Position::at(Step::Stream(StreamStep::Counters));
                encoding::encode_part(value, counters, usize::MAX, &mut image.tail);
            }
            Some(step) => _ = encoding::encode_part(value, &mut Position::at(step), usize::MAX, &mut encoded),
            None => {}
        }
        image.is_timed =
            matches!(value, ValueRef::Hash(hash) if matches!(hash.body(), Body::Large(it) if it.is_timed()));
        image.encoded = encoded.into();
        image
    }

    pub(crate) fn bytes(&self) -> usize {
        let runs = self.runs.capacity() * size_of::<Run>();
        size_of::<Self>() + self.copied_bytes() + self.saved_bytes + runs
    }

    /// What was copied at once, rather than unit by unit.
    pub(crate) fn copied_bytes(&self) -> usize {
        self.encoded.capacity() + self.tail.capacity()
    }

    /// Must be called before the element or node at `index` changes, or is removed.
    #[cold]
    pub(super) fn save_element(&mut self, value: ValueRef<'_>, index: usize) {
        let run = self.runs.get(self.runs.partition_point(|run| run.index + run.length <= index));
        if let Some(run) = run.filter(|run| run.index <= index) {
            self.save(value, (run.old_index + index - run.index) as UnitNo);
        }
    }

    /// Must be called before a block of a stream is added, changed or removed.
    #[cold]
    pub(super) fn save_block(&mut self, value: ValueRef<'_>, id: StreamId) {
        self.save(value, number_of(id));
    }

    fn save(&mut self, value: ValueRef<'_>, number: UnitNo) {
        if self.unread.as_ref().is_some_and(|unread| unread.contains(&number)) && !self.saved.contains_key(&number) {
            let mut unit = Vec::new();
            self.encode_unchanged(value, number, &mut unit);
            self.saved_bytes += UNIT_BYTES + unit.len();
            self.saved.insert(number, unit.into());
        }
    }

    /// Records that `removed` nodes of a list, which were saved, are replaced by `added` new ones at `at`.
    #[cold]
    pub(super) fn splice(&mut self, at: usize, removed: usize, added: usize) {
        let split = |run: &Run| {
            let before = at.saturating_sub(run.index).min(run.length);
            let skipped = (at + removed).saturating_sub(run.index).min(run.length);
            let index = (run.index + skipped + added).saturating_sub(removed);
            let after = Run { old_index: run.old_index + skipped, index, length: run.length - skipped };
            [Run { length: before, ..*run }, after]
        };
        self.runs = self.runs.iter().flat_map(split).filter(|run| run.length > 0).collect();
    }

    /// Saves all that is unread. Must be called before a change that does not name its units.
    #[cold]
    pub(crate) fn detach(&mut self, value: ValueRef<'_>) {
        self.encode_up_to(Some(value), usize::MAX);
    }

    /// Takes the next fragment, of at most `room` bytes, and says whether more follow. `value` is what the key holds
    /// now: the collection, unless the pre-image was detached.
    pub(crate) fn read(&mut self, value: Option<ValueRef<'_>>, room: usize) -> (Vec<u8>, bool) {
        self.encode_up_to(value, room.saturating_add(1));
        let length = room.min(self.encoded.len());
        let fragment = self.encoded.make_contiguous()[..length].to_vec();
        self.encoded.drain(..length);
        (fragment, !self.encoded.is_empty())
    }

    fn encode_up_to(&mut self, value: Option<ValueRef<'_>>, bytes: usize) {
        let mut unit = Vec::new();
        while self.encoded.len() < bytes
            && let Some((first, last)) = self.unread.take().map(RangeInclusive::into_inner)
        {
            let value = value.expect("a pre-image is detached before its collection goes");
            let number = match value {
                ValueRef::Stream(stream) => {
                    let kept = block_from(stream, id_of(first)).map(number_of);
                    kept.into_iter().chain(self.saved.keys().next().copied()).fold(last, UnitNo::min)
                }
                _ => first,
            };
            if let Some(saved) = self.saved.remove(&number) {
                self.saved_bytes -= UNIT_BYTES + saved.len();
                self.encoded.extend(&saved[..]);
            } else {
                unit.clear();
                self.encode_unchanged(value, number, &mut unit);
                self.encoded.extend(&unit);
            }
            match number < last {
                true => self.unread = Some(number + 1..=last),
                false => self.encoded.extend(std::mem::take(&mut self.tail)),
            }
        }
    }

    fn encode_unchanged(&self, value: ValueRef<'_>, number: UnitNo, out: &mut Vec<u8>) {
        let step = match value {
            ValueRef::Stream(stream) if block_from(stream, id_of(number)) != Some(id_of(number)) => return,
            ValueRef::Stream(_) => Step::Stream(StreamStep::Block(id_of(number))),
            ValueRef::Hash(hash) => return encoding::encode_field(hash, number as usize, self.is_timed, out),
            _ => {
                let old_index = number as usize;
                let run = self.runs[self.runs.partition_point(|run| run.old_index + run.length <= old_index)];
                Step::Element(run.index + old_index - run.old_index)
            }
        };
        encoding::finish_step(value, Position::at(step), out);
    }
}

fn last_unit(value: ValueRef<'_>) -> Option<UnitNo> {
    let count = match value {
        ValueRef::Hash(hash) => match hash.body() {
            Body::Large(hash) => hash.len(),
            Body::Compact(_) | Body::Timed(_) => 0,
        },
        ValueRef::Set(SetRef::Large(set)) => set.len(),
        ValueRef::SortedSet(SortedSetRef::Large(set)) => set.len(),
        ValueRef::List(ListRef::Large(list)) => list.node_count(),
        ValueRef::Stream(stream) => return last_block(stream).map(number_of),
        _ => 0,
    };
    (count as UnitNo).checked_sub(1)
}
