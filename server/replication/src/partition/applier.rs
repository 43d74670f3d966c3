//! Applies a log entry, command by command. An expensive entry can be interrupted between commands and continued on
//! another thread.
//!
//! The result depends on the state and the entry alone, not on where it was interrupted.

use super::cutoff::Cutoff;
use super::entry::{Applied, Entry, Ineffective, LogId, Mutations, Payload, StoredMembership};
use super::prefetch::Prefetcher;
use super::reply_guard::{Output, ReplyGuard};
use super::state::PartitionState;
use super::sub_batch::Replies;
use super::{event_stream, tracked_requests};
use bytes::Bytes;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::ClientId;
use larder_base::panics::{Applying, LogEntry};
use larder_base::planted::{Bug, planted};
use larder_engine::exec::budget::ReplyBudget;
use larder_engine::exec::containment::Aftermath;
use larder_engine::exec::cost::{self, Cost};
use larder_engine::exec::effects::{Effects, seed_of};
use larder_engine::exec::encoded_batch::{self, BatchCommand, BatchError, BatchReader};
use larder_engine::exec::invocation::{Caller, DataCommand, Invocation, ReplyLimit};
use larder_engine::exec::run::{Run, RunOutcome};
use larder_engine::internal::expire::{STEP_BACK, step_target};
use larder_engine::internal::request_id::{Answer, RequestId};
use larder_engine::internal::transaction::claims;
use larder_engine::services::transactional;
use larder_engine::{CommandError, internal};
use larder_keyspace::collections::limits::Limits;
use larder_protocol::{Flags, ReplyBuffer};
use larder_telemetry::Timing;
use smallvec::SmallVec;
use std::sync::Arc;

/// Copying a byte of an encoded batch into an item or a log takes about a quarter of a nanosecond.
const BYTES_A_NANOSECOND: u64 = 4;

/// An entry that is partly applied, with the replies so far.
pub(super) struct EntryApplier {
    /// `None` during speculative execution: the commands are not in the log yet.
    id: Option<LogId>,
    mutations: Arc<Mutations>,
    /// This node's own size thresholds and feature level, restored at the end. Those of the entry apply meanwhile.
    own: (Limits, FeatureLevel),
    progress: Progress,
    /// Set while speculative execution is offloaded.
    pub cutoff: Option<Arc<Cutoff>>,
}

/// How far an entry is applied, and what its commands have produced.
struct Progress {
    /// Whether this replica answers the commands.
    reply: bool,
    /// Position of the next command: index of the encoded batch, and offset in it.
    next: (usize, usize),
    /// Number of commands done.
    number: u64,
    out: ReplyBuffer,
    /// The remaining reply budget of the current sub-batch.
    budget: ReplyBudget,
    /// Only speculative execution can undo a request, since the other replicas do not run its reads.
    guard: ReplyGuard,
    /// The length of `out` beyond which the reads of the current sub-batch are cut.
    cut_at: usize,
    /// For each sub-batch, the offset of its replies in `out`, and where each of them ends.
    ends: Vec<(usize, SmallVec<u32, 4>)>,
    /// For each sub-batch in `ends`, the stats that accompany its replies.
    notes: Vec<Replies>,
    /// Sub-batches that were skipped, and why.
    skipped: Vec<(usize, Ineffective)>,
    ran: RunOutcome,
    effects: Option<Effects>,
    /// The effects of each sub-batch, if `effects` are recorded.
    changes: Vec<Bytes>,
    is_full: bool,
    /// Whether a script of the current sub-batch was rolled back, or a read cut, so that the rest is skipped.
    skips_rest: bool,
    /// The current sub-batch, if this replica keeps its outcome.
    tracked: Option<TrackedReplies>,
    /// The keyspace's panic mark before the current sub-batch.
    panic_mark: u64,
}

