//! Command statistics of one connection. A run of equal commands is counted together: the clock is read, and the
//! counters that connections share are updated, only when the command changes.

use larder_engine::exec::run::RunOutcome;
use larder_engine::spec::lookup::CommandEntry;
use larder_telemetry::Stats;
use std::sync::Arc;

pub(super) struct Meter {
    stats: Arc<Stats>,
    run: Option<usize>,
    calls: u64,
    /// Lookups and changes that were not reported yet.
    ran: RunOutcome,
    /// Reads the boot time.
    clock: fn() -> u64,
    started_ns: u64,
    /// The time, if it was read just before the next command.
    now_ns: Option<u64>,
    /// Nanoseconds that were not reported yet, since they are less than a microsecond.
    rest_ns: u64,
}

impl Meter {
    pub fn new(stats: Arc<Stats>, clock: fn() -> u64) -> Self {
        Self { stats, run: None, calls: 0, ran: RunOutcome::default(), clock, started_ns: 0, now_ns: None, rest_ns: 0 }
    }

    #[inline]
    pub fn stats(&self) -> &Stats {
        &self.stats
    }

    pub fn set_time(&mut self, boot_ns: u64) {
        self.now_ns = self.run.is_none().then_some(boot_ns);
    }

    #[inline(always)]
    pub fn begin(&mut self, entry: &CommandEntry) {
        if self.run != Some(entry.index) {
            let now_ns = self.now_ns.take().unwrap_or_else(self.clock);
            if let Some(index) = self.run.replace(entry.index) {
                self.finish_run(index, now_ns);
            }
            self.started_ns = now_ns;
        }
        self.calls += 1;
    }

    pub fn take_back(&mut self) {
        self.calls = self.calls.saturating_sub(1);
    }

    #[inline]
    pub fn add(&mut self, ran: RunOutcome) {
        self.ran += ran;
    }

    pub fn publish(&mut self) {
        std::mem::take(&mut self.ran).count_into(&self.stats);
    }

    /// Corrects the time of a call that another task or node executed.
    pub fn took(&self, index: usize, us: u64) {
        let counters = self.stats.command(index);
        counters.microseconds.add(us);
        counters.times.correct(us * 1000);
    }

    pub fn stop(&mut self) {
        self.now_ns = None;
        if let Some(index) = self.run.take() {
            self.finish_run(index, (self.clock)());
        }
        self.publish();
    }

    fn finish_run(&mut self, index: usize, now_ns: u64) {
        let counters = self.stats.command(index);
        let took_ns = now_ns.saturating_sub(self.started_ns);
        counters.times.add(if self.calls > 1 { took_ns / self.calls } else { took_ns }, self.calls);
        self.rest_ns += took_ns;
        counters.calls.add(self.calls);
        counters.microseconds.add(self.rest_ns / 1000);
        self.rest_ns %= 1000;
        self.stats.commands_processed.add(self.calls);
        self.calls = 0;
    }
}

/// Counts `reply`, the encoded reply to the command at `index` of the table, if it is an error. Errors are rare enough
/// to be counted one by one.
#[inline]
pub fn count_if_error(stats: &Stats, index: usize, reply: &[u8]) {
    if let [b'-', text @ ..] = reply {
        stats.command(index).failed_calls.add(1);
        count_error(stats, text);
    }
}

/// Counts an error by its first word.
#[cold]
pub(super) fn count_error(stats: &Stats, text: &[u8]) {
    stats.error(&String::from_utf8_lossy(text.split(|byte| *byte == b' ').next().unwrap_or_default()));
}
