//! After a restart, starts this node's replicas from its disk, so that they need only the entries since (decision
//! 0037).
//!
//! A replica whose Raft state is complete resumes under its old id, provided that the metadata group has kept the id.
//! Any other replica gets a new id. It still starts from the stored items and log if its leader can continue from
//! there, and empty otherwise.

use super::checkpoint::raft_state;
use super::replay::{log_id, speculative_entry};
use crate::member::Member;
use crate::replicas::assignment::Assignment;
use crate::replicas::manager::ReplicaManager;
use futures::future::join_all;
use larder_base::ids::{PartitionId, ReplicaId};
use larder_base::planted::{Bug, planted};
use larder_keyspace::{Keyspace, KeyspaceShape, reclaim};
use larder_metadata::{MetadataCommand, MetadataState};
use larder_persist::checkpoint::{CheckpointError, CheckpointFile, Section};
use larder_replication::partition::Role;
use larder_replication::partition::entry::{LogId, SnapshotMeta};
use larder_replication::persistence_hooks::raft_state::RaftState;
use larder_replication::raft::{RejoinQuery, Start};
use openraft::{AsyncRuntime, Instant};
use std::sync::Arc;
use std::thread;
use std::time::Duration;
use tokio::sync::oneshot;

/// How long to search for a leader, and the pause between attempts. Links have to come up, and an election may be in
/// progress.
const SEARCH_MAX: Duration = Duration::from_secs(3);
const SEARCH_PAUSE: Duration = Duration::from_millis(50);
/// Pause before a disk that has failed is read again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// A replica that needs a snapshot holds its items twice for a while. It starts empty instead if they take more than
/// this, and more than a quarter of the memory limit.
const DOUBLED_BYTES_MAX: usize = 64 << 20;

/// The nice(2) value of the threads that load items.
const NICENESS: i32 = 10;

/// State of the attempt to start a replica with a new id from disk. Each partition gets one attempt per process.
#[derive(Default)]
pub(crate) enum ResumeState {
    #[default]
    Untried,
    /// In progress, with the latest assignment.
    UnderWay(Assignment),
    Over,
}

/// Why a replica cannot start from disk.
#[derive(Debug, thiserror::Error)]
enum ResumeError {
    #[error("none of its items are saved here")]
    Nothing,
    #[error("the items saved here cannot be read")]
    Unreadable,
    #[error("the disk fails or is full")]
    DiskFails,
    #[error("the disk lacks some of its votes or entries")]
    Incomplete,
    #[error("another replica knows of votes or acknowledgements that the disk lacks: it was rolled back")]
    RolledBack,
    #[error("since the checkpoint, too much was written, keys were merged or split, or its last writes were replaced")]
    Outdated,
    #[error("no leader has confirmed that it can continue from the checkpoint")]
    NoLeader,
}

fn log_empty_start(id: PartitionId, reason: ResumeError) {
    tracing::info!(partition = id.0, %reason, "the replica gets all items from its leader");
}

/// A section of the checkpoint, in memory.
struct LoadedReplica {
    section: Section,
    keyspace: Keyspace,
    raft: RaftState,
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
                Ok(loaded) => {
                    tracing::info!(
                        partition = id.0,
                        keys = loaded.keyspace.total_len(),
                        "the replica resumes from its disk"
                    );
                    starts.push((*id, assignment, self.install(*id, loaded).await));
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
    ) -> Result<LoadedReplica, ResumeError> {
        let (file, section) = loop {
            match self.find_section(id).await {
                // The others may need this replica's vote, and the disk may have room again soon.
                Err(ResumeError::DiskFails) if !self.is_stopped() => RT::sleep(RETRY_PAUSE).await,
                found => break found?,
            }
        };
        let (position, replica) = (section.position, assignment.replica);
        let is_own =
            section.raft.is_some_and(|raft| raft.replica == replica) && position.generation == assignment.generation;
        if !is_own || !(position.is_final || position.is_logged) {
            return Err(ResumeError::Incomplete);
        }
        let loaded = self.load_section(file, section, replica).await?;
        RT::sleep_until(votes_from).await;
        let voters = assignment.voters.iter().chain(&assignment.planned);
        let others: Vec<ReplicaId> = voters.copied().filter(|other| other.node != replica.node).collect();
        if loaded.raft.is_contradicted::<RT>(&self.host, (id, position.generation), &others).await {
            return Err(ResumeError::RolledBack);
        }
        let limit_bytes = self.host.budget.limit_bytes();
        if limit_bytes > 0
            && others.len() > 1
            && loaded.keyspace.memory_bytes() > DOUBLED_BYTES_MAX.max(limit_bytes / 4)
        {
            let question =
                RejoinQuery { partition: id, generation: position.generation, from: replica, others: &others };
            if question.is_possible(&self.host, Some((loaded.raft.applied, loaded.keyspace.shape()))).await
                == Some(false)
            {
                reclaim::later(loaded);
                return Err(ResumeError::Outdated);
            }
        }
        Ok(loaded)
    }

