//! A cluster under callgrind, which counts all threads of all nodes.
//!
//! Timers cost instructions by the second, so the idle rate is subtracted from the count of a load. Callgrind stalls a
//! node while it translates code or writes a profile, which can cause elections. So each load is rehearsed, profiles
//! are written after counting, and a count is valid only if the leaders stayed the same.

use super::callgrind;
use crate::generator::{self, Mix, Plan, Requests, key_name};
use crate::leaders::{replica_ranges, settled};
use crate::memory::fill;
use crate::target::Target;
use cluster_harness::process::{SlotRange, slot_ranges};
use larder_protocol::slot_of;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{fs, io, thread};
use tempfile::TempDir;

const VALUE_BYTES: usize = 64;
/// How long the idle rate is measured.
const IDLE: Duration = Duration::from_secs(5);
/// How long counting goes on after a load, for the work that nodes defer.
const TAIL: Duration = Duration::from_millis(500);
/// Two measurements of the idle rate agree if they differ by at most this share.
const IDLE_TOLERANCE: f64 = 0.1;
const PING_PERIOD: Duration = Duration::from_secs(1);
const IDLE_PERIODS_MAX: usize = 10;
const ATTEMPTS: usize = 4;
/// After any log entry, leaders scan their keys for statistics. That takes a share of the time, not of the commands,
/// and the idle rate does not include it.
const WITHOUT_KEY_SCAN: &str = "--toggle-collect=*Keyspace>::survey";

/// The keys of a load, by what the node that receives it is to their partitions.
#[derive(Clone, Copy)]
pub enum Keys {
    All,
    /// It is the leader.
    Led,
    /// It has no replica.
    Absent,
}

/// Commands for the client port of the first node.
#[derive(Clone, Copy)]
pub struct Load {
    pub mix: Mix,
    pub keys: Keys,
    pub connections: usize,
    pub pipeline: usize,
    pub operations: u64,
    /// Between waves of pipelines. Without waves, heartbeats would wait behind the connections until elections begin.
    pub pause: Duration,
}

/// What a load caused.
pub struct Count {
    /// Of all nodes, less their idle rate.
    pub instructions: f64,
    /// Log entries, each counted once.
    pub entries: f64,
}

/// The instructions of one node in a period.
struct Period {
    instructions: f64,
    seconds: f64,
}

impl Period {
    fn rate(&self) -> f64 {
        self.instructions / self.seconds
    }
}

fn total_rate(nodes: &[Period]) -> f64 {
    nodes.iter().map(Period::rate).sum()
}

pub struct CountedCluster {
    target: Target,
    keys: u32,
    /// Where callgrind writes profiles.
    dumps: TempDir,
    /// Where they are kept.
    profiles: PathBuf,
}

impl CountedCluster {
    /// Starts and fills a cluster in sharded mode, whose nodes have one thread each and `flags`.
    pub fn start(nodes: usize, keys: u32, flags: &[&str], profiles: &Path) -> io::Result<Self> {
        let dumps = tempfile::tempdir_in(profiles)?;
        let valgrind = ["--instr-atstart=no", "--fair-sched=yes", WITHOUT_KEY_SCAN, "--collect-atstart=yes"];
        let sites = (1..=nodes).map(|node| callgrind::site(&dumps.path().join(format!("node-{node}")), &valgrind));
        // Round trips are long under callgrind, and followers should get their read leases nevertheless.
        let leases = ["--read-lease-max-latency", "50"];
        let flags = [&["--threads", "1", "--keys", "spread", "--split-after", "0"][..], &leases, flags].concat();
        let target = Target::spawn_cluster_at(sites.collect(), &flags)?;
        fill(&target, keys, VALUE_BYTES)?;
        let cluster = Self { target, keys, dumps, profiles: profiles.into() };
        cluster.on_each_node(|pid| callgrind::command(pid, "instrumentation on"))?;
        Ok(cluster)
    }

    /// Instructions per second of all nodes without load. The profiles are named after `row`.
    pub fn idle_rate(&self, row: &str) -> io::Result<f64> {
        settled(self.target.address)?;
        let rate = total_rate(&self.idle(false)?);
        self.keep_profiles(row).map(|()| rate)
    }

    /// Runs `load`. The profiles are named after `row`, and include the idle work.
    pub fn count(&self, row: &str, load: Load) -> io::Result<Count> {
        let run = |plan: &Plan| generator::run_in_waves(plan, load.pause);
        settled(self.target.address)?;
        run(&self.plan(Load { operations: load.operations / 20, ..load }, &replica_ranges(self.target.address)?)?)?;
        self.applied()?;
        for _ in 0..ATTEMPTS {
            let (idle, applied, leaders) = (self.idle(true)?, self.applied()?, self.leaders()?);
            let ranges = replica_ranges(self.target.address)?;
            let plan = self.plan(load, &ranges)?;
            let busy = self.during(true, || run(&plan).map(|()| thread::sleep(TAIL)))?;
            if self.leaders()? != leaders {
                eprintln!("{row}: a leader changed, so the count is discarded");
                continue;
            }
            let entries = (self.applied()? - applied) / ranges[0].ports.len() as f64;
            let total: f64 = busy.iter().map(|node| node.instructions).sum();
            let idle: f64 = busy.iter().zip(&idle).map(|(busy, idle)| idle.rate() * busy.seconds).sum();
            let seconds = busy[0].seconds;
            eprintln!("{row}: {total:.0} instructions in {seconds:.1} s, {idle:.0} of them idle; {entries:.0} entries");
            return self.keep_profiles(row).map(|()| Count { instructions: total - idle, entries });
        }
        Err(io::Error::other(format!(
            "{row}: a leader changed in each of {ATTEMPTS} attempts; the machine is too busy"
        )))
    }

