//! The cursors of SCAN. A cursor holds the partition to continue in and the position there. The partition is given by
//! its first slot, so that cursors stay valid when the number of partitions has grown.
//!
//! ```text
//! bits    63 ... 49         48 ... 35      34 ... 0
//!         1                 first slot     upper bits of the position
//!         first slot        all 49 bits of the position                      the form of Larder 0.1
//!
//! bits    63 ... 50   49 ... 42    41 ... 29   28 ... 0
//!         1           scan epoch   partition   upper bits of the position    once keys have migrated
//! ```
//!
//! If the [scan epoch](KeyMap::scan_epoch) has changed at the end, keys may have moved behind the cursor, and the scan
//! starts over.
//!
//! The current form is short since clients that keep cursors as doubles (node-redis 4) have 53 bits. The forms
//! cannot be confused, since no partition begins at slots 1 to 3.
//!
//! A cursor of Larder 0.1 is answered with another of that form. Larder 0.1 takes the current form for a cursor in the
//! first partition, at or before the position that it holds. So a scan that meets nodes of both versions, in whatever
//! order, starts over at most once and misses nothing.
//!
//! Lua's `tostring` and `cjson` round a number to 14 digits, and a current cursor has up to 16. So a script gets
//! multiples of 100, rounded down. A text such as `5.6294995342131e+14` may also come from another cursor. It stands
//! for the lowest one that it may have been, so the scan misses nothing.

use larder_base::ids::PartitionId;
use larder_base::planted::{Bug, planted};
use larder_keyspace::Keyspace;
use larder_keyspace::key_map::KeyMap;
use larder_protocol::SLOTS;

