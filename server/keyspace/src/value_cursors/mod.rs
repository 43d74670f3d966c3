//! Value cursors: a mirror reads one large value in slices, and then only what changes at its ends.
//!
//! The slices are the value as it was when the cursor was opened, in the [encoding](crate::collections::encoding) of
//! snapshots. Cursors are not replicated state, and any doubt closes one: its reader then begins again. Each step gives
//! the cursor a new id, so a step whose reply was lost cannot be skipped.

mod patch;
#[cfg(test)]
mod tests;
mod trail;

use crate::collections::encoding::{self, Position};
use crate::collections::pre_image::PreImage;
use crate::collections::{decoding, stream::StreamId};
use crate::snapshot::reader::Change;
use crate::{DetachedCollection, HashSeed, Keyspace, ValueRef};
use larder_base::clock::UnixMs;
use larder_base::ids::DatabaseNo;
use std::collections::VecDeque;
use trail::Trail;

pub use patch::Patch;

/// The cursors of one region. A further one closes the least recently used.
const CURSORS_MAX: usize = 32;
/// How long a cursor outlives its last step: one with unread slices, and one in a region that no mirror polls.
const UNREAD_RETENTION_NS: u64 = 20_000_000_000;
const RETENTION_NS: u64 = 60_000_000_000;

/// The terms of one step of a cursor.
#[derive(Debug, Clone, Copy)]
pub struct Step {
    /// The cursor's id after the step.
    pub next_id: u64,
    pub now: UnixMs,
    pub now_ns: u64,
    /// The size of a slice, and the usual limit of a patch.
    pub bytes: usize,
    /// The memory that the cursor may take for what changes before it is read.
    pub saved_bytes_max: usize,
}

/// The result of a step.
#[derive(Debug, PartialEq, Eq)]
pub struct Progress {
    pub output: Output,
    /// Whether the slices, or the changes until now, go on in the next step.
    pub has_more: bool,
    pub is_open: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Output {
    Slice(Vec<u8>),
    Patch(Patch),
}

enum Unread {
    /// The value has not changed since the cursor was opened.
    From(Position),
    Edited(Box<PreImage>),
    Copied(VecDeque<u8>),
}

struct Cursor {
    id: u64,
    database: DatabaseNo,
    hash: u64,
    key: Box<[u8]>,
    used_ns: u64,
    saved_bytes_max: usize,
    unread: Option<Unread>,
    trail: Option<Trail>,
}

impl Cursor {
    fn is_of(&self, database: DatabaseNo, hash: u64, key: &[u8]) -> bool {
        self.hash == hash && self.database == database && *self.key == *key
    }

    fn saved_bytes(&self) -> usize {
        match &self.unread {
            Some(Unread::Edited(image)) => image.bytes(),
            Some(Unread::Copied(bytes)) => bytes.len(),
            Some(Unread::From(_)) | None => 0,
        }
    }

    fn bytes(&self) -> usize {
        size_of::<Self>() + self.key.len() + self.saved_bytes() + self.trail.as_ref().map_or(0, Trail::bytes)
    }

    fn is_useful(&self) -> bool {
        (self.unread.is_some() || self.trail.is_some()) && self.saved_bytes() <= self.saved_bytes_max
    }

    /// Saves what a change would take from the slices.
    fn before_change(&mut self, value: ValueRef<'_>, change: Change) {
        let has_units = PreImage::suits(value);
        if change == Change::Any {
            self.trail = None;
        }
        self.unread = match self.unread.take() {
            Some(Unread::From(mut position)) if !has_units => {
                let mut scratch = Vec::new();
                let (rest, has_more) = encoding::part(value, &mut position, self.saved_bytes_max, &mut scratch);
                self.trail.take_if(|_| has_more);
                (!has_more).then(|| Unread::Copied(rest.to_vec().into()))
            }
            // A collection that goes would have to be encoded at once.
            Some(Unread::From(_) | Unread::Edited(_)) if change == Change::Any => None,
            Some(Unread::From(position)) => Some(Unread::Edited(Box::new(PreImage::new(value, position)))),
            unread => unread,
        };
    }

