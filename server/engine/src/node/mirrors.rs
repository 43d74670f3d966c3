//! The last report of each mirror (`larder export --follow`).
//!
//! A mirror reports to any node. Nodes poll each other for their tables, and keep the entry with the higher version.
//! Entries travel with their age, so a lag does not depend on wall clocks.

use larder_base::env::Env;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

pub const MIRRORS_MAX: usize = 32;
/// Includes tombstones, and mirrors that different nodes have admitted at the same time.
const ENTRIES_MAX: usize = 4 * MIRRORS_MAX;
/// A report is replaced after a second, and takes up to four more to reach the other nodes.
const SILENT_AFTER_MS: u64 = 6000;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MirrorStatus {
    pub name: String,
    pub target: String,
    /// As last reported, plus the report's age once the mirror is silent. `None` until the first scan has ended.
    pub lag_ms: Option<u64>,
    /// During the first scan: the time since the target was last in step, or since the first report.
    pub first_scan_ms: Option<u64>,
    pub report_age_ms: u64,
    /// The number of keys that wait to be copied.
    pub pending: u64,
    /// The number of keys that the target has refused.
    pub refused: u64,
    /// May name keys.
    pub trouble: Option<String>,
}

impl MirrorStatus {
    pub fn is_silent(&self) -> bool {
        self.report_age_ms > SILENT_AFTER_MS
    }

    /// Assumes that nothing was copied since the report.
    fn extrapolated(self) -> Self {
        let grown = |ms: u64| ms.saturating_add(self.report_age_ms);
        Self { lag_ms: self.lag_ms.map(grown), first_scan_ms: self.first_scan_ms.map(grown), ..self }
    }
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct MirrorEntry {
    /// The wall clock of the change, or one more than the version that it replaced.
    version: u64,
    /// `None` is a tombstone, which keeps other nodes from bringing a forgotten mirror back.
    report: Option<MirrorStatus>,
    /// This node's boot time at which the report had its recorded age.
    #[serde(skip)]
    stored_ns: u64,
}

impl MirrorEntry {
    fn aged_report(&self, env: Env) -> Option<MirrorStatus> {
        let report = self.report.clone()?;
        let stored_ms = (env.boot_ns)().saturating_sub(self.stored_ns) / 1_000_000;
        Some(MirrorStatus { report_age_ms: report.report_age_ms.saturating_add(stored_ms), ..report })
    }

    fn replace(&mut self, report: Option<MirrorStatus>, env: Env) {
        let version = (env.system_ms)().max(self.version.saturating_add(1));
        *self = Self { version, report, stored_ns: (env.boot_ns)() };
    }
}

/// Entries by the mirror's name.
pub type MirrorTable = BTreeMap<String, MirrorEntry>;

#[derive(Debug, Default)]
pub struct Mirrors(Mutex<MirrorTable>);

impl Mirrors {
    /// Stores a report. False if it is from a new mirror, and there are too many.
    pub fn report(&self, mut report: MirrorStatus, env: Env) -> bool {
        let mut table = self.0.lock();
        let before = table.get(&report.name).and_then(|entry| entry.aged_report(env));
        if before.is_none() && table.values().filter(|entry| entry.report.is_some()).count() >= MIRRORS_MAX {
            return false;
        }
        // The time continues from the last lag. It is no lag itself, since the target may have lost its keys.
        if report.lag_ms.is_none() {
            let before = before.map(MirrorStatus::extrapolated).and_then(|it| it.lag_ms.or(it.first_scan_ms));
            report.first_scan_ms = before.or(Some(0));
        }
        table.entry(report.name.clone()).or_default().replace(Some(report), env);
        trim(&mut table);
        true
    }

    /// Returns whether the mirror was listed.
    pub fn forget(&self, name: &str, env: Env) -> bool {
        let mut table = self.0.lock();
        // Another node may have a report that has not arrived yet, so an unknown name gets a tombstone, too.
        let entry = table.entry(name.to_owned()).or_default();
        let was_listed = entry.report.is_some();
        entry.replace(None, env);
        trim(&mut table);
        was_listed
    }

