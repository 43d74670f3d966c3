//! The batcher: lets pipelined commands share their round trips, where each would wait for its own.
//!
//! - **Batched reads.** A run of reads that other nodes have to answer becomes one validated read, so they all see one
//!   instant.
//! - **Batched writes.** A distributed transaction takes two rounds, and a write that must follow one in another
//!   partition waits for a round (`pipeline-order`). Where a pipeline has several of these in a row, they and the
//!   commands between them go into one sub-batch, which is committed as one distributed transaction.
//!
//! ```text
//! RPUSH a, EXPIRE a, RPUSH b, MSET c d, MULTI, SADD e, INCR f, EXEC --> PREPARE, COMMIT, APPLY
//! ```
//! This module looks ahead and decides. [`delivery`] sends the commands: together, or else one after the other.
//! [`later_reads`] finds the reads that are cheaper outside of a sub-batch.

pub(super) mod delivery;
pub(super) mod later_reads;

use super::gates::{Candidate, Keys};
use super::keyed::Cursor;
use super::pending::Pending;
use super::runner::Runner;
use super::transaction::queue::Transaction;
use larder_base::ids::PartitionId;
use larder_dispatch::coordinator::shared::is_push;
use larder_dispatch::key_positions;
use larder_engine::Control;
use larder_engine::spec::lookup::{CommandEntry, Lookup};
use larder_keyspace::key_map::KeyMap;
use larder_protocol::Args;
use std::collections::BTreeSet;

/// With more arguments in batched reads, one of the keys is too likely to change during the round.
const READ_ARGUMENTS_MAX: usize = 1024;
/// Batching has to save this much, in rounds. A distributed transaction counts for three, with its APPLY.
const ROUNDS_MIN: usize = 6;
const DISTRIBUTED_ROUNDS: usize = 3;
/// The same if all commands keep their order, however busy the node is. So no run of writes takes over three rounds.
const ORDERED_ROUNDS_MIN: usize = 4;
/// Under that order, a run of writes goes on across this many reads in a row. It locks and replicates them, too.
const ORDERED_READS_MAX: usize = 4;
/// Beside this many other writers, single rounds are cheap by group commit. Batching then has to save sub-batches, of
/// which it takes two for each partition.
const MANY_WRITERS: u64 = 4;
const BUSY_ROUNDS_MIN: usize = 32;
/// After this many commands in a row that need no round of their own, ordinary sub-batches are cheaper.
const GAP_MAX: usize = 32;
/// The keys stay locked while this much is replicated.
const BYTES_MAX: usize = 256 * 1024;
/// After a failure, this many rounds are not batched. It doubles with each further one.
const BACKOFF_ROUNDS: u32 = 32;
const BACKOFF_DOUBLINGS_MAX: u32 = 7;

/// What becomes of a command that the batcher takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Batching {
    /// It is read together with the commands before this position.
    Reads { until: usize },
    /// It joins the last sub-batch, which is that of the batched writes.
    Write,
}

/// The batcher of one connection. It remembers how its writes have fared: they fail if other clients keep locking the
/// same keys.
#[derive(Default)]
pub(super) struct PipelineBatcher {
    failures: u32,
    skips_left: u32,
}

impl PipelineBatcher {
    /// Decides on an admitted command that would have to wait for the earlier ones. It may begin the sub-batch of
    /// batched writes.
    pub fn offer(
        &mut self,
        pipeline: &Pipeline<'_>,
        command: &Candidate<'_>,
        pending: &mut Pending,
    ) -> Option<Batching> {
        let Pipeline { runner, rest, .. } = pipeline;
        let may_begin = rest.at < rest.batch.len() && runner.may_batch();
        if may_begin && runner.session.reply_mode.is_on() && pipeline.reads_elsewhere(command) {
            return Some(Batching::Reads { until: pipeline.end_of_reads(command) });
        }
        if let Some(until) = pending.batched_until {
            return (rest.at <= until.get() && pipeline.span_of(command).is_some()).then_some(Batching::Write);
        }
        // A single node without a write-ahead log has no rounds.
        let has_rounds = || runner.dispatcher.routes.has_wal() || runner.dispatcher.routes.topology().nodes.len() > 1;
        let may_write = command.entry.is_write() || pipeline.transaction.is_some();
        if !may_begin || !may_write || runner.cached.map.is_single || pending.has_tentative_script || !has_rounds() {
            return None;
        }
        if let Some(left) = self.skips_left.checked_sub(1) {
            self.skips_left = left;
            return None;
        }
        pending.begin_batched(pipeline.end_of_writes(command, pending.placeholders.len())?);
        Some(Batching::Write)
    }

    fn note_success(&mut self) {
        self.failures /= 2;
    }

    fn back_off(&mut self) {
        self.skips_left = BACKOFF_ROUNDS << self.failures;
        self.failures = (self.failures + 1).min(BACKOFF_DOUBLINGS_MAX);
    }
}

