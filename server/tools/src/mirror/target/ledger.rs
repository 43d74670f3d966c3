//! Tells a mirror's own writes at its target from those of clients.
//!
//! The marker has the calls of write commands that each server should show. Every transaction of the mirror adds its
//! own. While the source answers, others are added, too: its clients are then still there.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// After such an absence of the source, only the counters can show that the target has no clients.
pub const LONG_ABSENCE: Duration = Duration::from_secs(10);

/// Calls by server process.
pub type Calls = BTreeMap<String, u64>;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ledger(Calls);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Evidence {
    OnlyOwnWrites,
    ForeignWrites,
    /// Counters are missing or were reset.
    Unknown,
}

impl Evidence {
    /// Why the mirror must stop. Clients may use the other keys of a target that `is_shared`.
    pub fn objection(self, is_shared: bool, is_absence_long: bool) -> Option<&'static str> {
        match self {
            Self::ForeignWrites if !is_shared => Some("clients have written there"),
            Self::OnlyOwnWrites => None,
            Self::ForeignWrites | Self::Unknown => is_absence_long.then_some("clients may have written there"),
        }
    }
}

impl Ledger {
    pub fn new(calls: Option<Calls>) -> Self {
        Self(calls.unwrap_or_default())
    }

    pub fn add(&mut self, process: String, calls: i64) {
        let expected = self.0.entry(process).or_default();
        *expected = expected.saturating_add_signed(calls);
    }

    pub fn retain(&mut self, is_present: impl Fn(&str) -> bool) {
        self.0.retain(|process, _| is_present(process));
    }

    /// By how much each process that was read exceeds its entry.
    pub fn excess(&self, calls: &Calls) -> Vec<(String, i64)> {
        let expected = |process| self.0.get(process).copied().unwrap_or(0);
        calls.iter().map(|(process, calls)| (process.clone(), *calls as i64 - expected(process) as i64)).collect()
    }

    /// The sum decides, since Larder counts the calls of a script at the node that runs it.
    pub fn judge(&self, calls: Option<&Calls>) -> Evidence {
        let Some(calls) = calls.filter(|_| !self.0.is_empty()) else { return Evidence::Unknown };
        let excess: i64 = self.excess(calls).iter().map(|(_, excess)| excess).sum();
        // A new process may have counted what it has replicated or loaded.
        let is_any_known = calls.keys().any(|process| self.0.contains_key(process));
        match excess {
            1.. if is_any_known => Evidence::ForeignWrites,
            0 if self.0.keys().all(|process| calls.contains_key(process)) => Evidence::OnlyOwnWrites,
            _ => Evidence::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_and_equal_counters_show_that_no_client_has_written() {
        let calls =
            |all: &[(&str, u64)]| Calls::from_iter(all.iter().map(|(process, calls)| (process.to_string(), *calls)));
        let ledger = Ledger::new(Some(calls(&[("a", 5), ("b", 0)])));
        for (found, expected) in [
            (&[("a", 5), ("b", 0), ("new", 0)][..], Evidence::OnlyOwnWrites),
            (&[("a", 5), ("b", 1)], Evidence::ForeignWrites),
            (&[("a", 5), ("b", 0), ("new", 1)], Evidence::ForeignWrites),
            (&[("a", 5)], Evidence::Unknown),
            (&[("a", 0), ("b", 3)], Evidence::Unknown),
            (&[("new", 9)], Evidence::Unknown),
        ] {
            assert_eq!(ledger.judge(Some(&calls(found))), expected, "{found:?}");
        }
        assert_eq!(ledger.judge(None), Evidence::Unknown);
        assert_eq!(Ledger::default().judge(Some(&calls(&[]))), Evidence::Unknown);
    }
}
