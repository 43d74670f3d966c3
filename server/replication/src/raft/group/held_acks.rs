//! Withholds the acknowledgement of a follower with a WAL gap from openraft, so that no write is committed before one
//! replica could recover it from disk.
//!
//! Usually the leader's own WAL has the write by then. If the leader has a gap, too, and no other follower commits the
//! write, both are asked for a checkpoint. Heartbeats are not held, so a leader that has its lease keeps it.

use super::{Group, QUORUM_ACK_AGE_MAX};
use crate::partition::entry::{Entry, Payload};
use crate::persistence_hooks::durable_quorum::{PAUSE, ask_disk, is_unsaved};
use larder_base::ids::ReplicaId;
use larder_base::planted::{Bug, planted};
use larder_telemetry::WarningLimiter;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{AsyncRuntime, Instant};
use std::time::Duration;

/// How long the entry of a merge or split is held, since checkpoints of this node wait for its commit. Those of the
/// follower's node may wait likewise, for another partition.
const DEADLOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// Waits until it may count that `follower`, which has a WAL gap, has the entries up to `index`. Returns false if
/// the leadership has ended.
pub(in crate::raft) async fn until_recoverable<RT: AsyncRuntime>(
    group: &Group<RT>,
    follower: ReplicaId,
    index: u64,
) -> bool {
    if group.host.wal.get().is_none() || !group.voters().0.contains(&follower) || planted(Bug::UnsavedReplicasVote) {
        return true;
    }
    tokio::select! {
        biased;
        leads = until_writes_commit(group, index) => leads,
        leads = until_on_own_disk(group, index) => leads,
        () = until_checkpoint_at(group, follower) => true,
        () = until_deadlocked(group) => true,
    }
}

/// Waits until all writes up to `index` are committed by other replicas. Returns false if the leadership has ended.
async fn until_writes_commit<RT: AsyncRuntime>(group: &Group<RT>, index: u64) -> bool {
    let is_write = |entry: &Entry| entry.log_id.index <= index && matches!(entry.payload, Payload::Normal(_));
    let mut metrics = group.raft.data_metrics();
    loop {
        let (leads, applied) = {
            let now = metrics.borrow_and_update();
            (now.replication.is_some(), now.last_applied.map_or(0, |id| id.index))
        };
        if !leads || applied >= index || group.log.search_from(applied, is_write).is_some_and(|(_, any)| !any) {
            return leads;
        }
        if metrics.changed().await.is_err() {
            return false;
        }
    }
}

/// Waits until this replica could recover its whole log, which a follower has up to `index`. Returns false if it has
/// stopped.
async fn until_on_own_disk<RT: AsyncRuntime>(group: &Group<RT>, index: u64) -> bool {
    let mut is_awaited = false;
    while is_unsaved(group, is_awaited) {
        is_awaited = true;
        RT::sleep(PAUSE).await;
        // A script runs only while no entry is in flight, so the follower has its effects.
        let mut state = group.partition.locked().await;
        if state.applied.is_some_and(|id| id.index < index) {
            state.hold_speculative_entry();
        }
    }
    group.log.until_written::<RT>().await.is_ok()
}

/// Requests a checkpoint at `follower`, and waits for it. If that takes long, clients learn that the outcome of
/// their writes is unknown.
async fn until_checkpoint_at<RT: AsyncRuntime>(group: &Group<RT>, follower: ReplicaId) {
    let begun = RT::Instant::now();
    loop {
        RT::sleep(PAUSE).await;
        if ask_disk(group, follower, true).await == Some(false) {
            return;
        }
        if begun.elapsed() > QUORUM_ACK_AGE_MAX {
            static HELD: WarningLimiter = WarningLimiter::new();
            if let Some(silent) = HELD.may_repeat() {
                let (partition, node) = (group.partition.id().0, follower.node.0);
                tracing::warn!(partition, node, silent, "writes wait for a checkpoint here or on that node");
            }
            group.inbox.give_up();
        }
    }
}

/// Resolves if a merge or a split has waited too long: it keeps this node from writing a checkpoint.
async fn until_deadlocked<RT: AsyncRuntime>(group: &Group<RT>) {
    loop {
        RT::sleep(DEADLOCK_TIMEOUT).await;
        let state = group.partition.locked().await;
        if state.keyspace.extent().is_elsewhere() || state.has_uncommitted() && planted(Bug::UnsavedScriptsCommit) {
            static UNSAVED: WarningLimiter = WarningLimiter::new();
            if let Some(silent) = UNSAVED.may_repeat() {
                let partition = group.partition.id().0;
                tracing::warn!(partition, silent, "an entry is committed before a checkpoint has made it durable");
            }
            return;
        }
    }
}
