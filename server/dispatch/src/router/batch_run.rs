//! Runs the commands of an encoded batch under the lock of their partition, without a log entry. A run that turns out
//! to be long stops between two commands, and goes on on an offload thread.

use crate::batch::EncodedBatch;
use crate::clock::ClockReading;
use crate::serve::PREFETCHED_KEYS_MAX;
use larder_base::limits::REPLY_BYTES_MAX;
use larder_base::random;
use larder_engine::exec::budget::ReplyBudget;
use larder_engine::exec::cost::{self, OFFLOAD_COST};
use larder_engine::exec::encoded_batch::BatchReader;
use larder_engine::exec::invocation::{Caller, DataCommand, Invocation, ReplyLimit};
use larder_engine::exec::run::RunOutcome;
use larder_engine::internal::request_id::RequestId;
use larder_protocol::ReplyBuffer;
use larder_replication::partition::{LockedState, Replies};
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
    /// Whether a script was rolled back or a read cut, so that the rest is skipped.
    skips_rest: bool,
    now: ClockReading,
    seed: u64,
}

impl BatchRun {
    #[inline]
    pub fn new(batch: &EncodedBatch, state: &impl LockedState, now: ClockReading, seed: u64) -> Self {
        let (mut out, replies, ran) = (ReplyBuffer::default(), Replies::default(), RunOutcome::default());
        out.reserve((batch.count as usize).min(RESERVED_REPLIES_MAX) * USUAL_REPLY_BYTES);
        let budget = ReplyBudget::new(state.reply_bytes_max());
        Self { offset: 0, out, replies, ran, budget, skips_rest: false, now, seed }
    }

    /// Runs the remaining commands, which were inspected before. Returns false if it stops before the end, which it
    /// does only on a core: for long replies to reads, or for slow scripts.
    ///
    /// A command whose reply exceeds the [`ReplyBudget`] is answered with an error. If the batch's own limit is lower,
    /// the reads beyond that are cut.
    pub fn advance(&mut self, batch: &EncodedBatch, state: &mut impl LockedState, at: Place, timing: &Timing) -> bool {
        let Self { offset, out, replies, ran, budget, skips_rest, now, seed } = self;
        let mut reader = BatchReader::starting_at(&batch.bytes, *offset);
        let mut keys = batch.keys.get(replies.len()..).unwrap_or_default().iter().copied();
        if keys.len() > PREFETCHED_KEYS_MAX {
            state.keyspace.prefetch_items(keys.clone().flatten().take(32));
        }
        let reply_max = if at == Place::Core && !batch.writes { cost::REPLY_BYTES_MAX } else { REPLY_BYTES_MAX };
        let cut_at = batch.limit_of_reads().map_or(usize::MAX, |bytes| bytes.get() as usize);
        while let Ok(Some(command)) = reader.next_command_inlined() {
            if RequestId::read(command.spec, command.args).is_some() {
                *offset += command.bytes;
                continue;
            }
            let key_hash = keys.next().flatten().inspect(|key| state.keyspace.note_located(*key)).map(|(_, hash)| hash);
            out.set_version(command.options.version);
            *seed = random::finalize(seed.wrapping_add(1));
            match command.spec.handler.data() {
                Some(_) if *skips_rest => {}
                Some(_) if ran.spent > OFFLOAD_COST && at == Place::Core => return false,
                Some(handler) => {
                    let (spec, mark) = (command.spec, out.len());
                    budget.begin(command.continues);
                    let bytes = reply_max.saturating_sub(mark).min(budget.bytes_for(spec, handler.1));
                    let room = cut_at.saturating_sub(mark);
                    let limit = match room < bytes || reply_max < REPLY_BYTES_MAX {
                        true => ReplyLimit::Abandon(bytes.min(room)),
                        false => ReplyLimit::Fail(bytes),
                    };
                    let caller = Caller::Batch { is_full: batch.is_full };
                    let invocation = Invocation {
                        may_restart_offloaded: at == Place::Core,
                        ..now.invocation(caller, batch.client, command.options, *seed)
                    };
                    let data = DataCommand { spec, handler, args: command.args, key_hash };
                    let execution = state.execute(data, invocation, limit, Some(timing), out);
                    let is_cut = execution.outcome.cut && room < bytes;
                    if execution.is_abandoned && !is_cut {
                        return false;
                    }
                    if !is_cut {
                        *ran += execution.outcome;
                        replies.note(replies.len(), spec, execution.outcome, execution.slow_us);
                    }
                    *skips_rest = execution.outcome.rolled_back || is_cut;
                    budget.spend(out.len() - mark);
                    now.pass(command.args.len());
                }
                None => out.error("ERR this command does not work on data"),
            }
            replies.ends.push(out.len() as u32);
            *offset += command.bytes;
        }
        true
    }

    #[inline]
    pub fn end(mut self, stats: &Stats) -> Replies {
        self.ran.count_changes(stats);
        Replies { bytes: self.out.take(), ..self.replies }
    }
}
