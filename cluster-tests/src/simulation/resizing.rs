//! A full cache that was founded with one partition grows from three nodes to five, and shrinks again.
//!
//! In some runs nodes crash while keys or replicas move, and the change has to end by itself. The others judge service,
//! as [`full_cache`](super::full_cache) does.

use super::cluster::Cluster;
use super::faults::{crash_one, record_fault};
use super::full_cache::{LIMIT_BYTES, PERIOD_MS, Writer};
use super::network::{below, chance};
use super::operator::{has_only_pins, relieve_pinned_item};
use super::power;
use super::runtime::{MachineClock, current, ms, sleep};
use larder_base::feature_level::FeatureLevel;
use larder_base::map_epoch::KeyOrder;
use larder_base::topology::NodeState;
use larder_cluster::placement::layout::next_plan;
use larder_metadata::{LayoutPlan, MetadataCommand, PartitionRecord};
use larder_replication::partition::Partition;
use std::sync::Arc;
use std::sync::atomic::Ordering;

const PROMISE: &str = "a full cache changes its size unnoticed";
const CHANGE_NS_MAX: u64 = 60_000_000_000;
/// For so long, a client may reverse a merge with LARDER KEYS.
const REVERSALS_NS: u64 = 10_000_000_000;
/// The cache is written to for so long after the start of a change, and then left alone to save CPU time.
const WRITTEN_BYTES: usize = LIMIT_BYTES / 4;

pub(super) async fn run(cluster: &Arc<Cluster>) {
    let crashes = chance(600);
    let sizes: &[usize] = if chance(300) { &[3, 4, 5, 4, 3] } else { &[3, 4, 3] };
    for &[from, to] in sizes.array_windows() {
        let nodes = cluster.network.nodes();
        let leaving = nodes[below(nodes.len() as u64) as usize].member.me.node;
        drop(nodes);
        let mut writer = Writer::new(cluster, leaving, !crashes);
        writer.write((LIMIT_BYTES * from / 3 / 10 * 11).saturating_sub(data_bytes(cluster)), 0).await;
        record_fault(cluster, format!("a full cache goes from {from} nodes to {to}"));
        if to > from {
            cluster.add_machine(MachineClock::default());
        } else {
            let drain = MetadataCommand::SetNodeState { no: leaving, state: NodeState::Draining };
            while cluster.metadata.propose(None, drain.clone()).await.is_err() {
                sleep(ms(20)).await;
            }
        }
        let problem = if crashes {
            // It would keep the memory of crashed nodes.
            drop(writer);
            crash_during_change(cluster).await;
            until_resized(cluster, to).await
        } else {
            let change = async {
                until_moving(cluster).await;
                writer.write(WRITTEN_BYTES, PERIOD_MS).await;
                until_resized(cluster, to).await
            };
            tokio::select! {
                biased;
                problem = change => problem,
                problem = watch(cluster, from, to) => Some(problem),
            }
        };
        if let Some(problem) = problem {
            return cluster.network.judge.report(PROMISE, format!("from {from} nodes to {to}: {problem}"));
        }
        cluster.network.counters.resized.add(1);
    }
}

/// Waits for some seconds until replicas or keys are on their way.
async fn until_moving(cluster: &Cluster) {
    for _ in 0..1000 {
        let state = cluster.metadata.latest_state();
        if state.partitions.iter().any(|it| it.planned.is_some()) || state.plan.iter().any(|it| !it.is_reached) {
            return;
        }
        sleep(ms(10)).await;
    }
}

async fn crash_during_change(cluster: &Arc<Cluster>) {
    for _ in 0..1 + below(2) {
        until_moving(cluster).await;
        sleep(ms(below(1500))).await;
        crash(cluster).await;
        cluster.until_served().await;
    }
}

/// Kills one node, or all if their disks have every acknowledged write.
pub(super) async fn crash(cluster: &Arc<Cluster>) {
    let running = cluster.running();
    let has_wal = cluster.network.nodes().iter().all(|node| node.member.replicas.wal().is_some());
    match running.get(below(running.len() as u64) as usize) {
        Some(_) if has_wal && chance(600) => power::cut_suddenly(cluster, false).await,
        Some((index, no)) => crash_one(cluster, *index, *no),
        None => {}
    }
}

