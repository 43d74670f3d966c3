//! The statistics of protected keys on a running node.

use super::Node;
use crate::app::keyspace_stats::is_counted;
use larder_base::clock;
use larder_config::setting;
use larder_engine::client::PortKind;
use larder_engine::node::protection::ProtectionReport;
use larder_replication::partition::{Partition, Role};

fn blessed_in(partition: &Partition) -> u64 {
    if !larder_keyspace::may_have_blessings() {
        return 0;
    }
    let databases = partition.read_or_summary(|state| state.database_stats(0), |summary| summary.databases.clone());
    databases.iter().map(|(_, stats)| stats.blessed).sum()
}

pub(super) fn report(node: &Node) -> ProtectionReport {
    let led = || node.partitions().iter().filter(|partition| matches!(partition.role(), Role::Solo | Role::Leader));
    let (rules, delimiter) = (node.maintenance.protection(), node.settings.get(setting!("key-prefix-delimiter")));
    ProtectionReport {
        protected: led().map(|it| (it.id().0, it.protected.lock().clone())).filter(|(_, it)| it.bytes() > 0).collect(),
        blessed: led().map(|it| (it.id().0, blessed_in(it))).filter(|(_, count)| *count > 0).collect(),
        evicted_queues: node.maintenance.queue_evictions.recent(
            rules.as_deref(),
            delimiter.as_bytes(),
            clock::boot_ns(),
        ),
    }
}

/// Partitions without a replica here count as their leaders last reported them.
pub(super) fn blessed_keys(node: &Node, port: PortKind) -> u64 {
    let topology = node.cluster.routes().topology();
    let count = |partition: &Partition| match partition.role() {
        _ if !is_counted(&topology, port, partition.id()) => 0,
        Role::Absent => node.cluster.member().reported_blessings(partition.id()),
        _ => blessed_in(partition),
    };
    node.partitions().iter().map(|partition| count(partition)).sum()
}
