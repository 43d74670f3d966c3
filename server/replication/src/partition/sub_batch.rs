//! Sub-batches (one connection's commands for one partition in a batch), and their outcomes.

use super::entry::{Applied, Ineffective};
use bytes::Bytes;
use larder_base::ids::{ClientId, NodeNo};
use larder_base::limits::BATCH_COMMANDS_MAX;
use larder_engine::CommandSpec;
use larder_engine::client::monitors;
use larder_engine::exec::run::RunOutcome;
use larder_engine::internal::blocked::DEFERRED_REPLY;
use larder_engine::node::node_of;
use larder_engine::scripting::busy::BUSY;
use larder_engine::scripts::Scripts;
use larder_engine::services::gaps;
use larder_telemetry::Stats;
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::num::NonZeroU32;
use std::sync::Arc;
use tokio::sync::oneshot;

/// Commands of one connection for one partition, in the order sent. They enter the log in one entry, next to each
/// other, so they are applied together and nothing comes between them: a transaction is a sub-batch.
#[derive(Debug)]
pub struct SubBatch {
    /// The commands, as [`encoded_batch`](larder_engine::exec::encoded_batch) encodes them; reads may be among them.
    pub encoded: Bytes,
    /// How many commands `encoded` holds.
    pub count: u32,
    /// Whether a command may allocate. The sub-batch then waits until it fits the memory budget of all replicas.
    pub grows: bool,
    /// Whether a command runs scripts, or may have to be [undone](super::reply_guard). The sub-batch is then executed
    /// speculatively, and its effects enter the log.
    pub scripts: bool,
    /// Set for EXEC under WATCH: the token is set when a watched key changes. If that happens before the sub-batch
    /// would be applied, its outcome is [`SubBatchOutcome::Dirty`].
    pub watch: Option<larder_keyspace::WatchToken>,
    /// The client that sent it.
    pub client: ClientId,
    /// The limit for the replies, if all commands only read. Those from the first that exceeds it stay empty.
    pub reply_bytes_max: Option<NonZeroU32>,
    /// The last term in which it may be appended to the log. A sub-batch that another node has forwarded must not be
    /// appended in a later one, since its connection may have gone on without it. [`ANY_TERM`] if the sender waits for
    /// as long as it takes.
    pub term_max: u64,
    /// Gets the outcome, exactly once.
    pub done: oneshot::Sender<SubBatchOutcome>,
}

impl SubBatch {
    pub(crate) fn sender(&self) -> Sender {
        Sender { client: self.client, reply_bytes_max: self.reply_bytes_max }
    }
}

/// What only the leader that has proposed a sub-batch knows of it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sender {
    pub client: ClientId,
    pub reply_bytes_max: Option<NonZeroU32>,
}

/// See [`SubBatch::term_max`].
pub const ANY_TERM: u64 = u64::MAX;

/// The outcome of a sub-batch.
#[derive(Debug)]
pub enum SubBatchOutcome {
    /// Committed and applied here; one reply per command.
    Applied(Replies),
    /// Certainly not appended to the log.
    Refused(Refusal),
    /// A watched key had changed; nothing was done. EXEC answers nil.
    Dirty,
    /// Appended, but the outcome is unknown. Answered with `-UNCERTAIN`, never sent again.
    Uncertain,
}

/// Why a sub-batch was refused before it was appended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    /// This replica does not lead. Names the leader's node if known.
    NotLeader(Option<NodeNo>),
    /// Memory is over the limit and nothing can be evicted.
    OutOfMemory,
    /// Too many of the replicas' disks are too full for the write-ahead log.
    DiskFull,
    /// Fewer followers answer than `min-replicas-to-write` requires.
    TooFewReplicas,
    /// A distributed transaction has locked its keys. It may be in the log, but has had no effect.
    Locked,
    /// Its keys have migrated to another partition. It may be in the log, but has had no effect.
    Misrouted,
    /// The node holds no replica of the partition.
    NoReplica,
    /// The peer could not be reached; nothing was sent.
    Unreachable,
}

