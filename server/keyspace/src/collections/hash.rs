//! Hashes.
//!
//! A field may have its own deadline. Expired fields are hidden from readers, but remain stored until they are
//! overwritten or removed by [`HashMut::drop_expired`]; a replica never removes them on its own. Deadlines cost no
//! memory until a field gets one.

mod deadlines;
mod large;
pub(super) mod timed;

use super::inverse::Recorder;
use super::listpack::{self, Element, Elements, Needle};
use super::{Edit, Large, StoredCollection, compact, form};
use crate::held;
use larder_base::clock::UnixMs;
pub(super) use large::Inverse;
pub use large::LargeHash;

#[derive(Clone, Copy)]
pub(super) enum Body<'a> {
    /// A small hash without deadlines.
    Compact(&'a [u8]),
    /// A small hash with room for deadlines.
    Timed(&'a [u8]),
    Large(&'a LargeHash),
}

/// A hash at a point in time. Fields that have expired by then are hidden.
#[derive(Clone, Copy)]
pub struct HashRef<'a> {
    body: Body<'a>,
    now: UnixMs,
}

impl<'a> HashRef<'a> {
    /// A small hash with all of its fields, expired or not.
    pub(crate) fn compact(bytes: &'a [u8]) -> Self {
        let timed = !bytes.is_empty() && form::of(bytes) == form::TIMED_HASH;
        Self { body: if timed { Body::Timed(bytes) } else { Body::Compact(bytes) }, now: 0 }
    }

    /// A large hash with all of its fields, expired or not.
    pub(super) fn large(hash: &'a LargeHash) -> Self {
        Self { body: Body::Large(hash), now: 0 }
    }

    /// The hash as it is at `now`.
    #[inline]
    pub(crate) fn at_instant(self, now: UnixMs) -> Self {
        match self.body {
            Body::Compact(_) => Self { now, ..self },
            _ => Self { now: held::instant_of_fields(self.first_deadline(), now), ..self },
        }
    }

    pub(super) fn body(&self) -> Body<'a> {
        self.body
    }

    /// Checks the structures of a large hash; returns false if it is small.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn check(&self) -> bool {
        if let Body::Large(hash) = self.body {
            hash.check();
        }
        matches!(self.body, Body::Large(_))
    }

    /// The number of expired fields that are still stored.
    fn expired_count(&self) -> usize {
        match self.body {
            Body::Compact(_) => 0,
            Body::Timed(bytes) => timed::expired_count(bytes, self.now),
            Body::Large(hash) => hash.expired_count(self.now),
        }
    }

    pub fn len(&self) -> usize {
        match self.body {
            Body::Compact(bytes) => compact::count(bytes) / 2,
            Body::Timed(bytes) => compact::count(bytes) / timed::STEP - self.expired_count(),
            Body::Large(hash) => hash.len() - self.expired_count(),
        }
    }

    /// Whether there are no fields, or all have expired.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The soonest deadline of a field, expired or not.
    pub fn first_deadline(&self) -> Option<UnixMs> {
        match self.body {
            Body::Compact(_) => None,
            Body::Timed(bytes) => timed::first_deadline(bytes),
            Body::Large(hash) => hash.first_deadline(),
        }
    }

    #[inline]
    pub fn get(&self, field: &[u8]) -> Option<Element<'a>> {
        match self.body {
            Body::Compact(bytes) => {
                let at = compact::find(bytes, &Needle::new(field), 2)?;
                Some(listpack::read(bytes, listpack::skip(bytes, at)).0)
            }
            Body::Timed(_) => self.get_timed(field).map(|(value, _)| value),
            Body::Large(hash) if !hash.is_timed() => hash.fields.get(field).map(|field| field.value()),
            Body::Large(_) => self.get_timed(field).map(|(value, _)| value),
        }
    }

    /// The value of a field, and its deadline.
    pub fn get_timed(&self, field: &[u8]) -> Option<(Element<'a>, Option<UnixMs>)> {
        let (value, deadline) = match self.body {
            Body::Compact(_) => (self.get(field)?, None),
            Body::Timed(bytes) => {
                let (at, deadline) = timed::find(bytes, field)?;
                (listpack::read(bytes, listpack::skip(bytes, at)).0, deadline)
            }
            Body::Large(hash) => {
                let place = hash.fields.find(field)?;
                (hash.fields.at(place).value(), hash.deadline(place))
            }
        };
        deadline.is_none_or(|deadline| deadline > self.now).then_some((value, deadline.map(held::seen)))
    }

    /// Fields and values, in stored order.
    pub fn pairs(&self) -> Pairs<'a> {
        match self.body {
            Body::Compact(bytes) => Pairs::Compact(compact::elements(bytes)),
            Body::Timed(bytes) => Pairs::Timed(timed::alive(bytes, self.now)),
            Body::Large(hash) if self.expired_count() == 0 => {
                Pairs::Large(Box::new(hash.fields.iter().map(|field| field.pair())))
            }
            Body::Large(_) => Pairs::Large(Box::new(self.timed_pairs().map(|(field, value, _)| (field, value)))),
        }
    }

    /// Fields, values and deadlines, in stored order.
    pub fn timed_pairs(&self) -> Box<dyn Iterator<Item = (Element<'a>, Element<'a>, Option<UnixMs>)> + 'a> {
        match self.body {
            Body::Compact(_) => Box::new(self.pairs().map(|(field, value)| (field, value, None))),
            Body::Timed(bytes) => {
                let mut elements = timed::alive(bytes, self.now);
                Box::new(std::iter::from_fn(move || timed::next(&mut elements)))
            }
            Body::Large(hash) => {
                let now = self.now;
                let all = hash.fields.iter().enumerate().map(move |(place, field)| {
                    let (name, value) = field.pair();
                    (name, value, hash.deadline(place as u32))
                });
                Box::new(all.filter(move |(_, _, deadline)| deadline.is_none_or(|deadline| deadline > now)))
            }
        }
    }

    /// The field at an index in stored order. Takes longer than O(1) for small hashes, and while expired fields are
    /// still stored.
    ///
    /// # Panics
    /// If there are not that many fields.
    pub fn at(&self, place: usize) -> (Element<'a>, Element<'a>) {
        match self.body {
            Body::Compact(bytes) => {
                let at = listpack::nth(bytes, compact::HEAD, 2 * place);
                let (field, next) = listpack::read(bytes, at);
                (field, listpack::read(bytes, next).0)
            }
            Body::Large(hash) if self.expired_count() == 0 => hash.fields.at(place as u32).pair(),
            _ => self.pairs().nth(place).expect("the place is within the hash"),
        }
    }

    /// Whether [`HashRef::at`] takes O(1).
    pub fn is_indexed(&self) -> bool {
        matches!(self.body, Body::Large(_)) && self.expired_count() == 0
    }

    /// One step of HSCAN; returns the next position, or 0 at the end. A small hash is visited in one step.
    pub fn scan(&self, from: u64, count: usize, visit: &mut dyn FnMut(Element<'_>, Element<'_>)) -> u64 {
        match self.body {
            Body::Compact(_) | Body::Timed(_) => {
                self.pairs().for_each(|(field, value)| visit(field, value));
                0
            }
            Body::Large(hash) => {
                let some_expired = self.expired_count() > 0;
                hash.fields.scan(from, count, &mut |field| {
                    let (name, value) = field.pair();
                    if !some_expired || matches!(name, Element::Bytes(name) if self.get(name).is_some()) {
                        visit(name, value);
                    }
                })
            }
        }
    }

    /// The encoding's name in Redis.
    pub fn encoding(&self) -> &'static str {
        match self.body {
            Body::Compact(bytes) if !form::is_wide(bytes) => "listpack",
            Body::Timed(bytes) if !form::is_wide(bytes) => "listpackex",
            _ => "hashtable",
        }
    }

    /// For a hash that Redis stores in a listpack with room for deadlines: the number of listpack entries for the
    /// fields that have not expired, and the bytes of those entries.
    pub fn listpackex(&self) -> Option<(usize, &'a [u8])> {
        let Body::Timed(bytes) = self.body else { return None };
        if form::is_wide(bytes) {
            return None;
        }
        Some((self.len() * timed::STEP, &bytes[timed::alive(bytes, self.now).at()..]))
    }
}

