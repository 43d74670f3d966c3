//! Finds the page of an array's element: a Fenwick tree of the pages' element counts.

use larder_base::allocation::allocated_bytes;

/// Node `n`, counted from 1, has the sum of the `lowest_bit(n)` counts up to the `n`th.
#[derive(Default)]
pub(crate) struct Counts(Vec<u32>);

fn lowest_bit(number: usize) -> usize {
    1 << number.trailing_zeros()
}

impl Counts {
    /// Replaces the counts from page `from` on.
    pub fn replace_from(&mut self, from: usize, counts: impl Iterator<Item = u32>) {
        self.0.truncate(from);
        for count in counts {
            let node = self.0.len() + 1;
            let below = (0..node.trailing_zeros()).map(|level| self.0[node - (1 << level) - 1]);
            self.0.push(count + below.sum::<u32>());
        }
        self.0.shrink_to(2 * self.0.len());
    }

    pub fn change(&mut self, page: usize, old: u32, new: u32) {
        let mut node = page + 1;
        while let Some(sum) = self.0.get_mut(node - 1) {
            *sum = *sum + new - old;
            node += lowest_bit(node);
        }
    }

    /// The page of an element that exists, and its index there.
    pub fn find(&self, mut index: usize) -> (usize, usize) {
        let mut page = 0;
        for level in (0..=self.0.len().ilog2()).rev() {
            if let Some(&sum) = self.0.get(page + (1 << level) - 1).filter(|sum| **sum as usize <= index) {
                (page, index) = (page + (1 << level), index - sum as usize);
            }
        }
        (page, index)
    }

    pub fn memory_bytes(&self) -> usize {
        allocated_bytes(self.0.capacity() * size_of::<u32>())
    }
}
