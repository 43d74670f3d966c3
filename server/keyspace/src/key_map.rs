//! The key map: the partition that each key is in at one moment (decision 0040).
//!
//! It is a layout, and the migrations to later layouts that are in progress. A migration moves keys in the order of
//! SCAN, so one cursor tells which have moved, and every key has exactly one owner, whether it exists or not.

use crate::transactions::read_partition;
use crate::{HashSeed, Keyspace, Scope};
use larder_base::byte_reader::ByteReader;
use larder_base::ids::PartitionId;
use larder_base::layout::{Layout, Pattern, SlotMap};
use larder_base::varint::{put_bytes, put_number};
use larder_protocol::{Slot, hash_tag, slot_of};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The scan position behind all keys of a partition.
pub const END: u64 = 1 << Keyspace::SCAN_BITS;

/// Where a key is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Place {
    pub slot: Slot,
    pub partition: PartitionId,
}

impl Place {
    pub const FIRST: Self = Self { slot: 0, partition: PartitionId(0) };
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Migration {
    pub layout: Layout,
    /// The keys that were in earlier partitions, or before this scan position, are where `layout` says.
    pub cursor: (PartitionId, u64),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyMap {
    /// Grows with every change. It follows the clock, so that it is not used again after a loss of data.
    pub version: u64,
    /// The version of the metadata group's plan that the last layout comes from.
    pub plan_version: u64,
    /// Odd while keys move to partitions with lower numbers, and so behind the cursors of scans.
    pub scan_epoch: u64,
    pub seed: HashSeed,
    pub layout: Layout,
    /// Only the last one advances. It has superseded the others.
    pub migrations: Vec<Migration>,
    /// Keys that were too large to move, and where they are.
    pub pins: BTreeMap<Vec<u8>, PartitionId>,
    /// For each partition, the version of the last change in which it took part.
    pub changed_at: BTreeMap<PartitionId, u64>,
    /// Whether commands may rely on all keys being in the first partition: the map [has one](Self::has_one_partition),
    /// or the switch has merged them, whatever the layout (decision 0027). Only a node's view has it set.
    pub is_single: bool,
}

impl KeyMap {
    /// The map of a cluster in which no key has migrated.
    pub fn initial(partitions: u16, seed: HashSeed) -> Self {
        Self {
            version: 0,
            plan_version: 0,
            scan_epoch: 0,
            seed,
            layout: Layout::initial(partitions),
            migrations: Vec::new(),
            pins: BTreeMap::new(),
            changed_at: BTreeMap::new(),
            is_single: false,
        }
    }

    #[inline]
    pub fn place(&self, key: &[u8]) -> Place {
        let slot = slot_of(key);
        let partition = match self.version {
            _ if self.is_single => PartitionId(0),
            0 => PartitionId::of_slot(slot, self.layout.slots.initial),
            _ => self.look_up(key, slot),
        };
        Place { slot, partition }
    }

    #[inline]
    pub fn partition_of(&self, key: &[u8]) -> PartitionId {
        self.place(key).partition
    }

    /// The partition that has the keys which are in `partition` in sharded mode.
    #[inline]
    pub fn holder(&self, partition: PartitionId) -> PartitionId {
        if self.is_single { PartitionId(0) } else { partition }
    }

    /// The keys that a partition must have for a command that was routed by this map. It refuses the command if the
    /// mode has changed since.
    #[inline]
    pub fn scope(&self) -> Scope {
        if self.is_single { Scope::All } else { Scope::Own }
    }

    fn look_up(&self, key: &[u8], slot: Slot) -> PartitionId {
        if let Some(partition) = self.pins.get(key) {
            return *partition;
        }
        let tag = hash_tag(key);
        self.migrations.iter().fold(self.layout.partition_of(tag, slot), |from, Migration { layout, cursor }| {
            let (to, has_moved) = (layout.partition_of(tag, slot), || {
                from < cursor.0 || from == cursor.0 && self.position(key) < cursor.1
            });
            if to != from && has_moved() { to } else { from }
        })
    }

    /// The scan position of a key.
    pub fn position(&self, key: &[u8]) -> u64 {
        Keyspace::position_of(self.seed.hash(key))
    }

    /// Whether all keys are where the layout says.
    #[inline]
    pub fn is_settled(&self) -> bool {
        self.migrations.is_empty() && self.pins.is_empty()
    }

    /// Whether one partition has all slots, and no rule, pin or migration exists.
    #[inline]
    pub fn has_one_partition(&self) -> bool {
        self.layout.has_one_partition() && self.is_settled()
    }

    /// See [`KeyMap::scan_epoch`].
    pub fn is_moving_back(&self) -> bool {
        self.scan_epoch % 2 == 1
    }

    /// Whether the keys with the hash tag of `key` may be in several partitions.
    pub fn divides_tag(&self, key: &[u8]) -> bool {
        if self.is_settled() {
            return false;
        }
        let (tag, slot) = (hash_tag(key), slot_of(key));
        let first = self.layout.partition_of(tag, slot);
        self.layouts().any(|layout| layout.partition_of(tag, slot) != first)
            || self.pins.keys().any(|pinned| hash_tag(pinned) == tag)
    }

    /// Whether a partition may have keys with the hash tag of `key`.
    pub fn may_hold_tag_of(&self, partition: PartitionId, key: &[u8]) -> bool {
        let (tag, slot) = (hash_tag(key), slot_of(key));
        self.layouts().any(|layout| layout.partition_of(tag, slot) == partition)
            || self.pins.iter().any(|(pinned, id)| *id == partition && hash_tag(pinned) == tag)
    }

    /// The layout, and those of the migrations.
    pub fn layouts(&self) -> impl Iterator<Item = &Layout> {
        std::iter::once(&self.layout).chain(self.migrations.iter().map(|migration| &migration.layout))
    }

    /// The partitions that may have keys.
    pub fn partitions(&self) -> BTreeSet<PartitionId> {
        self.layouts().flat_map(Layout::partitions).chain(self.pins.values().copied()).collect()
    }

    /// No partition from this number on has ever had keys.
    pub fn partition_count(&self) -> u16 {
        self.changed_at.keys().next_back().map_or(0, |last| last.0 + 1).max(self.layout.slots.initial)
    }

    /// Whether a partition holds affinity groups. Only the first has slots besides.
    #[inline]
    pub fn holds_groups(&self, partition: PartitionId) -> bool {
        let has_slots = |layout: &Layout| layout.slots.splits.iter().any(|(_, other)| *other == partition);
        match partition.0 {
            0 => self.layouts().any(|layout| layout.has_rule_for(partition)),
            number => number >= self.layout.slots.initial && !self.layouts().any(has_slots),
        }
    }

    /// Whether all keys of a partition are in the slots that cluster clients know it by.
    #[inline]
    pub fn has_own_slots(&self, partition: PartitionId) -> bool {
        !self.is_single
            && (self.version == 0
                || self.layout.slots.range_of(partition).is_some_and(|range| {
                    self.layouts().skip(1).all(|layout| layout.slots.range_of(partition).as_ref() == Some(&range))
                        && !self.holds_groups(partition)
                        && self.pins.iter().all(|(key, id)| *id != partition || range.contains(&slot_of(key)))
                }))
    }

    /// A slot by which errors can name a partition.
    pub fn first_slot(&self, partition: PartitionId) -> Slot {
        self.layout.slots.range_of(partition).map_or(0, |range| range.start)
    }

    pub fn last_change_of(&self, partition: PartitionId) -> u64 {
        self.changed_at.get(&partition).copied().unwrap_or(0)
    }

    /// The sources and targets of the keys that the last migration has yet to move.
    pub fn transfers(&self) -> BTreeSet<(PartitionId, PartitionId)> {
        let Some(last) = self.migrations.last() else { return BTreeSet::new() };
        let earlier = self.layouts().take(self.migrations.len());
        let all = earlier.flat_map(|layout| layout.transfers_to(&last.layout));
        all.filter(|(from, _)| (*from, END) > last.cursor).collect()
    }

    /// The progress of the last migration, if all its sources count alike.
    pub fn percent_done(&self) -> Option<u8> {
        let (at, position) = self.migrations.last()?.cursor;
        let sources =
            BTreeSet::from_iter(self.advanced((PartitionId(0), 0)).transfers().into_iter().map(|(from, _)| from));
        Some(((100 * sources.range(..at).count() as u64 + 100 * position / END) / sources.len().max(1) as u64) as u8)
    }

    /// The progress towards the planned layout, if its [stages](Layout::stage_towards) count alike.
    pub fn percent_towards(&self, goal: &Layout) -> u8 {
        let (percent, done, all) = (self.percent_done().unwrap_or(0), &self.layout.slots.splits, &goal.slots.splits);
        match goal.slots.initial == 1 && done.len() < all.len() && all.ends_with(done) {
            true => ((100 * done.len() + usize::from(percent)) / all.len()) as u8,
            false => percent,
        }
    }

    /// The map after the last migration has advanced to `cursor`.
    #[must_use]
    pub fn advanced(&self, cursor: (PartitionId, u64)) -> Self {
        let mut next = self.clone();
        next.migrations.last_mut().into_iter().for_each(|migration| migration.cursor = cursor);
        next
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut out = self.seed.0.to_vec();
        let numbers = |out: &mut Vec<u8>, numbers: &[u64]| numbers.iter().for_each(|number| put_number(out, *number));
        numbers(&mut out, &[self.version, self.plan_version, self.scan_epoch]);
        encode_layout(&self.layout, &mut out);
        put_number(&mut out, self.migrations.len() as u64);
        for Migration { layout, cursor: (partition, position) } in &self.migrations {
            encode_layout(layout, &mut out);
            numbers(&mut out, &[partition.0.into(), *position]);
        }
        put_number(&mut out, self.pins.len() as u64);
        for (key, partition) in &self.pins {
            put_bytes(&mut out, key);
            put_number(&mut out, partition.0.into());
        }
        put_number(&mut out, self.changed_at.len() as u64);
        self.changed_at.iter().for_each(|(partition, version)| numbers(&mut out, &[partition.0.into(), *version]));
        out
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let reader = &mut ByteReader::new(bytes);
        let map = Self {
            seed: HashSeed(reader.take(16)?.try_into().ok()?),
            version: reader.varint()?,
            plan_version: reader.varint()?,
            scan_epoch: reader.varint()?,
            layout: read_layout(reader)?,
            migrations: reader
                .list(|it| Some(Migration { layout: read_layout(it)?, cursor: (read_partition(it)?, it.varint()?) }))?,
            pins: reader.list(|it| Some((it.bytes()?.to_vec(), read_partition(it)?)))?,
            changed_at: reader.list(|it| Some((read_partition(it)?, it.varint()?)))?,
            is_single: false,
        };
        reader.is_empty().then_some(map)
    }
}

fn encode_layout(Layout { slots, rules }: &Layout, out: &mut Vec<u8>) {
    put_number(out, slots.initial.into());
    put_number(out, slots.splits.len() as u64);
    slots.splits.iter().flat_map(|(first, id)| [*first, id.0]).for_each(|number| put_number(out, number.into()));
    put_number(out, rules.len() as u64);
    for (pattern, partition) in rules {
        out.push(pattern.is_prefix.into());
        put_bytes(out, &pattern.bytes);
        put_number(out, partition.0.into());
    }
}

fn read_layout(reader: &mut ByteReader<'_>) -> Option<Layout> {
    let initial = reader.varint()?.try_into().ok()?;
    let splits = reader.list(|it| Some((it.varint()?.try_into().ok()?, read_partition(it)?)))?;
    let rules = reader
        .list(|it| Some((Pattern { is_prefix: it.byte()? != 0, bytes: it.bytes()?.to_vec() }, read_partition(it)?)))?;
    Some(Layout { slots: SlotMap { initial, splits }, rules }).filter(Layout::is_valid)
}

/// The keys that one partition owns. Its map may be outdated for all others.
#[derive(Debug, Clone)]
pub struct Ownership {
    pub partition: PartitionId,
    pub map: Arc<KeyMap>,
}

impl Ownership {
    #[inline]
    pub fn owns(&self, key: &[u8]) -> bool {
        self.map.partition_of(key) == self.partition
    }

    #[inline]
    pub fn owns_all(&self) -> bool {
        self.partition == PartitionId(0) && self.map.has_one_partition()
    }

    pub fn last_change(&self) -> u64 {
        self.map.last_change_of(self.partition)
    }

    pub fn encode(&self) -> Vec<u8> {
        [&self.partition.0.to_le_bytes()[..], &self.map.encode()].concat()
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (partition, map) = bytes.split_first_chunk()?;
        Some(Self { partition: PartitionId(u16::from_le_bytes(*partition)), map: Arc::new(KeyMap::decode(map)?) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;

    fn layout() -> impl Strategy<Value = Layout> {
        (vec(0..5u16, 0..4), btree_map((any::<bool>(), "[ab]{1,3}"), 7..10u16, 0..8)).prop_map(|(splits, rules)| {
            let mut slots = SlotMap::new(3);
            splits.into_iter().zip(3..).for_each(|(old, new)| slots.split(PartitionId(old), PartitionId(new)));
            let rule = |((is_prefix, text), id): ((bool, String), _)| {
                (Pattern { is_prefix, bytes: text.into() }, PartitionId(id))
            };
            Layout { slots, rules: rules.into_iter().map(rule).collect() }
        })
    }

    fn model(layout: &Layout, key: &[u8]) -> PartitionId {
        let matching = layout.rules.iter().filter(|(pattern, _)| pattern.matches(hash_tag(key)));
        let best = matching.max_by_key(|(pattern, _)| (!pattern.is_prefix, pattern.bytes.len()));
        best.map_or(layout.slots.partition_of(slot_of(key)), |(_, id)| *id)
    }

    #[test]
    fn single_partition_mode_overrides_the_layout_and_keeps_the_slots() {
        let sharded = KeyMap::initial(12, HashSeed::default());
        let single = KeyMap { is_single: true, ..sharded.clone() };
        let place = sharded.place(b"a");
        assert_ne!(place.partition, PartitionId(0));
        assert_eq!(single.place(b"a"), Place { partition: PartitionId(0), ..place });
        assert_eq!((single.holder(place.partition), single.scope()), (PartitionId(0), Scope::All));
        assert!(sharded.has_own_slots(place.partition) && !single.has_own_slots(PartitionId(0)));
        assert_eq!(KeyMap::decode(&single.encode()), Some(sharded));
    }

    proptest! {
        #[test]
        fn a_step_moves_only_keys_of_its_range_and_the_last_reaches_the_layout(
            layouts in vec((layout(), 0..12usize), 1..4),
            keys in vec("[ab{}c]{0,5}", 200),
        ) {
            let mut map = KeyMap { version: 1, ..KeyMap::initial(3, HashSeed::default()) };
            for (at, (layout, steps)) in layouts.iter().enumerate() {
                map.migrations.push(Migration { layout: layout.clone(), cursor: (PartitionId(0), 0) });
                let mut cursor = (PartitionId(0), 0);
                for _ in 0..if at + 1 < layouts.len() { *steps } else { usize::MAX } {
                    let transfers = map.transfers();
                    let Some(&(source, _)) = transfers.first() else { break };
                    let from = if cursor.0 == source { cursor.1 } else { 0 };
                    cursor = (source, from + END / 2);
                    let next = map.advanced(cursor);
                    for key in keys.iter().map(String::as_bytes) {
                        let pair = (map.partition_of(key), next.partition_of(key));
                        let is_due = pair.0 == source && (from..cursor.1).contains(&map.position(key));
                        prop_assert!(pair.0 == pair.1 || is_due && transfers.contains(&pair) && map.divides_tag(key));
                    }
                    map = next;
                }
            }
            for key in keys.iter().map(String::as_bytes) {
                prop_assert_eq!(map.partition_of(key), model(&layouts[layouts.len() - 1].0, key));
            }
            prop_assert_eq!(KeyMap::decode(&map.encode()), Some(map));
        }
    }
}
