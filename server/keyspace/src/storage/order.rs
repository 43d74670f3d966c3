//! Orders items by last use or by deadline, without an index entry for each item.
//!
//! An item's *rank*, by which it is ordered, is in its chunk. In addition, there is only a *mark* for each page of
//! chunks, which is a lower bound of the ranks on the page, and a heap of the pages by their marks. To find the first
//! items, the page with the lowest mark is read: its first few items become *found* items, and its mark rises to the
//! rank of the next one. So an item takes no memory but its rank. Raising a rank, as each use does, costs one
//! comparison. Taking the first items costs reading one page for every [`TAKEN`] of them.
//!
//! Marks and found items may be stale, but never give a wrong order: a mark that is too low costs one needless page
//! read, and a found item only counts while its chunk still has the rank under which it was found.

use super::arena::{Arena, Mark, NO_MARK, Ref};
use smallvec::SmallVec;
use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// The lowest rank comes first. No item has the rank [`NO_MARK`].
pub(crate) type Rank = u64;

/// A rank, and the item that has it; or a mark, and the page's first chunk.
pub(crate) type Ranked = (Rank, Ref);

/// The number of items found by reading a page. Each takes 16 bytes until it is consumed; fewer would mean more page
/// reads.
const TAKEN: usize = 8;
/// The pages that are read anew in one slice after exemptions have ended.
const REVISITED_PAGES: usize = 512;

/// One order. Methods that look at items get `rank_of`, which reads the rank from a chunk; it returns `None` if the
/// item does not belong to this order.
pub(crate) struct Order {
    mark: Mark,
    /// Pages by their marks. Entries whose mark has changed since are outdated.
    pages: BinaryHeap<Reverse<Ranked>>,
    /// Found items, which the marks no longer cover.
    found: BinaryHeap<Reverse<Ranked>>,
    /// Found items that an earlier walk visited, as a stack with the lowest rank on top. A caller that reads the first
    /// items usually removes them soon after.
    seen: Vec<Ranked>,
    /// The first page whose mark may not cover items that were exempt.
    revisit_from: Option<Ref>,
}

/// The items visited so far. They are not found again until [`Order::end`] puts them back.
#[derive(Default)]
pub(crate) struct Walk {
    /// Sorted.
    visited: Vec<Ranked>,
}

impl Walk {
    pub(super) fn of(item: Ranked) -> Self {
        Self { visited: vec![item] }
    }

    /// Adds an item; returns false if it was visited already.
    fn add(&mut self, item: Ranked) -> bool {
        match self.visited.last() {
            Some(last) if *last >= item => {}
            _ => {
                self.visited.push(item);
                return true;
            }
        }
        // Several items have the same rank.
        let place = self.visited.binary_search(&item);
        place.inspect_err(|place| self.visited.insert(*place, item)).is_err()
    }

    fn has(&self, item: Ranked) -> bool {
        self.visited.last().is_some_and(|last| item.0 <= last.0) && self.visited.binary_search(&item).is_ok()
    }
}

impl Order {
    /// An empty order. No other order may use the same `mark`.
    pub(crate) fn new(mark: Mark) -> Self {
        Self { mark, pages: BinaryHeap::new(), found: BinaryHeap::new(), seen: Vec::new(), revisit_from: None }
    }

    /// Memory held, without the marks.
    pub(crate) fn bytes(&self) -> usize {
        (self.pages.capacity() + self.found.capacity() + self.seen.capacity()) * size_of::<Ranked>()
    }

    pub(crate) fn clear(&mut self, arena: &mut Arena) {
        *self = Self::new(self.mark);
        arena.pages().collect::<Vec<_>>().into_iter().for_each(|page| arena.set_mark(self.mark, page, NO_MARK));
    }

    /// Builds the order from all existing items.
    pub(crate) fn rebuild(&mut self, arena: &mut Arena, rank_of: impl Fn(&[u8]) -> Option<Rank>) {
        self.clear(arena);
        let pages: Vec<Ref> = arena.pages().collect();
        for page in pages {
            let lowest = arena.page(page).filter_map(|(_, chunk)| rank_of(chunk)).min();
            if let Some(rank) = lowest {
                self.lower(arena, page, rank);
            }
        }
    }

