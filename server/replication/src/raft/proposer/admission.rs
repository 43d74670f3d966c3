//! Admission: takes an entry from the waiting sub-batches to the point at which openraft can append it.
//!
//! The checks come in this order: term and fences, the write gate (in the proposer's loop), database quotas, entries in
//! flight, WATCH, and memory. An entry that has passed them holds memory and a place in the in-flight window, until its
//! responder is dropped or it is withdrawn.

use super::decisions::{Flow, MemoryAction, Pause, SpeculationEnd, SpeculativeProposal};
use crate::partition::cutoff::Cutoff;
use crate::partition::entry::{LeaderId, LogId, Mutations};
use crate::partition::memory::address_space::lower_limit;
use crate::partition::memory::wait::MemoryWait;
use crate::partition::speculation::{Speculation, SpeculationOutcome};
use crate::partition::sub_batch::ReplySlots;
use crate::partition::{Partition, Refusal, SubBatch, SubBatchOutcome, event_stream, sub_batch};
use crate::raft::entry_builder::{EntryBuilder, Queue};
use crate::raft::group::GroupHost;
use crate::raft::in_flight::ENTRIES_MAX;
use crate::raft::inbox::Inbox;
use crate::raft::planted_replies;
use crate::raft::types::SubBatchResponder;
use larder_base::clock::UnixMs;
use larder_base::planted::{Bug, planted};
use larder_engine::exec::encoded_batch::BatchError;
use larder_engine::node::node_of;
use larder_engine::scripting::busy::is_busy_on;
use larder_engine::scripts::Scripts;
use larder_keyspace::collections::limits::Limits;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The sub-batches that a proposer has taken from its inbox, and what they wait for.
pub(super) struct Admission {
    partition: Arc<Partition>,
    inbox: Arc<Inbox>,
    host: Arc<GroupHost>,
    /// The RNG seed of an entry derives from this seed and from the number of entries admitted so far.
    seed: u64,
    admitted: u64,
    queue: Queue,
    /// The waits for memory of ordinary sub-batches (first) and of a long one.
    memory_waits: [Option<MemoryWait>; 2],
    /// The pause after the current round.
    pause: Pause,
}

/// The memory that is reserved for an entry.
struct Reservation {
    bytes: usize,
    /// Whether it exceeds the budget.
    is_overdrawn: bool,
}

/// An entry that was admitted.
pub(super) struct Proposal {
    builder: EntryBuilder,
    /// The entry's content. The proposer sets its time, and its encoded batches are added last.
    pub mutations: Mutations,
    /// The entry's time, if the wall clock is behind it.
    pub time_min: UnixMs,
    /// Whether its commands run before it is appended, so that it carries their effects instead.
    pub is_speculative: bool,
    /// Whether its scripts run although memory is full.
    is_memory_full: bool,
    /// Where its scripts are registered while they run. It also leads to the node, for [`ReplySlots::give_up`].
    scripts: Option<Arc<Scripts>>,
    reserved_bytes: usize,
    begun_ns: u64,
}

impl Proposal {
    /// The size of its commands.
    pub fn bytes(&self) -> usize {
        self.builder.bytes
    }

    /// The commands to execute speculatively. WATCH was checked already, and nothing can come in between.
    pub fn speculation(&mut self) -> Speculation {
        self.mutations.expects = None;
        self.mutations.batches = self.builder.sub_batches.iter().map(|sub_batch| sub_batch.encoded.clone()).collect();
        let mutations = Arc::new(self.mutations.clone());
        Speculation { mutations, is_full: self.is_memory_full, cutoff: Arc::default() }
    }
}

impl Admission {
    pub fn new(partition: &Arc<Partition>, inbox: &Arc<Inbox>, host: &Arc<GroupHost>, seed: u64) -> Self {
        Self {
            partition: Arc::clone(partition),
            inbox: Arc::clone(inbox),
            host: Arc::clone(host),
            seed,
            admitted: 0,
            queue: Queue::default(),
            memory_waits: [None, None],
            pause: Pause::UntilWoken,
        }
    }

    fn now_ns(&self) -> u64 {
        (self.host.env.boot_ns)()
    }

    /// Lets the sub-batches that had to wait be tried again, or refuses them if the group has given up on its writes.
    pub fn begin_round(&mut self) {
        if self.inbox.take_gave_up() {
            std::mem::take(&mut self.queue).refuse_all();
            self.memory_waits = [None, None];
        }
        self.pause = Pause::UntilWoken;
        self.queue.set_entry_bytes_max(self.host.budget.entry_bytes_max());
        self.queue.begin_round();
    }

    /// Asks for another round even if nothing wakes the proposer.
    pub fn retry(&mut self, pause: Pause) {
        self.pause = self.pause.max(pause);
    }

    /// Requests eviction if an entry waits for memory, and returns the pause before the next round.
    pub fn end_round(&self) -> Pause {
        if self.pause == Pause::EvictAndPoll {
            self.host.budget.request_eviction();
        }
        self.pause
    }

