//! Rebalancing: the throttle for snapshot transfers, and their progress.

use super::Member;
use crate::planning::{IncomingBytes, seconds};
use crate::stats::{AllStats, partition_bytes};
use larder_base::ids::{NodeNo, PartitionId};
use larder_config::setting;
use larder_engine::node::{Move, RebalanceProgress};
use larder_metadata::{MetadataState, PartitionRecord};
use openraft::AsyncRuntime;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Interval at which reachability is checked if the metadata state does not change.
const PERIOD: Duration = Duration::from_secs(2);

/// Keeps this node's rebalancing throttle up to date for the life of the node.
pub(crate) async fn update_throttle<RT: AsyncRuntime>(member: Arc<Member<RT>>) {
    loop {
        let state = member.metadata.state();
        let lives = |no| no == member.me.node || member.is_responsive(no);
        let complete = state.partitions.iter().zip(0..).filter(|(record, _)| is_complete(&state, record, &lives));
        let complete: BTreeSet<PartitionId> = complete.map(|(_, index)| PartitionId(index)).collect();
        member.replicas.host.throttle.set(state.shared_number(setting!("move-rate")), complete);
        member.env.timeout(PERIOD, member.metadata.changed(&state)).await;
    }
}

/// Whether a partition has its full number of live replicas, on any nodes.
fn is_complete(state: &MetadataState, record: &PartitionRecord, lives: &dyn Fn(NodeNo) -> bool) -> bool {
    let living = record.voters.iter().filter(|replica| lives(replica.node) && !state.is_dead(record, **replica));
    living.count() >= state.replicas().min(state.hosts().len())
}

/// The replica moves in progress, and the bytes that remain. `is_reached` reports whether a node can receive data now.
pub fn moves(
    state: &MetadataState,
    stats: &AllStats,
    is_reached: impl Fn(NodeNo) -> bool,
) -> (Vec<Move>, Option<RebalanceProgress>) {
    let mut moves = Vec::new();
    let mut coming: BTreeMap<NodeNo, IncomingBytes> = BTreeMap::new();
    let replicas = state.replicas().min(state.hosts().len());
    for (partition, record) in (0..).zip(&state.partitions) {
        let bytes = partition_bytes(stats, PartitionId(partition));
        // A move is in progress wherever the voters differ from the target nodes.
        let holders: Vec<NodeNo> = record.voters.iter().map(|replica| replica.node).collect();
        let mut leaving = holders.iter().filter(|no| !record.target.contains(no));
        let mut arriving = record.target.iter().filter(|no| !holders.contains(no));
        loop {
            let (from, to) = (leaving.next(), arriving.next());
            if from.is_none() && to.is_none() {
                break;
            }
            let has = |stats: &crate::stats::PeerStats| {
                let held = stats.held.get(&partition).copied().unwrap_or(0);
                stats.arriving.get(&partition).copied().unwrap_or(0).max(held)
            };
            let arrived = to.and_then(|to| stats.get(to)).map_or(0, has).min(bytes);
            if let Some(to) = to {
                coming.entry(*to).or_default().add(bytes - arrived, holders.len() < replicas);
            }
            let bytes = if to.is_some() { bytes } else { 0 };
            moves.push(Move { partition, from: from.map(|no| no.0), to: to.map(|no| no.0), bytes, arrived });
        }
    }
    let moving = (!coming.is_empty()).then(|| RebalanceProgress {
        replicas: moves.iter().filter(|one| one.to.is_some()).count(),
        bytes_left: coming.values().map(IncomingBytes::bytes).sum(),
        seconds_left: coming.keys().all(|no| is_reached(*no)).then(|| seconds(state, stats, &coming)),
    });
    (moves, moving)
}
