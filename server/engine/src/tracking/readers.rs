//! The tracking table: the clients that have read each key.

use smallvec::SmallVec;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

/// Memory overhead per tracked key, without its readers.
const KEY_BYTES: usize = 120;
/// Average number of readers per key that a full table allows.
const READERS_PER_KEY: usize = 8;
/// Lower bound of the limit on the total number of readers.
const READERS_LIMIT_MIN: usize = 100_000;

/// Ids of clients, in ascending order.
pub(super) type Ids = SmallVec<u64, 2>;

/// The readers of each key. Disconnected clients are removed lazily, when new readers are added.
#[derive(Debug, Default)]
pub(super) struct Readers {
    by_key: HashMap<Arc<[u8]>, Ids>,
    /// The keys in insertion order. Removed keys are purged lazily.
    order: VecDeque<Arc<[u8]>>,
    key_bytes: usize,
    /// Number of ids in `by_key`.
    entries: usize,
}

/// The limits of the table; 0 means none.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limits {
    pub keys: usize,
    pub bytes: usize,
}

impl Readers {
    /// Notes that a client has read a key. `is_tracking` says whether a client still tracks.
    pub fn add(&mut self, key: &[u8], client: u64, is_tracking: impl Fn(u64) -> bool) {
        if let Some(ids) = self.by_key.get_mut(key) {
            if ids.binary_search(&client).is_err() {
                let before = ids.len();
                if before == ids.capacity() {
                    ids.retain(|id| is_tracking(*id));
                    // Doubling the capacity amortizes the scan over the following insertions.
                    ids.reserve(ids.len());
                }
                ids.insert(ids.partition_point(|id| *id < client), client);
                self.entries = self.entries + ids.len() - before;
            }
            return;
        }
        let key: Arc<[u8]> = key.into();
        self.key_bytes += key.len() + KEY_BYTES;
        self.entries += 1;
        self.by_key.insert(Arc::clone(&key), [client].into_iter().collect());
        self.order.push_back(key);
        if self.order.len() > 2 * self.by_key.len() + 1024 {
            self.order.retain(is_remembered);
        }
    }

    /// Forgets a key, and returns its readers.
    pub fn remove(&mut self, key: &[u8]) -> Ids {
        let Some(ids) = self.by_key.remove(key) else { return Ids::new() };
        self.key_bytes -= key.len() + KEY_BYTES;
        self.entries -= ids.len();
        ids
    }

    /// Forgets that a client has read a key. False if it had not.
    pub fn remove_one(&mut self, key: &[u8], client: u64) -> bool {
        let Some(ids) = self.by_key.get_mut(key) else { return false };
        let Ok(at) = ids.binary_search(&client) else { return false };
        ids.remove(at);
        self.entries -= 1;
        if ids.is_empty() {
            self.remove(key);
        }
        true
    }

    /// The oldest key, while the table exceeds its limits, or the reader limit derived from them. The caller
    /// must remove that key next.
    pub fn surplus(&mut self, Limits { keys, bytes }: Limits) -> Option<Arc<[u8]>> {
        let entries_max = keys.saturating_mul(READERS_PER_KEY).max(READERS_LIMIT_MIN);
        let is_full =
            keys > 0 && (self.by_key.len() > keys || self.entries > entries_max) || bytes > 0 && self.bytes() > bytes;
        is_full.then(|| std::iter::from_fn(|| self.order.pop_front()).find(is_remembered))?
    }

    /// Number of keys, and of their readers.
    pub fn counts(&self) -> [usize; 2] {
        [self.by_key.len(), self.entries]
    }

    pub fn bytes(&self) -> usize {
        self.key_bytes + self.entries * size_of::<u64>()
    }
}

/// Whether an element of `order` is still in the table. A key that was removed and added again is a new element.
fn is_remembered(key: &Arc<[u8]>) -> bool {
    Arc::strong_count(key) > 1
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    #[test]
    fn a_key_that_changes_again_and_again_takes_no_more_memory() {
        let mut readers = Readers::default();
        for _ in 0..10_000 {
            readers.remove(b"hot");
            readers.add(b"hot", 1, |_| true);
        }
        assert!(readers.order.len() < 1100, "{}", readers.order.len());
    }

    #[test]
    fn clients_that_have_gone_are_forgotten() {
        let mut readers = Readers::default();
        for client in 1..=10_000 {
            readers.add(b"constant", client, |id| id == 1 || id + 3 >= client);
        }
        assert!(readers.counts()[1] <= 16, "{:?}", readers.counts());
        let ids = readers.remove(b"constant");
        assert!(ids[0] == 1 && ids.ends_with(&[9_997, 9_998, 9_999, 10_000]), "{ids:?}");
    }

    #[test]
    fn many_readers_of_few_keys_are_limited_too() {
        let mut readers = Readers::default();
        for (key, client) in (0..20u8).flat_map(|key| (0..10_000).map(move |client| (key, client))) {
            readers.add(&[key], client, |_| true);
            while let Some(oldest) = readers.surplus(Limits { keys: 100, bytes: 0 }) {
                assert_eq!((*oldest == [key - 10], readers.remove(&oldest).len()), (true, 10_000));
            }
        }
        assert_eq!(readers.counts(), [10, READERS_LIMIT_MIN]);
    }

    proptest! {
        #[test]
        fn it_agrees_with_a_list_model(steps in prop::collection::vec((0..4u8, 0..6u8, 0..6u64), 0..200)) {
            let (mut readers, mut model) = (Readers::default(), Vec::<(u8, BTreeSet<u64>)>::new());
            for (step, key, client) in steps {
                let at = model.iter().position(|(known, _)| *known == key);
                match step {
                    0 => prop_assert!(readers.remove(&[key]).into_iter().eq(at.map(|at| model.remove(at).1).unwrap_or_default())),
                    1 => prop_assert_eq!(readers.remove_one(&[key], client), at.is_some_and(|at| model[at].1.remove(&client))),
                    _ => {
                        readers.add(&[key], client, |_| true);
                        match at {
                            Some(at) => drop(model[at].1.insert(client)),
                            None => model.push((key, BTreeSet::from([client]))),
                        }
                    }
                }
                model.retain(|(_, ids)| !ids.is_empty());
                let oldest = readers.surplus(Limits { keys: 4, bytes: 0 }).inspect(|oldest| drop(readers.remove(oldest)));
                prop_assert_eq!(oldest.map(|key| key[0]), (model.len() > 4).then(|| model.remove(0).0));
                prop_assert_eq!(readers.counts(), [model.len(), model.iter().map(|(_, ids)| ids.len()).sum()]);
            }
        }
    }
}
