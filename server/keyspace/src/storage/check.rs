//! The consistency check of a database's items, for tests.

use super::items::Items;

impl Items {
    /// Checks that all structures agree, and returns the recomputed number of bytes that they hold.
    pub(crate) fn check(&mut self) -> usize {
        let table = self.table.check(|at| self.heap.hash_at(at));
        let (overflows, owners, frames) = self.heap.overflows.recount();
        let (arena, chunks) = self.heap.arena.recount(frames);
        assert_eq!(chunks, self.table.len());
        self.deadlines.check(&self.heap.arena, self.heap.window);
        self.recency.check(&mut self.heap);
        assert!(self.heap.protection.blessed().iter().all(|hash| self.find_by_hash(*hash).is_some()));
        for (name, owner) in owners.iter().enumerate() {
            let (chunk, parts) = self.heap.parts(*owner);
            assert!(parts.has_overflow() && parts.overflow(chunk) as usize == name);
        }
        self.field_deadlines.check();
        let mut expected: Vec<_> =
            self.table.items().filter_map(|at| self.heap.field_deadline(at).map(|deadline| (deadline, at))).collect();
        expected.sort_unstable();
        assert!(self.field_deadlines.soonest_first().eq(expected));
        self.table.items().for_each(|at| self.heap.item(at).read(&mut Vec::new()).value.check());
        let saved: Vec<_> =
            self.table.items().map(|at| self.heap.item(at).saved_bytes()).filter(|bytes| *bytes > 0).collect();
        assert_eq!(saved.len(), self.heap.compression.as_ref().map_or(0, |state| state.values()));
        assert_eq!(saved.iter().sum::<usize>(), self.saved_bytes());
        let overflow = self.table.items().filter(|at| self.heap.overflow(*at).is_some()).count();
        assert_eq!(overflow, owners.len());
        assert_eq!(self.table.items().filter(|at| self.heap.parts(*at).1.is_annotated()).count(), self.heap.annotated);
        let deadlines = self.deadlines.bytes() + self.field_deadlines.bytes();
        arena + overflows + table + deadlines + self.recency.bytes() + self.scratch.capacity() + self.optional_bytes()
    }
}
