//! Decides when the allocator has to return freed memory to the system. It would keep the pages until the core that has
//! freed them allocates much again.

/// Memory is returned once the resident memory that is not in use has grown by this much, and by an eighth of the rest.
const FREED_BYTES_MIN: u64 = 8 * 1024 * 1024;

/// Judges by resident memory, since the peak of the used memory may lie between two samples.
#[derive(Default)]
pub(super) struct FreedMemory {
    /// The least unused memory since the last return.
    least_unused: Option<u64>,
    /// Whether the last sample has found freed memory.
    is_repeated: bool,
}

impl FreedMemory {
    /// Takes a sample, and says whether to return memory now. It says so twice, since another thread may still have
    /// been freeing it.
    pub fn is_due(&mut self, resident: u64, used: u64) -> bool {
        let unused = resident.saturating_sub(used);
        let least = self.least_unused.get_or_insert(unused);
        if std::mem::take(&mut self.is_repeated) {
            *least = unused;
            return true;
        }
        *least = unused.min(*least);
        self.is_repeated = unused - *least > FREED_BYTES_MIN.max(used / 8);
        self.is_repeated
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_that_came_and_went_between_samples_is_returned_but_not_again_and_again() {
        let mut freed = FreedMemory::default();
        let samples = [(20, 1), (220, 200), (221, 200), (321, 200), (321, 200), (260, 200), (261, 200), (261, 1)];
        let due = samples.map(|(resident, used)| freed.is_due(resident << 20, used << 20));
        assert_eq!(due, [false, false, false, true, true, false, false, true]);
    }
}
