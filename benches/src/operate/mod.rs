//! Measures cluster operations under load: a node joins and is drained, all are restarted one by one and at once, and
//! the data of a redis-server is imported.

pub(crate) mod clients;
mod full_restart;
pub(crate) mod growth;

pub use full_restart::{FullRestart, full_restart};

use crate::figures::median;
use crate::machine::Machine;
use crate::parsers::{positive, seconds};
use clients::{ClientStats, Clients, Workload};
use cluster_harness::process::{Client, Cluster, RedisServer, run_larder};
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use std::{fmt, io};

/// Timeout of each step.
const LIMIT: Duration = Duration::from_secs(900);
const STOP_LIMIT: Duration = Duration::from_secs(120);
/// Polling interval for the end of a step. It matches that of operators' tools, since polling costs the nodes time.
const LOOK_PERIOD: Duration = Duration::from_millis(250);
/// The default of the setting `save`, which clusters of tests do without.
pub(crate) const SAVE: &str = "3600 1 300 100 60 10000";
/// Commands that are sent at once while keys are written.
const BATCH: u64 = 1000;

/// The size of the cluster's data and of its load.
#[derive(Clone, Copy, Debug, serde::Serialize, clap::Args)]
pub struct Size {
    /// Keys
    #[arg(long, default_value_t = 1_000_000, value_parser = positive::<u64>)]
    pub keys: u64,
    /// Bytes of every value
    #[arg(long = "value", value_name = "BYTES", default_value_t = 500)]
    pub value_bytes: usize,
    /// Connections, each with one command at a time; a tenth are SET, the others GET
    #[arg(long, default_value_t = 50, value_parser = positive::<u32>)]
    pub clients: u32,
    /// Commands per second over all connections
    #[arg(long, default_value_t = 5000)]
    pub rate: u32,
    /// Seconds of measurement before and after each step; 90 include a checkpoint of each node
    #[arg(long, default_value = "5", value_parser = seconds)]
    pub quiet: Duration,
    /// Only the join and the drain
    #[arg(long = "moves")]
    pub moves_only: bool,
    /// Only the rolling restart
    #[arg(long = "restarts", conflicts_with = "moves_only")]
    pub restarts_only: bool,
    /// Instead, grow from one node to this many and drain back to three, beside a job queue
    #[arg(long = "grow", value_name = "NODES", conflicts_with_all = ["moves_only", "restarts_only"])]
    #[arg(num_args = 0..=1, default_missing_value = "9")]
    pub grow_to: Option<usize>,
}

/// The results of one operation.
#[derive(Clone, Debug, serde::Serialize)]
struct Row {
    what: String,
    seconds: f64,
    /// Memory of the items that had to be copied or loaded.
    mib: f64,
    /// 99th percentiles of latency: before, meanwhile, and afterwards.
    p99_ms: [f64; 3],
    /// The same for each second of these three.
    p99_ms_by_second: [Vec<f64>; 3],
    /// The longest that any client waited, from when its command was due.
    worst_ms: f64,
    commands: u64,
    failed: u64,
    samples: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    balance: Option<growth::Balance>,
}

#[derive(Clone, Debug, serde::Serialize)]
pub struct Report {
    machine: Machine,
    size: Size,
    rows: Vec<Row>,
}

struct Watch<'a> {
    clients: &'a Clients,
    size: Size,
    rows: Vec<Row>,
    /// The measurements after the last step, which are the baseline of the next one.
    after: Option<ClientStats>,
}

impl Watch<'_> {
    /// Runs and measures `work`, which returns the bytes of items that it moved.
    fn row(&mut self, what: &str, work: impl FnOnce() -> io::Result<u64>) -> io::Result<()> {
        eprintln!("{what}");
        let quietly = || {
            self.clients.take()?;
            std::thread::sleep(self.size.quiet);
            self.clients.take()
        };
        let before = self.after.take().map_or_else(quietly, Ok)?;
        self.clients.take()?;
        let begun = Instant::now();
        let bytes = work()?;
        let seconds = begun.elapsed().as_secs_f64();
        let during = self.clients.take()?;
        self.clients.catch_up();
        let after = quietly()?;
        let p99 = |seen: &ClientStats| seen.latency_ns.value_at_quantile(0.99) as f64 / 1e6;
        self.rows.push(Row {
            what: what.into(),
            seconds,
            mib: bytes as f64 / f64::from(1 << 20),
            p99_ms: [&before, &during, &after].map(p99),
            p99_ms_by_second: [&before, &during, &after]
                .map(|seen| seen.p99_ns_by_second.iter().map(|ns| *ns as f64 / 1e6).collect()),
            worst_ms: during.latency_ns.max() as f64 / 1e6,
            commands: during.latency_ns.len(),
            failed: during.failed,
            samples: during.samples,
            balance: None,
        });
        self.after = Some(after);
        Ok(())
    }
}