/// One uninterrupted run over the commands of an entry.
struct Pass<'a> {
    mutations: &'a Mutations,
    /// False during speculative execution.
    is_in_log: bool,
    /// Set if this replica times the commands.
    timing: Option<&'a Timing>,
    /// The positions of the commands that have ended this process twice.
    fatal: Vec<u64>,
    prefetcher: Prefetcher,
    /// The estimated cost of the commands so far; the pass ends before it would exceed `cost_max`.
    spent: Cost,
    cost_max: Cost,
}

impl Pass<'_> {
    /// Adds the estimated cost of a command. Returns whether it may still run in this pass.
    #[inline]
    fn charge(&mut self, state: &mut PartitionState, command: &BatchCommand<'_>) -> bool {
        self.spent = self.spent.saturating_add(cost::COMMAND + command.bytes as u64 / BYTES_A_NANOSECOND);
        if command.spec.runs_scripts {
            if state.is_slow_script(command.args) {
                self.spent = Cost::MAX;
            }
        } else if cost::depends_on_keys(command.spec) {
            state.keyspace.select(command.options.database);
            self.spent = self.spent.saturating_add(cost::of(command.spec, command.args, &state.keyspace));
        }
        self.spent <= self.cost_max
    }
}

/// The limit for a reply with a budget of `bytes`. In a pass that may be interrupted, a long read is left to the next.
#[inline]
fn reply_limit(bytes: usize, writes: bool, cost_max: Cost) -> ReplyLimit {
    match !writes && cost_max != Cost::MAX && bytes > cost::REPLY_BYTES_MAX {
        true => ReplyLimit::Abandon(cost::REPLY_BYTES_MAX),
        false => ReplyLimit::Fail(bytes),
    }
}

/// A partition without keys must not advance its clock: the clock moves with the keys, at a different entry on each
/// replica.
#[inline]
fn advance_clock(state: &mut PartitionState, mutations: &Mutations) {
    if !state.keyspace.extent().is_elsewhere() {
        state.clock = state.clock.max(mutations.clock());
    }
}

/// Why a sub-batch must be skipped, if it must.
#[inline]
fn obstacle(state: &PartitionState, batch: &[u8]) -> Option<Ineffective> {
    if !state.serves(encoded_batch::scope(batch)) {
        return Some(Ineffective::KeysElsewhere);
    }
    if claims::conflicts(state.keyspace.transactions(), batch) {
        return Some(Ineffective::Locked);
    }
    claims::is_misrouted(state.keyspace.ownership(), batch).then_some(Ineffective::Misrouted)
}

/// A forwarded sub-batch whose replies are kept for outcome recovery.
struct TrackedReplies {
    request_id: RequestId,
    /// The replies stored with the request id; `None` if they are collected here.
    given: Option<Option<Replies>>,
    /// Offset of the replies in the output.
    start: usize,
    ends: SmallVec<u32, 4>,
    /// Whether a reply is missing.
    incomplete: bool,
}

impl TrackedReplies {
    fn new(request_id: RequestId, answer: Answer<'_>, start: usize) -> Self {
        let given = (answer != Answer::Follows).then(|| tracked_requests::given(answer));
        Self { request_id, given, start, ends: SmallVec::new(), incomplete: false }
    }

    /// Keeps the replies, and removes them from the output unless they are to be sent.
    fn end(self, reply: bool, out: &mut ReplyBuffer, state: &mut PartitionState) {
        let replies = match &self.given {
            _ if state.keyspace.panic_mark() != 0 || state.panic_mark().is_some() => None,
            Some(given) => given.as_ref().map(|given| (&given.bytes[..], &given.ends[..])),
            None if self.incomplete => None,
            None => Some((&out.as_slice()[self.start..], &self.ends[..])),
        };
        state.tracked_requests.keep(self.request_id, replies);
        if !reply {
            out.truncate(self.start);
        }
    }
}

