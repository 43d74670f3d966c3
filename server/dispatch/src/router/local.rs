//! Runs commands on the local replica of a partition: at once under its lock, or through its proposer.

use super::Router;
use super::batch_run::{BatchRun, Place};
use super::keys_scan::KeysScan;
use crate::batch::{EncodedBatch, Submission};
use crate::clock::ClockReading;
use crate::local_check::{LocalWork, NotLocal, check_local, estimate_cost};
use crate::replies::busy;
use crate::watched_keys::WatchedKeys;
use bytes::Bytes;
use larder_base::ids::DatabaseNo;
use larder_engine::exec::cost::{self, Cost, OFFLOAD_COST};
use larder_engine::exec::encoded_batch::BatchReader;
use larder_engine::internal::transaction::{claims, only_releases};
use larder_engine::scripting::busy::is_busy_on;
use larder_keyspace::Scope;
use larder_replication::partition::follower_reads::serves_as_follower;
use larder_replication::partition::{
    LockCheck, LockedState, Partition, PartitionGuard, PartitionState, Refusal, Replies, Role, SubBatch,
    SubBatchOutcome, lock_queue, pipelines,
};
use larder_replication::persistence_hooks::write_gate;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{SemaphorePermit, oneshot};

/// A sub-batch, with the keys that its transaction watches.
struct BatchWork<'a> {
    batch: &'a EncodedBatch,
    watched: Option<&'a WatchedKeys>,
}

impl BatchWork<'_> {
    /// Whether held or queued locks keep the batch from running locally (`is_local`), or from being proposed.
    #[inline]
    fn is_blocked(&self, state: &PartitionState, is_local: bool) -> bool {
        let check = LockCheck { is_local, waits: !self.batch.never_waits, has_turn: self.batch.has_turn };
        state.is_blocked_by_locks(&self.batch.bytes, self.watched.map(|watched| &watched.token), check)
    }
}

impl LocalWork for BatchWork<'_> {
    fn scope(&self) -> Scope {
        self.batch.scope()
    }

    fn writes(&self) -> bool {
        self.batch.writes
    }

    /// The node's own steps pass while the WAL's preallocated space lasts: reads and backups may depend on them. Its
    /// rest is for the steps that make keys readable again.
    fn needs_disk_space(&self, state: &PartitionState) -> bool {
        let bytes = &self.batch.bytes;
        let may_use_rest = || self.batch.ordered_epoch.is_some() || only_releases(bytes);
        write_gate::writes(bytes, !state.solo_log_has_space_for(bytes.len()) && !may_use_rest())
    }

    fn is_served_by_follower(&self, state: &mut impl LockedState, partition: &Partition, now_ns: u64) -> bool {
        let mut reader = BatchReader::new(&self.batch.bytes);
        let mut is_served = self.watched.is_none() && self.batch.count > 0;
        while is_served && let Ok(Some(command)) = reader.next_command() {
            is_served = serves_as_follower(state, partition, command.spec, command.args, None, command.options, now_ns);
        }
        is_served
    }

    fn obstacle(&self, state: &PartitionState) -> Option<Refusal> {
        let is_locked = match state.role {
            // A follower has no lock queue.
            Role::Follower(_) => claims::conflicts(state.keyspace.transactions(), &self.batch.bytes),
            _ => self.is_blocked(state, true),
        };
        match is_locked {
            true => Some(Refusal::Locked),
            false => claims::is_misrouted(state.keyspace.ownership(), &self.batch.bytes).then_some(Refusal::Misrouted),
        }
    }

    /// Stops once the sum exceeds [`OFFLOAD_COST`].
    fn cost(&self, state: &mut impl LockedState) -> Cost {
        let mut sum = Cost::from(self.batch.count) * cost::COMMAND;
        let mut reader = BatchReader::new(&self.batch.bytes);
        while self.batch.needs_estimate && sum <= OFFLOAD_COST {
            let Ok(Some(command)) = reader.next_command() else { break };
            sum = sum.saturating_add(estimate_cost(state, command.spec, command.options, command.args));
        }
        sum
    }
}

