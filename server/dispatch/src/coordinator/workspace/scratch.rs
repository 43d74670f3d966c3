//! A pool of empty scratch keyspaces. Building one costs more than a short script.

use crate::watched_keys::Name;
use larder_keyspace::collections::limits::Limits;
use larder_keyspace::{Extent, HashSeed, Keyspace, KeyspaceShape};
use parking_lot::Mutex;

const SPARES_MAX: usize = 32;
/// A keyspace that was used for more keys, or still holds more memory, is not kept.
const KEYS_MAX: usize = 32;
const BYTES_MAX: usize = 96 * 1024;

#[derive(Default)]
pub struct ScratchPool(Mutex<Vec<Keyspace>>);

impl ScratchPool {
    /// An empty keyspace for any keys. The seed must always be the same.
    pub fn take(&self, seed: HashSeed, regions: u16) -> Keyspace {
        let spare = (regions == 1).then(|| self.0.lock().pop()).flatten();
        spare.unwrap_or_else(|| {
            Keyspace::of_shape(seed, KeyspaceShape { extent: Extent::All, regions, ..KeyspaceShape::FIRST })
        })
    }

    /// Removes the keys `names`, and returns the keyspace to the pool if it is then empty and small.
    pub fn give_back<'a>(&self, mut scratch: Keyspace, names: impl ExactSizeIterator<Item = &'a Name>) {
        if scratch.regions() > 1 || names.len() > KEYS_MAX {
            return;
        }
        for (database, key) in names {
            scratch.select(*database);
            scratch.remove(key);
        }
        scratch.set_limits(Limits::DEFAULT);
        if scratch.total_len() == 0 && scratch.measure() <= BYTES_MAX {
            let mut spares = self.0.lock();
            if spares.len() < SPARES_MAX {
                spares.push(scratch);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use larder_base::ids::DatabaseNo;
    use larder_keyspace::Deadline;

    #[test]
    fn no_key_reaches_the_next_transaction() {
        let (pool, name) = (ScratchPool::default(), (DatabaseNo(1), "known".into()));
        for (database, key, kept) in [(1, "known", 1), (1, "other", 0), (2, "known", 0)] {
            let mut scratch = pool.take(HashSeed::default(), 1);
            assert_eq!(scratch.total_len(), 0);
            scratch.select(DatabaseNo(database));
            scratch.set_string(key.as_bytes(), b"value", Deadline::At(1), None);
            pool.give_back(scratch, [&name].into_iter());
            assert_eq!(pool.0.lock().len(), kept, "{key} in {database}");
        }
    }
}
