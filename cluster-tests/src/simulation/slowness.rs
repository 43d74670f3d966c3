//! Slow and cordoned nodes, with bounds in virtual time on what the clients of the others notice.

use super::client::PORT;
use super::cluster::Cluster;
use super::disk::Persistence;
use super::extras::ask_words;
use super::faults::{crash, record_fault};
use super::network::{Lag, below, chance};
use super::node::Node;
use super::runtime::{ENV, Pid, current, ms, sleep, spawn_on};
use crate::process::Value;
use futures::future::{join, join_all};
use larder_base::ids::NodeNo;
use larder_cluster::reconciler::ReconcilerNode;
use larder_engine::node::SlowCause;
use larder_keyspace::transactions::LockMode;
use larder_metadata::{MetadataCommand, MetadataError};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// The promised time after which the other nodes are as quick as before.
const ROUTED_AROUND_MS: u64 = 10_000;
/// The window of the observers, the healthy time, and the balancer's turn.
const RECOVERY_MS_MAX: u64 = 40_000;
/// How long latencies are sampled.
const SAMPLE_MS: u64 = 2_000;
const KEYS: u64 = 16;
const PROMISE: &str = "a slow node slows nobody else";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Trouble {
    CpuQuota,
    LossyLink,
    LongerLink,
    SlowDisk,
    /// The node is cordoned and then short of CPU, and must be avoided at once.
    Cordon,
}

impl Trouble {
    fn cause(self) -> SlowCause {
        match self {
            Self::CpuQuota | Self::Cordon => SlowCause::Cpu,
            Self::LossyLink | Self::LongerLink => SlowCause::Network,
            Self::SlowDisk => SlowCause::Disk,
        }
    }
}

pub(super) async fn of_one_node(cluster: &Arc<Cluster>, index: usize, no: NodeNo) {
    let (Some(pid), judge) = (cluster.pid(index), &cluster.network.judge) else { return };
    let disk = cluster.disk(index).filter(|disk| disk.persistence != Persistence::Checkpoints);
    let troubles = [Trouble::CpuQuota, Trouble::LossyLink, Trouble::LongerLink, Trouble::Cordon];
    let trouble = if disk.is_some() && chance(500) { Trouble::SlowDisk } else { troubles[below(4) as usize] };
    // The leaderships settle, and the nodes learn each other's usual delay.
    p99_elsewhere(cluster, no, 6_000, 100).await;
    let (healthy, has_led) = (p99_elsewhere(cluster, no, SAMPLE_MS, 10).await, leads(cluster, no));
    record_fault(cluster, format!("node {no} has trouble: {trouble:?}"));
    let bound_ms = if trouble == Trouble::Cordon { 3_000 } else { ROUTED_AROUND_MS };
    match trouble {
        Trouble::CpuQuota => throttle(pid, bound_ms + SAMPLE_MS),
        Trouble::LossyLink => cluster.network.set_lag(no, Lag { resent_permille: 100, ..Lag::default() }),
        Trouble::LongerLink => cluster.network.set_lag(no, Lag { distance: ms(20), ..Lag::default() }),
        Trouble::SlowDisk => disk.iter().for_each(|disk| disk.set_slow(true)),
        Trouble::Cordon => {
            set_cordoned(cluster, no, true).await;
            throttle(pid, bound_ms + SAMPLE_MS);
        }
    }
    p99_elsewhere(cluster, no, bound_ms, 60).await;
    let troubled = p99_elsewhere(cluster, no, SAMPLE_MS, 10).await;
    judge.note(|| format!("p99 was {healthy:?}, and is {troubled:?}"));
    if troubled > 2 * healthy + ms(2) {
        judge.report(PROMISE, format!("{trouble:?} at node {no}: p99 elsewhere is {troubled:?}, and was {healthy:?}"));
    }
    for node in cluster.network.nodes().iter().filter(|_| trouble != Trouble::Cordon) {
        let slow = node.member.slowness.slow_nodes();
        if !slow.iter().map(|(no, slow)| (*no, slow.cause)).eq([(no, trouble.cause())]) {
            judge.report("status names the slow node", format!("{trouble:?} at node {no} is shown as {slow:?}"));
        }
    }
    cluster.network.set_lag(no, Lag::default());
    disk.iter().for_each(|disk| disk.set_slow(false));
    set_cordoned(cluster, no, false).await;
    // Merged partitions have no reason to move back.
    let must_lead = has_led && cluster.map_epoch().0 == 0;
    for _ in 0..RECOVERY_MS_MAX / 100 {
        let is_avoided = |node: &Arc<Node>| node.member.is_avoided(no);
        if !cluster.network.nodes().iter().any(is_avoided) && (leads(cluster, no) || !must_lead) {
            return cluster.network.counters.slow_node.add(1);
        }
        sleep(ms(100)).await;
    }
    judge.report(PROMISE, format!("node {no} has not got its work back after {trouble:?}"));
}

