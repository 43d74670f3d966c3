//! Commands whose keys are in one partition: they run at once under its lock, or join the partition's sub-batch.

use super::gates::Candidate;
use super::pending::ReplyPart;
use super::{ClientExecutor, Next};
use crate::dispatch::route::Failure;
use crate::dispatch::run::{self, answers_locally};
use larder_base::ids::PartitionId;
use larder_base::limits;
use larder_engine::client::monitors;
use larder_engine::client::session::PortKind;
use larder_engine::exec::cost;
use larder_engine::exec::cost::OFFLOAD_COST;
use larder_engine::exec::run::{Run, run_one};
use larder_engine::spec::lookup::CommandEntry;
use larder_protocol::{Args, CommandBatch, Flags, ReplyBuffer, Slot};
use larder_replication::partition::Role;

/// Maximum arguments of all commands that run under one lock hold: some microseconds of work.
const HOLD_ARGUMENTS_MAX: usize = 128;

/// A batch, and how much of it has been run.
pub(super) struct Cursor<'a> {
    pub input: &'a [u8],
    pub batch: &'a CommandBatch,
    /// Position of the next command.
    pub at: usize,
}

impl ClientExecutor {
    /// Runs a command on one partition under its lock, or adds it to the partition's sub-batch.
    ///
    /// The lock is kept for the following commands, if [`ClientExecutor::take_next_under_lock`] accepts them: when many
    /// connections write to one key, releasing the lock and waiting for it again costs more than the commands
    /// themselves.
    pub(super) fn keyed<'a>(
        &mut self,
        candidate: &Candidate<'a>,
        mut slot: Slot,
        handler: Run,
        rest: &mut Cursor<'a>,
        out: &mut ReplyBuffer,
    ) -> Next<'a> {
        let writes = handler.1;
        let partition = self.dispatcher.routes.partition_for(slot, self.seen.together);
        let id = partition.id();
        if writes {
            self.written.mark(id);
        }
        let joins = !self.outstanding.pending.is_empty() && self.outstanding.pending.has(id);
        let options = self.options();
        let (entry, mut args) = (candidate.entry, candidate.args);
        let mut key_hash = candidate.key.map(|(_, hash)| hash);
        let mut budget = HOLD_ARGUMENTS_MAX;
        // A read with a longer reply is run again on another thread, as part of a sub-batch.
        let room = if writes { limits::REPLY_BYTES_MAX } else { cost::REPLY_BYTES_MAX };
        // Set if the command has run under MONITOR: the commands that its script called.
        let mut to_show = None;
        if let Some(mut guard) = if joins { None } else { partition.enter() } {
            while answers_locally(&guard, partition, (options.scope, writes), self.seen.moment) {
                if entry.needs_estimate(args)
                    && !entry.spec.runs_scripts
                    && run::effort(&mut guard, entry.spec, options, args) > OFFLOAD_COST
                {
                    break;
                }
                let mark = out.len();
                let seed = self.rng.next_u64();
                let mut context = guard.context(self.seen.moment.wall(), self.seen.moment.tick, options, seed);
                context.key_hash = key_hash;
                context.may_restart_offloaded = true;
                context.by = self.by;
                let begun = self.dispatcher.stats.timing.begin(entry.spec.runs_scripts || entry.needs_estimate(args));
                let ran = run_one(entry.spec, handler, context, args, out, room);
                let calls = entry.spec.runs_scripts.then(monitors::take_calls);
                if ran.again || ran.cut && !writes {
                    out.truncate(mark);
                    if ran.cut {
                        // Lower the pipeline limit, so that this reply is sent before the next command runs.
                        self.outstanding.pipeline_limit.learn(1, room);
                    }
                    break;
                }
                self.log_command(begun, entry, args, out.len() - mark);
                self.seen.moment.pass(args.len());
                self.meter.add(ran);
                if ran.failed {
                    self.meter.answered(entry.index, &out.as_slice()[mark..]);
                }
                budget = budget.saturating_sub(args.len());
                if entry.has(Flags::DENYOOM) {
                    // Publishes the memory that it took, which counts when the next command asks for room.
                    guard.publish_memory();
                }
                let Some((next, key)) = self.take_next_under_lock(entry, id, budget, rest, out) else {
                    if self.logging.monitored {
                        to_show = Some(calls.unwrap_or_default());
                        break;
                    }
                    return Next::Done;
                };
                self.meter.begin(entry);
                guard.serve_blocked();
                (args, slot, key_hash) = (next, key.0, Some(key.1));
            }
            let role = guard.role;
            drop(guard);
            let may_pass_on = self.session.readonly && !entry.is_write() && matches!(role, Role::Follower(_));
            if self.session.port == PortKind::Cluster
                && to_show.is_none()
                && !may_pass_on
                && let Some(leader) = self.dispatcher.leader_elsewhere(partition, role)
                && !matches!(role, Role::Leader | Role::Solo)
            {
                let rejection = self.dispatcher.rejection(Failure::Elsewhere(leader), slot);
                self.fail(entry, &rejection, args, out);
                return Next::Done;
            }
        }
        if let Some(calls) = to_show {
            self.show(entry, args);
            self.show_all(calls);
            return Next::Done;
        }
        if self.lacks_script(entry, args, rest.at - 1) {
            self.meter.take_back();
            return Next::FetchScript;
        }
        let part = ReplyPart::Alone { silent: self.session.reply_mode.is_silent() };
        self.outstanding.pending.push(id, (slot, entry, args), options, out, part);
        if self.logging.monitored {
            self.show_later(entry, args);
        }
        Next::Done
    }

    /// Takes the next command of the batch, with its key's slot and hash, if it may run under the lock hold of
    /// `before`. It has to be the same command, a fast one, on the same partition. The gates let `before` pass, so only
    /// those checks are repeated here that may end differently.
    #[inline]
    fn take_next_under_lock<'a>(
        &self,
        before: &'static CommandEntry,
        partition: PartitionId,
        budget: usize,
        rest: &mut Cursor<'a>,
        out: &ReplyBuffer,
    ) -> Option<(Args<'a>, (Slot, u64))> {
        let prefetched = self.ahead.of(rest.at)?;
        let key = prefetched.key?;
        if !std::ptr::eq(prefetched.entry, before)
            || !before.has(Flags::FAST)
            || self.dispatcher.routes.partition_for(key.0, self.seen.together).id() != partition
        {
            return None;
        }
        let args = rest.batch.args(rest.input, rest.at);
        let may_follow = args.len() <= budget
            && before.spec.arity.allows(args.len())
            && before.blocking.is_none()
            && self.transaction.is_none()
            && !self.logging.each
            && self.session.tracked.is_none()
            && !self.session.is_limited
            && self.session.reply_mode.is_on()
            && !self.session.asking
            && out.len() < limits::OUTPUT_BATCH_BYTES_MAX
            && (!before.has(Flags::DENYOOM)
                || self.dispatcher.memory.has_room() && self.dispatcher.memory.has_room_in(self.session.database));
        may_follow.then(|| {
            rest.at += 1;
            (args, key)
        })
    }
}
