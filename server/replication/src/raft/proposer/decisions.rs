//! The proposer's rules. Nothing here takes a lock, reads a clock or calls openraft.

use crate::partition::entry::{Applied, LeaderId, Mutations};
use crate::partition::memory::wait::Verdict;
use crate::partition::speculation::SpeculationOutcome;
use bytes::Bytes;
use larder_engine::exec::encoded_batch::BatchError;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Consecutive checks after which an entry that is not in the log counts as lost.
const CHECKS_UNTIL_LOST: u32 = 50;

/// Whether a round goes on after a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Flow {
    Continue,
    EndRound,
}

/// The pause between two rounds. Of those that the steps of a round ask for, the greatest applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Pause {
    /// Until a sub-batch arrives or an entry finishes.
    UntilWoken,
    /// At most a poll period: an entry waits for earlier ones to be applied, which does not wake the proposer.
    Poll,
    /// The same after a request for eviction: an entry waits for memory.
    EvictAndPoll,
}

/// What to do about the memory of an entry.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum MemoryAction {
    /// The budget has reserved this many bytes.
    UseReserved(usize),
    /// Reserve its cost whether it fits or not. `is_overdrawn` if it is known not to.
    ReserveAnyway { is_overdrawn: bool },
    /// Try again after evictions.
    Wait,
    /// Refuse the sub-batches that may allocate, and try the others again.
    RefuseGrowth,
}

impl MemoryAction {
    /// `verdict` is that of the budget, which is asked only for an entry that `grows` or has scripts.
    pub fn of(verdict: Option<Verdict>, grows: bool) -> Self {
        match verdict {
            None => Self::ReserveAnyway { is_overdrawn: false },
            Some(Verdict::Goes(bytes)) => Self::UseReserved(bytes),
            Some(Verdict::Waits) => Self::Wait,
            Some(Verdict::Refused) if grows => Self::RefuseGrowth,
            // A script runs nevertheless, since it may be one that frees memory.
            Some(Verdict::Refused) => Self::ReserveAnyway { is_overdrawn: true },
        }
    }
}

/// What to do with an entry after its speculative execution.
pub(super) enum SpeculationEnd {
    /// The items have these effects now, so they must enter the log.
    AppendEffects(Vec<Bytes>),
    /// The effects are unknown, and so is the outcome for the clients. An entry without commands triggers the resync.
    AppendEmpty(BatchError),
    /// There were no effects: send these replies, and append nothing.
    Answer(Applied),
    /// Nothing was executed: try again soon.
    Retry,
    /// Nothing was executed, and another replica has to.
    Refuse,
}

impl SpeculationEnd {
    pub fn of(outcome: Result<SpeculationOutcome, BatchError>, leads: bool) -> Self {
        match outcome {
            Ok(SpeculationOutcome::Propose(effects)) => Self::AppendEffects(effects),
            Err(error) => Self::AppendEmpty(error),
            Ok(SpeculationOutcome::Answered(applied)) => Self::Answer(applied),
            Ok(SpeculationOutcome::NotYet) if leads => Self::Retry,
            Ok(SpeculationOutcome::NotYet) => Self::Refuse,
        }
    }
}

/// A speculatively executed entry that has been proposed. The items have its effects, so its leader proposes no other
/// entry until it is committed.
pub(super) struct SpeculativeProposal {
    pub leader: LeaderId,
    pub mutations: Arc<Mutations>,
    /// Set if it was certainly not appended.
    pub refused: Arc<AtomicBool>,
    /// Consecutive checks that did not find it in the log.
    misses: u32,
}

/// What to do about a speculative proposal before the next entry.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum FollowUp {
    /// It is in flight.
    AwaitOutcome,
    /// It is not in the log.
    ProposeAgain,
    /// It may have been committed.
    CheckCommit,
}

impl SpeculativeProposal {
    pub fn new(leader: LeaderId, mutations: Arc<Mutations>) -> Self {
        Self { leader, mutations, refused: Arc::default(), misses: 0 }
    }

