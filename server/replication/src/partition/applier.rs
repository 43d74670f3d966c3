//! Applies a log entry, command by command. An expensive entry can be interrupted between commands and continued on
//! another thread.
//!
//! The result depends on the state and the entry alone, not on where it was interrupted.

use super::entry::{Applied, Entry, Ineffective, LogId, Mutations, Payload, StoredMembership};
use super::prefetch::Prefetcher;
use super::state::PartitionState;
use super::sub_batch::Replies;
use super::tracked_requests;
use bytes::Bytes;
use larder_base::feature_level::FeatureLevel;
use larder_engine::exec::budget::ReplyBudget;
use larder_engine::exec::cost::Cost;
use larder_engine::exec::encoded_batch::{BatchError, BatchReader};
use larder_engine::exec::run::{RunOutcome, run_one};
use larder_engine::exec::{cost, encoded_batch};
use larder_engine::internal::request_id::{Answer, RequestId};
use larder_engine::scripting::effects::{Effects, seed_of};
use larder_keyspace::collections::limits::Limits;
use larder_protocol::{Flags, ReplyBuffer};
use smallvec::SmallVec;
use std::sync::Arc;

/// Copying a byte of an encoded batch into an item or a log takes about a quarter of a nanosecond.
const BYTES_A_NANOSECOND: u64 = 4;

/// An entry that is partly applied, with the replies so far.
pub(super) struct EntryApplier {
    /// `None` during speculative execution: the commands are not in the log yet.
    id: Option<LogId>,
    mutations: Arc<Mutations>,
    reply: bool,
    /// This node's own size thresholds and feature level, restored at the end. Those of the entry apply meanwhile.
    own: (Limits, FeatureLevel),
    /// Position of the next command: index of the encoded batch, and offset in it.
    next: (usize, usize),
    /// Number of commands done.
    number: u64,
    out: ReplyBuffer,
    /// The remaining reply budget of the current sub-batch.
    budget: ReplyBudget,
    ends: Vec<(usize, SmallVec<[u32; 4]>)>,
    /// For each sub-batch in `ends`, the stats that accompany its replies.
    notes: Vec<Replies>,
    /// Sub-batches that were skipped because the partition does not hold their keys.
    misrouted: Vec<usize>,
    ran: RunOutcome,
    effects: Option<Effects>,
    /// The effects of each sub-batch, if `effects` are recorded.
    changes: Vec<Bytes>,
    is_full: bool,
    /// The current sub-batch, if this node forwarded it to the leader.
    signed: Option<TrackedReplies>,
}

/// A forwarded sub-batch whose replies are kept for outcome recovery.
struct TrackedReplies {
    request_id: RequestId,
    /// The replies stored with the request id; `None` if they are collected here.
    given: Option<Option<Replies>>,
    /// Offset of the replies in the output.
    start: usize,
    ends: SmallVec<[u32; 4]>,
    /// Whether a reply is missing.
    incomplete: bool,
}

impl TrackedReplies {
    fn new((request_id, answer): (RequestId, Answer<'_>), start: usize) -> Self {
        let given = (answer != Answer::Follows).then(|| tracked_requests::given(answer));
        Self { request_id, given, start, ends: SmallVec::new(), incomplete: false }
    }

    /// Keeps the replies, and removes them from the output unless they are to be sent.
    fn end(self, reply: bool, out: &mut ReplyBuffer, state: &mut PartitionState) {
        let replies = match self.given {
            Some(given) => given,
            None if self.incomplete => None,
            None => Some(tracked_requests::collected(&out.as_slice()[self.start..], self.ends)),
        };
        state.tracked_requests.keep(self.request_id, replies);
        if !reply {
            out.truncate(self.start);
        }
    }
}

impl EntryApplier {
    /// Starts speculative execution: the commands run now, and their effects enter the log afterwards
    /// ([`partition::scripted`](super::speculation)).
    ///
    /// If memory `is_full`, scripts must not call commands that allocate.
    pub fn begin_speculation(state: &mut PartitionState, mutations: Arc<Mutations>, is_full: bool) -> Self {
        let effects = Effects::new(mutations.seed);
        state.clock = state.clock.max(mutations.clock());
        Self { effects: Some(effects), is_full, ..Self::of(state, None, mutations, true) }
    }

