//! Runs the node's compressor in the background, and tells it how short memory is.

use super::Maintenance;
use crate::partition::PartitionTable;
use larder_keyspace::Keyspace;
use larder_keyspace::compression::PassOutcome;
use larder_keyspace::compression::{CompressionMode, Keyspaces, Pressure};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::oneshot;

/// Compression begins and ends at these shares of a limit. Below the last, values that become plain stay so.
pub(in crate::partition) const SHORT_FROM: f64 = 0.75;
const SHORT_UNTIL: f64 = 0.66;
const AMPLE_BELOW: f64 = 0.5;
/// Snapshots and checkpoints have the plain values, so compression stops when it saves this many times the limit.
const SAVED_LIMITS_MAX: u64 = 7;
/// A sweep goes before eviction only while it saves this much for each item that it visits.
const PRODUCTIVE_BYTES: usize = 16;
/// How long a writer compresses before it evicts.
const HELP_NS_MAX: u64 = 50_000_000;
/// How long it does so before it is refused, and for how long at least others are then refused at once.
const LAST_HELP_NS_MAX: u64 = 250_000_000;
const FUTILE_NS: u64 = 20_000_000;
const POLL_PERIOD: Duration = Duration::from_millis(100);
/// The pause while writes keep coming.
const BUSY_PERIOD: Duration = Duration::from_millis(2);

impl Keyspaces for &PartitionTable {
    fn count(&self) -> usize {
        self.len()
    }

    fn with(&mut self, index: usize, work: &mut dyn FnMut(&mut Keyspace)) {
        self[index].enter().iter_mut().for_each(|state| work(&mut state.keyspace));
    }
}

#[derive(Default)]
pub(super) struct CompressionPlan {
    pressure: Pressure,
}

impl CompressionPlan {
    fn is_short(&self) -> bool {
        self.pressure.is_short || !self.pressure.short_databases.is_empty()
    }
}

impl Maintenance {
    /// Compresses values, until dropped.
    pub async fn run_compression(self: Arc<Self>) {
        loop {
            let (this, (done, outcome)) = (Arc::clone(&self), oneshot::channel());
            let pass = move || _ = done.send(this.compress(0));
            // A node that compresses nothing needs no thread for it.
            if self.compression.try_lock().is_some_and(|mut state| !self.plan_compression(&mut state)) {
                drop(pass);
            } else {
                (self.env.work)(Box::new(pass));
            }
            match outcome.await.unwrap_or_default() {
                PassOutcome { has_more: true, .. } => {}
                PassOutcome { saved_bytes: 16_384.., .. } => (self.env.sleep)(BUSY_PERIOD).await,
                _ => (self.env.sleep)((self.env.until_relaxed_tick)(POLL_PERIOD)).await,
            }
        }
    }

    /// Sets how many bytes of plain items the disk has space for. Returns whether that holds compression back now.
    pub fn set_disk_capacity(&self, bytes: u64) -> bool {
        let (compressor, limit) = (&self.budget.compressor, self.limit_bytes() as u64);
        self.saved_bytes_max.store(bytes.saturating_sub(limit), Relaxed);
        limit > 0
            && compressor.mode() != CompressionMode::No
            && self.used_bytes() as f64 > SHORT_FROM * limit as f64
            && compressor.stats().saved_bytes >= bytes.saturating_sub(limit)
    }

    /// Compresses instead of evicting, while `shortfall` is not 0 and a sweep finds enough plain values.
    pub(super) fn compress_for(&self, shortfall: impl Fn() -> usize) {
        let mut until_ns = None;
        while self.budget.expects_compression()
            && let bytes @ 1.. = shortfall()
        {
            let now_ns = (self.env.boot_ns)();
            if now_ns > *until_ns.get_or_insert(now_ns + HELP_NS_MAX) || self.compress(bytes).swept_bytes == 0 {
                break;
            }
        }
    }

    /// Compresses until a write `fits` that would otherwise be refused, or nothing is left to compress. Returns whether
    /// it fits.
    pub(super) fn compress_until(&self, fits: impl Fn() -> bool) -> bool {
        let begun_ns = (self.env.boot_ns)();
        if self.budget.compressor.mode() == CompressionMode::No || begun_ns < self.futile_until_ns.load(Relaxed) {
            return false;
        }
        loop {
            let (outcome, now_ns) = (self.compress(0), (self.env.boot_ns)());
            if fits() {
                return true;
            }
            if outcome.saved_bytes == 0 && !outcome.has_more || now_ns > begun_ns + LAST_HELP_NS_MAX {
                self.futile_until_ns.store(now_ns + FUTILE_NS + 10 * (now_ns - begun_ns), Relaxed);
                return false;
            }
        }
    }

    /// Runs one pass, after any that is in progress.
    fn compress(&self, needed_bytes: usize) -> PassOutcome {
        let mut state = self.compression.lock();
        if !self.plan_compression(&mut state) {
            return PassOutcome::default();
        }
        state.pressure.needed_bytes = needed_bytes;
        let outcome = self.budget.compressor.pass(&mut &*self.partitions, &state.pressure, (self.env.tick)());
        if state.is_short() {
            self.budget.expect_compression(outcome.swept_bytes > PRODUCTIVE_BYTES * outcome.visited_items);
        }
        outcome
    }

    /// Updates the pressure. Returns whether a pass has anything to do.
    fn plan_compression(&self, state: &mut CompressionPlan) -> bool {
        let (compressor, limit) = (&self.budget.compressor, self.limit_bytes() as u64);
        let stats = compressor.stats();
        let saved_bytes_max = limit.saturating_mul(SAVED_LIMITS_MAX).min(self.saved_bytes_max.load(Relaxed));
        let is_allowed = limit == 0 || stats.saved_bytes < saved_bytes_max;
        let mode = if is_allowed { compressor.mode() } else { CompressionMode::No };
        state.pressure = self.pressure(mode, &state.pressure);
        if !state.is_short() {
            self.budget.expect_compression(mode != CompressionMode::No);
        }
        state.is_short() || stats.dictionaries > 0
    }

    fn pressure(&self, mode: CompressionMode, before: &Pressure) -> Pressure {
        let share = |used: usize, limit: usize| if limit == 0 { 0.0 } else { used as f64 / limit as f64 };
        let is_short = |share: f64, was_short: bool| match mode {
            CompressionMode::No => false,
            CompressionMode::Auto => share > if was_short { SHORT_UNTIL } else { SHORT_FROM },
            CompressionMode::Always => true,
        };
        let of_node = share(self.used_bytes(), self.limit_bytes());
        let (mut fullest, mut short_databases) = (of_node, Vec::new());
        for (quota, used) in self.used_of_quotas() {
            let own = share(used, quota.limit_bytes);
            fullest = fullest.max(own);
            short_databases
                .extend(is_short(own, before.short_databases.contains(&quota.database)).then_some(quota.database));
        }
        Pressure {
            is_short: is_short(of_node, before.is_short),
            short_databases,
            is_ample: fullest < AMPLE_BELOW,
            free_share: (1.0 - fullest).max(0.0),
            ..Pressure::default()
        }
    }
}
