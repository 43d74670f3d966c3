//! Seeded random choices, so that every replica makes the same ones.

use super::number;
use crate::{CommandError, Context};
use larder_base::random::SplitMix;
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
pub const FEW: usize = 8;

/// The elements that HRANDFIELD, SRANDMEMBER or ZRANDMEMBER returns.
pub enum RandomSample {
    /// All elements, in the order of the collection.
    All,
    /// The elements at these positions.
    Positions(Vec<usize>),
}

/// Longest sample with repetitions. It bounds the memory of the reply, and how long the partition stays locked.
const REPEATS_MAX: u64 = 1 << 24;

impl RandomSample {
    /// Draws from a collection of `size` elements: up to `count` different ones or, if `count` is negative, `-count`
    /// with repetitions.
    ///
    /// # Errors
    /// If more repetitions are asked for than one reply may hold.
    pub fn new(rng: &mut SeededRng, count: i64, size: usize) -> Result<Self, CommandError> {
        if count < 0 {
            if count.unsigned_abs() > REPEATS_MAX {
                return Err(CommandError::OutOfRange);
            }
            return Ok(Self::Positions((0..count.unsigned_abs()).map(|_| rng.below(size)).collect()));
        }
        Ok(match usize::try_from(count) {
            Ok(count) if count < size => Self::Positions(rng.distinct(count, size)),
            _ => Self::All,
        })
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
