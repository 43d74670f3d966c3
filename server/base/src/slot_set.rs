//! Sets of slots.

use larder_protocol::{SLOTS, Slot, slot_of};
use std::ops::Range;

const BYTES: usize = SLOTS as usize / 8;

/// A bit for each slot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlotSet(Box<[u8; BYTES]>);

impl SlotSet {
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        Some(Self(Box::new(bytes.try_into().ok()?)))
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.0[..]
    }

    #[inline]
    pub fn contains(&self, slot: Slot) -> bool {
        self.0[usize::from(slot / 8)] >> (slot % 8) & 1 == 1
    }

    #[inline]
    pub fn has_key(&self, key: &[u8]) -> bool {
        self.contains(slot_of(key))
    }
}

impl FromIterator<Range<Slot>> for SlotSet {
    fn from_iter<I: IntoIterator<Item = Range<Slot>>>(ranges: I) -> Self {
        let mut bits = Box::new([0; BYTES]);
        ranges.into_iter().flatten().for_each(|slot| bits[usize::from(slot / 8)] |= 1 << (slot % 8));
        Self(bits)
    }
}
