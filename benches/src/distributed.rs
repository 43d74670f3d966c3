//! Measures distributed transactions on five nodes, each beside the same commands on one partition.

use crate::figures::{Figures, Run, measure};
use crate::generator::{Plan, Requests};
use crate::machine::Machine;
use crate::target::Target;
use std::{fmt, io};

const NODES: usize = 5;
const KEYS: u32 = 100_000;
/// Connections, and the operations of one run.
const LOADS: [(usize, u64); 2] = [(1, 2_000), (50, 20_000)];

const SCRIPT: &str = "redis.call('INCR', KEYS[1]) return redis.call('INCR', KEYS[2])";

/// The words of commands that are sent together. Each run of `#` stands for a random number with as many digits.
type Commands = Vec<Vec<&'static str>>;

/// Each workload with its name. The hash tags `a` and `b` are in different partitions.
fn workloads() -> Vec<(&'static str, Commands)> {
    let multi = |one, other| vec![vec!["MULTI"], vec!["INCR", one], vec!["INCR", other], vec!["EXEC"]];
    let script = |one, other| vec![vec!["EVAL", SCRIPT, "2", one, other]];
    let mset = |key| vec![[vec!["MSET"], [key, "value"].repeat(10)].concat()];
    let mget = |key| vec![[vec!["MGET"], vec![key; 10]].concat()];
    vec![
        ("MULTI, one partition", multi("{a}######", "{a}######")),
        ("MULTI, two partitions", multi("{a}######", "{b}######")),
        ("MULTI, a hot key", multi("{a}hot", "{b}######")),
        ("script, one partition", script("{a}######", "{a}######")),
        ("script, two partitions", script("{a}######", "{b}######")),
        ("MSET of 10, one partition", mset("{a}key:######")),
        ("MSET of 10", mset("key:######")),
        ("MGET of 10, one partition", mget("{a}key:######")),
        ("MGET of 10", mget("key:######")),
    ]
}

#[derive(serde::Serialize)]
struct Row {
    name: &'static str,
    connections: usize,
    figures: Figures,
    /// The share of operations that needed another attempt, or another round of reads.
    repeated: f64,
}

#[derive(serde::Serialize)]
pub struct Report {
    machine: Machine,
    rounds: usize,
    rows: Vec<Row>,
}

/// Runs all workloads in turn, `rounds` times. Connections are spread over the nodes.
///
/// # Errors
/// If the cluster cannot be measured.
pub fn compare(rounds: usize) -> io::Result<Report> {
    let target = Target::spawn_cluster(NODES, &["--keys", "spread"])?;
    let repeats = || {
        let counters = target.counters()?;
        let names = ["larder_distributed_transactions_retried_total", "larder_distributed_reads_repeated_total"];
        io::Result::Ok(names.iter().filter_map(|name| counters.get(*name)).sum::<f64>())
    };
    let (workloads, addresses, mut rows) = (workloads(), target.addresses(), Vec::new());
    for (connections, operations) in LOADS {
        let mut runs: Vec<(Vec<Run>, f64)> = vec![(Vec::new(), 0.0); workloads.len()];
        for round in 0..rounds {
            for ((name, commands), (runs, repeated)) in workloads.iter().zip(&mut runs) {
                eprintln!("{name}, {connections} connections");
                let nodes = addresses.iter().cycle().skip(round).take(connections.min(NODES));
                let plan = Plan {
                    shards: nodes.map(|address| (*address, None)).collect(),
                    connections,
                    pipeline: 1,
                    operations,
                    requests: Requests::of(commands, KEYS, false),
                    security: None,
                };
                let before = repeats()?;
                runs.push(measure(&plan, &target.pids)?);
                *repeated += (repeats()? - before) / (operations * rounds as u64) as f64;
            }
        }
        rows.extend(workloads.iter().zip(runs).map(|((name, _), (runs, repeated))| Row {
            name,
            connections,
            figures: Figures::of(runs),
            repeated,
        }));
    }
    Ok(Report { machine: Machine::here(), rounds, rows })
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}\n{NODES} nodes, medians of {} rounds; CPU of all nodes\n", self.machine, self.rounds)?;
        let heads = ["connections", "a second", "CPU us", "p50 us", "p99.9 us", "repeated"];
        write!(f, "{:<26}", "")?;
        heads.iter().try_for_each(|head| write!(f, "{head:>12}"))?;
        for Row { name, connections, figures, repeated } in &self.rows {
            let Run { operations_per_second, server_cpu_us, p50_us, p999_us, .. } = figures.median;
            write!(f, "\n{name:<26}{connections:>12}{operations_per_second:>12.0}")?;
            let cpu_us = server_cpu_us.unwrap_or(f64::NAN);
            write!(f, "{cpu_us:>12.1}{p50_us:>12.0}{p999_us:>12.0}{:>10.2} %", repeated * 100.0)?;
        }
        writeln!(f)
    }
}
