//! The keys and scans that a mirror has yet to copy, which determine its lag.
//!
//! Each work item has a timestamp, `since_ns`: all writes that it covers were acknowledged later. The target therefore
//! has every write from before the earliest timestamp.

use crate::endpoint::model::{Changes, Key, Scope};
use std::collections::{BTreeMap, HashMap, VecDeque};

/// Special timestamps: of work that may cover writes of any age, and of work that covers no known write.
pub const UNKNOWN: u64 = 0;
pub const NO_WRITE: u64 = u64::MAX;

/// Maximum memory for queued key names; beyond it, a scan replaces them. Otherwise short-lived keys would pile up while
/// the target is unreachable.
const NAME_BYTES_MAX: usize = 256 << 20;
const NAME_OVERHEAD_BYTES: usize = 200;
/// Maximum pending scans; beyond it, they are combined.
const SCANS_MAX: usize = 16;

#[derive(Default)]
pub struct Backlog {
    /// When the last complete poll began.
    pub polled_ns: u64,
    /// The pending keys in order, without duplicates, and their timestamps.
    queue: VecDeque<Key>,
    waiting: HashMap<Key, u64>,
    bytes: usize,
    scans: VecDeque<(Scope, u64)>,
    /// Number of work items per timestamp, including those taken but not finished.
    times: BTreeMap<u64, usize>,
}

impl Backlog {
    /// The target has all writes that were acknowledged before this time.
    pub fn synced_ns(&self) -> u64 {
        self.times.first_key_value().map_or(NO_WRITE, |(since_ns, _)| *since_ns).min(self.polled_ns)
    }

    pub fn pending(&self) -> usize {
        self.queue.len()
    }

    /// Number of unfinished work items with this timestamp.
    pub fn count_of(&self, since_ns: u64) -> usize {
        self.times.get(&since_ns).copied().unwrap_or(0)
    }

    pub fn since(&self, key: &Key) -> Option<u64> {
        self.waiting.get(key).copied()
    }

    pub fn has_scans(&self) -> bool {
        !self.scans.is_empty()
    }

    /// Adds what a poll that began at `begun_ns` has found in `scope`.
    pub fn add_changes(&mut self, changes: Changes, scope: &Scope, begun_ns: u64) {
        let since_ns = self.polled_ns;
        changes.scans.iter().filter_map(|it| it.intersection(scope)).for_each(|it| self.add_scan(it, since_ns));
        changes.keys.into_iter().filter(|key| scope.contains(key)).for_each(|key| self.add_key(key, since_ns));
        if self.bytes > NAME_BYTES_MAX {
            self.add_scan(scope.clone(), self.synced_ns());
            std::mem::take(&mut self.waiting).into_values().for_each(|since_ns| self.finish(since_ns));
            (self.queue, self.bytes) = Default::default();
        }
        if changes.is_complete {
            self.polled_ns = begun_ns;
        }
    }

    pub fn add_key(&mut self, key: Key, since_ns: u64) {
        match self.since(&key) {
            Some(known_ns) if known_ns <= since_ns => return,
            Some(known_ns) => self.finish(known_ns),
            None => {
                self.bytes += NAME_OVERHEAD_BYTES + key.name.len();
                self.queue.push_back(key.clone());
            }
        }
        self.waiting.insert(key, since_ns);
        *self.times.entry(since_ns).or_default() += 1;
    }

    pub fn add_scan(&mut self, mut scope: Scope, mut since_ns: u64) {
        let is_full = self.scans.len() >= SCANS_MAX;
        for (other, other_ns) in std::mem::take(&mut self.scans) {
            if is_full || scope.intersection(&other).is_some() {
                (scope, since_ns) = (scope.hull(&other), since_ns.min(other_ns));
                self.finish(other_ns);
            } else {
                self.scans.push_back((other, other_ns));
            }
        }
        self.scans.push_back((scope, since_ns));
        *self.times.entry(since_ns).or_default() += 1;
    }

    /// Takes the keys that are due among the next `count`, oldest first, since a full reply defers the last ones.
    pub fn take_keys(&mut self, count: usize, is_due: impl Fn(&Key) -> bool) -> Vec<(u64, Key)> {
        let (due, later): (Vec<_>, Vec<_>) = self.queue.drain(..count.min(self.queue.len())).partition(is_due);
        self.queue.extend(later);
        self.bytes -= due.iter().map(|key| NAME_OVERHEAD_BYTES + key.name.len()).sum::<usize>();
        let mut keys = Vec::from_iter(due.into_iter().filter_map(|key| Some((self.waiting.remove(&key)?, key))));
        keys.sort_by_key(|(since_ns, _)| *since_ns);
        keys
    }

    pub fn take_scan(&mut self) -> Option<(Scope, u64)> {
        self.scans
            .iter()
            .enumerate()
            .min_by_key(|(_, scan)| scan.1)
            .map(|(at, _)| at)
            .and_then(|at| self.scans.remove(at))
    }

    /// Marks a work item with this timestamp as finished.
    pub fn finish(&mut self, since_ns: u64) {
        match self.times.get_mut(&since_ns) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(self.times.remove(&since_ns)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn poll(backlog: &mut Backlog, keys: Vec<Key>, is_complete: bool, at_ns: u64) {
        backlog.add_changes(Changes { keys, scans: Vec::new(), is_complete }, &Scope::default(), at_ns);
    }

    #[test]
    fn a_key_counts_from_the_poll_before_it_until_its_copy_is_finished() {
        let (mut backlog, key) = (Backlog::default(), Key::new(0, b"k"));
        poll(&mut backlog, vec![], true, 10);
        poll(&mut backlog, vec![], false, 15);
        poll(&mut backlog, vec![key.clone(), key.clone()], true, 20);
        assert_eq!(backlog.take_keys(9, |_| false), []);
        assert_eq!(backlog.take_keys(9, |_| true), [(10, key.clone())]);
        poll(&mut backlog, vec![key], true, 30);
        assert_eq!(backlog.synced_ns(), 10);
        backlog.finish(10);
        assert_eq!((backlog.synced_ns(), backlog.take_keys(9, |_| true).len()), (20, 1));
        backlog.finish(20);
        assert_eq!(backlog.synced_ns(), 30);
    }

    #[test]
    fn too_many_names_or_scans_become_one_scan() {
        let (mut backlog, name) = (Backlog::default(), bytes::Bytes::from(vec![0; NAME_BYTES_MAX / 256]));
        poll(&mut backlog, vec![], true, 10);
        poll(&mut backlog, (0..256).map(|database| Key { database, name: name.clone() }).collect(), true, 20);
        assert_eq!((backlog.pending(), backlog.take_scan()), (0, Some((Scope::default(), 10))));
        backlog.finish(10);
        let scope = |prefix: String| Scope { database: Some(1), prefix: prefix.into() };
        (0..=SCANS_MAX).for_each(|at| backlog.add_scan(scope(format!("user:{at}:")), 15 + at as u64));
        assert_eq!((backlog.take_scan(), backlog.has_scans()), (Some((scope("user:".into()), 15)), false));
        backlog.finish(15);
        assert_eq!(backlog.synced_ns(), 20);
    }
}
