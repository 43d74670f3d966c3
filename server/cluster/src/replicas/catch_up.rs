//! Brings a node's replicas up to date for a checkpoint that no barrier coordinates.
//!
//! A write is acknowledged before the followers have applied it, and a distributed transaction before its participants
//! have. A checkpoint with only its prepared commands would depend on the decision, which a later checkpoint of the
//! commit partition no longer has.

use super::manager::ReplicaManager;
use futures::future::join_all;
use larder_base::env::Env;
use larder_replication::partition::Partition;
use openraft::AsyncRuntime;
use std::time::Duration;

/// How long a checkpoint waits. One that lacks a write is better than none.
pub(crate) const TIMEOUT: Duration = Duration::from_millis(500);
const POLL_PERIOD: Duration = Duration::from_millis(1);

/// Waits until the replicas have applied every write that is acknowledged by now. Returns false after a timeout.
pub async fn catch_up<RT: AsyncRuntime>(replicas: &ReplicaManager<RT>) -> bool {
    let env = replicas.host.env;
    let applied = async {
        join_all(replicas.groups().iter().map(|group| group.catch_up())).await;
        join_all(replicas.routes.partitions().iter().map(|partition| until_transactions_end(env, partition))).await;
    };
    env.timeout(TIMEOUT, applied).await.is_some()
}

/// Waits for the transactions that hold locks now, but not for later ones.
async fn until_transactions_end(env: Env, partition: &Partition) {
    let mut ids = Vec::from_iter(partition.locked().await.keyspace.transactions().lock_ids());
    while !ids.is_empty() {
        (env.sleep)(POLL_PERIOD).await;
        let state = partition.locked().await;
        ids.retain(|id| state.keyspace.transactions().lock_of(*id).is_some());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use larder_base::ids::PartitionId;
    use larder_keyspace::transactions::{Conditions, TransactionId};
    use larder_replication::partition::Role;
    use std::pin::pin;

    #[tokio::test]
    async fn a_checkpoint_waits_for_the_transactions_that_were_prepared_before_it() {
        let env = Env::default();
        let partition = Partition::within(env, PartitionId(1), Default::default(), Role::Solo);
        let [earlier, later] = [1, 2].map(|byte| TransactionId::from_bytes(&[byte; 20]).unwrap());
        let prepare = |id| {
            let mut state = partition.lock();
            let conditions = Conditions { now: 0, limits: *state.keyspace.limits() };
            state.keyspace.transactions_mut().begin(id, PartitionId(0), conditions);
        };
        prepare(earlier);
        let mut waiting = pin!(until_transactions_end(env, &partition));
        assert!(env.timeout(5 * POLL_PERIOD, waiting.as_mut()).await.is_none());
        prepare(later);
        partition.lock().keyspace.transactions_mut().unlock(earlier);
        waiting.await;
        assert!(partition.lock().keyspace.transactions().has_locks());
    }
}
