//! An index of pending entries by last delivery time, for consumers that claim idle entries.

use super::id::StreamId;
use std::collections::BTreeSet;

/// Bytes per element of the set, including unused space in its nodes.
const ELEMENT_BYTES: usize = 36;

/// The pending entries of a group, ordered by last delivery. Built lazily on first use.
#[derive(Default)]
pub(super) struct Ages(Option<BTreeSet<(i64, StreamId)>>);

impl Ages {
    /// Returns the index, building it from `all` if necessary.
    pub fn order(&mut self, all: impl Iterator<Item = (i64, StreamId)>) -> &BTreeSet<(i64, StreamId)> {
        self.0.get_or_insert_with(|| all.collect())
    }

    /// The index, if it has been built.
    pub fn known(&self) -> Option<&BTreeSet<(i64, StreamId)>> {
        self.0.as_ref()
    }

    /// Updates an entry's delivery time from `before_ms` to `now_ms`. `None` means that the entry is not pending.
    pub fn note(&mut self, id: StreamId, before_ms: Option<i64>, now_ms: Option<i64>) {
        if let Some(order) = self.0.as_mut().filter(|_| before_ms != now_ms) {
            before_ms.map(|before_ms| order.remove(&(before_ms, id)));
            order.extend(now_ms.map(|now_ms| (now_ms, id)));
        }
    }

    /// Drops the index, after a bulk change.
    pub fn forget(&mut self) {
        self.0 = None;
    }

    pub fn bytes(&self) -> usize {
        self.0.as_ref().map_or(0, |order| order.len() * ELEMENT_BYTES)
    }
}
