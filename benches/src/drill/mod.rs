//! The drill: a full cache with a job queue goes through each kind of trouble at one server, under a cache-aside load.

mod cgroup;
pub mod resize;
mod servers;
mod shards;
mod troubles;

use crate::cpu::resident_bytes;
use crate::load::pipelined;
use crate::machine::Machine;
use crate::operate::SAVE;
use crate::operate::clients::{Clients, JOB_BYTES, QUEUE, Workload};
use crate::parsers::{positive, seconds};
use crate::target::identify;
use cgroup::MemoryGroup;
use clap::ValueEnum;
use cluster_harness::process::{Client, Cluster, Network, NodeSite, Value};
use servers::{Replicated, Servers, TIMEOUT};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{fmt, io, thread};
pub use troubles::Trouble;

const MIB: u64 = 1 << 20;
const VALUE_BYTES: usize = 4000;
/// Values are cut from so many random bytes.
const NOISE_BYTES: usize = 4 << 20;
/// Clients ask for this many times the keys that fit.
const KEYS_FACTOR: u64 = 8;
const SAMPLE_PERIOD: Duration = Duration::from_millis(50);
/// How long the measurement goes on before the servers are asked whether they have recovered.
const AFTER: Duration = Duration::from_secs(3);

#[derive(Clone, Debug, serde::Serialize, clap::Args)]
pub struct Options {
    /// Nodes of Larder
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(3..))]
    pub nodes: u64,
    /// maxmemory of each server
    #[arg(long, default_value_t = 512, value_parser = positive::<u64>)]
    pub mib: u64,
    /// Percentage of that which the job queue takes
    #[arg(long, default_value_t = 25, value_parser = clap::value_parser!(u64).range(1..=50))]
    pub queue: u64,
    /// Values that compress to about half their size
    #[arg(long)]
    pub compressible: bool,
    /// Requests per second
    #[arg(long, default_value_t = 2500, value_parser = positive::<u32>)]
    pub rate: u32,
    /// Seconds of a pause or a downtime; the other kinds that strain the memory last eight times as long
    #[arg(long, default_value = "4", value_parser = seconds)]
    pub time: Duration,
    /// Only these kinds of trouble
    #[arg(long, value_enum, value_delimiter = ',')]
    pub trouble: Vec<Trouble>,
    /// Without the redis-server in PATH
    #[arg(long)]
    pub alone: bool,
    /// Flags for Larder
    #[arg(last = true)]
    pub flags: Vec<String>,
}

/// What happened from the start of a trouble until all servers had recovered.
#[derive(Clone, Debug, serde::Serialize)]
pub struct Line {
    trouble: Trouble,
    seconds: f64,
    errors: u64,
    samples: Vec<String>,
    /// The fewest keys, relative to those of the quiet cache.
    kept_percent: f64,
    /// By how much the queue is shorter than the acknowledged pushes and pops make it.
    lost_jobs: i64,
    hit_percent: f64,
    p99_ms: f64,
    /// The median of the p99 of the [`Trouble::settled_seconds`].
    settled_p99_ms: Option<f64>,
    longest_ms: f64,
    peak_mib: u64,
}

#[derive(Clone, Debug, serde::Serialize)]
struct Table {
    version: String,
    keys: u64,
    /// Whether each server ran in a control group of the recommended size.
    is_confined: bool,
    lines: Vec<Line>,
}

#[derive(Clone, Debug, serde::Serialize)]
pub struct Report {
    machine: Machine,
    options: Options,
    /// Larder's comes first.
    tables: Vec<Table>,
}

impl Report {
    /// The kinds of trouble in which Larder has broken its guarantees for a full cache.
    pub fn broken(&self) -> Vec<Trouble> {
        let kept_percent_min = if self.options.mib < 128 { 75.0 } else { 85.0 };
        let is_broken = |line: &&Line| {
            line.samples.iter().any(|error| !error.starts_with("UNCERTAIN"))
                || line.kept_percent < kept_percent_min
                || line.lost_jobs > line.errors.cast_signed()
                || line.peak_mib > self.options.mib * 115 / 100 + 64
        };
        self.tables.iter().take(1).flat_map(|table| &table.lines).filter(is_broken).map(|line| line.trouble).collect()
    }
}

