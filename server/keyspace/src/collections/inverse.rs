//! Inverses of the changes of large collections, for the undo log.
//!
//! An inverse is physical: it restores the indexes of elements, the nodes of a list and the blocks of a stream, because
//! random choices and approximate trims depend on them.

use super::small::SmallBytes;
use super::{Edit, Large, StoredCollection, bloom, decoding, hash, json, large_ref, list, set, sorted_set, stream};
use crate::value_cursors::Readers;
use crate::{HashSeed, ValueRef};

/// How many inverses a cleared list has room for at most.
const SPARE_INVERSES_MAX: usize = 32;
/// Inverses may take this much memory in addition to twice that of their collection. Beyond that, a copy of the
/// collection is cheaper than further inverses.
const ALLOWANCE_BYTES: usize = 4096;

pub(super) enum Inverse {
    Hash(hash::Inverse),
    List(list::Inverse),
    Set(set::Inverse),
    SortedSet(sorted_set::Inverse),
    Stream(stream::Inverse),
    Json(Box<json::Inverse>),
    Bloom(bloom::Inverse),
}

impl Inverse {
    fn heap_bytes(&self) -> usize {
        match self {
            Self::Hash(inverse) => inverse.heap_bytes(),
            Self::List(inverse) => inverse.heap_bytes(),
            Self::Set(inverse) => inverse.heap_bytes(),
            Self::SortedSet(inverse) => inverse.heap_bytes(),
            Self::Stream(inverse) => inverse.heap_bytes(),
            Self::Json(inverse) => inverse.memory_bytes(),
            Self::Bloom(inverse) => inverse.heap_bytes(),
        }
    }
}

/// The inverses of one collection's changes, oldest first.
#[derive(Default)]
pub(crate) struct Inverses {
    list: Vec<Inverse>,
    bytes: usize,
    /// The collection as it was after the last change in `list`, if later changes were not recorded.
    copy: Option<Box<Large>>,
    /// Whether `list` has a copy of a stream's producers.
    has_producers: bool,
}

impl Inverses {
    pub(crate) fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    /// The collection to which the inverses apply, if that is not the latest one.
    pub(crate) fn take_copy(&mut self) -> Option<Box<Large>> {
        self.copy.take()
    }

    /// Undoes the changes. A pre-image has saved their units already, but must learn how the nodes of a list move.
    pub(crate) fn apply(&mut self, large: &mut Large, readers: Option<&mut Readers>) {
        let mut recorder = Recorder::NONE.with(readers);
        for inverse in self.list.drain(..).rev() {
            match (inverse, &mut *large) {
                (Inverse::Hash(inverse), Large::Hash(hash)) => hash.undo(inverse),
                (Inverse::List(inverse), Large::List(list)) => list.undo(inverse, &mut recorder),
                (Inverse::Set(inverse), Large::Set(set)) => set.undo(inverse),
                (Inverse::SortedSet(inverse), Large::SortedSet(set)) => set.undo(inverse),
                (Inverse::Stream(inverse), Large::Stream(stream)) => stream.undo(inverse),
                (Inverse::Json(inverse), Large::Json(document)) => document.apply(&inverse),
                (Inverse::Bloom(inverse), Large::Bloom(filter)) => filter.undo(inverse),
                _ => unreachable!("a collection keeps its kind"),
            }
        }
    }

    pub(crate) fn clear(&mut self) {
        /// Inverses that take more are dropped on another thread.
        const LAZY_BYTES_MIN: usize = 1 << 20;
        if self.bytes > LAZY_BYTES_MIN {
            crate::reclaim::later(std::mem::take(&mut self.list));
        }
        self.list.clear();
        self.list.shrink_to(SPARE_INVERSES_MAX);
        if let Some(copy) = self.copy.take() {
            copy.drop_lazily();
        }
        (self.bytes, self.has_producers) = (0, false);
    }
}

/// Where an edit records its inverses, and saves what readers still need, if it must.
pub(crate) struct Recorder<'a> {
    inverses: Option<&'a mut Inverses>,
    pub(super) readers: Option<&'a mut Readers>,
}

impl<'a> Recorder<'a> {
    pub(crate) const NONE: Self = Self { inverses: None, readers: None };

    pub(crate) fn of(inverses: &'a mut Inverses) -> Self {
        Self { inverses: inverses.copy.is_none().then_some(inverses), readers: None }
    }

    #[inline]
    pub(crate) fn with(self, readers: Option<&'a mut Readers>) -> Self {
        Self { readers, ..self }
    }

    /// Must be called before the elements or nodes at these indexes change, move or are removed.
    #[inline]
    pub(super) fn before_change(&mut self, value: ValueRef<'_>, indexes: impl IntoIterator<Item = usize>) {
        if let Some(readers) = &mut self.readers {
            for index in indexes {
                readers.pre_images().for_each(|image| image.save_element(value, index));
            }
        }
    }

