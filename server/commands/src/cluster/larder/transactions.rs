//! Distributed transactions as LARDER STATUS and the dashboard show them.

use super::several_slots::describe;
use larder_telemetry::{KeyName, TransactionReport};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The distributed transactions of some nodes, since each was started or got CONFIG RESETSTAT.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Transactions {
    pub committed: u64,
    /// `committed` as a fraction of all commands.
    pub share: f64,
    /// Those that needed more than one attempt.
    pub retried: u64,
    /// Attempts that met a locked key.
    pub conflicts: u64,
    /// Locks of absent coordinators that were resolved.
    pub resolved: u64,
    pub latency_p50_us: u64,
    pub latency_p99_us: u64,
    /// The locks held now: one for each transaction in each partition.
    pub locks: u64,
    /// Reads of several partitions that needed no lock, and those of them that needed more than one round trip.
    pub reads: u64,
    pub reads_repeated: u64,
    /// A recent transaction, with some of its keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub example: Option<String>,
}

impl Transactions {
    /// Builds the summary. The example shows only the keys that `may_see` allows.
    pub fn new(report: TransactionReport, may_see: impl Fn(&KeyName) -> bool) -> Self {
        Self {
            committed: report.committed,
            // A connection counts its commands only at the end of a batch.
            share: report.committed as f64 / report.commands.max(report.committed).max(1) as f64,
            retried: report.retried,
            conflicts: report.conflicts,
            resolved: report.resolved,
            latency_p50_us: report.latency_us(50.0),
            latency_p99_us: report.latency_us(99.0),
            locks: report.locks,
            reads: report.reads,
            reads_repeated: report.reads_repeated,
            example: report.example.map(|(_, example)| describe(example, may_see)),
        }
    }
}

/// Whole lines; none if there is nothing to report.
impl fmt::Display for Transactions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { committed, retried, conflicts, locks, reads, reads_repeated, .. } = self;
        if committed + conflicts + locks > 0 {
            let example = self.example.as_ref().map(|example| format!(", such as {example}")).unwrap_or_default();
            writeln!(f, "distributed transactions: {committed} ({:.1} % of commands){example}", 100.0 * self.share)?;
            let [p50, p99] = [self.latency_p50_us, self.latency_p99_us].map(|us| us as f64 / 1000.0);
            writeln!(f, "  p50 {p50:.2} ms, p99 {p99:.2} ms, conflicts {conflicts}, retried {retried}, locks {locks}")?;
        }
        if *reads > 0 {
            writeln!(f, "distributed reads: {reads}, repeated {reads_repeated}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use larder_telemetry::Example;

    #[test]
    fn the_example_names_only_keys_that_the_user_may_read() {
        let report = TransactionReport {
            commands: 400,
            committed: 10,
            retried: 2,
            conflicts: 3,
            locks: 1,
            latency: [(1 << 20, 10)].into(),
            example: Some((0, Example::new("mset", [(0, "public"), (1, "secret")]))),
            ..TransactionReport::default()
        };
        assert_eq!(
            Transactions::new(report, |key| key.database == 0).to_string(),
            "distributed transactions: 10 (2.5 % of commands), such as MSET with public\n  \
             p50 1.05 ms, p99 1.05 ms, conflicts 3, retried 2, locks 1\n"
        );
        assert_eq!(Transactions::new(TransactionReport::default(), |_| true).to_string(), "");
    }
}
