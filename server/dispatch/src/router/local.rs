//! Runs commands on the local replica of a partition: at once under its lock, or through its proposer.

use super::keys_scan::KeysScan;
use crate::busy::{ScriptBusy, busy};
use crate::watches::WatchedKeys;
use crate::{ClockReading, Dispatcher};
use bytes::{Bytes, BytesMut};
use larder_base::ids::{ClientId, NodeNo};
use larder_base::limits::REPLY_BYTES_MAX;
use larder_base::map_epoch::PartitionMapEpoch;
use larder_base::planted::{Bug, planted};
use larder_base::random;
use larder_engine::CommandSpec;
use larder_engine::exec::budget::ReplyBudget;
use larder_engine::exec::cost::{self, Cost, OFFLOAD_COST};
use larder_engine::exec::encoded_batch::{self, BatchError, BatchReader, CommandOptions};
use larder_engine::exec::invocation::{Caller, DataCommand, Invocation, ReplyLimit};
use larder_engine::exec::run::RunOutcome;
use larder_engine::internal::merge::map_epoch_of;
use larder_engine::internal::request_id::RequestId;
use larder_engine::internal::transaction::{APPLY, Intent, claims};
use larder_keyspace::{HashSeed, Scope};
use larder_protocol::{Args, Flags, KeySpec, ReplyBuffer, Slot, slot_of};
use larder_replication::partition::{
    ANY_TERM, LockCheck, OutcomeTracker, Partition, PartitionGuard, PartitionState, Refusal, Replies, Role, SubBatch,
    SubBatchOutcome,
};
use larder_telemetry::Timing;
use smallvec::SmallVec;
use std::sync::Arc;
use tokio::sync::oneshot;

/// The outcome of an encoded batch that was sent to a replica, or a channel for it.
pub enum Submission {
    Now(SubBatchOutcome),
    /// The outcome will arrive here. If the sender is dropped, it is unknown.
    Later(oneshot::Receiver<SubBatchOutcome>),
    /// The outcome will arrive from another node. If it is lost, this node can recover it
    /// ([`Dispatcher::recover_outcome`]).
    Traced(oneshot::Receiver<SubBatchOutcome>, OutcomeTracker),
    /// Nothing was done, since offloaded work holds the partition. The caller waits for its turn and sends the batch
    /// again.
    Busy,
}

impl Submission {
    pub fn refused(refusal: Refusal) -> Self {
        Self::Now(SubBatchOutcome::Refused(refusal))
    }

    pub fn forwarded(outcome: oneshot::Receiver<SubBatchOutcome>, trace: Option<OutcomeTracker>) -> Self {
        match trace {
            Some(trace) => Self::Traced(outcome, trace),
            None => Self::Later(outcome),
        }
    }

    pub async fn outcome(self) -> SubBatchOutcome {
        self.traced_outcome().await.0
    }

    /// The outcome, and the trace for recovering it if it is unknown.
    pub async fn traced_outcome(self) -> (SubBatchOutcome, Option<OutcomeTracker>) {
        match self {
            Self::Now(outcome) => (outcome, None),
            Self::Later(outcome) => (outcome.await.unwrap_or(SubBatchOutcome::Uncertain), None),
            Self::Traced(outcome, trace) => (outcome.await.unwrap_or(SubBatchOutcome::Uncertain), Some(trace)),
            Self::Busy => (SubBatchOutcome::Refused(Refusal::Unreachable), None),
        }
    }
}

/// An encoded batch of commands for one partition, with a summary of their properties.
#[derive(Debug, Clone)]
pub struct EncodedBatch {
    pub bytes: Bytes,
    pub count: u32,
    /// Whether one of them may change data.
    pub writes: bool,
    /// Whether one of them may need memory.
    pub denyoom: bool,
    /// Whether one of them runs scripts.
    pub scripts: bool,
    /// Whether scripts must not take more memory.
    pub is_full: bool,
    /// Whether their cost has to be estimated before they run.
    pub needs_estimate: bool,
    /// The client that has sent them.
    pub client: ClientId,
    /// The last term in which they may be appended to the log ([`SubBatch::term_max`]).
    pub term_max: u64,
    /// Whether its commands name their keys, so that the partition must hold those. Other commands apply to whichever
    /// keys the partition has.
    pub keyed: bool,
    /// The partition map epoch that it brings its partition to, if it is a merge or split command.
    pub ordered_epoch: Option<PartitionMapEpoch>,
    /// Whether it is refused at once if its keys are locked.
    pub never_waits: bool,
    /// Whether its sender holds locks, and so looks for the leader only briefly.
    pub is_brief: bool,
    /// Whether the lock queue has given it its turn.
    pub has_turn: bool,
    /// Slot and hash of the key of each command that has exactly one. Empty unless [`EncodedBatch::inspect`] built the
    /// batch.
    pub keys: SmallVec<[Option<(Slot, u64)>; 4]>,
}