/// A connection's pipeline, from the command in turn on.
pub(super) struct Pipeline<'a> {
    pub runner: &'a Runner,
    /// The open transaction, and whether it may join a sub-batch with other commands.
    pub transaction: Option<(&'a Transaction, bool)>,
    pub rest: &'a Cursor<'a>,
}

impl<'a> Pipeline<'a> {
    /// The following commands with their positions, up to the first that is unknown or has a wrong number of arguments.
    fn following(&self) -> impl Iterator<Item = (usize, &'static CommandEntry, Args<'a>)> {
        let Cursor { input, batch, at } = *self.rest;
        (at..batch.len()).map_while(move |at| {
            let args = batch.args(input, at);
            let entry = Lookup::for_clients().find(args).ok().filter(|entry| entry.spec.arity.allows(args.len()))?;
            Some((at, entry, args))
        })
    }

    /// Whether a command is a plain read that divides by partition, and other nodes have to answer.
    fn reads_elsewhere(&self, command: &Candidate<'_>) -> bool {
        let (runner, Candidate { entry, args, .. }) = (self.runner, command);
        let is_local = |key| {
            let partition = runner.dispatcher.partition(runner.cached.map.partition_of(key));
            partition.may_answer_alone(runner.cached.now.boot_ns)
        };
        command.keys == Keys::SeveralPartitions
            && !command.needs_several
            && entry.is_plain_read(*args)
            && !key_positions(entry.spec.keys, *args).filter_map(|at| args.get(at)).all(is_local)
    }

    /// Looks ahead from a command that needs a round, and that the next ones must follow. If it is a read, and a later
    /// read would need another round, returns the position behind those that may share one.
    pub fn reads_in_order(&self, first: &Candidate<'_>) -> Option<usize> {
        let (runner, Keys::OnePartition(place)) = (self.runner, first.keys) else { return None };
        if !first.entry.reads_named_keys() || !runner.may_batch() || !runner.session.reply_mode.is_on() {
            return None;
        }
        let needs_round = |key| {
            let id = runner.cached.map.partition_of(key);
            id != place.partition && !self.is_likely_read_here(id)
        };
        let until = self.end_of_reads(first);
        let mut reads = self.following().take_while(|(at, ..)| *at < until);
        let is_worth_it = reads.any(|(_, entry, args)| {
            key_positions(entry.spec.keys, args).filter_map(|at| args.get(at)).any(needs_round)
        });
        is_worth_it.then_some(until)
    }

    /// Whether this node is likely to answer a read of a partition without asking another.
    fn is_likely_read_here(&self, id: PartitionId) -> bool {
        let (dispatcher, now_ns) = (&self.runner.dispatcher, self.runner.cached.now.boot_ns);
        let partition = dispatcher.partition(id);
        let may_have_lease = || {
            let hints = &partition.read_hints;
            hints.is_wanted(now_ns) && !hints.uses_read_index() && dispatcher.node.settings().live().follower_reads()
        };
        partition.may_answer_alone(now_ns) || !partition.is_absent() && may_have_lease()
    }

    /// The position behind the plain reads that may share a round with `first`.
    fn end_of_reads(&self, first: &Candidate<'_>) -> usize {
        let mut arguments = first.args.len();
        let reads = self.following().take(self.runner.window.commands() - 1).take_while(|(_, entry, args)| {
            arguments += args.len();
            // Otherwise long reads go side by side, each with a limit of its own.
            let may_be_long = self.runner.orders_all();
            arguments <= READ_ARGUMENTS_MAX
                && if may_be_long { entry.reads_named_keys() } else { entry.is_plain_read(*args) }
        });
        self.rest.at + reads.count()
    }

    /// The span of an admitted command, or of the transaction that it executes, if that can be batched.
    fn span_of(&self, command: &Candidate<'_>) -> Option<Span> {
        let map = &self.runner.cached.map;
        let Some((transaction, may_pipeline)) = self.transaction else {
            return if command.keys == Keys::None { None } else { Span::of(map, command.entry, command.args) };
        };
        // A small cluster changes its mode for a transaction on several slots.
        let changes_mode = || transaction.needs_several && self.runner.dispatcher.placement.prefers_merge();
        if !command.entry.controls(Control::Exec) || !transaction.writes || !may_pipeline || changes_mode() {
            return None;
        }
        Span::of_all(map, transaction.commands())
    }

