//! Draws items with a probability that is about proportional to their size. A uniform sample rarely has the few large
//! items that take most of the memory.

use crate::storage::arena::Ref;
use crate::storage::heap::Heap;
use larder_base::random::mix;

/// The number of draws for which the weights of the size classes are computed at once.
const ROUND: usize = 256;
/// Stands for the overflow values in place of a size class.
const OVERFLOW: u8 = u8::MAX;
/// An overflow value is chosen by size among this many.
const NEIGHBOURS: usize = 16;

#[derive(Default)]
pub(crate) struct ByteSampler {
    /// The classes of the remaining draws of this round.
    classes: Vec<u8>,
}

impl ByteSampler {
    /// `None` if the chosen class has become empty.
    #[inline]
    pub fn draw(&mut self, heap: &Heap, random: u64) -> Option<Ref> {
        if self.classes.is_empty() {
            self.begin_round(heap, mix(random));
        }
        let chosen = (((random >> 32) * self.classes.len() as u64) >> 32) as usize;
        match self.classes.swap_remove(chosen) {
            OVERFLOW => draw_overflow(heap, random),
            class => heap.arena.sample(class, random as u32),
        }
    }

    /// Systematic sampling: takes the classes at equal distances in the sum of all bytes.
    fn begin_round(&mut self, heap: &Heap, random: u64) {
        let weights = heap.arena.bytes_by_class();
        let total = (weights.clone().sum::<usize>() + heap.overflows.bytes()).max(1);
        let (mut next, mut sum) = (random as usize % total, 0);
        for (class, bytes) in weights.enumerate() {
            sum += bytes * ROUND;
            while next < sum {
                self.classes.push(class as u8);
                next += total;
            }
        }
        self.classes.resize(ROUND, OVERFLOW);
    }
}

fn draw_overflow(heap: &Heap, random: u64) -> Option<Ref> {
    let count = heap.overflows.len();
    let first = (random as u32 as usize).checked_rem(count)?;
    let names = (first..count).chain(0..first).take(NEIGHBOURS);
    let mut values = names.map(|name| heap.overflows.get(name as u32));
    let mut left = (mix(random) as usize).checked_rem(values.clone().map(|value| value.bytes()).sum())?;
    values.find(|value| left.checked_sub(value.bytes()).map(|rest| left = rest).is_none()).map(|value| value.owner)
}
