//! The drill's changes of size: a full cache with a job queue grows from three nodes to five, and shrinks again.

use super::servers::TIMEOUT;
use super::shards::{FIRST_NODES, Larder, Resharded, Shards, owners};
use super::{AFTER, KEYS_FACTOR, MIB, NOISE_BYTES, SetOnDrop};
use crate::cpu::cpu_time;
use crate::load::pipelined;
use crate::machine::Machine;
use crate::operate::SAVE;
use crate::operate::clients::{Clients, Nodes, Workload};
use crate::parsers::{positive, seconds};
use crate::target::identify;
use cluster_harness::process::{Client, Value};
use larder_protocol::slot_of;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fmt, io, thread};

const LAST_NODES: usize = 5;
const VALUE_BYTES: usize = 1000;
/// The keys are counted rarely, since that suspends a migration.
const COUNT_PERIOD: Duration = Duration::from_millis(500);

#[derive(Clone, Debug, serde::Serialize, clap::Args)]
pub struct Options {
    /// maxmemory of each node
    #[arg(long, default_value_t = 512, value_parser = positive::<u64>)]
    pub mib: u64,
    /// Requests per second
    #[arg(long, default_value_t = 2500, value_parser = positive::<u32>)]
    pub rate: u32,
    /// Seconds for which the cluster is measured before each change
    #[arg(long, default_value = "8", value_parser = seconds)]
    pub time: Duration,
    /// Without the redis-server and redis-cli in PATH
    #[arg(long)]
    pub alone: bool,
    /// Flags for Larder
    #[arg(last = true)]
    pub flags: Vec<String>,
}

/// What the clients saw in a period, and what that cost the servers.
#[derive(Clone, Debug, serde::Serialize)]
struct Period {
    seconds: f64,
    cpu_seconds: f64,
    errors: u64,
    samples: Vec<String>,
    fewest_keys: u64,
    p99_ms: f64,
    longest_ms: f64,
    jobs_per_second: f64,
}

#[derive(Clone, Debug, serde::Serialize)]
struct Change {
    from: usize,
    to: usize,
    seconds: f64,
    before: Period,
    /// It includes the wait that shows that the change has ended.
    during: Period,
    /// The fewest keys, relative to those that the smaller of the two clusters held when it was full.
    kept_percent: f64,
    migrated_mib: Option<u64>,
    /// The data of the emptiest node afterwards, relative to that of the fullest.
    emptiest_percent: f64,
}

#[derive(Clone, Debug, serde::Serialize)]
pub struct Report {
    machine: Machine,
    options: Options,
    /// The version of each server, and its changes. Larder comes first.
    tables: Vec<(String, Vec<Change>)>,
}

/// # Errors
/// If a server cannot be reached, or a change fails.
pub fn run(options: Options) -> io::Result<Report> {
    let limit = format!("{}mb", options.mib);
    let own = ["--loglevel", "notice", "--save", SAVE, "--maxmemory", &limit];
    let flags: Vec<&str> = own.into_iter().chain(options.flags.iter().map(String::as_str)).collect();
    let mut tables = vec![Resize::new(Box::new(Larder::start(&flags)), &options).run()?];
    if !options.alone {
        tables.push(Resize::new(Box::new(Resharded::start(options.mib)?), &options).run()?);
    }
    Ok(Report { machine: Machine::here(), options, tables })
}

struct Resize<'a> {
    shards: Box<dyn Shards>,
    options: &'a Options,
    noise: Vec<u8>,
}

impl<'a> Resize<'a> {
    fn new(shards: Box<dyn Shards>, options: &'a Options) -> Self {
        let mut noise = vec![0; NOISE_BYTES];
        rand::fill(&mut noise[..]);
        Self { shards, options, noise }
    }

    /// At least as many keys as fit.
    fn capacity(&self, nodes: usize) -> u64 {
        self.options.mib * MIB * nodes as u64 / (FIRST_NODES * VALUE_BYTES) as u64
    }

    fn run(mut self) -> io::Result<(String, Vec<Change>)> {
        let (mut full_keys, mut changes) = (BTreeMap::new(), Vec::new());
        let sizes = Vec::from_iter((FIRST_NODES..LAST_NODES).chain((FIRST_NODES..=LAST_NODES).rev()));
        for &[from, to] in sizes.array_windows() {
            if !full_keys.contains_key(&from) {
                self.fill(from)?;
            }
            let (before, _) = self.measure(|resize| {
                thread::sleep(resize.options.time);
                Ok(Instant::now())
            })?;
            full_keys.entry(from).or_insert(before.fewest_keys);
            let migrated_before = self.shards.migrated_bytes();
            let (during, seconds) = self.measure(|it| if to > from { it.shards.add() } else { it.shards.drain() })?;
            let migrated = self.shards.migrated_bytes().zip(migrated_before);
            if to < from {
                self.shards.stop_drained()?;
            }
            let data = self.shards.data_bytes()?;
            let [emptiest, fullest] = [data.iter().min(), data.iter().max()].map(|it| *it.unwrap_or(&1) as f64);
            let change = Change {
                from,
                to,
                seconds,
                kept_percent: 100.0 * during.fewest_keys as f64 / full_keys[&from.min(to)] as f64,
                migrated_mib: migrated.map(|(after, before)| (after - before) / MIB),
                emptiest_percent: 100.0 * emptiest / fullest,
                before,
                during,
            };
            eprintln!("{change}");
            changes.push(change);
        }
        let first = owners(&self.shards.nodes())?.into_keys().next().ok_or(io::ErrorKind::NotFound)?;
        Ok((identify(first)?.0, changes))
    }

