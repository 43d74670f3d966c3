//! Undoes a request that writes if a limit replaces one of its replies by an error. [`long_replies`] says which
//! requests are guarded in this way.

use super::state::PartitionState;
use larder_base::feature_level::FeatureLevel;
use larder_engine::exec::budget::ReplyBudget;
use larder_engine::exec::effects::Effects;
use larder_engine::long_replies;
use larder_protocol::ReplyBuffer;
use std::ops::Range;

/// What the commands of a sub-batch have produced so far.
pub struct Output<'a> {
    pub out: &'a mut ReplyBuffer,
    /// Where the replies begin in `out`, and where each ends, counted from there.
    pub start: usize,
    pub ends: &'a mut [u32],
    /// The effects of speculative execution. A solo partition has its own.
    pub effects: Option<&'a mut Effects>,
}

/// The request that has a savepoint, and the lengths of what was there before it.
struct Guarded {
    end: usize,
    output: usize,
    replies: usize,
    events: usize,
    messages: usize,
    effects: Option<(usize, u64)>,
    /// The reply to each of its commands, once one has met a limit.
    error: Option<Vec<u8>>,
}

/// The requests of one sub-batch that need a savepoint.
#[derive(Default)]
pub struct ReplyGuard {
    /// The offsets of those that have not begun, the first last.
    ahead: Vec<Range<usize>>,
    current: Option<Box<Guarded>>,
}

impl ReplyGuard {
    /// The guard for a sub-batch that is about to run.
    pub fn of(state: &mut PartitionState, batch: &[u8]) -> Self {
        if state.level < FeatureLevel::UNDONE_REQUESTS {
            return Self::default();
        }
        let bytes_max = state.reply_bytes_max();
        let mut ahead = long_replies::needing_savepoints(batch, &mut state.keyspace, bytes_max);
        ahead.reverse();
        Self { ahead, current: None }
    }

    /// Whether any request is still to be guarded. It must not be interrupted, so the sub-batch has to be offloaded.
    #[inline]
    pub fn is_needed(&self) -> bool {
        !self.ahead.is_empty() || self.current.is_some()
    }

    /// Whether the current request can be undone.
    #[inline]
    pub fn can_undo(&self) -> bool {
        self.current.is_some()
    }

    /// Lifts the budget for the read at `offset`, whose reply has exceeded it, if its request writes and cannot be
    /// undone. Returns whether the read has to run again.
    #[cold]
    pub fn lifts(&self, budget: &mut ReplyBudget, state: &PartitionState, batch: &[u8], offset: usize) -> bool {
        state.level >= FeatureLevel::UNDONE_REQUESTS
            && !self.can_undo()
            && long_replies::is_in_write(batch, offset)
            && budget.lift()
    }

    /// Call before the command at `offset`.
    #[cold]
    pub fn before(&mut self, offset: usize, state: &mut PartitionState, Output { out, ends, effects, .. }: Output<'_>) {
        let Some(request) = self.ahead.pop_if(|request| request.start == offset) else { return };
        state.keyspace.savepoint();
        self.current = Some(Box::new(Guarded {
            end: request.end,
            output: out.len(),
            replies: ends.len(),
            events: state.events.len(),
            messages: state.messages.len(),
            effects: effects.or(state.solo_log.as_mut().map(|log| &mut log.effects)).map(|it| it.position()),
            error: None,
        }));
    }

    /// Call after the command that ends at `offset`. Its reply is the last of the output.
    #[cold]
    pub fn after(
        &mut self,
        offset: usize,
        state: &mut PartitionState,
        Output { out, start, ends, effects }: Output<'_>,
    ) {
        let Some(current) = &mut self.current else { return };
        let reply = &out.as_slice()[start + ends.iter().nth_back(1).map_or(0, |end| *end as usize)..];
        if current.error.is_none() && long_replies::is_over_limit(reply) {
            current.error = Some(long_replies::undone_by(reply));
        }
        let Some(request) = self.current.take_if(|current| current.end == offset) else { return };
        // The panic of a script releases the savepoint.
        let Some(error) = request.error.filter(|_| state.keyspace.has_savepoint()) else {
            return state.keyspace.release();
        };
        state.keyspace.rollback();
        state.events.truncate(request.events);
        state.messages.truncate(request.messages);
        let effects = effects.or(state.solo_log.as_mut().map(|log| &mut log.effects));
        effects.into_iter().zip(request.effects).for_each(|(effects, position)| effects.truncate(position));
        out.truncate(request.output);
        for end in &mut ends[request.replies..] {
            out.raw(&error);
            *end = (out.len() - start) as u32;
        }
    }
}