    /// Refuses all sub-batches that wait, since this replica no longer proposes.
    pub fn refuse_all(self) {
        self.queue.refuse_all();
        self.inbox.refuse_all();
    }

    /// Takes the sub-batches of the next entry, and refuses those that may not be appended in `term`.
    pub fn next_entry(&mut self, term: u64) -> Option<EntryBuilder> {
        let mut builder = self.queue.next(&self.inbox)?;
        builder.refuse_outdated(term, &self.partition.fences);
        Some(builder)
    }

    /// Admits an entry. On `Err`, each of its sub-batches was answered or is back in the queue.
    pub async fn admit(&mut self, mut builder: EntryBuilder) -> Result<Proposal, Flow> {
        self.hold_back_over_quota(&mut builder);
        if builder.sub_batches.is_empty() {
            return Err(Flow::Continue);
        }
        // WATCH checks and speculative execution must see all earlier entries applied.
        if !self.inbox.window.is_empty()
            && (builder.goes_alone() || event_stream::stores_events(&*self.partition.locked().await))
        {
            self.queue.defer(builder);
            return Err(Flow::EndRound);
        }
        let mut expects = None;
        if let Some(token) = builder.sub_batches[0].watch.clone()
            && (!planted(Bug::WatchIsCheckedTooEarly) || builder.is_order())
        {
            // Everything before it is applied, since no entry is in flight.
            let state = self.partition.locked().await;
            let is_locked = state.panic_mark().is_some() && !builder.is_order()
                || state.keyspace.transactions().has_locks()
                    && (builder.is_order() || state.keyspace.is_watched_key_locked(&token));
            let is_dirty = token.load(Ordering::Acquire);
            if is_dirty || is_locked {
                drop(state);
                let outcome = if is_dirty { SubBatchOutcome::Dirty } else { SubBatchOutcome::Refused(Refusal::Locked) };
                let _ = builder.sub_batches.remove(0).done.send(outcome);
                return Err(Flow::Continue);
            }
            expects = state.applied;
        }
        let has_scripts = builder.has_scripts();
        let (builder, reservation) = self.reserve_memory(builder, has_scripts).ok_or(Flow::Continue)?;
        Ok(self.begin_entry(builder, reservation, expects, has_scripts).await)
    }

    /// Holds back the writes to databases that have outrun their evictions, which must not block the other databases.
    fn hold_back_over_quota(&mut self, builder: &mut EntryBuilder) {
        let (quotas, boot_ns) = (&self.host.budget.database_quotas, self.host.env.boot_ns);
        if builder.grows() && self.queue.hold_back(builder, |sub_batch| quotas.hold_back(&sub_batch.encoded, boot_ns()))
        {
            self.retry(Pause::EvictAndPoll);
        }
    }

    /// Reserves memory for an entry. `None` if it has to wait, or was refused.
    fn reserve_memory(&mut self, builder: EntryBuilder, has_scripts: bool) -> Option<(EntryBuilder, Reservation)> {
        let (budget, grows) = (&self.host.budget, builder.grows());
        let verdict = (grows || has_scripts).then(|| {
            let wait = &mut self.memory_waits[usize::from(builder.is_long)];
            budget.judge(&self.partition, builder.bytes, builder.commands, wait, (self.host.env.boot_ns)())
        });
        match MemoryAction::of(verdict, grows) {
            MemoryAction::UseReserved(bytes) => Some((builder, Reservation { bytes, is_overdrawn: false })),
            MemoryAction::ReserveAnyway { is_overdrawn } => {
                let bytes = budget.cost(builder.bytes, builder.commands);
                budget.take(bytes);
                Some((builder, Reservation { bytes, is_overdrawn }))
            }
            MemoryAction::Wait => {
                self.retry(Pause::EvictAndPoll);
                self.queue.put_back(builder);
                None
            }
            MemoryAction::RefuseGrowth => {
                self.queue.refuse_growth(builder);
                None
            }
        }
    }

