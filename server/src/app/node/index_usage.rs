//! Measures the search indexes of this node's replicas.

use super::Node;
use larder_commands::cluster::larder::top;
use larder_config::setting;
use larder_engine::node::Metadata;
use larder_engine::node::indexes::{IndexStatus, IndexUsage};
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// By the id of the index.
pub(in crate::app) type Usages = BTreeMap<u64, IndexUsage>;

/// The last measurement of each partition. It serves while the partition is busy, and for INFO in a script.
#[derive(Default)]
pub(in crate::app) struct MeasuredIndexes(Mutex<BTreeMap<u16, Vec<(u64, IndexUsage)>>>);

impl MeasuredIndexes {
    pub fn by_index(&self) -> Usages {
        let mut all = Usages::new();
        for (id, usage) in self.0.lock().values().flatten() {
            all.entry(*id).and_modify(|sum| *sum = sum.plus(usage)).or_insert(*usage);
        }
        all
    }
}

/// Briefly takes each partition's lock, unless there never was an index.
pub(in crate::app) fn measure(node: &Node) -> Usages {
    if node.search_catalog().is_default() {
        return Usages::new();
    }
    for partition in node.partitions() {
        let found = partition.read_or_summary(|state| Some(larder_search::index::usage(&state.keyspace)), |_| None);
        let (Some(found), leads) = (found, partition.leads()) else { continue };
        let usages = found.into_iter().map(|(id, totals)| {
            let (documents, failures) = if leads { (totals.documents, totals.failures) } else { (0, 0) };
            (id, IndexUsage { documents, failures, bytes: totals.bytes, backlog: totals.backlog })
        });
        node.measured_indexes.0.lock().insert(partition.id().0, usages.collect());
    }
    node.measured_indexes.by_index()
}

/// Each index of the catalog, with the sum of what `nodes` have measured.
pub(in crate::app) fn list(node: &Node, nodes: &[&Usages]) -> Vec<IndexStatus> {
    Vec::from_iter(node.search_catalog().iter().map(|record| IndexStatus {
        id: record.id,
        database: record.database.0,
        name: top::text(&record.name),
        usage: nodes.iter().filter_map(|usages| usages.get(&record.id)).fold(IndexUsage::default(), IndexUsage::plus),
    }))
}

/// An index is often named after its prefix, so `http-keys no` puts its id in place of its name.
pub(in crate::app) fn for_http(node: &Node, mut indexes: Vec<IndexStatus>) -> Vec<IndexStatus> {
    if &*node.settings.get(setting!("http-keys")) == "no" {
        indexes.iter_mut().for_each(|index| index.name = format!("{:016x}", index.id));
    }
    indexes
}
