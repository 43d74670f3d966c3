//! The memory budget of a single request.
//!
//! In a container of the recommended size, a node at `maxmemory` has a quarter of `maxmemory` plus 128 MiB of headroom.
//! A request is briefly held twice when it is forwarded or merged, so its budget is half of the headroom that the
//! process itself does not need.

use crate::{CommandError, CommandSpec, Context};
use larder_base::feature_level::FeatureLevel;
use larder_base::limits::REPLY_BYTES_MAX;
use larder_base::panics::require_memory;
use larder_config::Live;

/// Lower bound of the budget, however small `maxmemory` is.
const REQUEST_BYTES_MIN: u64 = 32 * 1024 * 1024;

fn budget_of(maxmemory: u64) -> u64 {
    maxmemory / 8 + REQUEST_BYTES_MIN
}

/// The limit for the arguments of a command, for the commands of a transaction, for their replies, and for the writes
/// of a script. An operator who has more memory to spare raises it with `maxmemory-clients`.
pub fn request_bytes_max(live: &Live) -> usize {
    match (live.maxmemory(), live.clients_bytes_max(0)) {
        (0, _) | (_, 0) => REPLY_BYTES_MAX,
        (maxmemory, clients) => budget_of(maxmemory).max(clients).min(REPLY_BYTES_MAX as u64) as usize,
    }
}

/// The remaining byte budget for the reply of a command, or for the replies of a transaction.
///
/// Two kinds of replies may exceed the limit: a single stored value, so that every value can be read back; and the
/// reply of a write, which may be the only remaining trace of the data that the write removed.
#[derive(Debug, Clone, Copy)]
pub struct ReplyBudget {
    bytes_max: usize,
    left: usize,
    /// The remainder of [`REPLY_BYTES_MAX`], the hard limit for the whole sub-batch.
    left_at_most: usize,
    /// Whether a reply has exceeded the limit.
    is_passed: bool,
}

impl ReplyBudget {
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes_max, left: bytes_max, left_at_most: REPLY_BYTES_MAX, is_passed: false }
    }

    /// Call before each command of a sub-batch. A pipelined command gets the full limit, as it does on the leader's
    /// node.
    #[inline]
    pub fn begin(&mut self, continues_transaction: bool) {
        if !continues_transaction {
            (self.left, self.is_passed) = (self.bytes_max, false);
        }
    }

    /// Leaves only the hard limit to the rest of a request. Returns false if nothing else was left.
    pub fn lift(&mut self) -> bool {
        self.is_passed = false;
        std::mem::replace(&mut self.left, self.left_at_most) < self.left_at_most
    }

    /// Maximum length of the next command's reply. A write that returns a value is held to the limit only if the
    /// caller `can_undo` it.
    #[inline]
    pub fn bytes_for(&self, spec: &CommandSpec, writes: bool, can_undo: bool) -> usize {
        let is_value = spec.returns_value && (can_undo || !writes);
        let may_pass = if is_value || writes && spec.runs_scripts { !self.is_passed } else { writes };
        if may_pass { self.left_at_most } else { self.left.min(self.left_at_most) }
    }

    /// Charges a reply to the budget. A reply that exceeds the limit leaves the remainder to the following commands.
    #[inline]
    pub fn spend(&mut self, bytes: usize) {
        self.left_at_most = self.left_at_most.saturating_sub(bytes);
        match self.left.checked_sub(bytes) {
            Some(left) => self.left = left,
            None => self.is_passed = true,
        }
    }
}

/// Limits for values that are longer than the command that creates them. The log entry carries the limits, so all
/// replicas decide alike.
impl Context<'_> {
    /// The memory limit that the command is applied with.
    pub fn maxmemory(&self) -> Option<u64> {
        let bytes = self.keyspace.limits().memory_bytes;
        (bytes != 0 && self.level >= FeatureLevel::EARLY_LIMITS).then_some(u64::from(bytes))
    }

    /// Checks that a string may grow from `old` to `new` bytes. Abandons the command if this process cannot allocate
    /// them, so it must not be called in the middle of a change.
    ///
    /// # Errors
    /// OOM if the string would not fit even after evicting all other keys.
    pub fn admit_growth(&self, old: Option<usize>, new: usize) -> Result<(), CommandError> {
        match self.maxmemory() {
            Some(most) if new > old.unwrap_or(0) && new as u64 > most => Err(CommandError::OutOfMemory),
            _ => {
                require_memory(new.saturating_sub(old.unwrap_or(0)));
                Ok(())
            }
        }
    }

    /// The limit for a result that may repeat stored values any number of times. Keys are evicted for it only once it
    /// is built.
    pub fn result_bytes_max(&self) -> usize {
        match self.maxmemory() {
            Some(most) => most.min(budget_of(most)) as usize,
            None if self.level >= FeatureLevel::EARLY_LIMITS => REPLY_BYTES_MAX,
            None => usize::MAX,
        }
    }
}