    fn advance(&mut self, value: ValueRef<'_>, bytes: usize) -> Option<(Output, bool)> {
        let (slice, has_more) = match &mut self.unread {
            None => {
                let (patch, has_more) = self.trail.as_mut()?.take_patch(value, bytes)?;
                return Some((Output::Patch(patch), has_more));
            }
            Some(Unread::From(position)) => {
                let mut slice = Vec::new();
                let has_more = encoding::encode_part(value, position, bytes, &mut slice);
                (slice, has_more)
            }
            Some(Unread::Edited(image)) => image.read(Some(value), bytes),
            Some(Unread::Copied(rest)) => (rest.drain(..bytes.min(rest.len())).collect(), !rest.is_empty()),
        };
        self.unread.take_if(|_| !has_more);
        Some((Output::Slice(slice), has_more))
    }
}

/// The cursors of a region.
#[derive(Default)]
pub(crate) struct ValueCursors {
    all: Vec<Cursor>,
    /// A bit for each key's hash, so that a write to another key seldom searches.
    filter: u64,
    bytes: usize,
}

fn bit_of(hash: u64) -> u64 {
    1 << (hash % 64)
}

impl ValueCursors {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    #[inline]
    pub(crate) fn may_have(&self, hash: u64) -> bool {
        self.filter & bit_of(hash) != 0
    }

    /// Must be called after any change of the cursors.
    fn tidy(&mut self) {
        self.all.retain(Cursor::is_useful);
        self.filter = self.all.iter().fold(0, |filter, cursor| filter | bit_of(cursor.hash));
        self.bytes = self.all.iter().map(Cursor::bytes).sum();
    }

    /// Must be called before an item changes or is removed.
    #[cold]
    pub(crate) fn before_change(&mut self, place: (DatabaseNo, u64, &[u8]), value: ValueRef<'_>, change: Change) {
        let (database, hash, key) = place;
        for cursor in self.all.iter_mut().filter(|cursor| cursor.is_of(database, hash, key)) {
            cursor.before_change(value, change);
        }
        self.tidy();
    }

    /// Takes the cursors of a key for the time of an edit.
    #[cold]
    pub(crate) fn lend(&mut self, place: (DatabaseNo, u64, &[u8]), of_snapshot: Option<Box<PreImage>>) -> Box<Readers> {
        let (database, hash, key) = place;
        let cursors = self.all.extract_if(.., |cursor| cursor.is_of(database, hash, key)).collect();
        Box::new(Readers { of_snapshot, cursors })
    }

    pub(crate) fn take_back(&mut self, readers: &mut Readers) {
        self.all.append(&mut readers.cursors);
        self.tidy();
    }

    #[inline]
    pub(crate) fn savepoint(&mut self) {
        self.all.iter_mut().flat_map(|cursor| &mut cursor.trail).for_each(Trail::savepoint);
    }

    #[inline]
    pub(crate) fn rollback(&mut self) {
        self.all.iter_mut().flat_map(|cursor| &mut cursor.trail).for_each(Trail::rollback);
    }
}

/// All that read a large collection while it is edited.
pub(crate) struct Readers {
    pub(crate) of_snapshot: Option<Box<PreImage>>,
    cursors: Vec<Cursor>,
}

impl Readers {
    pub(crate) fn pre_images(&mut self) -> impl Iterator<Item = &mut PreImage> {
        let of_cursors = self.cursors.iter_mut().filter_map(|cursor| match &mut cursor.unread {
            // One that is too large is closed after the edit.
            Some(Unread::Edited(image)) if image.bytes() <= cursor.saved_bytes_max => Some(&mut **image),
            _ => None,
        });
        self.of_snapshot.as_deref_mut().into_iter().chain(of_cursors)
    }

