//! The command line for simulated clusters and for long runs of a cluster of real nodes.

#![allow(clippy::print_stdout)]

use clap::{Args, Parser, Subcommand};
use cluster_tests::simulation::{self, Fault, Feature, Focus, Search, planted, simulate};
use cluster_tests::soak;
use larder_base::planted::Bug;
use std::ops::Range;
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

#[derive(Parser)]
#[command(about = "Tests of many nodes")]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run simulated clusters, one per seed, and report invariant violations
    Simulate(Simulate),
    /// Simulate fresh seeds and search for the rare planted bugs, for a given time
    SimulateFor {
        /// Such as 90s, 30m or 2h
        #[arg(value_parser = duration)]
        time: Duration,
        /// The first seed; taken from the clock unless given
        #[arg(long)]
        first_seed: Option<u64>,
        /// Threads; all cores unless given
        #[arg(long)]
        threads: Option<usize>,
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

#[derive(Args)]
struct Simulate {
    /// Seeds, as A..B, or one
    #[arg(long, default_value = "0..1000", value_parser = seeds)]
    seeds: Range<u64>,
    /// Threads; all cores unless given
    #[arg(long)]
    threads: Option<usize>,
    /// Stop after this many failed seeds
    #[arg(long, default_value_t = 1)]
    failures: usize,
    /// Print what happens in the only seed, or in the first that fails
    #[arg(long)]
    trace: bool,
    /// Only these features, and those that are needed; none if no name follows
    #[arg(long, num_args = 0..=1, value_delimiter = ',', value_parser = feature)]
    features: Option<Vec<Feature>>,
    /// Only faults of these kinds, and more of them; none if no name follows
    #[arg(long, num_args = 0..=1, value_delimiter = ',', value_parser = fault)]
    faults: Option<Vec<Fault>>,
    /// This many nodes in five zones, one of which fails and comes back
    #[arg(long, value_name = "NODES", conflicts_with_all = ["features", "faults"], value_parser = clap::value_parser!(u16).range(10..))]
    zones: Option<u16>,
    /// Plant a bug, with the features and faults that provoke it unless others are given; `bugs` lists them
    #[arg(long, value_parser = bug)]
    bug: Option<Bug>,
}

fn seeds(text: &str) -> Result<Range<u64>, String> {
    let number = |text: &str| text.trim().parse::<u64>().map_err(|error| format!("{text}: {error}"));
    match text.split_once("..") {
        Some((from, to)) => Ok(number(from)?..number(to)?),
        None => number(text).map(|seed| seed..seed + 1),
    }
}

fn bug(name: &str) -> Result<Bug, String> {
    Bug::ALL.iter().copied().find(|bug| bug.name() == name).ok_or_else(|| "no such bug: `bugs` lists them".into())
}

fn named<T: Copy>(all: &[T], name_of: fn(T) -> &'static str, name: &str) -> Result<T, String> {
    let names = || all.iter().map(|one| name_of(*one)).collect::<Vec<_>>().join(", ");
    all.iter().copied().find(|one| name_of(*one) == name).ok_or_else(|| format!("one of {}", names()))
}

fn feature(name: &str) -> Result<Feature, String> {
    named(Feature::ALL, Feature::name, name)
}

fn fault(name: &str) -> Result<Fault, String> {
    named(Fault::ALL, Fault::name, name)
}

fn duration(text: &str) -> Result<Duration, String> {
    let read = |(unit, seconds): (char, u64)| Some(u64::from(text.strip_suffix(unit)?.parse::<u32>().ok()?) * seconds);
    let seconds = [('s', 1), ('m', 60), ('h', 3600)].into_iter().find_map(read).filter(|seconds| *seconds > 0);
    seconds.map(Duration::from_secs).ok_or_else(|| "a positive number with the unit s, m or h".into())
}

fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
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
        Command::Simulate(arguments) => arguments.run(),
        Command::SimulateFor { time, first_seed, threads } => {
            let now = || SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() * 1_000_000;
            let (first_seed, threads) = (first_seed.unwrap_or_else(now), threads.unwrap_or_else(cores));
            let is_ok = simulation::soak::run(time, first_seed, threads, |line| println!("{line}"));
            if is_ok { ExitCode::SUCCESS } else { ExitCode::FAILURE }
        }
    }
}

impl Simulate {
    fn focus(&self) -> Focus<'_> {
        if let Some(nodes) = self.zones {
            return Focus::zones(nodes.into());
        }
        let usual = self.bug.and_then(planted::focus).unwrap_or_default();
        Focus {
            features: self.features.as_deref().or(usual.features),
            faults: self.faults.as_deref().or(usual.faults),
            ..usual
        }
    }

    fn run(&self) -> ExitCode {
        let (focus, threads) = (self.focus(), self.threads.unwrap_or_else(cores));
        if let Some(reason) = focus.chosen().obstacle() {
            eprintln!("{:?} cannot go together, because {reason}", focus.chosen());
            return ExitCode::FAILURE;
        }
        if self.trace && self.seeds.end == self.seeds.start + 1 {
            return self.replay(self.seeds.start);
        }
        let search = Search::new(self.seeds.clone(), focus);
        let report = Search { threads, bug: self.bug, failures_max: self.failures, ..search }.run();
        print!("{}", report.counters);
        if focus.features.is_none() || focus.faults.is_none() {
            print!("{}", report.coverage);
        }
        for (seed, violation) in &report.failed {
            println!("seed {seed} ({:?}): {violation}", focus.draw(*seed));
        }
        let (failed, seconds) = (report.failed.len(), report.took.as_secs_f64());
        println!("{} seeds in {seconds:.1} s on {threads} threads: {failed} failed", report.seeds);
        match report.failed.first() {
            Some((seed, _)) if self.trace => self.replay(*seed),
            Some(_) => ExitCode::FAILURE,
            None => ExitCode::SUCCESS,
        }
    }

    fn replay(&self, seed: u64) -> ExitCode {
        let run = simulate(seed, self.focus(), self.bug, true);
        run.trace.iter().for_each(|line| println!("{line}"));
        match &run.violation {
            Some(violation) => println!("seed {seed}: {violation}"),
            None => println!("seed {seed}: all invariants hold"),
        }
        if run.violation.is_some() { ExitCode::FAILURE } else { ExitCode::SUCCESS }
    }
}
