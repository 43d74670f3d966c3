//! A look-aside cache on one keyspace, for tests of hit ratios.

use crate::{Deadline, EvictionGroup, EvictionPolicy, HashSeed, Keyspace};
use larder_base::random::mix;

/// A key below `keys`, whose probability is inverse to its number.
pub fn zipf(time: u64, keys: u64) -> u64 {
    (keys as f64).powf(mix(time) as f64 / u64::MAX as f64) as u64
}

pub struct LookAside {
    pub keyspace: Keyspace,
    limit_bytes: usize,
}

impl LookAside {
    pub fn new(policy: EvictionPolicy, limit_bytes: usize) -> Self {
        let mut keyspace = Keyspace::new(HashSeed::default());
        keyspace.set_policy(policy);
        Self { keyspace, limit_bytes }
    }

    /// The hit ratio of requests, each for a key with a value of some size.
    pub fn replay(&mut self, requests: impl Iterator<Item = (u64, usize)>) -> f64 {
        let (keyspace, mut hits, mut count) = (&mut self.keyspace, 0.0, 0);
        for (key, bytes) in requests {
            count += 1;
            match keyspace.get(&key.to_le_bytes(), 0, Some(count * 1000)) {
                Some(_) => hits += 1.0,
                None => keyspace.set_string(&key.to_le_bytes(), &vec![0; bytes], Deadline::Clear, Some(count * 1000)),
            }
            while keyspace.memory_bytes() > self.limit_bytes {
                let mut is_first = true;
                assert_eq!(
                    keyspace.remove_victims(EvictionGroup::Under(keyspace.policy()), &mut |_| std::mem::take(
                        &mut is_first
                    )),
                    1
                );
            }
        }
        keyspace.check_invariants();
        hits / count as f64
    }
}
