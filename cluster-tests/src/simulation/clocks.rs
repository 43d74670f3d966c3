//! Faults of the machines' clocks, and what clients are promised when wrong clocks are corrected.

use super::cluster::Cluster;
use super::extras::ask_words;
use super::faults::{self, record_fault};
use super::network::{below, chance};
use super::operator;
use super::runtime::{ENV, MachineClock, Pid, current, ms, sleep, spawn_on};
use crate::process::Value;
use larder_base::ids::NodeNo;
use std::collections::BTreeSet;
use std::sync::Arc;

/// How far a clock is off in [`wrong_for_a_while`], at least and at most.
const OFF_MS_MIN: u64 = 40_000;
pub(super) const OFF_MS_MAX: u64 = 60_000;
/// How long it stays so: long enough for a majority to be followed.
const WRONG_MS: u64 = 8_000;
/// How soon after the last correction all partitions have the right time.
const RETURN_MS: u64 = 10_000;
/// How far that time may be off, since the clocks keep their small errors.
const ERROR_MS: u64 = 1_000;
/// The keys of each kind that the scenario writes.
const KEYS: u64 = 48;
const REPLY_TIMEOUT_MS: u64 = 3_000;

pub(super) fn jump(cluster: &Cluster, no: NodeNo, pid: Pid) {
    cluster.network.counters.clock_jump.add(1);
    // Half of the jumps are small; the others go so far ahead that the node must not follow them. Each node has offsets
    // of its own: a majority that agrees on a wrong time is followed, which `wrong_for_a_while` covers.
    let far_ms = 2_000 + 3_000 * (10 * below(2) + u64::from(no.0 - 1) % 10) + below(500);
    let to_ms = if chance(500) { below(800) as i64 - 400 } else { far_ms as i64 };
    set(cluster, no, pid, to_ms);
}

fn set(cluster: &Cluster, no: NodeNo, pid: Pid, off_ms: i64) {
    record_fault(cluster, format!("the wall clock of node {no} jumps to {off_ms} ms off"));
    current().set_clock(pid, |clock, _| clock.wall_offset_ms = off_ms);
}

pub(super) fn drift(cluster: &Cluster, no: NodeNo, pid: Pid) {
    cluster.network.counters.clock_drift.add(1);
    let ppm = below(100_000) as i64 - 50_000;
    record_fault(cluster, format!("the clocks of node {no} run {ppm} ppm fast for a while"));
    current().set_clock(pid, |clock, now_ns| clock.set_rate(now_ns, ppm));
    spawn_on(ENV, async move {
        // After a while the rate is normal and the error corrected, so that the wall clock never gets too far
        // off.
        sleep(ms(3000)).await;
        current().set_clock(pid, |clock, now_ns| {
            clock.set_rate(now_ns, 0);
            clock.wall_offset_ms -= 3 * ppm / 1000;
        });
    });
}

/// Any number of clocks are wrong in either direction, and are then corrected one by one. Meanwhile leaders change,
/// nodes restart, and keys are merged or migrate.
pub(super) async fn wrong_for_a_while(cluster: &Arc<Cluster>) {
    let _ = cluster.settle().await;
    let (running, round) = (cluster.running(), cluster.next_connection());
    let share = [300, 700, 1000][below(3) as usize];
    let mut wrong: Vec<(usize, NodeNo)> = running.iter().copied().filter(|_| chance(share)).collect();
    wrong.extend(running.first().filter(|_| wrong.is_empty()));
    let lasting = Keys::write(cluster, format!("lasting{round}"), || OFF_MS_MIN - 5_000).await;

    let draw = || (OFF_MS_MIN + below(OFF_MS_MAX - OFF_MS_MIN)) as i64 * if chance(700) { 1 } else { -1 };
    let (common_ms, restarts) = (draw(), running.len() >= 3 && chance(300));
    for (turn, &(index, no)) in wrong.iter().enumerate() {
        if restarts && turn == 0 {
            cluster.kill(index);
            sleep(ms(below(500))).await;
            cluster.boot(index);
        }
        let off_ms = if chance(850) { common_ms } else { draw() };
        cluster.pid(index).into_iter().for_each(|pid| set(cluster, no, pid, off_ms));
        sleep(ms(below(400))).await;
    }
    sleep(ms(WRONG_MS)).await;
    let mut short = Keys::write(cluster, format!("short{round}"), || 1 + below(5_000)).await;
    match below(3) {
        0 => spawn_on(ENV, operator::order_merge_and_split(Arc::clone(cluster))),
        1 => faults::transfer(cluster),
        _ => {}
    }
    for &(index, no) in &wrong {
        cluster.pid(index).into_iter().for_each(|pid| set(cluster, no, pid, 0));
        short.watch(cluster, below(400)).await;
    }
    short.watch(cluster, RETURN_MS).await;

    if wrong.len() == 1 && running.len() >= 3 {
        lasting.check_all_exist(cluster).await;
    }
    check_time(cluster, round).await;
}