    pub fn list(&self, env: Env) -> Vec<MirrorStatus> {
        let shown = |report: MirrorStatus| if report.is_silent() { report.extrapolated() } else { report };
        self.0.lock().values().filter_map(|entry| entry.aged_report(env)).map(shown).collect()
    }

    /// The table for another node to [merge](Self::merge).
    pub fn table(&self, env: Env) -> MirrorTable {
        let aged = |entry: &MirrorEntry| MirrorEntry { report: entry.aged_report(env), ..*entry };
        self.0.lock().iter().map(|(name, entry)| (name.clone(), aged(entry))).collect()
    }

    pub fn merge(&self, other: MirrorTable, env: Env) {
        let rank = |entry: &MirrorEntry| (entry.version, entry.report.is_none());
        let mut table = self.0.lock();
        for (name, entry) in other {
            if table.get(&name).is_none_or(|own| rank(own) < rank(&entry)) {
                table.insert(name, MirrorEntry { stored_ns: (env.boot_ns)(), ..entry });
            }
        }
        trim(&mut table);
    }
}

/// Drops the oldest entries beyond the limit, tombstones first.
fn trim(table: &mut MirrorTable) {
    while table.len() > ENTRIES_MAX {
        let oldest = table.iter().min_by_key(|(_, entry)| (entry.report.is_some(), entry.version));
        let name = oldest.map(|(name, _)| name.clone()).unwrap_or_default();
        table.remove(&name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clocks that stand at these seconds.
    fn at<const BOOT: u64, const WALL: u64>() -> Env {
        Env { boot_ns: || BOOT * 1_000_000_000, system_ms: || WALL * 1000, ..Env::default() }
    }

    fn report(name: &str, lag_ms: Option<u64>) -> MirrorStatus {
        MirrorStatus { name: name.to_owned(), lag_ms, ..MirrorStatus::default() }
    }

    fn lags(mirrors: &Mirrors, env: Env) -> Vec<[Option<u64>; 2]> {
        mirrors.list(env).iter().map(|mirror| [mirror.lag_ms, mirror.first_scan_ms]).collect()
    }

    #[test]
    fn the_lag_of_a_dead_mirror_grows_on_every_node_and_is_unknown_after_its_restart() {
        let (one, other) = (Mirrors::default(), Mirrors::default());
        one.report(report("a", Some(20)), at::<100, 900>());
        one.report(report("b", None), at::<100, 900>());
        assert_eq!(lags(&one, at::<101, 5000>()), [[Some(20), None], [None, Some(0)]]);
        // The other machine has booted after the report.
        other.merge(one.table(at::<160, 1>()), at::<1, 1>());
        let (later, grown) = (at::<11, 1>(), [[Some(70_020), None], [None, Some(70_000)]]);
        assert_eq!(lags(&other, later), grown);
        assert!(other.report(report("a", None), later) && other.report(report("b", None), later));
        one.merge(other.table(later), at::<170, 1>());
        assert_eq!(lags(&one, at::<171, 1>()), [[None, Some(70_020)], [None, Some(70_000)]]);
    }

    #[test]
    fn a_forgotten_mirror_returns_only_by_a_new_report() {
        let (one, other, env) = (Mirrors::default(), Mirrors::default(), at::<1, 1>());
        one.report(report("a", Some(20)), at::<1, 900>());
        other.merge(one.table(env), env);
        assert!(other.forget("a", env) && !other.forget("a", env));
        other.merge(one.table(env), env);
        one.merge(other.table(env), env);
        assert!(one.list(env).is_empty() && other.list(env).is_empty());
        one.report(report("a", None), env);
        other.merge(one.table(env), env);
        assert_eq!(lags(&other, env), [[None, Some(0)]]);
    }

    #[test]
    fn tombstones_are_bounded_and_displace_no_mirror() {
        let (mirrors, env) = (Mirrors::default(), at::<2, 2>());
        mirrors.report(report("old", None), at::<1, 1>());
        for name in (0..2 * ENTRIES_MAX).map(|number| number.to_string()) {
            assert!(mirrors.report(report(&name, None), env) && mirrors.forget(&name, env));
        }
        assert_eq!((mirrors.table(env).len(), mirrors.list(env).len()), (ENTRIES_MAX, 1));
    }
}
