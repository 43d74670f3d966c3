//! Access tracking: the format of the access record in chunks, and the order of eviction.

use super::candidates::CandidatePages;
use super::deferred_reads::DeferredReads;
use super::frequency;
use super::unreported_reads::UnreportedReads;
use crate::EvictionPolicy;
use crate::storage::arena::{Arena, Mark, Ref};
use crate::storage::chunk::{self, Parts, USE_BITS};
use crate::storage::heap::Heap;
use crate::storage::item_deadlines::ItemDeadlines;
use crate::storage::order::{Order, Rank, Ranked, Walk};
use larder_base::clock::{TICKS_PER_MS, Tick};

/// The access tracking mode, which determines the format of a chunk's [`Use`](chunk::Use).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AccessTracking {
    /// The tick of the last access. Items are also ordered by it.
    Order,
    /// The last access to 10 ms (32 bits), and the LFU counter.
    Counter,
    /// The last access to 10 ms (32 bits), and the number of uses (16 bits).
    Hits,
    /// The last access to 26 µs (40 bits), and the number of uses (8 bits).
    Density,
    /// The tick of the last access, without an order.
    Nothing,
}

impl AccessTracking {
    /// Whether uses are counted, so that fewer bits are left for the last access.
    pub(crate) fn counts(self) -> bool {
        matches!(self, Self::Counter | Self::Hits | Self::Density)
    }
}

/// The unit of the last access while uses are counted, in ticks.
pub(crate) const COARSE: Tick = 10 * TICKS_PER_MS;
/// The lower bits of the time, in whose place [`AccessTracking::Density`] has the count.
const DENSITY_COUNT_MASK: u64 = 0xff;
const USE_MASK: u64 = (1 << USE_BITS) - 1;

/// Reads and writes the access records in chunks.
pub(crate) struct AccessRecords {
    tracking: AccessTracking,
    /// Upper bound of all access times. Chunks hold only the low bits of a time; it is read as the latest time up to
    /// this one that has them.
    newest: Tick,
}

impl AccessRecords {
    pub(crate) fn new() -> Self {
        Self { tracking: AccessTracking::Nothing, newest: 0 }
    }

    #[inline]
    pub(crate) fn tracking(&self) -> AccessTracking {
        self.tracking
    }

    pub(crate) fn newest(&self) -> Tick {
        self.newest
    }

    /// When an item was used last. The range is 10 months, or 16 if uses are counted; if an item is idle for longer,
    /// only the remainder of its idle time is seen.
    #[inline(always)]
    pub(crate) fn last_access(&self, chunk: &[u8]) -> Tick {
        let said = chunk::use_of(chunk);
        let latest_with = |bits: u64| self.newest.saturating_sub(self.newest.wrapping_sub(bits) & USE_MASK);
        if !self.tracking.counts() {
            latest_with(said)
        } else if self.tracking == AccessTracking::Density {
            latest_with(said & !DENSITY_COUNT_MASK)
        } else {
            let units = ((self.newest / COARSE) as u32).wrapping_sub(said as u32);
            (self.newest / COARSE).saturating_sub(u64::from(units)) * COARSE
        }
    }

    /// How often an item was used; 0 if uses are not counted.
    pub(crate) fn count(&self, chunk: &[u8]) -> u16 {
        match self.tracking {
            AccessTracking::Counter | AccessTracking::Hits => (chunk::use_of(chunk) >> 32) as u16,
            AccessTracking::Density => (chunk::use_of(chunk) & DENSITY_COUNT_MASK) as u16,
            AccessTracking::Order | AccessTracking::Nothing => 0,
        }
    }

    /// Records when an item was used last, and how often, if uses are counted.
    #[inline]
    pub(crate) fn write(&mut self, chunk: &mut [u8], tick: Tick, count: u16) {
        self.newest = self.newest.max(tick);
        let record = if !self.tracking.counts() {
            self.oldest_representable(USE_BITS, 1).max(tick) & USE_MASK
        } else if self.tracking == AccessTracking::Density {
            self.oldest_representable(40, DENSITY_COUNT_MASK + 1).max(tick) & USE_MASK & !DENSITY_COUNT_MASK
                | u64::from(count)
        } else {
            u64::from((self.oldest_representable(32, COARSE).max(tick) / COARSE) as u32) | u64::from(count) << 32
        };
        chunk::write_use(chunk, record);
    }