    /// See [`PreImage::splice`](super::pre_image::PreImage::splice).
    #[inline]
    pub(super) fn splice(&mut self, at: usize, removed: usize, added: usize) {
        if let Some(readers) = &mut self.readers {
            readers.pre_images().for_each(|image| image.splice(at, removed, added));
        }
    }

    /// See [`Readers::splice_elements`].
    #[inline]
    pub(super) fn splice_elements(&mut self, at: usize, removed: usize, added: usize) {
        if let Some(readers) = &mut self.readers {
            readers.splice_elements(at, removed, added);
        }
    }

    /// Whether inverses are recorded.
    #[inline]
    pub(super) fn is_on(&self) -> bool {
        self.inverses.is_some()
    }

    #[inline]
    pub(super) fn record<I: Into<Inverse>>(&mut self, inverse: impl FnOnce() -> I) {
        if self.is_on() {
            self.push(inverse().into());
        }
    }

    #[inline(never)]
    fn push(&mut self, inverse: Inverse) {
        if let Some(inverses) = &mut self.inverses {
            inverses.bytes += size_of::<Inverse>() + inverse.heap_bytes();
            inverses.list.push(inverse);
        }
    }

    /// Whether a copy of a stream's producers must be recorded now. True at most once.
    pub(super) fn needs_producers(&mut self) -> bool {
        self.inverses.as_mut().is_some_and(|inverses| !std::mem::replace(&mut inverses.has_producers, true))
    }
}

impl Edit<'_> {
    /// Saves a copy of the collection and ends the recording. Must be called before a change that has no inverse.
    pub(super) fn keep_copy(&mut self) {
        if let (Some(readers), StoredCollection::Large(large)) = (self.recorder.readers.take(), &*self.stored) {
            readers.detach(large_ref(large));
        }
        if let (Some(inverses), StoredCollection::Large(large)) = (self.recorder.inverses.take(), &mut *self.stored) {
            inverses.copy = Some(large.replace_by_copy(self.seed));
        }
    }

    /// Limits the memory of the inverses of a collection that is changed over and over.
    #[inline]
    pub(crate) fn limit_inverses(&mut self) {
        if let (Some(inverses), StoredCollection::Large(large)) = (&self.recorder.inverses, &*self.stored)
            && inverses.bytes > 2 * large.bytes() + ALLOWANCE_BYTES
        {
            self.keep_copy();
        }
    }
}

impl Large {
    /// Replaces a collection that is not empty by a copy, and returns the original. O(n). Commands cannot tell the two
    /// apart, but earlier inverses fit only the original: a copy numbers a stream's consumers anew.
    pub(crate) fn replace_by_copy(self: &mut Box<Self>, seed: HashSeed) -> Box<Self> {
        let copy = match &**self {
            // Decoding would make a short document small.
            Self::Json(document) => Some(json::large(&document.root().text(), seed)),
            _ => decoding::decode(&large_ref(self).encoded(), seed),
        };
        match copy {
            Some(StoredCollection::Large(copy)) => std::mem::replace(self, copy),
            _ => unreachable!("it was encoded here"),
        }
    }
}

/// The inverse of a change of a buffer: `length` bytes from `at` on were `old`.
pub(super) struct Splice {
    at: usize,
    length: usize,
    old: SmallBytes,
}

impl Splice {
    /// The inverse of appending to a buffer of `old` bytes until it has `new` bytes.
    pub(super) fn appended(old: usize, new: usize) -> Self {
        Self { at: old, length: new - old, old: SmallBytes::new(&[]) }
    }

    /// Compares a buffer before and after a change, and keeps little more than what differs.
    pub(super) fn between(old: &[u8], new: &[u8]) -> Self {
        const STEP: usize = 16;
        let from_front = old.as_chunks::<STEP>().0.iter().zip(new.as_chunks::<STEP>().0);
        let at = STEP * from_front.take_while(|(old, new)| old == new).count();
        let (old, new) = (&old[at..], &new[at..]);
        let from_behind = old.rchunks_exact(STEP).zip(new.rchunks_exact(STEP));
        let same = STEP * from_behind.take_while(|(old, new)| old == new).count();
        Self { at, length: new.len() - same, old: SmallBytes::new(&old[..old.len() - same]) }
    }

    /// Undoes the change in a buffer that begins at `start` of `bytes`.
    pub(super) fn apply(&self, bytes: &mut Vec<u8>, start: usize) {
        let at = start + self.at;
        super::listpack::replace(bytes, at, at + self.length, self.old.bytes());
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.old.heap_bytes()
    }
}

macro_rules! inverse_from {
    ($($variant:ident: $module:ident),*) => {$(
        impl From<$module::Inverse> for Inverse {
            fn from(inverse: $module::Inverse) -> Self {
                Self::$variant(inverse)
            }
        }
    )*};
}

inverse_from!(Hash: hash, List: list, Set: set, SortedSet: sorted_set, Stream: stream, Bloom: bloom);

impl From<json::Inverse> for Inverse {
    fn from(inverse: json::Inverse) -> Self {
        Self::Json(Box::new(inverse))
    }
}
