//! Trouble at one node of a full cache. These scenarios judge service: an error, an eviction beyond the share of
//! working memory, or memory beyond its bound is a failure, although every reply may be right.

use super::client::{KeyKind, PORT};
use super::cluster::Cluster;
use super::disk::can_save;
use super::extras::{Stream, ask};
use super::faults::{crash, record_fault};
use super::network::below;
use super::node::Node;
use super::restarts::shut_down;
use super::runtime::{current, ms, sleep, spawn_on};
use crate::process::Value;
use larder_base::ids::{NodeNo, PartitionId};
use larder_persist::checkpoint::{CheckpointFile, FILE_NAME};
use larder_replication::partition::Role;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The limit of each node.
pub(super) const LIMIT_BYTES: usize = 2 * 1024 * 1024;
const VALUE_BYTES: usize = 4096;
/// The pause between two writes, and how long one may take.
pub(super) const PERIOD_MS: u64 = 6;
const LATENCY_MS_MAX: u64 = 3_000;
/// An absence is short if the logs of no node grow by more than it may retain for absent replicas.
const SHORT_BYTES_MAX: usize = LIMIT_BYTES / 32 * 3;
const POLL_PERIOD: Duration = Duration::from_micros(500);
const PROMISE: &str = "a full cache keeps its keys and takes writes";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Trouble {
    /// It misses about a sixteenth of its limit.
    ShortPause,
    Pause,
    /// Meanwhile the other nodes get more memory.
    PauseOfSmallest,
    CutOff,
    Crash,
    Restart,
    HangingCheckpoint,
    UnreadReplies,
}

/// A client of the healthy nodes that stores new keys.
pub(super) struct Writer<'a> {
    cluster: &'a Cluster,
    nodes: Vec<Arc<Node>>,
    stream: Stream,
    /// Whether errors and long waits are failures.
    is_strict: bool,
}

impl<'a> Writer<'a> {
    /// All nodes but `troubled` count as healthy.
    pub(super) fn new(cluster: &'a Cluster, troubled: NodeNo, is_strict: bool) -> Self {
        let mut nodes = cluster.network.nodes();
        nodes.retain(|node| node.member.me.node != troubled);
        Self { cluster, nodes, stream: Stream::new(below(u64::MAX), 0), is_strict }
    }

    /// A new one that has filled the cache.
    async fn fill(cluster: &'a Cluster, troubled: NodeNo, is_strict: bool) -> Self {
        let capacity = LIMIT_BYTES * cluster.network.nodes().len() / 3;
        let mut writer = Self::new(cluster, troubled, is_strict);
        writer.write(capacity / 4 * 5, 0).await;
        writer
    }

    pub(super) async fn write(&mut self, bytes: usize, pause_ms: u64) {
        let mut lines: Vec<_> = self.nodes.iter().map(|node| node.connect(PORT)).collect();
        for turn in (0..bytes / VALUE_BYTES).take_while(|_| !self.cluster.load_is_over()) {
            let key = KeyKind::Protected.key((3 << 40) + self.stream.below(1 << 32));
            let value = self.stream.random_value(VALUE_BYTES);
            let (set, at) = ([b"SET", key.as_bytes(), &value, b"EX", b"99999999"], turn % lines.len());
            match ask(self.cluster, &mut lines[at], &[&set], LATENCY_MS_MAX).await.0.as_deref() {
                Some([Value::Simple(_)]) => {}
                Some([Value::Error(error)]) if error.starts_with("UNCERTAIN") => {}
                reply if self.is_strict => self.cluster.network.judge.report(PROMISE, format!("SET gets {reply:?}")),
                _ => return,
            }
            sleep(ms(pause_ms)).await;
        }
    }
}

