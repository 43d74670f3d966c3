//! Measures scaling with the number of cores: throughput, wait and hold times of the partition locks, and cross-core
//! traffic.
//!
//! Every core of the server has a load generator of its own. If the machine has enough CPUs, server and generators use
//! separate ones. If not, they share them, and only the counts show how a node scales.

use crate::figures::{Run, measure_on};
use crate::generator::{Mix, Plan, Requests};
use crate::machine::Machine;
use crate::memory::fill;
use crate::target::{Counters, Target};
use std::{fmt, io};

const KEYS: u32 = 1_000_000;
const VALUE_BYTES: usize = 64;
const PIPELINE: usize = 16;
/// Connections of each load generator.
const CONNECTIONS: usize = 50;

#[derive(serde::Serialize)]
pub struct Report {
    machine: Machine,
    rows: Vec<Row>,
}

/// The results for one number of cores and one command.
#[derive(serde::Serialize)]
struct Row {
    what: String,
    mix: Mix,
    /// Whether there are enough CPUs, so that the server need not share them with the load generators.
    alone: bool,
    run: Run,
    /// Throughput relative to the first row with the same command.
    gain: f64,
    contention: Contention,
}

#[derive(Clone, Copy, Debug, PartialEq, serde::Serialize)]
struct Contention {
    /// How often a partition's lock was taken, per operation.
    locks: f64,
    /// Share of these in which the lock was not free.
    waiting_share: f64,
    /// Average wait in these cases.
    wait_us: f64,
    /// Average time for which a lock was held.
    hold_us: f64,
    /// How often a core went to sleep, per operation; each time costs a wake-up.
    sleeps: f64,
    /// How many sub-batches (one connection's commands for one partition in a batch) went to a Raft group on another
    /// core, per operation. Each wakes that core, and then this one for the reply.
    crossings: f64,
}

impl Contention {
    fn of(before: &Counters, after: &Counters, operations: u64) -> Self {
        let grown = |name: &str| {
            let of = |counters: &Counters| counters.get(name).copied().unwrap_or(0.0);
            of(after) - of(before)
        };
        let each = |sum: f64, count: f64| if count > 0.0 { sum / count } else { 0.0 };
        let operations = operations as f64;
        let (locks, waits) = (grown("larder_partition_locks_total"), grown("larder_partition_lock_wait_seconds_count"));
        let holds = grown("larder_partition_lock_hold_seconds_count");
        Self {
            locks: locks / operations,
            waiting_share: each(waits, locks),
            wait_us: each(grown("larder_partition_lock_wait_seconds_sum") * 1e6, waits),
            hold_us: each(grown("larder_partition_lock_hold_seconds_sum") * 1e6, holds),
            sleeps: grown("larder_core_sleeps_total") / operations,
            crossings: grown("larder_group_shares_total{core=\"other\"}") / operations,
        }
    }
}

/// Measures GET and SET on one node with each number of cores, and on three nodes that use all CPUs.
///
/// # Errors
/// If a node cannot be measured, or `taskset` is missing.
pub fn cores(sizes: &[usize], operations: u64) -> io::Result<Report> {
    let machine = Machine::here();
    let mut rows: Vec<Row> = Vec::new();
    let mut measure = |what: String, cores: usize, target: &Target| -> io::Result<()> {
        for mix in [Mix::Get, Mix::Set] {
            eprintln!("{what}: {}", mix.name());
            let requests = Requests::new(mix, KEYS, VALUE_BYTES);
            let shards = target.shards.clone();
            let plan =
                Plan { shards, connections: CONNECTIONS, pipeline: PIPELINE, operations, requests, security: None };
            let before = target.counters()?;
            let run = measure_on(cores, &plan, &target.pids)?;
            let contention = Contention::of(&before, &target.counters()?, operations * cores as u64);
            let first = rows.iter().find(|row| row.mix == mix).map_or(run, |row| row.run);
            let gain = run.operations_per_second / first.operations_per_second;
            rows.push(Row { what: what.clone(), mix, alone: 2 * cores <= machine.cpus, run, gain, contention });
        }
        Ok(())
    };
    for &cores in sizes {
        let target = Target::spawn_larder_on(cores)?;
        fill(&target, KEYS, VALUE_BYTES)?;
        measure(format!("one node, cores: {cores}"), cores, &target)?;
    }
    let target = Target::spawn_cluster(3, KEYS)?;
    fill(&target, KEYS, VALUE_BYTES)?;
    measure(format!("three nodes, cores: {} each", machine.cpus), 1, &target)?;
    Ok(Report { machine, rows })
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.machine)?;
        writeln!(f, "pipeline {PIPELINE}; a load generator a core; *: they share the server's CPUs\n")?;
        write!(f, "| | | operations/s | | CPU us/op | locks/op | wait | for us | held us | sleeps/op")?;
        writeln!(f, " | crossings/op |\n|-|-|-|-|-|-|-|-|-|-|-|")?;
        for Row { what, mix, alone, run, gain, contention } in &self.rows {
            let Contention { locks, waiting_share, wait_us, hold_us, sleeps, crossings } = contention;
            write!(f, "| {what}{} | {}", if *alone { "" } else { " *" }, mix.name())?;
            write!(f, " | {:.0} | {gain:.2} x", run.operations_per_second)?;
            write!(f, " | {:.2} | {locks:.3}", run.server_cpu_us.unwrap_or(f64::NAN))?;
            write!(f, " | {:.2} % | {wait_us:.2} | {hold_us:.2}", 100.0 * waiting_share)?;
            writeln!(f, " | {sleeps:.4} | {crossings:.4} |")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contention_is_what_grew_an_operation() {
        let counters = |figures: [f64; 6]| -> Counters {
            let names = [
                "larder_partition_locks_total",
                "larder_partition_lock_wait_seconds_count",
                "larder_partition_lock_wait_seconds_sum",
                "larder_partition_lock_hold_seconds_count",
                "larder_partition_lock_hold_seconds_sum",
                "larder_core_sleeps_total",
            ];
            names.iter().map(ToString::to_string).zip(figures).collect()
        };
        let before = counters([10.0, 1.0, 0.5, 2.0, 0.5, 100.0]);
        let after = counters([110.0, 6.0, 0.500_01, 12.0, 0.500_02, 150.0]);
        let contention = Contention::of(&before, &after, 1000);
        assert!((contention.wait_us - 2.0).abs() < 1e-6 && (contention.hold_us - 2.0).abs() < 1e-6, "{contention:?}");
        let rounded = Contention { wait_us: 2.0, hold_us: 2.0, ..contention };
        let expected =
            Contention { locks: 0.1, waiting_share: 0.05, wait_us: 2.0, hold_us: 2.0, sleeps: 0.05, crossings: 0.0 };
        assert_eq!(rounded, expected);
    }
}