impl EntryApplier {
    /// Starts speculative execution: the commands run now, and their effects enter the log afterwards
    /// ([`speculation`](super::speculation)).
    ///
    /// If memory `is_full`, scripts must not call commands that allocate.
    pub fn begin_speculation(state: &mut PartitionState, mutations: Arc<Mutations>, is_full: bool) -> Self {
        let effects = Effects::new(mutations.seed);
        advance_clock(state, &mutations);
        let mut applier = Self::of(state, None, mutations, true);
        (applier.progress.effects, applier.progress.is_full) = (Some(effects), is_full);
        applier
    }

    fn of(state: &mut PartitionState, id: Option<LogId>, mutations: Arc<Mutations>, reply: bool) -> Self {
        // Use the size thresholds of the leader that proposed the entry, not this node's.
        let limits = mutations.limits.as_ref().map_or(Limits::DEFAULT, |limits| **limits).at(mutations.level);
        let own = (state.keyspace.set_limits(limits), std::mem::replace(&mut state.level, mutations.level));
        let progress = Progress {
            reply,
            next: (0, 0),
            number: 0,
            out: ReplyBuffer::default(),
            budget: ReplyBudget::new(state.reply_bytes_max()),
            ends: Vec::with_capacity(if reply { mutations.batches.len() } else { 0 }),
            guard: ReplyGuard::default(),
            cut_at: usize::MAX,
            notes: Vec::new(),
            skipped: Vec::new(),
            ran: RunOutcome::default(),
            effects: None,
            changes: Vec::new(),
            is_full: false,
            skips_rest: false,
            tracked: None,
            panic_mark: state.keyspace.panic_mark(),
        };
        Self { id, mutations, own, progress, cutoff: None }
    }

    /// Begins to apply an entry. One without commands is applied at once; its result is returned as `Err`.
    pub fn begin(state: &mut PartitionState, entry: &Entry, reply: bool) -> Result<Self, Applied> {
        let before = state.applied;
        let mutations = match &entry.payload {
            Payload::Normal(mutations) => mutations,
            Payload::Blank => {
                state.applied = Some(entry.log_id);
                return Err(Applied::default());
            }
            Payload::Membership(membership) => {
                state.applied = Some(entry.log_id);
                *state.membership = StoredMembership::new(Some(entry.log_id), membership.clone());
                return Err(Applied::default());
            }
        };
        advance_clock(state, mutations);
        if mutations.expects.is_some() && mutations.expects != before {
            state.apply_verdict(mutations);
            state.applied = Some(entry.log_id);
            return Err(Applied(mutations.batches.iter().map(|_| Err(Ineffective::Unexpected)).collect()));
        }
        Ok(Self::of(state, Some(entry.log_id), Arc::clone(mutations), reply))
    }

    /// Applies commands until they have cost about `cost_max`. Returns whether all are done.
    ///
    /// # Errors
    /// If an encoded batch does not decode. Commands that were already applied are not rolled back.
    pub fn run(&mut self, state: &mut PartitionState, cost_max: Cost) -> Result<bool, BatchError> {
        let done = self.commands(state, cost_max);
        if done.is_err() {
            self.restore(state);
            state.applied = self.id.or(state.applied);
        }
        done
    }