    fn of(state: &mut PartitionState, id: Option<LogId>, mutations: Arc<Mutations>, reply: bool) -> Self {
        // Use the size thresholds of the leader that proposed the entry, not this node's.
        let limits = mutations.limits.as_ref().map_or(Limits::DEFAULT, |limits| **limits).at(mutations.level);
        Self {
            id,
            reply,
            own: (state.keyspace.set_limits(limits), std::mem::replace(&mut state.level, mutations.level)),
            next: (0, 0),
            number: 0,
            out: ReplyBuffer::default(),
            budget: ReplyBudget::new(state.reply_bytes_max()),
            ends: Vec::with_capacity(if reply { mutations.blocks.len() } else { 0 }),
            notes: Vec::new(),
            misrouted: Vec::new(),
            ran: RunOutcome::default(),
            effects: None,
            changes: Vec::new(),
            is_full: false,
            signed: None,
            mutations,
        }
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
                state.membership = StoredMembership::new(Some(entry.log_id), membership.clone());
                return Err(Applied::default());
            }
        };
        // A partition without keys must not advance its clock: the clock moves with the keys, at a different entry on
        // each replica.
        if !state.keyspace.extent().is_elsewhere() {
            state.clock = state.clock.max(mutations.clock());
        }
        if mutations.expects.is_some() && mutations.expects != before {
            state.applied = Some(entry.log_id);
            return Err(Applied(mutations.blocks.iter().map(|_| Err(Ineffective::Unexpected)).collect()));
        }
        Ok(Self::of(state, Some(entry.log_id), Arc::clone(mutations), reply))
    }

    /// Applies commands until they have cost about `effort_max`. Returns whether all are done.
    ///
    /// # Errors
    /// If an encoded batch does not decode. Commands that were already applied are not rolled back.
    pub fn run(&mut self, state: &mut PartitionState, effort_max: Cost) -> Result<bool, BatchError> {
        let done = self.commands(state, effort_max);
        if done.is_err() {
            self.restore(state);
            state.applied = self.id.or(state.applied);
        }
        done
    }

    fn commands(&mut self, state: &mut PartitionState, effort_max: Cost) -> Result<bool, BatchError> {
        let is_entry = self.id.is_some();
        let Self {
            mutations,
            reply,
            next,
            number,
            out,
            budget,
            ends,
            notes,
            misrouted,
            ran,
            effects,
            changes,
            signed,
            ..
        } = self;
        let is_full = self.is_full;
        let (mutations, reply) = (&**mutations, *reply);
        let stats = state.stats().filter(|_| reply);
        let mut ahead = Prefetcher::default();
        let mut spent: Cost = 0;
        let senders = state.senders.iter().position(|(seed, _)| *seed == mutations.seed);
        while let Some(block) = mutations.blocks.get(next.0) {
            if reply && ends.len() == next.0 {
                ends.push((out.len(), SmallVec::new()));
                notes.push(Replies::default());
            }
            if next.1 == 0 && !state.keyspace.serves(encoded_batch::scope(block)) {
                misrouted.push(next.0);
                changes.push(Bytes::new());
                *next = (next.0 + 1, 0);
                ahead = Prefetcher::default();
                continue;
            }
            let by = senders.and_then(|at| state.senders[at].1.get(next.0).copied()).unwrap_or(0);
            let mut reader = BatchReader::starting_at(block, next.1);
            while !reader.is_at_end() {
                let key_hash = ahead.next_hash(&state.keyspace, &reader, &mutations.blocks[next.0 + 1..]);
                let Some(command) = reader.next_command()? else { break };
                if let Some(named) = RequestId::read(command.spec, command.args) {
                    if let Some(before) = signed.take() {
                        before.end(reply, out, state);
                    }
                    if let (Some(effects), 0) = (&mut *effects, next.1) {
                        effects.note_request_id();
                    }
                    let is_ours = is_entry && state.tracked_requests.awaits(named.0);
                    *signed = is_ours.then(|| TrackedReplies::new(named, out.len()));
                    *number += 1;
                    next.1 += command.bytes;
                    continue;
                }
                let run = command.spec.handler.data();
                let is_fast = command.spec.flags.contains(Flags::FAST);
                // An entry contains reads that follow a write of the same connection. Only a replica that sends or
                // keeps the replies runs them.
                let keeps = signed.as_ref().is_some_and(|signed| signed.given.is_none());
                if reply || run.is_some_and(|(_, writes)| writes) || keeps && is_fast {
                    spent = spent.saturating_add(cost::COMMAND + command.bytes as u64 / BYTES_A_NANOSECOND);
                    if command.spec.runs_scripts {
                        let slow = state.is_slow_script(command.args);
                        spent = spent.saturating_add(if slow { Cost::MAX } else { 0 });
                    } else if cost::depends_on_keys(command.spec) {
                        state.keyspace.select(command.options.database);
                        spent = spent.saturating_add(cost::of(command.spec, command.args, &state.keyspace));
                    }
                    if spent > effort_max {
                        return Ok(false);
                    }
                    out.set_version(command.options.version);
                    let (length, events, messages) = (out.len(), state.events.len(), state.messages.len());
                    match run {
                        Some(run) => {
                            let seed = seed_of(mutations.seed, *number);
                            if let Some(effects) = effects {
                                effects.prepare(command.options);
                            }
                            let mut context = state.context_at(state.clock, mutations.tick, command.options, seed);
                            context.key_hash = key_hash;
                            context.effects = effects.as_mut();
                            context.is_full |= is_full;
                            // Only the replying replica emits keyspace notifications, or each replica would send one.
                            context.events = context.events.filter(|_| reply);
                            context.messages = context.messages.filter(|_| reply);
                            context.hot_keys = context.hot_keys.filter(|_| reply);
                            context.sample = context.sample.filter(|_| reply);
                            context.by = by;
                            budget.begin(command.continues);
                            let room = budget.bytes_for(command.spec, run.1);
                            let may_be_cut = !run.1 && effort_max != Cost::MAX && room > cost::REPLY_BYTES_MAX;
                            let room = if may_be_cut { cost::REPLY_BYTES_MAX } else { room };
                            let begun = stats.as_ref().filter(|_| reply).and_then(|stats| {
                                stats.timing.begin(command.spec.runs_scripts || cost::depends_on_keys(command.spec))
                            });
                            let one = run_one(command.spec, run, context, command.args, out, room);
                            let us =
                                begun.zip(stats.as_ref()).and_then(|(begun, stats)| stats.timing.end(begun, is_fast));
                            if may_be_cut && one.cut {
                                out.truncate(length);
                                return Ok(false);
                            }
                            budget.spend(out.len() - length);
                            if let Some(effects) = effects.as_mut().filter(|_| state.messages.len() > messages) {
                                effects.note_published();
                            }
                            if effects.is_some() && state.events.len() > events {
                                let time = (state.clock, mutations.tick);
                                state.store_events(events, time, command.options, effects.as_mut());
                            }
                            if let (Some(notes), Some((_, sub_batch))) = (notes.last_mut(), ends.last()) {
                                notes.note(sub_batch.len(), command.spec, one, us);
                            }
                            *ran += one;
                        }
                        None => out.error("ERR this command cannot be part of a log entry"),
                    }
                    if let (Some(signed), true) = (&mut *signed, keeps) {
                        signed.ends.push((out.len() - signed.start) as u32);
                    }
                    match ends.last_mut().filter(|_| reply) {
                        Some((start, sub_batch)) => sub_batch.push((out.len() - *start) as u32),
                        None if keeps => {}
                        None => out.truncate(length),
                    }
                } else if let Some(signed) = signed {
                    signed.incomplete = true;
                }
                *number += 1;
                next.1 += command.bytes;
            }
            if let Some(signed) = signed.take() {
                signed.end(reply, out, state);
            }
            *next = (next.0 + 1, 0);
            *budget = ReplyBudget::new(state.reply_bytes_max());
            changes.extend(effects.as_mut().map(Effects::take));
        }
        Ok(true)
    }

    fn restore(&self, state: &mut PartitionState) {
        state.keyspace.set_limits(self.own.0);
        state.level = self.own.1;
    }

    /// Takes the effects of each sub-batch, encoded as commands for the log. Call this when all commands are done.
    pub fn take_changes(&mut self) -> Vec<Bytes> {
        std::mem::take(&mut self.changes)
    }

    /// The commands being executed.
    pub fn commands_of(&self) -> Arc<Mutations> {
        Arc::clone(&self.mutations)
    }

    /// To be called when all commands are done. Returns the replies to the sub-batches.
    pub fn end(mut self, state: &mut PartitionState) -> Applied {
        self.restore(state);
        state.applied = self.id.or(state.applied);
        if let Some(stats) = &state.stats {
            self.ran.count_changes(stats);
        }
        let bytes = self.out.take();
        let replies = self.ends.into_iter().zip(self.notes).enumerate().map(|(at, ((start, ends), notes))| {
            if self.misrouted.contains(&at) {
                return Err(Ineffective::KeysElsewhere);
            }
            let end = start + ends.last().copied().unwrap_or(0) as usize;
            Ok(Replies { bytes: bytes.slice(start..end), ends, ..notes })
        });
        Applied(replies.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::Role;
    use crate::partition::entry::LeaderId;
    use crate::partition::testing::{encode, partition};
    use bytes::Bytes;
    use proptest::prelude::*;

    const COMMANDS: &[&[&str]] = &[
        &["set", "s", "1"],
        &["incr", "s"],
        &["append", "s", "xyz"],
        &["rpush", "l", "c", "a", "b", "a"],
        &["sort", "l", "alpha", "store", "m"],
        &["lrange", "l", "0", "-1"],
        &["sadd", "set", "1", "2", "3", "x", "y"],
        &["spop", "set"],
        &["srandmember", "set", "2"],
        &["sunionstore", "all", "set", "set"],
        &["lrem", "l", "0", "a"],
        &["getrange", "s", "0", "-1"],
    ];

    fn entry(index: u64, blocks: &[Vec<usize>]) -> Entry {
        let blocks = blocks
            .iter()
            .map(|block| block.iter().map(|at| encode(COMMANDS[*at])).collect::<Vec<_>>().concat().into())
            .collect::<Vec<Bytes>>();
        let log_id = LogId { leader_id: LeaderId { term: 1, node_id: 1 }, index };
        let mutations =
            Mutations { tick: 10_000, seed: 9, expects: None, limits: None, level: FeatureLevel::NEWEST, blocks };
        Entry { log_id, payload: Payload::Normal(Arc::new(mutations)) }
    }

    proptest! {
        /// One replica applies the entries in one go, the others with interruptions: all end with the same content and
        /// replies.
        #[test]
        fn interruptions_change_nothing(
            entries in prop::collection::vec(prop::collection::vec(prop::collection::vec(0..COMMANDS.len(), 0..6), 1..4), 1..4),
            effort_min in cost::COMMAND..3000,
        ) {
            let replicas = [(true, Cost::MAX), (true, effort_min), (false, effort_min)].map(|(reply, effort_min)| {
                let partition = partition(Role::Follower(None));
                let mut answers = Vec::new();
                for (index, blocks) in entries.iter().enumerate() {
                    let mut state = partition.lock();
                    let Ok(mut applying) = EntryApplier::begin(&mut state, &entry(index as u64 + 1, blocks), reply) else {
                        panic!("it has commands");
                    };
                    let mut effort = effort_min;
                    while !applying.run(&mut state, effort).unwrap() {
                        // One command may take more than was allowed.
                        effort = effort.saturating_mul(2);
                    }
                    let applied = applying.end(&mut state).0;
                    answers.extend(applied.into_iter().flatten().map(|replies| (replies.bytes, replies.ends)));
                }
                let state = partition.lock();
                (state.keyspace.digest(), state.applied, answers)
            });
            prop_assert_eq!(&replicas[0], &replicas[1]);
            prop_assert_eq!((replicas[0].0, replicas[0].1), (replicas[2].0, replicas[2].1));
            prop_assert!(replicas[2].2.is_empty());
        }
    }
}
