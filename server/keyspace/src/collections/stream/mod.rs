//! Streams: entries that are appended, and groups of consumers that read them.
//!
//! ```text
//! stream:  blocks, in the order of their ids            a block: about a hundred entries, packed (`block`)
//!          groups, in the order of their names          a group: consumers, and what is pending (`group`)
//! ```
//! A stream is always a large collection. Unlike others, it remains when its last entry is removed, since its last id
//! and its groups are still needed.

mod ages;
pub(crate) mod block;
pub(crate) mod encoding;
mod group;
mod id;
mod producers;
mod progress;
mod range;
mod references;
mod sequence;
#[cfg(test)]
pub(super) mod tests;
mod trim;
mod undo;

pub use block::Pairs;
pub use encoding::StreamBuilder;
pub use group::{Consumer, ConsumerRef, Group, PendingEntry};
pub use id::StreamId;
pub use producers::{Producers, SECONDS, SIZE};
pub use range::StreamEntry;
pub use references::{Deletion, References};
pub use trim::{Trim, TrimTo};

use super::inverse::Recorder;
use super::limits::Limits;
use super::{Edit, Large, StoredCollection, allocated_bytes};
use block::Block;
use sequence::Sequence;
pub(super) use undo::Inverse;

/// The most bytes of fields and values in one entry (Redis: `STREAM_LISTPACK_MAX_SIZE`).
pub const ENTRY_BYTES_MAX: usize = 1 << 30;

/// The number of elements in listpack entries. Payloads of DUMP have it in the listpack's header.
pub fn elements_of(bytes: &[u8]) -> usize {
    super::listpack::Elements::new(bytes, 0).count()
}

#[derive(Default)]
pub struct LargeStream {
    blocks: Sequence<Block>,
    length: usize,
    first_id: StreamId,
    last_id: StreamId,
    max_deleted_id: StreamId,
    entries_added: u64,
    groups: Vec<Group>,
    group_bytes: usize,
    /// Allocated when the first entry from an idempotent producer arrives.
    producers: Option<Box<Producers>>,
}

impl LargeStream {
    /// A read-only reference, for a stream that is not in the keyspace.
    pub fn view(&self) -> StreamRef<'_> {
        StreamRef(self)
    }

    pub(super) fn relocate(&mut self, part: usize) -> Option<usize> {
        self.blocks.relocate(part, Block::relocate)
    }

    /// The number of entries.
    pub(crate) fn len(&self) -> usize {
        self.length
    }

    /// A measure of how long it takes to free the stream.
    pub(crate) fn weight(&self) -> usize {
        self.blocks.len() + self.groups.iter().map(Group::weight).sum::<usize>()
    }

    pub(crate) fn bytes(&self) -> usize {
        let groups = self.groups.capacity() * size_of::<Group>();
        let producers = self.producers.as_ref().map_or(0, |producers| producers.bytes());
        allocated_bytes(size_of::<Self>()) + self.blocks.bytes() + self.group_bytes + groups + producers
    }

    fn place_of(&self, name: &[u8]) -> Result<usize, usize> {
        self.groups.binary_search_by(|group| group.name().cmp(name))
    }

    /// Appends an entry, whose id must be higher than the last one.
    fn push(&mut self, id: StreamId, pairs: &[(&[u8], &[u8])], limits: &Limits, recorder: &mut Recorder<'_>) {
        let bytes = pairs.iter().map(|(field, value)| field.len() + value.len()).sum();
        let place = match self.blocks.last_place() {
            Some(place) if self.blocks.at(place).has_room(bytes, limits) => place,
            full => {
                if let Some(full) = full {
                    self.blocks.change(full, Block::seal);
                }
                self.add_block(Block::new(id, pairs), recorder);
                self.blocks.last_place().expect("one was added")
            }
        };
        self.extend_block(place, id, pairs, recorder);
        self.length += 1;
        self.entries_added = self.entries_added.wrapping_add(1);
        self.last_id = id;
        if self.length == 1 {
            self.first_id = id;
        }
    }

    /// Marks an entry as deleted, or removes its block if that has no other live entry. Returns false if there is no
    /// such entry.
    fn delete(&mut self, id: StreamId, recorder: &mut Recorder<'_>) -> bool {
        let Some(place) = self.blocks.up_to(id) else { return false };
        let block = self.blocks.at(place);
        let Some(found) = block.entries().find(|entry| entry.id >= id).filter(|entry| entry.id == id && !entry.deleted)
        else {
            return false;
        };
        if block.live() == 1 {
            self.remove_block(place, recorder);
        } else {
            self.change_block(place, recorder, |block| block.delete(&found));
        }
        self.length -= 1;
        true
    }

    /// Updates `first_id` after entries were removed.
    fn find_first_id(&mut self) {
        let first = self.range(StreamId::MIN..=StreamId::MAX).next().map(|entry| entry.id);
        self.first_id = first.unwrap_or_default();
    }

    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn check(&self) {
        self.blocks.check();
        self.blocks.iter().for_each(Block::check);
        assert_eq!(self.blocks.iter().map(Block::live).sum::<usize>(), self.length);
        let all = || self.range(StreamId::MIN..=StreamId::MAX);
        assert_eq!(all().count(), self.length);
        assert_eq!(all().next().map_or(StreamId::MIN, |entry| entry.id), self.first_id);
        assert!(all().all(|entry| entry.id <= self.last_id));
        assert!(self.groups.windows(2).all(|pair| pair[0].name() < pair[1].name()));
        self.groups.iter().for_each(Group::check);
        assert_eq!(self.groups.iter().map(Group::bytes).sum::<usize>(), self.group_bytes);
    }
}

