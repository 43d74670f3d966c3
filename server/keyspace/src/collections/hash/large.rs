//! Large hashes: the fields, and separately the deadlines of those that have one.

use super::HashRef;
use super::deadlines::FieldDeadlines;
use crate::changes;
use crate::collections::dense::{Dense, NamedElement};
use crate::collections::inverse::Recorder;
use crate::collections::listpack::Element;
use crate::collections::small::SmallBytes;
use crate::{HashSeed, ValueRef};
use larder_base::clock::UnixMs;

pub(super) struct Field {
    name: SmallBytes,
    value: SmallBytes,
}

impl NamedElement for Field {
    fn name(&self) -> &[u8] {
        self.name.bytes()
    }

    fn heap_bytes(&self) -> usize {
        self.name.heap_bytes() + self.value.heap_bytes()
    }

    fn prefetch_memory(&self) {
        self.name.prefetch_memory();
        self.value.prefetch_memory();
    }

    fn relocate(&mut self) {
        self.name.relocate();
        self.value.relocate();
    }
}

impl Field {
    pub(super) fn pair(&self) -> (Element<'_>, Element<'_>) {
        (Element::Bytes(self.name.bytes()), Element::Bytes(self.value.bytes()))
    }

    pub(super) fn value(&self) -> Element<'_> {
        Element::Bytes(self.value.bytes())
    }
}

pub struct LargeHash {
    pub(super) fields: Dense<Field>,
    /// `None` if no field has a deadline.
    deadlines: Option<Box<FieldDeadlines>>,
}

/// The inverse of a change of a large hash.
pub(in crate::collections) enum Inverse {
    Added,
    /// The field at this index had this value and deadline.
    Changed(u32, SmallBytes, Option<UnixMs>),
    Removed {
        place: u32,
        name: SmallBytes,
        value: SmallBytes,
        deadline: Option<UnixMs>,
    },
}

impl Inverse {
    pub(in crate::collections) fn heap_bytes(&self) -> usize {
        match self {
            Self::Added => 0,
            Self::Changed(_, value, _) => value.heap_bytes(),
            Self::Removed { name, value, .. } => name.heap_bytes() + value.heap_bytes(),
        }
    }
}

impl LargeHash {
    pub(in crate::collections) fn new(seed: HashSeed) -> Self {
        Self { fields: Dense::new(seed), deadlines: None }
    }

    /// The number of fields, including expired ones that have not been removed yet.
    pub(in crate::collections) fn len(&self) -> usize {
        self.fields.len()
    }

    pub(in crate::collections) fn bytes(&self) -> usize {
        self.fields.bytes() + self.deadlines.as_ref().map_or(0, |deadlines| deadlines.bytes())
    }

    pub(in crate::collections) fn relocate(&mut self, part: usize) -> Option<usize> {
        self.fields.relocate(part)
    }

    /// Whether some field has a deadline.
    pub(in crate::collections) fn is_timed(&self) -> bool {
        self.deadlines.is_some()
    }

    #[inline]
    pub(super) fn deadline(&self, place: u32) -> Option<UnixMs> {
        self.deadlines.as_ref().and_then(|deadlines| deadlines.get(place))
    }

    /// Field, value and deadline at an index.
    pub(in crate::collections) fn element(&self, place: usize) -> Option<(&[u8], &[u8], Option<UnixMs>)> {
        let field = (place < self.len()).then(|| self.fields.at(place as u32))?;
        Some((field.name.bytes(), field.value.bytes(), self.deadline(place as u32)))
    }

