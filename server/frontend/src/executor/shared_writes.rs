//! Pipelined writes that share their rounds of replication.
//!
//! A distributed transaction takes two rounds, and a write that must follow one in another partition waits for a round
//! (`pipeline-order`). Where a pipeline has several of these in a row, they and the writes between them go into one
//! sub-batch, which is committed as one distributed transaction. If that fails, its [pieces](super::pieces) are sent.
//!
//! ```text
//! RPUSH a, EXPIRE a, RPUSH b, MSET c d, MULTI, SADD e, INCR f, EXEC --> PREPARE, COMMIT, APPLY
//! ```

use super::ClientExecutor;
use super::gates::{Candidate, Keys};
use super::keyed::Cursor;
use super::pending::{Piece, ReplyPart};
use super::pieces::{batch_of, bytes_of};
use larder_base::ids::PartitionId;
use larder_dispatch::batch::{Delivery, Failure, RoutedBatch};
use larder_dispatch::coordinator::shared::is_push;
use larder_dispatch::{Dispatcher, key_positions};
use larder_engine::Control;
use larder_engine::spec::lookup::CommandEntry;
use larder_keyspace::key_map::KeyMap;
use larder_protocol::{Args, ReplyBuffer, slot_of};
use larder_replication::partition::Replies;
use std::collections::BTreeSet;

/// Sharing has to save this much, in rounds. A distributed transaction counts for three, with its APPLY.
const ROUNDS_MIN: usize = 6;
const DISTRIBUTED_ROUNDS: usize = 3;
/// Beside this many other writers, single rounds are cheap by group commit. Sharing then has to save sub-batches, of
/// which it takes two for each partition.
const MANY_WRITERS: u64 = 4;
const BUSY_ROUNDS_MIN: usize = 32;
/// After this many commands in a row that need no round of their own, ordinary sub-batches are cheaper.
const GAP_MAX: usize = 32;
/// The keys stay locked while this much is replicated.
const BYTES_MAX: usize = 256 * 1024;
/// After a failure, this many rounds are not shared. It doubles with each further one.
const BACKOFF_ROUNDS: u32 = 32;
const BACKOFF_DOUBLINGS_MAX: u32 = 7;

/// How a connection's shared writes have fared. They fail if other clients keep locking the same keys.
#[derive(Default)]
pub(super) struct Sharing {
    failures: u32,
    skips_left: u32,
}

