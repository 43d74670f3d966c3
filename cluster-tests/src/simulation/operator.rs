//! What an operator does: merges and splits of the keys, filling the memory and raising its limit.

use super::cluster::Cluster;
use super::extras::{ask, ask_words};
use super::faults::record_fault;
use super::network::below;
use super::node::Node;
use super::runtime::{ENV, ms, sleep, spawn_on};
use crate::process::Value;
use larder_base::map_epoch::KeyOrder;
use larder_metadata::MetadataCommand;
use std::sync::Arc;

/// Longer than a node waits for partitions to be co-located.
const REPLY_TIMEOUT_MS: u64 = 8_000;
const TRIES_MAX: u32 = 20;
/// The most values of each length that fill the memory, and for how long they stay: longer than any lock may.
const FILLERS_MAX: usize = 100;
pub(super) const FULL_MS: u64 = 4_000;
/// The largest migration step that may pass a full node.
const PASSING_BYTES_MAX: usize = 32 * 1024;

/// Keeps the keys spread on a cluster of any size, as `larder keys spread` does.
pub(super) async fn keep_spread(cluster: &Cluster) {
    while !order(cluster, KeyOrder::StaySpread(true)).await {
        sleep(ms(20)).await;
    }
}

pub(super) fn merge_and_split(cluster: &Arc<Cluster>) {
    record_fault(cluster, "an operator merges the keys");
    spawn_on(ENV, order_merge_and_split(Arc::clone(cluster)));
}

pub(super) async fn order_merge(cluster: &Cluster) {
    // A simulated node cannot plan the co-location itself.
    let homes = cluster.metadata.latest_state().partitions[0].target.clone();
    order(cluster, KeyOrder::StaySpread(false)).await;
    order(cluster, KeyOrder::Colocate(homes)).await;
    place_keys(cluster, b"TOGETHER").await;
}

pub(super) async fn order_merge_and_split(cluster: Arc<Cluster>) {
    order_merge(&cluster).await;
    sleep(ms(below(1500))).await;
    record_fault(&cluster, "an operator splits the keys");
    place_keys(&cluster, b"SPREAD").await;
}

async fn order(cluster: &Cluster, order: KeyOrder) -> bool {
    cluster.metadata.propose(None, MetadataCommand::Keys(order)).await.is_ok()
}

/// Sends LARDER KEYS until it succeeds or the workload ends.
async fn place_keys(cluster: &Cluster, word: &[u8]) {
    for _ in 0..TRIES_MAX {
        let Some(mut open) = cluster.connect().filter(|_| !cluster.load_is_over()) else { return };
        let (replies, ..) = ask(cluster, &mut open, &[&[b"LARDER", b"KEYS", word]], REPLY_TIMEOUT_MS).await;
        if matches!(replies.as_deref(), Some([Value::Simple(_)])) {
            return;
        }
        sleep(ms(100)).await;
    }
}

/// Stores values that cannot be evicted until not even short ones fit. They stay while the next faults strike.
pub(super) async fn fill_memory(cluster: &Arc<Cluster>) {
    let Some(mut open) = cluster.connect() else { return };
    let mut keys = fillers();
    'lengths: for bytes in [16_000, 1_000] {
        for key in keys.by_ref().take(FILLERS_MAX) {
            let set = vec!["SET".into(), key, "x".repeat(bytes)];
            match ask_words(cluster, &mut open, &[set], REPLY_TIMEOUT_MS).await.0.as_deref() {
                Some([Value::Simple(_)]) => {}
                Some([Value::Error(error)]) if error.starts_with("OOM") => {
                    if bytes == 1_000 {
                        record_fault(cluster, "memory is full");
                        cluster.network.counters.memory_full.add(1);
                    }
                    break;
                }
                _ => break 'lengths,
            }
        }
    }
    let cluster = Arc::clone(cluster);
    spawn_on(ENV, async move {
        sleep(ms(FULL_MS)).await;
        if !cluster.load_is_over() {
            free_memory(&cluster).await;
        }
    });
}

fn fillers() -> impl Iterator<Item = String> {
    (0..2 * FILLERS_MAX).map(|number| format!("filler{number}"))
}

/// Deletes the values of [`fill_memory`]. Returns false if the cluster keeps refusing that.
pub(super) async fn free_memory(cluster: &Cluster) -> bool {
    cluster.network.judge.note(|| "memory is freed".into());
    let delete = [["DEL".to_owned()].into_iter().chain(fillers()).collect()];
    for _ in 0..TRIES_MAX {
        if let Some(mut open) = cluster.connect()
            && let Some([Value::Integer(_)]) =
                ask_words(cluster, &mut open, &delete, REPLY_TIMEOUT_MS).await.0.as_deref()
        {
            return true;
        }
        sleep(ms(500)).await;
    }
    false
}

pub(super) async fn tolerate_loss(cluster: &Cluster) {
    let settings = [("on-partition-loss".into(), "miss".into())].into();
    let command = MetadataCommand::SetClusterSettings { settings, only_new: false };
    while cluster.metadata.propose(None, command.clone()).await.is_err() {
        sleep(ms(20)).await;
    }
}

fn has_item_above(node: &Node, bytes_max: usize) -> bool {
    let mut largest = 0;
    for partition in node.member.routes.partitions().iter() {
        partition.lock().keyspace.survey(0, usize::MAX, 0, &mut |_, _, bytes| largest = largest.max(bytes));
    }
    largest > bytes_max
}

/// Raises the memory limits if a migration has stalled at an item that is too large to pass a full node, as the warning
/// in `larder status` advises. Returns whether it did.
pub(super) fn relieve_stalled_migration(cluster: &Cluster) -> bool {
    let nodes = cluster.network.nodes();
    let is_due = nodes.iter().any(|node| node.dispatcher.placement.migration_lacks_memory())
        && nodes.iter().any(|node| has_item_above(node, PASSING_BYTES_MAX));
    if is_due {
        double_memory_limits(cluster);
    }
    is_due
}

/// Raises the memory limits if an item stays pinned because it is too large for them.
pub(super) fn relieve_pinned_item(cluster: &Cluster) {
    let (nodes, moves_whole) = (cluster.network.nodes(), cluster.metadata.latest_state().uses_switch());
    let share = nodes.iter().map(|node| node.member.budget.working_memory().share).min().unwrap_or(0);
    let bytes_max = if moves_whole { share / 2 } else { 2 * share };
    if share > 0 && has_only_pins(cluster) && nodes.iter().any(|node| has_item_above(node, bytes_max)) {
        double_memory_limits(cluster);
    }
}

/// Whether a migration has ended, except for pinned items.
pub(super) fn has_only_pins(cluster: &Cluster) -> bool {
    let maps = cluster.network.nodes().into_iter().map(|node| node.member.routes.sharded_map());
    maps.max_by_key(|map| map.version).is_some_and(|map| map.migrations.is_empty() && !map.pins.is_empty())
}

pub(super) fn double_memory_limits(cluster: &Cluster) {
    cluster.network.judge.note(|| "an operator doubles the memory limits".into());
    for node in cluster.network.nodes() {
        spawn_on(node.pid, async move { node.double_memory_limit() });
    }
}