pub(super) async fn even_delays(cluster: &Arc<Cluster>, index: usize, no: NodeNo) {
    const WATCHED_MS: u64 = 25_000;
    if chance(500) {
        record_fault(cluster, "all nodes are short of CPU");
        cluster.network.nodes().iter().for_each(|node| throttle(node.pid, WATCHED_MS));
    } else {
        cluster.network.set_lag(no, Lag { distance: ms(20 + below(20)), ..Lag::default() });
        // It starts again in a distant zone.
        crash(cluster, index, no, ms(100));
    }
    for _ in 0..WATCHED_MS / 500 {
        sleep(ms(500)).await;
        let slow = cluster.network.nodes().iter().find_map(|node| node.member.slowness.slow_nodes().pop_first());
        if let Some(slow) = slow {
            cluster.network.judge.report("only a node that differs is slow", format!("{slow:?}"));
        }
    }
    cluster.network.set_lag(no, Lag::default());
}

pub(super) fn cordon_for_a_while(cluster: &Arc<Cluster>, no: NodeNo) {
    record_fault(cluster, format!("node {no} is cordoned"));
    let cluster = Arc::clone(cluster);
    spawn_on(ENV, async move {
        set_cordoned(&cluster, no, true).await;
        sleep(ms(below(3_000))).await;
        // Some cordons stay, until all nodes may have one.
        set_cordoned(&cluster, no, chance(200)).await;
    });
}

pub(super) async fn set_cordoned(cluster: &Cluster, no: NodeNo, cordoned: bool) {
    while let Err(error) = cluster.metadata.propose(None, MetadataCommand::SetCordoned { no, cordoned }).await
        && !matches!(error, MetadataError::Refused(_))
    {
        sleep(ms(100)).await;
    }
}

/// Stops a process for 60 ms of every 100, as a CPU quota does.
fn throttle(pid: Pid, time_ms: u64) {
    spawn_on(ENV, async move {
        sleep(ms(below(100))).await;
        for _ in 0..time_ms / 100 {
            current().pause(pid);
            sleep(ms(60)).await;
            current().resume(pid);
            sleep(ms(40)).await;
        }
    });
}

fn leads(cluster: &Cluster, no: NodeNo) -> bool {
    cluster.network.node(no).is_some_and(|node| node.member.routes.partitions().iter().any(|it| it.leads()))
}

/// Whether a transaction that this node coordinates has locked a whole partition.
fn locks_whole_partition(cluster: &Cluster, no: NodeNo) -> bool {
    cluster.network.nodes().iter().flat_map(|node| node.member.routes.partitions().iter()).any(|partition| {
        partition.lock().keyspace.transactions().holder(LockMode::Exclusive).is_some_and(|id| id.node == no)
    })
}

/// Runs a client at each node, and returns the 99th percentile of the latency at those other than `troubled`. That one
/// only reads, which earns it a read lease. Waits for the locks of its other clients do not count.
async fn p99_elsewhere(cluster: &Cluster, troubled: NodeNo, time_ms: u64, pause_ms_max: u64) -> Duration {
    let end_ns = current().now_ns() + time_ms * 1_000_000;
    let locked_ns = AtomicU64::new(0);
    let watch_locks = async {
        while current().now_ns() < end_ns {
            if locks_whole_partition(cluster, troubled) {
                locked_ns.store(current().now_ns(), Relaxed);
            }
            sleep(ms(5)).await;
        }
    };
    let client = async |node: Arc<Node>| {
        let (no, mut line, mut latencies_ns) = (node.member.me.node, node.connect(PORT), Vec::new());
        while current().now_ns() < end_ns {
            let key = format!("timed{}", below(KEYS));
            let command = match no != troubled && chance(150) {
                true => vec!["SET".into(), key, "1".into()],
                false => vec!["GET".into(), key],
            };
            let (reply, sent_ns, returned_ns) = ask_words(cluster, &mut line, &[command], 10_000).await;
            if no != troubled {
                latencies_ns.extend((locked_ns.load(Relaxed) < sent_ns).then_some(returned_ns - sent_ns));
                if matches!(reply.as_deref(), None | Some([Value::Error(_)])) {
                    cluster.network.judge.report(PROMISE, format!("node {no} answers {reply:?}"));
                }
            }
            sleep(ms(below(pause_ms_max))).await;
        }
        latencies_ns
    };
    let mut latencies_ns =
        join(join_all(cluster.network.nodes().into_iter().map(client)), watch_locks).await.0.concat();
    latencies_ns.sort_unstable();
    Duration::from_nanos(latencies_ns.get(latencies_ns.len() * 99 / 100).copied().unwrap_or(0))
}