    /// Must be called before a change that does not name its units.
    #[cold]
    pub(crate) fn detach(&mut self, value: ValueRef<'_>) {
        self.of_snapshot.iter_mut().for_each(|image| image.detach(value));
        self.cursors.clear();
    }

    /// Records that `removed` elements of a list are replaced by `added` new ones at index `at`.
    #[cold]
    pub(crate) fn splice_elements(&mut self, at: usize, removed: usize, added: usize) {
        self.trails().for_each(|trail| trail.splice(at, removed, added));
    }

    /// Records that a stream whose first entry was `first_id` has lost an entry.
    #[cold]
    pub(crate) fn delete_entry(&mut self, id: StreamId, first_id: StreamId) {
        self.trails().for_each(|trail| trail.delete(id, first_id));
    }

    /// Records a change that no patch can express.
    #[cold]
    pub(crate) fn lose_trails(&mut self) {
        self.cursors.iter_mut().for_each(|cursor| cursor.trail = None);
    }

    fn trails(&mut self) -> impl Iterator<Item = &mut Trail> {
        self.cursors.iter_mut().flat_map(|cursor| &mut cursor.trail)
    }
}

/// Opens a cursor, and reads its first slice. If it `follows`, a list or stream yields patches after its slices.
pub fn open(keyspace: &mut Keyspace, key: &[u8], follows: bool, step: Step) -> Option<Progress> {
    let region = keyspace.of_mut(key);
    let (hash, mut buffer) = (region.hash(key), Vec::new());
    let value = region.peek_hashed(hash, key, step.now)?.read(&mut buffer).value;
    let cursor = Cursor {
        id: step.next_id,
        database: region.database,
        hash,
        key: key.into(),
        used_ns: step.now_ns,
        saved_bytes_max: step.saved_bytes_max,
        unread: Some(Unread::From(Position::default())),
        trail: if follows { Trail::of(value) } else { None },
    };
    let all = &mut region.value_cursors.all;
    if all.len() >= CURSORS_MAX {
        all.sort_by_key(|cursor| cursor.used_ns);
        all.remove(0);
    }
    all.push(cursor);
    advance(keyspace, key, step.next_id, step)
}

/// The next slice or patch. `None` if the cursor is closed.
pub fn advance(keyspace: &mut Keyspace, key: &[u8], id: u64, step: Step) -> Option<Progress> {
    let region = keyspace.of_mut(key);
    let (hash, database, mut buffer) = (region.hash(key), region.database, Vec::new());
    let at = region.value_cursors.all.iter().position(|cursor| cursor.id == id && cursor.is_of(database, hash, key))?;
    let mut cursor = region.value_cursors.all.swap_remove(at);
    (cursor.id, cursor.used_ns) = (step.next_id, step.now_ns);
    let item = region.peek_hashed(hash, key, step.now);
    let advanced = item.and_then(|item| cursor.advance(item.read(&mut buffer).value, step.bytes));
    let progress = advanced.map(|(output, has_more)| Progress { output, has_more, is_open: cursor.is_useful() });
    region.value_cursors.all.extend(progress.is_some().then_some(cursor));
    region.value_cursors.tidy();
    progress
}

/// Closes the cursors that have lost their readers.
pub fn close_unused(keyspace: &mut Keyspace, now_ns: u64) {
    if keyspace.all().all(|region| region.value_cursors.all.is_empty()) {
        return;
    }
    for region in keyspace.all_mut() {
        let is_polled = region.change_log.is_some();
        region.value_cursors.all.retain(|cursor| match cursor.unread {
            Some(_) => now_ns <= cursor.used_ns + UNREAD_RETENTION_NS,
            None => is_polled || now_ns <= cursor.used_ns + RETENTION_NS,
        });
        region.value_cursors.tidy();
    }
}

/// The collection whose slices these are. A string's slices are the string.
pub fn decode(slices: &[u8]) -> Option<DetachedCollection> {
    decoding::decode(slices, HashSeed::default()).map(DetachedCollection)
}