/// Encoded replies, one after another.
#[derive(Debug, Clone, Default)]
pub struct Replies {
    pub bytes: Bytes,
    /// The offset at which each reply ends.
    pub ends: SmallVec<u32, 4>,
    /// The slow commands, with their durations in microseconds.
    pub slow: Slow,
    /// Hits and misses, which the client's node counts.
    pub lookups: Lookups,
    /// The calls that scripts made under MONITOR, with the scripts' positions. The client's node shows them.
    pub calls: Option<Box<Vec<(u32, Bytes)>>>,
}

impl Replies {
    /// The same reply to each of `count` commands.
    pub fn repeated(count: u32, line: &str) -> Self {
        let count = (count as usize).min(BATCH_COMMANDS_MAX);
        let ends = (1..=count).map(|number| (number * line.len()) as u32).collect();
        Self { bytes: line.repeat(count).into(), ends, ..Self::default() }
    }

    /// The replies to `count` commands that have stopped waiting for a script.
    pub fn busy(count: u32) -> Self {
        Self::repeated(count, &format!("-{BUSY}\r\n"))
    }

    /// A single reply.
    pub fn one(bytes: Bytes) -> Self {
        Self { ends: [bytes.len() as u32].into_iter().collect(), bytes, ..Self::default() }
    }
}

/// Lookups of read commands that found a key, and that found none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Lookups {
    pub hits: u32,
    pub misses: u32,
}

impl Lookups {
    /// Adds them to the statistics.
    pub fn count_into(self, stats: &Stats) {
        RunOutcome { hits: self.hits.into(), misses: self.misses.into(), ..RunOutcome::default() }.count_into(stats);
    }
}

/// Positions of commands, each with the microseconds that it took. Most often there are none.
pub type Slow = Option<Box<Vec<(u32, u64)>>>;

impl Replies {
    /// Records the stats of the command at a position, right after it ran on this thread. `us` is its duration, if that
    /// is to be reported.
    #[inline]
    pub fn note(&mut self, at: usize, spec: &CommandSpec, ran: RunOutcome, us: Option<u64>) {
        let add = |sum: u32, more: u64| sum.saturating_add(more.try_into().unwrap_or(u32::MAX));
        self.lookups = Lookups { hits: add(self.lookups.hits, ran.hits), misses: add(self.lookups.misses, ran.misses) };
        if let Some(us) = us {
            self.slow.get_or_insert_default().push((at as u32, us));
        }
        if spec.runs_scripts {
            for call in monitors::take_calls() {
                self.calls.get_or_insert_default().push((at as u32, call));
            }
        }
    }

    /// The position of the first command that was not executed: a script that was rolled back.
    pub fn first_skipped(&self) -> Option<usize> {
        (0..self.len()).find(|at| self.get(*at).is_empty())
    }

    /// The position of the first command that its leader has [deferred](super::pipelines).
    #[inline]
    pub fn first_deferred(&self) -> Option<usize> {
        if !self.bytes.ends_with(DEFERRED_REPLY) {
            return None;
        }
        (0..self.len()).find(|at| self.get(*at) == DEFERRED_REPLY)
    }

    /// Replaces the replies from a position on by `rest`.
    pub fn replace_from(&mut self, index: usize, rest: &Self) {
        self.ends.truncate(index);
        let (length, index) = (self.ends.last().copied().unwrap_or(0), index as u32);
        self.bytes = [&self.bytes[..length as usize], &rest.bytes].concat().into();
        self.ends.extend(rest.ends.iter().map(|end| length + end));
        self.slow.iter_mut().for_each(|slow| slow.retain(|(at, _)| *at < index));
        self.calls.iter_mut().for_each(|calls| calls.retain(|(at, _)| *at < index));
        for (at, us) in rest.slow.iter().flat_map(|slow| slow.iter()) {
            self.slow.get_or_insert_default().push((index + at, *us));
        }
        for (at, call) in rest.calls.iter().flat_map(|calls| calls.iter()) {
            self.calls.get_or_insert_default().push((index + at, call.clone()));
        }
    }

