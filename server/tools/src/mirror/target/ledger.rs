//! Distinguishes a mirror's own writes at its target from those of clients (*foreign* writes).
//!
//! The *ledger*, stored in the marker, has the number of write calls that each server should report. Each mirror
//! transaction adds its own. While the source answers, differences that prove nothing, as after a restart, are added,
//! too.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// After the source was unreachable for this long, the mirror goes on only if the counters prove that no client wrote.
pub const LONG_ABSENCE: Duration = Duration::from_secs(10);

/// The calls of write commands that a target's servers report.
#[derive(Debug, Default)]
pub struct Reading {
    /// Number of write calls, by server process.
    pub calls: BTreeMap<String, u64>,
    /// Whether every server has reported its calls.
    pub is_complete: bool,
    /// Whether replicated writes are counted, too, as by Redis. The counters then prove nothing after a failover.
    pub counts_replication: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ledger(BTreeMap<String, u64>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Evidence {
    OnlyOwnWrites,
    ForeignWrites,
    /// Counters are missing or were reset.
    Unknown,
}

/// Why a mirror must not write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Objection {
    Writes,
    Doubt,
}

impl Evidence {
    /// Why the mirror must stop, given this evidence. If the target `is_shared`, clients may write its other keys.
    pub fn objection(self, is_shared: bool, is_absence_long: bool) -> Option<Objection> {
        match self {
            Self::ForeignWrites if !is_shared => Some(Objection::Writes),
            Self::OnlyOwnWrites => None,
            Self::ForeignWrites | Self::Unknown => is_absence_long.then_some(Objection::Doubt),
        }
    }
}

impl Ledger {
    pub fn new(reading: Reading) -> Self {
        Self(reading.calls)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn add(&mut self, process: String, calls: i64) {
        let expected = self.0.entry(process).or_default();
        *expected = expected.saturating_add_signed(calls);
    }

    pub fn retain(&mut self, is_present: impl Fn(&str) -> bool) {
        self.0.retain(|process, _| is_present(process));
    }

    /// For each process in `reading`, the reported calls minus those in the ledger.
    pub fn excess(&self, reading: &Reading) -> Vec<(String, i64)> {
        let expected = |process| self.0.get(process).copied().unwrap_or(0);
        reading
            .calls
            .iter()
            .map(|(process, calls)| (process.clone(), *calls as i64 - expected(process) as i64))
            .collect()
    }

    /// Whether foreign writes are certain: calls at a process without a ledger entry might be the mirror's own.
    pub fn proves_foreign_writes(&self, reading: &Reading) -> bool {
        self.judge(reading) == Evidence::ForeignWrites && reading.calls.keys().all(|it| self.0.contains_key(it))
    }

    /// Whether every process of the ledger has reported its calls.
    pub fn is_covered_by(&self, reading: &Reading) -> bool {
        self.0.keys().all(|process| reading.calls.contains_key(process))
    }

    /// Compares the counters with the ledger. Only the sum over all processes matters, since Larder counts a script's
    /// calls at the node that runs it.
    pub fn judge(&self, reading: &Reading) -> Evidence {
        let has_all = self.is_covered_by(reading);
        match self.excess(reading).iter().map(|(_, excess)| excess).sum::<i64>() {
            _ if self.is_empty() || reading.counts_replication && !has_all => Evidence::Unknown,
            1.. => Evidence::ForeignWrites,
            0 if has_all && reading.is_complete => Evidence::OnlyOwnWrites,
            _ => Evidence::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Evidence::{ForeignWrites, OnlyOwnWrites, Unknown};
    use super::*;

    fn reading(all: &[(&str, u64)], counts_replication: bool) -> Reading {
        let calls = all.iter().map(|(process, calls)| (process.to_string(), *calls)).collect();
        Reading { calls, is_complete: true, counts_replication }
    }

    #[test]
    fn only_complete_and_equal_counters_show_that_no_client_has_written() {
        let known = [("a", 5), ("b", 0)];
        let ledger = Ledger::new(reading(&known, false));
        for (found, of_larder_and_redis) in [
            (&[("a", 5), ("b", 0), ("new", 0)][..], [OnlyOwnWrites; 2]),
            (&[("a", 5), ("b", 1)], [ForeignWrites; 2]),
            (&[("a", 5), ("new", 1)], [ForeignWrites, Unknown]),
            (&[("a", 5)], [Unknown; 2]),
            (&[("a", 0), ("b", 3)], [Unknown; 2]),
        ] {
            assert_eq!(
                [false, true].map(|is_redis| ledger.judge(&reading(found, is_redis))),
                of_larder_and_redis,
                "{found:?}"
            );
        }
        assert_eq!(ledger.judge(&Reading { is_complete: false, ..reading(&known, false) }), Unknown);
        assert_eq!(Ledger::default().judge(&reading(&known, false)), Unknown);
    }
}
