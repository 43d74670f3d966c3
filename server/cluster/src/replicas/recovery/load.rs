//! Loads a replica from this node's disk, off the cores, for a replica that resumes and for a new generation alike.

use super::plan::DiskState;
use crate::replicas::checkpoint::raft_state;
use crate::replicas::manager::ReplicaManager;
use larder_base::clock::UnixMs;
use larder_base::ids::PartitionId;
use larder_keyspace::{Keyspace, KeyspaceShape};
use larder_persist::checkpoint::{CheckpointError, Section, StartupCheckpoint};
use larder_replication::persistence_hooks::raft_state::RaftState;
use openraft::AsyncRuntime;
use std::sync::Arc;
use std::thread;

/// The nice(2) value of the threads that load items while clients are served through other nodes.
const NICENESS: i32 = 10;

/// The saved state of a partition, in memory.
pub(crate) struct LoadedReplica {
    pub keyspace: Keyspace,
    pub clock: UnixMs,
    /// Both are `None` unless the items are exactly those of the partition's section.
    pub section: Option<Section>,
    pub raft: Option<RaftState>,
}

/// What the disk has of a partition. Takes long if the WAL has not been replayed yet.
pub(crate) fn disk_state(stored: Option<&Arc<StartupCheckpoint>>, id: PartitionId) -> DiskState {
    let Some(stored) = stored else { return DiskState::Nothing };
    let Section { position, raft, .. } = match stored.section(id) {
        _ if stored.is_adopted() => return DiskState::Items { generation: 0 },
        Ok(Some((_, section))) => section,
        Ok(None) => return DiskState::Nothing,
        Err(_) => return DiskState::Unknown,
    };
    match raft.filter(|_| position.is_final || position.is_logged) {
        Some(raft) => DiskState::Replica { generation: position.generation, replica: raft.replica },
        None => DiskState::Items { generation: position.generation },
    }
}

impl<RT: AsyncRuntime> ReplicaManager<RT> {
    pub(crate) fn disk_state(&self, id: PartitionId) -> DiskState {
        disk_state(self.startup_checkpoint(), id)
    }

    /// Loads a partition in this shape, or else as it was saved and at low priority. `then` runs on the same thread.
    /// `None` if the disk has nothing of it, or cannot be read, which is logged.
    pub(crate) async fn load<T: Send + 'static>(
        &self,
        id: PartitionId,
        shape: Option<KeyspaceShape>,
        then: impl FnOnce(LoadedReplica) -> T + Send + 'static,
    ) -> Option<T> {
        let (stored, partition) = (Arc::clone(self.startup_checkpoint()?), Arc::clone(self.partition(id)));
        let _turn = self.loads.acquire().await;
        let tick = (self.host.env.tick)();
        let load = move || {
            let read = || {
                let saved = stored.section(id)?.filter(|_| !stored.is_adopted());
                let Some(shape) = shape.or_else(|| saved.as_ref()?.1.shape()) else { return Ok(None) };
                let saved = saved.filter(|(_, section)| section.shape() == Some(shape));
                let raft = saved.as_ref().map(|(file, section)| raft_state(file, section)).transpose()?.flatten();
                let (section, items) = (saved.map(|(_, section)| section), stored.load(id, shape, tick)?);
                Ok(items.map(|(keyspace, clock)| LoadedReplica { keyspace, clock, section, raft }))
            };
            let failed = |error: &CheckpointError| {
                tracing::error!(partition = id.0, %error, "the items saved here cannot be read");
                stored.preserve_damaged();
            };
            let read = if shape.is_some() { read() } else { at_low_priority(read)? };
            let mut loaded = read.inspect_err(failed).ok()??;
            // Do the slow part before the keyspace is installed under the lock.
            loaded.keyspace.inherit_settings(&partition.lock().keyspace);
            Some(then(loaded))
        };
        self.host.env.off_core(load).await.flatten()
    }
}

/// Runs background work on a low-priority thread. `None` if the thread cannot be created.
fn at_low_priority<T: Send>(work: impl FnOnce() -> T + Send) -> Option<T> {
    let gently = || {
        // A thread cannot raise its priority again, hence the dedicated thread.
        larder_base::os::lower_thread_priority(NICENESS);
        work()
    };
    thread::scope(|scope| thread::Builder::new().name("load".into()).spawn_scoped(scope, gently).ok()?.join().ok())
}
