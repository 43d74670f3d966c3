//! Runs commands on the local replica of a partition: at once under its lock, or through its proposer.

use super::Router;
use super::keys_scan::KeysScan;
use crate::batch::{EncodedBatch, Submission};
use crate::clock::ClockReading;
use crate::replies::busy;
use crate::watched_keys::WatchedKeys;
use bytes::Bytes;
use larder_base::limits::REPLY_BYTES_MAX;
use larder_base::planted::{Bug, planted};
use larder_base::random;
use larder_config::setting;
use larder_engine::CommandSpec;
use larder_engine::exec::budget::ReplyBudget;
use larder_engine::exec::cost::{self, Cost, OFFLOAD_COST};
use larder_engine::exec::encoded_batch::{BatchReader, CommandOptions};
use larder_engine::exec::invocation::{Caller, DataCommand, ReplyLimit};
use larder_engine::exec::run::RunOutcome;
use larder_engine::internal::request_id::RequestId;
use larder_engine::internal::transaction::claims;
use larder_keyspace::Scope;
use larder_protocol::{Args, ReplyBuffer};
use larder_replication::partition::{
    LockCheck, Partition, PartitionGuard, PartitionState, Refusal, Replies, Role, SubBatch, SubBatchOutcome,
};
use larder_telemetry::Timing;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{SemaphorePermit, oneshot};

impl EncodedBatch {
    /// Estimates the cost of its commands. Stops once that exceeds [`OFFLOAD_COST`].
    fn estimate_cost(&self, state: &mut PartitionState) -> Cost {
        let mut sum = Cost::from(self.count) * cost::COMMAND;
        let mut reader = BatchReader::new(&self.bytes);
        while self.needs_estimate && sum <= OFFLOAD_COST {
            let Ok(Some(command)) = reader.next_command() else { break };
            sum = sum.saturating_add(estimate_cost(state, command.spec, command.options, command.args));
        }
        sum
    }

    /// Runs its commands, which were inspected before, under the lock of their partition.
    ///
    /// Returns `None` if the replies grow longer than `reply_max`. If that is [`REPLY_BYTES_MAX`], the limit of any
    /// reply, a command whose reply exceeds the [`ReplyBudget`] is answered with an error instead.
    fn run(
        &self,
        state: &mut PartitionState,
        mut now: ClockReading,
        mut seed: u64,
        (reply_max, timing): (usize, &Timing),
    ) -> Option<(Replies, RunOutcome)> {
        let (mut out, mut replies, mut ran) = (ReplyBuffer::default(), Replies::default(), RunOutcome::default());
        let mut reader = BatchReader::new(&self.bytes);
        let mut keys = self.keys.iter().copied();
        if self.keys.len() > 2 {
            state.keyspace.prefetch_items(keys.clone().flatten().take(32));
        }
        let (mut budget, mut skips_rest) = (ReplyBudget::new(state.reply_bytes_max()), false);
        while let Ok(Some(command)) = reader.next_command() {
            if RequestId::read(command.spec, command.args).is_some() {
                continue;
            }
            let key_hash = keys.next().flatten().inspect(|key| state.keyspace.note_located(*key)).map(|(_, hash)| hash);
            out.set_version(command.options.version);
            seed = random::finalize(seed.wrapping_add(1));
            match command.spec.handler.data() {
                Some(_) if skips_rest => {}
                Some(handler) => {
                    let (spec, mark) = (command.spec, out.len());
                    budget.begin(command.continues);
                    let bytes = reply_max.saturating_sub(mark).min(budget.bytes_for(spec, handler.1));
                    let limit =
                        if reply_max < REPLY_BYTES_MAX { ReplyLimit::Abandon(bytes) } else { ReplyLimit::Fail(bytes) };
                    let invocation =
                        now.invocation(Caller::Batch { is_full: self.is_full }, self.client, command.options, seed);
                    let data = DataCommand { spec, handler, args: command.args, key_hash };
                    let execution = state.execute(data, invocation, limit, Some(timing), &mut out);
                    ran += execution.outcome;
                    skips_rest = execution.outcome.rolled_back;
                    budget.spend(out.len() - mark);
                    replies.note(replies.len(), spec, execution.outcome, execution.slow_us);
                    if execution.is_abandoned {
                        return None;
                    }
                    now.pass(command.args.len());
                }
                None => out.error("ERR this command does not work on data"),
            }
            replies.ends.push(out.len() as u32);
        }
        replies.bytes = out.take();
        Some((replies, ran))
    }

