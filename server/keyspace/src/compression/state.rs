//! What one database of one region knows about compression.

use super::codec::{CompressedValue, Dictionary, Encoder, slot_offset};
use larder_base::clock::Tick;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// A dictionary, and this region's part of its counters.
struct Slot {
    dictionary: Arc<Dictionary>,
    values: usize,
    saved_bytes: usize,
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.dictionary.values.fetch_sub(self.values, Relaxed);
        self.dictionary.saved_bytes.fetch_sub(self.saved_bytes, Relaxed);
    }
}

/// Plain values by the hashes of their keys, oldest first. They may have changed or gone since they were added.
#[derive(Default)]
pub(super) struct Queue {
    entries: VecDeque<(u64, usize)>,
    pub value_bytes: usize,
}

impl Queue {
    pub fn push(&mut self, hash: u64, bytes: usize) {
        self.entries.push_back((hash, bytes));
        self.value_bytes += bytes;
    }

    pub fn pop(&mut self) -> Option<u64> {
        let (hash, bytes) = self.entries.pop_front()?;
        self.value_bytes -= bytes;
        if self.entries.len() <= self.entries.capacity() / 4 {
            self.entries.shrink_to(self.entries.len() * 2);
        }
        Some(hash)
    }

    pub fn hashes(&self) -> impl DoubleEndedIterator<Item = u64> + ExactSizeIterator {
        self.entries.iter().map(|(hash, _)| *hash)
    }

    fn bytes(&self) -> usize {
        self.entries.capacity() * size_of::<(u64, usize)>()
    }
}

/// The bytes of values that were offered for compression, and the bytes that they take now.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Intake {
    pub plain: usize,
    pub stored: usize,
}

impl Intake {
    pub fn add(&mut self, plain: usize, stored: usize) {
        (self.plain, self.stored) = (self.plain + plain, self.stored + stored);
    }

    pub fn ratio(self) -> f64 {
        self.plain as f64 / self.stored.max(1) as f64
    }
}

#[derive(Default)]
pub(crate) struct CompressionState {
    slots: Vec<Option<Slot>>,
    pub(super) encoder: Option<Arc<Encoder>>,
    /// Whether new values are compressed.
    pub(super) is_active: bool,
    /// Whether memory is so ample that values which become plain may stay so.
    pub(super) is_ample: bool,
    /// Values that were written lately, and values that were decompressed for edits or frequent reads.
    pub(super) fresh: Queue,
    pub(super) hot: Queue,
    /// The memory of the items at the last pass, which bounds both queues.
    pub(super) item_bytes: usize,
    /// The bytes that reads may decompress in place until the next pass.
    pub(super) credit_bytes: usize,
    /// When the hot queue was last checked for cold values.
    pub(super) hot_checked: Tick,
    /// The hash at which the sweep over all items continues, and whether another must follow.
    pub(super) sweep: Option<u64>,
    pub(super) needs_sweep: bool,
    pub(super) bytes_since_sweep: usize,
    /// Consecutive values that did not compress or were not tried.
    pub(super) failures: u64,
    pub(super) intake: Intake,
    /// The plain form of the value that was read last.
    pub(super) buffer: Vec<u8>,
}

impl CompressionState {
    pub fn bytes(&self) -> usize {
        size_of::<Self>() + self.fresh.bytes() + self.hot.bytes() + self.buffer.capacity()
    }

    pub fn values(&self) -> usize {
        self.slots.iter().flatten().map(|slot| slot.values).sum()
    }

    pub fn saved_bytes(&self) -> usize {
        self.slots.iter().flatten().map(|slot| slot.saved_bytes).sum()
    }

    pub fn value<'a>(&'a self, stored: &'a [u8], is_hash: bool) -> CompressedValue<'a> {
        let slot = self.slots[usize::from(stored[slot_offset(is_hash)])].as_ref();
        CompressedValue { dictionary: &slot.expect("a value keeps its dictionary").dictionary, stored, is_hash }
    }

    /// Keeps the dictionary from values that are stored under this database's number from now on.
    pub fn close(&self) {
        self.encoder.iter().for_each(|encoder| encoder.dictionary.is_closed.store(true, Relaxed));
    }

    /// Counts a new value of a dictionary, and returns the slot for it. `None` if all slots are taken.
    pub(super) fn acquire(&mut self, dictionary: &Arc<Dictionary>, saved_bytes: usize) -> Option<u8> {
        let is_same = |slot: &Option<Slot>| slot.as_ref().is_some_and(|slot| Arc::ptr_eq(&slot.dictionary, dictionary));
        let known = self.slots.iter().position(is_same).or_else(|| self.slots.iter().position(Option::is_none));
        let number = u8::try_from(known.unwrap_or(self.slots.len())).ok()?;
        self.slots.extend(known.is_none().then_some(None));
        let empty = || Slot { dictionary: Arc::clone(dictionary), values: 0, saved_bytes: 0 };
        let slot = self.slots[usize::from(number)].get_or_insert_with(empty);
        (slot.values, slot.saved_bytes) = (slot.values + 1, slot.saved_bytes + saved_bytes);
        dictionary.values.fetch_add(1, Relaxed);
        dictionary.saved_bytes.fetch_add(saved_bytes, Relaxed);
        Some(number)
    }

    /// Undoes [`CompressionState::acquire`].
    pub(super) fn release(&mut self, number: u8, saved_bytes: usize) {
        self.slots[usize::from(number)].take_if(|slot| {
            (slot.values, slot.saved_bytes) = (slot.values - 1, slot.saved_bytes - saved_bytes);
            slot.dictionary.values.fetch_sub(1, Relaxed);
            slot.dictionary.saved_bytes.fetch_sub(saved_bytes, Relaxed);
            slot.values == 0
        });
    }

    /// Whether fresh values take more than this many 64ths of the memory. The latest one may have any size.
    #[inline]
    pub(super) fn has_backlog(&self, parts: usize) -> bool {
        self.fresh.value_bytes > parts * (self.item_bytes / 64) && self.fresh.entries.len() > 1
    }

    /// Admits a value to the hot queue, if there is room for it.
    pub(super) fn admit_hot(&mut self, hash: u64, bytes: usize) -> bool {
        let is_admitted = self.credit_bytes > 0 && !self.is_hot_queue_full();
        if is_admitted {
            self.credit_bytes = self.credit_bytes.saturating_sub(bytes);
            if !self.is_ample {
                self.hot.push(hash, bytes);
            }
        }
        is_admitted
    }

    pub(super) fn is_hot_queue_full(&self) -> bool {
        self.hot.value_bytes > self.item_bytes / 16
    }
}
