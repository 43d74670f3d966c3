//! A range of addresses that takes memory only where it was written to. Parts of it can be lent out, to be read without
//! the partition's lock.

use bytes::Bytes;
use std::ops::Range;

/// Bytes of a huge page, and of an area.
pub(crate) const HUGE_BYTES: usize = 2 << 20;

/// A mapping of [`HUGE_BYTES`]. Bytes that were never written, or were released, take no memory and read as zeros.
///
/// Every method that changes bytes panics if they are [lent](Area::lend).
pub(crate) struct Area(imp::Area);

impl Area {
    /// # Panics
    /// If the process is out of address space.
    pub(crate) fn new() -> Self {
        Self(imp::new())
    }

    #[inline]
    pub(crate) fn bytes(&self, start: usize, length: usize) -> &[u8] {
        imp::bytes(&self.0, start, length)
    }

    #[inline]
    pub(crate) fn bytes_mut(&mut self, start: usize, length: usize) -> &mut [u8] {
        imp::bytes_mut(&mut self.0, start, length)
    }

    pub(crate) fn copy_within(&mut self, from: usize, to: usize, length: usize) {
        imp::copy_within(&mut self.0, from, to, length);
    }

    /// Returns the bytes of `range` without copying them. They stay valid even if the area is dropped.
    pub(crate) fn lend(&mut self, range: Range<usize>) -> Bytes {
        imp::lend(&mut self.0, range)
    }