impl EncodedBatch {
    /// The reply limit, if the batch only reads. Another node may send a limit with any batch, but only reads are cut.
    #[inline]
    pub(super) fn limit_of_reads(&self) -> Option<NonZeroU32> {
        if self.writes || self.scripts { None } else { self.reply_bytes_max }
    }

    /// The arguments of KEYS, if that is the batch's only command.
    fn keys_alone(&self) -> Option<KeysScan> {
        let mut reader = BatchReader::new(&self.bytes);
        let command = reader.next_command().ok()??;
        (self.count == 1 && command.spec.lists_keys()).then(|| KeysScan::new(command.options, &command.args[1]))
    }
}

/// How often waiting commands check the script's running time.
const CHECK_PERIOD: Duration = Duration::from_millis(100);

/// A script has been running for longer than `busy-reply-threshold`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScriptBusy;

impl Router {
    /// Runs an encoded batch on the local replica: at once if it may answer locally, else through a log entry. Refuses
    /// what it cannot serve as a follower. Expensive work is offloaded to another thread, during which the partition
    /// appears locked. KEYS is the exception: it scans in slices.
    pub(crate) fn run_here(
        &self,
        partition: &Arc<Partition>,
        batch: &EncodedBatch,
        watched: Option<&WatchedKeys>,
        now: ClockReading,
    ) -> Submission {
        if let (Some(database), None) = (batch.shares_lock_in, watched)
            && partition.is_worth_sharing()
            && let Some(replies) = self.run_shared(partition, database, batch, now)
        {
            return Submission::Now(SubBatchOutcome::Applied(replies));
        }
        let Some(mut guard) = partition.enter() else { return Submission::Busy };
        // Check the watch before the role, since a change of role makes EXEC nil.
        if watched.is_some_and(|watched| watched.is_dirty(&guard, batch.scope(), now.wall())) {
            return Submission::Now(SubBatchOutcome::Dirty);
        }
        if matches!(guard.role, Role::Solo | Role::Leader) && !partition.has_node_lease(now.boot_ns) {
            return Submission::refused(Refusal::NotLeader(None));
        }
        let work = BatchWork { batch, watched };
        let local_cost = match (check_local(&mut guard, partition, &work, now.boot_ns), guard.role) {
            (Ok(cost), _) => Some(cost),
            (Err(_), Role::Absent) => return Submission::refused(Refusal::NoReplica),
            (Err(_), Role::Follower(leader)) => return Submission::refused(Refusal::NotLeader(leader)),
            (Err(NotLocal::Refused(refusal)), _) => return Submission::refused(refusal),
            (Err(NotLocal::NeedsLog), _) if work.is_blocked(&guard, false) => {
                return Submission::refused(Refusal::Locked);
            }
            (Err(NotLocal::NeedsLog), _) => None,
        };
        if batch.count == 0 {
            return Submission::Now(SubBatchOutcome::Applied(Replies::default()));
        }
        if let Some(map_epoch) = batch.ordered_epoch {
            let (is_alone, is_done) = (guard.role == Role::Solo, guard.keyspace.map_epoch() >= map_epoch);
            if !is_done && !partition.may_order(&guard, map_epoch, self.routes.me()) {
                return Submission::refused(Refusal::NotLeader(None));
            }
            if is_done || is_alone {
                drop(guard);
                if !is_done && !partition.merge_or_split_now(None, map_epoch) {
                    return Submission::refused(Refusal::NotLeader(None));
                }
                return Submission::Now(SubBatchOutcome::Applied(ok()));
            }
        }
        if !guard.serves(batch.scope()) {
            return Submission::refused(Refusal::NotLeader(None));
        }
        if batch.writes && batch.keyed && self.has_lost_migration(partition.id(), &guard.keyspace, batch) {
            return Submission::refused(Refusal::Misrouted);
        }
        if let Some(cost) = local_cost {
            return self.run_locally(partition, guard, batch, cost, now);
        }
        if partition.availability.is_down() {
            return Submission::refused(Refusal::NotLeader(None));
        }
        Self::submit(partition, guard, batch, watched)
    }

