//! Collects this node's statistics, and keeps those of the others.

use super::Member;
use crate::stats::{AllStats, PeerStats};
use crate::upgrade;
use larder_engine::node::NodeReport;
use openraft::AsyncRuntime;
use std::sync::atomic::Ordering;

impl<RT: AsyncRuntime> Member<RT> {
    /// The stats of this node.
    pub(crate) fn stats(&self) -> PeerStats {
        let mut stats = PeerStats {
            used_bytes: self.budget.used_bytes() as u64,
            budget_bytes: match self.budget.limit_bytes() as u64 {
                0 => self.machine_bytes,
                limit => limit,
            },
            evicts: self.budget.limit_bytes() > 0 && self.budget.may_be_freed(),
            busy_percent: self.busy_average.load(Ordering::Relaxed) / 100,
            saved_ms: Some(self.replicas.retention.saved_ms()),
            report: self.report.lock().clone(),
            load_report: self.load.lock().clone(),
            ..PeerStats::default()
        };
        for partition in self.routes.partitions().iter().filter(|one| !one.is_absent()) {
            stats.held.insert(partition.id().0, partition.memory_bytes() as u64);
            let unevictable = stats.evicts.then(|| partition.unevictable_bytes()).flatten().filter(|bytes| *bytes > 0);
            stats.unevictable.extend(unevictable.map(|bytes| (partition.id().0, bytes as u64)));
        }
        if stats.evicts && upgrade::changes_policy(&self.metadata.state()) {
            let spared: usize = self.routes.partitions().iter().filter_map(|it| it.spared_bytes()).sum();
            stats.spared_percent = Some(100 * spared as u64 / stats.budget_bytes.max(1));
        }
        for group in self.replicas.groups() {
            let (bytes, speed) = group.arrivals();
            stats.arriving.extend(bytes.map(|bytes| (group.partition().id().0, bytes)));
            stats.speed = stats.speed.max(speed);
        }
        let is_full = stats.used_bytes > stats.budget_bytes / 10 * 9;
        if stats.evicts && is_full {
            let now = (self.env.tick)();
            let unused = self.routes.partitions().iter().filter_map(|partition| partition.unused(now));
            stats.unused_seconds = unused.max().map(|time| time.as_secs());
        }
        stats
    }

    /// Sets the status that other nodes show for this one.
    pub fn set_report(&self, report: NodeReport) {
        *self.report.lock() = report;
    }

    /// The number of blessed keys in a partition that another node leads.
    pub fn reported_blessings(&self, partition: larder_base::ids::PartitionId) -> u64 {
        let others = self.others.lock();
        others.values().find_map(|stats| stats.report.protection.blessed.get(&partition.0).copied()).unwrap_or(0)
    }

    /// The latest stats of all nodes that answer.
    pub(crate) fn all_stats(&self) -> AllStats {
        let mut all = self.others.lock().clone();
        all.insert(self.me.node, self.stats());
        all
    }
}