/// # Errors
/// If a server cannot be reached, for example because the kernel has killed it.
pub fn run(options: Options) -> io::Result<Report> {
    let limit = format!("{}mb", options.mib);
    let own = ["--loglevel", "notice", "--save", SAVE, "--maxmemory", &limit, "--maxmemory-protect", QUEUE];
    let flags: Vec<&str> = own.into_iter().chain(options.flags.iter().map(String::as_str)).collect();
    let network = Network::new(options.nodes as usize);
    let network = network.as_ref().inspect_err(|why| eprintln!("no server can be cut off: {why:?}")).ok();
    let sites = network.map_or_else(|| vec![NodeSite::default(); options.nodes as usize], Network::places);
    let mut tables = vec![Drill::new(Box::new(Cluster::start_at(sites.clone(), &flags)), network, &options).run()?];
    if !options.alone {
        tables.push(Drill::new(Box::new(Replicated::start(sites, &limit)?), network, &options).run()?);
    }
    Ok(Report { machine: Machine::here(), options, tables })
}

struct Drill<'a> {
    servers: Box<dyn Servers>,
    /// They are dropped after the servers.
    groups: Vec<Option<MemoryGroup>>,
    network: Option<&'a Network>,
    options: &'a Options,
    noise: Vec<u8>,
    /// At least as many keys as fit.
    capacity: u64,
}

impl<'a> Drill<'a> {
    fn new(servers: Box<dyn Servers>, network: Option<&'a Network>, options: &'a Options) -> Self {
        let mut noise = vec![0; NOISE_BYTES];
        rand::fill(&mut noise[..]);
        let mut bytes = options.mib * MIB * (100 * servers.all().len() as u64 / 3 - options.queue) / 100;
        if options.compressible {
            noise.chunks_mut(128).for_each(|chunk| chunk[64..].fill(b' '));
            bytes *= 2;
        }
        Self { servers, groups: Vec::new(), network, options, noise, capacity: bytes / VALUE_BYTES as u64 }
    }

    fn connect(&self, number: usize) -> io::Result<Client> {
        Client::connect(self.servers.all()[number].0, TIMEOUT)
    }

    fn confine(&mut self, number: usize) -> u32 {
        let pid = self.servers.all()[number].1;
        self.groups.push(MemoryGroup::confine(pid, (self.options.mib * 5 / 4 + 128) * MIB));
        pid
    }

    fn run(mut self) -> io::Result<Table> {
        (0..self.servers.all().len()).for_each(|number| _ = self.confine(number));
        self.servers.wait_recovered();
        let (keys, mut lines) = (self.fill()?, Vec::new());
        let mut chosen = self.options.trouble.clone();
        if chosen.is_empty() {
            chosen.extend(Trouble::value_variants().iter().filter(|it| !it.needs_network() || self.network.is_some()));
        }
        if matches!(self.connect(0)?.words("FT._LIST")?, Value::Error(_)) {
            chosen.retain(|trouble| *trouble != Trouble::HeavySearch);
        }
        for trouble in chosen {
            let line = self.measure(trouble, keys)?;
            eprintln!("{line}");
            lines.push(line);
        }
        let (version, is_confined) = (identify(self.servers.all()[0].0)?.0, self.groups.iter().all(Option::is_some));
        Ok(Table { version, keys, is_confined, lines })
    }

    /// Stores the jobs and the most popular keys. Returns how many keys fit.
    fn fill(&mut self) -> io::Result<u64> {
        let mut client = self.connect(self.servers.leader()?)?;
        let value = |bytes| &self.noise[rand::random_range(0..NOISE_BYTES - bytes)..][..bytes];
        let jobs = self.options.mib * MIB * self.options.queue / 100 / JOB_BYTES as u64;
        // In turns, so that the queue is never the least recently used key.
        pipelined(&mut client, jobs + self.capacity, |client, number| {
            let keys_before = |number: u64| number * self.capacity / (jobs + self.capacity);
            match keys_before(number) == keys_before(number + 1) {
                true => client.queue(&[b"RPUSH", QUEUE.as_bytes(), value(JOB_BYTES)]),
                false => {
                    let key = format!("key:{}", self.capacity - keys_before(number));
                    client.queue(&[b"SET", key.as_bytes(), value(VALUE_BYTES)]);
                }
            }
        })?;
        thread::sleep(AFTER);
        self.servers.wait_recovered();
        Ok(client.words("DBSIZE")?.integer().cast_unsigned())
    }

