//! Measures commands on Larder beside Valkey and Redis. The servers take turns, so that a machine that slows down slows
//! all of them. By default the client is a plain one, which sends everything to the client port of one node.

mod contention;
pub mod instructions;
mod keys;
mod report;
mod setup;
mod threads;
mod usage;
mod workloads;

use crate::figures::{in_turns, measure_on, measure_with};
use crate::generator::run_at_rate;
use crate::load::raise_descriptors;
use crate::machine::Machine;
use crate::parsers::positive;
use crate::stream;
use contention::Contention;
use report::{Report, Row, Table};
use setup::{Route, Setup};
use std::io;
use std::path::PathBuf;
use std::time::Duration;
use workloads::{Size, Suite, Workload};

#[derive(clap::Args)]
pub struct Options {
    /// The workloads
    #[arg(long, value_enum, default_value = "common")]
    #[arg(default_value_ifs = ["leaders", "aware", "forwarded"].map(|route| ("route", route, "strings")))]
    suite: Suite,
    /// Only the workloads whose names begin with these words
    #[arg(long, value_delimiter = ',')]
    commands: Vec<String>,
    /// Only these pipeline depths
    #[arg(long, value_delimiter = ',')]
    pipeline: Vec<usize>,
    /// Connections; a row for each number
    #[arg(long, value_delimiter = ',', default_value = "50", value_parser = positive::<usize>)]
    connections: Vec<usize>,
    /// So many connections at each node, so that the load grows with the nodes; a peer gets as many in all
    #[arg(long, requires = "nodes")]
    per_node: bool,
    /// Commands per second, instead of as many as possible; only the workloads without a pipeline
    #[arg(long, value_parser = positive::<u64>, conflicts_with_all = ["pipeline", "route", "per_node", "cores"])]
    rate: Option<u64>,
    /// Bytes of every string
    #[arg(long, value_name = "BYTES", default_value_t = 64)]
    value: usize,
    /// Keys, by default as many as the suite uses, up to 1 GiB of values; a table for each number
    #[arg(long, value_delimiter = ',', value_parser = positive::<u32>)]
    keys: Vec<u32>,
    /// Nodes; a table for each number. With more than one, a peer has three copies of each key
    #[arg(long, value_delimiter = ',', default_value = "1", value_parser = positive::<usize>)]
    nodes: Vec<usize>,
    /// Partitions; a table for each number
    #[arg(long, value_delimiter = ',')]
    partitions: Vec<usize>,
    /// Cores of a node, each with a load generator; a table for each number, with the lock contention
    #[arg(long, value_delimiter = ',', value_parser = positive::<usize>)]
    cores: Vec<usize>,
    /// Where the client sends its commands
    #[arg(long, visible_alias = "client", value_enum, default_value = "plain")]
    route: Route,
    /// One-way latency between nodes in milliseconds; needs root
    #[arg(long, value_name = "MS", requires = "nodes", conflicts_with = "cores")]
    delay: Option<u64>,
    /// Over TLS
    #[arg(long, conflicts_with_all = ["nodes", "route"])]
    tls: bool,
    /// With a write-ahead log (appendonly) that is synced every second
    #[arg(long, conflicts_with = "nodes")]
    log: bool,
    /// A memory limit such as 1gb, with allkeys-lru, for each node and each peer
    #[arg(long, value_name = "SIZE", conflicts_with = "larder")]
    maxmemory: Option<String>,
    /// Another build of Larder to compare with, which is started in the same way
    #[arg(long, value_name = "PROGRAM", conflicts_with_all = ["larder", "delay"])]
    baseline: Option<PathBuf>,
    /// A running node or cluster instead of a new one; it is filled and overwritten
    #[arg(long, value_name = "ADDR", conflicts_with_all = ["nodes", "partitions", "cores", "tls", "log", "flags"])]
    larder: Option<String>,
    /// A server to compare with, such as valkey-server or memcached, or a running one, which is overwritten; may be
    /// repeated
    #[arg(long = "peer", value_name = "PROGRAM|IP:PORT", default_value = "redis-server")]
    peers: Vec<String>,
    /// Without peers
    #[arg(long, conflicts_with = "peers")]
    alone: bool,
    /// Rounds
    #[arg(long, default_value_t = 5, value_parser = positive::<usize>)]
    rounds: usize,
    /// The length of a run, in pipelined GETs; 500,000 for the common commands, else a million
    #[arg(long)]
    operations: Option<u64>,
    /// Also print the throughput and latency of each server
    #[arg(long)]
    details: bool,
    /// Also print each thread's share of a node's CPU time
    #[arg(long)]
    thread_shares: bool,
    /// Also draw CPU and latency into FILE, an SVG
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
    /// Flags for Larder's nodes
    #[arg(last = true)]
    flags: Vec<String>,
}