fn restart_in_turn(watch: &mut Watch<'_>, cluster: &mut Cluster) -> io::Result<()> {
    watch.row("three nodes restart in turn", || {
        let mut bytes = 0;
        for node in 0..3 {
            bytes += items(cluster, node)?;
            cluster[node].stop(STOP_LIMIT);
            cluster[node].start_again();
            until(|| Ok(cluster[node].http("/readyz").is_ok_and(|(code, _)| code == 200)))?;
        }
        Ok(bytes)
    })
}

/// Runs the steps that `size` asks for.
///
/// # Errors
/// If a connection fails or a command is refused.
pub fn operate(size: Size) -> io::Result<Report> {
    size.grow_to.map_or_else(|| operate_three(size), |nodes| growth::grow_and_shrink(size, nodes))
}

/// Drains a node, moves the clients to the nodes before it, and stops it. Returns the bytes of the keys that it has
/// migrated.
fn drain(cluster: &mut Cluster, node: usize, clients: &Clients) -> io::Result<u64> {
    let drained =
        run_larder(&["drain", &cluster[node].address().to_string(), "--node", &cluster[0].address().to_string()])?;
    if !drained.status.success() {
        return Err(io::Error::other(String::from_utf8_lossy(&drained.stderr).into_owned()));
    }
    clients.use_nodes(cluster.addresses()[..node].to_vec());
    let migrated = metric(cluster, node, growth::MIGRATED).unwrap_or(0);
    cluster[node].stop(STOP_LIMIT);
    Ok(migrated)
}

fn operate_three(size: Size) -> io::Result<Report> {
    let mut cluster = Cluster::start(3, &["--loglevel", "warning", "--save", SAVE]);
    let first = cluster.addresses()[0];
    fill(first, "key", size.keys, size.value_bytes)?;
    let clients = Clients::start(
        cluster.addresses(),
        size.clients,
        size.rate,
        size.keys,
        Workload::Stored(vec![b'v'; size.value_bytes]),
    )?;
    let mut watch = Watch { clients: &clients, size, rows: Vec::new(), after: None };
    if size.restarts_only {
        restart_in_turn(&mut watch, &mut cluster)?;
        return Ok(Report { machine: Machine::here(), size, rows: watch.rows });
    }
    let mut fourth = 0;
    watch.row("a fourth node joins", || {
        fourth = cluster.add();
        until(|| Ok(cluster[fourth].http("/readyz").is_ok_and(|(code, _)| code == 200)))?;
        until(|| Ok(status(first)?["moves"].as_array().is_some_and(Vec::is_empty) && items(&cluster, fourth)? > 0))?;
        clients.use_nodes(cluster.addresses());
        items(&cluster, fourth)
    })?;

    watch.row("it is drained and stopped", || {
        let bytes = items(&cluster, fourth)?;
        drain(&mut cluster, fourth, &clients)?;
        Ok(bytes)
    })?;
    if size.moves_only {
        return Ok(Report { machine: Machine::here(), size, rows: watch.rows });
    }
    restart_in_turn(&mut watch, &mut cluster)?;
    if let Ok(redis) = RedisServer::start(false) {
        fill(redis.address(), "imported", size.keys, size.value_bytes)?;
        clients.catch_up();
        let before = items(&cluster, 0)?;
        watch.row("the data of redis-server comes", || {
            let source = format!("redis://{}", redis.address());
            let imported = run_larder(&["import", &source, "--node", &first.to_string()])?;
            if !imported.status.success() {
                return Err(io::Error::other(String::from_utf8_lossy(&imported.stderr).into_owned()));
            }
            Ok(items(&cluster, 0)? - before)
        })?;
    }
    let keys = count(first)?;
    watch.row("all nodes stop and start", || {
        let bytes = (0..3).map(|node| items(&cluster, node)).sum::<io::Result<u64>>()?;
        (0..3).for_each(|node| cluster[node].signal(rustix::process::Signal::TERM));
        for node in 0..3 {
            cluster[node].wait_exit(STOP_LIMIT);
        }
        for node in 0..3 {
            cluster[node].start_again();
        }
        cluster.wait_ready();
        Ok(bytes)
    })?;
    if count(first)? != keys {
        return Err(io::Error::other(format!("of {keys} keys, {} are there after the restart", count(first)?)));
    }
    let rows = watch.rows;
    drop(clients);
    Ok(Report { machine: Machine::here(), size, rows })
}

