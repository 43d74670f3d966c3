//! Measures what leases, tags and `larder follow` do for a look-aside cache in front of Postgres.

mod application;
mod invalidation;
mod latency;

use crate::machine::Machine;
use application::{Application, Outcome, Way};
use cluster_harness::process::{Cluster, Follow, Postgres, RedisServer};
use std::error::Error;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

const NODES: usize = 3;
/// The clients that miss one key at once.
const CROWD: usize = 1000;

#[derive(clap::Args)]
pub struct Options {
    /// The server for plain SET and DEL, such as valkey-server
    #[arg(long, default_value = "redis-server")]
    peer: PathBuf,
    /// Rounds of one second. After each, the cache is compared with the database
    #[arg(long, default_value_t = 10)]
    rounds: usize,
    /// Seconds for each situation in which the latency is compared with no cache; 0 leaves that out
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// Keys for the latency of CACHE.INVALIDATE; 0 leaves that out
    #[arg(long, default_value_t = 1_000_000)]
    keys: usize,
}

#[derive(serde::Serialize)]
struct Row {
    name: String,
    outcome: Outcome,
    /// The queries when [`CROWD`] clients miss one key.
    crowd_queries: Option<u64>,
}

#[derive(serde::Serialize)]
pub struct Report {
    machine: Machine,
    rows: Vec<Row>,
    latencies: Vec<latency::Row>,
    keys: usize,
    invalidations: Vec<invalidation::Row>,
}

/// Runs all parts.
///
/// # Errors
/// If a server is not installed, or fails.
pub fn measure(options: &Options) -> Result<Report> {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    let limit = rustix::process::Rlimit { current: limit.maximum, ..limit };
    rustix::process::setrlimit(rustix::process::Resource::Nofile, limit)?;
    let mut rows = Vec::new();
    for (way, has_faults) in
        [(Way::Plain, false), (Way::Leases, false), (Way::Feed, false), (Way::Leases, true), (Way::Feed, true)]
    {
        rows.push(run(options, way, has_faults)?);
    }
    let situations = latency::Situation::ALL.into_iter().filter(|_| options.seconds > 0);
    let latencies =
        situations.map(|it| latency::measure(it, Duration::from_secs(options.seconds))).collect::<Result<_>>()?;
    let mut invalidations = Vec::new();
    for (nodes, place) in
        [(1, "spread"), (NODES, "spread"), (NODES, "together")].into_iter().filter(|_| options.keys > 0)
    {
        invalidations.extend(invalidation::measure(nodes, place, options.keys)?);
    }
    Ok(Report { machine: Machine::here(), rows, latencies, keys: options.keys, invalidations })
}

fn run(options: &Options, way: Way, has_faults: bool) -> Result<Row> {
    let mut postgres = Postgres::start()?;
    postgres.sql(&application::schema());
    let peer = (way == Way::Plain).then(|| RedisServer::start_program(&options.peer, &[])).transpose();
    let peer = peer.map_err(|error| format!("{}: {error}", options.peer.display()))?;
    let mut cluster = peer.is_none().then(|| Cluster::start(NODES, &[]));
    let addresses = peer.iter().map(RedisServer::address).chain(cluster.iter().flat_map(Cluster::addresses));
    let addresses: Vec<String> = addresses.map(|address| address.to_string()).collect();
    // The leader is the node to be killed, and the feed's node.
    let leader = cluster.as_ref().map_or(0, Cluster::foremost_leader);
    let url = postgres.url("postgres");
    let follow = (way == Way::Feed).then(|| Follow::start(&[&url, "--node", &addresses[leader]]));
    follow.iter().for_each(|follow| follow.wait_log("following the publication"));

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let application = Application::new(way, addresses, &url)?;
    let crowd_queries = (way != Way::Feed && !has_faults).then(|| runtime.block_on(application.crowd(CROWD)));
    for round in 0..options.rounds {
        let is_faulty = has_faults && round == options.rounds / 2;
        std::thread::scope(|scope| {
            if let Some(cluster) = cluster.as_mut().filter(|_| is_faulty) {
                scope.spawn(|| {
                    std::thread::sleep(application::ROUND / 4);
                    cluster[leader].kill();
                    std::thread::sleep(application::ROUND / 4);
                    postgres.stop();
                    postgres.start_again();
                });
            }
            runtime.block_on(application.round(round))
        })?;
        if way == Way::Feed {
            postgres.wait_confirmed();
        }
        runtime.block_on(application.count_stale())?;
    }
    let name = match way {
        Way::Plain => format!("SET and DEL, {}", options.peer.file_name().unwrap_or_default().display()),
        Way::Leases => "leases".to_owned(),
        Way::Feed => "leases and feed".to_owned(),
    };
    let name = name + if has_faults { ", with faults" } else { "" };
    Ok(Row { name, outcome: application.outcome(), crowd_queries: crowd_queries.transpose()? })
}

fn milliseconds(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

impl fmt::Display for Report {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(formatter, "{}\n", self.machine)?;
        writeln!(formatter, "| way | reads | writes | queries | stale reads | stalest read, ms | stayed stale |")?;
        writeln!(formatter, "|-|-|-|-|-|-|-|")?;
        for Row { name, outcome, .. } in &self.rows {
            let Outcome { reads, writes, queries, stale_reads, stalest_ms, stayed_stale, compared } = outcome;
            let stale = format!("{stale_reads} | {stalest_ms:.0} | {stayed_stale} of {compared}");
            writeln!(formatter, "| {name} | {reads} | {writes} | {queries} | {stale} |")?;
        }
        writeln!(formatter, "\n| {CROWD} clients miss one key | queries |\n|-|-|")?;
        for (name, queries) in self.rows.iter().filter_map(|row| Some((&row.name, row.crowd_queries?))) {
            writeln!(formatter, "| {name} | {queries} |")?;
        }
        if !self.latencies.is_empty() {
            let title = format!("a query of {:?}, max-lag {:?}", latency::COMPUTE, latency::LAG_MAX);
            writeln!(formatter, "\n| {title} | requests | queries | median ms | p99 | stalest read |\n|-|-|-|-|-|-|")?;
        }
        for latency::Row { situation, requests, queries, median_ms, p99_ms, stalest_ms } in &self.latencies {
            let name = situation.name();
            writeln!(
                formatter,
                "| {name} | {requests} | {queries} | {median_ms:.0} | {p99_ms:.0} | {stalest_ms:.0} |"
            )?;
        }
        if !self.invalidations.is_empty() {
            let columns = "nodes | keys | all keys, median ms | all keys, max | one key, median | one key, p99";
            writeln!(formatter, "\n| CACHE.INVALIDATE among {} keys | {columns} |\n|-|-|-|-|-|-|-|", self.keys)?;
        }
        for invalidation::Row { target, nodes, place, all_ms: [all, max], one_ms: [one, p99] } in &self.invalidations {
            writeln!(formatter, "| {target} | {nodes} | {place} | {all:.2} | {max:.2} | {one:.2} | {p99:.2} |")?;
        }
        Ok(())
    }
}
