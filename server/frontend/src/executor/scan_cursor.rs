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

use larder_base::ids::PartitionId;
use larder_keyspace::Keyspace;
use larder_protocol::SLOTS;

/// Low bits of a position that current cursors leave out. Keys that agree in all other bits, one in tens of billions,
/// are visited together, or twice.
const LEFT_OUT: u32 = 14;
const POSITION_BITS: u32 = Keyspace::SCAN_BITS - LEFT_OUT;
/// Marks the current form; the old form has the first slot in these bits.
const CURRENT_FORM: u64 = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ScanCursor {
    slot: u64,
    /// Position in the partition to continue from.
    pub position: u64,
    /// Whether it has the form of Larder 0.1.
    old: bool,
}

impl ScanCursor {
    /// Parses a cursor: any decimal number below 2^64, as in Redis.
    pub fn parse(text: &[u8]) -> Option<Self> {
        let digits = std::str::from_utf8(text).ok()?;
        let cursor: u64 = digits.bytes().all(|byte| byte.is_ascii_digit()).then(|| digits.parse().ok())??;
        let low = |bits: u32| cursor & ((1 << bits) - 1);
        Some(if cursor >> Keyspace::SCAN_BITS == CURRENT_FORM {
            Self {
                slot: low(Keyspace::SCAN_BITS) >> POSITION_BITS,
                position: low(POSITION_BITS) << LEFT_OUT,
                old: false,
            }
        } else {
            Self { slot: cursor >> Keyspace::SCAN_BITS, position: low(Keyspace::SCAN_BITS), old: cursor != 0 }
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
        self.old || from >> LEFT_OUT < position >> LEFT_OUT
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

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn parse(cursor: u64) -> ScanCursor {
        ScanCursor::parse(cursor.to_string().as_bytes()).unwrap()
    }

    #[test]
    fn cursors_are_digits() {
        assert_eq!(parse(0), ScanCursor { slot: 0, position: 0, old: false });
        assert_eq!(parse(u64::MAX).partition(12), PartitionId(12));
        for text in [&b"18446744073709551616"[..], b"-1", b" 1", b"x", b""] {
            assert_eq!(ScanCursor::parse(text), None);
        }
    }

    proptest! {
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
