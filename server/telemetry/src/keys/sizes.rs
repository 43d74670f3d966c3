//! The size scan of a partition: its big keys, big slots, and memory usage by prefix.

use super::KeyName;
use super::by_prefix::{ByPrefix, Summable, prefix_of};
use super::report::{BigKey, BigSlot, SLOTS_KNOWN};
use larder_protocol::slot_of;
use std::collections::HashMap;
use std::ops::AddAssign;

/// The number of big keys tracked per partition.
const BIG_KEYS: usize = 64;

/// Keys and the memory that they take.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Size {
    pub keys: u64,
    pub bytes: u64,
    pub saved_bytes: u64,
}

impl AddAssign for Size {
    fn add_assign(&mut self, other: Self) {
        self.keys += other.keys;
        self.bytes += other.bytes;
        self.saved_bytes += other.saved_bytes;
    }
}

impl Summable for Size {
    fn weight(&self) -> u64 {
        self.bytes
    }
}

/// An item visited by the scan.
#[derive(Debug, Clone, Copy)]
pub struct ScannedItem<'a> {
    pub database: u16,
    pub key: &'a [u8],
    /// The type of its value, as TYPE reports it.
    pub kind: &'static str,
    /// The number of elements, or of bytes for a string.
    pub elements: u64,
    /// Its memory usage without compression, and what compression saves.
    pub bytes: u64,
    pub saved_bytes: u64,
}

/// The result of a size scan.
#[derive(Debug, Clone)]
pub struct SizeScan {
    /// The delimiter that ends a prefix.
    end: Vec<u8>,
    pub(super) by_prefix: ByPrefix<Size>,
    pub(super) big: Vec<BigKey>,
    /// The size that a key must exceed to enter `big`.
    least: u64,
    /// The sizes of all slots during the scan. Afterwards, `slots` has the biggest.
    by_slot: HashMap<u16, Size>,
    pub(super) slots: Vec<BigSlot>,
}

impl SizeScan {
    pub(super) fn new(end: Vec<u8>) -> Self {
        Self {
            end,
            by_prefix: ByPrefix::default(),
            big: Vec::new(),
            least: 0,
            by_slot: HashMap::new(),
            slots: Vec::new(),
        }
    }

    /// Adds an item.
    pub fn add(&mut self, item: &ScannedItem<'_>) {
        let size = Size { keys: 1, bytes: item.bytes, saved_bytes: item.saved_bytes };
        self.by_prefix.add(prefix_of(item.key, &self.end), size);
        *self.by_slot.entry(slot_of(item.key)).or_default() += size;
        if item.bytes > self.least {
            let name = KeyName::new(item.database, item.key);
            self.big.push(BigKey { name, kind: item.kind.into(), elements: item.elements, bytes: item.bytes });
            if self.big.len() == 2 * BIG_KEYS {
                self.keep_biggest();
            }
        }
    }

    /// Finishes the scan. Must be called after all items were added.
    pub(super) fn finish(&mut self) {
        self.keep_biggest();
        let slots = std::mem::take(&mut self.by_slot).into_iter();
        let mut slots: Vec<BigSlot> =
            slots.map(|(slot, Size { keys, bytes, .. })| BigSlot { slot, keys, bytes }).collect();
        if slots.len() > SLOTS_KNOWN {
            slots.select_nth_unstable_by_key(SLOTS_KNOWN, BigSlot::rank);
        }
        self.slots = slots[..slots.len().min(SLOTS_KNOWN)].to_vec();
    }

    fn keep_biggest(&mut self) {
        self.big.sort_by_key(|key| std::cmp::Reverse(key.bytes));
        self.big.truncate(BIG_KEYS);
        self.least = if self.big.len() == BIG_KEYS { self.big[BIG_KEYS - 1].bytes } else { 0 };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_big_ones_are_found_in_any_order() {
        let mut sizes = SizeScan::new(b":".to_vec());
        for number in 0..10_000u64 {
            let bytes = number * 7919 % 10_007;
            let key = format!("{}:{bytes}", ["a", "b"][number as usize % 2]);
            sizes.add(&ScannedItem {
                saved_bytes: 0,
                database: 0,
                key: key.as_bytes(),
                kind: "string",
                elements: 1,
                bytes,
            });
        }
        sizes.finish();
        let all: Vec<u64> = (0..10_000u64).map(|number| number * 7919 % 10_007).collect();
        let mut sorted = all.clone();
        sorted.sort_unstable();
        sorted.reverse();
        assert_eq!(sizes.big.iter().map(|key| key.bytes).collect::<Vec<_>>(), sorted[..BIG_KEYS]);
        let [a, b] = [&b"a"[..], b"b"].map(|prefix| sizes.by_prefix.named[prefix]);
        assert_eq!((a.keys, b.keys, a.bytes + b.bytes), (5000, 5000, all.iter().sum()));
    }

    #[test]
    fn keys_with_one_tag_make_their_slot_big() {
        let mut sizes = SizeScan::new(Vec::new());
        for number in 0..3000 {
            let key = if number % 3 == 0 { format!("{{cart}}{number}") } else { number.to_string() };
            sizes.add(&ScannedItem {
                saved_bytes: 0,
                database: number % 2,
                key: key.as_bytes(),
                kind: "string",
                elements: 1,
                bytes: 10,
            });
        }
        sizes.finish();
        sizes.slots.sort_by_key(BigSlot::rank);
        let others =
            (0..3000).filter(|number| number % 3 > 0 && slot_of(number.to_string().as_bytes()) == slot_of(b"cart"));
        let keys = 1000 + others.count() as u64;
        assert_eq!(
            (sizes.slots[0], sizes.slots.len()),
            (BigSlot { slot: slot_of(b"cart"), keys, bytes: 10 * keys }, SLOTS_KNOWN)
        );
    }
}