/// Runs every workload on every server, in each setup.
///
/// # Errors
/// If a server cannot be measured.
pub fn compare(options: &Options) -> io::Result<Report> {
    let mut workloads = options.suite.workloads(&options.commands)?;
    workloads.retain(|workload| options.pipeline.is_empty() || options.pipeline.contains(&workload.pipeline));
    workloads.retain(|workload| options.rate.is_none() || workload.pipeline == 1);
    if workloads.is_empty() {
        return Err(io::Error::other("no workload has this pipeline depth"));
    }
    if options.route != Route::Plain && !matches!(options.suite, Suite::Strings | Suite::Scaling) {
        return Err(io::Error::other("--route needs the suite strings or scaling"));
    }
    if options.rate.is_some() && !matches!(options.suite, Suite::Strings | Suite::Scaling) {
        return Err(io::Error::other("--rate needs the suite strings or scaling"));
    }
    if options.route == Route::Forwarded && (options.baseline.is_some() || options.per_node) {
        return Err(io::Error::other("--route forwarded takes neither --baseline nor --per-node"));
    }
    let is_simple = options.nodes == [1] && options.route == Route::Plain && !options.tls && !options.log;
    if options.peers.iter().any(|peer| peer.ends_with("memcached"))
        && !(is_simple && workloads.iter().all(|workload| workload.suits_memcached()))
    {
        return Err(io::Error::other(
            "memcached is a peer only of one plain node, for the suite strings or its rows in scaling",
        ));
    }
    if options.route != Route::Plain {
        workloads = workloads.into_iter().map(Workload::in_one_slot).collect();
    }
    let generators = options.cores.iter().max().unwrap_or(&1);
    let setups = Setup::all(options);
    let connections = setups.iter().flat_map(|setup| setup.connections(options)).max().unwrap_or(0);
    raise_descriptors(generators * connections)?;
    let tables = setups.into_iter().map(|setup| measure(options, setup, &workloads));
    let report = Report {
        machine: Machine::here(),
        tables: tables.collect::<io::Result<_>>()?,
        stream: options.delay.map(Duration::from_millis).map(stream::megabytes_a_second).transpose()?,
        has_details: options.details || options.rate.is_some(),
    };
    options.plot.iter().try_for_each(|path| report.draw(path))?;
    Ok(report)
}

fn measure(options: &Options, setup: Setup, workloads: &[Workload]) -> io::Result<Table> {
    eprintln!("{setup}");
    let targets = setup.start(options)?;
    let idle = usage::idle_cores(&targets)?;
    let gets = options.operations.unwrap_or(if options.suite == Suite::Common { 500_000 } else { 1_000_000 });
    // Keys are new only once.
    let rounds = if options.suite == Suite::Growth { 1 } else { options.rounds };
    let threads = setup.cores.unwrap_or(1);
    let rows_of = |workload: &Workload| {
        let workload = *workload;
        setup.connections(options).map(move |connections| Row::new(workload, connections))
    };
    let mut rows: Vec<Row> = workloads.iter().flat_map(rows_of).collect();
    let figures = in_turns(rounds, rows.len(), &targets, |row, target| {
        let Row { workload, connections, contention, threads: nodes, .. } = &mut rows[row];
        let number = targets.iter().position(|other| std::ptr::eq(other, target)).unwrap_or(0);
        let observed = if options.thread_shares && number == 0 { &target.pids[..] } else { &[] };
        let size = Size { keys: setup.keys, value_bytes: setup.value_bytes, connections: *connections, gets };
        let run = workload.run(target, size, |plan| {
            let before = setup.cores.filter(|_| number == 0).map(|_| target.counters()).transpose()?;
            let run = usage::less_idle(&target.pids, idle[number], plan.operations * threads as u64, || {
                threads::observe(observed, nodes, || match options.rate {
                    Some(rate) => measure_with(plan.operations, &[], || run_at_rate(plan, rate)),
                    None => measure_on(threads, plan, &[]),
                })
            })?;
            if let Some(before) = before.filter(|before| !before.is_empty()) {
                *contention = Some(Contention::of(&before, &target.counters()?, plan.operations * threads as u64));
            }
            Ok(run)
        });
        run.map_err(|error| io::Error::other(format!("{}: {error}", workload.name)))
    })?;
    rows.iter_mut().zip(figures).for_each(|(row, figures)| row.figures = figures);
    let versions = targets.iter().map(|target| target.version.clone()).collect();
    Ok(Table { setup, versions, has_baseline: options.baseline.is_some(), idle_cores: idle, rows })
}
