//! Stats by key prefix, for a bounded number of prefixes.

use std::collections::HashMap;
use std::ops::AddAssign;

/// With more prefixes than this, the lighter half is folded into one total.
const PREFIXES_MAX: usize = 1024;
/// The longest prefix. A longer one is unlikely to be common to many keys.
const PREFIX_BYTES_MAX: usize = 64;

/// The prefix of a key: what comes before the first `end`.
pub(super) fn prefix_of<'a>(key: &'a [u8], end: &[u8]) -> Option<&'a [u8]> {
    let head = &key[..key.len().min(PREFIX_BYTES_MAX + end.len())];
    let found = match end {
        [] => None,
        [byte] => memchr::memchr(*byte, head),
        _ => memchr::memmem::find(head, end),
    };
    found.map(|length| &key[..length])
}

/// Stats that can be summed, and ranked by a weight.
pub(super) trait Summable: Copy + Default + AddAssign {
    fn weight(&self) -> u64;
}

/// Stats by prefix.
#[derive(Debug, Clone, Default)]
pub(super) struct ByPrefix<F> {
    pub named: HashMap<Box<[u8]>, F>,
    /// The total of keys without a prefix.
    pub without: F,
    /// The total of prefixes that are not tracked individually.
    pub rest: F,
}

impl<F: Summable> ByPrefix<F> {
    pub fn add(&mut self, prefix: Option<&[u8]>, stats: F) {
        let Some(prefix) = prefix else {
            self.without += stats;
            return;
        };
        if let Some(sum) = self.named.get_mut(prefix) {
            *sum += stats;
            return;
        }
        self.named.insert(prefix.into(), stats);
        if self.named.len() > PREFIXES_MAX {
            self.keep(PREFIXES_MAX / 2);
        }
    }

    /// Keeps at most the `count` heaviest prefixes, and folds the others into `rest`.
    pub fn keep(&mut self, count: usize) {
        let mut weights: Vec<u64> = self.named.values().map(Summable::weight).collect();
        if weights.len() <= count {
            return;
        }
        let lesser = weights.len() - count - 1;
        let least = *weights.select_nth_unstable(lesser).1;
        for (_, stats) in self.named.extract_if(|_, stats| stats.weight() <= least) {
            self.rest += stats;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Summable for u64 {
        fn weight(&self) -> u64 {
            *self
        }
    }

    #[test]
    fn a_prefix_ends_where_the_delimiter_begins() {
        let prefix = |key: &str, end: &str| {
            let found = prefix_of(key.as_bytes(), end.as_bytes());
            found.map(|prefix| String::from_utf8(prefix.to_vec()).unwrap())
        };
        assert_eq!(prefix("user:1:name", ":").as_deref(), Some("user"));
        assert_eq!(prefix("user::1:name", "::").as_deref(), Some("user"));
        assert_eq!(prefix(":1", ":").as_deref(), Some(""));
        assert_eq!((prefix("user", ":"), prefix("user:1", ""), prefix("", ":")), (None, None, None));
        assert!(prefix(&format!("{}:1", "x".repeat(64)), ":").is_some());
        assert!(prefix(&format!("{}:1", "x".repeat(65)), ":").is_none());
    }

    #[test]
    fn nothing_is_lost_however_many_there_are() {
        let mut sums = ByPrefix::<u64>::default();
        for number in 0..10 * PREFIXES_MAX {
            sums.add(Some(format!("p{number}").as_bytes()), 1);
            sums.add([Some(&b"many"[..]), None][number % 2], 1);
        }
        assert!(sums.named.len() <= PREFIXES_MAX);
        assert_eq!((sums.named[&b"many"[..]], sums.without), (5 * PREFIXES_MAX as u64, 5 * PREFIXES_MAX as u64));
        let all: u64 = sums.named.values().sum();
        assert_eq!(all + sums.without + sums.rest, 20 * PREFIXES_MAX as u64);
        sums.keep(1);
        assert_eq!(sums.named.len(), 1);
    }
}
