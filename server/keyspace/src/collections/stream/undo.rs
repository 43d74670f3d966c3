//! The inverses of a stream's changes.

use super::StreamRef;
use super::block::Block;
use super::group::{Group, GroupInverse};
use super::sequence::{Keyed, SequencePosition};
use super::{LargeStream, Producers, StreamId};
use crate::ValueRef;
use crate::collections::inverse::{Recorder, Splice};
use crate::collections::small::SmallBytes;

pub(in crate::collections) struct Inverse(Change);

enum Change {
    Counters {
        length: usize,
        first_id: StreamId,
        last_id: StreamId,
        max_deleted_id: StreamId,
        entries_added: u64,
    },
    BlockAdded(StreamId),
    BlockRemoved(Block),
    /// A block's former counts, and the change of what follows them.
    BlockChanged(StreamId, SmallBytes, Splice),
    GroupCreated(usize),
    GroupDestroyed(usize, Box<Group>),
    GroupChanged {
        place: usize,
        last_id: StreamId,
        entries_read: Option<i64>,
        inverses: Vec<GroupInverse>,
    },
    Producers(Option<Box<Producers>>),
}

impl Inverse {
    pub(in crate::collections) fn heap_bytes(&self) -> usize {
        match &self.0 {
            Change::BlockRemoved(block) => block.heap_bytes(),
            Change::BlockChanged(_, _, splice) => splice.heap_bytes(),
            Change::GroupDestroyed(_, group) => group.bytes(),
            Change::GroupChanged { inverses, .. } => inverses.capacity() * size_of::<GroupInverse>(),
            Change::Producers(producers) => producers.as_ref().map_or(0, |producers| producers.bytes()),
            Change::Counters { .. } | Change::BlockAdded(_) | Change::GroupCreated(_) => 0,
        }
    }
}

/// The changes of a stream's parts. Each records its inverse.
impl LargeStream {
    pub(super) fn record_counters(&self, recorder: &mut Recorder<'_>) {
        let Self { length, first_id, last_id, max_deleted_id, entries_added, .. } = *self;
        recorder.record(|| Inverse(Change::Counters { length, first_id, last_id, max_deleted_id, entries_added }));
    }

    pub(super) fn record_producers(&self, recorder: &mut Recorder<'_>) {
        if recorder.needs_producers() {
            recorder.record(|| Inverse(Change::Producers(self.producers.clone())));
        }
    }

    fn before_change(&self, block: &Block, recorder: &mut Recorder<'_>) {
        if let Some(readers) = &mut recorder.readers {
            readers.pre_images().for_each(|image| image.save_block(ValueRef::Stream(StreamRef(self)), block.id()));
        }
    }

    pub(super) fn add_block(&mut self, block: Block, recorder: &mut Recorder<'_>) {
        self.before_change(&block, recorder);
        recorder.record(|| Inverse(Change::BlockAdded(block.id())));
        self.blocks.insert(block);
    }

    pub(super) fn remove_block(&mut self, place: SequencePosition, recorder: &mut Recorder<'_>) {
        self.before_change(self.blocks.at(place), recorder);
        let block = self.blocks.remove_at(place);
        recorder.record(|| Inverse(Change::BlockRemoved(block)));
    }

    /// Appends an entry to a block.
    pub(super) fn extend_block(
        &mut self,
        place: SequencePosition,
        id: StreamId,
        pairs: &[(&[u8], &[u8])],
        recorder: &mut Recorder<'_>,
    ) {
        self.before_change(self.blocks.at(place), recorder);
        self.blocks.change(place, |block| {
            let old = recorder.is_on().then(|| block.split()).map(|(head, rest)| (SmallBytes::new(head), rest.len()));
            block.push(id, pairs);
            if let Some((counts, length)) = old {
                let splice = Splice::appended(length, block.split().1.len());
                recorder.record(|| Inverse(Change::BlockChanged(block.id(), counts, splice)));
            }
        });
    }

    pub(super) fn change_block<R>(
        &mut self,
        place: SequencePosition,
        recorder: &mut Recorder<'_>,
        change: impl FnOnce(&mut Block) -> R,
    ) -> R {
        self.before_change(self.blocks.at(place), recorder);
        self.blocks.change(place, |block| {
            let old =
                recorder.is_on().then(|| block.split()).map(|(head, rest)| (SmallBytes::new(head), rest.to_vec()));
            let result = change(block);
            if let Some((counts, rest)) = old {
                let splice = Splice::between(&rest, block.split().1);
                recorder.record(|| Inverse(Change::BlockChanged(block.id(), counts, splice)));
            }
            result
        })
    }

    pub(super) fn add_group(&mut self, place: usize, group: Group, recorder: &mut Recorder<'_>) {
        self.group_bytes += group.bytes();
        self.groups.insert(place, group);
        recorder.record(|| Inverse(Change::GroupCreated(place)));
    }

    pub(super) fn remove_group(&mut self, place: usize, recorder: &mut Recorder<'_>) {
        let group = self.groups.remove(place);
        self.group_bytes -= group.bytes();
        if self.groups.len() < self.groups.capacity() / 4 {
            self.groups.shrink_to(self.groups.len() * 2);
        }
        if recorder.is_on() {
            recorder.record(|| Inverse(Change::GroupDestroyed(place, Box::new(group))));
        } else if group.weight() > crate::collections::LAZY_ELEMENTS_MIN {
            crate::reclaim::later(group);
        }
    }

    /// Calls `change` with a group, and with the stream without its groups.
    pub(super) fn change_group<R>(
        &mut self,
        place: usize,
        recorder: &mut Recorder<'_>,
        change: impl FnOnce(&mut Group, &Self) -> R,
    ) -> R {
        let mut groups = std::mem::take(&mut self.groups);
        let group = &mut groups[place];
        let (bytes, last_id, entries_read) = (group.bytes(), group.last_id, group.entries_read);
        group.inverses = recorder.is_on().then(Vec::new);
        let result = change(group, self);
        if let Some(inverses) = group.inverses.take() {
            recorder.record(|| Inverse(Change::GroupChanged { place, last_id, entries_read, inverses }));
        }
        self.group_bytes = self.group_bytes - bytes + group.bytes();
        self.groups = groups;
        result
    }

    pub(in crate::collections) fn undo(&mut self, Inverse(change): Inverse) {
        let mut none = Recorder::NONE;
        match change {
            Change::Counters { length, first_id, last_id, max_deleted_id, entries_added } => {
                (self.length, self.first_id, self.last_id) = (length, first_id, last_id);
                (self.max_deleted_id, self.entries_added) = (max_deleted_id, entries_added);
            }
            Change::BlockAdded(id) => drop(self.blocks.remove(id)),
            Change::BlockRemoved(block) => self.add_block(block, &mut none),
            Change::BlockChanged(id, counts, splice) => {
                let place = self.blocks.find(id).expect("later changes were undone");
                self.blocks.change(place, |block| block.restore(counts.bytes(), &splice));
            }
            Change::GroupCreated(place) => self.remove_group(place, &mut none),
            Change::GroupDestroyed(place, group) => self.add_group(place, *group, &mut none),
            Change::GroupChanged { place, last_id, entries_read, inverses } => {
                self.change_group(place, &mut none, |group, _| {
                    (group.last_id, group.entries_read) = (last_id, entries_read);
                    inverses.into_iter().rev().for_each(|inverse| group.undo(inverse));
                });
            }
            Change::Producers(producers) => self.producers = producers,
        }
    }
}