/// The clients of the other nodes notice nothing, also while the node catches up.
pub(super) async fn trouble_at_one_node(cluster: &Arc<Cluster>, index: usize, no: NodeNo) {
    use Trouble::*;
    let (mut writer, count) = (Writer::fill(cluster, no, true).await, cluster.running().len());
    let kinds = [ShortPause, Pause, CutOff, Crash, Restart, HangingCheckpoint, UnreadReplies, PauseOfSmallest];
    // Only on three nodes do the leaders see all that an absent node would hold.
    let trouble = kinds[below(kinds.len() as u64 - u64::from(count > 3)) as usize];
    record_fault(cluster, format!("node {no} of a full cache has trouble: {trouble:?}"));
    let healthy = writer.nodes.clone();
    let suffer = async {
        strike(cluster, &mut writer, index, trouble).await;
        cluster.mend();
        writer.write(LIMIT_BYTES, PERIOD_MS).await;
        if cluster.node(index).is_none_or(|node| is_resyncing(&node)) {
            cluster.network.judge.report(PROMISE, format!("node {no} does not catch up under steady writes"));
        }
    };
    tokio::select! {
        biased;
        () = suffer => {}
        what = watch(cluster, &healthy) => cluster.network.judge.report(PROMISE, format!("{trouble:?}: {what}")),
    }
}

async fn strike(cluster: &Arc<Cluster>, writer: &mut Writer<'_>, index: usize, trouble: Trouble) {
    let Some(node) = cluster.node(index) else { return };
    let (buffers, mut readers) = (node.member.budget.clients(), Vec::new());
    match trouble {
        Trouble::ShortPause => return pause_briefly(cluster, writer, &node).await,
        Trouble::Pause => current().pause(node.pid),
        Trouble::PauseOfSmallest => {
            current().pause(node.pid);
            for other in writer.nodes.iter().cloned() {
                spawn_on(other.pid, async move { other.double_memory_limit() });
            }
        }
        Trouble::CutOff => cluster.network.isolate(node.member.me.node),
        Trouble::Crash => cluster.kill(index),
        Trouble::Restart => shut_down(cluster, index).await,
        Trouble::HangingCheckpoint => {
            readers.extend(node.member.routes.partitions().iter().flat_map(|it| it.open_checkpoint_reader(false)));
            readers.iter().for_each(|(_, reader)| reader.release_log());
        }
        Trouble::UnreadReplies => buffers.store(LIMIT_BYTES, Ordering::Relaxed),
    }
    drop(node);
    writer.write(LIMIT_BYTES, PERIOD_MS).await;
    buffers.store(0, Ordering::Relaxed);
}

/// The node must catch up from the log.
async fn pause_briefly(cluster: &Arc<Cluster>, writer: &mut Writer<'_>, node: &Node) {
    let (healthy, mut logged_bytes) = (writer.nodes.clone(), 0);
    current().pause(node.pid);
    tokio::select! {
        biased;
        () = writer.write(LIMIT_BYTES / 16, 30) => {}
        () = measure_logs(&healthy, &mut logged_bytes) => {}
    }
    let is_short = logged_bytes <= SHORT_BYTES_MAX;
    cluster.mend();
    // A deposed leader that has run a script needs a resync, however short its pause.
    let has_diverged = AtomicBool::new(false);
    let gets_snapshot = || {
        let mut states = node.member.routes.partitions().iter().map(|partition| partition.lock());
        has_diverged.fetch_or(states.any(|it| it.has_uncommitted() && !it.has_discarded_items()), Ordering::Relaxed);
        is_resyncing(node).then_some(())
    };
    if until(ms(700), gets_snapshot).await.is_some() && is_short && !has_diverged.into_inner() {
        cluster.network.judge.report(PROMISE, "a short pause costs a snapshot".into());
    }
}

/// Keeps `most_bytes` at the largest growth of any node's logs, without what compaction takes away.
async fn measure_logs(nodes: &[Arc<Node>], most_bytes: &mut usize) {
    let sizes = |node: &Arc<Node>| Vec::from_iter(node.member.routes.partitions().iter().map(|it| it.log_bytes()));
    let mut logs = Vec::from_iter(nodes.iter().map(|node| (node, sizes(node), 0)));
    loop {
        sleep(POLL_PERIOD).await;
        for (node, last, grown) in &mut logs {
            let before = std::mem::replace(last, sizes(node));
            *grown += last.iter().zip(before).map(|(now, before)| now.saturating_sub(before)).sum::<usize>();
            *most_bytes = (*most_bytes).max(*grown);
        }
    }
}

fn is_resyncing(node: &Node) -> bool {
    node.member.replicas.groups().iter().any(|group| group.is_resyncing())
}

async fn until<T>(limit: Duration, found: impl Fn() -> Option<T>) -> Option<T> {
    let end_ns = current().now_ns() + limit.as_nanos() as u64;
    while found().is_none() && current().now_ns() < end_ns {
        sleep(POLL_PERIOD).await;
    }
    found()
}

