//! The deadlines of a large hash's fields, by index and in the order of deadlines.

use crate::collections::allocated_bytes;
use crate::storage::deadlines::Deadlines;
use larder_base::clock::UnixMs;

/// Fields per page. A page only exists if one of its fields has a deadline.
const PAGE: usize = 32;
/// The sentinel for no deadline: no field expires at the Unix epoch.
const NONE: UnixMs = 0;

type Page = Box<[UnixMs; PAGE]>;

#[derive(Default)]
pub(super) struct FieldDeadlines {
    pages: Vec<Option<Page>>,
    page_count: usize,
    order: Deadlines,
}

impl FieldDeadlines {
    /// How many fields have a deadline.
    pub(super) fn len(&self) -> usize {
        self.order.len()
    }

    /// The size of its allocations, including its own.
    pub(super) fn bytes(&self) -> usize {
        allocated_bytes(size_of::<Self>())
            + self.pages.capacity() * size_of::<Option<Page>>()
            + self.page_count * size_of::<[UnixMs; PAGE]>()
            + self.order.bytes()
    }

    #[inline]
    pub(super) fn get(&self, place: u32) -> Option<UnixMs> {
        let page = self.pages.get(place as usize / PAGE)?.as_ref()?;
        Some(page[place as usize % PAGE]).filter(|deadline| *deadline != NONE)
    }

    /// Sets or removes the deadline of the field at an index.
    pub(super) fn set(&mut self, place: u32, deadline: Option<UnixMs>) {
        let old = self.get(place);
        if old == deadline {
            return;
        }
        if let Some(old) = old {
            self.order.remove(old, place);
        }
        if let Some(deadline) = deadline {
            self.order.insert(deadline, place);
        }
        let at = place as usize / PAGE;
        if at >= self.pages.len() {
            self.pages.resize_with(at + 1, || None);
        }
        let page = self.pages[at].get_or_insert_with(|| {
            self.page_count += 1;
            Box::new([NONE; PAGE])
        });
        page[place as usize % PAGE] = deadline.unwrap_or(NONE);
        if page.iter().all(|deadline| *deadline == NONE) {
            self.pages[at] = None;
            self.page_count -= 1;
        }
    }

    /// Must be called when the field at `from` was moved to `to`. The deadline formerly at `to` must have been removed.
    pub(super) fn moved(&mut self, from: u32, to: u32) {
        let deadline = self.get(from);
        self.set(from, None);
        self.set(to, deadline);
    }

    /// The soonest deadline and its index.
    pub(super) fn first(&self) -> Option<(UnixMs, u32)> {
        self.order.soonest_first().next()
    }

    /// How many have expired at `now`.
    pub(super) fn expired_count(&self, now: UnixMs) -> usize {
        self.order.expired_count(now)
    }

    /// Checks that both structures agree.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn check(&self) {
        self.order.check();
        let all = (0..self.pages.len() as u32 * PAGE as u32).filter_map(|place| Some((self.get(place)?, place)));
        let mut all: Vec<_> = all.collect();
        all.sort_unstable();
        assert!(self.order.soonest_first().eq(all.iter().copied()));
        assert_eq!(self.page_count, self.pages.iter().flatten().count());
        assert!(self.pages.iter().flatten().all(|page| page.iter().any(|deadline| *deadline != NONE)));
    }
}