    fn leaders(&self) -> io::Result<Vec<SlotRange>> {
        slot_ranges(&mut self.target.nodes()[0].connect()?)
    }

    fn plan(&self, load: Load, ranges: &[SlotRange]) -> io::Result<Plan> {
        let port = self.target.nodes()[0].ports().cluster;
        let is_wanted = |range: &&SlotRange| match load.keys {
            Keys::All => true,
            Keys::Led => range.ports.first() == Some(&port),
            Keys::Absent => !range.ports.contains(&port),
        };
        let slots: Vec<_> = ranges.iter().filter(is_wanted).map(|range| range.start..=range.end).collect();
        let has_slot = |slot: u16| slots.iter().any(|slots| slots.contains(&slot));
        let keys: Vec<u32> = (0..self.keys).filter(|key| has_slot(slot_of(key_name(*key).as_bytes()))).collect();
        if keys.is_empty() {
            return Err(io::Error::other(format!("the node at port {port} has no keys for the load: {ranges:?}")));
        }
        let Load { mix, connections, pipeline, operations, .. } = load;
        let (shards, requests) = (vec![(self.target.address, Some(keys))], Requests::new(mix, self.keys, VALUE_BYTES));
        Ok(Plan { shards, connections, pipeline, operations, requests, security: None })
    }

    /// The sum of the applied indexes of all replicas.
    fn applied(&self) -> io::Result<f64> {
        let counters = self.target.counters()?;
        Ok(counters
            .iter()
            .filter(|(name, _)| name.starts_with("larder_partition_applied_index"))
            .map(|one| one.1)
            .sum())
    }

    /// An idle period with stable leaders, whose rate agrees with that of the period before.
    fn idle(&self, is_awake: bool) -> io::Result<Vec<Period>> {
        let mut previous = 0.0;
        for _ in 0..IDLE_PERIODS_MAX {
            let leaders = self.leaders()?;
            let nodes = self.during(is_awake, || {
                thread::sleep(IDLE);
                Ok(())
            })?;
            let rate = total_rate(&nodes);
            if (rate - previous).abs() <= IDLE_TOLERANCE * rate && self.leaders()? == leaders {
                return Ok(nodes);
            }
            previous = rate;
        }
        Err(io::Error::other("the leaders or the idle rate keep changing; the machine is too busy"))
    }

    /// What each node executes while `work` runs. Nodes that are to be awake get a PING now and then: without commands
    /// they would run their timers less often than under load.
    fn during(&self, is_awake: bool, work: impl FnOnce() -> io::Result<()>) -> io::Result<Vec<Period>> {
        let read = || self.on_each_node(|pid| Ok((callgrind::instructions(pid)? as f64, Instant::now())));
        self.on_each_node(|pid| callgrind::command(pid, "zero"))?;
        let pinged = self.target.nodes().into_iter().filter(|_| is_awake);
        let mut clients = pinged.map(|node| node.connect()).collect::<io::Result<Vec<_>>>()?;
        let (done, is_done) = mpsc::channel::<()>();
        let pings = thread::spawn(move || {
            while clients.iter_mut().all(|client| client.words("PING").is_ok())
                && is_done.recv_timeout(PING_PERIOD) == Err(mpsc::RecvTimeoutError::Timeout)
            {}
        });
        let before = read()?;
        work()?;
        drop(done);
        let _ = pings.join();
        let periods = before.into_iter().zip(read()?).map(|((first, begun), (last, ended))| Period {
            instructions: last - first,
            seconds: (ended - begun).as_secs_f64(),
        });
        Ok(periods.collect())
    }

    fn keep_profiles(&self, row: &str) -> io::Result<()> {
        self.on_each_node(|pid| callgrind::command(pid, "dump"))?;
        for file in fs::read_dir(self.dumps.path())? {
            let file = file?.file_name();
            if let Some((node, _number)) = file.to_string_lossy().split_once('.') {
                let name = format!("{}.{node}", row.to_lowercase().replace(' ', "-"));
                fs::rename(self.dumps.path().join(&file), self.profiles.join(name))?;
            }
        }
        Ok(())
    }

    /// Calls `call` with the process id of each node. One after the other, since a node stands still while vgdb talks
    /// to it.
    fn on_each_node<T>(&self, call: impl Fn(u32) -> io::Result<T>) -> io::Result<Vec<T>> {
        self.target.pids.iter().map(|pid| call(*pid)).collect()
    }
}