    /// Counts an entry as in flight, and gives it its seed and the settings that all replicas will apply it with.
    async fn begin_entry(
        &mut self,
        builder: EntryBuilder,
        reservation: Reservation,
        expects: Option<LogId>,
        has_scripts: bool,
    ) -> Proposal {
        debug_assert!(!(reservation.is_overdrawn && builder.grows()), "an entry adds data that does not fit");
        debug_assert!(
            self.inbox.window.is_empty() || !builder.goes_alone(),
            "a script or a WATCH check misses an entry in flight"
        );
        debug_assert_eq!(
            builder.bytes,
            builder.sub_batches.iter().map(|sub_batch| sub_batch.encoded.len()).sum::<usize>(),
            "an entry's size is not that of its whole sub-batches"
        );
        self.admitted += 1;
        let (seed, begun_ns) = (self.seed ^ self.admitted, self.now_ns());
        self.inbox.window.begin();
        let (time_min, mut limits, level, stores_events, scripts) = {
            let mut state = self.partition.locked().await;
            if state.observers.events || builder.sub_batches.iter().any(|it| it.reply_bytes_max.is_some()) {
                let senders = builder.sub_batches.iter().map(SubBatch::sender).collect();
                state.senders.truncate(ENTRIES_MAX as usize - 1);
                state.senders.push_front((seed, senders));
            }
            (
                crate::partition::clock::entry_time_min(&state),
                *state.keyspace.limits(),
                state.level,
                event_stream::stores_events(&state),
                state.scripts.clone(),
            )
        };
        // Keyspace notifications are stored in the same entry, so the commands have to run before it is proposed.
        let is_speculative = has_scripts || stores_events && !builder.is_order();
        let headroom = lower_limit(self.host.budget.headroom.get(), self.partition.replica_headroom.get());
        limits.memory_bytes = lower_limit(limits.memory_bytes, headroom);
        let limits = (limits != Limits::DEFAULT).then(|| Box::new(limits));
        Proposal {
            builder,
            mutations: Mutations { tick: 0, seed, expects, limits, level, batches: Vec::new() },
            time_min,
            is_speculative,
            is_memory_full: reservation.is_overdrawn,
            scripts,
            reserved_bytes: reservation.bytes,
            begun_ns,
        }
    }

    /// If a script of the proposal is busy, answers BUSY to the clients that wait behind it, in its entry or for a
    /// later one.
    pub fn refuse_if_busy(&mut self, proposal: &mut Proposal, cutoff: &Cutoff) {
        let scripts = proposal.scripts.as_deref().filter(|_| proposal.builder.has_scripts());
        let running = scripts.and_then(node_of).zip(self.partition.worker());
        if running.is_some_and(|(node, thread)| is_busy_on(&*node, thread)) {
            self.queue.put_back(proposal.builder.split_off(cutoff.close()));
            self.queue.refuse_as_busy(&self.inbox);
            self.retry(Pause::Poll);
        }
    }

    /// Acts on the outcome of speculative execution. Returns the proposal if an entry has to be appended. `leads` says
    /// whether this replica still leads, with no transfer begun.
    pub fn end_speculation(
        &mut self,
        mut proposal: Proposal,
        outcome: Result<SpeculationOutcome, BatchError>,
        leads: bool,
    ) -> Option<Proposal> {
        match SpeculationEnd::of(outcome, leads) {
            SpeculationEnd::AppendEffects(effects) => {
                proposal.mutations.batches = effects;
                return Some(proposal);
            }
            SpeculationEnd::AppendEmpty(error) => {
                let partition = self.partition.id().0;
                tracing::error!(partition, %error, "speculative execution of a script was aborted");
                proposal.builder.give_up();
                proposal.is_speculative = false;
                return Some(proposal);
            }
            SpeculationEnd::Answer(applied) => sub_batch::answer(self.withdraw(proposal).sub_batches, &applied),
            SpeculationEnd::Retry => {
                let builder = self.withdraw(proposal);
                self.retry(Pause::Poll);
                self.queue.put_back(builder);
            }
            SpeculationEnd::Refuse => self.withdraw(proposal).refuse(),
        }
        None
    }

    /// Releases the memory and the place in the window of an entry that will not be appended.
    fn withdraw(&self, proposal: Proposal) -> EntryBuilder {
        self.host.budget.give_back(proposal.reserved_bytes);
        self.inbox.window.cancel();
        proposal.builder
    }

    /// Completes an entry. Returns its content, the responder that answers its sub-batches and releases what it holds,
    /// and for a speculative entry what is needed to propose it again.
    pub fn seal(
        &self,
        proposal: Proposal,
        leader: LeaderId,
    ) -> (Arc<Mutations>, SubBatchResponder, Option<SpeculativeProposal>) {
        let Proposal { builder, mut mutations, is_speculative, reserved_bytes, begun_ns, scripts, .. } = proposal;
        debug_assert!(is_speculative || !builder.has_scripts(), "a script enters the log instead of its effects");
        let (batches, mut done) = sub_batch::split(builder.sub_batches);
        if !is_speculative {
            mutations.batches = batches;
            planted_replies::answer(&self.partition, &mutations.batches, &mut done);
        }
        let (inbox, budget, boot_ns) = (Arc::clone(&self.inbox), Arc::clone(&self.host.budget), self.host.env.boot_ns);
        let release = move || {
            if !planted(Bug::ReservedMemoryLeaks) {
                budget.give_back(reserved_bytes);
            }
            inbox.finish_entry(begun_ns, boot_ns());
        };
        let mutations = Arc::new(mutations);
        let responder = SubBatchResponder::new(ReplySlots::of(done, scripts), Box::new(release));
        let speculated = is_speculative.then(|| SpeculativeProposal::new(leader, Arc::clone(&mutations)));
        let responder = match &speculated {
            Some(speculated) => responder.of_speculated(leader.node_id, &speculated.refused),
            None => responder.of_entry(&self.partition, mutations.seed, leader.term),
        };
        self.inbox.note_proposed(responder.waiting());
        (mutations, responder, speculated)
    }
}