pub enum Pairs<'a> {
    Compact(Elements<'a>),
    Timed(Elements<'a>),
    Large(Box<dyn Iterator<Item = (Element<'a>, Element<'a>)> + 'a>),
}

impl<'a> Iterator for Pairs<'a> {
    type Item = (Element<'a>, Element<'a>);

    fn next(&mut self) -> Option<Self::Item> {
        match self {
            Self::Compact(elements) => Some((elements.next()?, elements.next()?)),
            Self::Timed(elements) => timed::next(elements).map(|(field, value, _)| (field, value)),
            Self::Large(fields) => fields.next(),
        }
    }
}

/// A hash that a command is changing.
pub struct HashMut<'a, 'b>(pub &'b mut Edit<'a>);

/// The stored form of a hash that is being changed.
enum Form<'a, 'j> {
    Compact(&'a mut Vec<u8>),
    Timed(&'a mut Vec<u8>),
    Large(&'a mut LargeHash, &'a mut Recorder<'j>),
}

impl<'a> HashMut<'a, '_> {
    pub fn read(&self) -> HashRef<'_> {
        let hash = match &*self.0.stored {
            StoredCollection::Compact(bytes) => HashRef::compact(bytes),
            StoredCollection::Large(large) => match &**large {
                Large::Hash(hash) => HashRef::large(hash),
                _ => unreachable!("the kind was checked"),
            },
        };
        hash.at_instant(self.0.now)
    }

    /// In a small hash, removes expired fields first: this costs next to nothing, and they would count towards the
    /// limits otherwise.
    fn form(&mut self) -> Form<'_, 'a> {
        let now = self.0.now;
        match &mut *self.0.stored {
            StoredCollection::Large(large) => match &mut **large {
                Large::Hash(hash) => Form::Large(hash, &mut self.0.recorder),
                _ => unreachable!("the kind was checked"),
            },
            StoredCollection::Compact(bytes) => {
                if form::of(bytes) != form::TIMED_HASH {
                    return Form::Compact(bytes);
                }
                timed::drop_expired(bytes, now);
                Form::Timed(bytes)
            }
        }
    }

    /// Sets a field's value and removes its deadline; returns whether the field was added.
    pub fn set(&mut self, field: &[u8], value: &[u8]) -> bool {
        self.store(field, value, false)
    }

    /// Sets a field's value and keeps its deadline; returns whether the field was added.
    pub fn set_keeping(&mut self, field: &[u8], value: &[u8]) -> bool {
        self.store(field, value, true)
    }

    fn store(&mut self, field: &[u8], value: &[u8], keep: bool) -> bool {
        self.0.changed = true;
        let limits = self.0.limits;
        let exceeds_value_limit = field.len().max(value.len()) > limits.hash_value_bytes as usize;
        let more = field.len() + value.len();
        // If the new bytes do not fit, check again without the bytes of the value that they replace.
        if self.0.stays_small(more, exceeds_value_limit)
            || self.0.stays_small(more - self.replaced_bytes(field, more), exceeds_value_limit)
        {
            if exceeds_value_limit {
                self.0.widen();
            }
        } else {
            self.enlarge();
        }
        let now = self.0.now;
        let (added, count) = match self.form() {
            Form::Large(hash, recorder) => {
                let (place, added) = hash.put(field, value, recorder);
                let was_expired = hash.deadline(place).is_some_and(|deadline| deadline <= now);
                if was_expired || !keep {
                    hash.set_deadline(place, None);
                }
                return added || was_expired;
            }
            Form::Timed(bytes) => {
                let found = timed::find(bytes, field);
                match found {
                    Some((at, deadline)) if keep || deadline.is_none() => replace_value(bytes, at, value),
                    Some((at, _)) => {
                        timed::remove(bytes, at);
                        timed::insert(bytes, field, value, None);
                    }
                    None => timed::insert(bytes, field, value, None),
                }
                (found.is_none(), compact::count(bytes) / timed::STEP)
            }
            Form::Compact(bytes) => match compact::find(bytes, &Needle::new(field), 2) {
                Some(at) => {
                    replace_value(bytes, at, value);
                    (false, 0)
                }
                None => {
                    compact::push(bytes, &[&listpack::entry(field), &listpack::entry(value)]);
                    (true, compact::count(bytes) / 2)
                }
            },
        };
        if count > limits.hash_entries as usize {
            self.enlarge();
        }
        added
    }

    /// The bytes of the field and its value, if there is one; at most `most`.
    fn replaced_bytes(&self, field: &[u8], most: usize) -> usize {
        let old = if self.0.small_bytes() > 0 { self.read().get_timed(field) } else { None };
        old.map_or(0, |(value, _)| (field.len() + value.len()).min(most))
    }

    /// Sets or removes the deadline of an existing field; returns false if there is no such field.
    pub fn set_deadline(&mut self, field: &[u8], deadline: Option<UnixMs>) -> bool {
        let Some((_, old)) = self.read().get_timed(field) else { return false };
        if old == deadline {
            return true;
        }
        self.0.changed = true;
        if let StoredCollection::Compact(bytes) = &mut *self.0.stored
            && form::of(bytes) == form::HASH
        {
            *bytes = timed::from_plain(bytes);
        }
        match self.form() {
            Form::Large(hash, recorder) => {
                if let Some(place) = hash.fields.find(field) {
                    hash.record_field(place, recorder);
                    hash.set_deadline(place, deadline);
                }
            }
            Form::Timed(bytes) => {
                if let Some((at, _)) = timed::find(bytes, field) {
                    let value = listpack::read(bytes, listpack::skip(bytes, at)).0.to_vec();
                    timed::remove(bytes, at);
                    timed::insert(bytes, field, &value, deadline);
                }
            }
            Form::Compact(_) => unreachable!("it has room for deadlines"),
        }
        true
    }

    /// Removes a field; returns false if there is none.
    pub fn remove(&mut self, field: &[u8]) -> bool {
        let now = self.0.now;
        let removed = match self.form() {
            Form::Large(hash, recorder) => hash.fields.find(field).is_some_and(|place| {
                let alive = hash.deadline(place).is_none_or(|deadline| deadline > now);
                hash.remove_at(place, recorder);
                alive
            }),
            Form::Timed(bytes) => {
                let found = timed::find(bytes, field);
                found.map(|(at, _)| timed::remove(bytes, at)).is_some()
            }
            Form::Compact(bytes) => {
                let at = compact::find(bytes, &Needle::new(field), 2);
                at.map(|at| compact::remove(bytes, at, 2)).is_some()
            }
        };
        self.0.changed |= removed;
        removed
    }

    /// Removes expired fields: all of a small hash, at most `limit` of a large one. Returns how many.
    pub fn drop_expired(&mut self, limit: usize) -> usize {
        let now = self.0.now;
        let dropped = match &mut *self.0.stored {
            StoredCollection::Compact(bytes) if form::of(bytes) == form::TIMED_HASH => {
                timed::note_expired(bytes, now);
                timed::drop_expired(bytes, now)
            }
            StoredCollection::Compact(_) => 0,
            StoredCollection::Large(large) => match &mut **large {
                Large::Hash(hash) => hash.drop_expired(now, limit, &mut self.0.recorder),
                _ => unreachable!("the kind was checked"),
            },
        };
        self.0.changed |= dropped > 0;
        dropped
    }

    /// Converts the hash to a large one.
    fn enlarge(&mut self) {
        if let StoredCollection::Compact(bytes) = &*self.0.stored {
            let mut large = LargeHash::new(self.0.seed);
            let (mut field_text, mut value_text) = Default::default();
            for (field, value, deadline) in HashRef::compact(bytes).at_instant(self.0.now).timed_pairs() {
                large.add(field.bytes(&mut field_text), value.bytes(&mut value_text), deadline);
            }
            *self.0.stored = StoredCollection::Large(Box::new(Large::Hash(large)));
        }
    }
}

/// Replaces the value of the field that begins at `at`.
fn replace_value(bytes: &mut Vec<u8>, at: usize, value: &[u8]) {
    let at = listpack::skip(bytes, at);
    let end = listpack::skip(bytes, at);
    listpack::replace(bytes, at, end, &listpack::entry(value));
}
