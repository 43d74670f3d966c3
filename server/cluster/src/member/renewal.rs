//! Replica renewal: replaces replicas that have ended with new ones under fresh ids.
//!
//! Raft is safe only while a replica keeps its log and vote. So a replica gets a never used id if the node is assigned
//! a partition that it dropped before, if the replica has failed, or if it cannot resume after a restart. The node
//! allocates the next number of its incarnation sequence, which is durable before any peer sees it, and the metadata
//! group records which replicas use that number.

use super::Member;
use crate::replicas::assignment::Assignment;
use larder_base::ids::{Incarnation, PartitionId, ReplicaId};
use larder_metadata::{MetadataCommand, MetadataError};
use openraft::AsyncRuntime;
use std::sync::Arc;
use std::time::Duration;

const POLL_PERIOD: Duration = Duration::from_millis(50);

/// First and longest pause between two attempts. It protects the disk if a replica fails again and again, or if the
/// others cannot do without the old one yet.
const PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// Runs for the life of the node. `take_number` allocates the next number of the incarnation sequence.
pub(crate) async fn run<RT: AsyncRuntime>(
    member: Arc<Member<RT>>,
    take_number: impl Fn() -> Result<Incarnation, String> + Send + Sync + 'static,
) {
    let Member { replicas, env, .. } = &*member;
    loop {
        replicas.until_ended().await;
        let mut pause = PAUSE.0;
        // Repeat until the metadata group's next state has reached all of these replicas.
        while !replicas.over().is_empty() && !replicas.is_stopped() {
            renew(&member, &take_number).await;
            (env.sleep)(pause).await;
            pause = (pause * 2).min(PAUSE.1);
        }
    }
}

async fn renew<RT: AsyncRuntime>(member: &Member<RT>, take_number: &(impl Fn() -> Result<Incarnation, String> + Sync)) {
    let number = match take_number() {
        Ok(number) => number,
        Err(error) => {
            return tracing::warn!(
                error,
                "replicas cannot be recreated: a new id cannot be stored in the data directory"
            );
        }
    };
    let over: Vec<_> = member.replicas.over().into_iter().map(|(id, replica)| (id.0, replica)).collect();
    let partitions = over.len();
    let is_lost =
        |(id, replica): &&(u16, ReplicaId)| *replica < member.me && member.replicas.group(PartitionId(*id)).is_none();
    let lost = over.iter().filter(is_lost).map(|(id, _)| *id).collect();
    match member.metadata.propose(MetadataCommand::RenewReplicas { number, over, lost }).await {
        Ok(_) => tracing::info!(partitions, number = number.0, "replicas are recreated under a new id"),
        Err(MetadataError::Refused(reason)) => tracing::warn!(%reason, "replicas cannot be recreated yet"),
        Err(error) => larder_base::debug!(%error, "replicas cannot be recreated yet"),
    }
}

impl<RT: AsyncRuntime> Member<RT> {
    /// Notifies the metadata group when all resumed replicas have caught up. Until then no other node may stop.
    pub(crate) async fn report_resumed(self: Arc<Self>) {
        let ReplicaId { node: no, incarnation } = self.me;
        loop {
            let state = self.metadata.state();
            if !state.nodes.get(&no).is_some_and(|node| node.resuming) {
                return;
            }
            let lags = |(id, assignment): (PartitionId, Assignment)| {
                assignment.replica < self.me
                    && assignment.voters.contains(&assignment.replica)
                    && !self.replicas.group(id).is_some_and(|group| group.is_caught_up_voter())
            };
            if !Assignment::all(&state, self.me).any(lags) {
                let _ = self.metadata.propose(MetadataCommand::Resumed { no, incarnation }).await;
            }
            (self.env.sleep)(POLL_PERIOD).await;
        }
    }
}