    /// Prefetches what lookups of these fields will read.
    pub(in crate::collections) fn prefetch_all<'a>(&self, fields: impl Iterator<Item = &'a [u8]>) {
        self.fields.prefetch_all(fields);
    }

    /// Prefetches the field at an index.
    pub(in crate::collections) fn prefetch_memory(&self, place: usize) {
        self.fields.prefetch_memory(place);
    }

    /// The soonest deadline of a field.
    pub(crate) fn first_deadline(&self) -> Option<UnixMs> {
        self.deadlines.as_ref().and_then(|deadlines| deadlines.first()).map(|(deadline, _)| deadline)
    }

    /// How many fields have expired at `now`.
    pub(super) fn expired_count(&self, now: UnixMs) -> usize {
        self.deadlines.as_ref().map_or(0, |deadlines| deadlines.expired_count(now))
    }

    /// Adds a field, or changes its value and keeps its deadline. Returns its index, and whether it was added.
    pub(super) fn put(&mut self, field: &[u8], value: &[u8], recorder: &mut Recorder<'_>) -> (u32, bool) {
        match self.fields.find(field) {
            Some(place) => {
                self.record_field(place, recorder);
                self.fields.change(place, |field| field.value = SmallBytes::new(value));
                (place, false)
            }
            None => {
                recorder.record(|| Inverse::Added);
                (self.fields.push(Field { name: SmallBytes::new(field), value: SmallBytes::new(value) }), true)
            }
        }
    }

    /// Adds a field. Returns false if it existed already.
    pub(in crate::collections) fn add(&mut self, field: &[u8], value: &[u8], deadline: Option<UnixMs>) -> bool {
        let (place, added) = self.put(field, value, &mut { Recorder::NONE });
        if deadline.is_some() {
            self.set_deadline(place, deadline);
        }
        added
    }

    pub(super) fn set_deadline(&mut self, place: u32, deadline: Option<UnixMs>) {
        if deadline.is_none() && self.deadlines.is_none() {
            return;
        }
        let deadlines = self.deadlines.get_or_insert_default();
        deadlines.set(place, deadline);
        if deadlines.len() == 0 {
            self.deadlines = None;
        }
    }

    /// Records the value and deadline of a field, before either changes.
    pub(super) fn record_field(&self, place: u32, recorder: &mut Recorder<'_>) {
        recorder.before_change(ValueRef::Hash(HashRef::large(self)), [place as usize]);
        recorder.record(|| Inverse::Changed(place, self.fields.at(place).value.clone(), self.deadline(place)));
    }

    pub(in crate::collections) fn undo(&mut self, inverse: Inverse) {
        let length = self.len() as u32;
        match inverse {
            Inverse::Added => self.remove_at(length - 1, &mut { Recorder::NONE }),
            Inverse::Changed(place, value, deadline) => {
                self.fields.change(place, |field| field.value = value);
                self.set_deadline(place, deadline);
            }
            Inverse::Removed { place, name, value, deadline } => {
                self.fields.restore(place, Field { name, value });
                self.set_deadline(length, self.deadline(place));
                self.set_deadline(place, deadline);
            }
        }
    }

    pub(super) fn remove_at(&mut self, place: u32, recorder: &mut Recorder<'_>) {
        let last = self.len() as u32 - 1;
        recorder.before_change(ValueRef::Hash(HashRef::large(self)), [place as usize, last as usize]);
        let Field { name, value } = self.fields.remove(place);
        recorder.record(|| Inverse::Removed { place, name, value, deadline: self.deadline(place) });
        self.set_deadline(place, None);
        if place != last
            && let Some(deadlines) = &mut self.deadlines
        {
            deadlines.moved(last, place);
        }
    }

    /// Removes at most `limit` of the fields that have expired at `now`; returns how many.
    pub(super) fn drop_expired(&mut self, now: UnixMs, limit: usize, recorder: &mut Recorder<'_>) -> usize {
        let mut dropped = 0;
        while dropped < limit
            && let Some((deadline, place)) = self.deadlines.as_ref().and_then(|deadlines| deadlines.first())
            && deadline <= now
        {
            changes::note_field(self.fields.at(place).name());
            self.remove_at(place, recorder);
            dropped += 1;
        }
        dropped
    }

    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn check(&self) {
        let deadlines = self.deadlines.as_ref().map_or(0, |deadlines| {
            deadlines.check();
            assert_ne!(deadlines.len(), 0);
            deadlines.bytes()
        });
        assert_eq!(self.fields.check() + deadlines, self.bytes());
    }
}