/// Waits until the cluster has `size` members, and their layout. Returns what is wrong if that does not happen.
async fn until_resized(cluster: &Cluster, size: usize) -> Option<String> {
    let begun_ns = current().now_ns();
    while current().now_ns() < begun_ns + CHANGE_NS_MAX && !cluster.network.judge.is_broken() {
        sleep(ms(50)).await;
        let state = cluster.metadata.latest_state();
        if size <= state.replicas() && current().now_ns() > begun_ns + REVERSALS_NS {
            cluster.awaits_merge.store(true, Ordering::Relaxed);
            if state.keys.stay_spread {
                let _ = cluster.metadata.propose(None, MetadataCommand::Keys(KeyOrder::StaySpread(false))).await;
            }
        }
        // A large item stays where it is until it can move in pieces.
        if state.uses_switch() && has_only_pins(cluster) {
            let _ = cluster.metadata.propose(None, MetadataCommand::RaiseLevel { to: FeatureLevel::NEWEST }).await;
        } else {
            relieve_pinned_item(cluster);
        }
        let is_placed = |it: &PartitionRecord| {
            it.planned.is_none()
                && it.voters.len() == it.target.len()
                && it.voters.iter().all(|voter| it.target.contains(&voter.node) && !state.is_dead(it, *voter))
        };
        let has_layout = |plan: &LayoutPlan| {
            plan.is_reached && (plan.layout.slots.partitions().count() > 1) == (size > state.replicas())
        };
        if state.nodes.len() == size
            && cluster.running().len() == size
            && state.partitions.iter().all(is_placed)
            && state.plan.as_ref().is_some_and(has_layout)
            && next_plan(&state, size <= state.replicas()).is_none()
        {
            cluster.awaits_merge.store(false, Ordering::Relaxed);
            return None;
        }
    }
    Some(format!("the change does not end: {}", cluster.describe()))
}

/// The data of all partitions, each at its largest replica.
fn data_bytes(cluster: &Cluster) -> usize {
    let nodes = cluster.network.nodes();
    let largest = |index: usize| {
        let replicas = nodes.iter().filter_map(|node| node.member.routes.partitions().get(index));
        replicas.map(|replica| replica.memory_bytes()).max().unwrap_or(0)
    };
    (0..cluster.metadata.latest_state().partitions.len()).map(largest).sum()
}

/// The items that no longer count as data of their source, and that their target has yet to apply.
fn bytes_in_transit(cluster: &Cluster) -> usize {
    let nodes = cluster.network.nodes();
    let replicas = || nodes.iter().flat_map(|node| node.member.routes.partitions().to_vec());
    let step_of = |replica: &Partition| {
        let state = replica.enter()?;
        let locks = state.keyspace.transactions();
        let prepared = locks.lock_of(locks.range_holder()?)?.prepared_bytes();
        Some((locks.range_holder()?, prepared, locks.migrating_bytes() - prepared))
    };
    let undecided: Vec<_> = replicas().filter(|it| it.is_first()).filter_map(|it| Some(step_of(&it)?.0)).collect();
    let steps = replicas().filter_map(|it| step_of(&it));
    steps
        .map(|(id, prepared, departing)| if undecided.contains(&id) { departing } else { prepared.max(departing) })
        .max()
        .unwrap_or(0)
}

/// Resolves when the cache has lost too much data, or a node holds too much memory.
async fn watch(cluster: &Cluster, from: usize, to: usize) -> String {
    let fitting = data_bytes(cluster) * to.min(from) / from;
    loop {
        sleep(ms(1)).await;
        // The share that the guarantees give for nodes of this size.
        let missing = (fitting / 4 * 3).saturating_sub(data_bytes(cluster));
        if missing > 0 && missing > bytes_in_transit(cluster) {
            return format!(
                "the data has shrunk to {} bytes, where {fitting} fit: {}",
                data_bytes(cluster),
                cluster.describe()
            );
        }
        for node in cluster.network.nodes() {
            let (budget, working) = (&node.member.budget, node.member.budget.working_memory());
            let held = budget.used_bytes() + working.incoming - budget.clients().load(Ordering::Relaxed);
            if held > budget.limit_bytes() / 4 * 5 {
                return format!(
                    "node {} holds {held} bytes, with {working:?}: {}",
                    node.member.me.node,
                    cluster.describe()
                );
            }
        }
    }
}