    fn commands(&mut self, state: &mut PartitionState, cost_max: Cost) -> Result<bool, BatchError> {
        let (mutations, progress) = (&*self.mutations, &mut self.progress);
        let stats = state.stats().filter(|_| progress.reply);
        let (is_in_log, timing) = (self.id.is_some(), stats.as_ref().map(|stats| &stats.timing));
        let entry = self.id.map(|id| LogEntry { partition: state.id.0, index: id.index, seed: mutations.seed });
        let (_applying, fatal) =
            (entry.map(Applying::begin), entry.map_or_else(Vec::new, state.waiters.env.fatal_commands));
        let prefetcher = Prefetcher::new(progress.reply);
        let mut pass = Pass { mutations, is_in_log, timing, fatal, prefetcher, spent: 0, cost_max };
        let senders = state.senders.iter().position(|(seed, _)| *seed == mutations.seed);
        while let Some(batch) = mutations.batches.get(progress.next.0) {
            let (index, offset) = progress.next;
            if self.cutoff.as_ref().is_some_and(|cutoff| !cutoff.admits(index)) {
                break;
            }
            if progress.reply && progress.ends.len() == index {
                progress.ends.push((progress.out.len(), SmallVec::new()));
                progress.notes.push(Replies::default());
            }
            if offset == 0
                && let Some(why) = obstacle(state, batch)
            {
                progress.skip(why);
                pass.prefetcher = Prefetcher::new(progress.reply);
                continue;
            }
            let sender = senders.and_then(|at| state.senders[at].1.get(index).copied());
            let client = sender.map_or(ClientId::NONE, |sender| sender.client);
            progress.cut_at = match (sender.and_then(|sender| sender.reply_bytes_max), progress.ends.last()) {
                (Some(bytes), Some((start, _))) => start + bytes.get() as usize,
                _ => usize::MAX,
            };
            if !progress.apply_sub_batch(state, &mut pass, batch, client)? {
                return Ok(false);
            }
            progress.end_sub_batch(state, batch);
        }
        Ok(true)
    }

    fn restore(&self, state: &mut PartitionState) {
        state.keyspace.set_limits(self.own.0);
        state.level = self.own.1;
    }

    /// Takes the effects of each sub-batch, encoded as commands for the log. Call this when all commands are done.
    pub fn take_changes(&mut self) -> Vec<Bytes> {
        std::mem::take(&mut self.progress.changes)
    }

    /// The commands being executed.
    pub fn commands_of(&self) -> Arc<Mutations> {
        Arc::clone(&self.mutations)
    }

    /// To be called when all commands are done. Returns the replies to the sub-batches.
    pub fn end(self, state: &mut PartitionState) -> Applied {
        self.restore(state);
        state.applied = self.id.or(state.applied);
        let Progress { mut out, ends, notes, skipped, ran, .. } = self.progress;
        if let Some(stats) = &state.stats {
            ran.count_changes(stats);
        }
        let bytes = out.take();
        let replies = ends.into_iter().zip(notes).enumerate().map(|(at, ((start, ends), notes))| {
            if let Some((_, why)) = skipped.iter().find(|(position, _)| *position == at) {
                return Err(*why);
            }
            let end = start + ends.last().copied().unwrap_or(0) as usize;
            Ok(Replies { bytes: bytes.slice(start..end), ends, ..notes })
        });
        Applied(replies.collect())
    }
}

impl Progress {
    fn skip(&mut self, why: Ineffective) {
        self.skipped.push((self.next.0, why));
        self.changes.push(Bytes::new());
        self.next = (self.next.0 + 1, 0);
    }

    /// Applies the remaining commands of the current sub-batch. Returns false if the pass ends before they do.
    #[inline]
    fn apply_sub_batch(
        &mut self,
        state: &mut PartitionState,
        pass: &mut Pass<'_>,
        batch: &Bytes,
        client: ClientId,
    ) -> Result<bool, BatchError> {
        let later = &pass.mutations.batches[self.next.0 + 1..];
        if self.effects.is_some() && self.next.1 == 0 {
            self.guard = ReplyGuard::of(state, batch);
        }
        let is_guarded = self.guard.is_needed();
        if is_guarded && pass.cost_max != Cost::MAX {
            return Ok(false);
        }
        let mut reader = BatchReader::starting_at(batch, self.next.1);
        while !reader.is_at_end() {
            let key_hash = pass.prefetcher.next_hash(&mut state.keyspace, &reader, later);
            let Some(command) = reader.next_command_inlined()? else { break };
            if let Some((request_id, answer)) = RequestId::read(command.spec, command.args) {
                self.begin_request(state, request_id, answer, pass.is_in_log);
                if self.tracked.is_some() {
                    pass.prefetcher.include_reads();
                }
            } else if is_guarded {
                self.call_guard(state, ReplyGuard::before, self.next.1);
                self.apply_command(state, pass, &command, key_hash, client);
                self.call_guard(state, ReplyGuard::after, self.next.1 + command.bytes);
            } else if !self.apply_command(state, pass, &command, key_hash, client) {
                return Ok(false);
            }
            self.number += 1;
            self.next.1 += command.bytes;
        }
        Ok(true)
    }

