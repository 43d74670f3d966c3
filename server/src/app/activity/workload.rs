//! Adds the reports of the nodes up to the workload of the cluster.

use super::Node;
use super::exchange::Report;
use super::sample::Sample;
use crate::app::node::index_usage;
use larder_base::ids::NodeNo;
use larder_base::topology::{Owners, Topology};
use larder_engine::node::{ClusterWorkload, Workload};
use std::collections::BTreeMap;

type Reports = BTreeMap<NodeNo, Report>;

pub(super) fn of_cluster(node: &Node, reports: &Reports) -> ClusterWorkload {
    let routes = node.cluster.routes();
    let used = node.cluster.all_stats().into_iter().map(|(no, stats)| (no, stats.used_bytes)).collect();
    let indexes = index_usage::list(node, &Vec::from_iter(reports.values().map(|report| &report.indexes)));
    ClusterWorkload { indexes, ..add_up(&routes.topology(), routes.is_single_partition(), reports, &used) }
}

/// The keys of a partition as its leader counts them, or else another replica.
fn keys_of(partition: u16, owners: &Owners, reports: &Reports) -> Option<u64> {
    let counted_by = |no: &NodeNo| reports.get(no)?.keys.get(&partition).copied();
    owners.leader.as_ref().and_then(counted_by).or_else(|| owners.replicas.iter().filter_map(counted_by).max())
}

fn total(all: impl Iterator<Item = u64>) -> Option<u64> {
    all.reduce(u64::saturating_add)
}

/// The sum, if all terms are known.
fn total_of_all<'a>(mut all: impl Iterator<Item = &'a Option<u64>>) -> Option<u64> {
    all.try_fold(0, |sum, one| Some((*one)?.saturating_add(sum)))
}

fn add_up(topology: &Topology, is_merged: bool, reports: &Reports, used: &BTreeMap<NodeNo, u64>) -> ClusterWorkload {
    // In single-partition mode, the first partition holds all of them.
    let partitions = (0..).zip(&topology.owners).take(if is_merged { 1 } else { usize::MAX });
    let keys: Vec<_> = partitions.map(|(id, owners)| (owners.leader, keys_of(id, owners, reports))).collect();
    let (mut all, mut last_minute) = (ClusterWorkload::default(), Sample::default());
    for node in topology.nodes.iter().filter(|node| node.connected) {
        let report = reports.get(&node.no);
        let workload = Workload {
            keys: total_of_all(keys.iter().filter(|(leader, _)| *leader == Some(node.no)).map(|(_, keys)| keys)),
            held_keys: report.map(|report| report.keys.values().sum()),
            used_bytes: report.map(|report| report.used_bytes).or(used.get(&node.no).copied()),
            commands_per_second: report.map(|report| report.commands_per_second),
            hit_ratio: report.and_then(|report| report.last_minute.hit_ratio()),
            p99_us: report.and_then(|report| report.last_minute.p99_us()),
            clients: report.map(|report| report.clients),
        };
        all.nodes.insert(node.no.0, workload);
        if let Some(report) = report {
            last_minute.add(&report.last_minute);
        }
    }
    let sum = |figure: fn(&Workload) -> Option<u64>| total(all.nodes.values().filter_map(figure));
    all.totals = Workload {
        keys: total_of_all(keys.iter().map(|(_, keys)| keys)),
        held_keys: None,
        used_bytes: sum(|node| node.used_bytes),
        commands_per_second: sum(|node| node.commands_per_second),
        hit_ratio: last_minute.hit_ratio(),
        p99_us: last_minute.p99_us(),
        clients: sum(|node| node.clients),
    };
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use larder_commands::stub_node::topology;

    fn report(keys: &[(u16, u64)], hits: u64, misses: u64) -> Report {
        let last_minute = Sample { hits, misses, ..Sample::default() };
        Report { keys: keys.iter().copied().collect(), used_bytes: 100, last_minute, ..Report::default() }
    }

    #[test]
    fn keys_are_counted_once_and_ratios_are_weighted() {
        let reports = [(NodeNo(1), report(&[(0, 5), (1, 6)], 90, 0)), (NodeNo(2), report(&[(0, 4), (1, 7)], 0, 10))];
        let all = add_up(&topology(2, &[1, 2]), false, &reports.into(), &BTreeMap::new());
        assert_eq!((all.totals.keys, all.totals.used_bytes, all.totals.hit_ratio), (Some(12), Some(200), Some(0.9)));
        assert_eq!([1, 2].map(|no| all.nodes[&no].keys), [Some(5), Some(7)]);
        assert_eq!([1, 2].map(|no| all.nodes[&no].held_keys), [Some(11); 2]);
    }

    #[test]
    fn what_no_node_reports_is_unknown() {
        let (mut topology, used) = (topology(2, &[1, 2]), [(NodeNo(2), 30)].into());
        topology.owners[1].replicas = vec![NodeNo(1), NodeNo(2)];
        let with = |keys| add_up(&topology, false, &[(NodeNo(1), report(keys, 0, 0))].into(), &used);
        let all = with(&[(0, 5), (1, 6)]);
        assert_eq!((all.totals.keys, all.totals.used_bytes), (Some(11), Some(130)));
        assert_eq!((all.nodes[&2].commands_per_second, all.totals.hit_ratio), (None, None));
        assert_eq!(with(&[(0, 5)]).totals.keys, None, "a part of the keys is no total");
    }
}
