//! Seeded random choices, so that every replica makes the same ones.

use super::number;
use crate::{CommandError, Context};
use larder_base::random::SplitMix;
use larder_protocol::ReplyBuffer;
use std::collections::HashSet;

/// The random choices of one command, derived from its seed.
pub struct SeededRng(SplitMix);

impl SeededRng {
    pub fn new(context: &Context<'_>) -> Self {
        Self(SplitMix::new(context.seed))
    }

    /// A number below `bound`, which must not be 0.
    pub fn below(&mut self, bound: usize) -> usize {
        ((u128::from(self.0.next_u64()) * bound as u128) >> 64) as usize
    }

    /// `count` different numbers below `bound`, which must be larger than `count`.
    pub fn distinct(&mut self, count: usize, bound: usize) -> Vec<usize> {
        if count * 3 > bound {
            let mut all: Vec<usize> = (0..bound).collect();
            for at in 0..count {
                let other = at + self.below(bound - at);
                all.swap(at, other);
            }
            all.truncate(count);
            return all;
        }
        let mut seen = HashSet::with_capacity(count);
        let mut chosen = Vec::with_capacity(count);
        while chosen.len() < count {
            let number = self.below(bound);
            if seen.insert(number) {
                chosen.push(number);
            }
        }
        chosen
    }
}

/// Sampling fewer positions than this from a small collection is faster by looking each of them up, although that means
/// counting elements, than by listing all elements first.
const FEW: usize = 8;
/// Longest sample with repetitions. It bounds how long the partition stays locked.
const REPEATS_MAX: u64 = 1 << 24;
/// The length of an empty string in a reply.
const ELEMENT_BYTES_MIN: usize = 6;

/// The elements that HRANDFIELD, SRANDMEMBER or ZRANDMEMBER returns.
pub struct RandomSample {
    rng: SeededRng,
    /// The number of elements in the sample, and in the collection.
    length: usize,
    size: usize,
    repeats: bool,
}

impl RandomSample {
    /// A sample from a collection of `size` elements: up to `count` different ones or, if `count` is negative, `-count`
    /// with repetitions.
    ///
    /// # Errors
    /// If more repetitions are asked for than one reply may hold.
    pub fn new(rng: SeededRng, count: i64, size: usize) -> Result<Self, CommandError> {
        let length = match count < 0 {
            true if count.unsigned_abs() > REPEATS_MAX => return Err(CommandError::OutOfRange),
            true => count.unsigned_abs() as usize,
            false => size.min(count as usize),
        };
        Ok(Self { rng, length, size, repeats: count < 0 })
    }

    pub fn length(&self) -> usize {
        self.length
    }

    /// Passes the elements to `show`, until the reply is too long. `all` lists the collection in its order, and `at`
    /// looks a position up, in O(1) if the collection `is_indexed`.
    pub fn write<E: Copy, I: IntoIterator<Item = E>>(
        mut self,
        reply: &mut ReplyBuffer,
        (all, at, is_indexed): (impl FnOnce() -> I, impl Fn(usize) -> E, bool),
        mut show: impl FnMut(&mut ReplyBuffer, E),
    ) {
        reply.expect(self.length * ELEMENT_BYTES_MIN);
        if reply.is_over_bound() {
            return;
        }
        let mut show = |element| {
            show(reply, element);
            !reply.is_over_bound()
        };
        if !self.repeats && self.length == self.size {
            all().into_iter().all(show);
            return;
        }
        let listed = (!is_indexed && self.length >= FEW).then(|| Vec::from_iter(all()));
        let mut show_at = |place: usize| show(listed.as_ref().map_or_else(|| at(place), |listed| listed[place]));
        match self.repeats {
            true => (0..self.length).all(|_| show_at(self.rng.below(self.size))),
            false => self.rng.distinct(self.length, self.size).into_iter().all(show_at),
        };
    }
}

/// Reads the count argument of HRANDFIELD, SRANDMEMBER and ZRANDMEMBER.
///
/// # Errors
/// If it is not a number, or is `i64::MIN`, which has no positive counterpart.
pub fn count(text: &[u8]) -> Result<i64, CommandError> {
    let count = number::integer(text)?;
    if count == i64::MIN {
        return Err(CommandError::text(
            "ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807",
        ));
    }
    Ok(count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_ends_with_the_limit_of_its_reply_or_does_not_begin() {
        for (count, expected) in [(-5, (5, false)), (-100, (10, true)), (-(1 << 24), (0, true)), (1 << 24, (3, false))]
        {
            let (mut reply, mut shown) = (ReplyBuffer::default(), 0);
            reply.bound(1000);
            let sample = RandomSample::new(SeededRng(SplitMix::new(0)), count, 3).unwrap();
            sample.write(&mut reply, (|| 0..3, |place| place, true), |reply, _| {
                reply.bulk(&[b'x'; 100]);
                shown += 1;
            });
            assert_eq!((shown, reply.unbound()), expected, "{count}");
        }
    }
}
