//! A cluster grows node by node and shrinks again, under a cache and a job queue.

use super::clients::{ADD, Clients, TAKE, Workload};
use super::{LIMIT, Report, Row, Size, Watch, drain, fill, items, metric, status, until};
use crate::machine::Machine;
use cluster_harness::process::{Client, Cluster, Value};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use std::{fmt, io, thread};

pub(crate) const MIGRATED: &str = "larder_migrated_bytes_total";
const REPLICAS: usize = 3;
/// A step has ended when nothing has moved for this long.
const CALM: Duration = Duration::from_secs(5);
const JOB_PAUSE: Duration = Duration::from_millis(10);

#[derive(Clone, Debug, serde::Serialize)]
pub(super) struct Balance {
    ranges: usize,
    /// As multiples of a node's share: the replicas that changed nodes, and the keys that changed partitions, counted
    /// on each of their replicas.
    moved: f64,
    migrated: f64,
    /// The lowest and the highest multiple of its share that a node holds in bytes, and leads in slots.
    holds: [f64; 2],
    leads: [f64; 2],
    jobs: u64,
}

#[derive(Default)]
struct Queue {
    is_over: AtomicBool,
    jobs: AtomicU64,
    failed: AtomicU64,
}

impl Queue {
    fn work(&self, node: SocketAddr) -> io::Result<()> {
        let mut client = Client::connect(node, LIMIT)?;
        while !self.is_over.load(Relaxed) {
            let mut run = |script| client.command(&[b"EVAL", script, b"2", b"queue:id", b"queue:wait"]);
            let (added, taken) = (run(ADD)?, run(TAKE)?);
            let is_done = added == taken && !matches!(added, Value::Error(_));
            (if is_done { &self.jobs } else { &self.failed }).fetch_add(1, Relaxed);
            thread::sleep(JOB_PAUSE);
        }
        Ok(())
    }
}

#[derive(serde::Deserialize, PartialEq)]
struct Partition {
    first_slot: u16,
    last_slot: u16,
    leader: Option<u32>,
    copies: BTreeSet<u32>,
    #[serde(default)]
    bytes: u64,
}

/// The partitions, and whether anything is on its way.
fn partitions(node: SocketAddr) -> io::Result<(Vec<Partition>, bool)> {
    let mut status = status(node)?;
    let is_busy =
        status["moves"].as_array().is_some_and(|moves| !moves.is_empty()) || status["migration_percent"].is_u64();
    Ok((serde_json::from_value(status["partitions"].take())?, is_busy))
}

/// Waits until the cluster is calm. Returns the bytes of the replicas that have appeared since `last`.
fn settle(node: SocketAddr, last: &mut Vec<Partition>, nodes: usize, is_merged: bool) -> io::Result<u64> {
    let (mut moved, mut since) = (0, Instant::now());
    until(|| {
        let (now, is_busy) = partitions(node)?;
        let pairs = || last.iter().zip(&now);
        // The sizes from before a split of merged keys say nothing.
        let bytes = |(old, new): (&Partition, &Partition)| {
            new.copies.difference(&old.copies).count() as u64 * if is_merged { new.bytes } else { old.bytes }
        };
        if is_busy
            || now.iter().flat_map(|one| &one.copies).collect::<BTreeSet<_>>().len() < nodes
            || pairs().any(|(old, new)| old.leader != new.leader) && !is_merged
        {
            since = Instant::now();
        }
        let is_calm = since.elapsed() >= CALM;
        if is_calm || !is_merged {
            moved += pairs().map(bytes).sum::<u64>();
            *last = now;
        }
        Ok(is_calm)
    })?;
    Ok(moved)
}

fn extremes(values: &[u64], nodes: usize) -> [f64; 2] {
    let (lowest, highest) = (values.iter().min().filter(|_| values.len() == nodes), values.iter().max());
    [lowest, highest]
        .map(|value| (value.unwrap_or(&0) * nodes as u64) as f64 / values.iter().sum::<u64>().max(1) as f64)
}