    /// The arguments of KEYS, if that is the batch's only command.
    fn keys_alone(&self) -> Option<KeysScan> {
        let mut reader = BatchReader::new(&self.bytes);
        let command = reader.next_command().ok()??;
        (self.count == 1 && command.spec.lists_keys).then(|| KeysScan::new(command.options, &command.args[1]))
    }
}

/// Whether the local replica, whose state the caller has locked, may answer locally, without a log entry. Keys may have
/// moved since the caller chose the partition.
#[inline]
pub fn answers_locally(
    state: &PartitionState,
    partition: &Partition,
    (scope, writes): (Scope, bool),
    now: ClockReading,
) -> bool {
    match state.role {
        _ if !state.keyspace.serves(scope) && !planted(Bug::EmptiedAnswers) => false,
        Role::Solo => partition.has_node_lease(now.boot_ns),
        Role::Leader => {
            let is_settled = !state.has_uncommitted();
            !writes && partition.lease_holds(now.boot_ns) && is_settled
        }
        Role::Follower(_) => planted(Bug::FollowerReads) && !writes,
        Role::Absent => false,
    }
}

/// Estimates the cost of a command.
pub fn estimate_cost(state: &mut PartitionState, spec: &CommandSpec, options: CommandOptions, args: Args<'_>) -> Cost {
    if spec.runs_scripts {
        return if state.is_slow_script(args) { Cost::MAX } else { cost::COMMAND };
    }
    state.keyspace.select(options.database);
    cost::of(spec, args, &state.keyspace)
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
    pub fn run_here(
        &self,
        partition: &Arc<Partition>,
        batch: &EncodedBatch,
        watched: Option<&WatchedKeys>,
        now: ClockReading,
    ) -> Submission {
        let Some(mut guard) = partition.enter() else { return Submission::Busy };
        // Check the watch before the role, since a change of role makes EXEC nil.
        if watched.is_some_and(|watched| watched.is_dirty(&guard, now.wall())) {
            return Submission::Now(SubBatchOutcome::Dirty);
        }
        let role = guard.role;
        match role {
            Role::Absent => return Submission::refused(Refusal::NoReplica),
            Role::Follower(_) if watched.is_none() && batch.is_served_by_follower(&mut guard, partition, now) => {
                return self.run_locally(partition, guard, batch, now);
            }
            Role::Follower(leader) => return Submission::refused(Refusal::NotLeader(leader)),
            Role::Solo | Role::Leader if !partition.has_node_lease(now.boot_ns) => {
                return Submission::refused(Refusal::NotLeader(None));
            }
            Role::Solo | Role::Leader => {}
        }
        let is_local = answers_locally(&guard, partition, (batch.scope(), batch.writes), now);
        let check = LockCheck { is_local, waits: !batch.never_waits, has_turn: batch.has_turn };
        if guard.is_blocked_by_locks(&batch.bytes, watched.map(|watched| &watched.token), check) {
            return Submission::refused(Refusal::Locked);
        }
        if batch.count == 0 {
            return Submission::Now(SubBatchOutcome::Applied(Replies::default()));
        }
        if let Some(map_epoch) = batch.ordered_epoch {
            let (is_alone, is_done) = (guard.role == Role::Solo, guard.keyspace.map_epoch() >= map_epoch);
            if is_done || is_alone {
                drop(guard);
                if !is_done && !partition.merge_or_split_now(None, map_epoch) {
                    return Submission::refused(Refusal::NotLeader(None));
                }
                let bytes = Bytes::from_static(b"+OK\r\n");
                let ends = [bytes.len() as u32].into_iter().collect();
                return Submission::Now(SubBatchOutcome::Applied(Replies { bytes, ends, ..Replies::default() }));
            }
        }
        if !guard.keyspace.serves(batch.scope()) {
            return Submission::refused(Refusal::NotLeader(None));
        }
        if is_local {
            if claims::is_misrouted(guard.keyspace.ownership(), &batch.bytes) {
                return Submission::refused(Refusal::Misrouted);
            }
            return self.run_locally(partition, guard, batch, now);
        }
        let propose = if guard.may_apply_lazily(&batch.bytes) { Partition::propose_lazily } else { Partition::propose };
        drop(guard);
        let (done, outcome) = oneshot::channel();
        // An entry that moves keys contains nothing else. The proposer ensures that for sub-batches with a watch, so
        // this one gets an empty one.
        let watch =
            watched.map(|watched| watched.token.clone()).or_else(|| batch.ordered_epoch.map(|_| Arc::default()));
        let (client, term_max, grows, scripts) = (batch.client, batch.term_max, batch.denyoom, batch.scripts);
        let (encoded, count) = (batch.bytes.clone(), batch.count);
        propose(partition, SubBatch { encoded, count, grows, scripts, watch, client, term_max, done });
        Submission::Later(outcome)
    }

    /// Runs a batch without a log entry.
    fn run_locally(
        &self,
        partition: &Arc<Partition>,
        mut guard: PartitionGuard<'_>,
        batch: &EncodedBatch,
        now: ClockReading,
    ) -> Submission {
        let seed = self.next_seed();
        if batch.estimate_cost(&mut guard) <= OFFLOAD_COST {
            let reply_max = if batch.writes { REPLY_BYTES_MAX } else { cost::REPLY_BYTES_MAX };
            if let Some((replies, ran)) = batch.run(&mut guard, now, seed, (reply_max, &self.stats.timing)) {
                ran.count_changes(&self.stats);
                return Submission::Now(SubBatchOutcome::Applied(replies));
            }
        }
        self.run_offloaded(partition, guard, batch, now, seed)
    }

    /// [`Dispatcher::run_here`], which waits for offloaded work to end, for locks, and for the outcome.
    pub async fn run_in_turn(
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
    pub fn run_behind_locks<'a>(
        &'a self,
        partition: &'a Arc<Partition>,
        batch: &EncodedBatch,
        watched: Option<&'a WatchedKeys>,
    ) -> futures::future::BoxFuture<'a, SubBatchOutcome> {
        let batch = EncodedBatch { has_turn: true, ..batch.clone() };
        Box::pin(async move {
            if !batch.never_waits {
                let ticket = partition.join_lock_queue(&batch.bytes, watched.map(|watched| &watched.token)).await;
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
                Submission::Later(outcome) | Submission::Traced(outcome, _) => {
                    return outcome.await.unwrap_or(SubBatchOutcome::Uncertain);
                }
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
        seed: u64,
    ) -> Submission {
        let (batch, stats) = (batch.clone(), Arc::clone(&self.stats));
        let (done, outcome) = oneshot::channel();
        if let Some(keys) = batch.keys_alone() {
            let standing = (guard.role, guard.term);
            drop(guard);
            let found = keys.find(Arc::clone(partition), standing, now);
            partition.spawn_task(async move { drop(done.send(found.await)) });
            return Submission::Later(outcome);
        }
        let work = partition.begin_offload(guard);
        partition.offload(move || {
            let ran = work.run(|state| batch.run(state, now, seed, (REPLY_BYTES_MAX, &stats.timing)));
            drop(work);
            let (replies, ran) = ran.unwrap_or_default();
            ran.count_changes(&stats);
            let _ = done.send(SubBatchOutcome::Applied(replies));
        });
        Submission::Later(outcome)
    }

    /// [`Partition::turn`], but fails once a script has exceeded `busy-reply-threshold`.
    pub async fn turn<'a>(&self, partition: &'a Partition) -> Result<Option<SemaphorePermit<'a>>, ScriptBusy> {
        let mut turn = Box::pin(partition.turn());
        loop {
            let next_check = (self.env.sleep)(CHECK_PERIOD);
            match futures::future::select(&mut turn, next_check).await {
                futures::future::Either::Left((permit, _)) => return Ok(permit),
                futures::future::Either::Right(_) if self.is_busy(partition) => return Err(ScriptBusy),
                futures::future::Either::Right(_) => {}
            }
        }
    }

    fn is_busy(&self, partition: &Partition) -> bool {
        let threshold = Duration::from_millis(self.node.settings().number(setting!("busy-reply-threshold")));
        let running = partition.worker().and_then(|thread| self.node.clients().scripts.running.on(thread));
        !threshold.is_zero() && running.is_some_and(|time| time > threshold)
    }
}