/// Low bits of a position that current cursors leave out. Keys that agree in all other bits, one in tens of billions,
/// are visited together, or twice.
const LEFT_OUT: u32 = 14;
const POSITION_BITS: u32 = Keyspace::SCAN_BITS - LEFT_OUT;
/// Marks the current form; the old form has the first slot in these bits.
const CURRENT_FORM: u64 = 1;
/// The most by which rounding to 14 digits changes a current cursor.
const ROUNDING_MAX: u64 = 50;
/// The mark and the fields of the form with a scan epoch.
const EPOCH_FORM: u64 = 1 << 50;
const EPOCH_SHIFT: u32 = 42;
const SHORT_POSITION_BITS: u32 = 29;
/// A number behind all partitions.
const NO_PARTITION: PartitionId = PartitionId((1 << (EPOCH_SHIFT - SHORT_POSITION_BITS)) - 1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScanCursor {
    /// With an epoch, this is the number of the partition.
    slot: u64,
    epoch: Option<u8>,
    /// Position in the partition to continue from.
    pub position: u64,
    /// Whether it has the form of Larder 0.1.
    old: bool,
    /// Whether Lua may round it, and the next one.
    rounded: bool,
}

impl ScanCursor {
    /// Parses a cursor: any decimal number below 2^64, as in Redis, or a current cursor that Lua has rounded.
    pub fn parse(text: &[u8]) -> Option<Self> {
        let digits = std::str::from_utf8(text).ok()?;
        let rounded = !digits.bytes().all(|byte| byte.is_ascii_digit());
        let cursor: u64 = if rounded { before_rounding(digits)? } else { digits.parse().ok()? };
        let low = |bits: u32| cursor & ((1 << bits) - 1);
        Some(if cursor / EPOCH_FORM == 1 {
            let position = low(SHORT_POSITION_BITS) << (Keyspace::SCAN_BITS - SHORT_POSITION_BITS);
            let (slot, epoch) = (low(EPOCH_SHIFT) >> SHORT_POSITION_BITS, Some((cursor >> EPOCH_SHIFT) as u8));
            Self { slot, epoch, position, old: false, rounded }
        } else if cursor >> Keyspace::SCAN_BITS == CURRENT_FORM {
            Self {
                epoch: None,
                slot: low(Keyspace::SCAN_BITS) >> POSITION_BITS,
                position: low(POSITION_BITS) << LEFT_OUT,
                old: false,
                rounded,
            }
        } else {
            Self {
                slot: cursor >> Keyspace::SCAN_BITS,
                position: low(Keyspace::SCAN_BITS),
                old: cursor != 0,
                epoch: None,
                rounded,
            }
        })
    }

    /// The partition to continue in, if the cluster was founded with `initial` ones. It need not exist.
    pub fn partition(&self, initial: u16) -> PartitionId {
        match u16::try_from(self.slot) {
            Ok(number) if self.epoch.is_some() => PartitionId(number),
            Ok(slot) if slot < SLOTS => PartitionId::of_slot(slot, initial),
            _ => NO_PARTITION,
        }
    }

    pub fn is_at_start(&self) -> bool {
        (self.slot, self.position) == (0, 0)
    }

    /// This cursor in the form that a key map needs.
    #[must_use]
    pub fn under(self, map: &KeyMap) -> Self {
        match self.with_epoch(map.layout.slots.initial) {
            _ if map.version == 0 && self.epoch.is_none() => self,
            cursor if self.is_at_start() => Self { epoch: Some(map.scan_epoch as u8), ..cursor },
            cursor => cursor,
        }
    }

    /// This cursor in the form with a scan epoch. A scan without one began before any key migrated.
    #[must_use]
    pub fn with_epoch(self, initial: u16) -> Self {
        Self { slot: self.partition(initial).0.into(), epoch: self.epoch.or(Some(0)), old: false, ..self }
    }

    /// This cursor, as one whose successor must have at most 14 significant digits.
    #[must_use]
    pub fn for_lua(self) -> Self {
        Self { rounded: !self.old, ..self }
    }

    /// The cursor of a scan that starts over.
    #[must_use]
    pub fn rewound(self) -> Self {
        Self { slot: 0, position: 0, ..self }
    }

    /// Whether keys may have moved behind the scan since it began.
    pub fn may_have_missed(&self, map: &KeyMap) -> bool {
        (map.is_moving_back() || self.epoch.unwrap_or(0) != map.scan_epoch as u8) && !planted(Bug::ScanNeverRestarts)
    }

    /// Whether it is in a partition that was added to the `initial` ones.
    pub fn is_in_added(&self, initial: u16) -> bool {
        self.epoch.is_some() && self.slot >= initial.into()
    }

    /// Whether the cursor for `position` is ahead of the one for `from` in the same partition, so that a client makes
    /// progress.
    pub fn makes_progress(&self, from: u64, position: u64) -> bool {
        let margin = if self.rounded { 4 * ROUNDING_MAX } else { 0 };
        let left_out = if self.epoch.is_some() { Keyspace::SCAN_BITS - SHORT_POSITION_BITS } else { LEFT_OUT };
        self.old || (from >> left_out) + margin < position >> left_out
    }

    /// Whether a step may end at the beginning of a partition. A rounded cursor would lead back into the one before.
    pub fn may_stop_between_partitions(&self) -> bool {
        !self.rounded
    }

    /// The cursor, in the same form as this one, for a position in a partition.
    pub fn at(&self, partition: PartitionId, initial: u16, position: u64) -> u64 {
        let slot = u64::from(partition.first_slot(initial));
        let (start, offset) = match self.epoch {
            Some(epoch) => (
                EPOCH_FORM | u64::from(epoch) << EPOCH_SHIFT | u64::from(partition.0) << SHORT_POSITION_BITS,
                position >> (Keyspace::SCAN_BITS - SHORT_POSITION_BITS),
            ),
            None if self.old => return slot << Keyspace::SCAN_BITS | position,
            None => (CURRENT_FORM << Keyspace::SCAN_BITS | slot << POSITION_BITS, position >> LEFT_OUT),
        };
        let excess = if self.rounded { (start + offset) % (2 * ROUNDING_MAX) } else { 0 };
        start + offset.saturating_sub(excess)
    }
}

/// The lowest current cursor that Lua may have written as `text`.
fn before_rounding(text: &str) -> Option<u64> {
    let (mantissa, exponent) = text.split_once("e+")?;
    let has_form = matches!(exponent, "14" | "15") && mantissa.len() <= 15 && !mantissa.starts_with(['+', '-']);
    let number = text.parse::<f64>().ok().filter(|_| has_form)? as u64;
    let first = if number >= EPOCH_FORM - ROUNDING_MAX { EPOCH_FORM } else { CURRENT_FORM << Keyspace::SCAN_BITS };
    // It must not borrow from the epoch.
    let lowest =
        if first == EPOCH_FORM { number.saturating_add(ROUNDING_MAX) >> EPOCH_SHIFT << EPOCH_SHIFT } else { first };
    (first - ROUNDING_MAX..2 * first + ROUNDING_MAX).contains(&number).then(|| (number - ROUNDING_MAX).max(lowest))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn parse(cursor: u64) -> ScanCursor {
        ScanCursor::parse(cursor.to_string().as_bytes()).unwrap()
    }

    #[test]
    fn cursors_are_digits() {
        assert_eq!(parse(0), ScanCursor { slot: 0, epoch: None, position: 0, old: false, rounded: false });
        assert_eq!(parse(u64::MAX).partition(12), NO_PARTITION);
        for text in [&b"18446744073709551616"[..], b"-1", b" 1", b"x", b"", b"1e+14", b"9e+15", b"-6e+14", b"6e14"] {
            assert_eq!(ScanCursor::parse(text), None);
        }
    }

    #[test]
    fn a_rounded_cursor_keeps_its_epoch() {
        for scan_epoch in (0..600).step_by(2) {
            let map = KeyMap { version: 1, scan_epoch, ..KeyMap::initial(12, Default::default()) };
            for partition in [0, 13].map(PartitionId) {
                let cursor = parse(0).under(&map).at(partition, 12, 0);
                let rounded =
                    ScanCursor::parse(format!("{:.13e}", cursor as f64).replace('e', "e+").as_bytes()).unwrap();
                assert!(cursor < 1 << 53 && rounded.partition(12) <= partition && !rounded.may_have_missed(&map));
                assert!(rounded.may_have_missed(&KeyMap { scan_epoch: scan_epoch + 2, ..map.clone() }));
            }
        }
    }

    proptest! {
        #[test]
        fn rounded_cursors_skip_nothing(slot in 0..SLOTS, position in prop_oneof![0u64..1 << 22, 0u64..1 << 49]) {
            let cursor = parse(0).at(PartitionId(slot), SLOTS, position);
            let text = format!("{:.13e}", cursor as f64).replace('e', "e+");
            let rounded = ScanCursor::parse(text.as_bytes()).unwrap();
            let lowest = parse(0).at(PartitionId(rounded.slot as u16), SLOTS, rounded.position);
            let for_lua = parse(0).for_lua().at(PartitionId(slot), SLOTS, position);
            prop_assert!(cursor - for_lua < 100 && (for_lua.is_multiple_of(100) || position >> LEFT_OUT < 100));
            prop_assert!(rounded.rounded && lowest <= cursor && cursor - lowest <= 2 * ROUNDING_MAX);
        }

        #[test]
        fn cursors_round_trip(partitions in 1u16..=4096, id in any::<prop::sample::Index>(), position in 1u64..1 << 49) {
            let id = PartitionId(id.index(partitions.into()) as u16);
            let slot = id.first_slot(partitions);
            let cursor = parse(0).at(PartitionId(slot), SLOTS, position);
            prop_assert!(cursor < 1 << 53);
            let today = parse(cursor);
            prop_assert_eq!(today.partition(partitions), id);
            prop_assert!(!today.old && today.position <= position && position - today.position < 1 << LEFT_OUT);
            // Larder 0.1 reads it as a cursor in the first partition, no further than its position.
            prop_assert_eq!(PartitionId::of_slot((cursor >> 49) as u16, partitions), PartitionId(0));
            prop_assert!(id.0 > 0 || cursor & ((1 << 49) - 1) <= position);
            // A cursor of Larder 0.1 leads to the same place, and is answered in its own form.
            let given = u64::from(slot) << 49 | position;
            let old = parse(given);
            prop_assert_eq!((old.partition(partitions), old.position, old.at(PartitionId(slot), SLOTS, position)), (id, position, given));
        }
    }
}