    pub fn follow_up(&self, is_in_flight: bool) -> FollowUp {
        if is_in_flight {
            FollowUp::AwaitOutcome
        } else if self.refused.load(Ordering::Acquire) {
            FollowUp::ProposeAgain
        } else {
            FollowUp::CheckCommit
        }
    }

    /// Records a check that found it uncommitted, although openraft has reported no refusal. If the whole log stays
    /// applied for a while, the entry is not in it.
    pub fn note_uncommitted(&mut self, is_log_applied: bool) {
        self.misses = if is_log_applied { self.misses + 1 } else { 0 };
        self.refused.store(self.misses > CHECKS_UNTIL_LOST, Ordering::Release);
    }

    /// Forgets the last attempt, before the next one.
    pub fn reset(&mut self) {
        self.refused.store(false, Ordering::Release);
        self.misses = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use larder_base::feature_level::FeatureLevel;

    fn speculated() -> SpeculativeProposal {
        let level = FeatureLevel::NEWEST;
        let mutations = Mutations { tick: 1, seed: 1, expects: None, limits: None, level, batches: Vec::new() };
        SpeculativeProposal::new(LeaderId { term: 1, node_id: 1 }, Arc::new(mutations))
    }

    #[test]
    fn a_wait_for_memory_outranks_other_pauses() {
        assert!(Pause::UntilWoken < Pause::Poll && Pause::Poll < Pause::EvictAndPoll);
    }

    #[test]
    fn full_memory_refuses_only_entries_that_grow() {
        let anyway = |is_overdrawn| MemoryAction::ReserveAnyway { is_overdrawn };
        assert_eq!(MemoryAction::of(None, false), anyway(false));
        assert_eq!(MemoryAction::of(Some(Verdict::Refused), true), MemoryAction::RefuseGrowth);
        assert_eq!(MemoryAction::of(Some(Verdict::Refused), false), anyway(true), "a script may free memory");
        for grows in [false, true] {
            assert_eq!(MemoryAction::of(Some(Verdict::Goes(7)), grows), MemoryAction::UseReserved(7));
            assert_eq!(MemoryAction::of(Some(Verdict::Waits), grows), MemoryAction::Wait);
        }
    }

    #[test]
    fn commands_that_have_run_are_never_refused_or_retried() {
        for leads in [false, true] {
            let end = |outcome| SpeculationEnd::of(outcome, leads);
            assert!(matches!(end(Ok(SpeculationOutcome::Propose(Vec::new()))), SpeculationEnd::AppendEffects(_)));
            assert!(matches!(end(Err(BatchError::Malformed)), SpeculationEnd::AppendEmpty(_)));
        }
        assert!(matches!(SpeculationEnd::of(Ok(SpeculationOutcome::NotYet), true), SpeculationEnd::Retry));
        assert!(matches!(SpeculationEnd::of(Ok(SpeculationOutcome::NotYet), false), SpeculationEnd::Refuse));
    }

    #[test]
    fn a_refused_entry_is_proposed_again_once_it_is_not_in_flight() {
        let mut speculated = speculated();
        assert_eq!(speculated.follow_up(false), FollowUp::CheckCommit);
        speculated.refused.store(true, Ordering::Release);
        assert_eq!(speculated.follow_up(true), FollowUp::AwaitOutcome);
        assert_eq!(speculated.follow_up(false), FollowUp::ProposeAgain);
        speculated.reset();
        assert_eq!(speculated.follow_up(false), FollowUp::CheckCommit);
    }

    #[test]
    fn an_entry_counts_as_lost_only_while_the_whole_log_stays_applied() {
        let mut speculated = speculated();
        (0..CHECKS_UNTIL_LOST).for_each(|_| speculated.note_uncommitted(true));
        speculated.note_uncommitted(false);
        (0..CHECKS_UNTIL_LOST).for_each(|_| speculated.note_uncommitted(true));
        assert_eq!(speculated.follow_up(false), FollowUp::CheckCommit);
        speculated.note_uncommitted(true);
        assert_eq!(speculated.follow_up(false), FollowUp::ProposeAgain);
    }
}