    fn measure(&mut self, trouble: Trouble, keys: u64) -> io::Result<Line> {
        let is_follower = !trouble.strikes_leader();
        let troubled = (self.servers.leader()? + usize::from(is_follower)) % self.servers.all().len();
        let (directory, jobs_before) = (self.servers.directory(troubled), self.queue_length()?);
        let workload = Workload::CacheAside { noise: self.noise.clone(), value_bytes: VALUE_BYTES };
        let mut clients = Clients::start(directory()?, 20, self.options.rate, KEYS_FACTOR * self.capacity, workload)?;
        let (is_over, begun, (started, new_pids)) = (AtomicBool::new(false), Instant::now(), mpsc::channel());
        self.servers.all().into_iter().for_each(|(_, pid)| _ = started.send(pid));
        let (struck, least_keys, peak) = thread::scope(|scope| {
            let least_keys = scope.spawn(|| follow_directory(directory, &clients, &is_over));
            let peak = scope.spawn(|| peak_resident_bytes(new_pids, &is_over));
            let end = SetOnDrop(&is_over);
            let struck = self.strike(trouble, troubled, &started);
            thread::sleep(AFTER);
            self.servers.wait_recovered();
            drop(end);
            (struck, least_keys.join().unwrap_or(0), peak.join().unwrap_or(u64::MAX))
        });
        struck?;
        clients.stop();
        let seen = clients.take()?;
        let settled = trouble.settled_seconds().and_then(|seconds| seen.p99_ns_by_second.get(seconds));
        let mut settled_ns = settled.unwrap_or_default().to_vec();
        settled_ns.sort_unstable();
        Ok(Line {
            settled_p99_ms: settled_ns.get(settled_ns.len() / 2).map(|ns| *ns as f64 / 1e6),
            trouble,
            seconds: begun.elapsed().as_secs_f64(),
            errors: seen.failed,
            kept_percent: 100.0 * least_keys.min(keys) as f64 / keys as f64,
            lost_jobs: (jobs_before + seen.jobs_added - self.queue_length()?).max(0),
            hit_percent: 100.0 * seen.hits as f64 / (seen.hits + seen.misses).max(1) as f64,
            p99_ms: seen.latency_ns.value_at_quantile(0.99) as f64 / 1e6,
            longest_ms: seen.latency_ns.max() as f64 / 1e6,
            peak_mib: peak / MIB,
            samples: seen.samples,
        })
    }

    fn queue_length(&self) -> io::Result<i64> {
        Ok(self.connect(self.servers.leader()?)?.words(&format!("LLEN {QUEUE}"))?.integer())
    }
}

/// Ends the samplers, also after a panic.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Keeps the clients at the servers of the directory, and returns the fewest keys that were counted there.
fn follow_directory(
    directory: impl Fn() -> io::Result<Vec<SocketAddr>>,
    clients: &Clients,
    is_over: &AtomicBool,
) -> u64 {
    let mut counts = Vec::new();
    while !is_over.load(Ordering::Relaxed) {
        thread::sleep(SAMPLE_PERIOD);
        let Ok(servers) = directory() else { continue };
        clients.use_nodes(servers.clone());
        if let Ok(Value::Integer(keys)) =
            Client::connect(servers[0], 4 * SAMPLE_PERIOD).and_then(|mut it| it.words("DBSIZE"))
        {
            counts.push(keys.cast_unsigned());
        }
    }
    counts.into_iter().min().unwrap_or(0)
}

fn peak_resident_bytes(started: mpsc::Receiver<u32>, is_over: &AtomicBool) -> u64 {
    let (mut pids, mut peak) = (Vec::new(), 0);
    while !is_over.load(Ordering::Relaxed) {
        pids.extend(started.try_iter());
        peak = pids.iter().filter_map(|pid| resident_bytes(*pid).ok()).fold(peak, u64::max);
        thread::sleep(SAMPLE_PERIOD);
    }
    peak
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seconds, errors, kept_percent, lost_jobs, hit_percent, p99_ms, longest_ms, peak_mib, .. } = self;
        let name = self.trouble.to_possible_value().unwrap_or_default();
        write!(f, "{:<18}{seconds:>12.0}{errors:>12}{kept_percent:>12.1}{lost_jobs:>12}", name.get_name())?;
        let settled = self.settled_p99_ms.map_or("-".to_owned(), |ms| format!("{ms:.1}"));
        write!(f, "{hit_percent:>12.1}{p99_ms:>12.1}{settled:>12}{longest_ms:>12.0}{peak_mib:>12}")?;
        self.samples.iter().try_for_each(|error| write!(f, "\n  {error}"))
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Options { mib, queue, rate, .. } = self.options;
        write!(f, "{}\n{mib} MiB a server, {queue} % of it jobs; {rate} requests a second", self.machine)?;
        for Table { version, keys, is_confined, lines } in &self.tables {
            let groups = if *is_confined { "in" } else { "without" };
            write!(f, "\n\n{version}, {keys} keys, {groups} memory cgroups\n{:<18}", "trouble")?;
            let head = "seconds|errors|keys, %|lost jobs|hits, %|p99, ms|settled, ms|longest, ms|RSS, MiB";
            head.split('|').try_for_each(|word| write!(f, "{word:>12}"))?;
            lines.iter().try_for_each(|line| write!(f, "\n{line}"))?;
        }
        Ok(())
    }
}
