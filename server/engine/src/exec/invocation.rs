//! The parameters and the result of a partition's command executor (`PartitionState::execute`).

use super::cost;
use super::effects::Effects;
use super::encoded_batch::CommandOptions;
use super::run::{Run, RunOutcome};
use crate::CommandSpec;
use larder_base::clock::{Tick, UnixMs};
use larder_base::ids::ClientId;
use larder_base::limits::REPLY_BYTES_MAX;
use larder_protocol::Args;

/// A command that works on the items of one partition.
#[derive(Clone, Copy)]
pub struct DataCommand<'a> {
    pub spec: &'static CommandSpec,
    pub handler: Run,
    pub args: Args<'a>,
    /// Hash of its key, if it has exactly one and the caller has hashed it already.
    pub key_hash: Option<u64>,
}

/// The path on which a command reaches the partition.
pub enum Caller<'a> {
    /// A connection of this node, directly from its input.
    Connection,
    /// An encoded batch that needs no log entry, or the attempt of a blocked command.
    Batch {
        /// Whether this node's memory is full, so that scripts must not store more.
        is_full: bool,
    },
    /// A log entry, or its speculative execution. The time is the entry's, the same on every replica.
    LogEntry {
        /// Whether this replica answers the command. Only that one emits notifications and messages and counts keys,
        /// or each replica would.
        replies: bool,
        /// As for [`Caller::Batch`].
        is_full: bool,
        /// Collects the writes during speculative execution.
        effects: Option<&'a mut Effects>,
    },
    /// The event stream, whose own writes cause no notifications and are not counted.
    EventStream,
}

/// Who runs a command, when, and with which options.
pub struct Invocation<'a> {
    pub caller: Caller<'a>,
    /// The client that sent the command.
    pub client: ClientId,
    pub options: CommandOptions,
    /// The time against which TTLs are checked.
    pub now: UnixMs,
    /// The access time for the items that are used.
    pub tick: Tick,
    /// Seed for random choices.
    pub seed: u64,
    /// Whether the caller can repeat the command on an offload thread, so that a slow script is rolled back.
    pub may_restart_offloaded: bool,
}

/// The maximum length of a reply in bytes, and what becomes of a command whose reply is longer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplyLimit {
    /// The command is answered with an error.
    Fail(usize),
    /// The command is abandoned, to be run again on an offload thread. Only for reads.
    Abandon(usize),
}

impl ReplyLimit {
    /// The limit for a single command on a thread that serves connections.
    #[inline]
    pub fn on_core(writes: bool) -> Self {
        if writes { Self::Fail(REPLY_BYTES_MAX) } else { Self::Abandon(cost::REPLY_BYTES_MAX) }
    }

    #[inline]
    pub fn bytes(self) -> usize {
        let (Self::Fail(bytes) | Self::Abandon(bytes)) = self;
        bytes
    }
}

/// The result of running a command.
#[derive(Debug, Clone, Copy)]
pub struct Execution {
    pub outcome: RunOutcome,
    /// Whether the command has to run again: on an offload thread, or, for a connection's script that was rolled back,
    /// as part of a sub-batch. It has changed nothing and left no reply.
    pub is_abandoned: bool,
    /// Its duration in microseconds, if that is long enough to be reported.
    pub slow_us: Option<u64>,
}
