//! Sorted sets: members sorted by score, and those with equal scores by their bytes.

use super::dense::{Dense, NamedElement, PAGE};
use super::inverse::Recorder;
use super::listpack::{self, Element, Elements, Needle};
use super::small::SmallBytes;
use super::tree::{Tree, TreeEntry, order_bits};
use super::{Edit, Large, StoredCollection, compact, form};
use crate::{HashSeed, ValueRef};
use std::cmp::Ordering;

pub struct ScoredMember {
    member: SmallBytes,
    score: f64,
}

impl NamedElement for ScoredMember {
    fn name(&self) -> &[u8] {
        self.member.bytes()
    }

    fn heap_bytes(&self) -> usize {
        self.member.heap_bytes()
    }

    fn prefetch_memory(&self) {
        self.member.prefetch_memory();
    }

    fn relocate(&mut self) {
        self.member.relocate();
    }
}

pub struct LargeSortedSet {
    members: Dense<ScoredMember>,
    order: Tree,
}

/// The inverse of a change of a large sorted set.
pub(super) enum Inverse {
    Added,
    /// The member at this index had this score.
    Scored(u32, f64),
    Removed(u32, ScoredMember),
}

impl Inverse {
    pub(super) fn heap_bytes(&self) -> usize {
        if let Self::Removed(_, scored) = self { scored.heap_bytes() } else { 0 }
    }
}

/// The outcome of [`SortedSetMut::set`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scoring {
    /// The member is new.
    Added,
    /// The member had another score.
    Updated,
    /// The member had this score already.
    Same,
}

/// A member that a search compares with. Its bytes are only read if needed, since they are far from the tree's entries
/// in memory.
#[derive(Clone, Copy)]
pub enum Candidate<'a> {
    /// The bytes of a member of a small set.
    Read(&'a [u8]),
    /// A large set, and the member's index.
    Kept(&'a LargeSortedSet, u32),
}

impl<'a> Candidate<'a> {
    #[inline]
    pub fn bytes(self) -> &'a [u8] {
        match self {
            Self::Read(bytes) => bytes,
            Self::Kept(set, place) => set.members.at(place).name(),
        }
    }
}

/// Compares entries of the tree with a member that has this score: by score, then by bytes.
fn comparison(members: &Dense<ScoredMember>, score: f64, member: &[u8]) -> impl Fn(TreeEntry) -> Ordering {
    let bits = order_bits(score);
    move |entry| entry.bits().cmp(&bits).then_with(|| members.at(entry.place).name().cmp(member))
}

impl LargeSortedSet {
    pub(super) fn new(seed: HashSeed) -> Self {
        Self { members: Dense::new(seed), order: Tree::new() }
    }

    pub(super) fn relocate(&mut self, part: usize) -> Option<usize> {
        self.order.relocate(part * PAGE..(part + 1) * PAGE);
        self.members.relocate(part)
    }

    pub(super) fn len(&self) -> usize {
        self.members.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.members.bytes() + self.order.bytes()
    }

    /// The member at an index of `members`, which are not in the order of scores.
    pub(super) fn member(&self, place: usize) -> Option<(&[u8], f64)> {
        let scored = (place < self.len()).then(|| self.members.at(place as u32))?;
        Some((scored.member.bytes(), scored.score))
    }

