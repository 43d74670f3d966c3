//! Commands whose keys are in one partition: they run at once under its lock, or join the partition's sub-batch.

use super::gates::{self, Candidate};
use super::pending::ReplyPart;
use super::prefetch::PrefetchedCommand;
use super::{ClientExecutor, Next, Prerequisite};
use bytes::Bytes;
use larder_base::ids::PartitionId;
use larder_base::limits;
use larder_dispatch::local_check::{ClientCommand, check_local};
use larder_engine::client::monitors;
use larder_engine::exec::cost::OFFLOAD_COST;
use larder_engine::exec::encoded_batch::CommandOptions;
use larder_engine::exec::invocation::{Caller, DataCommand, ReplyLimit};
use larder_engine::exec::run::Run;
use larder_engine::spec::lookup::CommandEntry;
use larder_keyspace::key_map::Place;
use larder_protocol::{CommandBatch, Flags, ReplyBuffer};
use larder_replication::partition::Role;

/// Maximum arguments of all commands that run under one lock hold: some microseconds of work.
const HOLD_ARGUMENTS_MAX: usize = 128;
/// A command that is estimated to cost no more than this is as unlikely to be slow as a GET, and is not timed.
const UNTIMED_COST: u64 = 3000;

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
}

/// How a lock hold has ended.
enum HoldEnd {
    /// All of its commands are answered.
    Answered,
    /// The command in turn is a later one, which needs a lock hold of its own.
    Continues,
    /// The command is answered, but not yet shown to MONITOR; with the commands that its script called.
    Monitored(Vec<Bytes>),
    /// The command in turn has not run. The role is this node's, if the lock was taken.
    NotRun(PartitionId, Option<Role>),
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
        let (entry, key_hash) = (candidate.entry, candidate.key.map(|(_, hash)| hash));
        let data = DataCommand { spec: entry.spec, handler, args: candidate.args, key_hash };
        let (mut command, options) = (KeyedCommand { entry, place, data }, self.runner.options());
        // Replies behind a placeholder are moved when it is filled, so they must be whole.
        out.allow_sharing(self.shares_values && self.outstanding.pending.is_empty());
        let end = loop {
            match self.run_under_lock(&mut command, options, rest, out) {
                HoldEnd::Continues => {}
                end => break end,
            }
        };
        out.allow_sharing(false);
        match end {
            HoldEnd::Answered | HoldEnd::Continues => {}
            HoldEnd::Monitored(calls) => {
                self.runner.show(entry, command.data.args);
                self.runner.show_all(calls);
            }
            HoldEnd::NotRun(partition, role) => {
                let (place, args) = (command.place, command.data.args);
                if let Some(moved) = role
                    .and_then(|role| self.runner.moved(entry, self.runner.dispatcher.partition(partition), role, place))
                {
                    self.runner.fail(entry, &moved, args, out);
                } else if self.lacks_script(entry, args, rest.at - 1) {
                    self.runner.meter.take_back();
                    return Next::Retry(Prerequisite::Script);
                } else {
                    let part = ReplyPart::Alone { silent: self.runner.session.reply_mode.is_silent() };
                    self.outstanding.pending.push(Some(partition), (place.slot, entry, args), options, out, part);
                    if self.runner.logging.monitored {
                        self.runner.show_later(entry, args, &self.outstanding.pending);
                    }
                }
            }
        }
        Next::Done
    }

    /// Runs the command if this node may answer locally and it is cheap.
    ///
    /// The following commands run, too, if [`ClientExecutor::take_repeated`] accepts them. Fast ones on the same
    /// partition keep the lock: when many connections write to one key, waiting for it again costs more than they do.
    #[inline]
    fn run_under_lock<'a>(
        &mut self,
        command: &mut KeyedCommand<'a>,
        options: CommandOptions,
        rest: &mut Cursor<'a>,
        out: &mut ReplyBuffer,
    ) -> HoldEnd {
        let (entry, writes) = (command.entry, command.data.handler.1);
        let partition = self.runner.dispatcher.partition(command.place.partition);
        let id = partition.id();
        if writes {
            self.runner.written.mark(id);
        }
        // Once the partition has a sub-batch, later commands join it, which keeps their order.
        let joins = !self.outstanding.pending.is_empty() && self.outstanding.pending.has(id);
        if !joins && partition.is_absent() {
            return HoldEnd::NotRun(id, Some(Role::Absent));
        }
        let Some(mut guard) = (if joins { None } else { partition.enter() }) else { return HoldEnd::NotRun(id, None) };
        let (limit, mut arguments_left) = (ReplyLimit::on_core(writes), HOLD_ARGUMENTS_MAX);
        loop {
            let args = command.data.args;
            if let Some(hash) = command.data.key_hash {
                guard.keyspace.note_located((command.place.slot, hash));
            }
            let is_estimated = entry.needs_estimate(args) && !entry.spec.runs_scripts;
            let work =
                ClientCommand { needs_estimate: is_estimated, ..self.runner.local_work(command.data, id, options) };
            let Ok(cost @ ..=OFFLOAD_COST) = check_local(&mut guard, partition, &work, self.runner.cached.now.boot_ns)
            else {
                break;
            };
            let timing = &self.runner.dispatcher.stats.timing;
            let timing = (!is_estimated || cost > UNTIMED_COST || timing.times_all()).then_some(timing);
            let (mark, total, seed) = (out.len(), out.total_len(), self.runner.rng.next_u64());
            let invocation = self.runner.invocation(Caller::Connection { may_restart_offloaded: true }, options, seed);
            let execution = guard.execute(command.data, invocation, limit, timing, out);
            let calls = entry.spec.runs_scripts.then(monitors::take_calls);
            if execution.is_abandoned {
                self.outstanding.abandoned(execution.outcome.cut, limit.bytes());
                break;
            }
            self.runner.log_timed_command(execution.slow_us, entry, args, out.total_len() - total);
            self.runner.cached.now.pass(args.len());
            self.runner.meter.add_reply(entry.index, execution.outcome, &out.as_slice()[mark..]);
            arguments_left = arguments_left.saturating_sub(args.len());
            if !entry.has(Flags::FAST) || !self.stays_in(id, rest) {
                drop(guard);
                if !self.take_repeated(command, rest, out) {
                    return self.answered(calls);
                }
                self.runner.meter.begin(entry);
                return HoldEnd::Continues;
            }
            // The memory that it took counts when the next command is admitted. Releasing the lock publishes it, too.
            if entry.has(Flags::DENYOOM) {
                guard.publish_memory();
            }
            if !self.take_repeated(command, rest, out) {
                return self.answered(calls);
            }
            self.runner.meter.begin(entry);
            if command.data.args.len() > arguments_left {
                return HoldEnd::Continues;
            }
            guard.serve_blocked();
        }
        HoldEnd::NotRun(id, Some(guard.role))
    }

    /// Whether the next command is known to have its key in this partition.
    #[inline]
    fn stays_in(&self, id: PartitionId, rest: &Cursor<'_>) -> bool {
        let next = self.prefetcher.of(rest.at).and_then(|next| next.key);
        next.is_some_and(|(place, _)| place.partition == id)
    }

    #[inline]
    fn answered(&self, calls: Option<Vec<Bytes>>) -> HoldEnd {
        if self.runner.logging.monitored { HoldEnd::Monitored(calls.unwrap_or_default()) } else { HoldEnd::Answered }
    }

    /// Replaces `command` by the next one of the batch, if that has the same name. It has to need nothing of what
    /// [`ClientExecutor::run`] does between the gates and the handler.
    #[inline(always)]
    fn take_repeated<'a>(&self, command: &mut KeyedCommand<'a>, rest: &mut Cursor<'a>, out: &ReplyBuffer) -> bool {
        let (entry, writes) = (command.entry, command.data.handler.1);
        let Some(PrefetchedCommand { entry: next, key: Some((place, hash)) }) = self.prefetcher.of(rest.at) else {
            return false;
        };
        if !std::ptr::eq(next, entry) || !self.outstanding.pending.is_empty() || self.runner.cached.scripts_run {
            return false;
        }
        let args = rest.batch.args(rest.input, rest.at);
        let may_follow = entry.blocking.is_none()
            && !self.runner.logging.each
            && self.runner.session.tracked.is_none()
            && self.runner.session.reply_mode.is_on()
            && !self.runner.session.asking
            && out.total_len() < limits::OUTPUT_BATCH_BYTES_MAX
            && gates::admits_again(&self.gate_state(), entry, args, writes);
        if may_follow {
            rest.at += 1;
            (command.data.args, command.place, command.data.key_hash) = (args, place, Some(hash));
        }
        may_follow
    }
}