/// Resolves when the `healthy` nodes have lost too much data, or any node holds too much memory.
async fn watch(cluster: &Cluster, healthy: &[Arc<Node>]) -> String {
    let data = || healthy.iter().flat_map(|it| it.member.routes.partitions().iter()).map(|it| it.memory_bytes()).sum();
    // A dictionary takes an eighth of so small a limit, and all replicas make room for the fullest node.
    let dictionaries = || cluster.network.nodes().iter().map(|it| it.member.budget.compressor.memory_bytes()).max();
    let (before, trained_before, mut trained): (usize, _, _) = (data(), dictionaries().unwrap_or(0), 0);
    loop {
        sleep(2 * POLL_PERIOD).await;
        trained = trained.max(dictionaries().unwrap_or(0).saturating_sub(trained_before));
        if data() + healthy.len() * trained < before / 100 * 85 {
            return format!("the data of the other nodes has shrunk from {before} to {} bytes", data());
        }
        for node in cluster.network.nodes() {
            let (budget, working) = (&node.member.budget, node.member.budget.working_memory());
            let held = budget.used_bytes() + working.incoming - budget.clients().load(Ordering::Relaxed);
            // Its limit, its share, and as much again between two passes of maintenance.
            if held > budget.limit_bytes().max(LIMIT_BYTES) / 4 * 5 {
                let replicas = node.member.routes.partitions().iter();
                let replicas = Vec::from_iter(replicas.map(|it| (it.extent(), it.map_epoch().0, it.memory_bytes())));
                return format!("node {} holds {held} bytes, with {working:?} and {replicas:?}", node.member.me.node);
            }
        }
    }
}

/// A node returns too late for the log, and more goes wrong while it gets a snapshot.
pub(super) async fn interrupt_resync(cluster: &Arc<Cluster>, index: usize, no: NodeNo) {
    let mut writer = Writer::fill(cluster, no, false).await;
    let Some(node) = cluster.node(index) else { return };
    record_fault(cluster, format!("node {no} of a full cache is cut off"));
    cluster.network.isolate(no);
    writer.write(LIMIT_BYTES / 2, PERIOD_MS).await;
    drop(writer);
    let others: Vec<_> = cluster.running().into_iter().filter(|(_, other)| *other != no).collect();
    if below(5) == 0 {
        // The leaders need this node now.
        crash(cluster, others[0].0, others[0].1, ms(4000));
        sleep(ms(2000)).await;
        cluster.network.rejoin(no);
        return sleep(ms(2000)).await;
    }
    cluster.network.rejoin(no);
    let discarded = || node.member.replicas.groups().into_iter().find(|group| group.has_discarded_items());
    let Some(partition) = until(ms(2000), discarded).await.map(|group| Arc::clone(group.partition())) else { return };
    cluster.network.counters.resync_interrupted.add(1);
    check_checkpoint(cluster, index, &node, partition.id());
    let leader = others.iter().copied().find(|(_, it)| partition.role() == Role::Follower(Some(*it)));
    drop((node, partition));
    match (below(5), leader) {
        (0, Some((leader, no))) => crash(cluster, leader, no, ms(below(3000))),
        (1, Some((_, no))) => cluster.network.isolate(no),
        (2, _) => shut_down(cluster, index).await,
        _ => others.into_iter().for_each(|(other, no)| crash(cluster, other, no, ms(below(1500)))),
    }
    sleep(ms(3000)).await;
}

/// A checkpoint must carry over the section of a partition whose items are discarded.
fn check_checkpoint(cluster: &Cluster, index: usize, node: &Node, id: PartitionId) {
    let Some(disk) = cluster.disk(index).filter(|_| can_save(&node.member)) else { return };
    let section =
        || CheckpointFile::open(&disk.path().join(FILE_NAME)).ok()??.section(id).map(|it| (it.position, it.bytes));
    let before = section();
    disk.save(&node.member);
    let after = section();
    let is_outdated = after.is_none_or(|(it, _)| !it.is_final && !it.is_logged);
    if !is_outdated || before.map(|(it, bytes)| (it.applied, bytes)) != after.map(|(it, bytes)| (it.applied, bytes)) {
        let what = format!("partition {id} had the section {before:?}, and has {after:?} without its items");
        cluster.network.judge.report("stale items are discarded safely", what);
    }
}
