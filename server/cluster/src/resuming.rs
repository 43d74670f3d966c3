//! After a restart, starts this node's replicas from its disk, so that they need only the entries since (decision
//! 0037).
//!
//! A replica whose Raft state is complete resumes under its old id, provided that the metadata group has kept the id.
//! Any other replica gets a new id. It still starts from the stored items and log if its leader can continue from
//! there, and empty otherwise.

use super::assignment::Assignment;
use super::copies::Copies;
use super::directory::{DirectoryCommand, DirectoryState};
use super::keeping::raft_state;
use super::member::Member;
use futures::future::join_all;
use larder_base::ids::{CopyId, PartitionId};
use larder_base::level::Level;
use larder_keyspace::{Keyspace, Shape, reclaim};
use larder_persist::checkpoint::{SaveError, SaveFile, Section};
use larder_replication::partition::Role;
use larder_replication::partition::entry::{LogId, SnapshotMeta};
use larder_replication::raft::{RaftState, Return, Start, early_entry, log_id};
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
pub(super) enum Resuming {
    #[default]
    Untried,
    /// In progress, with the latest assignment.
    UnderWay(Assignment),
    Over,
}

/// Why a replica cannot start from disk.
#[derive(Debug, thiserror::Error)]
enum Unfit {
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

fn log_empty_start(id: PartitionId, reason: Unfit) {
    tracing::info!(partition = id.0, %reason, "the replica gets all items from its leader");
}

/// A section of the checkpoint, in memory.
struct Loaded {
    section: Section,
    keyspace: Keyspace,
    raft: RaftState,
}

impl<RT: AsyncRuntime> Copies<RT> {
    /// Resumes the replicas whose ids the metadata group has kept, or gives these ids up. No other replica may start
    /// meanwhile.
    pub(super) async fn resume_all(&self, state: &DirectoryState) {
        let own: Vec<_> = Assignment::all(state, self.me).filter(|(_, assignment)| assignment.copy < self.me).collect();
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
                    self.give_up(*id, assignment.copy);
                }
            }
        }
        for (id, assignment, start) in starts {
            self.start(id, assignment.generation, assignment.copy, start).await;
        }
        own.iter().for_each(|(id, _)| self.partition(*id).set_loading(false));
    }

    /// Loads a replica if the disk has every vote and entry that it acknowledged.
    async fn load_whole(
        &self,
        id: PartitionId,
        assignment: &Assignment,
        votes_from: RT::Instant,
    ) -> Result<Loaded, Unfit> {
        let (file, section) = loop {
            match self.find_section(id).await {
                // The others may need this replica's vote, and the disk may have room again soon.
                Err(Unfit::DiskFails) if !self.is_stopped() => RT::sleep(RETRY_PAUSE).await,
                found => break found?,
            }
        };
        let (position, copy) = (section.position, assignment.copy);
        let is_own = section.raft.is_some_and(|raft| raft.copy == copy) && position.generation == assignment.generation;
        if !is_own || !(position.is_final || position.is_logged) {
            return Err(Unfit::Incomplete);
        }
        let loaded = self.load_section(file, section, copy).await?;
        RT::sleep_until(votes_from).await;
        let voters = assignment.voters.iter().chain(&assignment.planned);
        let others: Vec<CopyId> = voters.copied().filter(|other| other.node != copy.node).collect();
        if loaded.raft.is_contradicted::<RT>(&self.host, (id, position.generation), &others).await {
            return Err(Unfit::RolledBack);
        }
        let limit_bytes = self.host.room.limit_bytes();
        if limit_bytes > 0
            && others.len() > 1
            && loaded.keyspace.memory_bytes() > DOUBLED_BYTES_MAX.max(limit_bytes / 4)
        {
            let question = Return { partition: id, generation: position.generation, from: copy, others: &others };
            if question.is_possible(&self.host, Some((loaded.raft.applied, loaded.keyspace.shape()))).await
                == Some(false)
            {
                reclaim::later(loaded);
                return Err(Unfit::Outdated);
            }
        }
        Ok(loaded)
    }

    /// Starts an attempt to load a replica with a new id from disk. Returns false if it must start empty now.
    pub(super) fn resume(self: &Arc<Self>, id: PartitionId, assignment: &Assignment) -> bool {
        let slot = &self.slots[id.index()];
        let is_former = |voter: &CopyId| voter.node == self.me.node && *voter < assignment.copy;
        let is_promising = assignment.level >= Level::SAVED_ITEMS
            && !assignment.is_lost
            && assignment.voters.iter().any(is_former)
            && slot.begun.lock().is_none();
        let mut resuming = slot.resuming.lock();
        match std::mem::replace(&mut *resuming, Resuming::Over) {
            Resuming::Untried if is_promising && self.kept().is_some_and(|kept| kept.may_have_items()) => {
                (self.cores[self.core_of(id)])(Box::pin(Arc::clone(self).try_to_resume(id)));
            }
            Resuming::Untried if is_promising => {
                log_empty_start(id, Unfit::Nothing);
                return false;
            }
            Resuming::UnderWay(_) if is_promising => {}
            _ => return false,
        }
        *resuming = Resuming::UnderWay(assignment.clone());
        true
    }

    async fn try_to_resume(self: Arc<Self>, id: PartitionId) {
        let loaded = self.load_vouched(id).await;
        let slot = &self.slots[id.index()];
        let _turn = slot.turn.lock().await;
        let resuming = std::mem::replace(&mut *slot.resuming.lock(), Resuming::Over);
        let (Resuming::UnderWay(assignment), false) = (resuming, self.is_stopped()) else {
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
                self.start(id, assignment.generation, assignment.copy, start).await;
            }
            Err(reason) => {
                log_empty_start(id, reason);
                self.begin_empty(id, &assignment).await;
            }
        }
    }

    /// Loads the stored state of a partition, if its leader can continue from it.
    async fn load_vouched(&self, id: PartitionId) -> Result<Loaded, Unfit> {
        // Finding the stored state may require replaying a long WAL, so check for a leader first.
        self.ask_leader(id, None).await?;
        let (file, section) = self.find_section(id).await?;
        let now =
            self.resumes(id).filter(|now| now.generation == section.position.generation && section.early.is_none());
        let (now, last) = now.zip(log_id(section.position.applied)).ok_or(Unfit::Outdated)?;
        self.ask_leader(id, Some((last, section.shape().ok_or(Unfit::Unreadable)?))).await?;
        self.load_section(file, section, now.copy).await
    }

    async fn find_section(&self, id: PartitionId) -> Result<(Arc<SaveFile>, Section), Unfit> {
        let kept = Arc::clone(self.kept().ok_or(Unfit::Nothing)?);
        let _turn = self.loads.acquire().await;
        let found = self.off_core(move || kept.section(id)).await.ok_or(Unfit::Unreadable)?;
        found
            .map_err(|error| if error.may_pass() { Unfit::DiskFails } else { Unfit::Unreadable })?
            .ok_or(Unfit::Nothing)
    }

    /// Loads a section for the replica `copy`. One without a Raft state gets an empty log.
    async fn load_section(&self, file: Arc<SaveFile>, section: Section, copy: CopyId) -> Result<Loaded, Unfit> {
        let applied = log_id(section.position.applied).ok_or(Unfit::Outdated)?;
        let (partition, kept) = (Arc::clone(self.partition(section.partition)), self.kept().cloned());
        let _turn = self.loads.acquire().await;
        let tick = (self.host.world.tick)();
        let load = move || {
            let kept = kept?;
            let read =
                || Ok((kept.load_section(&file, &section, partition.seed(), tick)?, raft_state(&file, &section)?));
            let failed = |error: &SaveError| {
                tracing::warn!(partition = section.partition.0, %error, "the checkpoint cannot be loaded");
                kept.keep_copy();
            };
            let (mut keyspace, raft) = behind_clients(read)?.inspect_err(failed).ok()?;
            // Do the slow part before the keyspace is installed under the lock.
            keyspace.succeed(&partition.lock().keyspace);
            let (membership, entries) = Default::default();
            let raft = raft.unwrap_or(RaftState { copy, vote: None, applied, membership, purged: applied, entries });
            Some(Loaded { section, keyspace, raft })
        };
        self.off_core(load).await.flatten().ok_or(Unfit::Unreadable)
    }

    /// Puts the items into their partition, and returns what its group starts with.
    async fn install(&self, id: PartitionId, Loaded { section, keyspace, raft }: Loaded) -> Start {
        let meta = SnapshotMeta { last_log_id: Some(raft.applied), last_membership: raft.membership.clone() };
        self.partition(id).install(&meta, keyspace, section.clock, early_entry(&section)).await;
        self.partition(id).locked().await.role = Role::Follower(None);
        Start::Stored(Box::new(raft))
    }

    /// Succeeds if the leader says yes to [`Return::is_possible`].
    async fn ask_leader(&self, id: PartitionId, saved: Option<(LogId, Shape)>) -> Result<(), Unfit> {
        let begun = RT::Instant::now();
        while begun.elapsed() < SEARCH_MAX
            && let Some(Assignment { generation, copy, voters, .. }) = self.resumes(id)
        {
            let others: Vec<CopyId> = voters.into_iter().filter(|voter| voter.node != copy.node).collect();
            let question = Return { partition: id, generation, from: copy, others: &others };
            if let Some(yes) = question.is_possible(&self.host, saved).await {
                return yes.then_some(()).ok_or(Unfit::Outdated);
            }
            RT::sleep(SEARCH_PAUSE).await;
        }
        Err(Unfit::NoLeader)
    }

    /// The partition's assignment while the attempt is in progress; `None` once the stored items are no longer needed.
    fn resumes(&self, id: PartitionId) -> Option<Assignment> {
        match &*self.slots[id.index()].resuming.lock() {
            Resuming::UnderWay(assignment) => Some(assignment.clone()),
            Resuming::Untried | Resuming::Over => None,
        }
    }

    async fn off_core<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let (done, result) = oneshot::channel();
        (self.host.world.work)(Box::new(move || drop(done.send(work()))));
        result.await.ok()
    }
}