    fn call_guard(
        &mut self,
        state: &mut PartitionState,
        call: fn(&mut ReplyGuard, usize, &mut PartitionState, Output<'_>),
        offset: usize,
    ) {
        if let Some((start, ends)) = self.ends.last_mut() {
            let output = Output { out: &mut self.out, start: *start, ends, effects: self.effects.as_mut() };
            call(&mut self.guard, offset, state, output);
        }
    }

    /// Handles a request id, which identifies the commands that follow it.
    fn begin_request(
        &mut self,
        state: &mut PartitionState,
        request_id: RequestId,
        answer: Answer<'_>,
        is_in_log: bool,
    ) {
        self.end_request(state);
        if let Some(effects) = &mut self.effects {
            effects.note_request_id(self.next.1 == 0);
        }
        let is_ours = is_in_log && state.tracked_requests.awaits(request_id);
        self.tracked = is_ours.then(|| TrackedReplies::new(request_id, answer, self.out.len()));
    }

    #[inline]
    fn end_request(&mut self, state: &mut PartitionState) {
        if let Some(tracked) = self.tracked.take() {
            tracked.end(self.reply, &mut self.out, state);
        }
    }

    #[inline]
    fn end_sub_batch(&mut self, state: &mut PartitionState, batch: &Bytes) {
        self.end_request(state);
        let before = std::mem::replace(&mut self.panic_mark, state.keyspace.panic_mark());
        if before != self.panic_mark && self.reply {
            state.quarantine.panicked.push((batch.clone(), self.panic_mark.wrapping_sub(before)));
        }
        (self.next, self.skips_rest) = ((self.next.0 + 1, 0), false);
        self.budget = ReplyBudget::new(state.reply_bytes_max());
        self.changes.extend(self.effects.as_mut().map(Effects::take));
    }

    /// Runs a command if this replica has to, and keeps its reply if that is needed. Returns false, with nothing done,
    /// if the command is left to the next pass.
    #[inline]
    fn apply_command(
        &mut self,
        state: &mut PartitionState,
        pass: &mut Pass<'_>,
        command: &BatchCommand<'_>,
        key_hash: Option<u64>,
        client: ClientId,
    ) -> bool {
        let handler = command.spec.handler.data();
        // An entry contains reads that follow a write of the same connection. Only a replica that sends or keeps the
        // replies runs them.
        let keeps = self.tracked.as_ref().is_some_and(|tracked| tracked.given.is_none());
        let writes = handler.is_some_and(|(_, writes)| writes);
        if !(self.reply || writes || keeps && command.spec.flags.contains(Flags::FAST)) {
            if let Some(tracked) = &mut self.tracked {
                tracked.incomplete = true;
            }
            return true;
        }
        Applying::reach(self.number);
        let is_fatal = !pass.fatal.is_empty() && pass.fatal.contains(&self.number);
        if !is_fatal && !pass.charge(state, command) {
            return false;
        }
        self.out.set_version(command.options.version);
        let mark = self.out.len();
        if is_fatal {
            self.skip_fatal(state, pass, command, writes);
        } else if let Some(handler) = handler {
            if !self.skips_rest && !self.execute(state, pass, command, handler, key_hash, client) {
                return false;
            }
        } else {
            self.out.error("ERR this command cannot be part of a log entry");
        }
        if let (Some(tracked), true) = (&mut self.tracked, keeps) {
            tracked.ends.push((self.out.len() - tracked.start) as u32);
        }
        match self.ends.last_mut().filter(|_| self.reply) {
            Some((start, sub_batch)) => sub_batch.push((self.out.len() - *start) as u32),
            None if keeps => {}
            None => self.out.truncate(mark),
        }
        true
    }

    /// Fails a command without executing it, as if it had panicked at once.
    #[cold]
    fn skip_fatal(&mut self, state: &mut PartitionState, pass: &Pass<'_>, command: &BatchCommand<'_>, writes: bool) {
        let error = internal::skip(command.spec, &mut state.keyspace, command.args);
        error.write(&mut self.out);
        self.skips_rest = error == CommandError::RolledBack;
        if writes {
            state.add_panic_mark(Aftermath::Unchanged.mark(seed_of(pass.mutations.seed, self.number)));
        }
    }

    /// Executes a command, and records its effects and stats. Returns false if it is left to the next pass.
    #[inline]
    fn execute(
        &mut self,
        state: &mut PartitionState,
        pass: &mut Pass<'_>,
        command: &BatchCommand<'_>,
        handler: Run,
        key_hash: Option<u64>,
        client: ClientId,
    ) -> bool {
        let (spec, args, options, tick) = (command.spec, command.args, command.options, pass.mutations.tick);
        let (mark, events, messages) = (self.out.len(), state.events.len(), state.messages.len());
        if let Some(effects) = &mut self.effects {
            effects.prepare(options);
        }
        self.budget.begin(command.continues);
        let limit =
            reply_limit(self.budget.bytes_for(spec, handler.1, self.guard.can_undo()), handler.1, pass.cost_max);
        let room = self.cut_at.saturating_sub(mark);
        let may_cut = room < limit.bytes() && !handler.1;
        let limit = if may_cut { ReplyLimit::Abandon(room) } else { limit };
        let caller = Caller::LogEntry { replies: self.reply, is_full: self.is_full, effects: self.effects.as_mut() };
        let seed = seed_of(pass.mutations.seed, self.number);
        let may_restart_offloaded = spec.runs_scripts && pass.cost_max != Cost::MAX;
        let invocation = Invocation { caller, client, options, now: state.clock, tick, seed, may_restart_offloaded };
        let data = DataCommand { spec, handler, args, key_hash };
        let execution = state.execute(data, invocation, limit, pass.timing, &mut self.out);
        if execution.is_abandoned {
            self.skips_rest = may_cut && execution.outcome.cut;
            return self.skips_rest;
        }
        if execution.outcome.cut
            && !handler.1
            && self.guard.lifts(&mut self.budget, state, &pass.mutations.batches[self.next.0], self.next.1)
        {
            self.out.truncate(mark);
            return self.execute(state, pass, &BatchCommand { continues: true, ..*command }, handler, key_hash, client);
        }
        self.budget.spend(self.out.len() - mark);
        pass.spent = pass.spent.saturating_add(execution.outcome.spent);
        // Recorded effects include what a panic has left, so the other replicas will have just that.
        if let Some(aftermath) = execution.outcome.aftermath.filter(|_| handler.1 && self.effects.is_none()) {
            state.add_panic_mark(aftermath.mark(seed));
        }
        if let Some(effects) = &mut self.effects {
            if state.messages.len() > messages {
                transactional::note_published(effects, &state.messages[messages..], state.level);
            }
            if state.events.len() > events {
                event_stream::store_events(state, events, state.clock, tick, options, Some(effects));
            }
        }
        if let (Some(notes), Some((_, sub_batch))) = (self.notes.last_mut(), self.ends.last()) {
            notes.note(sub_batch.len(), spec, execution.outcome, execution.slow_us);
        }
        if spec.id == STEP_BACK.id && !execution.outcome.failed {
            step_target(args).into_iter().for_each(|earlier| super::clock::step_back(state, earlier));
        }
        self.ran += execution.outcome;
        self.skips_rest = execution.outcome.rolled_back && !planted(Bug::ScriptIsOvertaken);
        true
    }
}

#[cfg(test)]
mod tests;
