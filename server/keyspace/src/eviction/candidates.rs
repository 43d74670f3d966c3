//! Samples of evictable items, also where few items are: the others are protected, or lack the TTL that a `volatile`
//! policy requires.
//!
//! Sampling policies keep no order, so a page's mark is free to be a bitmap. Bit n is 0 if a chunk whose number on the
//! page is n modulo 64 may be evictable. A write clears its item's bit without looking at the key, and a draw that
//! finds a bit wrong corrects the whole page. The index is built when a sample first falls short.

use super::frequency::SAMPLES;
use crate::storage::arena::{Arena, Mark, NO_MARK, Ref};
use crate::storage::items::Items;
use crate::storage::table::Hashes;
use rustc_hash::FxHashSet;
use smallvec::SmallVec;

pub(super) type Sample = SmallVec<Ref, SAMPLES>;

/// The pages that may have evictable items. Some may have been freed.
pub(super) struct CandidatePages {
    pages: Vec<Ref>,
    listed: FxHashSet<Ref>,
}

impl CandidatePages {
    fn of_all(arena: &mut Arena) -> Box<Self> {
        let pages: Vec<Ref> = arena.pages().collect();
        pages.iter().for_each(|page| arena.set_mark(Mark::Use, *page, 0));
        Box::new(Self { listed: pages.iter().copied().collect(), pages })
    }

    pub fn bytes(&self) -> usize {
        size_of::<Self>() + (self.pages.capacity() + self.listed.capacity()) * size_of::<Ref>()
    }

    /// Whether most of the pages have been freed.
    pub fn is_outdated(&self, arena: &Arena) -> bool {
        arena.page_count() == 0 || self.pages.len() > 2 * arena.page_count() + 512
    }

    /// Must be called when the item at `at` may have become evictable, or has moved there.
    pub fn note(&mut self, arena: &mut Arena, at: Ref) {
        let (page, mark) = (arena.page_of(at), arena.mark(Mark::Use, at));
        arena.set_mark(Mark::Use, at, mark & !bit_of(page, at));
        if mark == NO_MARK && self.listed.insert(page) {
            self.pages.push(page);
        }
    }

    /// A random page and one of its cleared bits.
    fn draw(&mut self, arena: &Arena, random: u64) -> Option<(Ref, u32)> {
        loop {
            let index = (((random >> 32) * self.pages.len() as u64) >> 32) as usize;
            let page = *self.pages.get(index)?;
            let bits = if arena.has_page(page) { !arena.mark(Mark::Use, page) } else { 0 };
            if bits != 0 {
                let skipped = (u32::from(random as u16) * bits.count_ones()) >> 16;
                return Some((page, (0..skipped).fold(bits, |bits, _| bits & (bits - 1)).trailing_zeros()));
            }
            self.listed.remove(&self.pages.swap_remove(index));
        }
    }
}

fn bit_of(page: Ref, at: Ref) -> u64 {
    1 << ((at - page) % u64::BITS)
}

impl Items {
    #[inline]
    fn is_evictable(&self, at: Ref) -> bool {
        (!self.recency.is_volatile() || self.heap.parts(at).1.has_deadline()) && !self.heap.is_protected(at)
    }

    /// Estimates the share of protected items anew.
    pub(super) fn sample_protection(&mut self) {
        let draws = if self.heap.protection.is_empty() { 0 } else { self.table.len().min(100) };
        let mut protected = 0;
        for _ in 0..draws {
            let random = self.next_random();
            protected += usize::from(self.table.sample(random).is_some_and(|at| self.heap.is_protected(at)));
        }
        self.heap.protection.percent = 100 * protected / draws.max(1);
    }

    /// About how many items are evictable; 0 only if none is.
    pub(crate) fn evictable_estimate(&self) -> usize {
        let population = if self.recency.is_volatile() { self.deadlines.len() } else { self.table.len() };
        population.min(self.table.len() * (100 - self.heap.protection.percent) / 100 + 1)
    }

    /// How many draws of a sample to take from all items. If most of them would be in vain, the index does better.
    pub(super) fn direct_draws(&self, wanted: usize) -> usize {
        if 2 * self.evictable_estimate() >= self.table.len() { wanted } else { wanted / 8 }
    }

