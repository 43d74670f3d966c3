//! Invalidations of tags, prefixes and strings that a replica has not yet written into its items.
//!
//! An invalidation only adds a numbered mark here. It applies to every matching item that was not written since. A
//! sweep visits all items, gives those the deadline that they have in effect, and then drops the marks that are older
//! than its start. Each replica sweeps at its own pace, so everything that leaves a replica has the effective metadata.

use super::{Annotation, Metadata, Tag, Target};
use larder_base::clock::UnixMs;
use std::collections::{BTreeSet, HashMap};

/// The estimated memory of a mark and of an exemption.
const MARK_BYTES: usize = 96;
const EXEMPTION_BYTES: usize = 32;

/// The invalidations of one tag or prefix, by their numbers.
#[derive(Debug, Clone, Default)]
struct Marks {
    /// The last one that removes items; 0 if there is none.
    removal: u64,
    /// Those that keep stale values, in order, with their times.
    stale: Vec<(u64, UnixMs)>,
}

impl Marks {
    fn count(&self) -> usize {
        usize::from(self.removal > 0) + self.stale.len()
    }

    /// Returns whether any mark is left.
    fn drop_until(&mut self, number: u64) -> bool {
        self.removal = if self.removal > number { self.removal } else { 0 };
        self.stale.retain(|(own, _)| *own > number);
        self.count() > 0
    }
}

#[derive(Debug, Clone, Default)]
pub(crate) struct PendingInvalidations {
    /// The number of the last invalidation.
    last: u64,
    tags: HashMap<Tag, Marks>,
    tagged: Marks,
    prefixes: HashMap<Box<[u8]>, Marks>,
    prefix_lengths: BTreeSet<usize>,
    /// For each distinct [`Target::Strings`].
    strings: Vec<(Target, Marks)>,
    /// By the hash of a key that matched a mark when it was written: the last invalidation before that write.
    exemptions: HashMap<u64, u64>,
    marks: usize,
    prefix_bytes: usize,
    /// The hash at which the sweep continues, and the last invalidation before it began.
    sweep: Option<(u64, u64)>,
}

impl PendingInvalidations {
    pub fn bytes(&self) -> usize {
        size_of::<Self>() + self.marks * MARK_BYTES + self.prefix_bytes + self.exemptions.len() * EXEMPTION_BYTES
    }

    pub(super) fn marks(&self) -> usize {
        self.marks
    }

    /// Adds an invalidation of anything but single keys.
    pub(super) fn add(&mut self, target: &Target, stale_from: Option<UnixMs>) {
        self.last += 1;
        let mut mark = |marks: &mut Marks| {
            self.marks -= marks.count();
            match stale_from {
                Some(from) => marks.stale.push((self.last, from)),
                None => *marks = Marks { removal: self.last, stale: Vec::new() },
            }
            self.marks += marks.count();
        };
        match target {
            Target::Tags(tags) => tags.iter().for_each(|tag| mark(self.tags.entry(*tag).or_default())),
            Target::Tagged => mark(&mut self.tagged),
            Target::Prefix(prefix) => {
                let marks = self.prefixes.entry(prefix[..].into()).or_default();
                self.prefix_bytes += if marks.count() == 0 { prefix.len() } else { 0 };
                self.prefix_lengths.insert(prefix.len());
                mark(marks);
            }
            Target::Strings(_) => {
                let known = self.strings.iter().position(|(other, _)| other == target).unwrap_or_else(|| {
                    self.strings.push((target.clone(), Marks::default()));
                    self.strings.len() - 1
                });
                mark(&mut self.strings[known].1);
            }
            Target::Keys(_) => {}
        }
    }

    /// `is_flushable` says whether the item is a string that is not blessed.
    fn matching<'a>(
        &'a self,
        key: &'a [u8],
        annotation: Annotation<'a>,
        is_flushable: impl FnOnce() -> bool,
    ) -> impl Iterator<Item = &'a Marks> {
        let strings = if !self.strings.is_empty() && is_flushable() { &self.strings[..] } else { &[] };
        let strings = strings.iter().filter(move |(target, _)| target.covers(key, annotation)).map(|(_, marks)| marks);
        let prefixes = self.prefix_lengths.range(..=key.len()).filter_map(|length| self.prefixes.get(&key[..*length]));
        let tagged = (self.tagged.count() > 0 && annotation.has_tags()).then_some(&self.tagged);
        annotation.tags().filter_map(|tag| self.tags.get(&tag)).chain(tagged).chain(prefixes).chain(strings)
    }

    /// How an item was invalidated, if it was: with the time from which its value is stale, if that is kept.
    pub(super) fn verdict(
        &self,
        key: &[u8],
        annotation: Annotation<'_>,
        is_flushable: impl FnOnce() -> bool,
        hash: impl FnOnce() -> u64,
    ) -> Option<Option<UnixMs>> {
        let mut matching = self.matching(key, annotation, is_flushable).peekable();
        matching.peek()?;
        let written = self.exemptions.get(&hash()).copied().unwrap_or(0);
        let mut first = None;
        for marks in matching {
            if marks.removal > written {
                return Some(None);
            }
            let later = marks.stale.get(marks.stale.partition_point(|(number, _)| *number <= written));
            first = first.into_iter().chain(later).min();
        }
        first.map(|(_, from)| Some(*from))
    }

    /// The effective metadata of an item, given what its chunk has.
    pub fn apply(&self, key: &[u8], stored: Metadata, is_string: bool, hash: impl FnOnce() -> u64) -> Metadata {
        match self.verdict(key, stored.annotation(), || is_string && !stored.is_blessed, hash) {
            Some(stale_from) => stored.invalidated(stale_from.filter(|_| is_string)),
            None => stored,
        }
    }

    /// Records that the invalidations so far do not apply to an item with this key and annotation.
    pub(super) fn exempt(&mut self, hash: u64, key: &[u8], annotation: Annotation<'_>) {
        if self.matching(key, annotation, || true).next().is_some() {
            self.exemptions.insert(hash, self.last);
        }
    }

    /// The hash at which the sweep continues. Begins one if there is none.
    pub(super) fn cursor(&mut self) -> u64 {
        self.sweep.get_or_insert((0, self.last)).0
    }

    /// Moves the sweep on, or with `None` ends it. Returns whether any mark is left.
    pub(super) fn advance(&mut self, next: Option<u64>) -> bool {
        let Some((_, swept)) = self.sweep.take() else { return true };
        self.sweep = next.map(|next| (next, swept));
        if next.is_none() {
            self.tags.retain(|_, marks| marks.drop_until(swept));
            self.tagged.drop_until(swept);
            self.prefixes.retain(|_, marks| marks.drop_until(swept));
            self.strings.retain_mut(|(_, marks)| marks.drop_until(swept));
            self.exemptions.retain(|_, written| *written > swept);
            self.tags.shrink_to(2 * self.tags.len());
            self.exemptions.shrink_to(2 * self.exemptions.len());
            self.prefix_lengths = self.prefixes.keys().map(|prefix| prefix.len()).collect();
            self.prefix_bytes = self.prefixes.keys().map(|prefix| prefix.len()).sum();
            let others = self.strings.iter().map(|(_, marks)| marks).chain([&self.tagged]);
            self.marks = self.tags.values().chain(self.prefixes.values()).chain(others).map(Marks::count).sum();
        }
        self.marks > 0
    }
}