    /// Must be called when an item has moved to `at`, or has this new rank. Items that leave need not be reported.
    #[inline]
    pub(crate) fn note(&mut self, arena: &mut Arena, at: Ref, rank: Rank) {
        if rank < arena.mark(self.mark, at) {
            self.lower(arena, at, rank);
        }
    }

    #[inline(never)]
    fn lower(&mut self, arena: &mut Arena, at: Ref, rank: Rank) {
        arena.set_mark(self.mark, at, rank);
        self.tidy(arena);
        self.pages.push(Reverse((rank, arena.page_of(at))));
    }

    /// Removes stale entries once there are many. Must be called when pages may have been freed.
    #[inline]
    pub(crate) fn tidy(&mut self, arena: &Arena) {
        if arena.page_count() == 0 {
            *self = Self::new(self.mark);
            return;
        }
        /// How many outdated marks and how many found items are tolerated for each page.
        const FORMER: usize = 2;
        const FOUND: usize = 2 * TAKEN;
        if self.pages.len() > arena.page_count() * (1 + FORMER) + 64 {
            self.drop_stale_pages(arena);
        }
        if self.found.len() > arena.page_count() * FOUND + 64 {
            self.found.retain(|Reverse((_, at))| arena.live(*at).is_some());
            self.found.shrink_to_fit();
        }
        if self.seen.len() > arena.page_count() * FOUND + 64 {
            self.seen.retain(|(_, at)| arena.live(*at).is_some());
            self.seen.shrink_to_fit();
        }
    }

    #[inline(never)]
    fn drop_stale_pages(&mut self, arena: &Arena) {
        let mut pages = std::mem::take(&mut self.pages).into_vec();
        pages.sort_unstable();
        pages.dedup();
        pages.retain(|Reverse((rank, page))| arena.has_page(*page) && arena.mark(self.mark, *page) == *rank);
        pages.shrink_to_fit();
        self.pages = pages.into();
    }

    /// Must be called when items may no longer be exempt. Their pages return to the order in slices.
    pub(crate) fn revisit_all(&mut self) {
        self.revisit_from = Some(0);
    }

    pub(crate) fn is_revisiting(&self) -> bool {
        self.revisit_from.is_some()
    }

    /// Reads the next slice of those pages. Returns false if none was left.
    pub(crate) fn revisit(
        &mut self,
        arena: &mut Arena,
        rank_of: impl Fn(&[u8]) -> Option<Rank>,
        is_exempt: impl Fn(&[u8]) -> bool,
    ) -> bool {
        let is_revisiting = self.is_revisiting();
        for _ in 0..REVISITED_PAGES {
            let Some(page) = self.revisit_from.take().and_then(|from| arena.page_from(from)) else { break };
            let lowest = arena.page(page).filter_map(|(_, chunk)| rank_of(chunk).filter(|_| !is_exempt(chunk))).min();
            self.note(arena, page, lowest.unwrap_or(NO_MARK));
            self.revisit_from = Some(page + 1);
        }
        is_revisiting
    }

    /// [`Order::next`] for a whole order from which some items are exempt. An exempt item need not be covered by its
    /// page's mark, so it is not looked at again.
    pub(crate) fn next_except(
        &mut self,
        walk: &mut Walk,
        arena: &mut Arena,
        rank_of: impl Fn(&[u8]) -> Option<Rank>,
        is_exempt: impl Fn(&[u8]) -> bool,
    ) -> Option<Ranked> {
        if self.is_revisiting() && walk.visited.is_empty() {
            self.revisit(arena, &rank_of, &is_exempt);
        }
        loop {
            let next = self.search(walk, NO_MARK, arena, &rank_of, &is_exempt);
            if next.is_some() || !self.revisit(arena, &rank_of, &is_exempt) {
                return next;
            }
        }
    }

    pub(super) fn first(&mut self, arena: &mut Arena, rank_of: impl Fn(&[u8]) -> Option<Rank>) -> Option<Ranked> {
        let mut walk = Walk::default();
        let first = self.next(&mut walk, NO_MARK, arena, rank_of);
        self.end(walk);
        first
    }