    /// About `wanted` evictable items that are not in `offered`. If there are few items, the sample is all of them.
    pub(super) fn uniform_sample(&mut self, wanted: usize, offered: &[Ref]) -> Sample {
        let (mut sample, few) = (Sample::new(), 2 * (offered.len() + wanted));
        if self.table.len() <= few || self.recency.is_volatile() && self.deadlines.len() <= few {
            return self.first_evictable(usize::MAX, offered);
        }
        let draws = self.direct_draws(wanted);
        for _ in 0..16 * draws {
            let random = self.next_random();
            sample.extend(self.table.sample(random).filter(|at| !offered.contains(at) && !sample.contains(at)));
            if sample.len() == draws {
                break;
            }
        }
        self.keep_evictable(&mut sample, wanted, offered);
        if sample.is_empty() { self.first_evictable(wanted, offered) } else { sample }
    }

    /// Removes the items that are not evictable from a sample, and draws others up to 3/4 of `wanted`.
    #[inline]
    pub(super) fn keep_evictable(&mut self, sample: &mut Sample, wanted: usize, offered: &[Ref]) {
        if self.recency.is_volatile() || !self.heap.protection.is_empty() {
            sample.iter().for_each(|at| self.heap.prefetch_memory(*at));
            sample.retain(|at| self.is_evictable(*at));
            if sample.len() < wanted - wanted / 4 {
                self.draw_from_index(sample, wanted - wanted / 4, offered);
            }
        }
    }

    fn take_index(&mut self) -> Box<CandidatePages> {
        self.recency.candidates.take().unwrap_or_else(|| CandidatePages::of_all(&mut self.heap.arena))
    }

    fn draw_from_index(&mut self, sample: &mut Sample, wanted: usize, offered: &[Ref]) {
        let (mut index, mut repeated) = (self.take_index(), 0);
        while sample.len() < wanted && repeated < SAMPLES && !index.pages.is_empty() {
            let mut drawn = SmallVec::<(Ref, u32), SAMPLES>::new();
            for _ in sample.len()..wanted {
                let random = self.next_random();
                drawn.extend(index.draw(&self.heap.arena, random));
            }
            let live = drawn.iter().filter(|(page, bit)| *bit < self.heap.arena.page_len(*page));
            live.for_each(|(page, bit)| self.heap.prefetch_memory(page + bit));
            let first = self.next_random() as u16;
            for (page, bit) in drawn {
                let count = self.heap.arena.page_len(page).saturating_sub(bit).div_ceil(u64::BITS);
                let mut chunks = (0..count).map(|turn| page + bit + (turn + u32::from(first)) % count * u64::BITS);
                match chunks.find(|at| self.is_evictable(*at)) {
                    Some(at) if offered.contains(&at) || sample.contains(&at) => repeated += 1,
                    Some(at) => sample.push(at),
                    None => self.correct_page(page, |_| {}),
                }
            }
        }
        self.recency.candidates = Some(index);
    }

    /// Makes the bitmap of a page exact, and visits its evictable items.
    fn correct_page(&mut self, page: Ref, mut visit: impl FnMut(Ref)) {
        let evictable = (page..page + self.heap.arena.page_len(page)).filter(|at| self.is_evictable(*at));
        let bits = evictable.inspect(|at| visit(*at)).fold(0, |bits, at| bits | bit_of(page, at));
        self.heap.arena.set_mark(Mark::Use, page, !bits);
    }

    /// At least `wanted` evictable items that are not in `offered`, or all that there are.
    pub(super) fn first_evictable(&mut self, wanted: usize, offered: &[Ref]) -> Sample {
        if !self.recency.is_volatile() && self.heap.protection.is_empty() {
            return self.table.items().filter(|at| !offered.contains(at)).take(wanted).collect();
        }
        let (mut sample, mut index, mut next) = (Sample::new(), self.take_index(), 0);
        while let Some(page) = index.pages.get(next).copied().filter(|_| sample.len() < wanted) {
            if self.heap.arena.has_page(page) && self.heap.arena.mark(Mark::Use, page) != NO_MARK {
                self.correct_page(page, |at| sample.extend(Some(at).filter(|at| !offered.contains(at))));
                next += 1;
            } else {
                index.listed.remove(&index.pages.swap_remove(next));
            }
        }
        self.recency.candidates = Some(index);
        sample
    }
}
