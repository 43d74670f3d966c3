//! Measures a plain client, which sends everything to the client port of one node, beside Valkey and Redis.

pub mod instructions;
mod workloads;

use crate::compare::Effort;
use crate::figures::{Figures, Run, measure, median};
use crate::generator;
use crate::machine::Machine;
use crate::memory::fill;
use crate::target::Target;
use cluster_harness::process::Client;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use std::{fmt, io};
use workloads::Workload;

/// How long a cluster gets writes before it is measured. A small one merges its logs in that time.
const WARM_UP: Duration = Duration::from_secs(15);

#[derive(clap::Args)]
pub struct Options {
    /// Nodes; with more than one, the client uses a node that leads the fewest keys, and each peer has two replicas
    #[arg(long, default_value_t = 1)]
    nodes: usize,
    /// A server to compare with, such as valkey-server; may be repeated
    #[arg(long = "peer", value_name = "PROGRAM", default_value = "redis-server")]
    peers: Vec<PathBuf>,
    /// Only these commands
    #[arg(long, value_delimiter = ',')]
    commands: Vec<String>,
    /// Bytes of every string
    #[arg(long, value_name = "BYTES")]
    value: Option<usize>,
    /// Rounds
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Also write all measurements to FILE
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
    /// Flags for Larder's nodes
    #[arg(last = true)]
    flags: Vec<String>,
}

#[derive(serde::Serialize)]
pub struct Report {
    machine: Machine,
    /// Larder, then the peers.
    versions: Vec<String>,
    rows: Vec<(Workload, Vec<Figures>)>,
}

/// Runs every workload on every server, in turns.
///
/// # Errors
/// If a server cannot be measured.
pub fn compare(options: &Options) -> io::Result<Report> {
    let (workloads, effort) = (Workload::of(&options.commands)?, Effort::FULL.with(options.value, None));
    let (data, is_cluster) = ((effort.keys, effort.value_bytes), options.nodes > 1);
    let flags: Vec<&str> = ["--save", ""].into_iter().chain(options.flags.iter().map(String::as_str)).collect();
    let larder = if is_cluster {
        Target::spawn_cluster_with(options.nodes, effort.keys, &flags)
    } else {
        Target::spawn_larder_with(&flags)
    };
    let mut targets = vec![larder?];
    for peer in &options.peers {
        let target = Target::spawn_peer(peer, if is_cluster { 2 } else { 0 }, None);
        targets.push(target.map_err(|error| io::Error::other(format!("{}: {error}", peer.display())))?);
    }
    targets.iter().try_for_each(|target| fill(target, data.0, data.1).map(drop))?;
    if is_cluster {
        let (begun, set) = (Instant::now(), Workload::of(&["SET".into()])?[1]);
        while begun.elapsed() < WARM_UP {
            generator::run(&set.plan(targets[0].address, data, 100_000))?;
        }
        targets[0].address = least_leading(&targets[0])?;
    }
    let mut runs = vec![vec![Vec::new(); targets.len()]; workloads.len()];
    for round in 0..options.rounds.max(1) {
        eprintln!("round {}", round + 1);
        for (workload, runs) in workloads.iter().zip(&mut runs) {
            for index in (0..targets.len()).map(|turn| (turn + round) % targets.len()) {
                let Target { address, pids, version, .. } = &targets[index];
                let run = measure(&workload.plan(*address, data, 500_000), pids);
                runs[index]
                    .push(run.map_err(|error| io::Error::other(format!("{version}, {}: {error}", workload.name)))?);
            }
        }
    }
    let figures = runs.into_iter().map(|runs| runs.into_iter().map(Figures::of).collect());
    let versions = targets.iter().map(|target| target.version.clone()).collect();
    Ok(Report { machine: Machine::here(), versions, rows: workloads.into_iter().zip(figures).collect() })
}

/// The client port of the node that leads the fewest bytes.
fn least_leading(cluster: &Target) -> io::Result<SocketAddr> {
    let status = Client::connect(cluster.address, Duration::from_secs(30))?.words("LARDER STATUS JSON")?.text();
    let status: serde_json::Value = serde_json::from_str(&status)?;
    let all = |name: &str| status[name].as_array().into_iter().flatten();
    let led = |node: &&serde_json::Value| -> u64 {
        all("partitions").filter(|one| one["leader"] == node["no"]).filter_map(|one| one["bytes"].as_u64()).sum()
    };
    let address = all("nodes").min_by_key(led).and_then(|node| node["client"].as_str());
    crate::target::resolve(address.ok_or_else(|| io::Error::other("the status names no node"))?)
}

/// Larder's figure relative to that of the best peer: for each peer the median ratio of the rounds, and of those the
/// highest.
fn ratio(figures: &[Figures], of: fn(&Run) -> f64) -> f64 {
    let against = |peer: &Figures| median(figures[0].runs.iter().zip(&peer.runs).map(|(a, b)| of(a) / of(b)).collect());
    figures[1..].iter().map(against).fold(0.0, f64::max)
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}\nserver CPU in us per operation, its spread, and ratios to the best peer\n", self.machine)?;
        write!(f, "{:<10}{:>9}", "", "pipeline")?;
        self.versions.iter().try_for_each(|version| write!(f, "{version:>16}"))?;
        writeln!(f, "{:>8}{:>8}", "CPU", "p99.9")?;
        let cpu: fn(&Run) -> f64 = |run| run.server_cpu_us.unwrap_or(f64::NAN);
        for (Workload { name, pipeline, .. }, figures) in &self.rows {
            write!(f, "{name:<10}{pipeline:>9}")?;
            for one in figures {
                write!(f, "{:>10.2} {:>4.0}%", cpu(&one.median), 100.0 * one.cpu_spread.unwrap_or(f64::NAN))?;
            }
            writeln!(f, "{:>6.2} x{:>6.2} x", ratio(figures, cpu), ratio(figures, |run| run.p999_us))?;
        }
        Ok(())
    }
}