    /// The next item of a walk, if its rank is at most `last`. A walk ends with [`Order::end`]; no item may change
    /// before that.
    pub(crate) fn next(
        &mut self,
        walk: &mut Walk,
        last: Rank,
        arena: &mut Arena,
        rank_of: impl Fn(&[u8]) -> Option<Rank>,
    ) -> Option<Ranked> {
        self.search(walk, last, arena, rank_of, |_| false)
    }

    fn search(
        &mut self,
        walk: &mut Walk,
        last: Rank,
        arena: &mut Arena,
        rank_of: impl Fn(&[u8]) -> Option<Rank>,
        is_exempt: impl Fn(&[u8]) -> bool,
    ) -> Option<Ranked> {
        loop {
            let page = self.pages.peek().map(|Reverse(page)| *page);
            let found = self.first_found();
            // Marks are lower bounds, so if all are above `last`, no page needs to be read.
            if page.into_iter().chain(found).all(|(rank, _)| rank > last) {
                return None;
            }
            match found {
                Some(item) if page.is_none_or(|(mark, _)| item.0 <= mark) => {
                    if self.seen.last() == Some(&item) {
                        self.seen.pop();
                    } else {
                        self.found.pop();
                    }
                    // The entry may be outdated, or the item may have been found twice.
                    if arena.live(item.1).is_some_and(|chunk| rank_of(chunk) == Some(item.0) && !is_exempt(chunk))
                        && walk.add(item)
                    {
                        return Some(item);
                    }
                }
                _ => {
                    let (mark, page) = page?;
                    self.pages.pop();
                    if arena.has_page(page) && arena.mark(self.mark, page) == mark {
                        self.read_page(page, walk, arena, &rank_of, &is_exempt);
                    }
                }
            }
        }
    }

    /// Ends a walk: its items can be found again.
    pub(crate) fn end(&mut self, walk: Walk) {
        // The items still in `seen` come after those visited, so they stay below them in the stack.
        self.seen.extend(walk.visited.into_iter().rev());
        if self.seen.len() * 4 < self.seen.capacity() {
            self.seen.shrink_to(self.seen.len() * 2);
        }
        if self.found.len() * 4 < self.found.capacity() {
            self.found.shrink_to(self.found.len() * 2);
        }
    }

    fn first_found(&self) -> Option<Ranked> {
        let found = self.found.peek().map(|Reverse(item)| *item);
        let seen = self.seen.last().copied();
        if found.is_some() && seen.is_some() { found.min(seen) } else { found.or(seen) }
    }

    /// Reads a page: its first items that were not visited become found items, and the mark rises to the next one.
    fn read_page(
        &mut self,
        page: Ref,
        walk: &Walk,
        arena: &mut Arena,
        rank_of: impl Fn(&[u8]) -> Option<Rank>,
        is_exempt: impl Fn(&[u8]) -> bool,
    ) {
        let mut first: SmallVec<Ranked, { TAKEN + 2 }> = SmallVec::new();
        for (at, chunk) in arena.page(page) {
            let Some(rank) = rank_of(chunk) else { continue };
            let item = (rank, at);
            if first.last().is_some_and(|last| first.len() > TAKEN && item > *last)
                || is_exempt(chunk)
                || walk.has(item)
            {
                continue;
            }
            let place = first.iter().rposition(|other| *other < item).map_or(0, |before| before + 1);
            first.insert(place, item);
            first.truncate(TAKEN + 1);
        }
        let rest = if first.len() > TAKEN { first.pop() } else { None };
        arena.set_mark(self.mark, page, rest.map_or(NO_MARK, |(rank, _)| rank));
        self.pages.extend(rest.map(|(rank, _)| Reverse((rank, page))));
        self.found.extend(first.into_iter().map(Reverse));
    }
}

