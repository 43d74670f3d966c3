//! The stats of distributed transactions, in a form that adds up over nodes.

use super::example::{Aged, Example, newer};
use super::stats::Stats;
use super::timing::Histogram;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A transaction is expensive from this time or this many bytes on. They count the same.
const EXPENSIVE_US: u64 = 50_000;
const EXPENSIVE_BYTES: u64 = 4 << 20;
/// For how long an expensive transaction is shown.
const SHOWN_NS: u64 = 600_000_000_000;

/// What a committed transaction has cost.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransactionCost {
    /// The time of its last attempt, in which it took and held its locks.
    pub us: u64,
    /// The values, replies and writes that it has moved between the coordinator and the partitions.
    pub bytes: u64,
    pub locks_all: bool,
}

impl TransactionCost {
    pub fn is_expensive(&self) -> bool {
        self.weight() >= 1000
    }

    fn weight(&self) -> u64 {
        (self.us * 1000 / EXPENSIVE_US).max(self.bytes * 1000 / EXPENSIVE_BYTES)
    }
}

/// The most expensive recent transaction, and the time of its commit.
#[derive(Debug, Default)]
pub struct MostExpensive(Mutex<Option<(u64, TransactionCost, Example)>>);

impl MostExpensive {
    /// Calls `example` only if the transaction is kept.
    pub fn offer(&self, now_ns: u64, cost: TransactionCost, example: impl FnOnce() -> Example) {
        if cost.is_expensive() && self.get(now_ns).is_none_or(|(kept, _)| kept.weight() <= cost.weight()) {
            *self.0.lock() = Some((now_ns, cost, example()));
        }
    }

    fn get(&self, now_ns: u64) -> Option<(TransactionCost, Example)> {
        let (at_ns, cost, example) = self.0.lock().clone()?;
        (now_ns < at_ns + SHOWN_NS).then_some((cost, example))
    }

    pub(crate) fn reset(&self) {
        *self.0.lock() = None;
    }
}

/// The stats of one node, or the sum of several. [`Stats`] describes the counters.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TransactionReport {
    /// All commands, whether distributed or not.
    pub commands: u64,
    pub committed: u64,
    pub retried: u64,
    pub conflicts: u64,
    pub resolved: u64,
    pub reads: u64,
    pub reads_repeated: u64,
    /// The locks held now: one for each transaction in each partition.
    pub locks: u64,
    /// The latency histogram: counts by the end of their bucket in nanoseconds.
    pub latency: BTreeMap<u64, u64>,
    /// The latest example, and its age in seconds.
    pub example: Aged,
    pub most_expensive: Option<(TransactionCost, Example)>,
}

impl TransactionReport {
    /// The report of a node, in whose led partitions `locks` are held.
    pub fn new(stats: &Stats, locks: usize, now_ns: u64) -> Self {
        Self {
            commands: stats.commands_processed.get(),
            committed: stats.transactions_committed.get(),
            retried: stats.transactions_retried.get(),
            conflicts: stats.transaction_conflicts.get(),
            resolved: stats.transactions_resolved.get(),
            reads: stats.distributed_reads.get(),
            reads_repeated: stats.distributed_reads_repeated.get(),
            locks: locks as u64,
            latency: stats.transaction_latency.filled().collect(),
            example: stats.transaction_example.get(now_ns),
            most_expensive: stats.most_expensive_transaction.get(now_ns),
        }
    }

    /// Merges another node's report into this one.
    pub fn add(&mut self, other: Self) {
        self.commands += other.commands;
        self.committed += other.committed;
        self.retried += other.retried;
        self.conflicts += other.conflicts;
        self.resolved += other.resolved;
        self.reads += other.reads;
        self.reads_repeated += other.reads_repeated;
        self.locks += other.locks;
        other.latency.into_iter().for_each(|(end_ns, count)| *self.latency.entry(end_ns).or_default() += count);
        self.example = newer(self.example.take(), other.example);
        let both = self.most_expensive.take().into_iter().chain(other.most_expensive);
        self.most_expensive = both.max_by_key(|(cost, _)| cost.weight());
    }

    /// A percentile of the latency in microseconds, rounded up by at most a quarter; 0 without transactions.
    pub fn latency_us(&self, percent: f64) -> u64 {
        let all = Histogram::default();
        self.latency.iter().for_each(|(end_ns, count)| all.add(end_ns.saturating_sub(1), *count));
        all.percentile(percent).div_ceil(1000)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_expensive_transaction_is_kept_for_a_while() {
        let kept = MostExpensive::default();
        let offer = |now_ns, us, bytes, command| {
            kept.offer(now_ns, TransactionCost { us, bytes, locks_all: false }, || Example::new(command, [(0, "a")]));
            kept.get(now_ns).map(|(_, example)| example.command)
        };
        assert_eq!(offer(0, 49_000, 1 << 20, "mset"), None);
        assert_eq!(offer(1, 1, 8 << 20, "rename").unwrap(), "RENAME");
        assert_eq!(offer(2, 60_000, 0, "eval").unwrap(), "RENAME");
        assert_eq!(offer(1 + SHOWN_NS, 60_000, 0, "eval").unwrap(), "EVAL");
    }

    #[test]
    fn percentiles_are_those_of_all_nodes_together() {
        let (nodes, both) = ([Stats::new(0), Stats::new(0)], Histogram::default());
        let mut sum = TransactionReport::default();
        for (stats, (ns, count, command)) in nodes.iter().zip([(300_000, 98, "mset"), (9_000_000, 2, "eval")]) {
            stats.transactions_committed.add(count);
            stats.transaction_latency.add(ns, count);
            stats.transaction_example.offer(ns * 1000, || Example::new(command, [(0, "a")]));
            both.add(ns, count);
            let sent = serde_json::to_string(&TransactionReport::new(stats, 1, 10_000_000_000)).unwrap();
            sum.add(serde_json::from_str(&sent).unwrap());
        }
        assert_eq!(
            [50.0, 99.0].map(|at| sum.latency_us(at)),
            [50.0, 99.0].map(|at| both.percentile(at).div_ceil(1000))
        );
        assert_eq!((sum.committed, sum.locks, &sum.example.unwrap().1.command[..]), (100, 2, "EVAL"));
        nodes[0].reset();
        assert_eq!(TransactionReport::new(&nodes[0], 0, 0), TransactionReport::default());
    }
}
