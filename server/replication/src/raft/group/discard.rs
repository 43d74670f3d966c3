//! Discards a replica's stale items, so that a full node does not hold them beside the snapshot that replaces them.
//!
//! The replica keeps its vote and its log. Until a snapshot is installed it counts as diverged from that log: it serves
//! no read, and an entry starts a [resync](crate::raft::resync) instead of being applied. It is no source of snapshots,
//! no part of checkpoints, and no survivor for a new generation.

use super::Group;
use crate::partition::{PartitionState, Role};
use crate::raft::receiver::Replacement;
use larder_base::ids::ReplicaId;
use larder_base::planted::{Bug, planted};
use larder_keyspace::{Extent, reclaim};
use openraft::AsyncRuntime;
use openraft::async_runtime::watch::WatchReceiver;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long a snapshot waits for the other replicas to report its last entry. They learn of the commit with the next
/// heartbeat, and report with the one after it.
const REPORT_POLLS: usize = 60;
const REPORT_POLL_PERIOD: Duration = Duration::from_millis(5);

/// Waits briefly for [`is_dispensable`], if only time is lacking. A small snapshot would otherwise arrive first.
pub(in crate::raft) async fn until_dispensable<RT: AsyncRuntime>(group: &Group<RT>, stale: ReplicaId, index: u64) {
    for _ in 0..REPORT_POLLS {
        if is_dispensable(group, stale, index) || !is_dispensable(group, stale, 1) {
            return;
        }
        RT::sleep(REPORT_POLL_PERIOD).await;
    }
}

/// Whether this replica leads a majority that has the items of the entry `index`, and does not include `stale`.
pub(in crate::raft) fn is_dispensable<RT: AsyncRuntime>(group: &Group<RT>, stale: ReplicaId, index: u64) -> bool {
    if !group.host.budget.knows_bounds() || !group.leads() {
        return false;
    }
    let has_items = |voter: &&ReplicaId| {
        **voter == group.me
            || **voter != stale && group.acknowledged(**voter) && reported_index(group, **voter) >= Some(index)
    };
    group.standing().configs.iter().all(|voters| voters.iter().filter(has_items).count() > voters.len() / 2)
        || planted(Bug::DiscardWithoutMajority)
}

fn reported_index<RT: AsyncRuntime>(group: &Group<RT>, of: ReplicaId) -> Option<u64> {
    group.host.budget.reported_index(of.node, group.partition.id(), (group.host.env.boot_ns)())
}

/// Whether another replica is known to have no usable items. It could serve nothing as the leader.
pub(super) fn lacks_items<RT: AsyncRuntime>(group: &Group<RT>, other: ReplicaId) -> bool {
    reported_index(group, other) == Some(0)
}

/// Whether a snapshot with the entry `index` needs the room of the present items, and `leader` could send it.
pub(super) fn needs_leader<RT: AsyncRuntime>(group: &Group<RT>, leader: ReplicaId, index: u64) -> bool {
    group.partition.footprint.has_items() && lacks_room(group, 0) && reported_index(group, leader) >= Some(index)
}

/// A snapshot will be about as large as the stale items, and at least as large as what has arrived of it.
fn lacks_room<RT: AsyncRuntime>(group: &Group<RT>, arrived_bytes: usize) -> bool {
    let (budget, bytes) = (&group.host.budget, arrived_bytes.max(group.partition.footprint.data_bytes()));
    !budget.working_memory().fits_snapshot(bytes) || !budget.fits_container(bytes - arrived_bytes)
}

/// Discards the items if the arriving snapshot does not fit beside them, and its sender has just allowed that.
pub(super) async fn make_room<RT: AsyncRuntime>(group: &Group<RT>) {
    let replacement = || group.receiver.lock().replacement((group.host.env.boot_ns)());
    if !replacement().is_some_and(|it| lacks_room(group, it.bytes)) || planted(Bug::ItemsAreHeldTwice) {
        return;
    }
    group.partition.drop_if_passed().await;
    let arriving = {
        let mut state = group.partition.locked().await;
        let Some(Replacement { from, index, shape, .. }) = replacement() else { return };
        let (vote, extent) = (group.raft.server_metrics().borrow_watched().vote, state.keyspace.extent());
        let follows_sender = vote.committed && vote.leader_id.node_id == from.pack();
        // A sibling may need this replica's part in a merge, and a quarantine may end with the items that are here.
        let is_needed = matches!(extent, Extent::Closed | Extent::Nothing) || state.panic_mark().is_some();
        // A snapshot from before a split has no keys, so the majority that has reported its entry may have none either.
        let is_needed = is_needed || extent == Extent::Returned && shape.map_epoch <= state.keyspace.map_epoch();
        let is_stale = state.applied.is_some_and(|id| id.index < index);
        let is_running = matches!(state.role, Role::Follower(_)) && !group.stopped.load(Ordering::SeqCst);
        if !(follows_sender && is_stale && is_running && !is_needed) {
            return;
        }
        if !state.has_discarded_items() {
            let stale = state.discard_items(index);
            drop(state);
            let (partition, keys) = (group.partition.id().0, stale.total_len());
            tracing::warn!(partition, keys, "the replica discards its stale items to make room for a snapshot");
            reclaim::later(stale);
        }
        shape
    };
    group.partition.drop_passed_by(arriving).await;
}

/// Starts a resync if neither a snapshot nor an entry is due any more. Entries are skipped while a snapshot is about
/// to be installed, and openraft ignores that snapshot if they have overtaken it.
pub(super) fn resync_if_overtaken<RT: AsyncRuntime>(group: &Arc<Group<RT>>) {
    let wanted = |group: &Group<RT>| {
        let overtaken = |state: &PartitionState| {
            Some(state.applied?.index).filter(|applied| state.discarded_for.is_some_and(|index| index <= *applied))
        };
        (!group.partition.footprint.has_items()).then(|| group.partition.read_or_summary(overtaken, |_| None))?
    };
    if wanted(group).is_some() {
        let group = Arc::clone(group);
        drop(RT::spawn(async move {
            if let Ok(_applying) = group.resync.applying.try_lock()
                && let Some(index) = wanted(&group)
            {
                group.resync.run(&group.partition, index, std::future::pending()).await;
            }
        }));
    }
}