#[cfg(any(test, feature = "testing"))]
impl Order {
    /// Checks that no item is missing: each is covered by its page's mark, or found.
    pub(crate) fn check(&self, arena: &Arena, rank_of: impl Fn(&[u8]) -> Option<Rank>) {
        assert!(self.seen.iter().rev().is_sorted());
        let seen = self.seen.iter().copied();
        let found: std::collections::HashSet<Ranked> =
            self.found.iter().map(|Reverse(item)| *item).chain(seen).collect();
        let pages: std::collections::HashSet<Ranked> = self.pages.iter().map(|Reverse(page)| *page).collect();
        for page in arena.pages() {
            let mark = arena.mark(self.mark, page);
            assert!(mark == NO_MARK || pages.contains(&(mark, page)));
            for (at, chunk) in arena.page(page) {
                let Some(rank) = rank_of(chunk) else { continue };
                assert!(mark <= rank || found.contains(&(rank, at)), "an item is missing from the order");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn rank_of(chunk: &[u8]) -> Option<Rank> {
        let rank = u64::from_le_bytes(chunk[..8].try_into().unwrap());
        (rank % 7 != 0).then_some(rank)
    }

    fn write(arena: &mut Arena, order: &mut Order, at: Ref, rank: Rank) {
        arena.chunk_mut(at)[..8].copy_from_slice(&rank.to_le_bytes());
        if let Some(rank) = rank_of(arena.chunk(at)) {
            order.note(arena, at, rank);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        /// Items are added, removed and change their ranks. Walks of any length, with or without a removal afterwards,
        /// must visit items in the order that sorting gives.
        #[test]
        fn walks_visit_items_in_rank_order(seed in any::<u64>(), range in 10..5_000u64, steps in 50..1_500u32) {
            let mut arena = Arena::new();
            let mut order = Order::new(Mark::Use);
            let mut live: Vec<Ref> = Vec::new();
            let mut state = seed;
            let mut rng = |below: u64| {
                state = larder_base::random::mix(state);
                state % below
            };
            for step in 0..steps {
                match rng(8) {
                    0..4 => {
                        let at = arena.allocate([20, 33, 300, 1000][rng(4) as usize]);
                        live.push(at);
                        write(&mut arena, &mut order, at, rng(range));
                    }
                    4 if !live.is_empty() => {
                        let at = live[rng(live.len() as u64) as usize];
                        write(&mut arena, &mut order, at, rng(range) + u64::from(step));
                    }
                    5 if !live.is_empty() => remove(&mut arena, &mut order, &mut live, rng(u64::MAX) as usize),
                    6 if rng(20) == 0 => order.rebuild(&mut arena, rank_of),
                    7 => {
                        let wanted = rng(60) as usize;
                        let mut expected: Vec<Ranked> =
                            live.iter().filter_map(|at| Some((rank_of(arena.chunk(*at))?, *at))).collect();
                        expected.sort_unstable();
                        let mut visited = Vec::new();
                        let last = if rng(2) == 0 { NO_MARK } else { rng(range) };
                        expected.retain(|(rank, _)| *rank <= last);
                        let mut walk = Walk::default();
                        while visited.len() < wanted
                            && let Some(item) = order.next(&mut walk, last, &mut arena, rank_of)
                        {
                            visited.push(item);
                        }
                        order.end(walk);
                        expected.truncate(wanted);
                        let ranks = |items: &[Ranked]| items.iter().map(|(rank, _)| *rank).collect::<Vec<_>>();
                        prop_assert_eq!(ranks(&visited), ranks(&expected));
                        let distinct: std::collections::HashSet<_> = visited.iter().collect();
                        prop_assert_eq!(distinct.len(), visited.len());
                        if rng(2) == 0 && let Some((_, at)) = visited.first() {
                            let place = live.iter().position(|other| other == at).unwrap();
                            remove(&mut arena, &mut order, &mut live, place);
                        }
                    }
                    _ => {}
                }
                order.check(&arena, rank_of);
            }
        }
    }

    fn remove(arena: &mut Arena, order: &mut Order, live: &mut Vec<Ref>, number: usize) {
        let number = number % live.len();
        let at = live.swap_remove(number);
        if let Some(moved) = arena.free(at) {
            *live.iter_mut().find(|other| **other == moved).unwrap() = at;
            if let Some(rank) = rank_of(arena.chunk(at)) {
                order.note(arena, at, rank);
            }
        }
    }
}
