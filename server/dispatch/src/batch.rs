//! Encoded batches on their way to a partition, and their outcomes.

use bytes::{Bytes, BytesMut};
use futures::FutureExt;
use larder_base::ids::{ClientId, DatabaseNo, NodeNo};
use larder_base::map_epoch::PartitionMapEpoch;
use larder_base::planted::{Bug, planted};
use larder_cluster::routing::forwarder::SentRequest;
use larder_cluster::routing::routes::Routes;
use larder_engine::CommandSpec;
use larder_engine::client::PortKind;
use larder_engine::exec::cost;
use larder_engine::exec::encoded_batch::{self, BatchError, BatchReader, CommandOptions};
use larder_engine::internal::merge::map_epoch_of;
use larder_engine::internal::request_id::RequestId;
use larder_engine::internal::transaction::{APPLY, Intent};
use larder_engine::long_replies;
use larder_keyspace::{HashSeed, Scope};
use larder_protocol::{Flags, KeySpec, Slot, slot_of};
use larder_replication::partition::PartitionState;
use larder_replication::partition::reply_guard::ReplyGuard;
use larder_replication::partition::{ANY_TERM, OutcomeTracker, Partition, Refusal, Replies, SubBatchOutcome};
use smallvec::SmallVec;
use std::num::NonZeroU32;
use std::ops::Range;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::sync::oneshot;

/// An encoded batch of commands for one partition, with a summary of their properties.
#[derive(Debug, Clone)]
pub struct EncodedBatch {
    pub bytes: Bytes,
    pub count: u32,
    /// Whether any command may change data.
    pub writes: bool,
    /// Whether any command may need memory.
    pub denyoom: bool,
    /// Whether any command runs a script.
    pub scripts: bool,
    /// Whether any command reads or takes a stored value, even at a cost that needs no estimate.
    pub returns_data: bool,
    /// Whether memory is full, so that scripts must not allocate more.
    pub is_full: bool,
    /// Whether the commands' cost must be estimated before they run.
    pub needs_estimate: bool,
    /// The commands' database, if they all use the same one and can [share the lock](CommandSpec::shares_lock). Set by
    /// [`EncodedBatch::inspect`].
    pub shares_lock_in: Option<DatabaseNo>,
    /// The client that sent the commands.
    pub client: ClientId,
    /// The last term in which the batch may be appended to the log ([`SubBatch::term_max`]).
    pub term_max: u64,
    /// Whether the commands name their keys, so that the partition must hold those keys. Other commands apply to
    /// whichever keys the partition has.
    pub keyed: bool,
    /// For a command that changes the mode: the partition map epoch to which it brings its partition.
    pub ordered_epoch: Option<PartitionMapEpoch>,
    /// Whether the batch is refused at once, instead of queued, if its keys are locked.
    pub never_waits: bool,
    /// Whether to search for the leader only briefly, as a sender that holds locks must.
    pub is_brief: bool,
    /// Whether the batch has been given its turn by the lock queue.
    pub has_turn: bool,
    /// The limit for the replies, if the commands only read. The read that would exceed it is *cut*: it and the later
    /// ones get an empty reply, and have to be sent again.
    pub reply_bytes_max: Option<NonZeroU32>,
    /// Slot and hash of the key of each command that has exactly one. Empty unless [`EncodedBatch::inspect`] built the
    /// batch.
    pub keys: SmallVec<Option<(Slot, u64)>, 4>,
}

impl EncodedBatch {
    /// A batch for commands with keys, as the base for struct update syntax.
    #[inline]
    pub fn empty(client: ClientId) -> Self {
        Self {
            bytes: Bytes::new(),
            count: 0,
            writes: false,
            denyoom: false,
            scripts: false,
            returns_data: false,
            is_full: false,
            needs_estimate: false,
            shares_lock_in: None,
            client,
            term_max: ANY_TERM,
            keyed: true,
            ordered_epoch: None,
            never_waits: false,
            is_brief: false,
            has_turn: false,
            reply_bytes_max: None,
            keys: SmallVec::new(),
        }
    }

