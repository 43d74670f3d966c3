//! Routes read-only batches to followers: to this node's replica, or to one in its zone.

use super::Router;
use crate::batch::{EncodedBatch, RoutedBatch};
use crate::clock::ClockReading;
use larder_base::ids::NodeNo;
use larder_engine::CommandSpec;
use larder_engine::exec::encoded_batch::BatchReader;
use larder_replication::partition::Partition;
use larder_replication::partition::follower_reads::is_follower_read;

impl EncodedBatch {
    fn has_command(&self, is_sought: impl Fn(&CommandSpec) -> bool) -> bool {
        let mut reader = BatchReader::new(&self.bytes);
        std::iter::from_fn(|| Some(reader.next_command().ok()??.spec)).any(is_sought)
    }

    fn is_for_followers(&self) -> bool {
        !self.writes && self.count > 0 && !self.has_command(|spec| !is_follower_read(spec))
    }

    /// Whether the local follower should sync with its leader first: to serve this batch by the read index, or because
    /// the leader's reply has to include the reads that were served here.
    pub(crate) fn needs_sync(&self, partition: &Partition, now: ClockReading) -> bool {
        let hints = &partition.read_hints;
        hints.is_wanted(now.boot_ns)
            && (hints.uses_read_index() && self.is_for_followers() || self.has_command(|spec| spec.reports_accesses))
    }
}

impl Router {
    /// Prepares the local followers for the batches of a client, which have arrived by `now`.
    pub async fn sync_followers(&self, batches: &[RoutedBatch], now: ClockReading) {
        let due = batches.iter().filter(|routed| routed.batch.needs_sync(&routed.partition, now));
        let syncs: Vec<_> = due.map(|routed| routed.partition.sync_with_leader()).collect();
        if !syncs.is_empty() {
            futures::future::join_all(syncs).await;
        }
    }

    /// For a node without a replica: a follower in its zone that may serve a batch, unless the leader is there, too.
    pub(crate) fn follower_in_zone(&self, routed: &RoutedBatch, leader: NodeNo, now: ClockReading) -> Option<NodeNo> {
        if routed.batch.writes || !self.routes.has_zone() || !self.node.settings().live().follower_reads() {
            return None;
        }
        let topology = self.routes.topology();
        let zone = topology.node(topology.me)?.zone.as_ref()?;
        let is_near = |no: &NodeNo| {
            topology
                .node(*no)
                .is_some_and(|node| *no != topology.me && node.is_healthy() && node.zone.as_ref() == Some(zone))
        };
        let follower = topology.owners.get(routed.partition.id().index())?.replicas.iter().copied().find(is_near)?;
        let is_better = !is_near(&leader)
            && !routed.partition.read_hints.avoids_followers(now.boot_ns)
            && routed.batch.is_for_followers();
        is_better.then_some(follower)
    }
}
