//! After a restart, begins this node's copies with the items that it has saved, where their leaders still have the entries since.
//!
//! Such a copy has a new id and votes only once it has caught up, like one that begins empty (decision 0037). Whatever goes wrong
//! here, it begins empty after all.

use super::assignment::Assignment;
use super::copies::Copies;
use crate::clock::UnixMs;
use crate::ids::{CopyId, PartitionId};
use crate::keyspace::{Keyspace, Shape, reclaim};
use crate::level::Level;
use crate::partition::entry::{LeaderId, LogId};
use crate::raft::{Return, Start};
use crate::saves::{Kept, Position, SaveError};
use openraft::{AsyncRuntime, Instant};
use std::sync::Arc;
use std::thread;
use std::time::Duration;
use tokio::sync::oneshot;

/// How long a leader is looked for, and the pause between two tries. Links have to come up, and an election may be under way.
const SEARCH_MAX: Duration = Duration::from_secs(3);
const SEARCH_PAUSE: Duration = Duration::from_millis(50);

/// How much less the system prefers the threads that load items (nice(2)).
const NICENESS: i32 = 10;

/// It is tried once for each partition in the life of a process.
#[derive(Default)]
pub(super) enum Resuming {
    #[default]
    Untried,
    /// With what the directory has said last.
    UnderWay(Assignment),
    Over,
}

/// Why a copy begins empty.
#[derive(Debug, thiserror::Error)]
enum Unfit {
    #[error("none of them are saved here")]
    Nothing,
    #[error("those saved here cannot be read")]
    Unreadable,
    #[error(
        "since those here were saved, too much was written, keys were joined or spread, or their last writes were taken back"
    )]
    Outdated,
    #[error("no leader has said whether those saved here are of use")]
    NoLeader,
}

fn tell(id: PartitionId, reason: Unfit) {
    tracing::info!(partition = id.0, %reason, "the copy gets all items from its leader");
}

/// Saved items, the partition's clock then, and their last entry.
type Loaded = (Keyspace, UnixMs, LogId);

impl<RT: AsyncRuntime> Copies<RT> {
    /// Sets out to begin a copy with saved items. Returns false if it has to begin empty now.
    pub(super) fn resume(self: &Arc<Self>, id: PartitionId, assignment: &Assignment) -> bool {
        let slot = &self.slots[id.index()];
        let is_former = |voter: &CopyId| voter.node == self.me.node && *voter < assignment.copy;
        let is_promising = assignment.level >= Level::SAVED_ITEMS
            && !assignment.is_lost
            && assignment.voters.iter().any(is_former)
            && slot.begun.lock().is_none();
        let mut resuming = slot.resuming.lock();
        match (std::mem::replace(&mut *resuming, Resuming::Over), self.kept()) {
            (Resuming::Untried, Some(kept)) if is_promising && kept.may_have_items() => {
                (self.cores[self.core_of(id)])(Box::pin(Arc::clone(self).try_to_resume(id, Arc::clone(kept))));
            }
            (Resuming::Untried, _) if is_promising => {
                tell(id, Unfit::Nothing);
                return false;
            }
            (Resuming::UnderWay(_), _) if is_promising => {}
            _ => return false,
        }
        *resuming = Resuming::UnderWay(assignment.clone());
        true
    }

    async fn try_to_resume(self: Arc<Self>, id: PartitionId, kept: Arc<Kept>) {
        let loaded = self.load_own(id, kept).await;
        let slot = &self.slots[id.index()];
        let _turn = slot.turn.lock().await;
        let resuming = std::mem::replace(&mut *slot.resuming.lock(), Resuming::Over);
        let Resuming::UnderWay(assignment) = resuming else { return reclaim::later(loaded) };
        let (keyspace, clock, last) = match loaded {
            Ok(loaded) => loaded,
            Err(reason) => {
                tell(id, reason);
                return self.begin_empty(id, &assignment).await;
            }
        };
        tracing::info!(partition = id.0, keys = keyspace.total_len(), "the copy goes on from the saved items");
        self.partition(id).install_saved(last, keyspace, clock).await;
        self.start(id, assignment.generation, assignment.copy, Start::Saved(last)).await;
    }

    /// Loads the saved items of a partition, if its leader can go on behind them.
    async fn load_own(&self, id: PartitionId, kept: Arc<Kept>) -> Result<Loaded, Unfit> {
        // To find out what was saved may mean to repeat a long log.
        self.ask_leader(id, None).await?;
        let _turn = self.loads.acquire().await;
        let (partition, files) = (Arc::clone(self.partition(id)), Arc::clone(&kept));
        let found = self.off_core(move || files.section(id)).await.and_then(Result::ok).ok_or(Unfit::Unreadable)?;
        let (file, section) = found.ok_or(Unfit::Nothing)?;
        let Position { generation, applied: (term, node_id, index), .. } = section.position;
        let last = LogId { leader_id: LeaderId { term, node_id }, index };
        if section.early.is_some() || self.resumes(id).is_none_or(|now| now.generation != generation) {
            return Err(Unfit::Outdated);
        }
        self.ask_leader(id, Some((last, section.shape().ok_or(Unfit::Unreadable)?))).await?;
        let (clock, tick) = (section.clock, (self.host.world.tick)());
        let load = move || {
            let loaded = behind_clients(|| file.load(&section, partition.seed(), tick, |_| ()))?;
            let failed = |error: &SaveError| {
                tracing::warn!(partition = id.0, %error, "saved items cannot be loaded");
                kept.keep_copy();
            };
            let mut keyspace = loaded.inspect_err(failed).ok()?;
            // What takes long is done before anybody needs the lock.
            keyspace.succeed(&partition.lock().keyspace);
            Some(keyspace)
        };
        Ok((self.off_core(load).await.flatten().ok_or(Unfit::Unreadable)?, clock, last))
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

    /// What the directory wants of a partition, unless its saved items are not needed any more.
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

/// Does work that no client waits for with the processor time that clients leave. `None` if there is no thread for it.
fn behind_clients<T: Send>(work: impl FnOnce() -> T + Send) -> Option<T> {
    let gently = || {
        // A thread cannot get its priority back, so this is one of its own.
        let _ = rustix::process::setpriority_process(None, NICENESS);
        work()
    };
    thread::scope(|scope| thread::Builder::new().name("load".into()).spawn_scoped(scope, gently).ok()?.join().ok())
}
