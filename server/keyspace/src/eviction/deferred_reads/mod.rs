//! Deferred reads: a busy follower keeps the reads of young items to itself, since the LRU order matters only at the
//! end that is evicted (decision 0042).
//!
//! ```text
//! oldest item   cold_before   sweep is urgent        young_since                     now
//!      |-------------|---------------|--------------------|---------------------------|   previous access of an item
//!       read at the            the read is logged              the read is deferred
//!         leader
//! ```
//! The item's access time is the only record of a deferred read. A *sweep* visits all items, and reports those used
//! since the first such read. It goes in the order of hashes, so items may move between its slices, and its state is
//! kept with the items, so it follows them to another database or keyspace.

#[cfg(test)]
mod tests;

use super::access_log::{Access, AccessKind, SECOND};
use crate::storage::items::Items;
use crate::store::Region;
use crate::{EvictionGroup, EvictionOrder, Keyspace};
use larder_base::clock::Tick;

/// With fewer hits a second, all are reported at once.
pub(super) const BUSY_HITS_PER_SECOND: u64 = 1000;
/// A sweep begins at most this long after a deferred read.
const SWEEP_PERIOD: Tick = 60 * SECOND;
/// The items that a sweep visits under one hold of the lock.
const SLICE_ITEMS: usize = 1024;
/// The slices in one report of an urgent sweep.
const URGENT_SLICES: usize = 16;
/// The number of reports over which any other sweep is spread, at most.
const SWEEP_REPORTS: usize = 512;

/// A leader's answer to a report.
#[derive(Debug, Clone, Copy)]
pub struct LeaderView {
    pub now: Tick,
    /// Items last accessed before this tick are next to be evicted; 0 while memory is far from full.
    pub cold_before: Tick,
    /// See [`Keyspace::tap_threshold`]. `None` if the leader needs all reads.
    pub tap_threshold: Option<u32>,
}

/// A follower's decisions on which reads it logs, and how fast it sweeps.
#[derive(Default)]
pub(crate) struct Deferral {
    /// See [`LeaderView::tap_threshold`].
    pub(super) tap_threshold: Option<u32>,
    /// A read is deferred if the item's previous access was at or after this tick.
    pub(super) young_since: Option<Tick>,
    /// The hits since `window_start`.
    pub(super) hits: u64,
    window_start: Tick,
    /// Whether sweeps were cheaper than logging in the last window.
    is_worthwhile: bool,
    is_urgent: bool,
}

impl Deferral {
    /// Decides once a second whether deferring saves work. A sweep visits all items and may report all, so it has to
    /// replace many reads. If all keys of a full cache are read equally often, it would not.
    fn weigh(&mut self, LeaderView { now, cold_before, .. }: LeaderView, items: u64) {
        let elapsed = now.abs_diff(self.window_start);
        if elapsed < SECOND {
            return;
        }
        let hits_per_second = std::mem::take(&mut self.hits).saturating_mul(SECOND) / elapsed;
        let hits_in = |period: Tick| hits_per_second.saturating_mul(period) / SECOND;
        // The time that the horizon takes from where a read is deferred to where its sweep is urgent.
        let urgent_period = now.saturating_sub(cold_before) / 8 * 3;
        self.window_start = now;
        self.is_worthwhile = hits_per_second >= BUSY_HITS_PER_SECOND
            && hits_in(SWEEP_PERIOD) >= items / 2
            && (cold_before == 0 || hits_in(urgent_period) >= items * 2);
    }
}

/// The deferred reads of one database.
#[derive(Default)]
pub(crate) struct DeferredReads {
    /// Those since the last sweep began.
    waiting: Option<Span>,
    sweep: Option<Sweep>,
}

/// Bounds of a set of deferred reads.
#[derive(Clone, Copy)]
struct Span {
    /// No read was earlier.
    since: Tick,
    /// The leader has, or is being sent, at least this access time for each of the items.
    reported: Tick,
}

struct Sweep {
    reads: Span,
    /// The hash up to which the leader has confirmed the reports.
    confirmed: u64,
    /// The hash at which the next slice begins; `None` after the last one.
    next: Option<u64>,
}

impl DeferredReads {
    /// Must be called before a read at `tick` that is deferred if the item was last used at `young_since` or later.
    #[inline]
    pub(super) fn expect(&mut self, tick: Tick, young_since: Tick) {
        let span = self.waiting.get_or_insert(Span { since: tick, reported: young_since });
        span.reported = span.reported.min(young_since);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.spans().next().is_none()
    }

    fn spans(&self) -> impl Iterator<Item = Span> {
        self.waiting.into_iter().chain(self.sweep.as_ref().map(|sweep| sweep.reads))
    }

    /// Confirms the slices since the last call, or goes back to repeat them.
    fn settle(&mut self, is_delivered: bool) {
        let Some(sweep) = &mut self.sweep else { return };
        match sweep.next {
            _ if !is_delivered => sweep.next = Some(sweep.confirmed),
            Some(next) => sweep.confirmed = next,
            None => self.sweep = None,
        }
    }

