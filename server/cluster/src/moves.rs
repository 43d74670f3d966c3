//! Rebalancing: the throttle for snapshot transfers, and their progress.

use super::directory::{DirectoryState, PartitionRecord};
use super::figures::{AllFigures, partition_bytes};
use super::member::Member;
use super::planning::{Coming, seconds};
use larder_base::ids::{NodeNo, PartitionId};
use larder_config::setting;
use larder_engine::node::{Move, Moving};
use openraft::AsyncRuntime;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Interval at which reachability is checked if the metadata state does not change.
const PERIOD: Duration = Duration::from_secs(2);

/// Keeps this node's rebalancing throttle up to date for the life of the node.
pub(super) async fn keep_pace<RT: AsyncRuntime>(member: Arc<Member<RT>>) {
    loop {
        let state = member.directory.state();
        let lives = |no| no == member.me.node || member.is_heard(no);
        let complete = state.partitions.iter().zip(0..).filter(|(record, _)| is_complete(&state, record, &lives));
        let complete: BTreeSet<PartitionId> = complete.map(|(_, index)| PartitionId(index)).collect();
        member.copies.host.pace.set(state.shared_number(setting!("move-rate")), complete);
        member.world.timeout(PERIOD, member.directory.changed(&state)).await;
    }
}

/// Whether a partition has its full number of live replicas, on any nodes.
fn is_complete(state: &DirectoryState, record: &PartitionRecord, lives: &dyn Fn(NodeNo) -> bool) -> bool {
    let living = record.voters.iter().filter(|copy| lives(copy.node) && !state.is_dead(record, **copy));
    living.count() >= state.replicas().min(state.hosts().len())
}

/// The replica moves in progress, and the bytes that remain. `is_reached` reports whether a node can receive data now.
pub fn moves(
    state: &DirectoryState,
    figures: &AllFigures,
    is_reached: impl Fn(NodeNo) -> bool,
) -> (Vec<Move>, Option<Moving>) {
    let mut moves = Vec::new();
    let mut coming: BTreeMap<NodeNo, Coming> = BTreeMap::new();
    let copies = state.replicas().min(state.hosts().len());
    for (partition, record) in (0..).zip(&state.partitions) {
        let bytes = partition_bytes(figures, PartitionId(partition));
        // A move is in progress wherever the voters differ from the target nodes.
        let holders: Vec<NodeNo> = record.voters.iter().map(|copy| copy.node).collect();
        let mut leaving = holders.iter().filter(|no| !record.target.contains(no));
        let mut arriving = record.target.iter().filter(|no| !holders.contains(no));
        loop {
            let (from, to) = (leaving.next(), arriving.next());
            if from.is_none() && to.is_none() {
                break;
            }
            let has = |figures: &super::figures::Figures| {
                let held = figures.held.get(&partition).copied().unwrap_or(0);
                figures.arriving.get(&partition).copied().unwrap_or(0).max(held)
            };
            let arrived = to.and_then(|to| figures.get(to)).map_or(0, has).min(bytes);
            if let Some(to) = to {
                coming.entry(*to).or_default().add(bytes - arrived, holders.len() < copies);
            }
            let bytes = if to.is_some() { bytes } else { 0 };
            moves.push(Move { partition, from: from.map(|no| no.0), to: to.map(|no| no.0), bytes, arrived });
        }
    }
    let moving = (!coming.is_empty()).then(|| Moving {
        copies: moves.iter().filter(|one| one.to.is_some()).count(),
        bytes_left: coming.values().map(Coming::bytes).sum(),
        seconds_left: coming.keys().all(|no| is_reached(*no)).then(|| seconds(state, figures, &coming)),
    });
    (moves, moving)
}