/// Adds or drains one node.
fn step(watch: &mut Watch<'_>, cluster: &mut Cluster, queue: &Queue, from: usize, to: usize) -> io::Result<()> {
    let (first, clients, mut moved, mut by_drained) = (cluster[0].address(), watch.clients, 0, 0);
    let migrated =
        |cluster: &Cluster, nodes| (0..nodes).map(|node| metric(cluster, node, MIGRATED)).sum::<io::Result<u64>>();
    let (migrated_before, (mut all, _)) = (migrated(cluster, from)?, partitions(first)?);
    let is_merged = status(first)?["together"] == true;
    watch.row(&format!("from {from} to {to} nodes"), || {
        if to > from {
            cluster.add();
            until(|| Ok(cluster[from].http("/readyz").is_ok_and(|(code, _)| code == 200)))?;
            clients.use_nodes(cluster.addresses());
        } else {
            by_drained = drain(cluster, to, clients)?;
        }
        moved = settle(first, &mut all, to, is_merged)?;
        Ok(moved)
    })?;
    let held = (0..to).map(|node| items(cluster, node)).collect::<io::Result<Vec<u64>>>()?;
    let (share, mut led) = (held.iter().sum::<u64>() as f64 / from.max(to) as f64, BTreeMap::new());
    all.iter().for_each(|one| *led.entry(one.leader).or_default() += u64::from(one.last_slot + 1 - one.first_slot));
    let balance = Balance {
        ranges: all.iter().filter(|one| one.first_slot <= one.last_slot).count(),
        moved: moved as f64 / share,
        migrated: (migrated(cluster, to)? + by_drained - migrated_before) as f64 * REPLICAS as f64 / share,
        holds: extremes(&held, to),
        leads: extremes(&led.into_values().collect::<Vec<_>>(), to),
        jobs: queue.jobs.swap(0, Relaxed),
    };
    if let Some(row) = watch.rows.last_mut() {
        (row.balance, row.failed) = (Some(balance), row.failed + queue.failed.swap(0, Relaxed));
    }
    Ok(())
}

pub(super) fn grow_and_shrink(size: Size, nodes: usize) -> io::Result<Report> {
    let mut cluster = Cluster::start(1, &["--loglevel", "warning"]);
    let (first, queue) = (cluster[0].address(), Queue::default());
    fill(first, "key", size.keys, size.value_bytes)?;
    let clients = Clients::start(
        vec![first],
        size.clients,
        size.rate,
        size.keys,
        Workload::Stored(vec![b'v'; size.value_bytes]),
    )?;
    let mut watch = Watch { clients: &clients, size, rows: Vec::new(), after: None };
    thread::scope(|threads| {
        let worker = threads.spawn(|| queue.work(first));
        let mut steps = (1..nodes).map(|from| (from, from + 1)).chain((REPLICAS..nodes).rev().map(|to| (to + 1, to)));
        let result = steps.try_for_each(|(from, to)| step(&mut watch, &mut cluster, &queue, from, to));
        queue.is_over.store(true, Relaxed);
        result.and(worker.join().unwrap_or_else(|_| Err(io::Error::other("the queue has failed"))))
    })?;
    Ok(Report { machine: Machine::here(), size, rows: watch.rows })
}

pub(super) fn write_balances(rows: &[Row], f: &mut fmt::Formatter<'_>) -> fmt::Result {
    if rows.iter().any(|row| row.balance.is_some()) {
        write!(f, "\n\n{:<32}", "in shares of a node")?;
        let head = ["moved", "migrated", "holds, min", "max", "leads, min", "max", "slot ranges", "jobs"];
        head.iter().try_for_each(|word| write!(f, "{word:>12}"))?;
    }
    for row in rows {
        let Some(Balance { ranges, moved, migrated, holds, leads, jobs }) = &row.balance else { continue };
        write!(f, "\n{:<32}", row.what)?;
        [moved, migrated].into_iter().chain(holds).chain(leads).try_for_each(|value| write!(f, "{value:>12.2}"))?;
        write!(f, "{ranges:>12}{jobs:>12}")?;
    }
    Ok(())
}
