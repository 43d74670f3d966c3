//! Sets: sorted integers, listpack entries, or, if large, a hash table.

use super::dense::{Dense, NamedElement};
use super::inverse::Recorder;
use super::listpack::{self, Element, Elements, Needle};
use super::small::SmallBytes;
use super::{Edit, Large, StoredCollection, compact, form};
use crate::{HashSeed, ValueRef};
use larder_base::decimal::parse_i64;

pub struct Member(SmallBytes);

impl NamedElement for Member {
    fn name(&self) -> &[u8] {
        self.0.bytes()
    }

    fn heap_bytes(&self) -> usize {
        self.0.heap_bytes()
    }

    fn prefetch_memory(&self) {
        self.0.prefetch_memory();
    }

    fn relocate(&mut self) {
        self.0.relocate();
    }
}

pub struct LargeSet(Dense<Member>);

/// The inverse of a change of a large set.
pub(super) enum Inverse {
    Added,
    Removed(u32, Member),
}

impl Inverse {
    pub(super) fn heap_bytes(&self) -> usize {
        if let Self::Removed(_, member) = self { member.heap_bytes() } else { 0 }
    }
}

impl LargeSet {
    pub(super) fn new(seed: HashSeed) -> Self {
        Self(Dense::new(seed))
    }

    pub(super) fn relocate(&mut self, part: usize) -> Option<usize> {
        self.0.relocate(part)
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.bytes()
    }

    pub(super) fn member(&self, place: usize) -> Option<&[u8]> {
        (place < self.len()).then(|| self.0.at(place as u32).name())
    }

    /// Prefetches what lookups of these members will read.
    pub(super) fn prefetch_all<'a>(&self, members: impl Iterator<Item = &'a [u8]>) {
        self.0.prefetch_all(members);
    }

    /// Prefetches the member at an index.
    pub(super) fn prefetch_memory(&self, place: usize) {
        self.0.prefetch_memory(place);
    }

    /// Adds a member; returns false if it exists already.
    pub(super) fn add(&mut self, member: &[u8]) -> bool {
        let new = self.0.find(member).is_none();
        if new {
            self.0.push(Member(SmallBytes::new(member)));
        }
        new
    }

    fn remove_at(&mut self, place: u32, recorder: &mut Recorder<'_>) {
        recorder.before_change(ValueRef::Set(SetRef::Large(self)), [place as usize, self.len() - 1]);
        let member = self.0.remove(place);
        recorder.record(|| Inverse::Removed(place, member));
    }

    pub(super) fn undo(&mut self, inverse: Inverse) {
        match inverse {
            Inverse::Added => drop(self.0.remove(self.len() as u32 - 1)),
            Inverse::Removed(place, member) => self.0.restore(place, member),
        }
    }

    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn check(&self) {
        assert_eq!(self.0.check(), self.bytes());
    }
}

/// Small sets of integers, sorted and stored like Redis's intset: all with the width that the largest needs. The number
/// of entries in the head is that of integers.
pub(super) mod integers {
    use super::compact::{HEAD, count, set_count};

    /// Where the integers begin, behind the byte for their width.
    const START: usize = HEAD + 1;

    fn width_of(number: i64) -> usize {
        if i16::try_from(number).is_ok() {
            2
        } else if i32::try_from(number).is_ok() {
            4
        } else {
            8
        }
    }

    fn width(bytes: &[u8]) -> usize {
        bytes.get(HEAD).map_or(2, |width| usize::from(*width))
    }

    pub(super) fn at(bytes: &[u8], place: usize) -> i64 {
        let width = width(bytes);
        let from = START + place * width;
        let mut wide = [0; 8];
        wide[8 - width..].copy_from_slice(&bytes[from..from + width]);
        i64::from_le_bytes(wide) >> (64 - 8 * width)
    }

    /// The index of `number`, or the index at which it would have to be inserted.
    pub(super) fn find(bytes: &[u8], number: i64) -> Result<usize, usize> {
        let (mut low, mut high) = (0, count(bytes));
        while low < high {
            let middle = (low + high) / 2;
            match at(bytes, middle).cmp(&number) {
                std::cmp::Ordering::Equal => return Ok(middle),
                std::cmp::Ordering::Less => low = middle + 1,
                std::cmp::Ordering::Greater => high = middle,
            }
        }
        Err(low)
    }

