//! The end of a rolling upgrade, which converts the partitions of the last release. Nodes may crash meanwhile.

use super::cluster::Cluster;
use super::faults::record_fault;
use super::network::{below, chance};
use super::runtime::{ms, sleep};
use super::{operator, resizing};
use larder_base::feature_level::FeatureLevel;
use larder_metadata::MetadataCommand;
use std::sync::Arc;

pub(super) async fn finish(cluster: &Arc<Cluster>) {
    if cluster.metadata.latest_state().level == FeatureLevel::NEWEST {
        return;
    }
    if chance(700) {
        // In some runs the switch is still under way at the finish.
        let pause = sleep(ms(if chance(300) { below(30) } else { 5_000 }));
        futures::future::select(Box::pin(operator::order_merge(cluster)), Box::pin(pause)).await;
    }
    record_fault(cluster, "the upgrade is finished");
    while cluster.metadata.propose(None, MetadataCommand::RaiseLevel { to: FeatureLevel::NEWEST }).await.is_err() {
        sleep(ms(20)).await;
    }
    if !cluster.metadata.latest_state().keys.map_epoch.is_single_partition() {
        return;
    }
    cluster.network.counters.converted.add(1);
    // The next fault strikes during the consolidation, or during the switch back.
    let awaits_switch = chance(400);
    for _ in 0..4_000 {
        let is_consolidating = || {
            let first = |node: &Arc<super::node::Node>| node.member.routes.partitions()[0].clone();
            cluster
                .network
                .nodes()
                .iter()
                .any(|node| first(node).enter().is_some_and(|it| it.keyspace.is_consolidating()))
        };
        if !cluster.metadata.latest_state().keys.map_epoch.is_single_partition() || !awaits_switch && is_consolidating()
        {
            break;
        }
        sleep(ms(1)).await;
    }
    if chance(600) {
        sleep(ms(below(if awaits_switch { 5 } else { 30 }))).await;
        resizing::crash(cluster).await;
    }
}
