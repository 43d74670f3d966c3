//! Decides when a script has run for too long for a thread that also serves connections and heartbeats.

use crate::exec::cost::{Cost, OFFLOAD_COST};
use crate::scripts::limits::WaitClock;
use larder_lua::{BRIEF_CHECK_INSTRUCTIONS, CHECK_INSTRUCTIONS};
use std::sync::Arc;

/// Estimated cost of a Lua instruction.
const INSTRUCTION: Cost = 5;
/// The estimate leaves library calls out, so the clock limits a script, too. It also counts the time in which the
/// thread has no CPU, and therefore allows more.
const RUNNING_NS_MAX: u64 = 5 * OFFLOAD_COST;
/// How much of the interpreter's heap the replies may take on a core: half of what a brief run may allocate. So a
/// script that reads much is found without that limit, whose effect depends on the garbage collector.
const READ_BYTES_MAX: usize = 128 * 1024;
/// What a line of an aggregate reply takes there beyond its text.
const LINE_BYTES: usize = 32;

/// The cost and the running time of one script.
pub(super) struct Pace<'a> {
    pub is_on_core: bool,
    /// The estimated cost so far. Unlike the clock, it is the same in every run.
    pub spent: Cost,
    read_bytes: usize,
    boot_ns: fn() -> u64,
    /// In a distributed transaction, whose waits are no running time.
    waits: Option<&'a Arc<WaitClock>>,
    begun_ns: u64,
}

impl<'a> Pace<'a> {
    pub fn begin(is_on_core: bool, boot_ns: fn() -> u64, waits: Option<&'a Arc<WaitClock>>) -> Self {
        let mut pace = Self { is_on_core, spent: 0, read_bytes: 0, boot_ns, waits, begun_ns: 0 };
        pace.begun_ns = pace.running_ns();
        pace
    }

    pub fn spend(&mut self, cost: Cost) {
        self.spent = self.spent.saturating_add(cost);
    }

    /// Accounts for the instructions since the last check.
    pub fn note_check(&mut self) {
        let instructions = if self.is_on_core { BRIEF_CHECK_INSTRUCTIONS } else { CHECK_INSTRUCTIONS };
        self.spend(INSTRUCTION * Cost::from(instructions));
    }

    /// Accounts for the reply to a call.
    pub fn note_reply(&mut self, reply: &[u8]) {
        let is_aggregate = matches!(reply.first(), Some(b'*' | b'%' | b'~')) && !self.has_read_much();
        let lines =
            if is_aggregate { reply.iter().take(READ_BYTES_MAX).filter(|byte| **byte == b'\n').count() } else { 0 };
        self.read_bytes += reply.len() + lines * LINE_BYTES;
    }

    pub fn has_read_much(&self) -> bool {
        self.read_bytes > READ_BYTES_MAX
    }

    pub fn running_ns(&self) -> u64 {
        let waited_ns = self.waits.map_or(0, |waits| waits.total().as_nanos() as u64);
        (self.boot_ns)().saturating_sub(waited_ns + self.begun_ns)
    }

    pub fn is_expensive(&self) -> bool {
        self.spent > OFFLOAD_COST
    }

    pub fn is_overdue(&self) -> bool {
        self.running_ns() > RUNNING_NS_MAX
    }
}