    /// Looks ahead from a command that needs a round of its own, behind so many `pending` ones. Returns the position
    /// behind the last one that should share that round, if there are enough.
    fn end_of_writes(&self, command: &Candidate<'_>, pending: usize) -> Option<usize> {
        let (runner, map) = (self.runner, &self.runner.cached.map);
        let (first, mut pushed) = (self.span_of(command)?, Pushed::default());
        let begun = self.transaction.iter().flat_map(|(transaction, _)| transaction.commands());
        begun.chain([(command.entry, command.args)]).for_each(|(entry, args)| _ = pushed.admit(entry, args));
        let rounds_of = |span| if span == Span::Several { DISTRIBUTED_ROUNDS } else { 1 };
        // `written` has the partitions of the present round, and `queued` those of an open transaction.
        let (mut rounds, mut end, mut written, mut queued) = (rounds_of(first), self.rest.at, first, None);
        let (mut bytes, mut gap, mut last_key) = (0, 0, command.args.get(1));
        let (reads_max, mut reads) = (if runner.orders_all() { ORDERED_READS_MAX } else { 0 }, 0);
        for (at, entry, args) in self.following().take(runner.window.commands().saturating_sub(pending + 1)) {
            bytes += args.span_bytes();
            // A read of another key would lock it needlessly, unless it has to keep its place between writes.
            let is_free = entry.is_write() || queued.is_some() || entry.single_key != 0 && args.get(1) == last_key;
            (last_key, reads) = (args.get(1), if is_free { 0 } else { reads + 1 });
            let span = match (queued, Span::of(map, entry, args).filter(|_| reads <= reads_max)) {
                _ if bytes > BYTES_MAX || gap > GAP_MAX || !pushed.admit(entry, args) => break,
                (None, Some(span)) => span,
                (Some(all), None) if entry.controls(Control::Exec) => queued.take().unwrap_or(all),
                (None, None) if entry.controls(Control::Multi) => {
                    queued = Some(Span::Empty);
                    continue;
                }
                (Some(all), Some(span)) => {
                    queued = Some(all.join(span));
                    continue;
                }
                (_, None) => break,
            };
            if !is_free {
                // It ends the present round, and may be answered here.
                (written, gap) = (if span == written { written } else { Span::Empty }, gap + 1);
            } else if span == Span::Several || span != written && runner.follows_writes(entry) {
                (rounds, end, written, gap) = (rounds + rounds_of(span), at + 1, span, 0);
            } else {
                (written, gap) = (written.join(span), gap + 1);
                // Behind the run, it would need a round of its own.
                end = if runner.orders_all() { at + 1 } else { end };
            }
        }
        (rounds >= self.rounds_min()).then_some(end)
    }

    fn rounds_min(&self) -> usize {
        match self.runner.dispatcher.node.clients().pause.writers() {
            _ if self.runner.orders_all() => ORDERED_ROUNDS_MIN,
            MANY_WRITERS.. => BUSY_ROUNDS_MIN,
            _ => ROUNDS_MIN,
        }
    }
}

/// Where the keys of a command or a transaction are.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Span {
    Empty,
    One(PartitionId),
    Several,
}

impl Span {
    /// `None` for a command that may wait, a long read, or one whose values flow between partitions.
    fn of(map: &KeyMap, entry: &CommandEntry, args: Args<'_>) -> Option<Self> {
        if !entry.is_batchable(args) {
            return None;
        }
        let keys = key_positions(entry.spec.keys, args).filter_map(|at| args.get(at));
        let span = keys.map(|key| Self::One(map.partition_of(key))).fold(Self::Empty, Self::join);
        (span != Self::Empty && (entry.fans_out() || span != Self::Several)).then_some(span)
    }

    fn of_all<'a>(map: &KeyMap, mut commands: impl Iterator<Item = (&'static CommandEntry, Args<'a>)>) -> Option<Self> {
        commands.try_fold(Self::Empty, |all, (entry, args)| Some(all.join(Self::of(map, entry, args)?)))
    }

    fn join(self, other: Self) -> Self {
        if self == Self::Empty || self == other { other } else { Self::Several }
    }
}

/// The partition of all keys of these batchable commands, if there is only one.
pub(super) fn only_partition<'a>(
    map: &KeyMap,
    commands: impl Iterator<Item = (&'static CommandEntry, Args<'a>)>,
) -> Option<PartitionId> {
    if let Some(Span::One(id)) = Span::of_all(map, commands) { Some(id) } else { None }
}

/// The keys that a run has pushed to. Blocked clients are served only after the run, so it must not take away what they
/// would have got. The commands in a row on one key are a single sub-batch in any case.
#[derive(Default)]
struct Pushed<'a> {
    earlier: BTreeSet<&'a [u8]>,
    latest: Option<&'a [u8]>,
}

impl<'a> Pushed<'a> {
    /// Notes a command. Returns false if it may remove an element of an earlier push.
    fn admit(&mut self, entry: &CommandEntry, args: Args<'a>) -> bool {
        let mut keys = key_positions(entry.spec.keys, args).filter_map(|at| args.get(at));
        if self.latest != args.get(1) {
            self.earlier.extend(self.latest.take());
        }
        let pushes = is_push(entry.spec);
        if pushes {
            self.latest = args.get(1);
        }
        let is_limit = |word: &[u8]| word.eq_ignore_ascii_case(b"maxlen") || word.eq_ignore_ascii_case(b"minid");
        let keeps_all = match entry.name {
            "xadd" => !args.iter().skip(2).take(2).any(is_limit),
            name => pushes || !entry.is_write() || name.contains("expire"),
        };
        keeps_all || !keys.any(|key| self.earlier.contains(key))
    }
}