impl Sharing {
    /// Commits the shared sub-batch. [`Failure::KeysSpread`] says that its pieces have to be sent instead.
    pub async fn deliver(&mut self, dispatcher: &Dispatcher, routed: &RoutedBatch, pieces: &[Piece]) -> Delivery {
        if routed.batch.count == 0 {
            return Delivery::Applied(Replies::default());
        }
        // All of it is for the first partition.
        if pieces.is_empty() {
            return dispatcher
                .coordinator
                .deliver_independent(std::slice::from_ref(routed), dispatcher.now())
                .await
                .remove(0);
        }
        let distributed = (0..pieces.len()).filter(|at| pieces[*at].partition.is_none());
        let distributed: Vec<_> = distributed.filter_map(|at| batch_of(routed, bytes_of(routed, pieces, at))).collect();
        if let Some(delivery) = dispatcher.coordinator.write_together(&routed.batch, &distributed).await {
            self.failures /= 2;
            return delivery;
        }
        self.skips_left = BACKOFF_ROUNDS << self.failures;
        self.failures = (self.failures + 1).min(BACKOFF_DOUBLINGS_MAX);
        Delivery::Failed(Failure::KeysSpread)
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

    fn join(self, other: Self) -> Self {
        if self == Self::Empty || self == other { other } else { Self::Several }
    }

    fn partition(self) -> Option<PartitionId> {
        if let Self::One(id) = self { Some(id) } else { None }
    }
}

/// The span of an admitted command, or of the transaction that it executes, if that can be shared.
fn span_of(executor: &ClientExecutor, Candidate { entry, args, keys, .. }: &Candidate<'_>) -> Option<Span> {
    let map = &executor.runner.cached.map;
    let Some(transaction) = &executor.transaction else {
        return Span::of(map, entry, *args).filter(|_| *keys != Keys::None);
    };
    // A small cluster changes its mode for a transaction on several slots.
    let changes_mode = || transaction.needs_several && executor.runner.dispatcher.placement.prefers_merge();
    if !entry.controls(Control::Exec) || !transaction.writes || !executor.may_pipeline(transaction) || changes_mode() {
        return None;
    }
    transaction.commands().try_fold(Span::Empty, |all, (entry, args)| Some(all.join(Span::of(map, entry, args)?)))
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

/// Looks ahead from a command that needs a round of its own. Returns the position behind the last one that should share
/// it, if there are enough.
fn plan(executor: &ClientExecutor, candidate: &Candidate<'_>, rest: &Cursor<'_>) -> Option<usize> {
    let (map, outstanding) = (&executor.runner.cached.map, &executor.outstanding);
    let (first, mut pushed) = (span_of(executor, candidate)?, Pushed::default());
    let begun = executor.transaction.iter().flat_map(|transaction| transaction.commands());
    begun.chain([(candidate.entry, candidate.args)]).for_each(|(entry, args)| _ = pushed.admit(entry, args));
    let room = executor.runner.window.commands().saturating_sub(outstanding.pending.placeholders.len() + 1);
    let rounds_of = |span| if span == Span::Several { DISTRIBUTED_ROUNDS } else { 1 };
    // `written` has the partitions of the present round, and `queued` those of an open transaction.
    let (mut rounds, mut end, mut written, mut queued) = (rounds_of(first), rest.at, first, None);
    let (mut bytes, mut gap, mut last_key) = (0, 0, candidate.args.get(1));
    for at in (rest.at..rest.batch.len()).take(room) {
        let args = rest.batch.args(rest.input, at);
        let Some(entry) = executor.lookup.find(args).ok().filter(|it| it.spec.arity.allows(args.len())) else { break };
        bytes += args.span_bytes();
        // A read of another key would lock it needlessly.
        let is_wanted = entry.is_write() || queued.is_some() || entry.single_key != 0 && args.get(1) == last_key;
        last_key = args.get(1);
        let span = match (queued, Span::of(map, entry, args).filter(|_| is_wanted)) {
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
        if span == Span::Several || span != written && executor.follows_writes(entry) {
            (rounds, end, written, gap) = (rounds + rounds_of(span), at + 1, span, 0);
        } else {
            (written, gap) = (written.join(span), gap + 1);
        }
    }
    let is_busy = executor.runner.dispatcher.node.clients().pause.writers() >= MANY_WRITERS;
    (rounds >= if is_busy { BUSY_ROUNDS_MIN } else { ROUNDS_MIN }).then_some(end)
}

/// Whether an admitted command, which would have to wait for the earlier ones, joins the shared sub-batch instead. It
/// may begin one.
#[inline(never)]
pub(super) fn accepts(executor: &mut ClientExecutor, candidate: &Candidate<'_>, rest: &Cursor<'_>) -> bool {
    let (runner, pending) = (&executor.runner, &executor.outstanding.pending);
    if let Some(until) = pending.shared_until {
        return rest.at <= until.get() && span_of(executor, candidate).is_some();
    }
    // A single node without a write-ahead log has no rounds.
    let has_rounds = || runner.dispatcher.routes.has_wal() || runner.dispatcher.routes.topology().nodes.len() > 1;
    let may_begin = rest.at < rest.batch.len()
        && (candidate.entry.is_write() || executor.transaction.is_some())
        && !(runner.cached.map.is_single || pending.has_tentative_script)
        && runner.may_share_rounds()
        && has_rounds();
    if !may_begin {
        return false;
    }
    if let Some(left) = executor.outstanding.sharing.skips_left.checked_sub(1) {
        executor.outstanding.sharing.skips_left = left;
        return false;
    }
    let until = plan(executor, candidate, rest);
    until.inspect(|until| executor.outstanding.pending.begin_shared(*until)).is_some()
}

/// Adds a command that [`accepts`] has taken.
pub(super) fn push(executor: &mut ClientExecutor, candidate: &Candidate<'_>, out: &ReplyBuffer) {
    let (entry, args) = (candidate.entry, candidate.args);
    let partition = span_of(executor, candidate).and_then(Span::partition);
    let Some(transaction) = executor.transaction.take() else {
        executor.runner.mark_written(entry, args);
        let slot = key_positions(entry.spec.keys, args).find_map(|at| args.get(at)).map_or(0, slot_of);
        let (options, part) = (executor.runner.options(), ReplyPart::Alone { silent: false });
        executor.outstanding.pending.push(partition, (slot, entry, args), options, out, part);
        if executor.follows_writes(entry) {
            executor.outstanding.pending.order_last_piece();
        }
        return;
    };
    if transaction.needs_several {
        executor.runner.note_several_slots(entry, transaction.commands());
    }
    transaction.commands().for_each(|(entry, args)| executor.runner.mark_written(entry, args));
    executor.push_transaction(&transaction, partition, out);
    executor.transaction = Some(transaction);
    executor.end_transaction();
}
