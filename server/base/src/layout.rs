//! Layouts: which partition each key belongs in. An affinity rule decides if one matches, and the key's slot otherwise.

use crate::ids::PartitionId;
use larder_protocol::{SLOTS, Slot, hash_tag, slot_of};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;

/// How many partitions a layout may add to its initial ones.
pub const ADDED_PARTITIONS_MAX: u16 = 256;
/// The equal ranges into which a cluster of one partition splits (decision 0071).
pub const SHARDED_RANGES: u16 = 12;
pub const RULES_MAX: usize = 256;
pub const PATTERN_BYTES_MAX: usize = 200;

/// The partition of each slot. A partition has at most one range.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SlotMap {
    /// The number of equal ranges that the map begins with: those that the cluster was founded with, or one once it has
    /// been merged.
    pub initial: u16,
    /// The ranges that were split off, by first slot. Each ends at the next one, or with its initial range.
    pub splits: Vec<(Slot, PartitionId)>,
}

impl SlotMap {
    pub fn new(initial: u16) -> Self {
        Self { initial, splits: Vec::new() }
    }

    #[inline]
    pub fn partition_of(&self, slot: Slot) -> PartitionId {
        let initial = PartitionId::of_slot(slot, self.initial);
        match self.splits[..self.splits.partition_point(|(first, _)| *first <= slot)].last() {
            Some((first, partition)) if PartitionId::of_slot(*first, self.initial) == initial => *partition,
            _ => initial,
        }
    }

    /// All ranges, in order.
    pub fn ranges(&self) -> Vec<(Range<Slot>, PartitionId)> {
        let mut ranges: Vec<_> = self.partitions().filter_map(|id| Some((self.range_of(id)?, id))).collect();
        ranges.sort_by_key(|(range, _)| range.start);
        ranges
    }

    pub fn range_of(&self, partition: PartitionId) -> Option<Range<Slot>> {
        let first = match partition.0 < self.initial {
            true => partition.first_slot(self.initial),
            false => self.splits.iter().find(|(_, id)| *id == partition)?.0,
        };
        let end = PartitionId(PartitionId::of_slot(first, self.initial).0 + 1).first_slot(self.initial);
        let next = self.splits.get(self.splits.partition_point(|(other, _)| *other <= first));
        Some(first..next.map_or(end, |(next, _)| end.min(*next)))
    }

    /// The partitions that have slots.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        (0..self.initial).map(PartitionId).chain(self.splits.iter().map(|(_, partition)| *partition))
    }

    /// The first slot of each range.
    fn firsts(&self) -> impl Iterator<Item = Slot> {
        let initial = (0..self.initial).map(|number| PartitionId(number).first_slot(self.initial));
        initial.chain(self.splits.iter().map(|(first, _)| *first))
    }

    /// The number of ranges.
    pub fn count(&self) -> usize {
        usize::from(self.initial) + self.splits.len()
    }

    /// Gives the upper half of the last of the widest ranges to `new`.
    pub fn split_widest(&mut self, new: PartitionId) {
        if let Some((_, widest)) = self.ranges().into_iter().max_by_key(|(range, _)| range.len()) {
            self.split(widest, new);
        }
    }

    /// Gives the upper half of a partition's range to `new`. Does nothing if the range has only one slot.
    pub fn split(&mut self, partition: PartitionId, new: PartitionId) {
        if let Some(range) = self.range_of(partition).filter(|range| range.len() > 1) {
            self.split_at(range.start.midpoint(range.end), new);
        }
    }

    /// Gives the rest of a range to `new`. No range may begin at `first` yet.
    pub fn split_at(&mut self, first: Slot, new: PartitionId) {
        self.splits.push((first, new));
        self.splits.sort_unstable();
    }

    /// Adds a range that was split off to the one before it.
    pub fn merge(&mut self, partition: PartitionId) {
        self.splits.retain(|(_, other)| *other != partition);
    }
}

/// What an affinity rule matches. It is compared with the hashed part of a key, so keys with one hash tag stay
/// together.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Pattern {
    pub is_prefix: bool,
    pub bytes: Vec<u8>,
}

impl Pattern {
    pub fn name(bytes: &[u8]) -> Self {
        Self { is_prefix: false, bytes: bytes.to_vec() }
    }

    pub fn prefix(bytes: &[u8]) -> Self {
        Self { is_prefix: true, bytes: bytes.to_vec() }
    }

    /// Parses a name, or a prefix followed by `*`. `\xHH` stands for any byte.
    ///
    /// # Errors
    /// With the reason, if no rule can have this pattern.
    pub fn parse(text: &[u8]) -> Result<Self, String> {
        let pattern = Self::parse_for_keys(text)?;
        let tag = hash_tag(&pattern.bytes);
        if tag.len() < pattern.bytes.len() {
            return Err(format!("keys with a hash tag are matched by the tag alone: use {}", Self::name(tag)));
        }
        Ok(pattern)
    }

