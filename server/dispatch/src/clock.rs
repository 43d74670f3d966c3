//! The clocks, as read once for a batch.

use larder_base::clock::{self, Tick, UnixMs};
use larder_base::env::Env;
use larder_base::ids::ClientId;
use larder_engine::exec::encoded_batch::CommandOptions;
use larder_engine::exec::invocation::{Caller, Invocation};

/// The clocks as read for one batch, after all of its bytes had arrived.
#[derive(Debug, Clone, Copy)]
pub struct ClockReading {
    /// Wall clock, for the deadlines of items.
    pub wall: UnixMs,
    /// For recency. Each command advances it by a lower bound of its running time, so that the commands of a batch have
    /// different times.
    pub tick: Tick,
    /// Boot time, for durations and for leader, read and node leases.
    pub boot_ns: u64,
}

impl ClockReading {
    #[inline]
    pub fn read(env: &Env) -> Self {
        let boot_ns = (env.boot_ns)();
        let tick = (env.tick_at)(boot_ns);
        Self { wall: clock::ms_of(tick), tick, boot_ns }
    }

    /// The wall clock, for deadlines. [`ClockReading::pass`] does not advance it, so nothing expires early in a long
    /// batch.
    #[inline]
    pub fn wall(&self) -> UnixMs {
        self.wall
    }

    #[inline]
    pub fn boot_ms(&self) -> u64 {
        self.boot_ns / 1_000_000
    }

    /// Advances the recency clock after a command with this many arguments.
    #[inline]
    pub fn pass(&mut self, arguments: usize) {
        self.tick += arguments as u64;
    }

    /// The invocation of a command at this time.
    #[inline]
    pub fn invocation(
        self,
        caller: Caller<'_>,
        client: ClientId,
        options: CommandOptions,
        seed: u64,
    ) -> Invocation<'_> {
        Invocation { caller, client, options, now: self.wall(), tick: self.tick, seed, may_restart_offloaded: false }
    }
}
