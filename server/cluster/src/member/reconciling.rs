//! What the reconciler needs of the node that it runs on.

use super::Member;
use crate::planning;
use crate::reconciler::ReconcilerNode;
use crate::reconciler::absences::AbsenceTracker;
use crate::replicas::orders::{Order, OrderReply};
use futures::future::BoxFuture;
use larder_base::env::Env;
use larder_base::ids::{NodeNo, PartitionId};
use larder_base::shards::AGREEMENT_NS;
use larder_metadata::{MetadataPort, MetadataState};
use openraft::AsyncRuntime;
use parking_lot::Mutex;
use std::collections::BTreeSet;

impl<RT: AsyncRuntime> ReconcilerNode for Member<RT> {
    fn no(&self) -> NodeNo {
        self.me.node
    }

    fn metadata(&self) -> &dyn MetadataPort {
        &*self.metadata
    }

    fn send_order(&self, to: NodeNo, order: Order) -> BoxFuture<'_, OrderReply> {
        Box::pin(self.send_order(to, order))
    }

    fn has_wal(&self) -> bool {
        self.replicas.wal().is_some()
    }

    fn is_connected(&self, no: NodeNo) -> bool {
        self.links.is_connected(no)
    }

    fn leader_of(&self, partition: PartitionId) -> Option<NodeNo> {
        self.routes.leader(partition)
    }

    fn term_of(&self, partition: PartitionId) -> u32 {
        self.routes.term(partition)
    }

    fn must_not_lead(&self, no: NodeNo) -> bool {
        if no == self.me.node { self.skew.lock().held_back_ms() > 0 } else { self.skew.lock().must_not_lead(no) }
    }

    fn is_avoided(&self, no: NodeNo) -> bool {
        self.replicas.host.avoided.contains(no)
    }

    fn is_slow(&self, no: NodeNo) -> bool {
        self.replicas.host.avoided.is_slow(no)
    }

    fn unanswered_for_ns(&self, no: NodeNo) -> u64 {
        self.skew.lock().unanswered_for_ns(no, self.boot_ns())
    }

    fn shown_masters(&self) -> Vec<NodeNo> {
        self.routes.topology().shards.masters.iter().map(|master| master.node).collect()
    }

    fn is_redirected_to(&self, no: NodeNo) -> bool {
        let topology = self.routes.topology();
        let was_master =
            topology.shards.has_master_on(no) || topology.has_just_resigned(no, AGREEMENT_NS, self.boot_ns());
        self.metadata.state().shards.has_master_on(no) || topology.shards.version > 0 && was_master
    }

    fn is_cut_off(&self, no: NodeNo) -> bool {
        self.reach.lock().cut_off().contains(&no)
    }

    fn can_spare(&self, state: &MetadataState, no: NodeNo) -> bool {
        planning::can_spare(state, &self.all_stats(), no)
    }

    fn all_stats(&self) -> crate::stats::AllStats {
        Self::all_stats(self)
    }

    fn saves(&self) -> bool {
        self.replicas.retention.saves()
    }

    fn has_handed_over(&self, state: &MetadataState, no: NodeNo) -> bool {
        self.has_handed_over(state, no)
    }

    fn exchange_stalls(&self) -> BTreeSet<PartitionId> {
        self.exchange_stalls()
    }

    fn work(&self) -> &Mutex<BTreeSet<PartitionId>> {
        &self.work
    }

    fn away(&self) -> &AbsenceTracker {
        &self.away
    }

    fn env(&self) -> Env {
        self.env
    }
}