    /// [`Pattern::parse`] for a pattern that is compared with whole keys.
    ///
    /// # Errors
    /// With the reason, if the text is another glob, or too long.
    pub fn parse_for_keys(text: &[u8]) -> Result<Self, String> {
        let (mut pattern, mut rest) = (Self::name(b""), text);
        while let [byte, behind @ ..] = rest {
            rest = behind;
            match (byte, behind) {
                (b'*', []) => pattern.is_prefix = true,
                (b'*' | b'?' | b'[', _) => {
                    return Err(
                        r"a pattern is a key, or a prefix and one final *; write other *, ? and [ as \xHH".into()
                    );
                }
                (b'\\', _) => {
                    let digit = |at: usize| char::from(*behind.strip_prefix(b"x")?.get(at)?).to_digit(16);
                    let (high, low) =
                        digit(0).zip(digit(1)).ok_or(r"a backslash begins \xHH; write \x5c for itself")?;
                    pattern.bytes.push((high << 4 | low) as u8);
                    rest = &behind[3..];
                }
                _ => pattern.bytes.push(*byte),
            }
        }
        match pattern.bytes.len() {
            0 if pattern.is_prefix => Err("a prefix must not be empty".into()),
            length if length > PATTERN_BYTES_MAX => Err(format!("a pattern has at most {PATTERN_BYTES_MAX} bytes")),
            _ => Ok(pattern),
        }
    }

    /// A name for a group that begins with this pattern.
    pub fn group_name(&self) -> String {
        match self.to_string().trim_end_matches(['*', ':']) {
            "" => "group".to_owned(),
            name => name.chars().take(PATTERN_BYTES_MAX).collect(),
        }
    }

    pub fn matches(&self, tag: &[u8]) -> bool {
        if self.is_prefix { tag.starts_with(&self.bytes) } else { tag == self.bytes }
    }
}

/// The form that [`Pattern::parse`] reads.
impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for &byte in &self.bytes {
            match byte.is_ascii_graphic() && !br"*?[\".contains(&byte) {
                true => write!(f, "{}", char::from(byte))?,
                false => write!(f, "\\x{byte:02x}")?,
            }
        }
        f.write_str(if self.is_prefix { "*" } else { "" })
    }
}

/// The rule for the hashed part of a key, among rules that are sorted by pattern: that of its name, or else of its
/// longest prefix.
pub fn find_rule<'a, T>(rules: &'a [(Pattern, T)], tag: &[u8]) -> Option<&'a (Pattern, T)> {
    match rules.binary_search_by(|(pattern, _)| (pattern.is_prefix, &pattern.bytes[..]).cmp(&(false, tag))) {
        Ok(at) => Some(&rules[at]),
        Err(at) => longest_prefix(&rules[at..], tag),
    }
}

fn longest_prefix<'a, T>(mut rules: &'a [(Pattern, T)], mut tag: &[u8]) -> Option<&'a (Pattern, T)> {
    loop {
        let end = rules.partition_point(|(pattern, _)| !pattern.is_prefix || pattern.bytes[..] <= *tag);
        let (rule, before) = rules[..end].split_last().filter(|(rule, _)| rule.0.is_prefix)?;
        let common = rule.0.bytes.iter().zip(tag).take_while(|(one, other)| one == other).count();
        if common == rule.0.bytes.len() {
            return Some(rule);
        }
        // A matching prefix sorts before this one, and so is a prefix of it, too.
        (rules, tag) = (before, &tag[..common]);
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    pub slots: SlotMap,
    /// Sorted by pattern. Their partitions have no slots, except the first, if a split has left groups there.
    pub rules: Vec<(Pattern, PartitionId)>,
}

impl Layout {
    /// The layout that a cluster is founded with.
    pub fn initial(partitions: u16) -> Self {
        Self { slots: SlotMap::new(partitions), rules: Vec::new() }
    }

    #[inline]
    pub fn is_initial(&self) -> bool {
        self.rules.is_empty() && self.slots.splits.is_empty()
    }

    /// Whether all keys belong in the first partition.
    #[inline]
    pub fn has_one_partition(&self) -> bool {
        self.slots.initial == 1 && self.is_initial()
    }

    /// Whether its lists are sorted, and its numbers within their limits.
    pub fn is_valid(&self) -> bool {
        let SlotMap { initial, splits } = &self.slots;
        let is_added = |id: &PartitionId| id.0.checked_sub(*initial).is_some_and(|added| added < ADDED_PARTITIONS_MAX);
        (1..=SLOTS).contains(initial)
            && splits.is_sorted_by(|one, next| one.0 < next.0)
            && splits.iter().all(|(first, id)| *first < SLOTS && is_added(id))
            && self.rules.is_sorted_by(|one, next| one.0 < next.0)
            && self.rules.iter().all(|(_, id)| is_added(id) || id.0 == 0)
    }