    /// Whether a loan of any byte in `range` is still in use.
    #[inline]
    pub(crate) fn is_lent(&mut self, range: Range<usize>) -> bool {
        imp::is_lent(&mut self.0, range)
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
pub(super) fn whole_pages(range: Range<usize>, page_bytes: usize) -> Range<usize> {
    let start = range.start.next_multiple_of(page_bytes);
    start..(range.end / page_bytes * page_bytes).max(start)
}

#[cfg(all(target_os = "linux", not(miri)))]
#[expect(unsafe_code, reason = "loans read a part of the mapping while its owner changes others")]
mod imp {
    use super::{HUGE_BYTES, whole_pages};
    use bytes::Bytes;
    use memmap2::{Advice, MmapOptions, MmapRaw, UncheckedAdvice};
    use std::ops::Range;
    use std::sync::Arc;

    /// A mapping, used from its first address that is aligned to a huge page.
    pub(super) struct Area {
        /// That address. The mapping has [`HUGE_BYTES`] from there on.
        start: *mut u8,
        map: Arc<MmapRaw>,
        /// Every loan that may be in use. Boxed, since lookups read the list of all areas.
        #[expect(clippy::box_collection, reason = "it keeps an area small")]
        loans: Option<Box<Vec<Arc<Loan>>>>,
    }

    // SAFETY: `start` points into the mapping, which any thread may use. Writes need `&mut Area`.
    unsafe impl Send for Area {}
    // SAFETY: as above.
    unsafe impl Sync for Area {}

    struct Loan {
        map: Arc<MmapRaw>,
        /// Within the area.
        range: Range<usize>,
    }

    struct Borrower(Arc<Loan>);

    impl AsRef<[u8]> for Borrower {
        fn as_ref(&self) -> &[u8] {
            let Loan { map, range } = &*self.0;
            // SAFETY: `lend` has checked the range. The loan keeps the mapping, and its area changes no lent byte.
            unsafe { std::slice::from_raw_parts(map.as_ptr().add(begin(map) + range.start), range.len()) }
        }
    }

    /// The offset of an area in its mapping.
    fn begin(map: &MmapRaw) -> usize {
        map.as_ptr().addr().wrapping_neg() % HUGE_BYTES
    }

    pub(super) fn new() -> Area {
        let map = MmapOptions::new().len(2 * HUGE_BYTES).no_reserve_swap().map_anon();
        let map = MmapRaw::from(map.unwrap_or_else(|error| panic!("cannot map memory for items: {error}")));
        Area { start: map.as_mut_ptr().wrapping_add(begin(&map)), map: Arc::new(map), loans: None }
    }

    #[inline(always)]
    fn check(start: usize, length: usize) {
        assert!(start <= HUGE_BYTES && length <= HUGE_BYTES - start, "a range is outside its area");
    }

    #[inline(always)]
    fn check_writable(area: &mut Area, start: usize, length: usize) {
        check(start, length);
        assert!(!is_lent(area, start..start + length), "lent bytes must not change");
    }

    #[inline]
    pub(super) fn bytes(area: &Area, start: usize, length: usize) -> &[u8] {
        check(start, length);
        // SAFETY: the range is within the mapping, and nothing writes to it while the area is borrowed.
        unsafe { std::slice::from_raw_parts(area.start.add(start), length) }
    }

    #[inline]
    pub(super) fn bytes_mut(area: &mut Area, start: usize, length: usize) -> &mut [u8] {
        check_writable(area, start, length);
        // SAFETY: the range is within the mapping and in no loan, and the area is borrowed exclusively.
        unsafe { std::slice::from_raw_parts_mut(area.start.add(start), length) }
    }

    pub(super) fn copy_within(area: &mut Area, from: usize, to: usize, length: usize) {
        check(from, length);
        check_writable(area, to, length);
        // SAFETY: as in `bytes` and `bytes_mut`. The ranges may overlap.
        unsafe { area.start.add(from).copy_to(area.start.add(to), length) }
    }

    pub(super) fn lend(area: &mut Area, range: Range<usize>) -> Bytes {
        check(range.start, range.len());
        let loans = area.loans.get_or_insert_default();
        loans.retain_mut(|loan| loan.range == range || Arc::get_mut(loan).is_none());
        let position = loans.iter().position(|loan| loan.range == range).unwrap_or_else(|| {
            loans.push(Arc::new(Loan { map: Arc::clone(&area.map), range }));
            loans.len() - 1
        });
        Bytes::from_owner(Borrower(Arc::clone(&loans[position])))
    }

    #[inline(always)]
    pub(super) fn is_lent(area: &mut Area, range: Range<usize>) -> bool {
        area.loans.is_some() && has_loan(area, range)
    }

    #[cold]
    fn has_loan(area: &mut Area, range: Range<usize>) -> bool {
        let Some(loans) = &mut area.loans else { return false };
        // `get_mut` synchronizes with the drop of the last borrower, so its reads precede later writes.
        loans.retain_mut(|loan| Arc::get_mut(loan).is_none());
        let overlaps = loans.iter().any(|loan| loan.range.start < range.end && range.start < loan.range.end);
        area.loans.take_if(|loans| loans.is_empty());
        overlaps
    }

    pub(super) fn prefer_huge_pages(area: &Area) {
        // Applies to the whole map, so that the kernel can merge it with its neighbours; the number of maps is limited.
        // Some kernels have no huge pages.
        let preferred = area.map.advise(Advice::HugePage);
        preferred.unwrap_or_else(|error| larder_base::debug!(%error, "no huge pages"));
    }

    pub(super) fn populate(area: &Area, range: Range<usize>) {
        // Kernels before 5.14 do not support this; the writes then fault the pages in.
        let _ = area.map.advise_range(Advice::PopulateWrite, begin(&area.map) + range.start, range.len());
    }

    pub(super) fn give_back(area: &mut Area, range: Range<usize>) {
        check_writable(area, range.start, range.len());
        // For a range that is not aligned, memmap2 would start at the beginning of the first page, and the kernel stop
        // at the end of the last one.
        let range = whole_pages(range, rustix::param::page_size());
        if range.is_empty() {
            return;
        }
        let offset = begin(&area.map) + range.start;
        // SAFETY: the range is within a private anonymous mapping, and is neither borrowed nor lent, so there is no
        // concurrent reader. Later readers find other bytes there, as after any write.
        let given = unsafe { area.map.unchecked_advise_range(UncheckedAdvice::DontNeed, offset, range.len()) };
        // If the system refuses, the memory stays resident, with no other harm.
        given.unwrap_or_else(|error| larder_base::debug!(%error, "memory is not given back"));
    }

    impl Drop for Area {
        /// Loans keep the mapping, but only their own pages of it.
        fn drop(&mut self) {
            if !is_lent(self, 0..HUGE_BYTES) {
                return;
            }
            let mut lent: Vec<_> =
                self.loans.iter().flat_map(|loans| loans.iter()).map(|it| it.range.clone()).collect();
            lent.sort_unstable_by_key(|range| range.start);
            let mut free_from = 0;
            for range in lent.into_iter().chain(std::iter::once(HUGE_BYTES..HUGE_BYTES)) {
                if free_from < range.start {
                    give_back(self, free_from..range.start);
                }
                free_from = free_from.max(range.end);
            }
        }
    }
}

/// Fallback for other systems and Miri: heap memory, which is held for as long as the area exists.
#[cfg(not(all(target_os = "linux", not(miri))))]
mod imp {
    use super::{HUGE_BYTES, whole_pages};
    use bytes::Bytes;
    use std::ops::Range;

    pub(super) type Area = Box<[u8]>;

    pub(super) fn new() -> Area {
        vec![0; HUGE_BYTES].into_boxed_slice()
    }

    pub(super) fn copy_within(area: &mut Area, from: usize, to: usize, length: usize) {
        area.copy_within(from..from + length, to);
    }

    pub(super) fn lend(area: &mut Area, range: Range<usize>) -> Bytes {
        Bytes::copy_from_slice(&area[range])
    }

    pub(super) fn is_lent(_area: &mut Area, _range: Range<usize>) -> bool {
        false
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
        let mut area = Area::new();
        let all = |area: &Area, byte| area.bytes(PAGE, 2 * PAGE).iter().all(|other| *other == byte);
        assert!(all(&area, 0));
        area.bytes_mut(0, HUGE_BYTES).fill(7);
        area.give_back(PAGE..3 * PAGE);
        assert!(all(&area, 0));
        assert!(area.bytes(0, PAGE).iter().chain(area.bytes(3 * PAGE, PAGE)).all(|byte| *byte == 7));
        area.bytes_mut(PAGE, 2 * PAGE).fill(9);
        area.prefer_huge_pages();
        area.give_back(0..0);
        assert!(all(&area, 9));
    }

    #[test]
    #[cfg(all(target_os = "linux", not(miri)))]
    fn a_loan_guards_its_bytes_and_outlasts_the_area() {
        let mut area = Area::new();
        area.bytes_mut(0, HUGE_BYTES).fill(7);
        let (one, again, other) = (area.lend(5000..9000), area.lend(5000..9000), area.lend(20_000..30_000));
        area.bytes_mut(0, 5000).fill(1);
        area.copy_within(0, 9000, 5000);
        drop(one);
        let write = std::panic::AssertUnwindSafe(|| area.bytes_mut(8999, 1).fill(0));
        assert!(std::panic::catch_unwind(write).is_err());
        assert_eq!(again, vec![7; 4000]);
        drop(again);
        assert!(!area.is_lent(0..20_000) && area.is_lent(0..20_001));
        drop(area);
        assert_eq!(other, vec![7; 10_000]);
    }
}
