//! Runs the commands of an encoded batch under the lock of their partition, without a log entry. A run that turns out
//! to be long stops between two commands, and goes on on an offload thread.

use crate::batch::EncodedBatch;
use crate::clock::ClockReading;
use crate::serve::PREFETCHED_KEYS_MAX;
use larder_base::limits::REPLY_BYTES_MAX;
use larder_base::random;
use larder_engine::exec::budget::ReplyBudget;
use larder_engine::exec::cost::{self, OFFLOAD_COST};
use larder_engine::exec::encoded_batch::{BatchReader, CommandOptions};
use larder_engine::exec::invocation::{Caller, DataCommand, Invocation, ReplyLimit};
use larder_engine::exec::run::RunOutcome;
use larder_engine::internal::request_id::RequestId;
use larder_protocol::ReplyBuffer;
use larder_replication::partition::reply_guard::{Output, ReplyGuard};
use larder_replication::partition::{LockedState, PartitionState, Replies, pipelines};
use larder_telemetry::{Stats, Timing};

/// Room for the replies of a sub-batch is reserved at once, rather than by doubling.
const USUAL_REPLY_BYTES: usize = 128;
const RESERVED_REPLIES_MAX: usize = 64;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    Core,
    OffloadThread,
}

/// How far a batch has run, and its replies so far.
pub(super) struct BatchRun {
    /// The offset of the next command.
    offset: usize,
    out: ReplyBuffer,
    replies: Replies,
    ran: RunOutcome,
    budget: ReplyBudget,
    guard: ReplyGuard,
    /// The offsets of the commands before which blocked clients are served, the first last.
    pauses: Vec<usize>,
    /// Whether a script was rolled back or a read cut, so that the rest is skipped.
    skips_rest: bool,
    now: ClockReading,
    seed: u64,
}

impl BatchRun {
    #[inline]
    pub fn new(batch: &EncodedBatch, state: &mut impl LockedState, now: ClockReading, seed: u64) -> Self {
        let (mut out, replies, ran) = (ReplyBuffer::default(), Replies::default(), RunOutcome::default());
        out.reserve((batch.count as usize).min(RESERVED_REPLIES_MAX) * USUAL_REPLY_BYTES);
        let budget = ReplyBudget::new(state.reply_bytes_max());
        let (guard, pauses) = match state.exclusive().filter(|_| batch.writes) {
            Some(state) => (batch.reply_guard(state), pipelines::pauses(state, &batch.bytes)),
            None => Default::default(),
        };
        Self { offset: 0, out, replies, ran, budget, guard, pauses, skips_rest: false, now, seed }
    }

    /// Runs the remaining commands, which were inspected before. Returns false if it stops before the end, which it
    /// does only on a core: for long replies, or for slow scripts.
    ///
    /// A command whose reply exceeds the [`ReplyBudget`] is answered with an error, and its request is undone. If the
    /// batch's own limit is lower, the reads beyond that are cut.
    pub fn advance(&mut self, batch: &EncodedBatch, state: &mut impl LockedState, at: Place, timing: &Timing) -> bool {
        if self.guard.is_needed() && at == Place::Core {
            return false;
        }
        let mut reader = BatchReader::starting_at(&batch.bytes, self.offset);
        let mut keys = batch.keys.get(self.replies.len()..).unwrap_or_default().iter().copied();
        if keys.len() > PREFETCHED_KEYS_MAX {
            state.keyspace.prefetch_items(keys.clone().flatten().take(32));
        }
        while let Ok(Some(command)) = reader.next_command_inlined() {
            if RequestId::read(command.spec, command.args).is_some() {
                self.offset += command.bytes;
                continue;
            }
            let is_attended = self.guard.is_needed() || !self.pauses.is_empty();
            if is_attended && let Some(state) = state.exclusive() {
                self.before_command(state);
            }
            let key_hash = keys.next().flatten().inspect(|key| state.keyspace.note_located(*key)).map(|(_, hash)| hash);
            self.out.set_version(command.options.version);
            self.seed = random::finalize(self.seed.wrapping_add(1));
            match command.spec.handler.data() {
                Some(_) if self.skips_rest => {}
                Some(_) if self.ran.spent > OFFLOAD_COST && at == Place::Core => return false,
                Some(handler) => {
                    self.budget.begin(command.continues);
                    let data = DataCommand { spec: command.spec, handler, args: command.args, key_hash };
                    if !self.execute(batch, state, data, command.options, at, timing) {
                        return false;
                    }
                }
                None => self.out.error("ERR this command does not work on data"),
            }
            self.replies.ends.push(self.out.len() as u32);
            self.offset += command.bytes;
            if is_attended && let Some(state) = state.exclusive() {
                let output = Output { out: &mut self.out, start: 0, ends: &mut self.replies.ends, effects: None };
                self.guard.after(self.offset, state, output);
            }
        }
        true
    }

    #[cold]
    fn before_command(&mut self, state: &mut PartitionState) {
        if self.pauses.pop_if(|offset| *offset == self.offset).is_some() {
            pipelines::serve_between_requests(state);
        }
        let output = Output { out: &mut self.out, start: 0, ends: &mut self.replies.ends, effects: None };
        self.guard.before(self.offset, state, output);
    }

    /// Runs a command. Returns false, with nothing done, if it is left to an offload thread.
    #[inline(always)]
    fn execute(
        &mut self,
        batch: &EncodedBatch,
        state: &mut impl LockedState,
        data: DataCommand<'_>,
        options: CommandOptions,
        at: Place,
        timing: &Timing,
    ) -> bool {
        let Self { offset, out, replies, ran, budget, guard, skips_rest, now, seed, .. } = self;
        let (spec, writes, mark) = (data.spec, data.handler.1, out.len());
        let reply_max = if at == Place::Core && !batch.writes { cost::REPLY_BYTES_MAX } else { REPLY_BYTES_MAX };
        let room = batch.limit_of_reads().map_or(usize::MAX, |bytes| bytes.get() as usize).saturating_sub(mark);
        let (execution, is_cut) = loop {
            let bytes = reply_max.saturating_sub(mark).min(budget.bytes_for(spec, writes, guard.can_undo()));
            let limit = match room < bytes || reply_max < REPLY_BYTES_MAX {
                true => ReplyLimit::Abandon(bytes.min(room)),
                false => ReplyLimit::Fail(bytes),
            };
            let caller = Caller::Batch { is_full: batch.is_full };
            let invocation = now.invocation(caller, batch.client, options, *seed);
            let invocation = Invocation { may_restart_offloaded: at == Place::Core, ..invocation };
            let execution = state.execute(data, invocation, limit, Some(timing), out);
            if !(execution.outcome.cut && !writes && guard.lifts(budget, state, &batch.bytes, *offset)) {
                break (execution, execution.outcome.cut && room < bytes);
            }
            out.truncate(mark);
        };
        if execution.is_abandoned && !is_cut {
            return false;
        }
        if !is_cut {
            *ran += execution.outcome;
            replies.note(replies.len(), spec, execution.outcome, execution.slow_us);
        }
        *skips_rest = execution.outcome.rolled_back || is_cut;
        budget.spend(out.len() - mark);
        now.pass(data.args.len());
        true
    }

    #[inline]
    pub fn end(mut self, stats: &Stats) -> Replies {
        self.ran.count_changes(stats);
        Replies { bytes: self.out.take(), ..self.replies }
    }
}