    pub(super) fn insert(bytes: &mut Vec<u8>, place: usize, number: i64) {
        let length = count(bytes);
        if length == 0 {
            bytes.truncate(HEAD);
            bytes.push(width_of(number) as u8);
        } else if width_of(number) > width(bytes) {
            let wider = width_of(number);
            let old: Vec<i64> = (0..length).map(|place| at(bytes, place)).collect();
            bytes.truncate(HEAD);
            bytes.reserve_exact(1 + wider * (length + 1));
            bytes.push(wider as u8);
            old.iter().for_each(|number| bytes.extend_from_slice(&number.to_le_bytes()[..wider]));
        }
        let width = width(bytes);
        let from = START + place * width;
        super::listpack::insert(bytes, from, &number.to_le_bytes()[..width]);
        set_count(bytes, length + 1);
    }

    pub(super) fn remove(bytes: &mut Vec<u8>, place: usize) {
        let width = width(bytes);
        let from = START + place * width;
        super::listpack::remove(bytes, from, from + width);
        let length = count(bytes) - 1;
        set_count(bytes, length);
    }

    /// Whether untrusted bytes are a valid set of integers.
    pub(in crate::collections) fn is_valid(bytes: &[u8]) -> bool {
        let width = bytes.get(HEAD).copied().map_or(0, usize::from);
        matches!(width, 2 | 4 | 8)
            && count(bytes) > 0
            && bytes.len() == START + width * count(bytes)
            && (1..count(bytes)).all(|place| at(bytes, place - 1) < at(bytes, place))
    }
}

fn is_integers(bytes: &[u8]) -> bool {
    bytes[0] == form::INTEGERS
}

#[derive(Clone, Copy)]
pub enum SetRef<'a> {
    Compact(&'a [u8]),
    Large(&'a LargeSet),
}

impl<'a> SetRef<'a> {
    /// The number of members.
    #[expect(clippy::len_without_is_empty, reason = "an empty collection does not exist")]
    pub fn len(&self) -> usize {
        match self {
            Self::Compact(bytes) => compact::count(bytes),
            Self::Large(set) => set.len(),
        }
    }

    #[inline]
    pub fn contains(&self, member: &[u8]) -> bool {
        match *self {
            Self::Compact(bytes) if is_integers(bytes) => {
                parse_i64(member).is_some_and(|number| integers::find(bytes, number).is_ok())
            }
            Self::Compact(bytes) => compact::find(bytes, &Needle::new(member), 1).is_some(),
            Self::Large(set) => set.0.find(member).is_some(),
        }
    }

    /// The members, in stored order.
    pub fn members(&self) -> Members<'a> {
        match *self {
            Self::Compact(bytes) if is_integers(bytes) => Members::Integers { bytes, next: 0 },
            Self::Compact(bytes) => Members::Compact(compact::elements(bytes)),
            Self::Large(set) => Members::Large(Box::new(set.0.iter().map(|member| Element::Bytes(member.0.bytes())))),
        }
    }

    /// The members from an index in stored order on. In a large set, those before it are skipped page by page.
    pub fn from(&self, place: usize) -> Members<'a> {
        match *self {
            Self::Compact(bytes) if is_integers(bytes) => Members::Integers { bytes, next: place },
            Self::Compact(bytes) => {
                let mut elements = compact::elements(bytes);
                if place > 0 {
                    elements.nth(place - 1);
                }
                Members::Compact(elements)
            }
            Self::Large(set) => {
                let rest = set.0.iter().skip(place);
                Members::Large(Box::new(rest.map(|member| Element::Bytes(member.0.bytes()))))
            }
        }
    }

    /// The member at an index in stored order.
    ///
    /// # Panics
    /// If there are not that many members.
    pub fn at(&self, place: usize) -> Element<'a> {
        match *self {
            Self::Compact(bytes) if is_integers(bytes) => Element::Integer(integers::at(bytes, place)),
            Self::Compact(bytes) => listpack::read(bytes, listpack::nth(bytes, compact::HEAD, place)).0,
            Self::Large(set) => Element::Bytes(set.0.at(place as u32).0.bytes()),
        }
    }

    /// Whether [`SetRef::at`] takes O(1).
    pub fn is_indexed(&self) -> bool {
        match self {
            Self::Compact(bytes) => is_integers(bytes),
            Self::Large(_) => true,
        }
    }

    /// One step of SSCAN; returns the next position, or 0 at the end. A small set is visited in one step.
    pub fn scan(&self, from: u64, count: usize, visit: &mut dyn FnMut(Element<'_>)) -> u64 {
        match self {
            Self::Compact(_) => {
                self.members().for_each(visit);
                0
            }
            Self::Large(set) => set.0.scan(from, count, &mut |member| visit(Element::Bytes(member.0.bytes()))),
        }
    }

    /// The encoding's name in Redis.
    pub fn encoding(&self) -> &'static str {
        match self {
            Self::Compact(bytes) if is_integers(bytes) => "intset",
            Self::Compact(bytes) if !form::is_wide(bytes) => "listpack",
            _ => "hashtable",
        }
    }
}

