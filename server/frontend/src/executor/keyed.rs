//! Commands whose keys are in one partition: they run at once under its lock, or join the partition's sub-batch.

use super::batcher::{Batching, Pipeline};
use super::gates::{self, Candidate, Keys};
use super::pending::ReplyPart;
use super::prefetch::PrefetchedCommand;
use super::recorder::{Completion, Took};
use super::runner::reply_window::Round;
use super::{ClientExecutor, Next, Prerequisite};
use larder_base::ids::{DatabaseNo, PartitionId};
use larder_base::limits;
use larder_dispatch::local_check::{ClientCommand, check_local};
use larder_engine::client::monitors;
use larder_engine::exec::cost::OFFLOAD_COST;
use larder_engine::exec::encoded_batch::CommandOptions;
use larder_engine::exec::invocation::{Caller, DataCommand};
use larder_engine::exec::run::Run;
use larder_engine::spec::lookup::CommandEntry;
use larder_keyspace::key_map::Place;
use larder_protocol::{CommandBatch, Flags, ReplyBuffer};
use larder_replication::partition::{LockedState, Partition, PartitionGuard, SharedGuard};

/// Maximum arguments of all commands that run under one lock hold: some microseconds of work.
const HOLD_ARGUMENTS_MAX: usize = 128;
/// A command that is estimated to cost no more than this is as unlikely to be slow as a GET, and is not timed.
const UNTIMED_COST: u64 = 3000;

/// A held read may find that another client is writing its key, and begin a new sub-batch. So a batch holds reads only
/// this often, which bounds its round trips.
const HOLDS_MAX: u32 = 2;

/// A batch, and how much of it has been run.
pub(super) struct Cursor<'a> {
    pub input: &'a [u8],
    pub batch: &'a CommandBatch,
    /// Position of the next command.
    pub at: usize,
}

/// The command that is in turn, among those that share a lock hold.
struct KeyedCommand<'a> {
    entry: &'static CommandEntry,
    place: Place,
    data: DataCommand<'a>,
    /// See [`Candidate::overtakes`].
    overtakes: bool,
}

/// How a lock hold has ended.
enum HoldEnd {
    /// All of its commands are answered.
    Answered,
    /// The command in turn is a later one, which needs a lock hold of its own.
    Continues,
    /// The command in turn has not run.
    NotRun(PartitionId),
}

/// One of the two ways to lock a partition.
trait LockMode {
    type Guard<'a>: LockedState;
    const IS_SHARED: bool;

    fn lock(partition: &Partition, database: DatabaseNo) -> Option<Self::Guard<'_>>;

    fn publish_memory(_: &mut Self::Guard<'_>) {}

    fn serve_blocked(_: &mut Self::Guard<'_>) {}
}

struct Shared;

impl LockMode for Shared {
    type Guard<'a> = SharedGuard<'a>;
    const IS_SHARED: bool = true;

    #[inline(always)]
    fn lock(partition: &Partition, database: DatabaseNo) -> Option<SharedGuard<'_>> {
        partition.share(database)
    }
}

struct Exclusive;

impl LockMode for Exclusive {
    type Guard<'a> = PartitionGuard<'a>;
    const IS_SHARED: bool = false;

    #[inline(always)]
    fn lock(partition: &Partition, _: DatabaseNo) -> Option<PartitionGuard<'_>> {
        partition.enter()
    }

    #[inline]
    fn publish_memory(guard: &mut PartitionGuard<'_>) {
        guard.publish_memory();
    }

    #[inline]
    fn serve_blocked(guard: &mut PartitionGuard<'_>) {
        guard.serve_blocked();
    }
}

