//! The checkpoint barrier, under which all nodes open their replicas for a checkpoint.
//!
//! While one attempt holds the barrier in all partitions, every other transaction is applied everywhere or nowhere.
//! Commands within one partition do not wait for it.

use super::Snapshots;
use crate::commit::AbortReason;
use crate::commit::attempt::Attempt;
use larder_base::ids::{ClientId, PartitionId};
use larder_base::planted::{Bug, planted};
use larder_cluster::replicas::cut::OpenAll;
use larder_engine::internal::transaction::Intent;
use larder_keyspace::transactions::LockMode;
use std::collections::BTreeMap;

impl Snapshots {
    /// Calls `open` under the checkpoint barrier. Returns false if that could not be set, or was lifted early.
    pub async fn with_barrier(&self, open: OpenAll) -> bool {
        let attempt = match self.set_barrier(false).await {
            Err(AbortReason::Conflict(_)) => self.set_barrier(true).await,
            attempt => attempt,
        };
        let Ok(attempt) = attempt else { return false };
        open(attempt.id).await;
        // The commit proves that no lock was released in between.
        attempt.commit(BTreeMap::new(), &[], ClientId::NONE).await.is_ok()
    }

    async fn set_barrier(&self, waits: bool) -> Result<Attempt<'_>, AbortReason> {
        let partitions: Vec<_> = self.router.routes.partitions().iter().map(|partition| partition.id()).collect();
        self.router.until_free(&partitions, None).await.map_err(AbortReason::Failed)?;
        let mode = if planted(Bug::CheckpointsIgnoreTransactions) { LockMode::Keys } else { LockMode::Barrier };
        let mut attempt =
            Attempt::begin(&self.resolver, Intent { commit_partition: PartitionId(0), waits, mode, writes: false });
        // The second entry tells the followers that the first is committed, which a heartbeat would do much later.
        for _ in 0..2 {
            attempt.lock_partitions(&partitions, None).await?;
            attempt.intent.waits = false;
        }
        Ok(attempt)
    }
}
