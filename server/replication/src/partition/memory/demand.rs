//! Demands: the amounts of memory that waiting entries need.
//!
//! Eviction frees memory for the largest demand. The others are served from the remainder, or become the largest in
//! turn. If it freed the sum, a few large values would empty the cache.

use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// The next victims may be in partitions that other nodes lead. Those leaders learn of a demand with the next
/// heartbeat. If it is not met after this time, any leader evicts, regardless of the order.
const ORDER_TIMEOUT_NS: u64 = 200_000_000;

/// The demands of a node.
#[derive(Debug, Default)]
pub(crate) struct Demands {
    /// Bytes, and since when (boot time).
    all: Mutex<Vec<(usize, u64)>>,
    most: AtomicUsize,
}

/// The demand of one entry. It counts until it is dropped.
#[derive(Debug)]
pub(crate) struct Demand {
    demands: Arc<Demands>,
    bytes: usize,
    since_ns: u64,
}

impl Demands {
    /// Bytes of the largest; 0 where there is none.
    pub(crate) fn most_bytes(&self) -> usize {
        self.most.load(Relaxed)
    }

    /// Bytes of the largest that has waited for longer than `ORDER_TIMEOUT_NS`.
    pub(in crate::partition) fn urgent_bytes(&self, now_ns: u64) -> usize {
        if self.most_bytes() == 0 {
            return 0;
        }
        let all = self.all.lock();
        let late = all.iter().filter(|(_, since_ns)| now_ns.saturating_sub(*since_ns) > ORDER_TIMEOUT_NS);
        late.map(|(bytes, _)| *bytes).max().unwrap_or(0)
    }

    fn change(&self, change: impl FnOnce(&mut Vec<(usize, u64)>)) {
        let mut all = self.all.lock();
        change(&mut all);
        self.most.store(all.iter().map(|(bytes, _)| *bytes).max().unwrap_or(0), Relaxed);
    }
}

impl Demand {
    /// Registers a demand at boot time `now_ns`.
    pub(crate) fn new(demands: &Arc<Demands>, bytes: usize, now_ns: u64) -> Self {
        demands.change(|all| all.push((bytes, now_ns)));
        Self { demands: Arc::clone(demands), bytes, since_ns: now_ns }
    }
}

impl Drop for Demand {
    fn drop(&mut self) {
        let own = (self.bytes, self.since_ns);
        self.demands.change(|all| {
            if let Some(at) = all.iter().position(|one| *one == own) {
                all.swap_remove(at);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_counts_until_it_is_met() {
        let demands = Arc::new(Demands::default());
        let small = Demand::new(&demands, 10, 0);
        let large = Demand::new(&demands, 1000, ORDER_TIMEOUT_NS);
        let same = Demand::new(&demands, 10, 0);
        assert_eq!(demands.most_bytes(), 1000);
        assert_eq!(demands.urgent_bytes(ORDER_TIMEOUT_NS), 0);
        assert_eq!(demands.urgent_bytes(ORDER_TIMEOUT_NS + 1), 10);
        assert_eq!(demands.urgent_bytes(2 * ORDER_TIMEOUT_NS + 1), 1000);
        drop(large);
        drop(same);
        assert_eq!(demands.most_bytes(), 10);
        drop(small);
        assert_eq!((demands.most_bytes(), demands.urgent_bytes(u64::MAX)), (0, 0));
    }
}