    /// Builds a batch by inspecting each of the encoded commands. `seed` is the seed of the key hash.
    pub fn inspect(bytes: Bytes, seed: HashSeed) -> Result<Self, BatchError> {
        let mut batch = Self { bytes: bytes.clone(), keyed: false, ..Self::empty(ClientId::NONE) };
        let mut reader = BatchReader::new(&bytes);
        while let Some(command) = reader.next_command_inlined()? {
            if RequestId::read(command.spec, command.args).is_some() {
                continue;
            }
            let key_at = command.spec.keys.single();
            let key = command.args.get(key_at).filter(|_| key_at != 0);
            batch.keys.push(key.map(|key| (slot_of(key), seed.hash(key))));
            batch.keyed |= command.spec.keys != KeySpec::None;
            batch.ordered_epoch = map_epoch_of(command.spec, command.args);
            batch.never_waits |= Intent::of(command.spec, command.args).is_some_and(|intent| !intent.waits);
            let may_share = batch.count == 0 || batch.shares_lock_in == Some(command.options.database);
            batch.shares_lock_in = (may_share && command.spec.shares_lock()).then_some(command.options.database);
            batch.count += 1;
            batch.writes |= command.spec.handler.data().is_some_and(|(_, writes)| writes);
            batch.scripts |= command.spec.runs_scripts;
            batch.returns_data |= long_replies::returns_data(command.spec);
            batch.denyoom |= command.spec.flags.contains(Flags::DENYOOM)
                || planted(Bug::ApplyNeedsMemory) && command.spec.id == APPLY.id;
            batch.needs_estimate |= cost::depends_on_keys(command.spec) || command.args.len() > cost::ARGUMENTS_MANY;
        }
        Ok(batch)
    }

    /// The guard of the requests that write, if any can have a long reply.
    #[inline]
    pub(crate) fn reply_guard(&self, state: &mut PartitionState) -> ReplyGuard {
        match self.writes && (self.returns_data || self.needs_estimate) {
            true => ReplyGuard::of(state, &self.bytes),
            false => ReplyGuard::default(),
        }
    }

    /// The scope of keys that the batch needs its partition to hold.
    pub fn scope(&self) -> Scope {
        encoded_batch::scope(&self.bytes)
    }

    /// The batch of the commands at these positions.
    pub fn commands(&self, positions: Range<usize>) -> Self {
        let mut reader = BatchReader::new(&self.bytes);
        let mut length = |count| (0..count).filter_map(|_| Some(reader.next_command().ok()??.bytes)).sum::<usize>();
        let start = length(positions.start);
        let bytes = self.bytes.slice(start..start + length(positions.len()));
        Self { bytes, count: positions.len() as u32, keys: SmallVec::new(), ..*self }
    }

    /// The batch without the commands that are refused, and for each command whether it was left out.
    pub fn without(&self, is_refused: fn(&CommandSpec) -> bool) -> Result<(Self, Vec<bool>), BatchError> {
        let (mut bytes, mut refused) = (BytesMut::new(), Vec::new());
        let mut rest =
            Self { bytes: Bytes::new(), count: 0, writes: false, denyoom: false, keys: SmallVec::new(), ..*self };
        let mut reader = BatchReader::new(&self.bytes);
        while let Some(command) = reader.next_command()? {
            let needs = is_refused(command.spec);
            refused.push(needs);
            if !needs {
                encoded_batch::encode(&mut bytes, command.spec, command.options, command.args);
                rest.count += 1;
                rest.writes |= command.spec.handler.data().is_some_and(|(_, writes)| writes);
            }
        }
        rest.bytes = bytes.freeze();
        Ok((rest, refused))
    }
}

