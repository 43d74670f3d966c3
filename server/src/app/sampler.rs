//! Periodic measurements: command rate, peak memory and resident memory.

use super::node::{Node, index_usage};
use super::{huge_pages, system};
use larder_base::clock;
use larder_engine::node::cached_stats::CachedStats;
use larder_keyspace::reclaim;
use larder_replication::partition::WorkingKind;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Once};
use std::time::Duration;

const PERIOD: Duration = Duration::from_secs(1);
/// How often a node with a memory limit measures resident memory while it is near the limit and changes.
const PERIOD_CHANGING: Duration = Duration::from_millis(10);
/// The interval near the limit while resident memory is stable.
const PERIOD_NEAR: Duration = Duration::from_millis(25);
/// How often such a node checks whether it is near the limit.
const PERIOD_LIMITED: Duration = Duration::from_millis(100);

/// After so many samples, the code that starts a node has run.
const STARTUP_ROUNDS: u64 = 2;

/// The disk is measured once in so many samples.
const DISK_ROUNDS: u64 = 2;

const FORECAST_PERIOD_NS: u64 = 200_000_000;

/// Tells the memory budget of the waiting messages and the interpreters, and returns their size.
pub(super) fn count_client_memory(node: &Node) -> usize {
    let messages = node.clients.subscriptions.bytes() + node.clients.other_nodes.bytes();
    let interpreters = node.clients.scripts.heap_bytes.load(Relaxed);
    node.cluster.budget().set_client_bytes(messages, interpreters);
    messages + interpreters
}

/// Keeps clients and interpreters within their allowances of working memory.
fn limit_clients(node: &Node) {
    count_client_memory(node);
    let (working, clients) = (node.cluster.budget().working_memory(), &node.clients);
    clients.scripts.idle_bytes_max.store(working.allowance(WorkingKind::Interpreters).unwrap_or(usize::MAX), Relaxed);
    clients.tracking.bytes_max.store(working.share / 2, Relaxed);
    let allowance = working.allowance(WorkingKind::Clients);
    let limit = clients.replies.bytes_max() as usize;
    clients.replies.credit.set_bytes(allowance.filter(|_| limit > 0).map(|bytes| bytes.min(working.share).max(limit)));
    allowance.into_iter().for_each(|bytes| larder_frontend::net::shed_subscribers(node, bytes));
}

/// Has each core return its free pages to the system.
pub(super) fn give_back(node: &Node) {
    for core in &node.cores {
        core.spawn(async { reclaim::give_back() });
    }
}

/// Reports memory to the budget, sheds that of clients, and updates the forecast of hits, until the task is dropped.
pub(super) async fn watch_resident(node: Arc<Node>) {
    let budget = node.cluster.budget();
    // Memory beside the items, which is subtracted later. A node that joins may have items already when this starts.
    let at_start = system::own_resident_bytes().unwrap_or(0).saturating_sub(budget.used_bytes());
    let (mut before, mut forecast_ns) = (0, 0);
    loop {
        if clock::boot_ns() - forecast_ns > FORECAST_PERIOD_NS {
            forecast_ns = clock::boot_ns();
            node.maintenance.update_forecast();
        }
        budget.headroom.measure(budget.container_room());
        limit_clients(&node);
        let limit = budget.limit_bytes();
        let near = limit != 0 && budget.used_bytes() > limit / 4 * 3;
        let resident = if near { system::own_resident_bytes().unwrap_or(0) } else { 0 };
        if budget.record_resident_bytes(resident.saturating_sub(at_start + node.clients.running_command_bytes())) {
            give_back(&node);
        }
        let changed = std::mem::replace(&mut before, resident) != resident;
        clock::next_timer_tick(match limit {
            0 => PERIOD,
            _ if near && changed => PERIOD_CHANGING,
            _ if near => PERIOD_NEAR,
            _ => PERIOD_LIMITED,
        })
        .await;
    }
}

/// Keeps compression from storing more items than the node could save.
fn bound_compression(node: &Node) {
    static WARNED: Once = Once::new();
    let capacity = node.checkpointer.disk_capacity(node.cluster.replicas().wal().is_some());
    if node.maintenance.set_disk_capacity(capacity) {
        WARNED.call_once(|| {
            tracing::warn!(
                bytes = capacity,
                "compression is held back, because checkpoints of more items would not fit on the disk of data-dir"
            );
        });
    }
}

/// Samples until the task is dropped.
pub(super) async fn run(node: Arc<Node>) {
    let mut huge_pages = false;
    for round in 0..=u64::MAX {
        if round == STARTUP_ROUNDS {
            tokio::task::spawn_blocking(larder_keyspace::release_program_pages);
        }
        node.stats.sample(clock::boot_ns() / 1_000_000);
        node.refusals.sample(node.stats.errors().get("OOM").copied().unwrap_or(0));
        // A running container can be resized.
        if system::machine_bytes().is_some_and(|bytes| node.settings.set_machine_bytes(bytes)) {
            tracing::info!(bytes = node.settings.live().maxmemory(), "maxmemory follows a new memory limit");
            node.apply_memory_settings();
        }
        if node.cluster.budget().limit_bytes() > 0 && round % DISK_ROUNDS == 0 {
            let node = Arc::clone(&node);
            tokio::task::spawn_blocking(move || bound_compression(&node));
        }
        // This also records the peak.
        let stats = CachedStats::of(&*node);
        huge_pages = huge_pages::update(huge_pages, stats.memory.used, node.cluster.budget().limit_bytes() as u64);
        *node.clients.cached_stats.write() = stats;
        index_usage::measure(&node);
        node.publish_status();
        // Notices the end of the load even if no client asks, so that a later outage does not look like one.
        node.startup_load.is_under_way(&node.cluster);
        clock::next_timer_tick(PERIOD).await;
    }
}
