//! The transaction barrier, behind which all nodes open the replicas for a checkpoint.
//!
//! While one attempt holds the barrier in all partitions, every other transaction is applied everywhere or nowhere.
//! Commands within one partition do not wait for it.

use crate::Dispatcher;
use crate::commit::attempt::Attempt;
use crate::coordinator::Setback;
use futures::FutureExt;
use futures::future::select_all;
use larder_base::ids::{ClientId, PartitionId};
use larder_base::planted::{Bug, planted};
use larder_cluster::persistence::cut::OpenAll;
use larder_engine::internal::transaction::Intent;
use larder_keyspace::transactions::LockMode;
use std::collections::BTreeMap;
use std::convert::Infallible;

impl Dispatcher {
    /// Calls `open` while the barrier holds. Returns false if it could not be set, or was lifted early.
    pub async fn with_barrier(&self, open: OpenAll) -> bool {
        let attempt = match self.set_barrier(false).await {
            Err(Setback::Conflict(_)) => self.set_barrier(true).await,
            attempt => attempt,
        };
        let Ok(attempt) = attempt else { return false };
        open(attempt.id).await;
        // The commit proves that no lock was released in between.
        attempt.commit(BTreeMap::new(), &[], ClientId::NONE).await.is_ok()
    }

    /// Keeps keys from migrating until the result is dropped, by a barrier in the first partition alone.
    pub async fn suspend_migration(&self) -> Option<impl Send + Sync + use<'_>> {
        let intent = Intent { commit_partition: PartitionId(0), waits: true, mode: LockMode::Barrier, writes: false };
        let mut attempt = Attempt::begin(self, intent);
        attempt.lock_partitions(&[PartitionId(0)], None).await.ok().map(|()| attempt)
    }

    /// Ends a suspension as soon as a partition has no leader: its holder waits for that one, and with it every
    /// transaction in the first partition.
    pub async fn lift_if_held_up(&self, suspension: &mut Option<impl Send>) -> Infallible {
        if suspension.is_some() {
            let partitions = self.routes.key_map().partitions().into_iter();
            select_all(partitions.map(|id| self.until_leaderless(self.partition(id)).boxed())).await;
            *suspension = None;
        }
        std::future::pending().await
    }

    async fn set_barrier(&self, waits: bool) -> Result<Attempt<'_>, Setback> {
        let partitions: Vec<_> = self.routes.partitions().iter().map(|partition| partition.id()).collect();
        self.until_free(&partitions, None).await.map_err(Setback::Failed)?;
        let mode = if planted(Bug::CheckpointsIgnoreTransactions) { LockMode::Keys } else { LockMode::Barrier };
        let mut attempt = Attempt::begin(self, Intent { commit_partition: PartitionId(0), waits, mode, writes: false });
        // The second entry tells the followers that the first is committed, which a heartbeat would do much later.
        for _ in 0..2 {
            attempt.lock_partitions(&partitions, None).await?;
            attempt.intent.waits = false;
        }
        Ok(attempt)
    }
}
