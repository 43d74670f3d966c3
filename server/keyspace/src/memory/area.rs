//! A range of addresses that takes memory only where it was written to.

use std::ops::Range;

/// Bytes of a huge page.
pub(crate) const HUGE_BYTES: usize = 2 << 20;

/// A fixed-size mapping. Bytes that were never written, or were released, take no memory and read as zeros.
pub(crate) struct Area(imp::Area);

impl Area {
    /// # Panics
    /// If the process is out of address space.
    pub(crate) fn new(bytes: usize) -> Self {
        Self(imp::new(bytes))
    }

    #[inline]
    pub(crate) fn bytes(&self, start: usize, length: usize) -> &[u8] {
        imp::bytes(&self.0, start, length)
    }

    #[inline]
    pub(crate) fn bytes_mut(&mut self, start: usize, length: usize) -> &mut [u8] {
        imp::bytes_mut(&mut self.0, start, length)
    }

    /// Asks for huge pages, if the node may use them (`app::huge_pages`). They reduce TLB misses, but the first write
    /// commits all 2 MiB.
    pub(crate) fn prefer_huge_pages(&self) {
        imp::prefer_huge_pages(&self.0);
    }

    /// Prefaults `range`, which is about to be written: one system call instead of one fault per page.
    pub(crate) fn populate(&self, range: Range<usize>) {
        imp::populate(&self.0, range);
    }

    /// Returns the whole OS pages within `range` to the OS. The content of the range is lost.
    pub(crate) fn give_back(&mut self, range: Range<usize>) {
        imp::give_back(&mut self.0, range);
    }
}

/// The system's pages that lie entirely in `range`. They may be larger than frames, and their other parts are in use.
fn whole_pages(range: Range<usize>, page_bytes: usize) -> Range<usize> {
    let start = range.start.next_multiple_of(page_bytes);
    start..(range.end / page_bytes * page_bytes).max(start)
}

#[cfg(all(target_os = "linux", not(miri)))]
mod imp {
    use super::{HUGE_BYTES, whole_pages};
    use memmap2::{Advice, MmapMut, MmapOptions, UncheckedAdvice};
    use std::ops::Range;

    /// A mapping, used from its first address that is aligned to a huge page.
    pub(super) struct Area {
        map: MmapMut,
        begin: usize,
    }

    pub(super) fn new(bytes: usize) -> Area {
        let map = MmapOptions::new().len(bytes + HUGE_BYTES).no_reserve_swap().map_anon();
        let map = map.unwrap_or_else(|error| panic!("cannot map {bytes} bytes for items: {error}"));
        let begin = map.as_ptr().align_offset(HUGE_BYTES);
        Area { map, begin }
    }

    /// Every lookup calls this, so it has a single bounds check, against the mapping.
    #[inline]
    pub(super) fn bytes(area: &Area, start: usize, length: usize) -> &[u8] {
        let start = area.begin + start;
        &area.map[start..start + length]
    }

    #[inline]
    pub(super) fn bytes_mut(area: &mut Area, start: usize, length: usize) -> &mut [u8] {
        let start = area.begin + start;
        &mut area.map[start..start + length]
    }

    pub(super) fn prefer_huge_pages(area: &Area) {
        // Applies to the whole map, so that the kernel can merge it with its neighbours; the number of maps is limited.
        // Some kernels have no huge pages.
        let preferred = area.map.advise(Advice::HugePage);
        preferred.unwrap_or_else(|error| larder_base::debug!(%error, "no huge pages"));
    }

    pub(super) fn populate(area: &Area, range: Range<usize>) {
        // Kernels before 5.14 do not support this; the writes then fault the pages in.
        let _ = area.map.advise_range(Advice::PopulateWrite, area.begin + range.start, range.len());
    }

    #[expect(unsafe_code, reason = "the range's content is no longer in use")]
    pub(super) fn give_back(area: &mut Area, range: Range<usize>) {
        assert!(range.start <= range.end && area.begin + range.end <= area.map.len());
        // For a range that is not aligned, memmap2 would start at the beginning of the first page, and the kernel stop
        // at the end of the last one.
        let range = whole_pages(range, rustix::param::page_size());
        if range.is_empty() {
            return;
        }
        // SAFETY: the range is within a private anonymous mapping that is mutably borrowed, so there is no concurrent
        // reader. Later readers find other bytes there, as after any write.
        let given = unsafe {
            area.map.unchecked_advise_range(UncheckedAdvice::DontNeed, area.begin + range.start, range.len())
        };
        // If the system refuses, the memory stays resident, with no other harm.
        given.unwrap_or_else(|error| larder_base::debug!(%error, "memory is not given back"));
    }
}

/// Fallback for other systems and Miri: heap memory, which is held for as long as the area exists.
#[cfg(not(all(target_os = "linux", not(miri))))]
mod imp {
    use super::whole_pages;
    use std::ops::Range;

    pub(super) type Area = Box<[u8]>;

    pub(super) fn new(bytes: usize) -> Area {
        vec![0; bytes].into_boxed_slice()
    }

    pub(super) fn bytes(area: &Area, start: usize, length: usize) -> &[u8] {
        &area[start..start + length]
    }

    pub(super) fn bytes_mut(area: &mut Area, start: usize, length: usize) -> &mut [u8] {
        &mut area[start..start + length]
    }

    pub(super) fn prefer_huge_pages(_area: &Area) {}

    pub(super) fn populate(_area: &Area, _range: Range<usize>) {}

    pub(super) fn give_back(area: &mut Area, range: Range<usize>) {
        area[whole_pages(range, 1)].fill(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_that_are_partly_in_a_range_stay() {
        const K: usize = 1024;
        assert_eq!(whole_pages(4 * K..12 * K, 4 * K), 4 * K..12 * K);
        assert_eq!(whole_pages(4 * K..130 * K, 64 * K), 64 * K..128 * K);
        assert!(whole_pages(4 * K..60 * K, 64 * K).is_empty());
        assert!(whole_pages(60 * K..68 * K, 64 * K).is_empty());
    }

    #[test]
    fn what_is_given_back_is_lost_and_can_be_written_again() {
        const PAGE: usize = 4096;
        let mut area = Area::new(2 * HUGE_BYTES);
        let all = |area: &Area, byte| area.bytes(PAGE, 2 * PAGE).iter().all(|other| *other == byte);
        assert!(all(&area, 0));
        area.bytes_mut(0, 2 * HUGE_BYTES).fill(7);
        area.give_back(PAGE..3 * PAGE);
        assert!(all(&area, 0));
        assert!(area.bytes(0, PAGE).iter().chain(area.bytes(3 * PAGE, PAGE)).all(|byte| *byte == 7));
        area.bytes_mut(PAGE, 2 * PAGE).fill(9);
        area.prefer_huge_pages();
        area.give_back(0..0);
        assert!(all(&area, 9));
    }
}
