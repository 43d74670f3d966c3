//! The memory of one replica, in counters that are read without the partition's lock.

use crate::partition::{PartitionState, Role};
use larder_base::ids::NodeNo;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

/// For how many entries the size of the data is remembered.
const HISTORY: usize = 64;
/// The bound of a replica's data is a multiple of this, so that the node's total changes rarely.
const BOUND_STEP: usize = 16 * 1024;
/// In place of a log index: the replica has no items.
pub(super) const NO_ITEMS: u64 = 0;
/// In place of a log index: the items are not those of any entry, as in a merge or before a resync.
const UNSETTLED: u64 = u64::MAX;

#[derive(Default)]
pub(crate) struct Footprint {
    data_bytes: AtomicUsize,
    /// At least `data_bytes`, and at most two steps more.
    data_bound: AtomicUsize,
    /// That and `log_bytes_max`, as counted in [`PartitionTable::bytes_bound`](crate::partition::PartitionTable).
    bound: Mutex<Option<Charge>>,
    pre_image_bytes: AtomicUsize,
    /// The items that a step of a migration has prepared to import, or is about to remove, and the former alone.
    migrating_bytes: AtomicUsize,
    arriving_bytes: AtomicUsize,
    /// The last entry that the data contains.
    index: AtomicU64,
    /// The map epoch of the data, and the last entry before it changed. A merge or split precedes its entry.
    map_epoch: AtomicU64,
    reshaped_after: AtomicU64,
    /// For how long a merge or split entry has waited for a sibling partition; 0 if none waits.
    sibling_wait_ms: AtomicU64,
    /// The group's log updates this counter.
    pub log_bytes: Arc<AtomicUsize>,
    /// The size at which the log is compacted, unless another replica needs it.
    log_bytes_max: AtomicUsize,
    /// The bytes of the log beyond that which are retained for replicas that are catching up, and for absent ones.
    pub catch_up_bytes: AtomicUsize,
    pub absent_bytes: AtomicUsize,
    /// The items of a snapshot that is arriving.
    pub incoming_bytes: Arc<AtomicUsize>,
    /// What a [`Reservation`](super::reservation::Reservation) keeps free until this replica has items.
    reservation: Mutex<Option<Charge>>,
    /// The nodes of the other replicas, while this one leads.
    pub followers: Mutex<Vec<NodeNo>>,
    /// Recent indexes, each with the size of the data just before the next entry.
    history: Mutex<Vec<(u64, usize)>>,
}

/// The wait of a merge or split entry for a sibling partition, which may last as long as that one's snapshot. The
/// replica's log may be complete meanwhile, but as a leader it could serve nothing.
pub(crate) struct SiblingWait<'a>(pub &'a Footprint);

impl SiblingWait<'_> {
    pub fn extend(&self, time: Duration) {
        self.0.sibling_wait_ms.fetch_add(time.as_millis() as u64, Relaxed);
    }
}

impl Drop for SiblingWait<'_> {
    fn drop(&mut self) {
        self.0.sibling_wait_ms.store(0, Relaxed);
    }
}

impl Footprint {
    /// Measures the items. The caller holds the partition's lock.
    #[inline]
    pub fn publish(&self, state: &mut PartitionState) {
        if state.role != Role::Solo {
            let is_unsettled = state.keyspace.extent().is_in_transit()
                || state.has_uncommitted() && (state.has_lost_track() || state.panic_mark().is_some());
            let applied = state.applied.filter(|_| !state.has_discarded_items());
            let map_epoch = u64::from(state.keyspace.map_epoch().0);
            if self.map_epoch.load(Relaxed) != map_epoch {
                self.map_epoch.store(map_epoch, Relaxed);
                self.reshaped_after.store(self.index.load(Relaxed), Relaxed);
            }
            let is_settled = |index| !is_unsettled && index != self.reshaped_after.load(Relaxed);
            self.advance(applied.map_or(NO_ITEMS, |id| if is_settled(id.index) { id.index } else { UNSETTLED }));
        }
        let keyspace = &mut state.keyspace;
        let pre_image_bytes = if keyspace.has_open_snapshot() { keyspace.snapshot_reader_bytes() } else { 0 };
        self.pre_image_bytes.store(pre_image_bytes, Relaxed);
        let bytes = keyspace.measure() - pre_image_bytes;
        // Departing items were measured at another replica, which may not have compressed them.
        let migrating_bytes = keyspace.transactions().migrating_bytes().min(bytes);
        let step = keyspace.transactions().range_holder().and_then(|id| keyspace.transactions().lock_of(id));
        self.migrating_bytes.store(migrating_bytes, Relaxed);
        self.arriving_bytes.store(step.map_or(0, |lock| lock.prepared_bytes()), Relaxed);
        self.set_data_bytes(bytes - migrating_bytes);
    }

