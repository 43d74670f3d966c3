//! Moves values between their plain and compressed forms, on behalf of reads and writes.

use super::codec::{Dictionary, VALUE_BYTES, slot_offset};
use super::state::CompressionState;
use crate::ValueRef;
use crate::collections::{self, form};
use crate::storage::arena::Ref;
use crate::storage::chunk::ChunkShape;
use crate::storage::items::{Content, Items};
use crate::storage::table::Found;
use larder_base::clock::{TICKS_PER_MS, Tick};
use smallvec::SmallVec;
use std::sync::Arc;

/// A value is hot if it is used again within this time.
pub(super) const HOT_TICKS: Tick = 1000 * TICKS_PER_MS;
/// One in this many hot reads decompresses the value in place, so that a value which is read twice rarely is.
const PROMOTION_ODDS: u64 = 8;
/// After this many values in a row did not compress, only one in this many is tried.
const FAILURES_MAX: u64 = 256;

impl Items {
    pub(super) fn compression(&mut self) -> &mut CompressionState {
        self.heap.compression.get_or_insert_default()
    }

    /// The bytes of a plain value that may be compressed, and whether it is a hash.
    pub(super) fn candidate(&self, at: Ref) -> Option<(&[u8], bool)> {
        let (chunk, parts) = self.heap.parts(at);
        let bytes = self.heap.value_bytes(chunk, parts).ok().filter(|bytes| VALUE_BYTES.contains(&bytes.len()))?;
        let is_candidate = !parts.is_compressed() && (!parts.is_collection() || form::of(bytes) == form::HASH);
        is_candidate.then_some((bytes, parts.is_collection()))
    }

    /// Stores the compressed form of a candidate that has `plain_bytes`.
    pub(super) fn store_compressed(
        &mut self,
        found: Found,
        dictionary: &Arc<Dictionary>,
        stored: &mut [u8],
        plain_bytes: usize,
    ) {
        if let Some(slot) = self.compression().acquire(dictionary, plain_bytes - stored.len()) {
            stored[slot_offset(self.heap.parts(found.at).1.is_collection())] = slot;
            self.change_form(found, stored, true);
        }
    }

    fn change_form(&mut self, Found { place, at }: Found, bytes: &[u8], is_compressed: bool) -> Ref {
        let key = SmallVec::<u8, 128>::from(self.heap.key(at));
        let (deadline, is_hash) = (self.heap.deadline(at), self.heap.parts(at).1.is_collection());
        let annotation = self.heap.annotation(at).0.len();
        let shape = ChunkShape::annotated(key.len(), bytes.len(), self.heap.window.bytes_of(deadline), annotation);
        let content = if is_hash { Content::Compact(bytes) } else { Content::Value(bytes) };
        let (shape, is_fetched) =
            (shape.collection(is_hash).compressed(is_compressed), self.heap.parts(at).1.is_fetched());
        let at = self.write_to_new_chunk(Found { place, at }, &key, &shape, content, deadline);
        self.heap.set_fetched(at, is_fetched);
        at
    }

    /// Must be called before a value is discarded. Returns whether it is compressed.
    #[inline]
    pub(crate) fn release_dictionary(&mut self, at: Ref) -> bool {
        let Some(value) = self.heap.compressed(at) else { return false };
        let (slot, saved_bytes) = (value.stored[slot_offset(value.is_hash)], value.plain_bytes() - value.stored.len());
        self.compression().release(slot, saved_bytes);
        true
    }

    /// Decompresses a value in place, if it is compressed. Returns where the item is afterwards.
    pub(super) fn inflate(&mut self, Found { place, at }: Found) -> Ref {
        let (Some(value), mut plain) = (self.heap.compressed(at), Vec::new()) else { return at };
        value.decompress(&mut plain);
        self.release_dictionary(at);
        self.change_form(Found { place, at }, &plain, false)
    }

    /// [`Items::inflate`] before an edit. The value will be compressed again.
    #[inline]
    pub(crate) fn make_editable(&mut self, Found { place, at }: Found) -> Ref {
        if self.heap.compressed(at).is_none() {
            return at;
        }
        let at = self.inflate(Found { place, at });
        let (hash, bytes) = (self.heap.hash_at(at), self.heap.item_bytes(at));
        let state = self.compression();
        if !state.admit_hot(hash, bytes) {
            state.fresh.push(hash, bytes);
        }
        at
    }

    /// Prepares a write. Returns where the item is now, and whether to [enqueue](Items::enqueue) it afterwards.
    pub(crate) fn before_write(
        &mut self,
        Found { place, at }: Found,
        content: &Content<'_>,
        touch: Option<Tick>,
    ) -> (Ref, bool) {
        match content {
            Content::Kept => return (at, false),
            Content::Resized(_) if self.heap.compressed(at).is_some() => {
                return (self.make_editable(Found { place, at }), false);
            }
            _ => {}
        }
        // A plain value that was used a moment ago is in a queue already.
        let is_new = self.release_dictionary(at)
            || self.candidate(at).is_none()
            || touch.is_some_and(|tick| tick > self.heap.last_access(at) + HOT_TICKS);
        (at, is_new && self.compresses())
    }

    /// Whether new values must be enqueued.
    #[inline]
    pub(crate) fn compresses(&self) -> bool {
        self.heap.compression.as_ref().is_some_and(|state| state.is_active)
    }

    /// Adds a value that was written to the fresh queue.
    pub(crate) fn enqueue(&mut self, at: Ref) {
        let Some(bytes) = self.candidate(at).map(|(value, _)| value.len()) else { return };
        let state = self.compression();
        if state.failures >= FAILURES_MAX {
            state.failures += 1;
            if !state.failures.is_multiple_of(FAILURES_MAX) {
                return state.intake.add(bytes, bytes);
            }
        }
        let hash = self.heap.hash_at(at);
        self.compression().fresh.push(hash, bytes);
    }

    /// Compresses fresh values if the background has fallen behind. Items move, so a write calls it before its lookup.
    #[inline]
    pub(crate) fn relieve_backlog(&mut self) {
        if self.heap.compression.as_ref().is_some_and(|state| state.has_backlog(2)) {
            self.compress_oldest_fresh();
        }
    }

    /// Reads a compressed value that had been idle for this long; `None` if the read does not count as a use.
    #[inline(never)]
    pub(crate) fn read_compressed(
        &mut self,
        hash: u64,
        Found { place, at }: Found,
        idle: Option<Tick>,
    ) -> ValueRef<'_> {
        let mut plain = std::mem::take(&mut self.compression().buffer);
        let value = self.heap.compressed(at).expect("the caller has checked it");
        let is_hash = value.is_hash;
        value.decompress(&mut plain);
        let is_hot = idle.is_some_and(|idle| idle < HOT_TICKS) && self.next_random().is_multiple_of(PROMOTION_ODDS);
        if is_hot && self.compression().admit_hot(hash, plain.len()) {
            self.release_dictionary(at);
            self.change_form(Found { place, at }, &plain, false);
        }
        let state = self.compression();
        state.buffer = plain;
        collections::string_or_compact(&state.buffer, is_hash)
    }
}