#[derive(Clone, Copy)]
pub struct StreamRef<'a>(pub(crate) &'a LargeStream);

impl<'a> StreamRef<'a> {
    /// The number of entries.
    #[expect(clippy::len_without_is_empty, reason = "it has more than entries")]
    pub fn len(&self) -> usize {
        self.0.length
    }

    /// The id of the first entry; `0-0` if there is none.
    pub fn first_id(&self) -> StreamId {
        self.0.first_id
    }

    /// The highest id so far, of an entry or set by XSETID.
    pub fn last_id(&self) -> StreamId {
        self.0.last_id
    }

    /// The id of the last existing entry.
    pub fn last_entry_id(&self) -> Option<StreamId> {
        self.0.range_back(StreamId::MIN..=StreamId::MAX).next().map(|entry| entry.id)
    }

    /// The highest id that XDEL deleted.
    pub fn max_deleted_id(&self) -> StreamId {
        self.0.max_deleted_id
    }

    /// The number of entries ever added.
    pub fn entries_added(&self) -> u64 {
        self.0.entries_added
    }

    /// The number of blocks, and that of the nodes in their index.
    pub fn blocks(&self) -> (usize, usize) {
        (self.0.blocks.len(), 1 + self.0.blocks.runs())
    }

    /// The entries in a range of ids, in order.
    pub fn range(&self, range: std::ops::RangeInclusive<StreamId>) -> impl Iterator<Item = StreamEntry<'a>> + use<'a> {
        self.0.range(range)
    }

    /// The entries in a range of ids, from the last to the first.
    pub fn range_back(
        &self,
        range: std::ops::RangeInclusive<StreamId>,
    ) -> impl Iterator<Item = StreamEntry<'a>> + use<'a> {
        self.0.range_back(range)
    }

    pub fn entry(&self, id: StreamId) -> Option<StreamEntry<'a>> {
        self.0.range(id..=id).next()
    }

    /// The groups, sorted by name.
    pub fn groups(&self) -> impl ExactSizeIterator<Item = &'a Group> + use<'a> {
        self.0.groups.iter()
    }

    pub fn group(&self, name: &[u8]) -> Option<&'a Group> {
        self.0.place_of(name).ok().map(|place| &self.0.groups[place])
    }

    /// The state of idempotent producers, if there were any.
    pub fn producers(&self) -> Option<&'a Producers> {
        self.0.producers.as_deref()
    }

    /// How many entries a group has not read yet, if that is known.
    pub fn lag(&self, group: &Group) -> Option<i64> {
        self.0.lag(group)
    }
}

/// A stream that a command is changing.
pub struct StreamMut<'a, 'b>(pub &'b mut Edit<'a>);