impl<RT: AsyncRuntime> Member<RT> {
    /// Notifies the metadata group when all resumed replicas have caught up. Until then no other node may stop.
    pub(super) async fn report_resumed(self: Arc<Self>) {
        let CopyId { node: no, incarnation } = self.me;
        loop {
            let state = self.directory.state();
            if !state.nodes.get(&no).is_some_and(|node| node.resuming) {
                return;
            }
            let lags = |(id, assignment): (PartitionId, Assignment)| {
                assignment.copy < self.me
                    && assignment.voters.contains(&assignment.copy)
                    && !self.copies.group(id).is_some_and(|group| group.is_caught_up_voter())
            };
            if !Assignment::all(&state, self.me).any(lags) {
                let _ = self.directory.propose(DirectoryCommand::Resumed { no, incarnation }).await;
            }
            (self.world.sleep)(SEARCH_PAUSE).await;
        }
    }
}

/// Runs background work on a low-priority thread. `None` if the thread cannot be created.
fn behind_clients<T: Send>(work: impl FnOnce() -> T + Send) -> Option<T> {
    let gently = || {
        // A thread cannot raise its priority again, hence the dedicated thread.
        let _ = rustix::process::setpriority_process(None, NICENESS);
        work()
    };
    thread::scope(|scope| thread::Builder::new().name("load".into()).spawn_scoped(scope, gently).ok()?.join().ok())
}