    /// Hands a batch to the partition's proposer.
    #[inline]
    fn submit(
        partition: &Arc<Partition>,
        mut guard: PartitionGuard<'_>,
        batch: &EncodedBatch,
        watched: Option<&WatchedKeys>,
    ) -> Submission {
        let scripts = batch.scripts || batch.reply_guard(&mut guard).is_needed();
        let propose = if guard.may_apply_lazily(&batch.bytes) { Partition::propose_lazily } else { Partition::propose };
        let (done, outcome) = oneshot::channel();
        // An entry that moves keys contains nothing else. The proposer ensures that for sub-batches with a watch, so
        // this one gets an empty one.
        let watch =
            watched.map(|watched| watched.token.clone()).or_else(|| batch.ordered_epoch.map(|_| Arc::default()));
        let (client, term_max, grows) = (batch.client, batch.term_max, batch.denyoom);
        let (encoded, count, reply_bytes_max) = (batch.bytes.clone(), batch.count, batch.limit_of_reads());
        let sub_batch = SubBatch { encoded, count, grows, scripts, watch, client, reply_bytes_max, term_max, done };
        let sub_batch =
            if batch.writes { pipelines::give_way(partition, &mut guard, sub_batch) } else { Some(sub_batch) };
        drop(guard);
        sub_batch.into_iter().for_each(|sub_batch| propose(partition, sub_batch));
        Submission::Later(outcome)
    }

    /// Runs reads under the shared lock. `None` if they need the exclusive lock, or cannot run here now.
    #[inline(never)]
    fn run_shared(
        &self,
        partition: &Partition,
        database: DatabaseNo,
        batch: &EncodedBatch,
        now: ClockReading,
    ) -> Option<Replies> {
        let (mut guard, work) = (partition.share(database)?, BatchWork { batch, watched: None });
        check_local(&mut guard, partition, &work, now.boot_ns).ok().filter(|cost| *cost <= OFFLOAD_COST)?;
        let mut run = BatchRun::new(batch, &mut guard, now, self.next_seed());
        if !run.advance(batch, &mut guard, Place::Core, &self.stats.timing) {
            guard.discard();
            return None;
        }
        Some(run.end(&self.stats))
    }

    /// Runs a batch without a log entry.
    fn run_locally(
        &self,
        partition: &Arc<Partition>,
        mut guard: PartitionGuard<'_>,
        batch: &EncodedBatch,
        cost: Cost,
        now: ClockReading,
    ) -> Submission {
        let mut run = BatchRun::new(batch, &mut guard, now, self.next_seed());
        if cost <= OFFLOAD_COST && run.advance(batch, &mut guard, Place::Core, &self.stats.timing) {
            return Submission::Now(SubBatchOutcome::Applied(run.end(&self.stats)));
        }
        self.run_offloaded(partition, guard, batch, now, Box::new(run))
    }

    /// [`Router::run_here`], which waits for offloaded work to end, for locks, and for the outcome.
    pub(crate) async fn run_in_turn(
        &self,
        partition: &Arc<Partition>,
        batch: &EncodedBatch,
        watched: Option<&WatchedKeys>,
        now: ClockReading,
    ) -> SubBatchOutcome {
        match self.run_after_offload(partition, batch, watched, now).await {
            SubBatchOutcome::Refused(Refusal::Locked) => self.run_behind_locks(partition, batch, watched).await,
            outcome => outcome,
        }
    }

