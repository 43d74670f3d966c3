//! Measures the load of the partitions that a node leads.
//!
//! A partition has two limits: its lock, and the CPU of its leader, of which it is taken to use the same share as of
//! all lock time there. Its load is the utilization of the nearer one.

use super::ROUND;
use super::diagnosis::diagnose;
use crate::node::ClusterNode;
use crate::stats::cpu_ns;
use larder_base::{clock, cpus};
use larder_engine::node::load::{LoadReport, PartitionLoad};
use larder_metadata::Affinity;
use larder_replication::partition::Partition;
use larder_replication::partition::profile::{SAMPLES_MAX, Work};
use larder_telemetry::{Stats, Traffic};
use parking_lot::Mutex;
use std::mem::{replace, take};
use std::sync::Arc;

/// A lock that is held this much is fully used: its core also replicates, and scripts wait for commits.
const LOCKED_PERCENT_MAX: u64 = 60;
/// With less lock time, a node's CPU is taken by something else, such as pub/sub.
const LOCKED_PERCENT_MIN: u64 = 2;
/// A partition is saturated from the first load on, until it falls below the second.
const SATURATED_PERCENT: u64 = 80;
const BUSY_PERCENT: u64 = 60;
/// A long hold is counted when it ends, so it is carried over into at most this many rounds.
const CARRIED_ROUNDS: u64 = 2;

#[derive(Default)]
pub(crate) struct Gauge {
    /// The lock time that earlier rounds have accounted for.
    counted_ns: u64,
    /// A moving average.
    locked_percent: u64,
    /// The same two for shared holds, which take CPU but do not fill the lock.
    shared_ns: u64,
    shared_percent: u64,
    saturated_seconds: u64,
    /// The last copy of the profile, while there is one.
    samples: Option<Arc<Mutex<Vec<Work>>>>,
}

impl Gauge {
    pub(crate) fn count(&mut self, held_ns: u64, round_ns: u64) {
        let ns = held_ns.saturating_sub(self.counted_ns).min(round_ns);
        self.counted_ns = (self.counted_ns + ns).max(held_ns.saturating_sub(CARRIED_ROUNDS * round_ns));
        self.locked_percent = self.locked_percent.midpoint(100 * ns / round_ns);
    }

    fn count_shared(&mut self, shared_ns: u64, round_ns: u64) {
        let ns = shared_ns.saturating_sub(replace(&mut self.shared_ns, shared_ns));
        self.shared_percent = self.shared_percent.midpoint(100 * ns / round_ns);
    }

    fn used_percent(&self) -> u64 {
        self.locked_percent + self.shared_percent
    }

    /// `all_locked` is the sum of `used_percent` over the node's replicas.
    pub(crate) fn assess(&mut self, cpu_percent: u64, all_locked: u64) -> PartitionLoad {
        let of_lock = 100 * self.locked_percent / LOCKED_PERCENT_MAX;
        let of_cpu = if all_locked < LOCKED_PERCENT_MIN { 0 } else { cpu_percent * self.used_percent() / all_locked };
        let percent = of_lock.max(of_cpu).min(100);
        match percent {
            SATURATED_PERCENT.. => self.saturated_seconds += ROUND.as_secs(),
            BUSY_PERCENT.. => {}
            _ => self.saturated_seconds = 0,
        }
        PartitionLoad {
            percent,
            is_cpu_bound: of_lock < BUSY_PERCENT,
            saturated_seconds: self.saturated_seconds,
            cause: None,
        }
    }

    /// Profiles a partition while it is busy, and finds the cause of its saturation.
    fn explain(&mut self, partition: &Partition, load: &mut PartitionLoad, affinity: &Affinity) {
        if load.percent < BUSY_PERCENT {
            self.saturated_seconds = 0;
            self.samples.take().inspect(|_| partition.run_or_defer(|state| state.profile = None));
            return;
        }
        // The profile covers at least two rounds.
        let interval_ns = 2 * ROUND.as_nanos() as u64 * self.used_percent() / 100 / SAMPLES_MAX as u64;
        let samples = self.samples.get_or_insert_default();
        let copy = Arc::clone(samples);
        partition.run_or_defer(move |state| {
            let profile = state.profile.get_or_insert_default().get_mut();
            profile.interval_ns = interval_ns;
            *copy.lock() = profile.samples.iter().cloned().collect();
        });
        load.cause = diagnose(&samples.lock(), &affinity.rules).filter(|_| load.saturated_seconds > 0);
    }
}

/// The counters at the last measurement.
#[derive(Default)]
pub struct Meter {
    boot_ns: u64,
    cpu_ns: u64,
    cross_slot: u64,
    distributed: u64,
    gauges: Vec<Gauge>,
}

impl Meter {
    /// Updates the node's load report until the task is dropped.
    pub async fn run(mut self, node: Arc<ClusterNode>, stats: Arc<Stats>) {
        loop {
            *node.member.load.lock() = self.measure(&node, &stats);
            clock::next_timer_tick(ROUND).await;
        }
    }

    fn measure(&mut self, node: &ClusterNode, stats: &Stats) -> LoadReport {
        let growth = |before: &mut u64, now: u64| now.saturating_sub(replace(before, now));
        let round_ns = growth(&mut self.boot_ns, clock::boot_ns()).max(1);
        let cores = node.member.replicas.cores.len().min(cpus::count()) as u64;
        let cpu_percent = 100 * growth(&mut self.cpu_ns, cpu_ns()) / cores / round_ns;
        let sampled = take(&mut *stats.traffic.lock());
        let traffic = Traffic {
            cross_slot: sampled.cross_slot
                + growth(&mut self.cross_slot, stats.several_slots.report(self.boot_ns).commands),
            distributed: growth(&mut self.distributed, stats.transactions_committed.get()),
            ..sampled
        };
        let mut report =
            LoadReport { cpu_percent, traffic, has_cross_slot_commands: self.cross_slot > 0, ..LoadReport::default() };
        let (partitions, state): (&[Arc<Partition>], _) = (node.routes().partitions(), node.state());
        self.gauges.resize_with(partitions.len(), Gauge::default);
        for (gauge, partition) in self.gauges.iter_mut().zip(partitions) {
            gauge.count(partition.held_ns(), round_ns);
            gauge.count_shared(partition.shared_ns(), round_ns);
        }
        let all_locked = self.gauges.iter().map(Gauge::used_percent).sum();
        for (gauge, partition) in self.gauges.iter_mut().zip(partitions) {
            let is_used = gauge.used_percent() > 0 && partition.leads();
            let mut load = if is_used { gauge.assess(cpu_percent, all_locked) } else { PartitionLoad::default() };
            gauge.explain(partition, &mut load, &state.affinity);
            report.partitions.extend(is_used.then_some((partition.id().0, load)));
        }
        report
    }
}
