//! When keys last changed, so that reads of several partitions can be validated without locks.
//!
//! A change reads no clock: it only stores the current *epoch* in a table, by the key's hash. Readers end epochs and
//! note the time. Keys that share a bucket look younger than they are, which is safe.

const BUCKETS: usize = 4096;
/// The number of epochs whose ends are known. Older ones count as the oldest of those.
const EPOCHS: usize = 1024;
/// An epoch lasts at least this long, unless a reader needs its end.
const EPOCH_NS: u64 = 200_000;

/// How long some keys have been unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Age {
    /// A lower bound.
    pub ns: u64,
    /// Equal in two answers only if none of the keys changed between them.
    pub version: u64,
}

pub(crate) struct ChangeTimes {
    /// Tells this table's versions from those of other replicas.
    identity: u64,
    epoch: u64,
    /// The last epoch in which all keys changed.
    all: u64,
    buckets: [u64; BUCKETS],
    /// Boot times, by epoch.
    ends_ns: [u64; EPOCHS],
}

impl ChangeTimes {
    /// A table in which every key has just changed.
    pub fn new(identity: u64) -> Box<Self> {
        Box::new(Self { identity, epoch: 0, all: 0, buckets: [0; BUCKETS], ends_ns: [0; EPOCHS] })
    }

    #[inline]
    pub fn note(&mut self, hash: u64) {
        self.buckets[hash as usize % BUCKETS] = self.epoch;
    }

    pub fn note_all(&mut self) {
        self.all = self.epoch;
    }

    fn end_of(&self, epoch: u64) -> u64 {
        self.ends_ns[epoch.max(self.epoch.saturating_sub(EPOCHS as u64)) as usize % EPOCHS]
    }

    pub fn end_epoch(&mut self, now_ns: u64) {
        self.ends_ns[self.epoch as usize % EPOCHS] = now_ns;
        self.epoch += 1;
    }

    pub fn age(&mut self, hashes: impl Iterator<Item = u64>, now_ns: u64) -> Age {
        let latest = hashes.map(|hash| self.buckets[hash as usize % BUCKETS]).fold(self.all, u64::max);
        if latest == self.epoch || now_ns.saturating_sub(self.end_of(self.epoch - 1)) >= EPOCH_NS {
            self.end_epoch(now_ns);
        }
        Age { ns: now_ns.saturating_sub(self.end_of(latest)), version: self.identity.wrapping_add(latest) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use larder_base::random::SplitMix;

    #[test]
    fn an_age_is_never_too_high_and_a_change_makes_a_new_version() {
        for seed in 0..8 {
            let (mut rng, mut times, mut now_ns) = (SplitMix::new(seed), ChangeTimes::new(seed), 0);
            let (mut changed_ns, mut versions, mut oldest_ns) = ([0; 8], [None; 8], 0);
            for _ in 0..20_000 {
                now_ns += rng.below(100_000) as u64;
                let key = rng.below(8);
                if key > 0 && rng.below(3) == 0 {
                    times.note(key as u64);
                    changed_ns[key] = now_ns;
                    versions[key] = versions[key].map(|(version, _)| (version, true));
                    continue;
                }
                let age = times.age([key as u64].into_iter(), now_ns);
                assert!(age.ns <= now_ns - changed_ns[key], "seed {seed}");
                if let Some((version, has_changed)) = versions[key].replace((age.version, false)) {
                    assert_eq!(version != age.version, has_changed, "seed {seed}");
                }
                oldest_ns = oldest_ns.max(age.ns);
            }
            assert!(oldest_ns > 100_000_000, "seed {seed}: a key that never changes grows old");
        }
    }
}
