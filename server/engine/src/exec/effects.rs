//! Effects replication: records the writes of a log entry as commands that other replicas and WAL replay can apply.

use super::encoded_batch::{self, CommandOptions};
use super::settle::SETTLE;
use crate::{CommandSpec, Family};
use bytes::{Bytes, BytesMut};
use larder_base::random;
use larder_protocol::Args;

/// The seed for the random choices of a command: the one of its entry, and its position among the entry's commands.
pub fn seed_of(entry_seed: u64, number: u64) -> u64 {
    random::mix(entry_seed.wrapping_add(number + 1))
}

/// The executed write commands, in order. Replayed on the same state with the same clock and seed, they have the same
/// effect.
#[derive(Debug)]
pub struct Effects {
    entry_seed: u64,
    commands: u64,
    batch: BytesMut,
    /// The options of the next command.
    options: CommandOptions,
    /// Whether a request id will precede the sub-batch's commands, if there are any.
    has_request_id: bool,
    /// The number of request ids that will follow them.
    later_request_ids: u64,
    /// Whether the sub-batch has recorded a message.
    has_published: bool,
}

/// Buffer capacity that is retained between entries.
const KEPT_BYTES_MAX: usize = 16 * 1024;

impl Effects {
    pub fn new(entry_seed: u64) -> Self {
        Self {
            entry_seed,
            commands: 0,
            batch: BytesMut::new(),
            options: CommandOptions::default(),
            has_request_id: false,
            later_request_ids: 0,
            has_published: false,
        }
    }

    /// Sets the options of the next command. A script's calls inherit its scope.
    #[inline]
    pub fn prepare(&mut self, options: CommandOptions) {
        self.options = options;
    }

    /// The seed for the next command.
    pub fn seed(&self) -> u64 {
        seed_of(self.entry_seed, self.commands)
    }

    /// Records a command that was executed with [`Effects::seed`].
    pub fn note(&mut self, spec: &CommandSpec, options: CommandOptions, args: Args<'_>) {
        encoded_batch::encode(&mut self.batch, spec, CommandOptions { scope: self.options.scope, ..options }, args);
        self.commands += 1;
    }

    /// Records the command that was [prepared](Effects::prepare).
    pub fn note_prepared(&mut self, spec: &CommandSpec, args: Args<'_>) {
        if !is_message(spec) {
            self.note(spec, self.options, args);
        }
    }

    /// The options that were [prepared](Effects::prepare).
    pub fn options(&self) -> CommandOptions {
        self.options
    }

    /// Records a request id, which takes a position in the entry and so counts for the seeds. One that `is_first` in
    /// its sub-batch precedes the effects; the others follow them.
    pub fn note_request_id(&mut self, is_first: bool) {
        self.has_request_id |= is_first;
        self.commands += u64::from(is_first);
        self.later_request_ids += u64::from(!is_first);
    }

    /// The position after the commands so far, for [`Effects::truncate`].
    pub fn position(&self) -> (usize, u64) {
        (self.batch.len(), self.commands)
    }

    /// Forgets the commands after a position in the current sub-batch.
    pub fn truncate(&mut self, (bytes, commands): (usize, u64)) {
        self.batch.truncate(bytes);
        self.commands = commands;
    }

    /// Notes that the sub-batch has recorded a message.
    pub fn note_published(&mut self) {
        self.has_published = true;
    }

    /// Ends the sub-batch and returns its commands.
    pub fn take(&mut self) -> Bytes {
        // A sub-batch that leaves no trace in the log is sent again if its reply is lost, and would publish twice.
        // Replicas skip SETTLE.
        if std::mem::take(&mut self.has_published) && self.batch.is_empty() {
            self.note(&SETTLE, CommandOptions::default(), Args::new(b"0", &[(0, 0), (0, 1)]));
        }
        if std::mem::take(&mut self.has_request_id) && self.batch.is_empty() && self.later_request_ids == 0 {
            self.commands -= 1;
        }
        self.commands += std::mem::take(&mut self.later_request_ids);
        self.batch.split().freeze()
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.commands == 0
    }

    /// The commands so far.
    pub fn batch(&self) -> &[u8] {
        &self.batch
    }

    /// The seed of the entry.
    pub fn entry_seed(&self) -> u64 {
        self.entry_seed
    }

    /// Clears the commands and starts the next entry.
    #[inline]
    pub fn begin_entry(&mut self, seed: u64) {
        (self.entry_seed, self.commands) = (seed, 0);
        self.batch.clear();
        if self.batch.capacity() > KEPT_BYTES_MAX {
            self.batch = BytesMut::new();
        }
    }
}

/// Whether a command of a sub-batch is MESSAGE or one of its variants.
#[inline]
pub fn is_message(spec: &CommandSpec) -> bool {
    spec.family == Family::PubSub
}