    #[inline]
    fn set_data_bytes(&self, bytes: usize) {
        let charged_max = bytes + self.migrating_bytes();
        if self.data_bound.load(Relaxed).wrapping_sub(charged_max) > 2 * BOUND_STEP {
            self.data_bound.store(charged_max.next_multiple_of(BOUND_STEP), Relaxed);
            self.update_bound();
        }
        self.data_bytes.store(bytes, Relaxed);
    }

    pub fn set_log_bytes_max(&self, bytes: usize) {
        if self.log_bytes_max.swap(bytes, Relaxed) != bytes {
            self.update_bound();
        }
    }

    /// From now on, `total` includes an upper bound of what this replica is charged.
    pub fn count_in(&self, total: &Arc<AtomicUsize>) {
        *self.bound.lock() = Some(Charge::to(total));
        self.update_bound();
    }

    #[cold]
    fn update_bound(&self) {
        if let Some(charge) = &mut *self.bound.lock() {
            charge.set(self.data_bound.load(Relaxed) + self.log_bytes_max.load(Relaxed));
        }
    }

    #[inline]
    fn advance(&self, index: u64) {
        if self.index.load(Relaxed) == index {
            return;
        }
        if let Some(before) = self.settled_index() {
            let mut history = self.history.lock();
            history.resize(HISTORY, (NO_ITEMS, 0));
            history[before as usize % HISTORY] = (before, self.data_bytes());
        } else if index != NO_ITEMS {
            self.set_reservation(None);
        }
        self.index.store(index, Relaxed);
    }

    #[cold]
    pub(super) fn set_reservation(&self, charge: Option<Charge>) -> Option<Charge> {
        std::mem::replace(&mut self.reservation.lock(), charge)
    }

    pub(super) fn has_reservation(&self) -> bool {
        self.reservation.lock().is_some()
    }

    #[cfg(test)]
    pub(super) fn set(&self, index: u64, data_bytes: usize) {
        self.advance(index);
        self.set_data_bytes(data_bytes);
    }

    #[inline]
    pub fn data_bytes(&self) -> usize {
        self.data_bytes.load(Relaxed)
    }

    #[inline]
    pub fn pre_image_bytes(&self) -> usize {
        self.pre_image_bytes.load(Relaxed)
    }

    #[inline]
    pub fn migrating_bytes(&self) -> usize {
        self.migrating_bytes.load(Relaxed)
    }

    #[inline]
    pub fn arriving_bytes(&self) -> usize {
        self.arriving_bytes.load(Relaxed)
    }

    /// The bytes of the log up to its compaction threshold, and those beyond.
    #[inline]
    pub fn log_parts(&self) -> (usize, usize) {
        let all = self.log_bytes.load(Relaxed);
        let usual = all.min(self.log_bytes_max.load(Relaxed));
        (usual, all - usual)
    }

    pub fn has_items(&self) -> bool {
        self.index.load(Relaxed) != NO_ITEMS
    }

    /// The last entry that the items contain, if they are comparable with those of other replicas.
    pub fn settled_index(&self) -> Option<u64> {
        Some(self.index.load(Relaxed)).filter(|index| ![NO_ITEMS, UNSETTLED].contains(index))
    }

    /// The index that other nodes are told. A leader hands over to no replica that reports `NO_ITEMS`.
    pub fn reported_index(&self) -> u64 {
        self.settled_index().filter(|_| self.sibling_wait().is_zero()).unwrap_or(NO_ITEMS)
    }

    /// The length of the present [`SiblingWait`], or zero.
    pub fn sibling_wait(&self) -> Duration {
        Duration::from_millis(self.sibling_wait_ms.load(Relaxed))
    }

    /// The size of the data after this entry, if it is a recent one.
    pub(super) fn data_bytes_at(&self, index: u64) -> Option<usize> {
        if self.settled_index() == Some(index) {
            return Some(self.data_bytes());
        }
        self.history.lock().get(index as usize % HISTORY).filter(|(at, _)| *at == index).map(|(_, bytes)| *bytes)
    }
}

/// Bytes that count in a total until this is dropped.
pub(crate) struct Charge {
    total: Arc<AtomicUsize>,
    bytes: usize,
}

impl Charge {
    pub fn to(total: &Arc<AtomicUsize>) -> Self {
        Self { total: Arc::clone(total), bytes: 0 }
    }

    pub fn set(&mut self, bytes: usize) {
        self.total.fetch_add(bytes.wrapping_sub(std::mem::replace(&mut self.bytes, bytes)), Relaxed);
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}
