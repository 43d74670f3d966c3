//! Consistent cuts: the replicas of a node, opened for a checkpoint while a transaction barrier holds.
//!
//! The cuts that all nodes make at one barrier have each distributed transaction whole or not at all.

use super::checkpoint::OpenReplica;
use super::manager::ReplicaManager;
use crate::disks::CheckpointUrgency;
use futures::future::{BoxFuture, join_all};
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::PartitionId;
use larder_keyspace::transactions::TransactionId;
use larder_replication::persistence_hooks::checkpoint_reader::CheckpointObstacle;
use openraft::AsyncRuntime;
use siphasher::sip::SipHasher13;
use std::time::Duration;

/// How long a replica may take to reach the barrier. All distributed transactions wait meanwhile.
pub(crate) const OPEN_TIMEOUT: Duration = Duration::from_millis(400);
const POLL_PERIOD: Duration = Duration::from_millis(1);

/// Has all nodes make their cuts at the barrier with the given id.
pub type OpenAll = Box<dyn FnOnce(TransactionId) -> BoxFuture<'static, ()> + Send>;

/// The open replicas. Dropping it closes them.
pub struct Cut {
    pub(crate) replicas: Vec<OpenReplica>,
}

impl<RT: AsyncRuntime> ReplicaManager<RT> {
    /// Opens each replica once it has reached the barrier. `None` if one is too late or busy, or if the node has a
    /// write-ahead log, whose next segment must begin before the replicas are opened.
    pub async fn open_cut(&self, barrier: TransactionId) -> Option<Cut> {
        if self.wal().is_some() {
            return None;
        }
        let each = (0..self.cells().len() as u16).map(|id| self.open_at_barrier(PartitionId(id), barrier));
        let opened = self.host.env.timeout(OPEN_TIMEOUT, join_all(each)).await?;
        let name = SipHasher13::new().hash(&barrier.to_bytes());
        Some(Cut { replicas: self.name_cut(opened.into_iter().flatten().collect(), name) })
    }

    /// Marks replicas as those of one cut. Version 0.6 would drop the mark from the sections that it releases.
    pub(super) fn name_cut(&self, mut replicas: Vec<OpenReplica>, name: u64) -> Vec<OpenReplica> {
        if self.routes.metadata().is_some_and(|it| it.state().level >= FeatureLevel::PARTIAL_TRANSACTIONS) {
            replicas.iter_mut().for_each(|replica| replica.position.cut = Some(name));
        }
        replicas
    }

    /// `None` if the replica is not in memory.
    async fn open_at_barrier(&self, id: PartitionId, barrier: TransactionId) -> Option<OpenReplica> {
        loop {
            let begun = *self.slots[id.index()].begun.lock();
            match self.partition(id).open_reader_at_barrier(barrier) {
                Ok(reader) => return self.describe(id, begun, reader, CheckpointUrgency::Fast),
                Err(CheckpointObstacle::NotHere) => return None,
                Err(CheckpointObstacle::Busy) => (self.host.env.sleep)(POLL_PERIOD).await,
            }
        }
    }
}
