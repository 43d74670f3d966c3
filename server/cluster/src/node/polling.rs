//! Polls the statistics of the other nodes.

use super::ClusterNode;
use crate::rpc::control::{ControlReply, ControlRequest};
use crate::stats::{AllStats, cpu_ns};
use futures::future::join_all;
use larder_base::clock;
use larder_metadata::MetadataState;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Interval at which nodes poll each other's stats.
const PERIOD: Duration = Duration::from_secs(2);

const TIMEOUT: Duration = Duration::from_secs(1);

/// Window of the moving average of CPU load, in periods.
const LOAD_PERIODS: u64 = 15;

/// Polls the stats of the other nodes for the life of this node.
pub(crate) async fn run(node: Arc<ClusterNode>) {
    let cores = larder_base::cpus::count() as u64;
    let mut before = (clock::boot_ns(), cpu_ns());
    loop {
        clock::next_timer_tick(PERIOD).await;
        let now = (clock::boot_ns(), cpu_ns());
        let busy = 100 * now.1.saturating_sub(before.1) / (now.0.saturating_sub(before.0) * cores).max(1);
        before = now;
        // Stored in hundredths of a percent, so that small changes are not rounded away.
        let average = &node.member.busy_average;
        let old = average.load(Ordering::Relaxed);
        let new = (old * (LOAD_PERIODS - 1) + 100 * busy) / LOAD_PERIODS;
        average.store(new, Ordering::Relaxed);
        node.poll_stats().await;
    }
}

pub(crate) async fn ask(node: &ClusterNode, state: &MetadataState) -> AllStats {
    let others = state.nodes.keys().filter(|no| **no != node.no() && node.peers.is_connected(**no));
    let asked = others.map(|no| async move {
        match node.ask(*no, &ControlRequest::PeerStats, TIMEOUT).await {
            Some(ControlReply::PeerStats(stats)) => Some((*no, *stats)),
            _ => None,
        }
    });
    join_all(asked).await.into_iter().flatten().collect()
}
