//! This node's member of the metadata group. It is replaced as a whole when a new generation begins.

use super::disk::{Disk, Fence};
use super::generation::{self, Generation};
use super::group::{MetadataError, MetadataTiming, config};
use super::log::MetadataLog;
use super::machine::MetadataMachine;
use super::network::{PeerFactory, PeerRpc};
use super::state::MetadataState;
use super::types::MetadataTypes;
use crate::DataDirError;
use larder_base::ids::NodeNo;
use openraft::Raft;
use openraft::storage::RaftLogStorage;
use std::path::Path;
use std::sync::Arc;
use tokio::sync::watch;

pub(super) type MetadataRaft = Raft<MetadataTypes, MetadataMachine>;

/// A member of one generation of the group.
#[derive(Clone)]
pub(super) struct RaftMember {
    pub raft: MetadataRaft,
    pub generation: Generation,
    /// Index of the last entry in the log when the member was opened.
    pub opened_at: u64,
    fence: Fence,
}

/// What the members of all generations on this node have in common.
pub(super) struct MemberContext {
    pub me: NodeNo,
    pub peers: Arc<dyn PeerRpc>,
    pub timing: MetadataTiming,
    pub published: watch::Sender<Arc<MetadataState>>,
}

impl RaftMember {
    /// Opens the member whose state is in the file.
    pub async fn open(parts: &MemberContext, disk: &Disk, data_dir: &Path) -> Result<Self, MetadataError> {
        let stored = |error| MetadataError::DataDir(DataDirError::from_io(data_dir, error));
        let disk = disk.fork();
        let generation = generation::current(&disk).await.map_err(stored)?;
        let machine = MetadataMachine::restore(disk.clone(), parts.published.clone()).await.map_err(stored)?;
        let factory = PeerFactory { peers: Arc::clone(&parts.peers), generation, obstacle: disk.obstacle_handle() };
        let config = Arc::new(config(&parts.timing)?);
        let fence = disk.fence();
        let mut log = MetadataLog::new(disk);
        let opened_at = log.get_log_state().await.map_err(stored)?.last_log_id.map_or(0, |id| id.index);
        let raft = Raft::new(u64::from(parts.me.0), config, factory, log, machine)
            .await
            .map_err(|error| MetadataError::Stopped(error.to_string()))?;
        Ok(Self { raft, generation, opened_at, fence })
    }

    /// Stops the member. It no longer accesses the file once this returns.
    pub async fn end(&self) -> Result<(), MetadataError> {
        self.raft.shutdown().await.map_err(|error| MetadataError::Stopped(error.to_string()))?;
        self.fence.revoke();
        Ok(())
    }
}