    /// The partition for the hashed part of a key, which has this slot.
    #[inline]
    pub fn partition_of(&self, tag: &[u8], slot: Slot) -> PartitionId {
        find_rule(&self.rules, tag).map_or_else(|| self.slots.partition_of(slot), |(_, partition)| *partition)
    }

    /// The partitions that may have keys, some of them repeatedly.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.slots.partitions().chain(self.rules.iter().map(|(_, partition)| *partition))
    }

    /// Whether a rule puts keys into a partition.
    pub fn has_rule_for(&self, partition: PartitionId) -> bool {
        self.rules.iter().any(|(_, other)| *other == partition)
    }

    /// The next layout on the way to `goal`. A range that splits into several gives up one at a time, from its end. So
    /// a step has one target, and only the hash tags of that part are divided meanwhile.
    #[must_use]
    pub fn stage_towards(&self, goal: &Self) -> Self {
        let mut next = goal.clone();
        if self.slots.splits.iter().all(|split| goal.slots.splits.contains(split)) {
            let source = |first: &Slot| self.slots.partition_of(*first);
            let is_followed = |first: &Slot| {
                goal.slots.splits.iter().any(|(later, _)| later > first && source(later) == source(first))
            };
            next.slots.splits.retain(|split| self.slots.splits.contains(split) || !is_followed(&split.0));
        }
        next
    }

    /// The pairs of source and target between which keys may have to move to reach the layout `next`.
    pub fn transfers_to(&self, next: &Self) -> BTreeSet<(PartitionId, PartitionId)> {
        let firsts = [self, next].into_iter().flat_map(|layout| layout.slots.firsts());
        let mut pairs: BTreeSet<_> =
            firsts.map(|slot| (self.slots.partition_of(slot), next.slots.partition_of(slot))).collect();
        for (Pattern { is_prefix, bytes }, _) in self.rules.iter().chain(&next.rules) {
            let place = |layout: &Self| match is_prefix {
                true => longest_prefix(&layout.rules, bytes).map(|(_, partition)| *partition),
                false => Some(layout.partition_of(bytes, slot_of(bytes))),
            };
            match (place(self), place(next)) {
                (Some(from), None) => pairs.extend(next.slots.partitions().map(|to| (from, to))),
                (None, Some(to)) => pairs.extend(self.slots.partitions().map(|from| (from, to))),
                (from, to) => pairs.extend(from.zip(to)),
            }
        }
        pairs.retain(|(from, to)| from != to);
        pairs
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_are_read_as_they_are_shown() {
        for pattern in [Pattern::name(b""), Pattern::name(b"a*"), Pattern::prefix(b"bull:\x06 \\[\xff")] {
            assert_eq!(Pattern::parse(pattern.to_string().as_bytes()), Ok(pattern));
        }
        for (text, reason) in [
            ("*", "empty"),
            ("a*b", "final"),
            ("a\\x4", "backslash"),
            ("bull:{q}:*", "use q"),
            (&"a".repeat(201), "200"),
        ] {
            assert!(Pattern::parse(text.as_bytes()).is_err_and(|error| error.contains(reason)), "{text}");
        }
    }

    #[test]
    fn stages_move_each_slot_once_and_one_range_at_a_time() {
        let (mut layout, mut goal) = (Layout::initial(1), Layout::initial(1));
        [(4096, 3), (8192, 2), (12288, 1)]
            .into_iter()
            .for_each(|(first, id)| goal.slots.split_at(first, PartitionId(id)));
        goal.rules.push((Pattern::prefix(b"queue:"), PartitionId(0)));
        for target in [1, 2, 3].map(PartitionId) {
            let next = layout.stage_towards(&goal);
            assert_eq!(next.slots.range_of(target), goal.slots.range_of(target));
            assert_eq!(layout.transfers_to(&next), [(PartitionId(0), target)].into());
            layout = next;
        }
        assert_eq!(layout, goal);
        assert_eq!(layout.stage_towards(&Layout::initial(1)), Layout::initial(1));
    }

    #[test]
    fn ranges_cover_all_slots_after_splits_and_merges() {
        let mut slots = SlotMap::new(3);
        [(1, 3), (1, 4), (3, 5), (2, 6)]
            .into_iter()
            .for_each(|(old, new)| slots.split(PartitionId(old), PartitionId(new)));
        slots.merge(PartitionId(3));
        let ranges = slots.ranges();
        assert_eq!(ranges.iter().map(|(_, id)| id.0).collect::<Vec<_>>(), [0, 1, 4, 5, 2, 6]);
        let each = ranges.into_iter().flat_map(|(range, id)| range.map(move |slot| (slot, id)));
        assert!(each.eq((0..SLOTS).map(|slot| (slot, slots.partition_of(slot)))));
    }
}