    /// The earliest time that can be stored in this many bits, in units of `unit` ticks.
    fn oldest_representable(&self, bits: u32, unit: u64) -> Tick {
        self.newest.saturating_sub(((1 << bits) - 1) * unit)
    }
}

/// The order of eviction, if the policy has one, and the reads that have not been reported to other replicas yet.
pub(crate) struct Recency {
    order: Order,
    /// Whether only items with a deadline are evicted.
    volatile: bool,
    /// Whether the order is by deadline. Unlike that of expiry, it leaves out protected items.
    by_deadline: bool,
    /// Takes the place of the order under a sampling policy.
    pub(super) candidates: Option<Box<CandidatePages>>,
    pub(super) unreported: Option<Box<UnreportedReads>>,
    pub(super) deferred_reads: Option<Box<DeferredReads>>,
}

impl Recency {
    pub(crate) fn new() -> Self {
        Self {
            order: Order::new(Mark::Use),
            volatile: false,
            by_deadline: false,
            candidates: None,
            unreported: None,
            deferred_reads: None,
        }
    }

    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        self.order.bytes()
            + self.unreported.as_ref().map_or(0, |unreported| unreported.bytes())
            + self.candidates.as_ref().map_or(0, |candidates| candidates.bytes())
    }

    #[inline]
    pub(super) fn is_volatile(&self) -> bool {
        self.volatile
    }

    fn rank_of(uses: &AccessRecords, volatile: bool) -> impl Fn(&[u8]) -> Option<Rank> {
        move |chunk| (!volatile || Parts::of(chunk).has_deadline()).then(|| uses.last_access(chunk))
    }

    /// Must be called when the item at `at` has moved there, was used, has a new deadline, or is no longer blessed.
    /// Protected items are noted like the others, and left out when victims are chosen.
    #[inline]
    pub(crate) fn note(&mut self, Heap { arena, uses, window, .. }: &mut Heap, at: Ref) {
        let rank = if uses.tracking == AccessTracking::Order {
            Self::rank_of(uses, self.volatile)(arena.chunk(at))
        } else if self.by_deadline {
            ItemDeadlines::rank_of(*window)(arena.chunk(at))
        } else {
            return self.candidates.iter_mut().for_each(|candidates| candidates.note(arena, at));
        };
        if let Some(rank) = rank {
            self.order.note(arena, at, rank);
        }
    }

    /// Must be called when patterns may have stopped protecting items.
    pub(crate) fn revisit_all(&mut self, uses: &AccessRecords) {
        self.candidates = None;
        if uses.tracking == AccessTracking::Order || self.by_deadline {
            self.order.revisit_all();
        }
    }

    pub(super) fn revisit(&mut self, heap: &mut Heap) -> bool {
        let (window, (arena, uses, is_protected)) = (heap.window, heap.for_order());
        match self.by_deadline {
            true => self.order.revisit(arena, ItemDeadlines::rank_of(window), is_protected),
            false => self.order.revisit(arena, Self::rank_of(uses, self.volatile), is_protected),
        }
    }

    pub(super) fn is_revisiting(&self) -> bool {
        self.order.is_revisiting()
    }

    /// Switches to the access tracking of a policy. Last access times are kept. If the kind of count changes, all
    /// counts are reset.
    pub(crate) fn keep(&mut self, Heap { arena, uses, window, .. }: &mut Heap, policy: EvictionPolicy) {
        let (tracking, volatile) = (policy.tracking(), policy.is_volatile());
        let (by_deadline, count) = (policy == EvictionPolicy::VolatileTtl, frequency::new_count(tracking));
        if (uses.tracking, self.volatile, self.by_deadline) == (tracking, volatile, by_deadline) {
            return;
        }
        if uses.tracking.counts() != tracking.counts() || (tracking.counts() && uses.tracking != tracking) {
            let mut after = AccessRecords { tracking, newest: uses.newest };
            let chunks: Vec<Ref> = arena.pages().collect();
            for page in chunks {
                arena.change_page(page, |chunk| after.write(chunk, uses.last_access(chunk), count));
            }
        }
        uses.tracking = tracking;
        (self.volatile, self.by_deadline, self.candidates) = (volatile, by_deadline, None);
        match tracking {
            AccessTracking::Order => self.order.rebuild(arena, Self::rank_of(uses, volatile)),
            _ if by_deadline => self.order.rebuild(arena, ItemDeadlines::rank_of(*window)),
            _ => self.order.clear(arena),
        }
    }

    /// Moves the accesses after `now` back by `shift`.
    pub(crate) fn rewind(&mut self, Heap { arena, uses, .. }: &mut Heap, now: Tick, shift: Tick) {
        if uses.newest <= now {
            return;
        }
        let mut after = AccessRecords { tracking: uses.tracking, newest: now };
        for page in arena.pages().collect::<Vec<_>>() {
            arena.change_page(page, |chunk| {
                let (tick, count) = (uses.last_access(chunk), uses.count(chunk));
                after.write(chunk, if tick > now { tick.saturating_sub(shift) } else { tick }, count);
            });
        }
        *uses = after;
        if uses.tracking == AccessTracking::Order {
            self.order.rebuild(arena, Self::rank_of(uses, self.volatile));
        }
    }

    /// Must be called after items were removed.
    #[inline]
    pub(crate) fn tidy(&mut self, arena: &Arena) {
        self.order.tidy(arena);
        self.candidates.take_if(|candidates| candidates.is_outdated(arena));
    }

    /// The next victim of a walk. A walk ends with [`Recency::end`].
    pub(crate) fn next(&mut self, walk: &mut Walk, heap: &mut Heap) -> Option<Ranked> {
        let (window, (arena, uses, is_protected)) = (heap.window, heap.for_order());
        match self.by_deadline {
            true => self.order.next_except(walk, arena, ItemDeadlines::rank_of(window), is_protected),
            false => self.order.next_except(walk, arena, Self::rank_of(uses, self.volatile), is_protected),
        }
    }

    pub(crate) fn end(&mut self, walk: Walk) {
        self.order.end(walk);
    }

    /// Notes that an item whose key has this hash was read; its previous use was at `before`.
    #[inline]
    pub(crate) fn read(&mut self, hash: u64, before: Tick) {
        if let Some(unreported) = &mut self.unreported {
            unreported.note(hash, before);
        }
    }

    /// Assumes that the followers know the present order; reads from now on are noted.
    pub(super) fn assume_followers_current(&mut self, uses: &AccessRecords) {
        self.unreported = Some(Box::new(UnreportedReads::after(uses.newest)));
    }

    /// Takes part in the next round of reports if `other` does.
    pub(crate) fn report_like(&mut self, other: &Self) {
        self.unreported = other.unreported.as_ref().map(|_| Box::default());
    }

    /// Whether it has pages to revisit, or takes part in the next round of reports or the next sweep.
    pub(crate) fn has_work(&self, uses: &AccessRecords) -> bool {
        self.is_revisiting()
            || self.unreported.as_ref().is_some_and(|reads| !reads.is_settled(uses.newest))
            || self.deferred_reads.as_ref().is_some_and(|reads| !reads.is_empty())
    }

    /// Begins the next round of reports. The last one must have ended.
    pub(super) fn begin_round(&mut self, uses: &AccessRecords) {
        self.unreported.get_or_insert_default().begin_round(uses.newest);
    }

    /// The hashes that this round has yet to report, the next one last.
    pub(super) fn round(&self) -> &[u64] {
        self.unreported.as_ref().map_or(&[], |unreported| unreported.round())
    }
}

#[cfg(any(test, feature = "testing"))]
impl Recency {
    /// Checks that no item is missing in the order.
    pub(crate) fn check(&self, heap: &mut Heap) {
        let (window, (arena, uses, is_protected)) = (heap.window, heap.for_order());
        let is_due = |chunk: &[u8]| !is_protected(chunk) && !self.is_revisiting();
        if uses.tracking == AccessTracking::Order {
            self.order.check(arena, |chunk| Self::rank_of(uses, self.volatile)(chunk).filter(|_| is_due(chunk)));
        } else if self.by_deadline {
            self.order.check(arena, |chunk| ItemDeadlines::rank_of(window)(chunk).filter(|_| is_due(chunk)));
        }
    }
}
