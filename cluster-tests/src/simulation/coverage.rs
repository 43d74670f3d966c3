//! Counts how often each pair of factors was met in one run.

use super::swarm::{Factors, name_of};
use std::collections::BTreeMap;
use std::fmt;

/// The factors of each run. A kind of fault counts only if it has struck.
#[derive(Debug, Default)]
pub struct Coverage(Vec<Factors>);

/// Each pair of different factors.
fn pairs() -> impl Iterator<Item = (Factors, Factors)> {
    (0..Factors::COUNT).flat_map(|row| (0..row).map(move |column| (Factors::single(row), Factors::single(column))))
}

impl Coverage {
    pub fn add(&mut self, met: Factors) {
        self.0.push(met);
    }

    pub fn take(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    /// The number of runs that had a factor of each set.
    pub fn runs_with(&self, sets: &[Factors]) -> usize {
        self.0.iter().filter(|met| sets.iter().all(|set| met.intersects(*set))).count()
    }

    /// The pairs that can go together, and never did.
    pub fn missing_pairs(&self) -> impl Iterator<Item = Factors> {
        let is_missing = |(one, other): &(Factors, Factors)| {
            one.union(*other).obstacle().is_none() && self.runs_with(&[*one, *other]) == 0
        };
        pairs().filter(is_missing).map(|(one, other)| one.union(other))
    }
}

/// A triangular table of all pairs, and the reasons why some cannot go together.
impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts: Vec<usize> = pairs().map(|(one, other)| self.runs_with(&[one, other])).collect();
        let width = counts.iter().max().map_or(0, |most| most.to_string().len()).max(2) + 1;
        let (mut cells, mut reasons) = (pairs().zip(counts), BTreeMap::new());
        write!(f, "{:>29}", "runs, and with factor")?;
        (1..Factors::COUNT).try_for_each(|number| write!(f, "{number:>width$}"))?;
        for row in 0..Factors::COUNT {
            write!(f, "\n{:>2} {:<19}{:>7}", row + 1, name_of(row), self.runs_with(&[Factors::single(row)]))?;
            for ((one, other), count) in cells.by_ref().take(row) {
                let next = char::from(b'a' + reasons.len() as u8);
                match one.union(other).obstacle() {
                    Some(reason) => write!(f, "{:>width$}", reasons.entry(reason).or_insert(next))?,
                    None => write!(f, "{count:>width$}")?,
                }
            }
        }
        let letters: BTreeMap<char, &str> = reasons.into_iter().map(|(reason, letter)| (letter, reason)).collect();
        letters.into_iter().try_for_each(|(letter, reason)| write!(f, "\n{letter}: never, because {reason}"))?;
        let possible = pairs().filter(|(one, other)| one.union(*other).obstacle().is_none()).count();
        writeln!(f, "\n{} of {possible} possible pairs were met", possible - self.missing_pairs().count())
    }
}