    /// Starts an attempt to load a replica with a new id from disk. Returns false if it must start empty now.
    pub(crate) fn resume(self: &Arc<Self>, id: PartitionId, assignment: &Assignment) -> bool {
        let slot = &self.slots[id.index()];
        let is_former = |voter: &ReplicaId| voter.node == self.me.node && *voter < assignment.replica;
        let is_promising =
            !assignment.is_lost && assignment.voters.iter().any(is_former) && slot.begun.lock().is_none();
        let mut resuming = slot.resuming.lock();
        match std::mem::replace(&mut *resuming, ResumeState::Over) {
            ResumeState::Untried
                if is_promising && self.startup_checkpoint().is_some_and(|stored| stored.may_have_items()) =>
            {
                (self.cores[self.core_of(id)])(Box::pin(Arc::clone(self).try_to_resume(id)));
            }
            ResumeState::Untried if is_promising => {
                log_empty_start(id, ResumeError::Nothing);
                return false;
            }
            ResumeState::UnderWay(_) if is_promising => {}
            _ => return false,
        }
        *resuming = ResumeState::UnderWay(assignment.clone());
        true
    }

    async fn try_to_resume(self: Arc<Self>, id: PartitionId) {
        let loaded = self.load_if_leader_accepts(id).await;
        let slot = &self.slots[id.index()];
        let _turn = slot.turn.lock().await;
        let resuming = std::mem::replace(&mut *slot.resuming.lock(), ResumeState::Over);
        let (ResumeState::UnderWay(assignment), false) = (resuming, self.is_stopped()) else {
            return reclaim::later(loaded);
        };
        match loaded {
            Ok(mut loaded) => {
                tracing::info!(
                    partition = id.0,
                    keys = loaded.keyspace.total_len(),
                    "the replica continues from the checkpoint"
                );
                // The vote was that of its predecessor.
                loaded.raft.vote = None;
                let start = self.install(id, loaded).await;
                self.start(id, assignment.generation, assignment.replica, start).await;
            }
            Err(reason) => {
                log_empty_start(id, reason);
                self.begin_empty(id, &assignment).await;
            }
        }
    }

    /// Loads the stored state of a partition, if its leader can continue from it.
    async fn load_if_leader_accepts(&self, id: PartitionId) -> Result<LoadedReplica, ResumeError> {
        // Finding the stored state may require replaying a long WAL, so check for a leader first.
        self.ask_leader(id, None).await?;
        let (file, section) = self.find_section(id).await?;
        let now = self
            .resumes(id)
            .filter(|now| now.generation == section.position.generation && section.speculative.is_none());
        let (now, last) = now.zip(log_id(section.position.applied)).ok_or(ResumeError::Outdated)?;
        self.ask_leader(id, Some((last, section.shape().ok_or(ResumeError::Unreadable)?))).await?;
        self.load_section(file, section, now.replica).await
    }

