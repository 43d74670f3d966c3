//! Runs the node's compressor in the background, and tells it how short memory is.

use super::Maintenance;
use crate::partition::PartitionTable;
use larder_base::feature_level::FeatureLevel;
use larder_keyspace::Keyspace;
use larder_keyspace::compression::{CompressionMode, Keyspaces, Pressure};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// Compression begins and ends at these shares of a limit. Below the last, values that become plain stay so.
pub(in crate::partition) const SHORT_FROM: f64 = 0.75;
const SHORT_UNTIL: f64 = 0.66;
const AMPLE_BELOW: f64 = 0.5;
/// Snapshots and checkpoints have the plain values, so compression stops when it saves this many times the limit.
const SAVED_LIMITS_MAX: u64 = 7;
/// Eviction waits for a sweep only while it saves this much for each item that it visits.
const PRODUCTIVE_BYTES: usize = 16;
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

impl Maintenance {
    /// Compresses values, until dropped.
    pub async fn run_compression(self: Arc<Self>) {
        let (mut pressure, mut is_upgraded) = (Pressure::default(), false);
        loop {
            is_upgraded =
                is_upgraded || self.partitions[0].enter().is_some_and(|state| state.level >= FeatureLevel::COMPRESSION);
            let (compressor, limit) = (&self.budget.compressor, self.limit_bytes() as u64);
            let stats = compressor.stats();
            let is_allowed = is_upgraded && (limit == 0 || stats.saved_bytes / SAVED_LIMITS_MAX < limit);
            let mode = if is_allowed { compressor.mode() } else { CompressionMode::No };
            pressure = self.pressure(mode, &pressure);
            let (done, outcome) = oneshot::channel();
            if pressure.is_short || !pressure.short_databases.is_empty() || stats.dictionaries > 0 {
                let (this, pressure, now) = (Arc::clone(&self), pressure.clone(), (self.env.tick)());
                (self.env.work)(Box::new(move || {
                    _ = done.send(this.budget.compressor.pass(&mut &*this.partitions, &pressure, now))
                }));
            } else {
                drop(done);
            }
            let outcome = outcome.await.unwrap_or_default();
            let is_productive = outcome.is_sweeping && outcome.saved_bytes > PRODUCTIVE_BYTES * outcome.visited_items;
            self.budget.expect_compression(mode != CompressionMode::No && (!pressure.is_short || is_productive));
            if !outcome.has_more {
                let pause = if outcome.saved_bytes > 16 * 1024 {
                    BUSY_PERIOD
                } else {
                    (self.env.until_timer_tick)(POLL_PERIOD)
                };
                self.env.timeout(pause, self.budget.compression_requested.notified()).await;
            }
        }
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
        }
    }
}