/// The share of a reply limit for `some` of `all` reads: proportional, but at least a quarter, since replies vary.
#[inline]
pub fn part_of_limit(bytes: NonZeroU32, some: usize, all: usize) -> NonZeroU32 {
    if some >= all {
        return bytes;
    }
    let part = (u64::from(bytes.get()) * some as u64 / all as u64) as u32;
    NonZeroU32::new(part.max(bytes.get() / 4)).unwrap_or(bytes)
}

/// An encoded batch, its partition, and the port on which its commands arrived.
pub struct RoutedBatch {
    pub partition: Arc<Partition>,
    pub batch: EncodedBatch,
    /// A script from a cluster client reaches only the keys of that port's slots.
    pub port: PortKind,
    /// Whether the commands are atomic, and so must not be divided among partitions.
    pub whole: bool,
}

impl RoutedBatch {
    /// Other commands of the same client, for `partition`.
    pub fn with_commands(&self, partition: &Arc<Partition>, bytes: Bytes) -> Option<Self> {
        let batch = EncodedBatch { client: self.batch.client, ..EncodedBatch::inspect(bytes, partition.seed()).ok()? };
        Some(Self { partition: Arc::clone(partition), batch, ..*self })
    }
}

/// The outcome of an encoded batch that was sent to a replica, or a channel for it.
pub enum Submission {
    Now(SubBatchOutcome),
    /// The outcome will arrive here. If the sender is dropped, it is unknown.
    Later(oneshot::Receiver<SubBatchOutcome>),
    /// The outcome will arrive from another node. If it is lost, this node can recover it with the tracker
    /// ([`Outcomes::recover`]).
    Forwarded(SentRequest, Option<OutcomeTracker>),
    /// Nothing was done, since offloaded work holds the partition. The caller waits for its turn and sends the batch
    /// again.
    Busy,
}

impl Submission {
    pub fn refused(refusal: Refusal) -> Self {
        Self::Now(SubBatchOutcome::Refused(refusal))
    }

    /// Polls whether the batch was applied, with a reply to each of its `count` commands. If so, `self` becomes `Now`.
    /// An overdue request to another node counts as not applied.
    #[inline]
    pub(crate) fn poll_applied(&mut self, count: u32, context: &mut Context<'_>) -> Poll<bool> {
        let outcome = match self {
            Self::Now(_) | Self::Busy => None,
            Self::Later(outcome) => Some(ready!(outcome.poll_unpin(context)).unwrap_or(SubBatchOutcome::Uncertain)),
            Self::Forwarded(sent, _) => ready!(sent.poll_known(context)),
        };
        if let Some(outcome) = outcome {
            *self = Self::Now(outcome);
        }
        let is_complete = |replies: &Replies| replies.len() == count as usize && replies.first_deferred().is_none();
        Poll::Ready(matches!(self, Self::Now(SubBatchOutcome::Applied(replies)) if is_complete(replies)))
    }

    /// The outcome, and the trace for recovering it if it is unknown.
    pub(crate) async fn traced_outcome(self, routes: &Routes) -> (SubBatchOutcome, Option<OutcomeTracker>) {
        match self {
            Self::Now(outcome) => (outcome, None),
            Self::Later(outcome) => (outcome.await.unwrap_or(SubBatchOutcome::Uncertain), None),
            Self::Forwarded(sent, trace) => (routes.outcome(sent).await, trace),
            Self::Busy => (SubBatchOutcome::Refused(Refusal::Unreachable), None),
        }
    }
}

/// A wait or a watch of another node's connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct RemoteSession {
    pub node: NodeNo,
    pub number: u64,
}

/// The final result of an encoded batch.
#[derive(Debug)]
pub enum Delivery {
    /// One reply for each command.
    Applied(Replies),
    /// A watched key had changed.
    Dirty,
    /// Not executed, or the outcome is unknown.
    Failed(Failure),
}