/// Keys with a TTL in all partitions.
struct Keys {
    written: Vec<String>,
    /// Those that a read has not found.
    gone: BTreeSet<String>,
}

impl Keys {
    async fn write(cluster: &Cluster, prefix: String, ttl_ms: impl Fn() -> u64) -> Self {
        let names: Vec<String> = (0..KEYS).map(|number| format!("{prefix}:{number}")).collect();
        let set = |name: &String| format!("SET {name} v PX {}", ttl_ms());
        let replies = send(cluster, names.iter().map(set).collect()).await;
        let written = names.into_iter().zip(replies).filter(|(_, reply)| !matches!(reply, Value::Error(_)));
        Self { written: written.map(|(name, _)| name).collect(), gone: BTreeSet::new() }
    }

    /// The keys that a node says exist, and those that it says do not.
    async fn read(&self, cluster: &Cluster) -> [Vec<String>; 2] {
        let replies = send(cluster, self.written.iter().map(|name| format!("EXISTS {name}")).collect()).await;
        [1, 0].map(|count| {
            let matching = self.written.iter().zip(&replies).filter(|(_, reply)| **reply == Value::Integer(count));
            matching.map(|(name, _)| name.clone()).collect()
        })
    }

    /// Reads the keys again and again, at any node.
    async fn watch(&mut self, cluster: &Cluster, time_ms: u64) {
        let until_ns = current().now_ns() + time_ms * 1_000_000;
        while current().now_ns() < until_ns && !cluster.network.judge.is_broken() {
            // A partition's clock only advances with its entries while it is ahead.
            send(cluster, (0..6).map(|number| format!("SET beat{number} v")).collect()).await;
            let [found, missing] = self.read(cluster).await;
            if let Some(name) = found.iter().find(|name| self.gone.contains(*name)) {
                cluster.network.judge.report("a key that has expired stays gone", format!("{name} is back"));
            }
            self.gone.extend(missing);
            sleep(ms(below(40))).await;
        }
    }

    async fn check_all_exist(&self, cluster: &Cluster) {
        let [_, missing] = self.read(cluster).await;
        if !missing.is_empty() {
            cluster.network.judge.report("one wrong clock among three expires nothing", format!("{missing:?}"));
        }
    }
}

/// Checks that a relative TTL gives the true expiry time, in all partitions.
async fn check_time(cluster: &Cluster, round: u64) {
    let true_ms = || MachineClock::default().system_ms(current().now_ns());
    let before_ms = true_ms();
    let keys = Keys::write(cluster, format!("timed{round}"), || 20_000).await;
    let expected = before_ms + 20_000 - ERROR_MS..=true_ms() + 20_000 + ERROR_MS;
    let replies = send(cluster, keys.written.iter().map(|name| format!("PEXPIRETIME {name}")).collect()).await;
    for (name, reply) in keys.written.iter().zip(replies) {
        let Value::Integer(at_ms) = reply else { continue };
        cluster.network.counters.time_returned.add(1);
        if !expected.contains(&at_ms.unsigned_abs()) {
            let wrong = format!("{name} expires at {at_ms}, not within {expected:?}");
            cluster.network.judge.report("the cluster's time returns to the wall clock", wrong);
        }
    }
}

/// The replies of any node to a pipeline; none if it does not answer.
async fn send(cluster: &Cluster, commands: Vec<String>) -> Vec<Value> {
    let Some(mut line) = cluster.connect().filter(|_| !commands.is_empty()) else { return Vec::new() };
    let commands: Vec<Vec<String>> = commands.iter().map(|it| it.split(' ').map(str::to_owned).collect()).collect();
    ask_words(cluster, &mut line, &commands, REPLY_TIMEOUT_MS).await.0.unwrap_or_default()
}