    /// Lets a batch that has met a lock wait in the local replica's lock queue, for a limited time, and runs it.
    pub(crate) fn run_behind_locks<'a>(
        &'a self,
        partition: &'a Arc<Partition>,
        batch: &EncodedBatch,
        watched: Option<&'a WatchedKeys>,
    ) -> futures::future::BoxFuture<'a, SubBatchOutcome> {
        let batch = EncodedBatch { has_turn: true, ..batch.clone() };
        Box::pin(async move {
            if !batch.never_waits {
                let ticket = lock_queue::join(partition, &batch.bytes, watched.map(|watched| &watched.token)).await;
                let mut abandoned = std::pin::pin!(self.liveness.until_abandoned(partition.id(), &batch.bytes));
                loop {
                    let has_turn = tokio::select! {
                        biased;
                        () = &mut abandoned => false,
                        has_turn = ticket.turn() => has_turn,
                    };
                    if !has_turn {
                        break;
                    }
                    match self.run_after_offload(partition, &batch, watched, self.now()).await {
                        SubBatchOutcome::Refused(Refusal::Locked) => {}
                        outcome => return outcome,
                    }
                }
            }
            SubBatchOutcome::Refused(Refusal::Locked)
        })
    }

    async fn run_after_offload(
        &self,
        partition: &Arc<Partition>,
        batch: &EncodedBatch,
        watched: Option<&WatchedKeys>,
        mut now: ClockReading,
    ) -> SubBatchOutcome {
        let mut turn = None;
        loop {
            let sent = self.run_here(partition, batch, watched, now);
            drop(turn.take());
            match sent {
                Submission::Now(outcome) => return outcome,
                Submission::Later(outcome) => return outcome.await.unwrap_or(SubBatchOutcome::Uncertain),
                Submission::Forwarded(..) => unreachable!("it runs here"),
                Submission::Busy => match Box::pin(self.turn(partition)).await {
                    Ok(permit) => turn = permit,
                    Err(ScriptBusy) => return SubBatchOutcome::Applied(busy(batch.count)),
                },
            }
            now = self.now();
        }
    }

    fn run_offloaded(
        &self,
        partition: &Arc<Partition>,
        guard: PartitionGuard<'_>,
        batch: &EncodedBatch,
        now: ClockReading,
        mut run: Box<BatchRun>,
    ) -> Submission {
        let (batch, stats) = (batch.clone(), Arc::clone(&self.stats));
        let (done, outcome) = oneshot::channel();
        if let Some(keys) = batch.keys_alone() {
            let (role, term) = (guard.role, guard.term);
            drop(guard);
            let found = keys.find(Arc::clone(partition), role, term, now);
            partition.spawn_task(async move { drop(done.send(found.await)) });
            return Submission::Later(outcome);
        }
        let work = partition.begin_offload(guard);
        partition.offload(move || {
            work.run(|mut state| run.advance(&batch, &mut state, Place::OffloadThread, &stats.timing));
            drop(work);
            let _ = done.send(SubBatchOutcome::Applied(run.end(&stats)));
        });
        Submission::Later(outcome)
    }

    /// [`Partition::turn`], but fails once a script has exceeded `busy-reply-threshold`.
    pub async fn turn<'a>(&self, partition: &'a Partition) -> Result<Option<SemaphorePermit<'a>>, ScriptBusy> {
        tokio::select! {
            biased;
            permit = partition.turn() => Ok(permit),
            () = self.until_busy(partition) => Err(ScriptBusy),
        }
    }

    /// Resolves once a script on a partition has exceeded `busy-reply-threshold`.
    pub(crate) async fn until_busy(&self, partition: &Partition) {
        loop {
            (self.env.sleep)(CHECK_PERIOD).await;
            if partition.worker().is_some_and(|thread| is_busy_on(&*self.node, thread)) {
                return;
            }
        }
    }
}

/// The reply to a step of a merge or split that needs no log entry.
fn ok() -> Replies {
    let bytes = Bytes::from_static(b"+OK\r\n");
    let ends = [bytes.len() as u32].into_iter().collect();
    Replies { bytes, ends, ..Replies::default() }
}