    /// Prefetches what lookups of these members will read.
    pub(super) fn prefetch_all<'a>(&self, members: impl Iterator<Item = &'a [u8]>) {
        self.members.prefetch_all(members);
    }

    /// Prefetches the member at an index.
    pub(super) fn prefetch_memory(&self, place: usize) {
        self.members.prefetch_memory(place);
    }

    fn add(&mut self, member: &[u8], score: f64) {
        let place = self.members.push(ScoredMember { member: SmallBytes::new(member), score });
        self.link(place);
    }

    fn link(&mut self, place: u32) {
        let scored = self.members.at(place);
        self.order.insert(TreeEntry::new(scored.score, place), &comparison(&self.members, scored.score, scored.name()));
    }

    fn unlink(&mut self, place: u32) {
        let scored = self.members.at(place);
        let removed = self.order.remove(&comparison(&self.members, scored.score, scored.name()));
        debug_assert_eq!(removed.place, place);
    }

    pub(super) fn set(&mut self, member: &[u8], score: f64) -> Scoring {
        self.set_recorded(member, score, &mut { Recorder::NONE })
    }

    fn set_recorded(&mut self, member: &[u8], score: f64, recorder: &mut Recorder<'_>) -> Scoring {
        let Some(place) = self.members.find(member) else {
            self.add(member, score);
            recorder.record(|| Inverse::Added);
            return Scoring::Added;
        };
        let old = self.members.at(place).score;
        if old == score {
            return Scoring::Same;
        }
        recorder.before_change(ValueRef::SortedSet(SortedSetRef::Large(self)), [place as usize]);
        self.rescore(place, score);
        recorder.record(|| Inverse::Scored(place, old));
        Scoring::Updated
    }

    fn rescore(&mut self, place: u32, score: f64) {
        self.unlink(place);
        self.members.change(place, |scored| scored.score = score);
        self.link(place);
    }

    fn remove(&mut self, member: &[u8], recorder: &mut Recorder<'_>) -> bool {
        let Some(place) = self.members.find(member) else { return false };
        recorder.before_change(ValueRef::SortedSet(SortedSetRef::Large(self)), [place as usize, self.len() - 1]);
        let scored = self.remove_at(place);
        recorder.record(|| Inverse::Removed(place, scored));
        true
    }

    fn remove_at(&mut self, place: u32) -> ScoredMember {
        self.unlink(place);
        let last = self.len() as u32 - 1;
        if place != last {
            let scored = self.members.at(last);
            self.order.set_place(&comparison(&self.members, scored.score, scored.name()), place);
        }
        self.members.remove(place)
    }

    pub(super) fn undo(&mut self, inverse: Inverse) {
        let length = self.len() as u32;
        match inverse {
            Inverse::Added => drop(self.remove_at(length - 1)),
            Inverse::Scored(place, score) => self.rescore(place, score),
            Inverse::Removed(place, scored) if place == length => {
                self.members.push(scored);
                self.link(place);
            }
            Inverse::Removed(place, scored) => {
                self.unlink(place);
                self.members.restore(place, scored);
                self.link(place);
                self.link(length);
            }
        }
    }

    fn count_before(&self, before: &dyn Fn(f64, Candidate<'_>) -> bool) -> usize {
        self.order.count_before(&|entry| before(entry.score(), Candidate::Kept(self, entry.place)))
    }

    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn check(&self) {
        let order: Vec<_> = self.order.check();
        let key = |entry: &TreeEntry| (entry.bits(), self.members.at(entry.place).name());
        assert!(order.is_sorted_by(|a, b| key(a) < key(b)));
        assert_eq!(order.len(), self.len());
        assert!(order.iter().all(|entry| entry.bits() == order_bits(self.members.at(entry.place).score)));
        assert_eq!(self.members.check() + self.order.bytes(), self.bytes());
    }
}

/// The score's entry in a small sorted set: an integer if possible (0 for a negative zero, as in Redis), otherwise the
/// eight bytes of the float.
fn score_entry(score: f64) -> listpack::EncodedEntry {
    const EXACT: f64 = (1u64 << 53) as f64;
    if score.fract() == 0.0 && score.abs() <= EXACT {
        listpack::integer_entry(score as i64)
    } else {
        listpack::bytes_entry(&score.to_bits().to_le_bytes())
    }
}

fn score_of(element: Element<'_>) -> f64 {
    match element {
        Element::Integer(number) => number as f64,
        Element::Bytes(bytes) => bytes.try_into().map_or(f64::NAN, |bits| f64::from_bits(u64::from_le_bytes(bits))),
    }
}

/// Validates untrusted bytes: every second entry must be a valid score.
pub(super) fn are_scores(bytes: &[u8]) -> bool {
    let scores = compact::elements(bytes).skip(1).step_by(2);
    compact::count(bytes).is_multiple_of(2) && scores.into_iter().all(|score| !score_of(score).is_nan())
}