impl EncodedBatch {
    /// A batch for commands with keys, as the base for struct update syntax.
    #[inline]
    pub fn empty(client: ClientId) -> Self {
        Self {
            bytes: Bytes::new(),
            count: 0,
            writes: false,
            denyoom: false,
            scripts: false,
            is_full: false,
            needs_estimate: false,
            client,
            term_max: ANY_TERM,
            keyed: true,
            ordered_epoch: None,
            never_waits: false,
            is_brief: false,
            has_turn: false,
            keys: SmallVec::new(),
        }
    }

    /// Builds a batch by inspecting each of the encoded commands. `seed` is the seed of the key hash.
    pub fn inspect(bytes: Bytes, seed: HashSeed) -> Result<Self, BatchError> {
        let mut batch = Self { bytes: bytes.clone(), keyed: false, ..Self::empty(ClientId::NONE) };
        let mut reader = BatchReader::new(&bytes);
        while let Some(command) = reader.next_command()? {
            if RequestId::read(command.spec, command.args).is_some() {
                continue;
            }
            let key_at = command.spec.keys.single();
            let key = command.args.get(key_at).filter(|_| key_at != 0);
            batch.keys.push(key.map(|key| (slot_of(key), seed.hash(key))));
            batch.keyed |= command.spec.keys != KeySpec::None;
            batch.ordered_epoch = map_epoch_of(command.spec, command.args);
            batch.never_waits |= Intent::of(command.spec, command.args).is_some_and(|intent| !intent.waits);
            batch.count += 1;
            batch.writes |= command.spec.handler.data().is_some_and(|(_, writes)| writes);
            batch.scripts |= command.spec.runs_scripts;
            batch.denyoom |= command.spec.flags.contains(Flags::DENYOOM)
                || planted(Bug::ApplyNeedsMemory) && command.spec.id == APPLY.id;
            batch.needs_estimate |= cost::depends_on_keys(command.spec) || command.args.len() > cost::ARGUMENTS_MANY;
        }
        Ok(batch)
    }
}

impl EncodedBatch {
    /// The scope of keys that it needs in its partition.
    pub fn scope(&self) -> Scope {
        encoded_batch::scope(&self.bytes)
    }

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

    /// The batch without the commands that are refused, and for each command whether it was left out.
    pub fn without(&self, is_refused: fn(&CommandSpec) -> bool) -> Result<(Self, Vec<bool>), BatchError> {
        let (mut bytes, mut refused) = (BytesMut::new(), Vec::new());
        let mut rest =
            Self { bytes: Bytes::new(), count: 0, writes: false, denyoom: false, keys: SmallVec::new(), ..*self };
        let mut reader = BatchReader::new(&self.bytes);
        while let Some(command) = reader.next_command()? {
            let needs = is_refused(command.spec);
            refused.push(needs);
            if !needs {
                encoded_batch::encode(&mut bytes, command.spec, command.options, command.args);
                rest.count += 1;
                rest.writes |= command.spec.handler.data().is_some_and(|(_, writes)| writes);
            }
        }
        rest.bytes = bytes.freeze();
        Ok((rest, refused))
    }
}

impl ClockReading {
    /// The invocation of a command at this time.
    #[inline]
    pub fn invocation(
        self,
        caller: Caller<'_>,
        client: ClientId,
        options: CommandOptions,
        seed: u64,
    ) -> Invocation<'_> {
        Invocation { caller, client, options, now: self.wall(), tick: self.tick, seed }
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

impl Dispatcher {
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
                let mut abandoned = std::pin::pin!(self.until_abandoned(partition.id(), &batch.bytes));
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

    /// The other node that is thought to lead a partition, if one is known.
    pub fn leader_elsewhere(&self, partition: &Partition, role: Role) -> Option<NodeNo> {
        let topology = self.routes.topology();
        let known = match role {
            Role::Follower(Some(leader)) => Some(leader),
            _ => self.routes.leader(partition.id()).or_else(|| topology.owners.get(partition.id().index())?.leader),
        };
        known.filter(|leader| *leader != topology.me)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use larder_commands::string;
    use larder_engine::exec::encoded_batch::CommandOptions;

    #[test]
    fn commands_that_need_no_memory_are_separated() {
        let mut bytes = BytesMut::new();
        let ranges = [(0, 3), (3, 4), (4, 5)];
        for argc in [2, 3, 2] {
            let spec = if argc == 3 { &string::set::SET } else { &string::get::GET };
            encoded_batch::encode(&mut bytes, spec, CommandOptions::default(), Args::new(b"SETkv", &ranges[..argc]));
        }
        let all = EncodedBatch::inspect(bytes.freeze(), HashSeed::default()).unwrap();
        assert_eq!((all.count, all.writes, all.denyoom), (3, true, true));
        let (rest, refused) = all.without(|spec| spec.flags.contains(Flags::DENYOOM)).unwrap();
        assert_eq!(refused, [false, true, false]);
        let rest = EncodedBatch::inspect(rest.bytes, HashSeed::default()).unwrap();
        assert_eq!((rest.count, rest.writes, rest.denyoom), (2, false, false));
    }
}