    /// Stores the most popular keys, the least popular of them first.
    fn fill(&self, nodes: usize) -> io::Result<()> {
        for (address, slots) in owners(&self.shards.nodes())? {
            let all = (1..=self.capacity(nodes)).rev().map(|rank| format!("key:{rank}"));
            let keys: Vec<String> = all.filter(|key| slots[usize::from(slot_of(key.as_bytes()))]).collect();
            pipelined(&mut Client::connect(address, TIMEOUT)?, keys.len() as u64, |client, number| {
                let value = &self.noise[rand::random_range(0..NOISE_BYTES - VALUE_BYTES)..][..VALUE_BYTES];
                client.queue(&[b"SET", keys[number as usize].as_bytes(), value]);
            })?;
        }
        thread::sleep(AFTER);
        Ok(())
    }

    fn cpu_seconds(&self) -> io::Result<f64> {
        self.shards.pids().into_iter().map(|pid| Ok(cpu_time(pid)?.as_secs_f64())).sum()
    }

    /// Runs the clients during `work`. Also returns the seconds until the instant that it names.
    fn measure(&mut self, work: impl FnOnce(&mut Self) -> io::Result<Instant>) -> io::Result<(Period, f64)> {
        let workload = Workload::CacheAside { noise: self.noise.clone(), value_bytes: VALUE_BYTES };
        let keys = KEYS_FACTOR * self.capacity(FIRST_NODES);
        let mut clients = Clients::start(self.shards.nodes(), 20, self.options.rate, keys, workload)?;
        let mut worker = Clients::start(self.shards.nodes(), 1, u32::MAX, 1, Workload::Jobs)?;
        let (nodes, is_over) = (self.shards.nodes(), AtomicBool::new(false));
        let (cpu_before, begun) = (self.cpu_seconds()?, Instant::now());
        let (ended, fewest_keys) = thread::scope(|scope| {
            let counter = scope.spawn(|| fewest_keys(&nodes, &is_over));
            let end = SetOnDrop(&is_over);
            let ended = work(self);
            drop(end);
            (ended, counter.join().unwrap_or(0))
        });
        clients.stop();
        worker.stop();
        let (seconds, seen, jobs) = (begun.elapsed().as_secs_f64(), clients.take()?, worker.take()?);
        let period = Period {
            seconds,
            cpu_seconds: self.cpu_seconds()? - cpu_before,
            errors: seen.failed + jobs.failed,
            fewest_keys,
            p99_ms: seen.latency_ns.value_at_quantile(0.99) as f64 / 1e6,
            longest_ms: seen.latency_ns.max() as f64 / 1e6,
            jobs_per_second: (jobs.latency_ns.len() - jobs.failed) as f64 / seconds,
            samples: [seen.samples, jobs.samples].concat(),
        };
        Ok((period, (ended? - begun).as_secs_f64()))
    }
}

fn fewest_keys(nodes: &Nodes, is_over: &AtomicBool) -> u64 {
    let count_at = |address| match Client::connect(address, TIMEOUT).ok()?.words("DBSIZE") {
        Ok(Value::Integer(keys)) => Some(keys.cast_unsigned()),
        _ => None,
    };
    let mut counts = Vec::new();
    while !is_over.load(Ordering::Relaxed) {
        counts.extend(owners(nodes).ok().and_then(|all| all.into_keys().map(count_at).sum::<Option<u64>>()));
        thread::sleep(COUNT_PERIOD);
    }
    counts.into_iter().min().unwrap_or(0)
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { from, to, seconds, before, during, kept_percent, emptiest_percent, .. } = self;
        let Period { errors, p99_ms, longest_ms, .. } = during;
        write!(f, "{from} -> {to}{seconds:>14.0}{errors:>14}{kept_percent:>14.1}")?;
        write!(f, "{:>14.1}{p99_ms:>14.1}{longest_ms:>14.0}", before.p99_ms)?;
        let jobs_percent = 100.0 * during.jobs_per_second / before.jobs_per_second;
        let extra_cpu = during.cpu_seconds - before.cpu_seconds / before.seconds * during.seconds;
        let migrated = self.migrated_mib.map_or("-".to_owned(), |mib| mib.to_string());
        write!(f, "{jobs_percent:>14.0}{extra_cpu:>14.1}{migrated:>14}{emptiest_percent:>14.0}")?;
        before.samples.iter().chain(&during.samples).try_for_each(|error| write!(f, "\n  {error}"))
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Options { mib, rate, .. } = self.options;
        write!(f, "{}\n{mib} MiB a node; {rate} requests a second", self.machine)?;
        for (version, changes) in &self.tables {
            write!(f, "\n\n{version}\nnodes ")?;
            let head =
                "seconds|errors|keys, %|p99 before|p99, ms|longest, ms|jobs, %|extra CPU, s|migrated, MiB|emptiest, %";
            head.split('|').try_for_each(|word| write!(f, "{word:>14}"))?;
            changes.iter().try_for_each(|change| write!(f, "\n{change}"))?;
        }
        Ok(())
    }
}