impl ClientExecutor {
    /// Runs a command on one partition under its lock, or adds it to the partition's sub-batch.
    #[inline]
    pub(super) fn keyed<'a>(
        &mut self,
        candidate: &Candidate<'a>,
        place: Place,
        handler: Run,
        rest: &mut Cursor<'a>,
        out: &mut ReplyBuffer,
    ) -> Next<'a> {
        let (entry, key_hash) = (candidate.entry, candidate.key.and_then(|(_, hash)| hash.map(u64::from)));
        let data = DataCommand { spec: entry.spec, handler, args: candidate.args, key_hash };
        let mut command = KeyedCommand { entry, place, data, overtakes: candidate.overtakes };
        let options = self.runner.options();
        // Replies behind a placeholder are moved when it is filled, so they must be whole.
        out.allow_sharing(self.is_streamed && self.outstanding.pending.is_empty());
        loop {
            let partition = match self.lock_and_run(&mut command, options, rest, out) {
                HoldEnd::Continues => continue,
                HoldEnd::Answered => break,
                HoldEnd::NotRun(partition) => partition,
            };
            out.allow_sharing(false);
            let (place, args) = (command.place, command.data.args);
            if self.lacks_script(entry, args, rest.at - 1) {
                self.runner.recorder.take_back();
                return Next::Retry(Prerequisite::Script);
            }
            if rest.at < rest.batch.len()
                && !self.runner.cached.map.is_single
                && let Some(next) = self.begin_run(&command, rest, out)
            {
                return next;
            }
            let part = ReplyPart::Alone { silent: self.runner.session.reply_mode.is_silent() };
            self.outstanding.pending.push(Some(partition), (place.slot, entry, args), options, out, part);
            self.runner.recorder.defer(
                &self.runner.session,
                entry,
                args,
                self.outstanding.pending.placeholders.len() - 1,
            );
            if !self.take_repeated(&mut command, rest, out) {
                break;
            }
            self.runner.recorder.begin(entry);
        }
        out.allow_sharing(false);
        self.runner.recorder.show();
        Next::Done
    }

    /// Offers the batcher a command that would begin a sub-batch, for whose round the commands behind it would wait.
    #[inline(never)]
    fn begin_run<'a>(&mut self, command: &KeyedCommand<'a>, rest: &Cursor<'a>, out: &ReplyBuffer) -> Option<Next<'a>> {
        if !self.runner.orders_all() || !self.outstanding.pending.is_empty() {
            return None;
        }
        let first =
            Candidate { keys: Keys::OnePartition(command.place), ..Candidate::new(command.entry, command.data.args) };
        let pipeline = Pipeline { runner: &self.runner, transaction: None, rest };
        if let Some(until) = pipeline.reads_in_order(&first) {
            return Some(Next::BatchedReads(first, until));
        }
        (self.offer_to_batcher(&first, rest)? == Batching::Write).then(|| {
            self.push_batched(&first, out);
            Next::Done
        })
    }

    /// Runs the command if this node may answer locally and it is cheap. Most reads can share the lock.
    #[inline(always)]
    fn lock_and_run<'a>(
        &mut self,
        command: &mut KeyedCommand<'a>,
        options: CommandOptions,
        rest: &mut Cursor<'a>,
        out: &mut ReplyBuffer,
    ) -> HoldEnd {
        let partition = self.runner.dispatcher.partition(command.place.partition);
        let id = partition.id();
        if command.data.handler.1 {
            self.runner.written.mark(id);
        }
        // Once the partition has a sub-batch, later commands join it, which keeps their order.
        if !self.outstanding.pending.is_empty() && !command.overtakes && self.outstanding.pending.has(id)
            || partition.is_absent()
        {
            return HoldEnd::NotRun(id);
        }
        if command.entry.shares_lock
            && partition.is_worth_sharing()
            && let Some(end) = self.run_shared(command, options, rest, out)
        {
            return end;
        }
        // The command in turn may be a later one by now, but its partition is the same.
        self.run_under_lock::<Exclusive>(command, options, rest, out).unwrap_or(HoldEnd::NotRun(id))
    }

    #[inline(never)]
    fn run_shared<'a>(
        &mut self,
        command: &mut KeyedCommand<'a>,
        options: CommandOptions,
        rest: &mut Cursor<'a>,
        out: &mut ReplyBuffer,
    ) -> Option<HoldEnd> {
        self.run_under_lock::<Shared>(command, options, rest, out)
    }

    /// Returns `None` if the command in turn cannot run under this kind of lock now.
    ///
    /// The following commands run, too, if [`ClientExecutor::take_repeated`] accepts them. Fast ones on the same
    /// partition keep the lock: when many connections write to one key, waiting for it again costs more than they do.
    #[inline(always)]
    fn run_under_lock<'a, Mode: LockMode>(
        &mut self,
        command: &mut KeyedCommand<'a>,
        options: CommandOptions,
        rest: &mut Cursor<'a>,
        out: &mut ReplyBuffer,
    ) -> Option<HoldEnd> {
        let (entry, writes, id) = (command.entry, !Mode::IS_SHARED && command.data.handler.1, command.place.partition);
        let partition = self.runner.dispatcher.partition(id);
        let mut guard = Mode::lock(partition, options.database)?;
        let (limit, mut arguments_left) = (self.runner.reply_limit(writes), HOLD_ARGUMENTS_MAX);
        loop {
            let args = command.data.args;
            if let Some(hash) = command.data.key_hash {
                guard.keyspace.note_located((command.place.slot, hash));
            }
            let is_estimated = entry.needs_estimate(args) && !entry.spec.runs_scripts;
            let work = ClientCommand { needs_estimate: is_estimated, ..self.runner.local_work(command.data, options) };
            let Ok(cost @ ..=OFFLOAD_COST) = check_local(&mut guard, partition, &work, self.runner.cached.now.boot_ns)
            else {
                break;
            };
            let timing = &self.runner.dispatcher.stats.timing;
            let timing = (!is_estimated || cost > UNTIMED_COST || timing.times_all()).then_some(timing);
            let (mark, total, seed) = (out.len(), out.total_len(), self.runner.rng.next_u64());
            let mut invocation = self.runner.invocation(Caller::Connection, options, seed);
            invocation.may_restart_offloaded = true;
            let execution = guard.execute(command.data, invocation, limit, timing, out);
            let calls = entry.spec.runs_scripts.then(monitors::take_calls);
            if execution.is_abandoned && Mode::IS_SHARED {
                return None;
            } else if execution.is_abandoned {
                if execution.outcome.cut {
                    // The reply is longer than that, and is sent before the next command runs.
                    let pool = &self.runner.dispatcher.node.clients().replies.credit;
                    self.runner.window.learn(pool, Round::Reads, 1, limit.bytes().saturating_mul(2));
                }
                break;
            }
            let (reply_bytes, calls) = (out.total_len() - total, calls.as_deref().unwrap_or_default());
            let done = Completion::new(entry, args, &out.as_slice()[mark..], Took::here(execution.slow_us));
            let done = Completion { reply_bytes, outcome: execution.outcome, calls, ..done };
            self.runner.recorder.complete(&self.runner.session, done);
            self.runner.cached.now.pass(args.len());
            arguments_left = arguments_left.saturating_sub(args.len());
            if !entry.has(Flags::FAST) || !self.stays_in(id, rest) {
                drop(guard);
                self.spent += cost + execution.outcome.spent;
                if self.spent > OFFLOAD_COST || !self.take_repeated(command, rest, out) {
                    return Some(HoldEnd::Answered);
                }
                self.runner.recorder.begin(entry);
                return Some(HoldEnd::Continues);
            }
            // The memory that it took counts when the next command is admitted. Releasing the lock publishes it, too.
            if entry.has(Flags::DENYOOM) {
                Mode::publish_memory(&mut guard);
            }
            if !self.take_repeated(command, rest, out) {
                return Some(HoldEnd::Answered);
            }
            self.runner.recorder.begin(entry);
            if command.data.args.len() > arguments_left {
                return Some(HoldEnd::Continues);
            }
            Mode::serve_blocked(&mut guard);
        }
        Some(HoldEnd::NotRun(id))
    }

    /// Whether the next command is known to have its key in this partition.
    #[inline]
    fn stays_in(&self, id: PartitionId, rest: &Cursor<'_>) -> bool {
        let next = self.prefetcher.of(rest.at).and_then(|next| next.key);
        next.is_some_and(|(place, _)| place.partition == id)
    }

    /// Whether a command needs no flush before it, whatever its partition.
    #[inline]
    fn may_pass_pending(&self, entry: &CommandEntry) -> bool {
        let (pending, limit) = (&self.outstanding.pending, self.runner.window.commands());
        pending.placeholders.len() < limit
            && !(pending.has_tentative_script || entry.spec.runs_scripts)
            && pending.batched_until.is_none()
            && (self.runner.cached.map.is_single || !self.runner.follows_writes(entry))
    }

    /// Whether the command at position `at` is a read that would join a sub-batch, but [may not have
    /// to](super::batcher::later_reads).
    #[inline]
    pub(super) fn may_stay_out(&self, entry: &CommandEntry, place: Place, at: usize) -> bool {
        let pending = &self.outstanding.pending;
        !entry.is_write()
            && !pending.tail.excludes(at)
            && self.retry.holds < HOLDS_MAX
            && !self.runner.dispatcher.partition(place.partition).is_absent()
            && pending.has(place.partition)
    }

    /// Replaces `command` by the next one of the batch, if that has the same name. It has to need nothing of what
    /// [`ClientExecutor::run`] does between the gates and the handler.
    #[inline(always)]
    fn take_repeated<'a>(&self, command: &mut KeyedCommand<'a>, rest: &mut Cursor<'a>, out: &ReplyBuffer) -> bool {
        let (entry, writes) = (command.entry, command.data.handler.1);
        let Some(PrefetchedCommand { entry: next, key: Some((place, hash)) }) = self.prefetcher.of(rest.at) else {
            return false;
        };
        if !std::ptr::eq(next, entry)
            || self.runner.cached.scripts_run
            || !self.outstanding.pending.is_empty()
                && (!self.may_pass_pending(entry) || self.may_stay_out(entry, place, rest.at))
        {
            return false;
        }
        let args = rest.batch.args(rest.input, rest.at);
        let may_follow = entry.blocking.is_none()
            && !self.runner.recorder.inspects_each()
            && self.runner.session.tracked.is_none()
            && self.runner.session.reply_mode.is_on()
            && !self.runner.session.asking
            && self
                .runner
                .cluster
                .as_ref()
                .is_none_or(|it| it.target(place.slot, self.runner.cached.now.boot_ns).is_none())
            && out.total_len() < limits::OUTPUT_BATCH_BYTES_MAX
            && gates::admits_again(&self.gate_state(), entry, args, writes);
        if may_follow {
            rest.at += 1;
            command.overtakes = false;
            (command.data.args, command.place, command.data.key_hash) = (args, place, hash.map(u64::from));
        }
        may_follow
    }
}
