//! Executes the orders of the metadata leader on this node's replicas.

use super::manager::ReplicaManager;
use super::orders::{Order, OrderKind, OrderReply};
use larder_base::ids::{PartitionId, ReplicaId};
use larder_metadata::MembershipId;
use larder_replication::partition::Role;
use larder_replication::raft::{Group, MembershipError, Start};
use openraft::AsyncRuntime;
use std::collections::BTreeSet;
use std::sync::{Arc, atomic};
use std::time::Duration;

/// How long new replicas may take to catch up before an order fails (the metadata leader then repeats it).
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);

impl<RT: AsyncRuntime> ReplicaManager<RT> {
    /// Executes an order of the metadata leader. The order runs to completion even if the leader stops waiting for it.
    pub async fn order(self: Arc<Self>, order: Order) -> OrderReply {
        let id = order.partition;
        if id.index() >= self.slots.len() {
            return OrderReply::Refused("no such partition".into());
        }
        let replicas = Arc::clone(&self);
        let done = self.on_core(id, replicas.execute_order(order)).await;
        done.unwrap_or_else(|| OrderReply::Again("the order was aborted".into()))
    }

    async fn execute_order(self: Arc<Self>, order: Order) -> OrderReply {
        let known = self.metadata_term.fetch_max(order.metadata_term, atomic::Ordering::AcqRel);
        if order.metadata_term < known {
            return OrderReply::Refused(format!("metadata term {} is over, {known} is known", order.metadata_term));
        }
        if order.kind == OrderKind::DiskPositions {
            return OrderReply::DiskPositions(self.disk_positions());
        }
        let id = order.partition;
        if matches!(order.kind, OrderKind::Reshape { .. }) {
            let slot = &self.slots[id.index()];
            let _turn = slot.turn.lock().await;
            if self.partition(id).role() == Role::Solo && !self.is_stopped() {
                let replica = slot.begun.lock().map_or(self.me, |(_, replica)| replica);
                self.start(id, order.generation, replica, Start::Alone).await;
            }
        }
        let Some(group) = self.group(id) else { return OrderReply::NotLeader(self.routes.leader(id)) };
        if group.generation() != order.generation {
            return OrderReply::Refused(format!("generation {} is in force", group.generation()));
        }
        match order.kind {
            OrderKind::Report => return OrderReply::Report(group.report().await),
            OrderKind::Seal => return self.seal(id, group).await,
            _ if group.is_sealed() => {
                return OrderReply::Again("the replica is sealed until the next generation".into());
            }
            _ => {}
        }
        let leader = group.leader();
        let asked = Arc::clone(&group);
        // On the group's core, where leases are sampled.
        let done = self.on_core(id, async move {
            match order.kind {
                OrderKind::Reshape { expected, target, force } => {
                    let target: BTreeSet<ReplicaId> = target.into_iter().collect();
                    let expected = (expected.term, expected.index);
                    asked.change_voters(expected, &target, force, CATCH_UP_TIMEOUT).await
                }
                OrderKind::Transfer { to } => asked.transfer_or_pass_on(to).await,
                OrderKind::Report | OrderKind::Seal | OrderKind::DiskPositions => Ok(()),
            }
        });
        match done.await {
            Some(Ok(()) | Err(MembershipError::Unexpected)) => match group.settled() {
                Some((id, voters)) => OrderReply::Settled {
                    membership: MembershipId { term: id.leader_id.term, index: id.index },
                    voters: voters.into_iter().collect(),
                },
                None => OrderReply::Again("a change is under way".into()),
            },
            Some(Err(MembershipError::NotLeader)) => OrderReply::NotLeader(leader),
            Some(Err(error)) => OrderReply::Again(error.to_string()),
            None => OrderReply::Again("the order was aborted".into()),
        }
    }

    /// Ends this replica's part in its generation and reports the state of its log.
    async fn seal(&self, id: PartitionId, group: Arc<Group<RT>>) -> OrderReply {
        let _turn = self.slots[id.index()].turn.lock().await;
        if !self.group(id).is_some_and(|held| Arc::ptr_eq(&held, &group)) {
            return OrderReply::Again("the replica was replaced".into());
        }
        tracing::info!(partition = id.0, generation = group.generation(), "replica sealed until the next generation");
        let sealed = Arc::clone(&group);
        match self.on_core(id, async move { sealed.seal().await }).await {
            Some(true) => OrderReply::Report(group.report().await),
            _ => OrderReply::Again("the replica is not sealed yet".into()),
        }
    }
}