    fn begin_sweep(&mut self) {
        self.sweep = self.waiting.take().map(|reads| Sweep { reads, confirmed: 0, next: Some(0) });
    }
}

/// A follower's control of deferred reads, in all databases of a keyspace.
pub struct Sweeper<'a>(pub(super) &'a mut Keyspace);

impl Sweeper<'_> {
    /// Whether there may be reads that only a sweep will report.
    pub fn has_deferred_reads(&self) -> bool {
        self.deferred_reads().any(|reads| !reads.is_empty())
    }

    /// Follower: takes the answer to a report, or `None` if it may be lost. Decides which reads are deferred from now
    /// on, and begins a sweep if one is due.
    pub fn settle_report(&mut self, answer: Option<LeaderView>) {
        if self.has_deferred_reads() {
            self.each_deferred_reads(|reads| reads.settle(answer.is_some()));
        }
        let young_since = answer.and_then(|view| self.young_since(view));
        let spans = || self.deferred_reads().flat_map(DeferredReads::spans);
        let is_urgent = answer.is_some_and(|LeaderView { now, cold_before, .. }| {
            let near = cold_before + now.saturating_sub(cold_before) / 8;
            cold_before > 0 && spans().any(|span| young_since.is_none() || span.reported <= near)
        });
        let is_overdue = |span: Span| answer.is_some_and(|view| view.now.abs_diff(span.since) >= SWEEP_PERIOD);
        let is_due = spans().any(|span| is_urgent || young_since.is_none() || is_overdue(span));
        if is_due && !self.is_sweeping() {
            self.each_deferred_reads(DeferredReads::begin_sweep);
        }
        let deferral = &mut self.0.access_log.deferral;
        deferral.tap_threshold = answer.and_then(|view| view.tap_threshold);
        (deferral.young_since, deferral.is_urgent) = (young_since, is_urgent);
    }

    /// The middle of the LRU order by age, if reads are to be deferred.
    fn young_since(&mut self, view: LeaderView) -> Option<Tick> {
        let (policy, items) = (self.0.policies().common, self.0.total_len() as u64);
        self.0.access_log.deferral.weigh(view, items);
        let is_lru = policy.order() == Some(EvictionOrder::Recency) && !policy.ignores_reads();
        if !is_lru || view.tap_threshold.is_none() || !self.0.access_log.deferral.is_worthwhile {
            return None;
        }
        let mut oldest = view.cold_before;
        if oldest == 0 {
            self.0.victims_of(EvictionGroup::Under(policy), &mut |victim| {
                oldest = victim.last_access;
                false
            });
        }
        Some(oldest.midpoint(view.now))
    }

    /// How often [`Sweeper::sweep`] is to be called for the next report.
    pub fn slices(&self) -> usize {
        if !self.is_sweeping() {
            0
        } else if self.0.access_log.deferral.is_urgent {
            URGENT_SLICES
        } else {
            self.0.total_len().div_ceil(SLICE_ITEMS * SWEEP_REPORTS).clamp(1, URGENT_SLICES)
        }
    }

    /// Appends the accesses of the sweep's next slice. [`Sweeper::settle_report`] must follow their report.
    pub fn sweep(&mut self, accesses: &mut Vec<Access>) {
        let mut items_left = SLICE_ITEMS;
        for (place, region) in (0..).zip(self.0.all_mut()) {
            region.each_active_database(|region| sweep_database(region, place, &mut items_left, accesses));
        }
    }

    fn is_sweeping(&self) -> bool {
        self.deferred_reads().any(|reads| reads.sweep.is_some())
    }

    fn deferred_reads(&self) -> impl Iterator<Item = &DeferredReads> {
        self.0.all().flat_map(Region::active_items).filter_map(|(_, items)| items.recency.deferred_reads.as_deref())
    }

    fn each_deferred_reads(&mut self, mut visit: impl FnMut(&mut DeferredReads)) {
        for region in self.0.all_mut() {
            region.each_active_database(|region| {
                region.items.recency.deferred_reads.iter_mut().for_each(|reads| visit(reads))
            });
        }
    }
}

/// Continues the sweep of the selected database, in the region with the number `place`.
fn sweep_database(region: &mut Region, place: u16, items_left: &mut usize, accesses: &mut Vec<Access>) {
    let Items { table, heap, recency, .. } = &mut region.items;
    let Some(sweep) = recency.deferred_reads.as_mut().and_then(|reads| reads.sweep.as_mut()) else { return };
    let mut range = Vec::new();
    while let Some(from) = sweep.next.filter(|_| *items_left > 0) {
        sweep.next = table.collect(from, &*heap, &mut range);
        *items_left = items_left.saturating_sub(range.len().max(1));
        let (database, kind) = (region.database, AccessKind::Deferred);
        let all = range.drain(..).map(|(hash, at)| Access {
            hash,
            tick: heap.last_access(at),
            database,
            region: place,
            kind,
        });
        accesses.extend(all.filter(|access| access.tick >= sweep.reads.since));
    }
}