    /// The calls made by the script at a position.
    pub fn calls_of(&self, index: usize) -> impl Iterator<Item = &Bytes> {
        let calls = self.calls.as_ref().map_or(&[][..], |calls| calls);
        let first = calls.partition_point(|(at, _)| (*at as usize) < index);
        calls[first..].iter().take_while(move |(at, _)| *at as usize == index).map(|(_, call)| call)
    }

    pub fn len(&self) -> usize {
        self.ends.len()
    }

    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    pub fn get(&self, index: usize) -> &[u8] {
        let start = if index == 0 { 0 } else { self.ends[index - 1] as usize };
        &self.bytes[start..self.ends[index] as usize]
    }
}

/// The reply slots of an entry's sub-batches, in the order of its encoded batches; empty once they were answered.
#[derive(Default)]
pub struct ReplySlots {
    waiting: Mutex<Vec<oneshot::Sender<SubBatchOutcome>>>,
    /// Leads to the node whose subscribers depend on this replica's applying the entry.
    scripts: Option<Arc<Scripts>>,
}

impl ReplySlots {
    pub fn of(sub_batches: Vec<oneshot::Sender<SubBatchOutcome>>, scripts: Option<Arc<Scripts>>) -> Self {
        Self { waiting: Mutex::new(sub_batches), scripts }
    }

    /// Takes the reply slots that are left.
    pub fn take(&self) -> Vec<oneshot::Sender<SubBatchOutcome>> {
        std::mem::take(&mut *self.waiting.lock())
    }

    /// Answers every sub-batch that is not answered yet with `outcome`.
    pub fn answer_all(&self, outcome: impl Fn() -> SubBatchOutcome) {
        for done in self.take() {
            let _ = done.send(outcome());
        }
    }

    /// Answers them as uncertain. The entry may be committed, and no other replica sends its messages.
    pub fn give_up(&self) {
        let is_open = !self.waiting.lock().is_empty();
        if is_open && let Some(node) = self.scripts.as_deref().and_then(node_of) {
            gaps::report_unsent_commits(&*node);
        }
        self.answer_all(|| SubBatchOutcome::Uncertain);
    }
}

/// Answers sub-batches that did not need to enter the log.
pub fn answer(sub_batches: Vec<SubBatch>, applied: &Applied) {
    for (sub_batch, result) in sub_batches.into_iter().zip(&applied.0) {
        let _ = sub_batch.done.send(outcome(result));
    }
}

/// Converts an entry's result for one sub-batch into its outcome.
pub fn outcome(result: &Result<Replies, Ineffective>) -> SubBatchOutcome {
    match result {
        Ok(replies) => SubBatchOutcome::Applied(replies.clone()),
        Err(Ineffective::Unknown) => SubBatchOutcome::Uncertain,
        Err(Ineffective::Unexpected) => SubBatchOutcome::Dirty,
        Err(Ineffective::Locked) => SubBatchOutcome::Refused(Refusal::Locked),
        Err(Ineffective::Misrouted) => SubBatchOutcome::Refused(Refusal::Misrouted),
        Err(Ineffective::KeysElsewhere) => SubBatchOutcome::Refused(Refusal::NotLeader(None)),
    }
}

/// Separates the sub-batches' commands, which go into the entry, from their reply slots.
pub fn split(sub_batches: Vec<SubBatch>) -> (Vec<Bytes>, Vec<oneshot::Sender<SubBatchOutcome>>) {
    sub_batches.into_iter().map(|sub_batch| (sub_batch.encoded, sub_batch.done)).unzip()
}