#[derive(Clone, Copy)]
pub enum SortedSetRef<'a> {
    Compact(&'a [u8]),
    Large(&'a LargeSortedSet),
}

impl<'a> SortedSetRef<'a> {
    /// The number of members.
    #[expect(clippy::len_without_is_empty, reason = "an empty collection does not exist")]
    pub fn len(&self) -> usize {
        match self {
            Self::Compact(bytes) => compact::count(bytes) / 2,
            Self::Large(set) => set.len(),
        }
    }

    fn compact_pairs(bytes: &'a [u8]) -> impl Iterator<Item = (Element<'a>, f64)> {
        let mut elements: Elements<'a> = compact::elements(bytes);
        std::iter::from_fn(move || Some((elements.next()?, score_of(elements.next()?))))
    }

    pub fn score(&self, member: &[u8]) -> Option<f64> {
        match *self {
            Self::Compact(bytes) => {
                let at = compact::find(bytes, &Needle::new(member), 2)?;
                Some(score_of(listpack::read(bytes, listpack::skip(bytes, at)).0))
            }
            Self::Large(set) => set.members.get(member).map(|scored| scored.score),
        }
    }

    /// A member's rank, counted from the lowest score, and its score.
    pub fn rank(&self, member: &[u8]) -> Option<(usize, f64)> {
        match *self {
            Self::Compact(bytes) => {
                let needle = Needle::new(member);
                let mut pairs = Self::compact_pairs(bytes).enumerate();
                pairs.find(|(_, (other, _))| needle.is(*other)).map(|(rank, (_, score))| (rank, score))
            }
            Self::Large(set) => {
                let score = set.members.get(member)?.score;
                let compare = comparison(&set.members, score, member);
                Some((set.order.count_before(&|entry| compare(entry).is_lt()), score))
            }
        }
    }

    /// The number of members before a point. `before` must return true for all of these, and false for all others.
    pub fn count_before(&self, before: &dyn Fn(f64, Candidate<'_>) -> bool) -> usize {
        match *self {
            Self::Compact(bytes) => {
                let mut text = Default::default();
                let mut pairs = Self::compact_pairs(bytes);
                let first_after =
                    pairs.position(|(member, score)| !before(score, Candidate::Read(member.bytes(&mut text))));
                first_after.unwrap_or(self.len())
            }
            Self::Large(set) => set.count_before(before),
        }
    }

    /// Visits up to `count` members, starting at rank `from`. With `reverse`, they are visited in descending order;
    /// `from` still counts from the lowest score.
    pub fn visit(&self, from: usize, count: usize, reverse: bool, visit: &mut dyn FnMut(Element<'a>, f64)) {
        match *self {
            Self::Compact(bytes) if !reverse => {
                Self::compact_pairs(bytes).skip(from).take(count).for_each(|(member, score)| visit(member, score));
            }
            Self::Compact(bytes) => {
                let mut elements = compact::elements(bytes).rev().skip(2 * (self.len().saturating_sub(from + 1)));
                for _ in 0..count {
                    let (Some(score), Some(member)) = (elements.next(), elements.next()) else { return };
                    visit(member, score_of(score));
                }
            }
            Self::Large(set) => set.order.visit(from, count, reverse, &mut |entry| {
                let scored = set.members.at(entry.place);
                visit(Element::Bytes(scored.name()), scored.score);
            }),
        }
    }

    /// The member at an index in stored order, which depends on the set's history and is the same on all replicas. For
    /// random choices.
    ///
    /// # Panics
    /// If there are not that many members.
    pub fn at(&self, place: usize) -> (Element<'a>, f64) {
        match *self {
            Self::Compact(bytes) => Self::compact_pairs(bytes).nth(place).expect("the place is within the set"),
            Self::Large(set) => {
                let scored = set.members.at(place as u32);
                (Element::Bytes(scored.member.bytes()), scored.score)
            }
        }
    }

    /// Whether [`SortedSetRef::at`] takes O(1).
    pub fn is_indexed(&self) -> bool {
        matches!(self, Self::Large(_))
    }

    /// One step of ZSCAN; returns the next position, or 0 at the end. A small set is visited in one step.
    pub fn scan(&self, from: u64, count: usize, visit: &mut dyn FnMut(Element<'_>, f64)) -> u64 {
        match self {
            Self::Compact(_) => {
                self.visit(0, self.len(), false, &mut |member, score| visit(member, score));
                0
            }
            Self::Large(set) => {
                set.members.scan(from, count, &mut |scored| visit(Element::Bytes(scored.name()), scored.score))
            }
        }
    }

    /// The encoding's name in Redis.
    pub fn encoding(&self) -> &'static str {
        match self {
            Self::Compact(bytes) if !form::is_wide(bytes) => "listpack",
            _ => "skiplist",
        }
    }
}

/// A sorted set that a command is changing.
pub struct SortedSetMut<'a, 'b>(pub &'b mut Edit<'a>);

impl SortedSetMut<'_, '_> {
    pub fn read(&self) -> SortedSetRef<'_> {
        match &*self.0.stored {
            StoredCollection::Compact(bytes) => SortedSetRef::Compact(bytes),
            StoredCollection::Large(large) => match &**large {
                Large::SortedSet(set) => SortedSetRef::Large(set),
                _ => unreachable!("the kind was checked"),
            },
        }
    }

    /// Announces that `count` members are about to be added. Redis chooses the encoding for all of them at once
    /// (`zsetTypeMaybeConvert`).
    pub fn expect(&mut self, count: usize) {
        if count > self.0.limits.sorted_set_entries as usize {
            self.enlarge();
        }
    }

    /// Converts the set to a large one, in which a command then collects its result.
    pub fn begin_result(&mut self) {
        self.0.keep_copy();
        self.enlarge();
    }

    /// Must follow [`SortedSetMut::begin_result`] when the result is complete: converts the set to a small one if it
    /// fits (Redis: `zsetConvertToListpackIfNeeded`).
    pub fn end_result(&mut self) {
        let (set, limits) = (self.read(), self.0.limits);
        let fits = set.len() <= limits.sorted_set_entries as usize;
        let (mut small, mut fits) = (compact::new(form::SORTED_SET), fits);
        let mut text = Default::default();
        if fits {
            set.visit(0, set.len(), false, &mut |member, score| {
                let member = member.bytes(&mut text);
                if member.len() > limits.sorted_set_value_bytes as usize {
                    small[0] |= form::WIDE;
                }
                fits &= limits.may_be_small(small.len() + member.len(), form::is_wide(&small));
                if fits {
                    compact::push(&mut small, &[&listpack::entry(member), &score_entry(score)]);
                }
            });
        }
        if fits {
            *self.0.stored = StoredCollection::Compact(small);
        }
    }

    /// Sets a member's score, which must not be NaN.
    pub fn set(&mut self, member: &[u8], score: f64) -> Scoring {
        debug_assert!(!score.is_nan());
        let limits = self.0.limits;
        let exceeds_value_limit = member.len() > limits.sorted_set_value_bytes as usize;
        let stays_small = self.0.stays_small(member.len(), exceeds_value_limit);
        let scoring = match &mut *self.0.stored {
            StoredCollection::Large(large) => match &mut **large {
                Large::SortedSet(set) => set.set_recorded(member, score, &mut self.0.recorder),
                _ => unreachable!("the kind was checked"),
            },
            StoredCollection::Compact(bytes) => match compact::find(bytes, &Needle::new(member), 2) {
                Some(at) if score_of(listpack::read(bytes, listpack::skip(bytes, at)).0) == score => Scoring::Same,
                Some(at) => {
                    compact::remove(bytes, at, 2);
                    Self::insert_compact(bytes, member, score);
                    Scoring::Updated
                }
                None if compact::count(bytes) / 2 < limits.sorted_set_entries as usize && stays_small => {
                    Self::insert_compact(bytes, member, score);
                    if exceeds_value_limit {
                        self.0.widen();
                    }
                    Scoring::Added
                }
                None => {
                    self.enlarge();
                    self.set(member, score)
                }
            },
        };
        self.0.changed |= scoring != Scoring::Same;
        scoring
    }

    fn insert_compact(bytes: &mut Vec<u8>, member: &[u8], score: f64) {
        let (mut at, bits) = (compact::HEAD, order_bits(score));
        let mut text = Default::default();
        let mut elements = compact::elements(bytes);
        while let (Some(other), Some(other_score)) = (elements.next(), elements.next()) {
            if (order_bits(score_of(other_score)), other.bytes(&mut text)) > (bits, member) {
                break;
            }
            at = elements.at();
        }
        let mut entries = listpack::entry(member);
        entries.extend_from_slice_copy(&score_entry(score));
        bytes.reserve_exact(entries.len());
        listpack::insert(bytes, at, &entries);
        let count = compact::count(bytes);
        compact::set_count(bytes, count + 2);
    }

    /// Removes a member; returns false if there is none.
    pub fn remove(&mut self, member: &[u8]) -> bool {
        let removed = match &mut *self.0.stored {
            StoredCollection::Large(large) => match &mut **large {
                Large::SortedSet(set) => set.remove(member, &mut self.0.recorder),
                _ => unreachable!("the kind was checked"),
            },
            StoredCollection::Compact(bytes) => {
                let at = compact::find(bytes, &Needle::new(member), 2);
                at.map(|at| compact::remove(bytes, at, 2)).is_some()
            }
        };
        self.0.changed |= removed;
        removed
    }

    /// Removes `count` members from rank `from` on.
    pub fn remove_ranks(&mut self, from: usize, count: usize) {
        if let StoredCollection::Compact(bytes) = &mut *self.0.stored {
            if count > 0 {
                let at = listpack::nth(bytes, compact::HEAD, 2 * from);
                compact::remove(bytes, at, 2 * count);
                self.0.changed = true;
            }
            return;
        }
        let mut members = Vec::with_capacity(count);
        self.read().visit(from, count, false, &mut |member, _| members.push(member.to_vec()));
        members.iter().for_each(|member| {
            self.remove(member);
        });
    }

    /// Converts the set to a large one.
    fn enlarge(&mut self) {
        if let StoredCollection::Compact(bytes) = &*self.0.stored {
            let mut large = LargeSortedSet::new(self.0.seed);
            let mut text = Default::default();
            for (member, score) in SortedSetRef::compact_pairs(bytes) {
                large.set(member.bytes(&mut text), score);
            }
            *self.0.stored = StoredCollection::Large(Box::new(Large::SortedSet(large)));
        }
    }
}