impl<'a> StreamMut<'a, '_> {
    pub fn read(&self) -> StreamRef<'_> {
        match &*self.0.stored {
            StoredCollection::Large(large) => match &**large {
                Large::Stream(stream) => StreamRef(stream),
                _ => unreachable!("the kind was checked"),
            },
            StoredCollection::Compact(_) => {
                static NONE: std::sync::LazyLock<LargeStream> = std::sync::LazyLock::new(LargeStream::default);
                StreamRef(&NONE)
            }
        }
    }

    /// The stream, for a change that WATCH must notice.
    fn change(&mut self) -> (&mut LargeStream, &mut Recorder<'a>) {
        self.0.changed = true;
        self.large()
    }

    /// The stream, for any change. Creates it if it does not exist yet, even if it gets no entries. Changes of only
    /// groups and counters do not count as changes of the key for WATCH, as in Redis.
    fn large(&mut self) -> (&mut LargeStream, &mut Recorder<'a>) {
        if let StoredCollection::Compact(_) = &*self.0.stored {
            *self.0.stored = StoredCollection::Large(Box::new(Large::Stream(Box::default())));
        }
        match &mut *self.0.stored {
            StoredCollection::Large(large) => match &mut **large {
                Large::Stream(stream) => {
                    stream.record_counters(&mut self.0.recorder);
                    (stream, &mut self.0.recorder)
                }
                _ => unreachable!("the kind was checked"),
            },
            StoredCollection::Compact(_) => unreachable!("it was made large"),
        }
    }

    /// Creates the stream if it does not exist yet, without entries.
    pub fn create(&mut self) {
        self.change();
    }

    /// Replaces the stream by one that was decoded from a payload.
    pub fn replace(&mut self, with: LargeStream) {
        self.0.keep_copy();
        *self.change().0 = with;
    }

    /// Appends an entry.
    ///
    /// # Panics
    /// If its id is not higher than the last one.
    pub fn push(&mut self, id: StreamId, pairs: &[(&[u8], &[u8])]) {
        let limits = self.0.limits;
        let (stream, recorder) = self.change();
        assert!(id > stream.last_id, "ids ascend");
        stream.push(id, pairs, limits, recorder);
    }

    /// Deletes the entries with these ids; returns how many there were.
    pub fn delete(&mut self, ids: &[StreamId]) -> usize {
        let (stream, recorder) = self.large();
        let (mut deleted, mut first) = (0, false);
        for id in ids {
            if stream.delete(*id, recorder) {
                recorder.readers.iter_mut().for_each(|readers| readers.delete_entry(*id, stream.first_id));
                first |= *id == stream.first_id;
                stream.max_deleted_id = stream.max_deleted_id.max(*id);
                deleted += 1;
            }
        }
        if first || stream.length == 0 {
            stream.find_first_id();
        }
        self.0.changed |= deleted > 0;
        deleted
    }

    /// Trims the stream; returns how many entries were removed.
    pub fn trim(&mut self, trim: &Trim) -> usize {
        let (stream, recorder) = self.large();
        let trimmed = stream.trim(trim, recorder);
        self.0.changed |= trimmed > 0;
        trimmed
    }

    /// Applies XSETID.
    pub fn set_ids(&mut self, last_id: StreamId, entries_added: Option<u64>, max_deleted_id: Option<StreamId>) {
        let (stream, recorder) = self.large();
        recorder.readers.iter_mut().for_each(|readers| readers.lose_trails());
        stream.last_id = last_id;
        stream.entries_added = entries_added.unwrap_or(stream.entries_added);
        stream.max_deleted_id = max_deleted_id.unwrap_or(stream.max_deleted_id);
    }

    /// Creates a group; returns false if the name exists already.
    pub fn create_group(&mut self, name: &[u8], last_id: StreamId, entries_read: Option<i64>) -> bool {
        let Err(place) = self.read().0.place_of(name) else { return false };
        let (stream, recorder) = self.large();
        stream.add_group(place, Group::new(name, last_id, entries_read), recorder);
        true
    }

    /// Removes a group; returns false if there is none with this name.
    pub fn destroy_group(&mut self, name: &[u8]) -> bool {
        let Ok(place) = self.read().0.place_of(name) else { return false };
        // Unlike other changes of groups, this counts as a change of the key: clients that wait for entries of this
        // group must be notified.
        let (stream, recorder) = self.change();
        stream.remove_group(place, recorder);
        true
    }

    /// The state of idempotent producers. Changing it does not count as a change of the key.
    pub fn producers(&mut self) -> &mut Producers {
        let (stream, recorder) = self.large();
        stream.record_producers(recorder);
        stream.producers.get_or_insert_default()
    }

    /// Lets consumers that wait for entries try again. This counts as a change of the key.
    pub fn wake_consumers(&mut self) {
        self.change();
    }

    /// Calls `edit` to change a group while it can read the stream. Returns `None` if there is no group with this name.
    pub fn edit_group<R>(&mut self, name: &[u8], edit: impl FnOnce(&mut Group, StreamRef<'_>) -> R) -> Option<R> {
        let place = self.read().0.place_of(name).ok()?;
        let (stream, recorder) = self.large();
        Some(stream.change_group(place, recorder, |group, stream| edit(group, StreamRef(stream))))
    }
}

#[cfg(any(test, feature = "testing"))]
impl StreamRef<'_> {
    pub(crate) fn check(&self) {
        self.0.check();
    }
}
