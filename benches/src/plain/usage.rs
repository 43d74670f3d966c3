//! The CPU time that a server uses without load, and what a run adds to it.

use crate::cpu::cpu_time;
use crate::figures::Run;
use crate::target::Target;
use std::time::{Duration, Instant};
use std::{io, thread};

/// How long idle servers are observed.
const IDLE: Duration = Duration::from_secs(5);
/// The time after a load in which replicas catch up.
const TAIL: Duration = Duration::from_millis(200);

fn cpu_seconds(pids: &[u32]) -> io::Result<f64> {
    pids.iter().map(|pid| Ok(cpu_time(*pid)?.as_secs_f64())).sum()
}

/// The cores that each target keeps busy without load.
pub fn idle_cores(targets: &[Target]) -> io::Result<Vec<f64>> {
    let read = || targets.iter().map(|target| cpu_seconds(&target.pids)).collect::<io::Result<Vec<_>>>();
    thread::sleep(TAIL);
    let (before, begun) = (read()?, Instant::now());
    thread::sleep(IDLE);
    let (after, seconds) = (read()?, begun.elapsed().as_secs_f64());
    Ok(before.iter().zip(after).map(|(before, after)| (after - before) / seconds).collect())
}

/// Calls `run`, and sets its server CPU to what `pids` used beyond `idle_cores`, for each of `operations`.
pub fn less_idle(
    pids: &[u32],
    idle_cores: f64,
    operations: u64,
    run: impl FnOnce() -> io::Result<Run>,
) -> io::Result<Run> {
    let (before, begun) = (cpu_seconds(pids)?, Instant::now());
    let run = run()?;
    thread::sleep(TAIL);
    let seconds = cpu_seconds(pids)? - before - idle_cores * begun.elapsed().as_secs_f64();
    Ok(Run { server_cpu_us: (!pids.is_empty()).then(|| seconds.max(0.0) * 1e6 / operations as f64), ..run })
}