/// Polls until `is_so` returns true.
fn until(mut is_so: impl FnMut() -> io::Result<bool>) -> io::Result<()> {
    let begun = Instant::now();
    while !is_so()? {
        if begun.elapsed() > LIMIT {
            return Err(io::ErrorKind::TimedOut.into());
        }
        std::thread::sleep(LOOK_PERIOD);
    }
    Ok(())
}

/// Writes the keys.
fn fill(address: SocketAddr, prefix: &str, keys: u64, value_bytes: usize) -> io::Result<()> {
    let (mut client, value) = (Client::connect(address, LIMIT)?, vec![b'v'; value_bytes]);
    for batch in 0..keys.div_ceil(BATCH) {
        let numbers = batch * BATCH..keys.min((batch + 1) * BATCH);
        let count = numbers.clone().count();
        numbers.for_each(|number| client.queue(&[b"SET", format!("{prefix}:{number}").as_bytes(), &value]));
        client.flush()?;
        for _ in 0..count {
            client.read()?;
        }
    }
    Ok(())
}

/// How many keys the cluster has.
fn count(address: SocketAddr) -> io::Result<i64> {
    Ok(Client::connect(address, LIMIT)?.words("DBSIZE")?.integer())
}

fn status(address: SocketAddr) -> io::Result<serde_json::Value> {
    let text = Client::connect(address, LIMIT)?.words("LARDER STATUS JSON")?.text();
    serde_json::from_str(&text).map_err(io::Error::other)
}

/// Memory of the items that a node has.
fn items(cluster: &Cluster, node: usize) -> io::Result<u64> {
    metric(cluster, node, "larder_memory_dataset_bytes")
}

fn metric(cluster: &Cluster, node: usize, name: &str) -> io::Result<u64> {
    let (_, page) = cluster[node].http("/metrics")?;
    let value = page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok());
    value.map(|value| value as u64).ok_or_else(|| io::Error::other(format!("a node has no {name}")))
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Size { keys, value_bytes, clients, rate, .. } = self.size;
        writeln!(f, "{}", self.machine)?;
        writeln!(f, "{keys} keys with {value_bytes} bytes; {clients} clients, {rate} commands a second\n")?;
        write!(f, "{:<32}", "")?;
        let head = ["seconds", "MiB", "p99 before", "meanwhile", "after, ms", "worst, ms", "commands", "failed"];
        head.iter().try_for_each(|word| write!(f, "{word:>12}"))?;
        for row in &self.rows {
            write!(f, "\n{:<32}{:>12.1}{:>12.0}", row.what, row.seconds, row.mib)?;
            row.p99_ms.iter().chain([&row.worst_ms]).try_for_each(|ms| write!(f, "{ms:>12.1}"))?;
            write!(f, "{:>12}{:>12}", row.commands, row.failed)?;
        }
        // One stall of a virtual machine decides the percentile of a whole step, but not this.
        write!(f, "\n\nthe median of each second's p99")?;
        for row in &self.rows {
            write!(f, "\n{:<56}", row.what)?;
            for seconds in &row.p99_ms_by_second {
                match seconds.is_empty() {
                    true => write!(f, "{:>12}", "-")?,
                    false => write!(f, "{:>12.1}", median(seconds.clone()))?,
                }
            }
        }
        growth::write_balances(&self.rows, f)?;
        for row in &self.rows {
            row.samples.iter().try_for_each(|error| write!(f, "\n{}: {error}", row.what))?;
        }
        Ok(())
    }
}