    async fn find_section(&self, id: PartitionId) -> Result<(Arc<CheckpointFile>, Section), ResumeError> {
        let stored = Arc::clone(self.startup_checkpoint().ok_or(ResumeError::Nothing)?);
        let _turn = self.loads.acquire().await;
        let found = self.off_core(move || stored.section(id)).await.ok_or(ResumeError::Unreadable)?;
        found
            .map_err(|error| if error.is_transient() { ResumeError::DiskFails } else { ResumeError::Unreadable })?
            .ok_or(ResumeError::Nothing)
    }

    /// Loads a section for the replica `replica`. One without a Raft state gets an empty log.
    async fn load_section(
        &self,
        file: Arc<CheckpointFile>,
        section: Section,
        replica: ReplicaId,
    ) -> Result<LoadedReplica, ResumeError> {
        let applied = log_id(section.position.applied).ok_or(ResumeError::Outdated)?;
        let (partition, stored) = (Arc::clone(self.partition(section.partition)), self.startup_checkpoint().cloned());
        let _turn = self.loads.acquire().await;
        let tick = (self.host.env.tick)();
        let load = move || {
            let stored = stored?;
            let read =
                || Ok((stored.load_section(&file, &section, partition.seed(), tick)?, raft_state(&file, &section)?));
            let failed = |error: &CheckpointError| {
                tracing::warn!(partition = section.partition.0, %error, "the checkpoint cannot be loaded");
                stored.preserve_damaged();
            };
            let (mut keyspace, raft) = at_low_priority(read)?.inspect_err(failed).ok()?;
            if planted(Bug::RestartDropsTransactions) {
                *keyspace.transactions_mut() = Default::default();
            }
            // Do the slow part before the keyspace is installed under the lock.
            keyspace.inherit_settings(&partition.lock().keyspace);
            let (membership, entries) = Default::default();
            let raft = raft.unwrap_or(RaftState { replica, vote: None, applied, membership, purged: applied, entries });
            Some(LoadedReplica { section, keyspace, raft })
        };
        self.off_core(load).await.flatten().ok_or(ResumeError::Unreadable)
    }

    /// Puts the items into their partition, and returns what its group starts with.
    async fn install(&self, id: PartitionId, LoadedReplica { section, keyspace, raft }: LoadedReplica) -> Start {
        let meta = SnapshotMeta { last_log_id: Some(raft.applied), last_membership: raft.membership.clone() };
        self.partition(id).install(&meta, keyspace, section.clock, speculative_entry(&section)).await;
        self.partition(id).locked().await.role = Role::Follower(None);
        Start::Stored(Box::new(raft))
    }

    /// Succeeds if the leader says yes to [`RejoinQuery::is_possible`].
    async fn ask_leader(&self, id: PartitionId, saved: Option<(LogId, KeyspaceShape)>) -> Result<(), ResumeError> {
        let begun = RT::Instant::now();
        while begun.elapsed() < SEARCH_MAX
            && let Some(Assignment { generation, replica, voters, .. }) = self.resumes(id)
        {
            let others: Vec<ReplicaId> = voters.into_iter().filter(|voter| voter.node != replica.node).collect();
            let question = RejoinQuery { partition: id, generation, from: replica, others: &others };
            if let Some(yes) = question.is_possible(&self.host, saved).await {
                return yes.then_some(()).ok_or(ResumeError::Outdated);
            }
            RT::sleep(SEARCH_PAUSE).await;
        }
        Err(ResumeError::NoLeader)
    }

    /// The partition's assignment while the attempt is in progress; `None` once the stored items are no longer needed.
    fn resumes(&self, id: PartitionId) -> Option<Assignment> {
        match &*self.slots[id.index()].resuming.lock() {
            ResumeState::UnderWay(assignment) => Some(assignment.clone()),
            ResumeState::Untried | ResumeState::Over => None,
        }
    }

    async fn off_core<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let (done, result) = oneshot::channel();
        (self.host.env.work)(Box::new(move || drop(done.send(work()))));
        result.await.ok()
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
            (self.env.sleep)(SEARCH_PAUSE).await;
        }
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
