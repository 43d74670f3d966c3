//! Distributed transactions as LARDER STATUS and the dashboard show them.

use super::several_slots::describe;
use super::top::text;
use larder_telemetry::{Example, KeyName, TransactionCost, TransactionReport};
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
    /// The most expensive one of the last ten minutes, its cost, and what would make it local.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub most_expensive: Option<String>,
}

/// An expensive transaction, its cost, and what would make it local.
pub fn explain(cost: TransactionCost, example: Example, may_see: impl Fn(&KeyName) -> bool) -> String {
    let prefix = match &example.keys[..] {
        [one, other] if may_see(one) && may_see(other) => {
            let common = one.key.iter().zip(&other.key).take_while(|(one, other)| one == other).count();
            let end = one.key[..common].iter().rposition(|byte| b":-_.|/".contains(byte));
            // Rules match a key with a hash tag by the tag alone.
            end.filter(|_| !one.key.contains(&b'{') && !other.key.contains(&b'{')).map(|end| text(&one.key[..=end]))
        }
        _ => None,
    };
    let remedy = match prefix {
        _ if cost.locks_all => {
            "it locked all partitions, for a command on the whole database or after conflicts".into()
        }
        Some(prefix) => format!("a common hash tag or the affinity rule {prefix}* would put these keys together"),
        None => "a common hash tag or an affinity rule would put its keys together".into(),
    };
    let (ms, mib) = (cost.us / 1000, cost.bytes as f64 / f64::from(1 << 20));
    format!("{}, {ms} ms, {mib:.1} MiB moved; {remedy}", describe(example, may_see))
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
            example: report.example.map(|(_, example)| describe(example, &may_see)),
            most_expensive: report.most_expensive.map(|(cost, example)| explain(cost, example, &may_see)),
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
            self.most_expensive.iter().try_for_each(|text| writeln!(f, "  most expensive: {text}"))?;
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

    #[test]
    fn the_most_expensive_transaction_comes_with_a_remedy() {
        let cost = TransactionCost { us: 230_000, bytes: 3 << 19, locks_all: false };
        let example = Example::new("eval", [(0, "shop:cart:1"), (0, "shop:stock")]);
        assert_eq!(
            explain(cost, example.clone(), |_| true),
            "EVAL with shop:cart:1 and shop:stock, 230 ms, 1.5 MiB moved; a common hash tag or the affinity rule \
             shop:* would put these keys together"
        );
        assert!(!explain(cost, example, |_| false).contains("shop"));
    }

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
