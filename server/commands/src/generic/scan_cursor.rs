//! The cursors of SCAN. A cursor holds the partition to continue in and the position there. The partition is given by
//! its first slot, so that cursors stay valid when the number of partitions has grown.
//!
//! ```text
//! bits    63 ... 49         48 ... 35      34 ... 0
//!         1                 first slot     upper bits of the position
//!         first slot        all 49 bits of the position                      the form of Larder 0.1
//! ```
//!
//! The current form is short since clients that keep cursors as doubles (node-redis 4) have 53 bits. The two forms
//! cannot be confused, since no partition begins at slot 1.
//!
//! A cursor of Larder 0.1 is answered with another of that form. Larder 0.1 takes the current form for a cursor in the
//! first partition, at or before the position that it holds. So a scan that meets nodes of both versions, in whatever
//! order, starts over at most once and misses nothing.
//!
//! Lua's `tostring` rounds a number to 14 digits, and a current cursor has up to 16. Such a text,
//! `5.6294995342131e+14`, stands for the lowest cursor that it may have been, so the scan misses nothing.

use larder_base::ids::PartitionId;
use larder_keyspace::Keyspace;
use larder_protocol::SLOTS;

/// Low bits of a position that current cursors leave out. Keys that agree in all other bits, one in tens of billions,
/// are visited together, or twice.
const LEFT_OUT: u32 = 14;
const POSITION_BITS: u32 = Keyspace::SCAN_BITS - LEFT_OUT;
/// Marks the current form; the old form has the first slot in these bits.
const CURRENT_FORM: u64 = 1;
/// The most by which rounding to 14 digits changes a current cursor.
const ROUNDING_MAX: u64 = 50;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScanCursor {
    slot: u64,
    /// Position in the partition to continue from.
    pub position: u64,
    /// Whether it has the form of Larder 0.1.
    old: bool,
    /// Whether it was rounded by Lua, as the next one is likely to be.
    rounded: bool,
}

impl ScanCursor {
    /// Parses a cursor: any decimal number below 2^64, as in Redis, or a current cursor that Lua has rounded.
    pub fn parse(text: &[u8]) -> Option<Self> {
        let digits = std::str::from_utf8(text).ok()?;
        let rounded = !digits.bytes().all(|byte| byte.is_ascii_digit());
        let cursor: u64 = if rounded { before_rounding(digits)? } else { digits.parse().ok()? };
        let low = |bits: u32| cursor & ((1 << bits) - 1);
        Some(if cursor >> Keyspace::SCAN_BITS == CURRENT_FORM {
            Self {
                slot: low(Keyspace::SCAN_BITS) >> POSITION_BITS,
                position: low(POSITION_BITS) << LEFT_OUT,
                old: false,
                rounded,
            }
        } else {
            Self { slot: cursor >> Keyspace::SCAN_BITS, position: low(Keyspace::SCAN_BITS), old: cursor != 0, rounded }
        })
    }

    /// The partition to continue in. For a cursor that no node gave out, this may be the number behind the last
    /// partition.
    pub fn partition(&self, partitions: u16) -> PartitionId {
        match u16::try_from(self.slot) {
            Ok(slot) if slot < SLOTS => PartitionId::of_slot(slot, partitions),
            _ => PartitionId(partitions),
        }
    }

    /// Whether the cursor for `position` is ahead of the one for `from` in the same partition, so that a client makes
    /// progress.
    pub fn makes_progress(&self, from: u64, position: u64) -> bool {
        let margin = if self.rounded { 4 * ROUNDING_MAX } else { 0 };
        self.old || (from >> LEFT_OUT) + margin < position >> LEFT_OUT
    }

    /// Whether a step may end at the beginning of a partition. A rounded cursor would lead back into the one before.
    pub fn may_stop_between_partitions(&self) -> bool {
        !self.rounded
    }

    /// The cursor, in the same form as this one, for a position in the partition that begins at `slot`.
    pub fn at(&self, slot: u16, position: u64) -> u64 {
        if self.old {
            u64::from(slot) << Keyspace::SCAN_BITS | position
        } else {
            CURRENT_FORM << Keyspace::SCAN_BITS | u64::from(slot) << POSITION_BITS | position >> LEFT_OUT
        }
    }
}

/// The lowest current cursor that Lua may have written as `text`.
fn before_rounding(text: &str) -> Option<u64> {
    let (mantissa, exponent) = text.split_once("e+")?;
    let has_form = matches!(exponent, "14" | "15") && mantissa.len() <= 15 && !mantissa.starts_with(['+', '-']);
    let number = text.parse::<f64>().ok().filter(|_| has_form)? as u64;
    let first = CURRENT_FORM << Keyspace::SCAN_BITS;
    (first - ROUNDING_MAX..2 * first + ROUNDING_MAX).contains(&number).then(|| (number - ROUNDING_MAX).max(first))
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
        assert_eq!(parse(0), ScanCursor { slot: 0, position: 0, old: false, rounded: false });
        assert_eq!(parse(u64::MAX).partition(12), PartitionId(12));
        for text in [&b"18446744073709551616"[..], b"-1", b" 1", b"x", b"", b"1e+14", b"9e+15", b"-6e+14", b"6e14"] {
            assert_eq!(ScanCursor::parse(text), None);
        }
    }

    proptest! {
        #[test]
        fn rounded_cursors_skip_nothing(slot in 0..SLOTS, position in prop_oneof![0u64..1 << 22, 0u64..1 << 49]) {
            let cursor = parse(0).at(slot, position);
            let text = format!("{:.13e}", cursor as f64).replace('e', "e+");
            let rounded = ScanCursor::parse(text.as_bytes()).unwrap();
            let lowest = rounded.at(rounded.slot as u16, rounded.position);
            prop_assert!(rounded.rounded && lowest <= cursor && cursor - lowest <= 2 * ROUNDING_MAX);
        }

        #[test]
        fn cursors_round_trip(partitions in 1u16..=4096, id in any::<prop::sample::Index>(), position in 1u64..1 << 49) {
            let id = PartitionId(id.index(partitions.into()) as u16);
            let slot = id.first_slot(partitions);
            let cursor = parse(0).at(slot, position);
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
            prop_assert_eq!((old.partition(partitions), old.position, old.at(slot, position)), (id, position, given));
        }
    }
}
