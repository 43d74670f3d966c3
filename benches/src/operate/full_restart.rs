//! Measures a clean restart of all nodes of a cluster, beside three independent nodes with the same keys that restart
//! together.

use super::{LIMIT, SAVE, STOP_LIMIT, count, fill};
use crate::figures::median;
use crate::machine::Machine;
use cluster_harness::process::{Node, NodeOptions};
use rustix::process::Signal;
use std::time::Instant;
use std::{fmt, io};

#[derive(Clone, Debug, serde::Serialize)]
pub struct FullRestart {
    machine: Machine,
    keys: u64,
    value_bytes: usize,
    /// For each round: seconds until all nodes have ended, and from then until all are ready.
    independent: Vec<[f64; 2]>,
    cluster: Vec<[f64; 2]>,
}

/// # Errors
/// If a connection fails, or keys are missing after a restart.
pub fn full_restart(keys: u64, value_bytes: usize, rounds: usize) -> io::Result<FullRestart> {
    let measure = |is_cluster: bool| {
        let directory = tempfile::tempdir()?;
        let mut nodes: Vec<Node> = Vec::new();
        for name in ["first", "second", "third"] {
            let join = nodes.first().filter(|_| is_cluster).map(Node::peer_address).into_iter().collect();
            let flags = ["--loglevel", "warning", "--save", SAVE].map(str::to_owned).to_vec();
            let mut node = Node::start(name, directory.path(), NodeOptions { join, flags, ..NodeOptions::default() });
            node.wait_ready(LIMIT);
            nodes.push(node);
        }
        for node in &nodes[..if is_cluster { 1 } else { 3 }] {
            fill(node.address(), "key", keys, value_bytes)?;
        }
        (0..rounds).map(|_| restart(&mut nodes, keys)).collect::<io::Result<Vec<_>>>()
    };
    Ok(FullRestart {
        machine: Machine::here(),
        keys,
        value_bytes,
        independent: measure(false)?,
        cluster: measure(true)?,
    })
}

fn restart(nodes: &mut [Node], keys: u64) -> io::Result<[f64; 2]> {
    let begun = Instant::now();
    nodes.iter().for_each(|node| node.signal(Signal::TERM));
    nodes.iter_mut().for_each(|node| _ = node.wait_exit(STOP_LIMIT));
    let stopped = Instant::now();
    nodes.iter_mut().for_each(Node::start_again);
    nodes.iter_mut().for_each(|node| _ = node.wait_ready(LIMIT));
    let seconds = [stopped - begun, stopped.elapsed()].map(|time| time.as_secs_f64());
    for node in nodes {
        let found = count(node.address())?;
        if found != keys as i64 {
            return Err(io::Error::other(format!("of {keys} keys, {found} are there after the restart")));
        }
    }
    Ok(seconds)
}

impl fmt::Display for FullRestart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{}\n{} keys with {} bytes on each node; median seconds\n",
            self.machine, self.keys, self.value_bytes
        )?;
        writeln!(f, "{:<24}{:>10}{:>10}{:>10}", "", "stop", "start", "both")?;
        let mut totals = Vec::new();
        for (what, rounds) in [("three independent nodes", &self.independent), ("a cluster of three", &self.cluster)] {
            let of = |part: fn(&[f64; 2]) -> f64| median(rounds.iter().map(part).collect());
            let both = of(|round| round[0] + round[1]);
            writeln!(f, "{what:<24}{:>10.1}{:>10.1}{both:>10.1}", of(|round| round[0]), of(|round| round[1]))?;
            totals.push(both);
        }
        write!(f, "ratio {:.2}", totals[1] / totals[0])
    }
}