pub enum Members<'a> {
    Integers {
        bytes: &'a [u8],
        /// The index of the next member.
        next: usize,
    },
    Compact(Elements<'a>),
    Large(Box<dyn Iterator<Item = Element<'a>> + 'a>),
}

impl<'a> Iterator for Members<'a> {
    type Item = Element<'a>;

    fn next(&mut self) -> Option<Self::Item> {
        match self {
            Self::Integers { bytes, next } => {
                let place = *next;
                *next += 1;
                (place < compact::count(bytes)).then(|| Element::Integer(integers::at(bytes, place)))
            }
            Self::Compact(elements) => elements.next(),
            Self::Large(members) => members.next(),
        }
    }
}

/// The length in decimal of the longest integer in the set.
fn longest_integer(bytes: &[u8]) -> usize {
    let digits = |place| integers::at(bytes, place).to_string().len();
    compact::count(bytes).checked_sub(1).map_or(0, |last| digits(0).max(digits(last)))
}

/// A set that a command is changing.
pub struct SetMut<'a, 'b>(pub &'b mut Edit<'a>);

impl SetMut<'_, '_> {
    pub fn read(&self) -> SetRef<'_> {
        match &*self.0.stored {
            StoredCollection::Compact(bytes) => SetRef::Compact(bytes),
            StoredCollection::Large(large) => match &**large {
                Large::Set(set) => SetRef::Large(set),
                _ => unreachable!("the kind was checked"),
            },
        }
    }

    /// Announces that `count` members are about to be added. Redis chooses the encoding for all of them at once
    /// (`setTypeMaybeConvert`), and for a new set by the first of them (`setTypeCreate`).
    pub fn expect(&mut self, first: &[u8], count: usize) {
        let StoredCollection::Compact(bytes) = &*self.0.stored else { return };
        let (integers, entries) = (self.0.limits.set_integers as usize, self.0.limits.set_entries as usize);
        let empty = compact::count(bytes) == 0;
        if empty && (parse_i64(first).is_none() || count > integers) && count <= entries {
            *self.0.stored = StoredCollection::Compact(compact::new(form::SET));
        } else if count > if is_integers(bytes) { integers } else { entries } || (empty && parse_i64(first).is_none()) {
            self.enlarge();
        }
    }

    /// Whether the set can take this new member and stay small.
    fn may_join(&self, member: &[u8], exceeds_value_limit: bool) -> bool {
        let count = if let StoredCollection::Compact(bytes) = &*self.0.stored { compact::count(bytes) } else { 0 };
        count < self.0.limits.set_entries as usize && self.0.stays_small(member.len(), exceeds_value_limit)
    }

    /// Adds a member; returns false if it exists already.
    pub fn add(&mut self, member: &[u8]) -> bool {
        let limits = self.0.limits;
        let exceeds_value_limit = member.len() > limits.set_value_bytes as usize;
        let may_join = self.may_join(member, exceeds_value_limit);
        let added = match &mut *self.0.stored {
            StoredCollection::Large(large) => match &mut **large {
                Large::Set(set) => {
                    let added = set.add(member);
                    if added {
                        self.0.recorder.record(|| Inverse::Added);
                    }
                    added
                }
                _ => unreachable!("the kind was checked"),
            },
            StoredCollection::Compact(bytes) if is_integers(bytes) => match parse_i64(member) {
                Some(number) => match integers::find(bytes, number) {
                    Ok(_) => false,
                    Err(place) => {
                        integers::insert(bytes, place, number);
                        if compact::count(bytes) > limits.set_integers as usize {
                            self.enlarge();
                        }
                        true
                    }
                },
                None => {
                    if may_join && longest_integer(bytes) <= limits.set_value_bytes as usize {
                        let mut entries = compact::new(form::SET);
                        let old = SetRef::Compact(bytes).members();
                        old.for_each(|element| compact::push(&mut entries, &[&listpack::entry(&element.to_vec())]));
                        *self.0.stored = StoredCollection::Compact(entries);
                    } else {
                        self.enlarge();
                    }
                    self.add(member)
                }
            },
            StoredCollection::Compact(bytes) => {
                if compact::find(bytes, &Needle::new(member), 1).is_some() {
                    false
                } else if may_join {
                    compact::push(bytes, &[&listpack::entry(member)]);
                    if exceeds_value_limit {
                        self.0.widen();
                    }
                    true
                } else {
                    self.enlarge();
                    self.add(member)
                }
            }
        };
        self.0.changed |= added;
        added
    }

    /// Removes a member; returns false if there is none.
    pub fn remove(&mut self, member: &[u8]) -> bool {
        let removed = match &mut *self.0.stored {
            StoredCollection::Large(large) => match &mut **large {
                Large::Set(set) => set.0.find(member).map(|place| set.remove_at(place, &mut self.0.recorder)).is_some(),
                _ => unreachable!("the kind was checked"),
            },
            StoredCollection::Compact(bytes) if is_integers(bytes) => {
                let place = parse_i64(member).and_then(|number| integers::find(bytes, number).ok());
                place.map(|place| integers::remove(bytes, place)).is_some()
            }
            StoredCollection::Compact(bytes) => {
                let at = compact::find(bytes, &Needle::new(member), 1);
                at.map(|at| compact::remove(bytes, at, 1)).is_some()
            }
        };
        self.0.changed |= removed;
        removed
    }

    /// Removes the member at an index in stored order, after passing it to `on_member`.
    ///
    /// # Panics
    /// If there are not that many members.
    pub fn take(&mut self, place: usize, on_member: impl FnOnce(&[u8])) {
        let mut text = Default::default();
        match &mut *self.0.stored {
            StoredCollection::Large(large) => match &mut **large {
                Large::Set(set) => {
                    on_member(set.0.at(place as u32).name());
                    set.remove_at(place as u32, &mut self.0.recorder);
                }
                _ => unreachable!("the kind was checked"),
            },
            StoredCollection::Compact(bytes) if is_integers(bytes) => {
                on_member(Element::Integer(integers::at(bytes, place)).bytes(&mut text));
                integers::remove(bytes, place);
            }
            StoredCollection::Compact(bytes) => {
                let at = listpack::nth(bytes, compact::HEAD, place);
                on_member(listpack::read(bytes, at).0.bytes(&mut text));
                compact::remove(bytes, at, 1);
            }
        }
        self.0.changed = true;
    }

    /// Converts the set to a large one.
    fn enlarge(&mut self) {
        if let StoredCollection::Compact(bytes) = &*self.0.stored {
            let mut large = LargeSet::new(self.0.seed);
            let mut text = Default::default();
            SetRef::Compact(bytes).members().for_each(|member| {
                large.add(member.bytes(&mut text));
            });
            *self.0.stored = StoredCollection::Large(Box::new(Large::Set(large)));
        }
    }
}
