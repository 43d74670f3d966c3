//! The order of items by deadline, read from the deadlines in their chunks: see `order`.

use super::arena::{Arena, Mark, NO_MARK, Ref};
use super::chunk::{Parts, Window};
use super::order::{Order, Rank, Ranked, Walk};
use larder_base::clock::UnixMs;
use larder_base::limits::HELD_EXPIRY_MS;

/// The order, and stats on all deadlines.
pub(crate) struct ItemDeadlines {
    order: Order,
    len: usize,
    sum: u128,
    /// The number of deadlines within [`HELD_EXPIRY_MS`].
    held: usize,
}

impl ItemDeadlines {
    pub(super) fn new() -> Self {
        Self { order: Order::new(Mark::Deadline), len: 0, sum: 0, held: 0 }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn sum(&self) -> u128 {
        self.sum
    }

    pub(crate) fn held(&self) -> usize {
        self.held
    }

    pub(super) fn bytes(&self) -> usize {
        self.order.bytes()
    }

    /// Updates the stats after an item's deadline has changed from `old` to `new`.
    pub(super) fn change(&mut self, old: Option<UnixMs>, new: Option<UnixMs>) {
        if let Some(old) = old {
            self.len -= 1;
            self.sum -= u128::from(old);
            self.held -= usize::from(HELD_EXPIRY_MS.contains(&old));
        }
        if let Some(new) = new {
            self.len += 1;
            self.sum += u128::from(new);
            self.held += usize::from(HELD_EXPIRY_MS.contains(&new));
        }
    }

    fn rank(deadline: UnixMs) -> Rank {
        deadline.min(NO_MARK - 1)
    }

    pub(crate) fn rank_of(window: Window) -> impl Fn(&[u8]) -> Option<Rank> {
        move |chunk| Parts::of(chunk).deadline(chunk, window).map(Self::rank)
    }

    /// Must be called when an item has moved to `at`, or has this new deadline.
    #[inline]
    pub(super) fn note(&mut self, arena: &mut Arena, at: Ref, deadline: UnixMs) {
        self.order.note(arena, at, Self::rank(deadline));
    }

    pub(super) fn first(&mut self, arena: &mut Arena, window: Window) -> Option<Ref> {
        self.order.first(arena, Self::rank_of(window)).map(|(_, at)| at)
    }

    /// Must be called after items were removed.
    #[inline]
    pub(super) fn tidy(&mut self, arena: &Arena) {
        self.order.tidy(arena);
    }

    /// The next item of a walk in the order of deadlines, up to `last`. A walk ends with [`ItemDeadlines::end`].
    pub(super) fn next(&mut self, walk: &mut Walk, last: UnixMs, arena: &mut Arena, window: Window) -> Option<Ranked> {
        self.order.next(walk, last, arena, Self::rank_of(window))
    }

    pub(super) fn end(&mut self, walk: Walk) {
        self.order.end(walk);
    }
}

#[cfg(any(test, feature = "testing"))]
impl ItemDeadlines {
    /// Checks that no item is missing in the order, and recomputes the stats.
    pub(super) fn check(&self, arena: &Arena, window: Window) {
        self.order.check(arena, Self::rank_of(window));
        let deadlines = arena.pages().flat_map(|page| arena.page(page));
        let deadlines = deadlines.filter_map(|(_, chunk)| Parts::of(chunk).deadline(chunk, window));
        let (len, sum) = deadlines.fold((0, 0), |(len, sum), deadline| (len + 1, sum + u128::from(deadline)));
        assert_eq!((len, sum), (self.len, self.sum));
    }
}
