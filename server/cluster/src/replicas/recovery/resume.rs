//! After a restart, resumes the replicas whose Raft state is complete on disk under their old ids, so that they need
//! only the entries since (decision 0037).

use super::load::{LoadedReplica, disk_state};
use super::plan::{DiskState, MemoryState, Plan, plan};
use super::replay::speculative_entry;
use crate::replicas::assignment::Assignment;
use crate::replicas::manager::ReplicaManager;
use futures::future::join_all;
use larder_base::ids::{PartitionId, ReplicaId};
use larder_base::planted::{Bug, planted};
use larder_keyspace::{Keyspace, reclaim};
use larder_metadata::MetadataState;
use larder_persist::checkpoint::Section;
use larder_replication::partition::Role;
use larder_replication::partition::entry::SnapshotMeta;
use larder_replication::persistence_hooks::raft_state::RaftState;
use larder_replication::raft::Start;
use openraft::{AsyncRuntime, Instant};
use std::time::Duration;

/// Pause before a disk that has failed is read again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Why a replica cannot resume.
#[derive(Debug, thiserror::Error)]
enum ResumeError {
    #[error("the disk lacks its items, or some of its votes or entries")]
    Incomplete,
    #[error("tags were invalidated while it was stopped")]
    MissedInvalidations,
    #[error("the items saved here cannot be read")]
    Unreadable,
    #[error("another replica knows of votes or acknowledgements that the disk lacks: it was rolled back")]
    RolledBack,
}

impl<RT: AsyncRuntime> ReplicaManager<RT> {
    /// Resumes the replicas whose ids the metadata group has kept, or gives these ids up. No other replica may start
    /// meanwhile.
    pub(crate) async fn resume_all(&self, state: &MetadataState) {
        let own: Vec<_> =
            Assignment::all(state, self.me).filter(|(_, assignment)| assignment.replica < self.me).collect();
        if own.is_empty() {
            return;
        }
        // A replica may have granted a leader's lease just before the restart, and must not vote until it has expired.
        let votes_from = RT::Instant::now() + Duration::from_millis(self.host.timing.election_ms.1);
        own.iter().for_each(|(id, _)| self.partition(*id).set_loading(true));
        let loaded = join_all(own.iter().map(|(id, assignment)| self.load_whole(*id, assignment, votes_from))).await;
        let mut turns = Vec::new();
        for slot in &self.slots {
            turns.push(slot.turn.lock().await);
        }
        if self.is_stopped() {
            return reclaim::later(loaded);
        }
        // Entries that merge or split keys need the sibling replicas, so all are installed before the first one runs.
        let mut starts = Vec::new();
        for ((id, assignment), loaded) in own.iter().zip(loaded) {
            self.configure(*id, assignment);
            match loaded {
                Ok((keyspace, section, raft)) => {
                    tracing::info!(partition = id.0, keys = keyspace.total_len(), "the replica resumes from its disk");
                    let meta =
                        SnapshotMeta { last_log_id: Some(raft.applied), last_membership: raft.membership.clone() };
                    self.partition(*id).install(&meta, keyspace, section.clock, speculative_entry(&section)).await;
                    self.partition(*id).locked().await.role = Role::Follower(None);
                    starts.push((*id, assignment, Start::Stored(Box::new(raft))));
                }
                Err(reason) => {
                    tracing::warn!(partition = id.0, %reason, "the replica cannot resume, and gets a new id");
                    self.request_new_id(*id, assignment.replica);
                }
            }
        }
        for (id, assignment, start) in starts {
            self.start(id, assignment.generation, assignment.replica, start).await;
        }
        own.iter().for_each(|(id, _)| self.partition(*id).set_loading(false));
    }

    /// Loads a replica if the disk has every vote and entry that it acknowledged.
    async fn load_whole(
        &self,
        id: PartitionId,
        assignment: &Assignment,
        votes_from: RT::Instant,
    ) -> Result<(Keyspace, Section, RaftState), ResumeError> {
        loop {
            let stored = self.startup_checkpoint().cloned();
            let disk = self.host.env.off_core(move || disk_state(stored.as_ref(), id)).await;
            match plan(assignment, self.me, MemoryState::Starting, || disk.unwrap_or(DiskState::Nothing)) {
                Plan::Resume => break,
                // The others may need this replica's vote, and the disk may have room again soon.
                Plan::AwaitDisk if !self.is_stopped() => RT::sleep(RETRY_PAUSE).await,
                _ if assignment.has_missed_invalidations() => return Err(ResumeError::MissedInvalidations),
                _ => return Err(ResumeError::Incomplete),
            }
        }
        let Some(LoadedReplica { mut keyspace, section: Some(section), raft: Some(raft), .. }) =
            self.load(id, None, |loaded| loaded).await
        else {
            return Err(ResumeError::Unreadable);
        };
        if planted(Bug::RestartDropsTransactions) {
            *keyspace.transactions_mut() = Default::default();
        }
        RT::sleep_until(votes_from).await;
        let Assignment { generation, replica, .. } = *assignment;
        let voters = assignment.voters.iter().chain(&assignment.planned);
        let others: Vec<ReplicaId> = voters.copied().filter(|other| other.node != replica.node).collect();
        if raft.is_contradicted::<RT>(&self.host, id, generation, &others).await {
            return Err(ResumeError::RolledBack);
        }
        Ok((keyspace, section, raft))
    }
}
