//! The stats of distributed transactions, in a form that adds up over nodes.

use super::example::{Aged, newer};
use super::stats::Stats;
use super::timing::Histogram;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;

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
}

impl TransactionReport {
    /// The report of a node, in whose led partitions `locks` are held.
    pub fn new(stats: &Stats, locks: usize, now_ns: u64) -> Self {
        Self {
            commands: stats.commands_processed.load(Relaxed),
            committed: stats.transactions_committed.load(Relaxed),
            retried: stats.transactions_retried.load(Relaxed),
            conflicts: stats.transaction_conflicts.load(Relaxed),
            resolved: stats.transactions_resolved.load(Relaxed),
            reads: stats.distributed_reads.load(Relaxed),
            reads_repeated: stats.distributed_reads_repeated.load(Relaxed),
            locks: locks as u64,
            latency: stats.transaction_latency.filled().collect(),
            example: stats.transaction_example.get(now_ns),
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
    use crate::Example;

    #[test]
    fn percentiles_are_those_of_all_nodes_together() {
        let (nodes, both) = ([Stats::new(0), Stats::new(0)], Histogram::default());
        let mut sum = TransactionReport::default();
        for (stats, (ns, count, command)) in nodes.iter().zip([(300_000, 98, "mset"), (9_000_000, 2, "eval")]) {
            stats.transactions_committed.fetch_add(count, Relaxed);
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