impl Delivery {
    /// Whether the delivery has ended with an [outage](crate::replies::is_outage_reply).
    #[inline]
    pub fn is_outage(&self) -> bool {
        match self {
            Self::Applied(replies) => {
                replies.len().checked_sub(1).is_some_and(|last| crate::replies::is_outage_reply(replies.get(last)))
            }
            Self::Failed(failure) => matches!(failure, Failure::Down | Failure::Uncertain),
            Self::Dirty => false,
        }
    }

    /// Whether the read at this position was [cut](EncodedBatch::reply_bytes_max).
    #[inline]
    pub fn has_cut(&self, index: usize) -> bool {
        matches!(self, Self::Applied(replies) if index < replies.len() && replies.get(index).is_empty())
    }
}

/// Why there are no replies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    /// No leader was found in time.
    Down,
    /// The command was for a given partition, whose keys have moved meanwhile.
    KeysMoved,
    /// The keys are in several partitions.
    KeysSpread,
    /// The leader is out of memory.
    OutOfMemory,
    /// The disk is too full for the write-ahead log.
    DiskFull,
    /// Fewer followers answer than `min-replicas-to-write` requires.
    TooFewReplicas,
    /// A distributed transaction has locked its keys.
    Locked,
    /// A limit of distributed transactions was exceeded.
    TooLarge,
    /// The combined replies to a read of several partitions are too long.
    ReplyTooLong,
    /// The batch was appended or sent, and its outcome is unknown.
    Uncertain,
}

impl Failure {
    /// The failure for a final refusal. `None` if a retry, perhaps at another leader, may succeed.
    pub fn of(refusal: Refusal) -> Option<Self> {
        match refusal {
            Refusal::OutOfMemory => Some(Self::OutOfMemory),
            Refusal::DiskFull => Some(Self::DiskFull),
            Refusal::TooFewReplicas => Some(Self::TooFewReplicas),
            Refusal::Locked => Some(Self::Locked),
            Refusal::NotLeader(_) | Refusal::NoReplica | Refusal::Unreachable | Refusal::Misrouted => None,
        }
    }

    /// Whether EXEC reports this failure as a discarded transaction.
    pub fn discards_transaction(self) -> bool {
        matches!(self, Self::OutOfMemory | Self::DiskFull | Self::TooFewReplicas | Self::KeysSpread)
            || matches!(self, Self::TooLarge | Self::ReplyTooLong)
    }
}

/// Options for a step on exactly the partition's own keys. Such a step is refused in single-partition mode.
pub(crate) fn own_keys(database: DatabaseNo) -> CommandOptions {
    CommandOptions { database, scope: Scope::OwnOnly, ..CommandOptions::default() }
}

/// Options for a step that uses no keys, and so runs in either mode.
pub(crate) fn no_keys() -> CommandOptions {
    CommandOptions { scope: Scope::Nothing, ..CommandOptions::default() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use larder_commands::string;
    use larder_engine::exec::encoded_batch::CommandOptions;
    use larder_protocol::Args;

    #[test]
    fn commands_that_need_no_memory_are_separated() {
        let mut bytes = BytesMut::new();
        let ranges = [(0, 3), (3, 4), (4, 5)];
        for argc in [2, 3, 2] {
            let spec = if argc == 3 { &string::set::SET } else { &string::get::GET };
            encoded_batch::encode(&mut bytes, spec, CommandOptions::default(), Args::new(b"SETkv", &ranges[..argc]));
        }
        let all = EncodedBatch::inspect(bytes.freeze(), HashSeed::default()).unwrap();
        assert_eq!((all.count, all.writes, all.denyoom), (3, true, true));
        let (rest, refused) = all.without(|spec| spec.flags.contains(Flags::DENYOOM)).unwrap();
        assert_eq!(refused, [false, true, false]);
        let rest = EncodedBatch::inspect(rest.bytes, HashSeed::default()).unwrap();
        assert_eq!((rest.count, rest.writes, rest.denyoom), (2, false, false));
    }
}
