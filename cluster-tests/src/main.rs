//! The command line for simulated clusters and for long runs of a cluster of real nodes.

#![allow(clippy::print_stdout)]

use clap::{Parser, Subcommand};
use cluster_tests::simulation::{DISK_FAULTS, FAULTS, Fault, Kind, OUTAGES, RESTART_FAULTS, Run, runner, simulate};
use cluster_tests::soak;
use larder_base::planted::Bug;
use std::ops::Range;
use std::process::ExitCode;

#[derive(Parser)]
#[command(about = "Tests of many nodes")]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run simulated clusters, one per seed, and report invariant violations
    Simulate {
        /// Seeds, as A..B, or one
        #[arg(long, default_value = "0..1000", value_parser = seeds)]
        seeds: Range<u64>,
        /// Threads; all cores unless given
        #[arg(long)]
        threads: Option<usize>,
        /// Stop after this many failed seeds
        #[arg(long, default_value_t = 1)]
        failures: usize,
        /// Print what happens in the first seed of the range, or in the first that fails
        #[arg(long)]
        trace: bool,
        /// Only faults of these kinds, and more of them
        #[arg(long, value_delimiter = ',', value_parser = fault)]
        faults: Vec<Fault>,
        /// Long histories: nodes that are away while others come and go
        #[arg(long, conflicts_with = "faults")]
        long: bool,
        /// Three to seven nodes whose keys stay spread, with clients of distributed transactions
        #[arg(long, conflicts_with = "long")]
        spread: bool,
        /// This many nodes in five zones, one of which fails and comes back
        #[arg(long, value_name = "NODES", conflicts_with_all = ["long", "spread", "faults"], value_parser = clap::value_parser!(u16).range(10..))]
        zones: Option<u16>,
        /// Plant a bug; `bugs` lists them
        #[arg(long, value_parser = bug)]
        bug: Option<Bug>,
    },
    /// Load a real cluster through kills, restarts and drains, and check for leaks and lost writes
    Soak {
        /// Minimum number of acknowledged operations
        #[arg(long, default_value_t = 1_000_000)]
        operations: u64,
    },
    /// List the bugs that can be planted
    Bugs,
}

fn seeds(text: &str) -> Result<Range<u64>, String> {
    let number = |text: &str| text.trim().parse::<u64>().map_err(|error| format!("{text}: {error}"));
    match text.split_once("..") {
        Some((from, to)) => Ok(number(from)?..number(to)?),
        None => number(text).map(|seed| seed..seed + 1),
    }
}

fn bug(name: &str) -> Result<Bug, String> {
    Bug::ALL.iter().copied().find(|bug| bug.name() == name).ok_or_else(|| "no such fault: `bugs` lists them".into())
}

fn fault(name: &str) -> Result<Fault, String> {
    let all = [
        &FAULTS[..],
        &DISK_FAULTS,
        &RESTART_FAULTS,
        &OUTAGES,
        &[Fault::Merge, Fault::FullMemory, Fault::Migrations, Fault::OneReplica, Fault::Leases],
    ]
    .concat();
    let names = || all.iter().map(|fault| fault.name()).collect::<Vec<_>>().join(", ");
    all.iter().copied().find(|fault| fault.name() == name).ok_or_else(|| format!("one of {}", names()))
}

fn main() -> ExitCode {
    if let Ok(level) = std::env::var("LARDER_LOG") {
        larder_telemetry::init_logs(false, &level);
    }
    match Arguments::parse().command {
        Command::Bugs => {
            Bug::ALL.iter().for_each(|bug| println!("{}", bug.name()));
            ExitCode::SUCCESS
        }
        Command::Soak { operations } => {
            let findings = soak::run(operations, |round| println!("{round}"));
            if let Some((first, last)) = findings.ends() {
                println!("warm, the first third:  {first}\nwarm, the last third:   {last}");
            }
            match findings.check() {
                Ok(()) => ExitCode::SUCCESS,
                Err(reason) => {
                    println!("{reason}");
                    ExitCode::FAILURE
                }
            }
        }
        Command::Simulate { seeds, threads, failures, trace, faults, long, spread, zones, bug } => {
            let kind = match zones {
                Some(nodes) => Kind::Zones(nodes.into()),
                None if long => Kind::Long,
                None if spread => Kind::Spread(&faults),
                _ => Kind::Short(&faults),
            };
            let threads = threads.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from));
            if trace && seeds.end == seeds.start + 1 {
                return replay(seeds.start, kind, bug);
            }
            let report = runner::run(seeds, kind, threads, bug, failures);
            print!("{}", report.counters);
            println!(
                "{} seeds in {:.1} s on {threads} threads: {:.1} a second",
                report.seeds,
                report.took.as_secs_f64(),
                report.seeds_per_second()
            );
            for (seed, run) in &report.failed {
                say(*seed, run);
            }
            match report.failed.first() {
                Some((seed, _)) if trace => replay(*seed, kind, bug),
                Some(_) => ExitCode::FAILURE,
                None => ExitCode::SUCCESS,
            }
        }
    }
}

fn replay(seed: u64, kind: Kind<'_>, bug: Option<Bug>) -> ExitCode {
    runner::plant(bug);
    let run = simulate(seed, kind, true);
    run.trace.iter().for_each(|line| println!("{line}"));
    say(seed, &run);
    if run.violation.is_some() { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

fn say(seed: u64, run: &Run) {
    match &run.violation {
        Some(violation) => println!("seed {seed}: {violation}"),
        None => println!("seed {seed}: all invariants hold"),
    }
}
