//! Nodes under callgrind, which counts all their threads. Their [`Clock`] advances only between the waves of a load.

use super::callgrind;
use super::clock::Clock;
use crate::generator::{Plan, Waves};
use crate::leaders::settled;
use crate::memory::fill;
use crate::target::Target;
use cluster_harness::process::NodeSite;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io, thread};
use tempfile::TempDir;

pub const VALUE_BYTES: usize = 64;
/// Without load, the clock advances in these steps, and the nodes get the real time of `REST` for each.
const IDLE_STEP: Duration = Duration::from_millis(10);
const REST: Duration = Duration::from_millis(30);
/// The waves before a count. In their time, followers get read leases, and replicas notice that they are busy. They
/// read almost every key, since the cost of reporting a key's first read depends on the phase of each node's timers.
const REHEARSED_WAVES: u32 = 200;

/// How a cluster is started.
#[derive(Clone, Copy)]
pub struct Layout<'a> {
    pub nodes: usize,
    pub keys: u32,
    pub flags: &'a [&'a str],
    /// The default is the current build.
    pub program: Option<&'a Path>,
}

pub struct CountedNodes {
    pub target: Target,
    clock: Clock,
    /// Where callgrind writes profiles.
    dumps: TempDir,
    /// Where they are kept.
    profiles: PathBuf,
}

impl CountedNodes {
    /// Starts and fills nodes with one thread each, and then holds their clock.
    pub fn start(Layout { nodes, keys, flags, program }: Layout<'_>, profiles: &Path) -> io::Result<Self> {
        let (dumps, clock) = (tempfile::tempdir_in(profiles)?, Clock::new()?);
        let site = |node| NodeSite {
            program: program.map(Path::to_owned),
            ..callgrind::site(&dumps.path().join(format!("node-{node}")), &clock)
        };
        // Until the clock is held, round trips are long. Followers should get their read leases nevertheless.
        let flags = [&["--threads", "1", "--split-after", "0", "--read-lease-max-latency", "50"], flags].concat();
        let target = match nodes {
            1 => Target::spawn_larder_at(site(1), &flags)?,
            _ => Target::spawn_cluster_at((1..=nodes).map(site).collect(), &flags)?,
        };
        fill(&target, keys, VALUE_BYTES)?;
        settled(target.address)?;
        clock.advance(Duration::ZERO)?;
        let counted = Self { target, clock, dumps, profiles: profiles.into() };
        counted.on_each_node(|pid| callgrind::command(pid, "instrumentation on"))?;
        Ok(counted)
    }

    /// The instructions for each operation of `plan`, if each takes the time `each`. The rehearsal lasts `warm_up`.
    pub fn count(&self, row: &str, plan: &Plan, each: Duration, warm_up: Duration) -> io::Result<f64> {
        let (mut waves, wave) = (Waves::open(plan)?, (plan.connections * plan.pipeline) as u32);
        let rehearsed = if warm_up.is_zero() { 1 } else { REHEARSED_WAVES };
        waves.run(u64::from(rehearsed * wave), || self.pass(warm_up / rehearsed))?;
        let count = self.during(row, || waves.run(plan.operations, || self.clock.advance(each * wave)))?;
        Ok(count / plan.operations as f64)
    }

    /// The instructions in a second without load, averaged over `time`, after `warm_up`.
    pub fn idle_rate(&self, row: &str, time: Duration, warm_up: Duration) -> io::Result<f64> {
        self.pass(warm_up)?;
        Ok(self.during(row, || self.pass(time))? / time.as_secs_f64())
    }

    /// Lets time pass, slowly enough for the nodes to keep up with their timers.
    fn pass(&self, time: Duration) -> io::Result<()> {
        for _ in 0..time.as_nanos().div_ceil(IDLE_STEP.as_nanos()) {
            self.clock.advance(IDLE_STEP)?;
            thread::sleep(REST);
        }
        Ok(())
    }

    /// The instructions of all nodes while `work` runs. The profiles are named after `row`.
    fn during(&self, row: &str, work: impl FnOnce() -> io::Result<()>) -> io::Result<f64> {
        self.on_each_node(|pid| callgrind::command(pid, "zero"))?;
        work()?;
        let count: u64 = self.on_each_node(callgrind::instructions)?.into_iter().sum();
        self.on_each_node(|pid| callgrind::command(pid, "dump"))?;
        for file in fs::read_dir(self.dumps.path())? {
            let file = file?.file_name();
            if let Some((node, _number)) = file.to_string_lossy().split_once('.') {
                let name = format!("{}.{node}", row.to_lowercase().replace(',', "").replace(' ', "-"));
                fs::rename(self.dumps.path().join(&file), self.profiles.join(name))?;
            }
        }
        Ok(count as f64)
    }

    /// Calls `call` with the process id of each node.
    fn on_each_node<T>(&self, call: impl Fn(u32) -> io::Result<T>) -> io::Result<Vec<T>> {
        self.target.pids.iter().map(|pid| call(*pid)).collect()
    }
}
